//! `make chaos FAULT=fleet-`: its arithmetic, and a short cut on each storage with real processes.

use std::time::Duration;

use metasrv_chaos::fleet::balancing::least_moves;
use metasrv_chaos::report::Figure;
use metasrv_chaos::workload::writers::{Put, WriterLog};
use metasrv_core::time::BootTime;

/// Goal: downtime covers each long gap, within the window only. Method: ledgers with known gaps.
#[test]
fn downtime_sums_the_long_gaps_within_the_window() {
    let at = |seconds: u64| BootTime::ZERO + Duration::from_secs(seconds);
    let downtime = |writers: &[&[u64]]| {
        let put = |time: &u64| Put { began: at(*time), acknowledged: at(*time), by: Default::default() };
        let log = |times: &&[u64]| WriterLog {
            interval: Duration::from_secs(1),
            puts: times.iter().map(put).collect(),
        };
        writers.iter().map(log).map(|log| log.downtime(at(10), at(20)).as_secs()).sum::<u64>()
    };
    assert_eq!(downtime(&[&[1, 9, 11, 13, 15, 17, 19, 21, 30]]), 0, "the long gaps are outside");
    assert_eq!(downtime(&[&[9, 11, 18, 19, 20]]), 7);
    assert_eq!(downtime(&[&[5, 25]]), 10, "a gap spans the window");
    assert_eq!(downtime(&[&[9, 11, 12], &[]]), 18, "one gap is still open, and one writer never wrote");
}

/// Goal: the join is compared with the true minimum. Method: fleets with and without a remainder.
#[test]
fn the_least_moves_leave_the_remainder_on_the_fullest_datanodes() {
    assert_eq!(least_moves(&[8, 8, 8, 8, 8, 8, 0]), 6);
    assert_eq!(least_moves(&[0, 20, 19, 19, 19, 19]), 16);
    assert_eq!(least_moves(&[3, 4, 3]), 0);
}

/// Goal: a missed count fails a run, and a missed time does not. Method: figures at and beyond their limits.
#[test]
fn only_a_missed_count_fails_a_run() {
    let figure = |value| Figure::new("name", value, "ratio");
    assert!(!figure(1.1).at_most(1.1).fails());
    assert!(figure(1.2).at_most(1.1).fails());
    assert!(figure(f64::NAN).at_most(1.1).fails());
    let time = figure(1.2).aims_at(1.1);
    assert!(time.miss().is_some() && !time.fails());
}

/// Goal: a datanode that is cut off from its bucket is named in the status, only its regions move, and no put is lost.
/// Method: the quick form of `fleet-storage-cut`.
#[tokio::test(flavor = "multi_thread")]
async fn regions_leave_a_datanode_that_is_cut_off_from_its_bucket() {
    if !metasrv_tests::object::s3::is_missing() {
        run_short_cut("s3").await;
    }
}

/// Goal and method as above, with the shard layer on PostgreSQL.
#[tokio::test(flavor = "multi_thread")]
async fn regions_leave_a_datanode_that_is_cut_off_from_postgres() {
    run_short_cut("postgres").await;
}

async fn run_short_cut(storage: &str) {
    let printed = crate::run_quickly(&format!("--fault fleet-storage-cut --storage {storage}"), 0).await;
    let figure = |name: &str| printed.figure(&format!("{name}_{storage}"));
    let names = [
        "impaired_regions",
        "impaired_moves",
        "impaired_regions_left",
        "impaired_other_moves",
        "fleet_lost_puts",
    ];
    assert_eq!(names.map(figure), [4.0, 4.0, 0.0, 0.0, 0.0], "{}", printed.0);
    assert!(figure("fleet_acknowledged_puts") > 0.0, "{}", printed.0);
}
