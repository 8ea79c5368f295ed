//! Leases that are longer than the setting, on real processes.
//!
//! With `--full-rate-nodes 1`, a few datanodes count as a large fleet.

use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_tests::binaries::Programs;
use metasrv_tests::cluster::{Builder, Cluster};
use metasrv_tests::metactl;
use metasrv_tests::node::{Answer, FakeNode, Identity};
use metasrv_tests::wait::{eventually, now, throughout};
use metasrv_tests::workload::book::Book;
use metasrv_tests::workload::intervals::Intervals;
use metasrv_tests::workload::writer::Writers;
use rustix::process::Signal;

const LONG: Duration = Duration::from_secs(45);

/// Returns a cluster in which two datanodes are a large fleet.
fn crowded(lease: &str, interval: &str) -> Builder {
    Cluster::builder().timing("5s", lease, interval).argument("--full-rate-nodes", "1")
}

/// Waits until `metactl status` shows this lease, and checks the metric.
async fn shows_lease(cluster: &Cluster, lease_ms: u64) {
    eventually(LONG, "the lease has its length", async || {
        let shown = metactl::on(cluster, "status -o json").await.document()["region_lease_ms"].clone();
        let metric = cluster.replicas[0].metric("metasrv_region_lease_seconds").await?;
        if shown == lease_ms && metric * 1e3 == lease_ms as f64 {
            Ok(())
        } else {
            Err(format!("{shown}, {metric}"))
        }
    })
    .await;
}

/// Returns the end of the region's lease, if the answer renews that.
fn lease_end(answer: &Answer, region: u64) -> Option<BootTime> {
    let lease = answer.response.region_lease.as_ref().filter(|_| answer.granted().contains(&region))?;
    Some(answer.sent_at + Duration::from_millis(lease.lease_ms))
}

/// Goal: a datanode writes for the whole of a long lease, and the next leader waits for it. Method: both replicas are paused for
/// longer than the setting. Then the leader is killed, and the datanode is paused.
#[tokio::test(flavor = "multi_thread")]
async fn datanodes_hold_long_leases_and_a_successor_waits_for_them() {
    let mut cluster = crowded("3s", "1s").replicas(2).start().await;
    let first = cluster.leader().await;
    cluster.queue(first).await;
    (1..=4).for_each(|id| cluster.start_datanode(id));
    cluster.connected(&[1, 2, 3, 4]).await;
    shows_lease(&cluster, 12_000).await;
    let region = cluster.create_regions(1, Some(1)).await.remove(0);
    let addrs = cluster.datanodes.iter().map(|node| (node.id, node.addr())).collect();
    let writers = Writers::start(vec![region.region_id], &addrs, Book::open(&cluster.addrs()).unwrap());
    writers.focus(&[region.region_id], Duration::from_millis(20));
    writers.written(&[(region.region_id, 0)].into()).await.unwrap();

    cluster.replicas[0].process().signal(Signal::STOP);
    cluster.replicas[1].process().signal(Signal::STOP);
    throughout(Duration::from_secs(4), "the lease outlasts the setting", async || {
        let log = cluster.datanodes[0].process().log();
        if log.split_once("region is writable").is_none_or(|(_, since)| since.contains("is read-only")) {
            Err(log)
        } else {
            Ok(())
        }
    })
    .await;
    writers.written(&[(region.region_id, 0)].into()).await.unwrap();
    cluster.datanodes[0].process().signal(Signal::STOP);
    cluster.replicas[0].kill();
    cluster.replicas[1].process().signal(Signal::CONT);
    let resumed = now();
    eventually(LONG, "the region fails over", async || {
        let regions = cluster.regions(cluster.leader_after(first.term).await.replica).await;
        let owner = regions.map_err(|status| status.to_string())?[0].node_id;
        if owner == 1 { Err("it has not".to_owned()) } else { Ok(()) }
    })
    .await;
    assert!(now().since(resumed) >= Duration::from_secs(12), "the successor waits for the recorded lease");
    cluster.datanodes[0].process().signal(Signal::CONT);
    writers.written(&[(region.region_id, region.epoch)].into()).await.unwrap();
    writers.stop().await;
    let files = (1..=4).map(|id| cluster.directory().join(format!("datanode-{id}.intervals")));
    let mut intervals = Intervals::default();
    intervals.read(&files.collect::<Vec<_>>()).unwrap();
    assert_eq!(intervals.overlapping(), Vec::<String>::new());
}

