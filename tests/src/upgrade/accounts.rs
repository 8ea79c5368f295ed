//! An old and a new process of `examples/accounts` serve one database, and forward requests to each other.

use super::user::User;
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::shard::database::Database;
use crate::shard::service::{Depositors, RECOVERY, request, start_node};
use crate::wait::eventually;

/// Panics if a deposit is lost or doubled.
pub async fn run(old: &Programs, new: &Programs) {
    let (database, cluster) = (Database::start(), Cluster::builder().replicas(1).start().await);
    let user = User::new(new, &cluster.addrs());
    let start = |programs, id| {
        start_node(programs, id, &cluster.addrs().join(","), &database.url(), cluster.directory())
    };
    let migrate = async |to: u64| {
        eventually(RECOVERY, "the region migrates", async || {
            match user.attempt(&format!("region migrate 1 --to {to} --wait")).await {
                run if run.code == 0 => Ok(()),
                run => Err(format!("{run:?}")),
            }
        })
        .await;
    };
    let (first, first_addr) = start(old, 1);
    cluster.connected(&[1]).await;
    user.metactl("keyspace create accounts --range --followers 1 --yes --wait").await;
    let (_second, second_addr) = start(new, 2);
    cluster.connected(&[1, 2]).await;
    let mut depositors = Depositors::start(&[first_addr, second_addr]).await;
    for to in [2, 1, 2] {
        migrate(to).await;
        depositors.progress().await;
    }
    assert!(first.terminate(RECOVERY).await.success());
    depositors.finish(&database).await;
    let (_first, first_addr) = start(old, 1);
    cluster.connected(&[1, 2]).await;
    migrate(1).await;
    let deposit = async || match request(&first_addr, "PUT", "/accounts/ada/deposits/1", "5").await? {
        (200, balance) => Ok(balance),
        other => Err(format!("{other:?}")),
    };
    assert_eq!(eventually(RECOVERY, "the restarted old process writes", deposit).await, "5");
}
