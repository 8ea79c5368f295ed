//! A command succeeds only when its effect is durable and visible. A step that fails says why, and ends.

use std::sync::Arc;
use std::time::Duration;

use datanode::prelude::*;
use metasrv_proto::admin::supervisor_client::SupervisorClient;
use metasrv_proto::admin::{DecommissionNodeRequest, LeaveRequest};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl;
use metasrv_tests::node::{FakeNode, Identity};
use metasrv_tests::replica::channel;
use metasrv_tests::wait::eventually;
use rustix::process::Signal;
use tokio::sync::watch;

const LONG: Duration = Duration::from_secs(60);

/// How a test datanode opens a region.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Opening {
    Works,
    /// Opening as a leader waits until the test changes the mode.
    Hangs,
    Panics,
}

struct Server(watch::Receiver<Opening>);

#[async_trait]
impl RegionServer for Server {
    async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        assert!(*self.0.borrow() != Opening::Panics, "a bug in the embedder");
        Ok(())
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        self.open(request.region, OpenOptions::new(request.epoch)).await?;
        self.0.clone().wait_for(|mode| *mode != Opening::Hangs).await.unwrap();
        Ok(())
    }

    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }
}

/// Starts a datanode in this process.
pub fn start_datanode(cluster: &Cluster, id: u64, server: Arc<dyn RegionServer>) -> HeartbeatTask {
    let client = MetaClient::datanode(cluster.addrs(), id).unwrap();
    let options = HeartbeatTaskOptions::new(client, format!("127.0.0.1:{id}"), server);
    let task = HeartbeatTask::try_new(options).unwrap();
    task.start();
    task
}

/// One replica and two datanodes in this process. Region 1 is writable on datanode 1.
struct Pair {
    cluster: Cluster,
    tasks: [HeartbeatTask; 2],
    /// The mode of datanode 2.
    target: watch::Sender<Opening>,
}

impl Pair {
    async fn start(mode: Opening) -> Pair {
        let cluster = Cluster::builder().replicas(1).timing("10s", "5s", "200ms").start().await;
        let target = watch::channel(mode).0;
        let modes = [(1, watch::channel(Opening::Works).1), (2, target.subscribe())];
        let tasks = modes.map(|(id, mode)| start_datanode(&cluster, id, Arc::new(Server(mode))));
        cluster.connected(&[1, 2]).await;
        cluster.create_regions(1, Some(1)).await;
        cluster.all_writable(1, LONG).await;
        Pair { cluster, tasks, target }
    }

    /// Waits until the output of a command contains `text`.
    async fn shows(&self, command: &str, text: &str) {
        eventually(LONG, text, async || match metactl::on(&self.cluster, command).await.data {
            output if output.contains(text) => Ok(()),
            output => Err(output),
        })
        .await;
    }
}

