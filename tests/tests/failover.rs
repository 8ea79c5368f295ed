//! The leader goes, the nodes stay: what a change of leader costs, and what the next leader knows.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_proto::admin::Node;
use metasrv_proto::code;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::fleet::Fleet;
use metasrv_tests::node::{FakeNode, Identity, error_code};
use metasrv_tests::wait::eventually;

const LONG: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_millis(200);

async fn datanodes(cluster: &Cluster, replica: usize) -> Result<BTreeMap<u64, Node>, String> {
    let nodes = cluster.nodes(replica).await.map_err(|status| status.to_string())?;
    Ok(nodes.into_iter().filter(|node| node.role == "datanode").map(|node| (node.node_id, node)).collect())
}

/// Waits until the leader has persisted the lease of so many nodes under its term, and stats of each.
async fn persisted(cluster: &Cluster, count: usize) -> BTreeMap<u64, Node> {
    let leader = cluster.leader().await;
    eventually(LONG, "the lease and the stats of every node are persisted", async || {
        let nodes = datanodes(cluster, leader.replica).await?;
        let done = nodes
            .values()
            .filter(|node| node.persisted_term == leader.term && node.persisted_stats > 0)
            .count();
        if done == count && nodes.len() == count {
            Ok(nodes)
        } else {
            Err(format!("of {done} of {}", nodes.len()))
        }
    })
    .await
}

/// Goal: the leader is killed while nodes stream: every node is leased again by the new leader, no region is lost
/// from its node, and node leases and stats are there. Method: 10 nodes with 5 regions, kill -9, compare.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_costs_no_node_its_regions() {
    let mut cluster = Cluster::builder().replicas(3).timing("10s", "10s", "200ms").start().await;
    let fleet = Fleet::start(1..=10, &cluster.addrs(), INTERVAL);
    cluster.connected(&Vec::from_iter(1..=10)).await;
    cluster.create_regions(50, None).await;
    let first = cluster.leader().await;
    fleet.wait_leased(5, first.term).await;
    let regions_before = cluster.regions(first.replica).await.unwrap();
    let nodes_before = persisted(&cluster, 10).await;

    cluster.replicas[first.replica].kill();
    let second = cluster.leader_after(first.term).await;
    fleet.wait_leased(5, second.term).await;

    let regions_after = cluster.regions(second.replica).await.unwrap();
    let place = |region: &metasrv_proto::admin::Region| (region.region_id, region.node_id, region.epoch);
    assert_eq!(
        regions_after.iter().map(place).collect::<Vec<_>>(),
        regions_before.iter().map(place).collect::<Vec<_>>(),
        "a region was lost from its node"
    );
    let nodes_after = persisted(&cluster, 10).await;
    for (id, before) in nodes_before {
        let after = &nodes_after[&id];
        assert_eq!(after.addr, before.addr);
        assert_eq!(after.node_epoch, before.node_epoch);
        assert_eq!(after.incarnation_nonce, before.incarnation_nonce);
        assert_eq!(after.regions, 5);
        assert!(after.last_activity_ms >= before.last_activity_ms);
        assert!(after.connected);
    }
    cluster.all_writable(50, LONG).await;
}

/// Goal: a new leader knows every node also where none has reached it yet. Method: all nodes die with the leader;
/// what the next one lists can only come from the store.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_knows_every_node_from_the_store_alone() {
    let mut cluster = Cluster::builder().replicas(2).timing("10s", "10s", "200ms").start().await;
    let fleet = Fleet::start(1..=5, &cluster.addrs(), INTERVAL);
    cluster.connected(&[1, 2, 3, 4, 5]).await;
    cluster.create_regions(10, None).await;
    let first = cluster.leader().await;
    fleet.wait_leased(2, first.term).await;
    let before = persisted(&cluster, 5).await;
    drop(fleet);
    cluster.replicas[first.replica].kill();
    let second = cluster.leader_after(first.term).await;
    let after = datanodes(&cluster, second.replica).await.unwrap();
    assert_eq!(after.keys().collect::<Vec<_>>(), before.keys().collect::<Vec<_>>());
    for (id, before) in before {
        let after = &after[&id];
        assert_eq!(after.addr, before.addr);
        assert_eq!(after.node_epoch, before.node_epoch);
        assert_eq!(after.regions, 2);
        assert_eq!(after.persisted_term, first.term);
        assert!(after.persisted_stats > 0, "no stats of node {id} were persisted");
        assert!(after.last_activity_ms > 0);
        assert!(!after.connected);
    }
    for region in cluster.regions(second.replica).await.unwrap() {
        assert!(!region.writable, "nobody holds {} now", region.region_id);
    }
}

/// Goal: a leader that gets SIGTERM hands over and redirects its nodes, so that no lease is missed.
/// Method: SIGTERM under 20 streaming nodes. The leader's own lease outlasts the test, and no standby may depose it. A frontend that sends
/// no heartbeat must be told too.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_told_to_end_is_hardly_noticed() {
    let mut cluster = Cluster::builder().replicas(3).timing("120s", "10s", "1s").start().await;
    let fleet = Fleet::start(1..=20, &cluster.addrs(), Duration::from_secs(1));
    cluster.connected(&Vec::from_iter(1..=20)).await;
    cluster.create_regions(100, None).await;
    let first = cluster.leader().await;
    fleet.wait_leased(5, first.term).await;
    let mut idle = FakeNode::new(Identity::frontend());
    idle.connect(&cluster.replicas[first.replica].addr()).await.unwrap();
    let status = cluster.replicas[first.replica].terminate(LONG).await;
    assert!(status.success(), "SIGTERM is a request, not a failure: {status}");
    let second = cluster.leader_after(first.term).await;
    fleet.wait_leased(5, second.term).await;
    assert_eq!(error_code(&idle.pushed().await.unwrap().expect("a last response")), code::NOT_LEADER);
    let depositions = cluster.replicas[second.replica].metric("metasrv_depositions_total").await;
    assert_eq!(depositions.unwrap_or_default(), 0.0, "the leader exited without a handover");
    assert_eq!(fleet.missed_leases(), 0);
}
