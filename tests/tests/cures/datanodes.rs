//! Datanodes that are gone or unreachable, and regions that have nowhere to go.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use metasrv_core::health_verdict::CauseCode;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::datanode::Datanode;
use metasrv_tests::ports::free_port;
use metasrv_tests::wait::eventually;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::screen::{LONG, diagnose, kill, quick, recovers, shell, start, start_datanode};

fn datanode(cluster: &Cluster, id: u64) -> Datanode {
    Datanode::new(id, cluster.programs[0].clone())
}

/// Uses the default lease, so that the outage lasts long enough to be seen on a busy machine.
pub async fn a_lost_datanode_needs_no_action(code: CauseCode) {
    let mut cluster = start(Cluster::builder().on_leases().etcd(0), 2).await;
    kill(&mut cluster, 2);
    diagnose(&cluster, code, &["datanode 2 (", "Its 2 regions will move", "No action is needed"])
        .await
        .offers_no_command();
    recovers(&cluster).await;
}

pub async fn a_stopped_datanode_is_started_again(code: CauseCode) {
    let mut cluster = start(quick(), 1).await;
    cluster.datanode(1).process.take().unwrap().terminate(LONG).await;
    let phrases = ["has shut down", "the cluster has no other datanode", "DO Start datanode 1 again"];
    diagnose(&cluster, code, &phrases).await.offers_no_command();
    cluster.start_datanode(1);
    recovers(&cluster).await;
}

/// Two keyspaces are stuck on one datanode, and one command frees both.
pub async fn the_zones_of_keyspaces_are_lifted(code: CauseCode) {
    let mut cluster = quick().start().await;
    for (id, zone) in [(1, "eu-1"), (2, "eu-2"), (3, "eu-1")] {
        let datanode = datanode(&cluster, id);
        start_datanode(&mut cluster, datanode, &["--zone", zone]);
    }
    cluster.connected(&[1, 2, 3]).await;
    let long = "k".repeat(60);
    for name in ["odd", &long] {
        shell(&cluster, &format!("metactl keyspace create {name} --hash --zones eu-2 --yes --wait")).await;
    }
    kill(&mut cluster, 2);
    let phrases = ["keyspace odd is limited to zone eu-2", "If keyspace odd may run in any zone"];
    let cure = format!("metactl keyspace set odd --zones any && metactl keyspace set {long} --zones any");
    diagnose(&cluster, code, &phrases).await.cures_with(&cluster, &cure).await;
}

/// Goal: giving up data is never the command to copy, because a wrong setting can be the cause. Method: a datanode with
/// a storage of its own is killed, and restarted on an empty one.
#[tokio::test(flavor = "multi_thread")]
async fn the_loss_of_a_storage_is_accepted() {
    let mut cluster = quick().datanodes(1).start().await;
    let apart = Datanode { is_apart: true, ..datanode(&cluster, 2) };
    start_datanode(&mut cluster, apart, &[]);
    cluster.connected(&[1, 2]).await;
    cluster.create_regions(2, Some(2)).await;
    recovers(&cluster).await;
    kill(&mut cluster, 2);
    let link = "docs/runbook.md#give-up-data";
    let phrases = ["DO Start datanode 2 again", "If the storage is lost", link];
    diagnose(&cluster, CauseCode::NoTarget, &phrases).await.offers_no_command();

    std::fs::remove_dir_all(cluster.directory().join("datanode-2")).unwrap();
    cluster.start_datanode(2);
    let phrases = ["datanode 2 cannot open region 1", link];
    let screen = diagnose(&cluster, CauseCode::NoTarget, &phrases).await;
    screen.offers_no_command();
    assert!(!screen.shows(&["accept-loss"]), "{screen}");
    shell(&cluster, "metactl region accept-loss 1 2 --reason storage-lost").await;
    recovers(&cluster).await;
}

