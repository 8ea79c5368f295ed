//! Datanodes of both versions on one bucket, and the recovery of what the old one has written.

use std::time::Duration;

use super::user::User;
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::object::ledger::Ledger;
use crate::wait::now;

/// Panics if a command fails or an acknowledged put is lost.
pub async fn run(old: &Programs, new: &Programs) {
    let files = crate::machine::disks().expect("a directory");
    let bucket = vec![("DATANODE_STORAGE".to_owned(), format!("file://{}", files.path().display()))];
    // Datanode 1 is old.
    let mut cluster =
        Cluster::steady().datanodes(1).bucket(bucket).programs(&[new.clone(), old.clone()]).start().await;
    let (user, addrs) = (User::new(new, &cluster.addrs()), cluster.addrs());
    let [orders, users] = ["orders", "users"].map(Ledger::new);
    cluster.connected(&[1]).await;
    user.metactl("balance off").await;
    user.metactl("keyspace create orders --hash --regions 2 --wait --yes").await;
    user.metactl("keyspace create users --range --at m --wait --yes").await;
    orders.write_all(&addrs).await.expect("writes");
    cluster.start_datanode(2);
    cluster.connected(&[1, 2]).await;
    for (to, change) in [
        (2, "split users --at t"),
        (1, "merge users --at m"),
        (2, "split users --at f"),
        (1, "merge users --at t"),
    ] {
        users.write_all(&addrs).await.expect("writes");
        let keyspace = users.connect(&addrs).await.expect("routes");
        for route in ["a", "n", "z"].map(|key| keyspace.locate(key)) {
            // The command fails for a region that is there already.
            user.attempt(&format!("region migrate {} --to {to} --wait", route.region_id)).await;
        }
        assert!(["a", "n", "z"].iter().any(|key| keyspace.locate(key).node_id == to));
        user.metactl(&format!("keyspace {change} --wait")).await;
        users.assert_intact(&addrs, now()).await;
    }

    cluster.replicas[0].terminate(Duration::from_secs(60)).await;
    cluster.etcd.as_mut().expect("an etcd").erase().await;
    cluster.start_replica(0);
    cluster.replicas[0].answers().await;
    user.metactl("recover --yes").await;
    for ledger in [orders, users] {
        ledger.assert_intact(&addrs, now()).await;
    }
}
