//! `make chaos FAULT=follower-`: the pause of reads, and a quick run on the directory with real processes.

use std::time::Duration;

use metasrv_chaos::workload::readers::{Read, ReadLog};
use metasrv_core::time::BootTime;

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
    let printed = crate::run_quickly("--fault follower- --storage directory", 0).await;
    let value = |name: &str| printed.figure(&format!("{name}_directory"));
    for name in [
        "warm_failover_loads",
        "warm_rolling_restart_failovers",
        "follower_reads_too_stale",
        "follower_own_writes_missed",
        "follower_lost_puts",
    ] {
        assert_eq!(value(name), 0.0, "{name}: {}", printed.0);
    }
    for name in
        ["follower_reads", "follower_session_reads", "follower_acknowledged_puts", "follower_read_share_min"]
    {
        assert!(value(name) > 0.0, "{name}: {}", printed.0);
    }
    assert!(value("warm_rolling_restart_loads_per_region") <= 2.1, "{}", printed.0);
}