/// Goal: after a reboot with a late storage, `status` quotes the error, and nothing suggests a loss. Method: a file
/// takes the place of the storage's parent directory, first after a clean stop and then after a kill.
#[tokio::test(flavor = "multi_thread")]
async fn a_datanode_that_cannot_start_is_quoted() {
    let mut cluster = quick().datanodes(1).start().await;
    let mount = cluster.directory().join("mount");
    let storage = format!("file://{}/bucket", mount.display());
    let late = Datanode { bucket: vec![("DATANODE_STORAGE".to_owned(), storage)], ..datanode(&cluster, 2) };
    start_datanode(&mut cluster, late, &["--supervised"]);
    cluster.connected(&[1, 2]).await;
    cluster.create_regions(2, Some(2)).await;
    for is_clean in [true, false] {
        recovers(&cluster).await;
        let process = cluster.datanode(2).process.take().unwrap();
        match is_clean {
            true => drop(process.terminate(LONG).await),
            false => process.kill(),
        }
        std::fs::rename(&mount, mount.with_extension("away")).unwrap();
        std::fs::write(&mount, "").unwrap();
        let late = cluster.datanodes.pop().unwrap();
        start_datanode(&mut cluster, late, &["--supervised"]);
        let phrases = ["cannot start", "the directory cannot be used", "DO Fix the quoted error"];
        let screen = diagnose(&cluster, CauseCode::NodeLost, &phrases).await;
        screen.offers_no_command();
        assert!(!screen.shows(&["give up"]) && !screen.shows(&["network"]), "{screen}");
        std::fs::remove_file(&mount).unwrap();
        std::fs::rename(mount.with_extension("away"), &mount).unwrap();
    }
    recovers(&cluster).await;
    let status = shell(&cluster, "metactl status").await.data;
    assert!(!status.contains("cannot start"), "{status}");
}

/// A TCP proxy at a datanode's advertised address.
struct Proxy {
    was_used: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Proxy {
    async fn start(addr: &str, target: String) -> Proxy {
        let (listener, was_used) = (TcpListener::bind(addr).await.unwrap(), Arc::new(AtomicBool::new(false)));
        let used = Arc::clone(&was_used);
        let task = tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let Ok(mut server) = TcpStream::connect(&target).await else { continue };
                used.store(true, Ordering::SeqCst);
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
            }
        });
        Proxy { was_used, task }
    }
}

/// Starts datanode 1 behind a proxy, and stops the proxy once the leader has probed it. Returns the proxy's address.
async fn start_with_dead_port(datanodes: u64) -> (Cluster, String) {
    let mut cluster = quick().start().await;
    let (first, addr) = (datanode(&cluster, 1), format!("127.0.0.1:{}", free_port()));
    let proxy = Proxy::start(&addr, first.addr()).await;
    start_datanode(&mut cluster, first, &["--advertise-addr", &addr]);
    (2..=datanodes).for_each(|id| cluster.start_datanode(id));
    cluster.connected(&Vec::from_iter(1..=datanodes)).await;
    cluster.create_regions(2, Some(1)).await;
    recovers(&cluster).await;
    eventually(LONG, "the leader probes the port", async || {
        proxy.was_used.load(Ordering::SeqCst).then_some(()).ok_or("no connection yet")
    })
    .await;
    proxy.task.abort();
    (cluster, addr)
}

pub async fn an_unreachable_port_is_opened_again(code: CauseCode) {
    let (mut cluster, addr) = start_with_dead_port(1).await;
    let phrases =
        [addr.as_str(), "has accepted no connection", "Make datanode 1 reachable at its advertised address"];
    diagnose(&cluster, code, &phrases).await.offers_no_command();
    let _proxy = Proxy::start(&addr, cluster.datanode(1).addr()).await;
    recovers(&cluster).await;
}

/// With two datanodes, the working one is no majority.
pub async fn a_held_evacuation_is_overridden(code: CauseCode) {
    let (cluster, _) = start_with_dead_port(2).await;
    let phrases = ["the regions of datanode 1 are not moved", "can carry the load"];
    diagnose(&cluster, code, &phrases).await.cures_with(&cluster, "metactl failover resume --for 10m").await;
}