/// Goal: a snapshot from before the leases were lengthened gives no region two writers. Method: the region moves after the
/// snapshot, its new datanode falls silent with a long lease, and etcd is erased, so that no record of that lease is left.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_waits_for_leases_that_were_lengthened_after_the_snapshot() {
    let mut cluster = crowded("6s", "1s").start().await;
    let addr = cluster.replicas[0].addr();
    let mut nodes = vec![FakeNode::new(Identity::datanode(1))];
    nodes[0].connect(&addr).await.unwrap();
    let region = cluster.create_regions(1, Some(1)).await[0].region_id;
    shows_lease(&cluster, 6_000).await;
    let store = format!("--etcd-endpoints {}", cluster.etcd.as_ref().unwrap().endpoints().join(","));
    Programs::default().succeed(cluster.directory(), &format!("metactl snapshot save old {store}")).await;

    nodes.push(FakeNode::new(Identity::datanode(2)));
    nodes[1].connect(&addr).await.unwrap();
    eventually(LONG, "the region fails over to datanode 2", async || {
        lease_end(&nodes[1].beat().await.unwrap(), region).ok_or("it has no lease")
    })
    .await;
    nodes[0].regions.clear();
    for id in 3..=10 {
        nodes.push(FakeNode::new(Identity::datanode(id)));
        nodes.last_mut().unwrap().connect(&addr).await.unwrap();
    }
    shows_lease(&cluster, 24_000).await;
    let leased_until = lease_end(&nodes[1].beat().await.unwrap(), region).unwrap();
    cluster.replicas[0].kill();
    cluster.etcd.as_mut().unwrap().erase().await;
    Programs::default()
        .succeed(cluster.directory(), &format!("metactl snapshot restore old --yes {store}"))
        .await;
    cluster.start_replica(0);
    cluster.leader().await;
    nodes[0].connect(&addr).await.unwrap();
    eventually(LONG, "datanode 1 has a lease", async || {
        lease_end(&nodes[0].beat().await.unwrap(), region).ok_or("it has none")
    })
    .await;
    assert!(now() >= leased_until, "two writers for {:?}", leased_until.since(now()));
}

/// Goal: no datanode gets an interval that its lease does not allow, and the setting keeps the lease fixed.
#[tokio::test(flavor = "multi_thread")]
async fn the_interval_follows_the_lease_unless_that_is_switched_off() {
    for (setting, lease_ms, interval_ms) in [("on", 20_000, 8_000), ("off", 5_000, 2_000)] {
        let cluster = crowded("5s", "1s").etcd(0).argument("--adaptive-lease", setting).start().await;
        let mut nodes: Vec<FakeNode> = (1..=9).map(|id| FakeNode::new(Identity::datanode(id))).collect();
        let mut told = (0, 0);
        let mut check = |Answer { response, .. }: Answer| {
            told.0 = response.region_lease.map_or(told.0, |lease| lease.lease_ms);
            told.1 = response.heartbeat_config.map_or(told.1, |config| config.heartbeat_interval_ms);
            assert!(told.1 * 5 <= told.0 * 2, "{told:?}");
            if told == (lease_ms, interval_ms) { Ok(()) } else { Err(format!("{told:?}")) }
        };
        check(nodes[0].connect(&cluster.replicas[0].addr()).await.unwrap()).unwrap_err();
        for node in &mut nodes[1..] {
            node.connect(&cluster.replicas[0].addr()).await.unwrap();
        }
        eventually(LONG, "the datanode is told", async || check(nodes[0].beat().await.unwrap())).await;
        shows_lease(&cluster, lease_ms).await;
    }
}
