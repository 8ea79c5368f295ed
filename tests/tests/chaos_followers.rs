//! `make chaos FAULT=follower-`: the pause of reads, and a quick run on the directory with real processes.

use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_tests::chaos::fleet::storage::StorageKind;
use metasrv_tests::chaos::follower::fault::FollowerFault;
use metasrv_tests::chaos::follower::readers::{Read, ReadLog};
use metasrv_tests::chaos::follower::run::run_on;
use metasrv_tests::chaos::order::{Kind as _, Order};

/// Goal: the pause of reads counts from the fault to the end of the window, and ignores the hanging datanode. Method: known gaps.
#[test]
fn the_pause_of_reads_is_the_longest_gap_at_the_other_datanodes() {
    let at = |seconds: u64| BootTime::ZERO + Duration::from_secs(seconds);
    let gap = |reads: &[(u64, u64)]| {
        let read =
            |&(node, time): &(u64, u64)| Read { node, by_follower: true, has_put: true, ended: at(time) };
        let log = ReadLog { bounded: reads.iter().map(read).collect(), ..ReadLog::default() };
        log.longest_gap(1, at(10), at(20)).as_secs()
    };
    assert_eq!(gap(&[(2, 1), (2, 12), (3, 18), (2, 15), (2, 40)]), 3);
    assert_eq!(gap(&[(2, 11), (1, 15), (2, 19)]), 8, "datanode 1 does not count");
    assert_eq!(gap(&[(2, 11)]), 9, "the last gap is still open");
    assert_eq!(gap(&[]), 10);
}

/// Goal: a kill and a rolling restart promote followers, and follower reads keep their bounds while datanodes hang, die or are cut
/// off and regions merge and split. Method: the quick form of all follower faults.
#[tokio::test(flavor = "multi_thread")]
async fn a_quick_run_on_the_directory_keeps_every_count() {
    let order = Order { faults: FollowerFault::EVERY.to_vec(), rounds: None, quick: true, write: false };
    let outcome = run_on(StorageKind::Directory, &order, false).await;
    assert!(outcome.failure.is_none(), "{outcome:#?}");
    let value = |name: &str| outcome.figures.iter().find(|figure| figure.name == name).unwrap().value;
    for name in [
        "warm_failover_loads",
        "warm_rolling_restart_failovers",
        "follower_reads_too_stale",
        "follower_own_writes_missed",
        "follower_lost_puts",
    ] {
        assert_eq!(value(name), 0.0, "{name}: {outcome:#?}");
    }
    for name in
        ["follower_reads", "follower_session_reads", "follower_acknowledged_puts", "follower_read_share_min"]
    {
        assert!(value(name) > 0.0, "{name}: {outcome:#?}");
    }
    assert!(value("warm_rolling_restart_loads_per_region") <= 2.1, "{outcome:#?}");
}