/// The target's open lasts longer than the 15 s for which a failing target is retried.
#[tokio::test(flavor = "multi_thread")]
async fn migrate_waits_until_the_region_is_writable() {
    let pair = Pair::start(Opening::Hangs).await;
    let migrate = metactl::on(&pair.cluster, "region migrate 1 --to 2 --wait --timeout 90s");
    tokio::pin!(migrate);
    assert!(tokio::time::timeout(Duration::from_secs(17), &mut migrate).await.is_err());
    pair.shows("events", "moved to datanode 2 (not confirmed writable)").await;
    pair.target.send_replace(Opening::Works);
    let run = migrate.await;
    assert_eq!(run.code, 0, "{}", run.said);
    assert!(pair.cluster.regions(0).await.unwrap()[0].writable);
    pair.shows("events", "moved to datanode 2 in ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_that_ends_in_a_failover_waits_until_the_region_is_writable() {
    let pair = Pair::start(Opening::Hangs).await;
    pair.tasks[0].stop();
    let drain = metactl::on(&pair.cluster, "node drain 1 --wait --timeout 90s");
    tokio::pin!(drain);
    tokio::select! {
        run = &mut drain => panic!("the drain ended with {}: {}", run.code, run.said),
        () = pair.shows("events", "datanode 1 drained") => {}
    }
    assert!(tokio::time::timeout(Duration::from_secs(2), &mut drain).await.is_err());
    pair.target.send_replace(Opening::Works);
    assert_eq!(drain.await.code, 0);
    assert!(pair.cluster.regions(0).await.unwrap()[0].writable);
    pair.shows("events", "moved to datanode 2 in ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_the_targets_open_undoes_the_migration() {
    let pair = Pair::start(Opening::Panics).await;
    let run = metactl::on(&pair.cluster, "region migrate 1 --to 2 --wait --timeout 60s").await;
    assert_eq!(run.code, 1, "{run:?}");
    for part in ["preparing; last error: datanode 2", "failed: the target failed to open the region"] {
        assert!(run.said.contains(part), "{run:?}");
    }
    pair.cluster.all_writable(1, LONG).await;
}

/// The failing datanode is the emptiest one, so placement prefers it every time.
#[tokio::test(flavor = "multi_thread")]
async fn a_drain_passes_over_a_target_that_fails() {
    let pair = Pair::start(Opening::Panics).await;
    let _third = start_datanode(&pair.cluster, 3, Arc::new(Server(watch::channel(Opening::Works).1)));
    pair.cluster.connected(&[1, 2, 3]).await;
    pair.cluster.create_regions(2, Some(3)).await;
    let run = metactl::on(&pair.cluster, "node drain 1 --wait --timeout 45s").await;
    assert_eq!(run.code, 0, "{run:?}");
    assert!(pair.cluster.regions(0).await.unwrap().iter().all(|region| region.node_id == 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_decommission_survives_the_leaders_death() {
    let mut cluster = Cluster::builder().replicas(2).datanodes(1).timing("10s", "2s", "200ms").start().await;
    cluster.connected(&[1]).await;
    assert_eq!(metactl::on(&cluster, "node cordon 1").await.code, 0);
    cluster.datanode(1).process().signal(Signal::KILL);
    let first = cluster.leader().await;
    eventually(LONG, "the node is decommissioned", async || {
        let request = DecommissionNodeRequest { node_id: 1, ..DecommissionNodeRequest::default() };
        cluster.operations().await.decommission_node(request).await.map(drop)
    })
    .await;
    cluster.replicas[first.replica].kill();
    let second = cluster.leader_after(first.term).await;
    assert_eq!(cluster.nodes(second.replica).await.unwrap(), []);
}

/// Two of four datanodes end while etcd is paused. Only a standby gets their notices. The leases outlast the test, so nothing else can free their regions.
#[tokio::test(flavor = "multi_thread")]
async fn a_stop_during_an_etcd_outage_reaches_the_next_leader() {
    let cluster = Cluster::builder().replicas(2).timing("2s", "120s", "200ms").start().await;
    let first = cluster.leader().await;
    let mut stopping = [1, 2].map(|id| FakeNode::new(Identity::datanode(id)));
    for node in &mut stopping {
        node.connect(&cluster.addrs()[first.replica]).await.unwrap();
    }
    let _others = metasrv_tests::fleet::Fleet::start(3..=4, &cluster.addrs(), Duration::from_millis(200));
    cluster.connected(&[1, 2, 3, 4]).await;
    for id in 1..=4 {
        cluster.create_regions(1, Some(id)).await;
    }
    let etcd = cluster.etcd.as_ref().unwrap();
    etcd.pause_member(0);
    let mut standby = SupervisorClient::new(channel(&cluster.addrs()[1 - first.replica]));
    for node in stopping {
        let Identity { node_id, nonce, .. } = node.identity;
        let notice =
            LeaveRequest { node_id, incarnation_nonce: nonce, writes_ended: true, ..LeaveRequest::default() };
        assert_eq!(standby.leave(notice).await.unwrap_err().code(), Code::FailedPrecondition);
    }
    eventually(LONG, "the leader's lease expires", async || match cluster.regions(first.replica).await {
        Ok(_) => Err("it still leads"),
        Err(_) => Ok(()),
    })
    .await;
    etcd.resume_member(0);
    eventually(LONG, "the regions move", async || {
        let regions =
            cluster.regions(cluster.leader().await.replica).await.map_err(|error| error.to_string())?;
        if regions.iter().all(|region| region.node_id > 2) { Ok(()) } else { Err(format!("{regions:?}")) }
    })
    .await;
}
