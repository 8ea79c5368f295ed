//! A client never chooses an installation by chance, and a datanode never leaves its live cluster for a copy.

use std::time::Duration;

use metasrv_client::{Identity, MetaClient};
use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::datanode::Datanode;
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::eventually;
use rustix::process::Signal;
use tokio::process::Command;

const LONG: Duration = Duration::from_secs(30);

async fn succeed(cluster: &Cluster, line: &str) {
    let run = metactl::on(cluster, line).await;
    assert_eq!(run.code, 0, "{line}: {run:?}");
}

async fn on_store(cluster: &Cluster, line: &str) {
    let mut command = metactl::command(line);
    command.current_dir(cluster.directory());
    let run = metactl::run(command).await;
    assert_eq!(run.code, 0, "{line}: {run:?}");
}

async fn datanode(line: &str) -> Run {
    let mut command = Command::new(binary("datanode"));
    command.args(line.split(' ')).env("XDG_CONFIG_HOME", "/nonexistent").kill_on_drop(true);
    metactl::run(command).await
}

async fn identity(replica: &Replica) -> Identity {
    eventually(LONG, "the replica knows its lineage", async || {
        let status = replica.status().await.map_err(|error| error.to_string())?;
        let identity = Identity::new(status.installation, status.lineage);
        if status.lineage != 0 { Ok(identity) } else { Err(identity.to_string()) }
    })
    .await
}

/// Returns the cluster that a datanode has recorded in its directory.
fn recorded(cluster: &Cluster, id: u64) -> Result<Identity, String> {
    let read = |name| {
        std::fs::read_to_string(cluster.directory().join(format!("datanode-{id}/{name}"))).unwrap_or_default()
    };
    format!("{}-{}", read("installation").trim(), read("lineage").trim())
        .parse()
        .map_err(|_| "nothing".to_owned())
}

