//! A restore across splits and merges, with real programs on a real etcd.

use std::time::Duration;

use metasrv_client::{MetaClient, MetaClientConfig, Role, Route};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::{self, Run, on};
use metasrv_tests::replica::channel;
use metasrv_tests::wait::eventually;

pub const LONG: Duration = Duration::from_secs(45);

/// Runs a command that must succeed.
pub async fn run(cluster: &Cluster, line: &str) -> Run {
    let run = on(cluster, line).await;
    assert_eq!(run.code, 0, "{line}: {run:?}");
    run
}

/// Waits until every region has a writer.
pub async fn healthy(cluster: &Cluster) {
    run(cluster, "wait --for healthy --timeout 45s").await;
}

/// Calls the datanode of a key of keyspace `names`, with routes that were read just now.
async fn call<T>(cluster: &Cluster, key: &str, call: impl AsyncFn(Route) -> Result<T, tonic::Status>) -> T {
    let client = MetaClient::try_new(MetaClientConfig::new(cluster.addrs(), Role::Frontend, 0)).unwrap();
    let router = client.keyspace("names", LONG).await.unwrap();
    router.call_idempotent(key.as_bytes(), LONG, async |route| call(route).await).await.unwrap()
}

pub async fn put(cluster: &Cluster, key: &str, value: &str) {
    call(cluster, key, async |route| {
        let request = PutRequest { region_id: route.region_id, key: key.into(), value: value.into() };
        KeyValueClient::new(channel(&route.node_addr)).put(request).await.map(drop)
    })
    .await;
}

pub async fn get(cluster: &Cluster, key: &str) -> Option<String> {
    let value = call(cluster, key, async |route| {
        let request = GetRequest { region_id: route.region_id, key: key.into(), ..GetRequest::default() };
        KeyValueClient::new(channel(&route.node_addr))
            .get(request)
            .await
            .map(|answer| answer.into_inner().value)
    });
    value.await.map(|value| String::from_utf8(value).unwrap())
}

async fn start(bounds: &str) -> Cluster {
    let cluster = Cluster::builder().datanodes(2).timing("2s", "2s", "200ms").start().await;
    cluster.connected(&[1, 2]).await;
    run(&cluster, &format!("keyspace create names --range {bounds} --yes")).await;
    put(&cluster, "ann", "old").await;
    put(&cluster, "tom", "old").await;
    on_store(&cluster, "snapshot save saved").await;
    cluster
}

pub async fn on_store(cluster: &Cluster, line: &str) {
    let mut command = metactl::command(line);
    let endpoints = cluster.etcd.as_ref().unwrap().endpoints().join(",");
    command.current_dir(cluster.directory()).args(["--etcd-endpoints", &endpoints]);
    let run = metactl::run(command).await;
    assert_eq!(run.code, 0, "{line}: {run:?}");
}

pub async fn restore(cluster: &mut Cluster) {
    cluster.replicas[0].terminate(LONG).await;
    on_store(cluster, "snapshot restore saved --replace --yes").await;
    cluster.start_replica(0);
    cluster.leader().await;
}

/// Waits until `status` names this condition.
pub async fn reports(cluster: &Cluster, condition: &str) -> Run {
    eventually(LONG, condition, async || {
        let status = on(cluster, "status -o json").await;
        if status.data.contains(condition) { Ok(status) } else { Err(format!("{status:?}")) }
    })
    .await
}

/// Goal: a restore keeps the writes to regions that were split off or merged after the snapshot, and names the regions of a later keyspace.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_adopts_the_ranges_of_the_storage() {
    let mut cluster = start("--at f").await;
    run(&cluster, "keyspace merge names --at f").await;
    healthy(&cluster).await;
    run(&cluster, "keyspace split names --at m").await;
    for key in ["ann", "gil", "tom"] {
        put(&cluster, key, "new").await;
    }
    run(&cluster, "keyspace create later --range --yes").await;
    healthy(&cluster).await;

    restore(&mut cluster).await;
    let status = reports(&cluster, "restore_unconfirmed").await;
    assert!(status.code == 10 && status.data.contains("1 region created after the snapshot"), "{status:?}");
    let confirmed = run(&cluster, "snapshot confirm -o json").await.json();
    assert_eq!(confirmed["warnings"].as_array().unwrap().len(), 1, "{confirmed}");
    healthy(&cluster).await;
    for key in ["ann", "gil", "tom"] {
        assert_eq!(get(&cluster, key).await.as_deref(), Some("new"), "{key}");
    }
    run(&cluster, "fsck").await;
    for region in cluster.regions(0).await.unwrap() {
        let history = run(&cluster, &format!("history region {} -o json", region.region_id)).await.rows();
        assert_eq!(history.last().unwrap()["epoch"], region.epoch, "{history:?}");
    }
    assert!(!run(&cluster, "status -o json").await.data.contains("restore_unconfirmed"));

    put(&cluster, "tom", "newest").await;
    run(&cluster, "keyspace merge names --at m").await;
    assert_eq!(get(&cluster, "tom").await.as_deref(), Some("newest"));
}

/// Goal: keys whose newer region is missing are held until an operator confirms, and all other keys are served.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_holds_keys_whose_region_is_missing() {
    let mut cluster = start("").await;
    run(&cluster, "keyspace split names --at m").await;
    put(&cluster, "tom", "new").await;
    put(&cluster, "ann", "new").await;
    let shared = cluster.directory().join("regions");
    std::fs::remove_dir_all(shared.join("2")).unwrap();
    for folder in std::fs::read_dir(&shared).unwrap() {
        let record = folder.unwrap().path().join("2");
        if record.is_file() {
            std::fs::remove_file(record).unwrap();
        }
    }

    restore(&mut cluster).await;
    let status = reports(&cluster, "restore_held").await;
    assert!(status.code == 10 && status.data.contains("#give-up-data"), "{status:?}");
    assert_eq!(get(&cluster, "ann").await.as_deref(), Some("new"));
    let listed = run(&cluster, "snapshot confirm --dry-run").await;
    assert!(listed.data.contains("the keys from m on in keyspace names"), "{listed:?}");
    // A read needs no lease, so the other region may not have one yet.
    eventually(LONG, "only the held region lacks a writer", async || {
        let regions = cluster.regions(0).await.unwrap();
        let writable: Vec<bool> = regions.iter().map(|region| region.writable).collect();
        if writable == [true, false] { Ok(()) } else { Err(format!("{regions:?}")) }
    })
    .await;

    run(&cluster, "snapshot confirm --reason gone").await;
    healthy(&cluster).await;
    assert_eq!(get(&cluster, "tom").await.as_deref(), Some("old"));
}
