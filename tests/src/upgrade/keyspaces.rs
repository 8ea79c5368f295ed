//! Keyspaces beside a version that does not know them: its datanodes get no ranges, its tools read the routes, and its replicas do not lead.

use std::time::Duration;

use tokio::process::Command;

use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::metactl::{self, Run};
use crate::wait::{eventually, now};

const LONG: Duration = Duration::from_secs(60);

const CREATE: &str = "keyspace create orders --hash --regions 6 --yes --wait -o json";

/// Runs the `metactl` of one version against the cluster.
pub(super) async fn ask(programs: &Programs, cluster: &Cluster, line: &str) -> Run {
    let mut command = Command::new(programs.path("metactl"));
    command.args(["--metasrv", &cluster.addrs().join(",")]).args(line.split(' '));
    metactl::run(command).await
}

/// Waits until so many replicas stand for election.
pub(super) async fn queue(programs: &Programs, cluster: &Cluster, length: usize) {
    eventually(LONG, "the replicas stand in the queue", async || {
        let listed = ask(programs, cluster, "member list -o json").await;
        if listed.code == 0 && listed.rows().len() == length { Ok(()) } else { Err(format!("{listed:?}")) }
    })
    .await;
}

/// Runs it all, unless the old version knows keyspaces. Returns how long nobody led where a replica of it was next. Panics where something does not work.
pub async fn run(old: &Programs, new: &Programs) -> Option<Duration> {
    // Datanode 1 and the second replica are old.
    let turns = [new, old, new].map(Programs::clone);
    let mut cluster = Cluster::builder().replicas(3).datanodes(1).programs(&turns).start().await;
    if ask(old, &cluster, "keyspace --help").await.code == 0 {
        return None;
    }
    for index in [1, 2] {
        cluster.replicas[index].terminate(LONG).await;
    }
    queue(new, &cluster, 1).await;
    cluster.connected(&[1]).await;
    ask(new, &cluster, CREATE).await.fails(5, &["does not check the keys of writes"]);
    cluster.start_datanode(2);
    cluster.start_replica(1);
    cluster.connected(&[1, 2]).await;
    queue(new, &cluster, 2).await;
    for line in [CREATE, "fencing on"] {
        ask(new, &cluster, line).await.fails(5, &["metasrv-1"]);
    }
    cluster.replicas[1].terminate(LONG).await;
    queue(new, &cluster, 1).await;

    ask(new, &cluster, CREATE).await.json();
    let routes = ask(old, &cluster, "route list -o json").await.rows();
    assert!(routes.len() == 6 && routes.iter().all(|route| route["node_id"] == 2), "{routes:?}");
    let migrate = format!("region migrate {} --to 1", routes[0]["region_id"]);
    ask(old, &cluster, &migrate).await.fails(5, &["does not check the keys of writes"]);
    cluster.create_regions(1, Some(1)).await;

    for index in [1, 2] {
        cluster.start_replica(index);
        queue(new, &cluster, index + 1).await;
    }
    let (term, killed) = (cluster.leader().await.term, now());
    cluster.replicas[0].kill();
    assert_eq!(cluster.leader_after(term).await.replica, 2);
    let took = now().since(killed);
    let log = cluster.replicas[1].process().log();
    assert!(log.contains("/metasrv/v1/region/"), "it names the key that it cannot read: {log}");
    cluster.all_writable(7, LONG).await;

    // The way back.
    ask(new, &cluster, "keyspace drop orders --yes -o json").await.json();
    cluster.replicas[2].terminate(LONG).await;
    cluster.all_writable(1, LONG).await;
    Some(took)
}