async fn records(cluster: &Cluster, id: u64, expected: Identity) {
    eventually(LONG, "the datanode has recorded its cluster", async || {
        recorded(cluster, id).and_then(|it| if it == expected { Ok(()) } else { Err(it.to_string()) })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_address_fails_every_new_client_unless_the_installation_is_named() {
    let own = Cluster::steady().replicas(2).datanodes(1).argument("--installation", "0000feed").start().await;
    let foreign = Cluster::steady().prefix("/foreign").datanodes(1).start_beside(&own).await;
    for cluster in [&own, &foreign] {
        cluster.connected(&[1]).await;
        succeed(cluster, "keyspace create kv --hash --regions 1 --wait").await;
    }
    let ids = [identity(&own.replicas[0]).await, identity(&foreign.replicas[0]).await];
    assert_eq!(identity(&own.replicas[1]).await, ids[0]);
    let ids = ids.map(|identity| format!("{:016x}", identity.installation));
    let mixed = format!("--metasrv {}", [own.addrs(), foreign.addrs()].concat().join(","));
    let parts = [ids[0].as_str(), &ids[1], &foreign.replicas[0].addr(), "--installation"];

    for line in [
        "status",
        "doctor",
        "keyspace list",
        "keyspace drop kv --yes",
        "node list",
        "route list",
        "recover --yes",
    ] {
        metactl::bare(&format!("{line} {mixed}")).await.fails(5, &parts);
    }
    metactl::bare(&format!("wait --for healthy {mixed}")).await.fails(5, &["--prefix"]);
    datanode(&format!("put --keyspace kv a lost {mixed}")).await.fails(1, &parts);

    let pinned = format!("{mixed} --installation 0000feed");
    assert_eq!(datanode(&format!("put --keyspace kv a kept {pinned}")).await.code, 0);
    let scan = async |cluster: &Cluster| {
        datanode(&format!("scan --keyspace kv --metasrv {}", cluster.addrs()[0])).await.data
    };
    assert!(scan(&own).await.contains("kept") && scan(&foreign).await.is_empty());
    let status = metactl::bare(&format!("status {pinned}")).await;
    assert!(status.code == 0 && status.data.contains("belongs to another installation"), "{status:?}");

    let endpoints = own.etcd.as_ref().unwrap().endpoints().join(",");
    let arguments = ["--etcd-endpoints", &endpoints, "--prefix", "/foreign", "--installation", "0000feed"];
    let mut stray = Replica::new("stray", arguments.map(str::to_owned).into());
    stray.start(own.directory());
    eventually(LONG, "the replica refuses the foreign store", async || {
        let ready = stray.http("/readyz?verbose").await?;
        if ready.status == 503 && ready.body.contains(&ids[1]) { Ok(()) } else { Err(ready.to_string()) }
    })
    .await;
}

/// Datanode 1 has only learned the drill's address, and datanode 2 is configured with it.
#[tokio::test(flavor = "multi_thread")]
async fn a_drill_takes_no_datanode_and_a_restore_takes_all() {
    let mut cluster = Cluster::steady().replicas(3).start().await;
    let (addrs, directory) = (cluster.addrs(), cluster.directory().to_owned());
    let mut learner = Datanode::new(1, Default::default());
    learner.start(&addrs[..2], &[], &directory);
    cluster.start_datanode(2);
    cluster.connected(&[1, 2]).await;
    cluster.create_regions(2, None).await;
    for name in ["metasrv-2", "metasrv-0"] {
        succeed(&cluster, &format!("leader transfer --to {name}")).await;
        cluster.connected(&[1, 2]).await;
        cluster.queue(cluster.leader().await).await;
    }
    let production = identity(&cluster.replicas[0]).await;
    let routes = MetaClient::frontend(addrs.clone()).unwrap().route_cache(0);
    routes.ready(LONG).await.unwrap();
    cluster.replicas[2].terminate(LONG).await;

    let etcd = format!("--etcd-endpoints {}", cluster.etcd.as_ref().unwrap().endpoints().join(","));
    on_store(&cluster, &format!("snapshot save a.snapshot {etcd}")).await;
    on_store(&cluster, "snapshot restore a.snapshot --embedded drill --yes").await;
    let mut drill =
        Replica::new("drill", vec!["--embedded".to_owned(), directory.join("drill").display().to_string()]);
    drill.grpc_port = cluster.replicas[2].grpc_port;
    drill.start(&directory);
    let probe = MetaClient::frontend([drill.addr()]).unwrap();
    probe.find_leader(LONG).await.unwrap();
    assert!(probe.identity().shares_installation(production) && !probe.identity().matches(production));

    let suspicions = |log: &str| log.matches("probing the other replicas").count();
    let processes = [learner.process(), cluster.datanodes[0].process()].map(|it| (it, suspicions(&it.log())));
    cluster.replicas[0].process().signal(Signal::STOP);
    for (process, before) in processes {
        process.wait_until_log("the leader is suspected", |log| suspicions(log) > before).await;
    }
    cluster.datanode(2).process.take().unwrap().kill();
    cluster.start_datanode(2);
    cluster.replicas[0].process().signal(Signal::CONT);
    cluster.connected(&[1, 2]).await;
    cluster.all_writable(2, LONG).await;
    assert_eq!([1, 2].map(|id| recorded(&cluster, id)), [Ok(production), Ok(production)]);
    assert_eq!(probe.admin().status_of(&drill.addr()).await.unwrap().nodes_connected, 0);
    drill.kill();

    // One replica of three is enough for the running processes.
    (0..2).for_each(|index| cluster.replicas[index].kill());
    cluster.etcd.as_mut().unwrap().erase().await;
    on_store(&cluster, &format!("snapshot restore a.snapshot {etcd} --yes")).await;
    cluster.start_replica(0);
    let restored = identity(&cluster.replicas[0]).await;
    assert!(!restored.matches(production) && !restored.matches(probe.identity()));
    for id in [1, 2] {
        records(&cluster, id, restored).await;
    }
    let region = routes.all()[0].region_id;
    routes
        .wait_for(region, LONG, |route| route.is_some_and(|route| route.identity() == restored))
        .await
        .unwrap();
}
