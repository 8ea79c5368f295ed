//! What loading and ranges cost a replica: it starts with a million routes without a keyspace, and with as many in one.

use std::time::Duration;

use metasrv_store::store::{Change, Outcome, Store as _, Txn};

use super::{Goal, Size, judge, replicas, routes};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::figures::Figures;
use metasrv_tests::replica::Replica;
use metasrv_tests::space;
use metasrv_tests::wait::eventually;

/// What was needed only to read the routes is given back to the system after so many rounds.
const REST: u32 = 4;

/// Time limit for a second list.
const LISTED: Duration = Duration::from_secs(120);

/// All of it.
pub async fn run(size: Size, figures: &mut Figures) {
    println!("a replica starts with {} routes, without a keyspace and in one:", size.nodes * size.some);
    let (bare, ranged) = (start(size, false).await, start(size, true).await);
    let mut judge_ratio = |name, ratio: f64, limit| {
        judge(figures, name, (ratio * 100.0).round() / 100.0, "ratio", Goal::AtMost(limit));
    };
    judge_ratio("keyspace_start_ratio", ranged.took.div_duration_f64(bare.took), 2.0);
    judge_ratio("keyspace_memory_ratio", ranged.rest_bytes as f64 / bare.rest_bytes as f64, 2.0);
    judge_ratio("load_peak_vs_rest", bare.peak_vs_rest.max(ranged.peak_vs_rest), 1.3);
}

/// The cost of starting a leader and a standby.
struct StartCost {
    /// Time until the first replica leads.
    took: Duration,
    /// The leader's resident bytes at rest.
    rest_bytes: u64,
    /// Ratio of peak memory to memory at rest, for the replica where it is higher.
    peak_vs_rest: f64,
}

/// Starts a leader and then a standby, and makes the standby list all routes again.
async fn start(size: Size, in_keyspace: bool) -> StartCost {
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
    let (bytes, peak) = memory(&replica, size).await;
    println!("it leads after {took:.1?}, and has {} MiB then; {} MiB at most", bytes >> 20, peak >> 20);

    let mut standby = replicas::replica(&etcd, "two", prefix);
    standby.start(directory.path());
    replicas::mirrors(&standby).await;
    let (standby_bytes, _) = memory(&standby, size).await;
    list_again(&standby, &etcd).await;
    let (later_bytes, standby_peak) = memory(&standby, size).await;
    let standby_bytes = standby_bytes.min(later_bytes);
    println!(
        "a standby has {} MiB; {} MiB at most, with a second list",
        standby_bytes >> 20,
        standby_peak >> 20
    );
    let peak_vs_rest = (peak as f64 / bytes as f64).max(standby_peak as f64 / standby_bytes as f64);
    StartCost { took, rest_bytes: bytes, peak_vs_rest }
}

/// Returns a replica's lowest resident bytes over some rounds, and the highest since its start.
async fn memory(replica: &Replica, size: Size) -> (u64, u64) {
    let mut bytes = u64::MAX;
    for _ in 0..REST * 10 {
        tokio::time::sleep(size.round / 10).await;
        bytes = bytes.min(replica.process().memory_bytes());
    }
    (bytes, replica.process().peak_bytes())
}

/// Makes a standby list all routes again. It does so if etcd's revision advances for ten seconds without a change of its keys.
async fn list_again(standby: &Replica, etcd: &Etcd) {
    let changes = vec![Change::Put { key: "/elsewhere".to_owned(), value: Vec::new() }];
    let written = space::store(etcd).commit(Txn { compares: Vec::new(), changes }).await;
    let Ok(Outcome::Done { revision }) = written else { panic!("a write to etcd: {written:?}") };
    eventually(LISTED, "the standby has listed again", async || {
        let held = standby.metric("metasrv_mirror_revision").await?;
        if held >= revision as f64 { Ok(()) } else { Err(format!("its mirror is at revision {held}")) }
    })
    .await;
}
