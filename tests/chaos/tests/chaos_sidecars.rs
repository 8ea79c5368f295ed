//! The quick form of `make chaos FAULT=sidecar-`.

mod soak {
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
