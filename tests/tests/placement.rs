//! Placement by keyspace, storage and zone, with real datanodes and `metactl`.

use std::process::Stdio;
use std::time::Duration;

use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::datanode::Datanode;
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::wait::eventually;

const LONG: Duration = Duration::from_secs(60);

/// Starts one replica, and a datanode with a storage of its own for each list of flags.
async fn cluster(datanodes: &[&str]) -> Cluster {
    let mut cluster = Cluster::steady().replicas(1).start().await;
    let ids: Vec<u64> = (1..).take(datanodes.len()).collect();
    for (id, flags) in ids.iter().zip(datanodes) {
        let mut datanode = Datanode { is_apart: true, ..Datanode::new(*id, cluster.programs[0].clone()) };
        let flags: Vec<String> = flags.split_whitespace().map(str::to_owned).collect();
        datanode.start(&cluster.addrs(), &flags, cluster.directory());
        cluster.datanodes.push(datanode);
    }
    cluster.connected(&ids).await;
    cluster
}

/// Runs `metactl` on a terminal, and types `answer`.
async fn on_a_terminal(cluster: &Cluster, line: &str, answer: &str) -> Run {
    let typed = cluster.directory().join("typed");
    std::fs::write(&typed, format!("{answer}\n")).unwrap();
    let mut command = tokio::process::Command::new("script");
    command.args(["-qec", &format!("'{}' {line}", binary("metactl").display()), "/dev/null"]);
    command.env("METACTL_METASRV", cluster.addrs().join(",")).kill_on_drop(true);
    command.stdin(Stdio::from(std::fs::File::open(typed).unwrap()));
    metactl::run(command).await
}

/// Waits until `status` and `doctor` both succeed and show all of these conditions.
async fn warns_of(cluster: &Cluster, conditions: &[&str]) {
    for command in ["status", "doctor"] {
        eventually(LONG, "the warnings are shown", async || {
            let run = metactl::on(cluster, command).await;
            let is_shown = run.code == 0 && conditions.iter().all(|condition| run.data.contains(condition));
            if is_shown { Ok(()) } else { Err(format!("{run:?}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_that_no_datanode_has_causes_a_warning_and_a_question() {
    let cluster = cluster(&["--zone eu-west-1a"]).await;
    let run = async |line: &str| metactl::on(&cluster, line).await;
    let refused = run("keyspace create orders --hash --zones eu-west1a").await;
    assert!(refused.code != 0 && refused.said.contains("existing zones: eu-west-1a"), "{refused:?}");
    assert_eq!(run("keyspace create orders --hash --regions 2 --wait").await.code, 0);
    let mistyped = "keyspace set orders --zones eu-west1a";
    let declined = on_a_terminal(&cluster, mistyped, "n").await;
    assert!(declined.code == 1 && declined.data.contains("Continue? [y/N]"), "{declined:?}");
    assert_eq!(run("keyspace list -o json").await.rows()[0]["zones"], serde_json::json!([]));
    assert_eq!(on_a_terminal(&cluster, mistyped, "y").await.code, 0);
    let script = run(mistyped).await;
    assert!(script.code == 0 && script.said.contains("no datanode is in zone eu-west1a"), "{script:?}");
    warns_of(&cluster, &["no_successor", "outside_zones"]).await;
    assert_eq!(run("keyspace set orders --zones eu-west-1a").await.said, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_on_two_storages_causes_a_warning() {
    let cluster = cluster(&["", ""]).await;
    let created = metactl::on(&cluster, "keyspace create orders --hash --regions 4 --wait").await;
    assert!(created.code == 0 && created.said.contains("2 different storages"), "{created:?}");
    warns_of(&cluster, &["keyspace_spans_storages"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_services_get_only_their_own_regions() {
    let cluster = cluster(&["--keyspaces orders", "--keyspaces queue"]).await;
    let run = async |line: &str| metactl::on(&cluster, line).await;
    let created = run("keyspace create orders --hash --regions 8 --wait").await;
    assert!(created.code == 0 && !created.said.contains("warning"), "{created:?}");
    let regions = run("keyspace show orders -o json").await.rows();
    assert!(regions.len() == 8 && regions.iter().all(|region| region["node_id"] == 1), "{regions:?}");
    let rebalanced = run("rebalance").await;
    assert!(rebalanced.code == 0 && rebalanced.said.contains("left out: datanode 2"), "{rebalanced:?}");
    assert!(!rebalanced.said.contains("loads are even"), "{rebalanced:?}");
}
