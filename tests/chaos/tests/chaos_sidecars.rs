//! The quick forms of `make chaos FAULT=sidecar-` and `FAULT=heal-`.

async fn heals(fault: &str) {
    let printed = crate::run_quickly(&format!("--fault {fault}"), 0).await;
    assert!(printed.figure("heal_writes") > 50.0, "{}", printed.0);
    for figure in ["heal_regions_stuck", "heal_neighbour_failovers_held", "heal_lost_writes"] {
        assert_eq!(printed.figure(figure), 0.0, "{figure}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_with_tls_heal_after_kills_and_a_power_cut() {
    heals("heal-kill-").await;
}

mod soak {
    #[tokio::test(flavor = "multi_thread")]
    async fn rooms_are_split_only_behind_nginx() {
        let printed = crate::run_quickly("--fault sidecar-rooms", 0).await;
        assert!(printed.figure("sidecar_split_rooms") == 0.0 && printed.figure("nginx_split_rooms") > 0.0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_scale_out_and_an_outage_end_sessions_only_behind_sidecars() {
        let printed = crate::run_quickly("--fault sidecar-sessions", 0).await;
        for change in ["scale_out", "outage"] {
            let lost = |proxy| printed.figure(&format!("{proxy}_sessions_lost_in_{change}"));
            assert!(lost("sidecar") > 0.0 && lost("nginx") == 0.0, "{}", printed.0);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn workers_heal_after_a_bad_release() {
        super::heals("heal-release").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn faults_of_applications_lose_no_write() {
        let printed = crate::run_quickly("--fault sidecar-app-", 0).await;
        assert!(printed.figure("sidecar_writes_postgres") > 50.0, "{}", printed.0);
        assert_eq!(
            printed.figure("sidecar_lost_writes") + printed.figure("sidecar_overlaps_in_planned_moves"),
            0.0
        );
    }
}
