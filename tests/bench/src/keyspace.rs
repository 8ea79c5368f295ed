//! What ranges cost a replica: it starts with a million routes without a keyspace, and with as many in one.

use std::time::Duration;

use super::{Goal, Size, judge, replicas, routes};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::figures::Figures;

/// What was needed only to read the routes is given back to the system after so many rounds.
const REST: u32 = 4;

/// All of it.
pub async fn run(size: Size, figures: &mut Figures) {
    println!("a replica starts with {} routes, without a keyspace and in one:", size.nodes * size.some);
    let (bare, ranged) = (start(size, false).await, start(size, true).await);
    let ratio = |ranged: f64, bare: f64| (ranged / bare * 100.0).round() / 100.0;
    let time = ratio(ranged.0.as_secs_f64(), bare.0.as_secs_f64());
    judge(figures, "keyspace_start_ratio", time, "ratio", Goal::AtMost(2.0));
    judge(
        figures,
        "keyspace_memory_ratio",
        ratio(ranged.1 as f64, bare.1 as f64),
        "ratio",
        Goal::AtMost(2.0),
    );
}

/// After which time a replica leads, and its resident bytes at rest.
async fn start(size: Size, in_keyspace: bool) -> (Duration, u64) {
    let directory = tempfile::Builder::new().prefix("metasrv-bench-").tempdir();
    let directory = directory.unwrap_or_else(|error| panic!("no directory: {error}"));
    let (etcd, prefix) = (Etcd::start(1, directory.path()).await, "/keyspace");
    if in_keyspace {
        routes::write_keyspace(&etcd, prefix, "orders", size.nodes, size.some).await;
    } else {
        routes::write(&etcd, prefix, size.nodes, size.some).await;
    }
    let mut replica = replicas::replica(&etcd, "one", prefix);
    replica.start(directory.path());
    let took = replicas::leads(&replica, size.nodes * size.some).await;
    // A replica that hears of no change reads all routes again after ten seconds, and has several times as much for that while.
    let mut bytes = u64::MAX;
    for _ in 0..REST * 10 {
        tokio::time::sleep(size.round / 10).await;
        bytes = bytes.min(replica.process().memory_bytes());
    }
    let peak = replica.process().peak_bytes();
    println!("it leads after {took:.1?}, and has {} MiB then; {} MiB at most", bytes >> 20, peak >> 20);
    (took, bytes)
}
