//! Splits and merges in a cluster of two versions, with one shared storage.

use std::time::Duration;

use super::user::User;
use crate::binaries::Programs;
use crate::cluster::Cluster;

/// Deadline for all regions to become writable under a new leader, on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Under a leader of each version, a datanode of each version splits regions, and a datanode of the other version reads and merges
/// them. Panics if a command fails or an acknowledged put is lost.
pub async fn run(old: &Programs, new: &Programs) {
    // The first replica and datanode 2 are old.
    let mut cluster =
        Cluster::builder().replicas(2).datanodes(2).programs(&[old.clone(), new.clone()]).start().await;
    cluster.connected(&[1, 2]).await;
    let versions = [old, new];
    let first = cluster.leader().await;
    // Each version's `metactl` talks to the leader of the other version.
    let mut user = User::new(versions[1 - first.replica], &cluster.addrs());
    user.create_keyspaces().await;
    split_and_merge(&mut user).await;
    user.delete("created").await;
    user.metactl("keyspace set orders --followers 1").await;

    cluster.replicas[first.replica].kill();
    cluster.leader_after(first.term).await;
    cluster.connected(&[1, 2]).await;
    cluster.all_writable(4, TIMEOUT).await;
    let acknowledged = user.acknowledged;
    let mut user = User::new(versions[first.replica], &cluster.addrs());
    user.acknowledged = acknowledged;
    split_and_merge(&mut user).await;

    // A failover from the new datanode to the old one.
    cluster.datanode(1).process.take().expect("datanode 1 runs").kill();
    user.check().await;
    user.write("failover").await;
    for programs in versions {
        User::new(programs, &cluster.addrs()).metactl("fsck").await;
    }
}

/// Ends with the boundaries that it began with, and all regions on datanode 1.
async fn split_and_merge(user: &mut User) {
    user.move_all_to(1).await;
    for (other, key, hash) in [(2, "g", 0x40), (1, "s", 0xc0)] {
        user.reshape("split", key, hash).await;
        user.move_all_to(other).await;
        user.check().await;
        user.reshape("merge", key, hash).await;
    }
}
