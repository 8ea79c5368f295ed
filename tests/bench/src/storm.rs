//! The part `storm`: a replica that starts where a million routes stand in etcd, and the end of a leader under ten thousand nodes
//! which all come to the next one.

use std::time::Duration;

use super::replicas::{leader, mirrors};
use super::simulated::{Fleet, SETTLED};
use super::{Goal, Size, count, judge, millis, replicas, routes};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::figures::Figures;
use metasrv_tests::load::node::Datanode;
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::now;

/// Whatever takes longer than this does not come any more.
const PATIENCE: Duration = Duration::from_secs(120);

/// Time between two looks at a replica that starts.
const LOOK: Duration = Duration::from_millis(20);

/// All of it.
pub async fn run(size: Size, figures: &mut Figures) {
    let directory = tempfile::Builder::new().prefix("metasrv-bench-").tempdir();
    let directory = directory.unwrap_or_else(|error| panic!("no directory: {error}"));
    let directory = directory.path();
    let all = size.nodes * size.some;
    let etcd = Etcd::start(1, directory).await;
    let prefix = "/storm";
    routes::write(&etcd, prefix, size.nodes, size.some).await;

    println!(
        "one replica starts, {all} routes stand in etcd: from its start until it leads with all of them:"
    );
    let mut replicas: Vec<Replica> =
        ["one", "two", "three"].map(|name| replicas::replica(&etcd, name, prefix)).into();
    let began = now();
    replicas[0].start(directory);
    serves(&replicas[0], all).await;
    judge(figures, "cold_start_1m_routes_ms", millis(now().since(began)), "ms", Goal::AtMost(10_000.0));

    for replica in &mut replicas[1..] {
        replica.start(directory);
    }
    for replica in &replicas[1..] {
        mirrors(replica).await;
    }
    println!(
        "{} nodes with {} regions each, three replicas; the leader is killed, as a power failure would do it:",
        size.nodes, size.some
    );
    let nodes = (1..=size.nodes).map(|id| Datanode::new(id, size.some, &Default::default()));
    let fleet = Fleet::without_datagrams(nodes.collect(), &replicas);
    fleet.leased_after(0, replicas[0].status().await.map_or(1, |status| status.term)).await;
    tokio::time::sleep(SETTLED).await;
    // Leadership may have changed under the first load.
    let leading = leader(&replicas, all).await;
    for (_, replica) in replicas.iter().enumerate().filter(|(index, _)| *index != leading) {
        mirrors(replica).await;
    }
    let term = replicas[leading].status().await.map_or(0, |status| status.term);
    fleet.forget();
    let killed_at = now();
    let mut killed = replicas.remove(leading);
    killed.kill();
    let (first, last) = fleet.leased_after(term, term + 1).await;
    let next = &replicas[leader(&replicas, all).await];
    judge(figures, "storm_all_leased_ms", millis(last.since(killed_at)), "ms", Goal::AtMost(3_000.0));
    figures.add("storm_first_lease_ms", millis(first.since(killed_at)), "ms");
    let read_only = fleet.expired_leases() * size.some;
    judge(figures, "storm_read_only_regions", count(read_only), "regions", Goal::AtMost(0.0));
    let mirrored = next.metric("metasrv_takeovers_total").await.unwrap_or(0.0);
    let took =
        next.metric("metasrv_takeover_duration_seconds_sum").await.unwrap_or(f64::MAX) / mirrored.max(1.0);
    println!("the next leader knows of all {all} routes; from its win, read back, until it leads:");
    judge(figures, "takeover_1m_routes_ms", (took * 1e4).round() / 10.0, "ms", Goal::AtMost(100.0));
    let listed = next.metrics().await.unwrap_or_default();
    if listed.contains("metasrv_takeovers_total{state=\"list\"}") {
        println!("its state was listed: its mirror was not current");
    }
}

/// Waits until a replica leads with all routes, as closely as can be looked.
async fn serves(replica: &Replica, all: u64) {
    let began = now();
    loop {
        let status = replica.status().await;
        if status.as_ref().is_ok_and(|status| status.role == "leader")
            && replica.metric("metasrv_regions").await.is_ok_and(|known| known as u64 == all)
        {
            return;
        }
        let waited = now().since(began);
        assert!(waited < PATIENCE, "after {waited:?} it does not lead with {all} routes: {status:?}");
        tokio::time::sleep(LOOK).await;
    }
}
