//! The quick forms of `make chaos FAULT=contain-`, and the comparison of `status` with the clients.

use metasrv_chaos::status::evidence::{Evidence, Finding};
use metasrv_chaos::workload::Key;
use metasrv_core::time::BootTime;

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_region_kills_few_processes() {
    if !crate::lacks_namespaces() {
        let printed = crate::run_quickly("--fault contain-poison", 0).await;
        assert!(printed.figure("poison_crashes") >= 3.0, "{}", printed.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_region_moves_no_intact_one() {
    if !crate::lacks_namespaces() {
        assert_eq!(
            crate::run_quickly("--fault contain-damage", 0).await.figure("damaged_region_intact_moves"),
            0.0
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollout_with_a_wrong_setting_stops_at_the_first_datanode() {
    if !crate::lacks_namespaces() {
        assert_eq!(
            crate::run_quickly("--fault contain-rollout", 0).await.figure("bad_rollout_nodes_replaced"),
            1.0
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_status_that_is_always_healthy_fails_the_run() {
    let printed = crate::run_quickly("--fault status- --plant-status healthy", 1).await;
    assert!(printed.figure("false_healthy_seconds") > 0.0, "{}", printed.0);
}

#[test]
fn findings_need_an_unbroken_series_of_puts() {
    let at = |second: u64| BootTime::from_millis(second * 1_000);
    let (mut evidence, [a, b]) = (Evidence::default(), ["a", "b"].map(|name| Key::ranged(name.to_owned())));
    for second in 1..=120 {
        evidence.record(&a, at(second - u64::from(second <= 30)), second > 30, at(second));
        evidence.record(&b, at(second), true, at(second));
        let expected = match second {
            16..=30 => Some(Finding::KeyFails),
            91.. => Some(Finding::AllWork),
            _ => None,
        };
        assert_eq!(evidence.finding(at(second)), expected, "{second}");
        assert_eq!(evidence.finding_since(at(second - 1), at(second)), expected, "{second}");
        assert_eq!(evidence.finding_since(at(second + 1), at(second + 2)), None, "no put since {second}");
    }
    assert_eq!(evidence.finding(at(130)), None, "the clients have stopped");
    evidence.record(&a, at(119), true, at(121));
    assert_eq!(evidence.finding(at(121)), None, "a put has waited for a failover");
    evidence.record(&a, at(130), false, at(131));
    evidence.record(&a, at(150), false, at(151));
    assert_eq!(evidence.finding(at(151)), None, "two failures are no series");
}
