//! Followers beside a version that knows keyspaces but not followers: its replica leads for a while, and its datanode joins.

use std::time::Duration;

use metasrv_client::MetaClient;

use super::keyspaces::{ask, queue};
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::copies::{datanode_status, wait_until_warm};
use crate::object::client::{Keyspace, Writers};
use crate::wait::eventually;

const LONG: Duration = Duration::from_secs(60);

/// The indexes of the two replicas.
const NEW_REPLICA: usize = 0;
const OLD_REPLICA: usize = 1;

/// The ids of the datanodes.
const NEW_DATANODES: [u64; 3] = [1, 2, 3];
const OLD_DATANODE: u64 = 4;

const SET_FOLLOWERS: &str = "keyspace set orders --followers 2";

/// Runs the scenario under writers, unless the old version knows followers. Panics if a step fails or a put is lost.
pub async fn run(old: &Programs, new: &Programs) {
    let mut cluster = Cluster::builder().replicas(2).programs(&[new.clone(), old.clone()]).start().await;
    if ask(old, &cluster, "keyspace set --help").await.data.contains("--followers") {
        return;
    }
    cluster.replicas[OLD_REPLICA].terminate(LONG).await;
    queue(new, &cluster, 1).await;
    cluster.programs = vec![new.clone()];
    NEW_DATANODES.into_iter().for_each(|id| cluster.start_datanode(id));
    cluster.connected(&NEW_DATANODES).await;
    ask(new, &cluster, "keyspace create orders --hash --regions 6 --followers 1 --yes --wait -o json")
        .await
        .json();
    let meta = MetaClient::frontend(cluster.addrs()).expect("valid addresses");
    must(wait_until_warm(&meta, 1).await);
    let keyspace = must(Keyspace::connect(&cluster.addrs(), "orders", [].into()).await);
    let writers = Writers::start(&keyspace, ["a", "b", "c"]);
    must(writers.progress().await);

    cluster.programs = vec![old.clone()];
    cluster.start_datanode(OLD_DATANODE);
    cluster.start_replica(OLD_REPLICA);
    cluster.connected(&[1, 2, 3, OLD_DATANODE]).await;
    queue(new, &cluster, 2).await;
    ask(new, &cluster, SET_FOLLOWERS).await.fails(5, &["metasrv-1"]);

    let term = cluster.leader().await.term;
    cluster.replicas[NEW_REPLICA].terminate(LONG).await;
    let old_leader = cluster.leader_after(term).await;
    cluster.start_replica(NEW_REPLICA);
    queue(new, &cluster, 2).await;
    under_the_old_leader(&mut cluster, new, &writers).await;
    assert_eq!(cluster.leader().await, old_leader, "the old replica led throughout");

    cluster.replicas[OLD_REPLICA].terminate(LONG).await;
    assert_eq!(cluster.leader_after(old_leader.term).await.replica, NEW_REPLICA);
    let regions = must(wait_until_warm(&meta, 1).await);
    let mut followers = regions.iter().flat_map(|region| &region.followers);
    assert!(followers.all(|follower| follower.node_id != OLD_DATANODE), "{regions:?}");
    must(writers.progress().await);
    let (acknowledged, lost) = must(writers.finish().await);
    assert!(acknowledged > 0 && lost.is_empty(), "of {acknowledged} puts, these are lost: {lost:?}");
    ask(new, &cluster, "fsck -o json").await.json();
}

/// Checks that datanodes close their followers, that `--followers` is refused, and that a cold failover works.
async fn under_the_old_leader(cluster: &mut Cluster, new: &Programs, writers: &Writers) {
    for id in NEW_DATANODES {
        let addr = cluster.datanode(id).addr();
        eventually(LONG, "the datanode closes its followers", async || {
            match datanode_status(&addr).await? {
                status if status.followers == 0 => Ok(()),
                status => Err(format!("{status:?}")),
            }
        })
        .await;
    }
    let refused = ask(new, cluster, SET_FOLLOWERS).await;
    assert!(refused.code != 0 && refused.said.contains("follower"), "{refused:?}");

    must(writers.progress().await);
    cluster.datanode(1).process.take().expect("datanode 1 runs").kill();
    // The old datanode leads nothing yet, so the old leader's placement prefers it.
    eventually(LONG, "the old datanode takes a region over", async || {
        let regions = cluster.regions(OLD_REPLICA).await.map_err(|status| status.to_string())?;
        let is_done = regions.iter().all(|region| region.writable && region.node_id != 1)
            && regions.iter().any(|region| region.node_id == OLD_DATANODE);
        if is_done { Ok(()) } else { Err(format!("{regions:?}")) }
    })
    .await;
    cluster.start_datanode(1);
    cluster.connected(&[1, 2, 3, OLD_DATANODE]).await;
    must(writers.progress().await);
}

#[track_caller]
fn must<T>(result: Result<T, String>) -> T {
    match result {
        Ok(value) => value,
        Err(why) => panic!("{why}"),
    }
}
