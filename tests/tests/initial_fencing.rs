//! The setting `initial-fencing`: a new installation starts with fencing mode on, and no other one changes.

use metasrv_tests::cluster::{Builder, Cluster};
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::node::{HeartbeatStream, Identity};
use metasrv_tests::replica::Replica;
use serde_json::Value;
use tonic::Code;

fn embedded() -> Builder {
    Cluster::builder().etcd(0).replicas(1).datanodes(0).timing("2s", "1s", "200ms")
}

async fn state(cluster: &Cluster) -> Value {
    metactl::on(cluster, "fencing show -o json").await.json()["state"].clone()
}

async fn events(cluster: &Cluster, kind: &str) -> Vec<Value> {
    let all = metactl::on(cluster, "events --each -o json").await.rows();
    all.into_iter().filter(|event| event["kind"] == kind).collect()
}

/// Runs `metactl` as the user `ops` on the embedded store of `target`.
async fn on_store(target: &Cluster, line: &str) -> Run {
    let mut command = metactl::command(line);
    command.env("USER", "ops").arg("--embedded").arg(target.directory().join("embedded"));
    metactl::run(command).await
}

async fn restart(cluster: &mut Cluster) {
    cluster.replicas[0].kill();
    cluster.start_replica(0);
    cluster.leader().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_installation_on_etcd_fences_from_the_start_and_under_the_next_leader() {
    let builder = Cluster::builder().replicas(2).datanodes(1).timing("10s", "2s", "200ms");
    let mut cluster = builder.argument("--initial-fencing", "on").start().await;
    assert_eq!(state(&cluster).await, "on");
    cluster.datanodes[0].process().wait_for_log("until_refused=true").await;

    let first = cluster.leader().await;
    cluster.replicas[first.replica].kill();
    let second = cluster.leader_after(first.term).await;
    assert_eq!(state(&cluster).await, "on");
    let switched = events(&cluster, "fencing_on").await;
    assert_eq!(switched.len(), 1, "{switched:?}");
    assert!(switched[0]["why"].as_str().unwrap().contains("initial-fencing"), "{switched:?}");
    assert_eq!(metactl::on(&cluster, "fsck").await.code, 0);

    let addr = cluster.replicas[second.replica].addr();
    let mut unfenced = HeartbeatStream::open(&addr, Identity::datanode(8).request()).await.unwrap();
    let refusal = unfenced.next().await.unwrap_err();
    assert_eq!(refusal.code(), Code::FailedPrecondition, "{refusal:?}");
    assert!(refusal.message().contains("metactl fencing off"), "{refusal:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_embedded_installation_keeps_fencing_on_until_an_operator_switches_it_off() {
    let mut cluster = embedded().argument("--initial-fencing", "on").start().await;
    assert_eq!(state(&cluster).await, "on");
    restart(&mut cluster).await;
    assert_eq!(state(&cluster).await, "on");
    assert_eq!(metactl::on(&cluster, "fencing off -o json").await.json()["state"], "off");
    restart(&mut cluster).await;
    assert_eq!(state(&cluster).await, "off");
    assert_eq!(events(&cluster, "fencing_on").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_installation_is_not_changed() {
    let mut cluster = embedded().start().await;
    cluster.replicas[0].kill();
    let store = cluster.directory().join("embedded").display().to_string();
    let arguments = ["--embedded", &store, "--initial-fencing", "on", "--new-installation"];
    cluster.replicas[0] = Replica::new("metasrv-0", arguments.map(str::to_owned).into());
    restart(&mut cluster).await;
    assert_eq!(state(&cluster).await, "off");
    assert_eq!(events(&cluster, "fencing_on").await.len(), 0);
}

/// A replica that starts on an emptied store creates a fencing record. That store must still count as empty.
#[tokio::test(flavor = "multi_thread")]
async fn a_restored_installation_has_the_mode_of_its_snapshot_and_names_the_user() {
    let (mut source, mut target) =
        tokio::join!(embedded().start(), embedded().argument("--initial-fencing", "on").start());
    source.replicas[0].kill();
    target.replicas[0].kill();
    let file = source.directory().join("saved").display().to_string();
    on_store(&source, &format!("snapshot save {file} -o json")).await.json();
    on_store(&target, &format!("snapshot restore {file} --yes -o json")).await.json();
    restart(&mut target).await;
    assert_eq!(state(&target).await, "off");
    let restored = events(&target, "store_restored").await;
    assert!(restored[0]["actor"].as_str().unwrap().starts_with("ops@"), "{restored:?}");
}
