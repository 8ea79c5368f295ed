//! An etcd with a small quota and without compaction, under datanodes whose statistics change.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::load::node::{Datanode, NodeClient};
use metasrv_tests::load::routes;
use metasrv_tests::load::wire::Caller as _;
use metasrv_tests::metactl;
use metasrv_tests::space::{self, PUT_BYTES, QUOTA, etcd_metric};
use metasrv_tests::wait::{eventually, within};

const LIMIT: Duration = Duration::from_secs(100);
/// Time limit for putting twice the quota, with a debug build on a slow host.
const LOAD_LIMIT: Duration = Duration::from_secs(270);
const NODES: u64 = 20;
const REGIONS: u64 = 50;
const USED_BYTES: &str = "etcd_mvcc_db_total_size_in_use_in_bytes";

fn quota() -> f64 {
    QUOTA[1].parse().unwrap()
}

struct Load {
    nodes: Vec<NodeClient>,
    /// Number of regions whose statistics each heartbeat carries.
    changing: Arc<AtomicU32>,
}

/// Starts a replica with this value of `etcd-compaction`, and connects the datanodes.
async fn start(compaction: &str) -> (Cluster, Load) {
    let builder = Cluster::builder().timing("10s", "60s", "20s").etcd_arguments(&QUOTA);
    let mut cluster = builder.argument("--etcd-compaction", compaction).start().await;
    cluster.replicas[0].terminate(LIMIT).await;
    routes::write(cluster.etcd.as_ref().unwrap(), "/metasrv", NODES, REGIONS).await;
    cluster.start_replica(0);
    cluster.leader().await;
    let addr = cluster.addrs().remove(0);
    let changing = Arc::default();
    let node = |id| Datanode::new(id, REGIONS, &changing).on_shared_storage().fencing(true);
    let nodes = try_join_all((1..=NODES).map(|id| NodeClient::connect(&addr, node(id)))).await.unwrap();
    (cluster, Load { nodes, changing })
}

/// Sends heartbeats until a metric of etcd has reached this share of the quota.
async fn load_until(cluster: &Cluster, load: &mut Load, metric: &str, share: f64) {
    within(LOAD_LIMIT, "etcd has received enough", async {
        while etcd_metric(cluster.etcd.as_ref().unwrap(), metric).await < quota() * share {
            // Ten heartbeats make one batch of statistics. It keeps only the latest of each region, so one heartbeat fills it.
            for heartbeat in 0..10 {
                load.changing.store(if heartbeat == 0 { u32::MAX } else { 0 }, Ordering::Relaxed);
                try_join_all(load.nodes.iter_mut().map(NodeClient::call)).await.unwrap();
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

async fn full_in_seconds(cluster: &Cluster) -> f64 {
    cluster.replicas[0].metric("metasrv_etcd_full_in_seconds").await.unwrap()
}

/// Goal: the warning comes while half of the quota is free, has an estimate, and ends with a compaction.
#[tokio::test(flavor = "multi_thread")]
async fn growth_without_compaction_is_reported_early() {
    let (cluster, mut load) = start("off").await;
    let etcd = cluster.etcd.as_ref().unwrap();
    assert_eq!(full_in_seconds(&cluster).await, 0.0);
    load_until(&cluster, &mut load, USED_BYTES, 0.3).await;
    for command in ["status", "doctor"] {
        eventually(LIMIT, &format!("{command} warns"), async || {
            let shown = metactl::on(&cluster, command).await.data;
            let words = shown.split_whitespace().collect::<Vec<_>>().join(" ");
            let parts = ["will be full in about", "of its quota of 4 MiB", "--etcd-compaction=on"];
            if parts.iter().all(|part| words.contains(part)) { Ok(()) } else { Err(shown) }
        })
        .await;
    }
    assert!(full_in_seconds(&cluster).await > 0.0);
    assert!(etcd_metric(etcd, "etcd_mvcc_db_total_size_in_bytes").await <= quota() / 2.0);
    assert_eq!(etcd_metric(etcd, "etcd_debugging_mvcc_db_compaction_keys_total").await, 0.0, "it is off");

    space::compact(etcd).await;
    eventually(LIMIT, "the warning ends", async || {
        let shown = metactl::on(&cluster, "status").await.data;
        if shown.contains("etcd_growing") { Err(shown) } else { Ok(()) }
    })
    .await;
    assert_eq!(full_in_seconds(&cluster).await, 0.0);
}

/// Goal: with `etcd-compaction` on, etcd never fills. Method: put twice the quota. An alarm stays raised, so none was raised if a
/// region can be created afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn the_leader_keeps_its_own_etcd_from_filling() {
    let (cluster, mut load) = start("on").await;
    load_until(&cluster, &mut load, PUT_BYTES, 2.0).await;
    assert_eq!(cluster.replicas[0].metric("metasrv_store_out_of_space").await, Ok(0.0));
    assert_eq!(cluster.create_regions(1, Some(1)).await.len(), 1);
}
