//! Datanodes that send heartbeats, but cannot write to their storage.

use std::path::PathBuf;
use std::time::Duration;

use metasrv_core::health_verdict::CauseCode;
use metasrv_proto::admin::PutRequest;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::replica::channel;
use metasrv_tests::wait::eventually;

use super::screen::{LONG, diagnose, kill, quick, recovers, start};

/// Makes a datanode's storage checks fail, by putting a directory in the place of their file. Returns its path.
async fn break_checks(cluster: &Cluster, id: u64) -> PathBuf {
    let path = cluster.directory().join(format!("regions/checks/{id}"));
    // A check may create the file again between the two calls.
    eventually(LONG, "the file is replaced", async || {
        std::fs::remove_file(&path).and_then(|()| std::fs::create_dir(&path))
    })
    .await;
    path
}

pub async fn the_error_of_an_open_is_fixed(code: CauseCode) {
    let cluster = start(quick(), 1).await;
    let obstacle = cluster.directory().join("regions/3");
    std::fs::write(&obstacle, "").unwrap();
    cluster.create_regions(1, None).await;
    let phrases = ["datanode 1 cannot open region 3", "os error", "DO Fix the error on datanode 1"];
    diagnose(&cluster, code, &phrases).await.offers_no_command();
    std::fs::remove_file(obstacle).unwrap();
    recovers(&cluster).await;
}

pub async fn a_datanode_with_stuck_writes_is_killed(code: CauseCode) {
    let mut cluster = start(quick().datanode_argument("--failpoint", "put=1*sleep(120000)"), 2).await;
    let region = cluster.regions(0).await.unwrap().into_iter().find(|region| region.node_id == 1).unwrap();
    let put = PutRequest { region_id: region.region_id, key: b"k".to_vec(), value: Vec::new() };
    tokio::spawn(async move { KeyValueClient::new(channel(&region.node_addr)).put(put).await.is_ok() });
    let phrases = ["has stuck writes in 1 region", "the log of datanode 1", "kill its process"];
    diagnose(&cluster, code, &phrases).await.offers_no_command();
    kill(&mut cluster, 1);
    recovers(&cluster).await;
}

/// The storage checks pass, and each put ends long before it would count as stuck.
pub async fn a_datanode_whose_requests_time_out_is_killed(code: CauseCode) {
    let mut cluster = start(quick().datanode_argument("--failpoint", "put=sleep(900)"), 2).await;
    let region = cluster.regions(0).await.unwrap().into_iter().find(|region| region.node_id == 1).unwrap();
    let put = PutRequest { region_id: region.region_id, key: b"k".to_vec(), value: Vec::new() };
    let client = tokio::spawn(async move {
        let mut datanode = KeyValueClient::new(channel(&region.node_addr));
        loop {
            let _ = tokio::time::timeout(Duration::from_millis(700), datanode.put(put.clone())).await;
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
    });
    diagnose(&cluster, code, &["timed out", "kill its process"]).await.offers_no_command();
    client.abort();
    kill(&mut cluster, 1);
    recovers(&cluster).await;
}

pub async fn a_repaired_region_is_retried(code: CauseCode) {
    let cluster = start(quick(), 2).await;
    let obstacle = cluster.directory().join("regions/5");
    std::fs::write(&obstacle, "").unwrap();
    cluster.create_regions(1, None).await;
    let screen =
        diagnose(&cluster, code, &["region 5 is quarantined", "datanodes 1 and 2", "os error"]).await;
    std::fs::remove_file(obstacle).unwrap();
    screen.cures_with(&cluster, "metactl region retry 5").await;
}

/// Uses the default lease, so that the outage lasts long enough to be seen on a busy machine.
pub async fn regions_leave_an_impaired_datanode(code: CauseCode) {
    let cluster = start(Cluster::builder().etcd(0).on_leases(), 3).await;
    break_checks(&cluster, 1).await;
    let phrases =
        ["has failed its storage checks", "checks/1", "The regions are moving", "repair datanode 1"];
    diagnose(&cluster, code, &phrases).await.offers_no_command();
    recovers(&cluster).await;
}

pub async fn regions_move_to_the_datanode_that_reaches_the_storage(code: CauseCode) {
    let cluster = start(quick(), 2).await;
    break_checks(&cluster, 1).await;
    let phrases = ["fails on 1 of 2 datanodes", "can carry the load"];
    diagnose(&cluster, code, &phrases).await.cures_with(&cluster, "metactl failover resume --for 10m").await;
}

/// Goal: the override is not offered while it would move nothing. Method: both datanodes fail their checks. The
/// first to recover is on probation, and receives no regions.
#[tokio::test(flavor = "multi_thread")]
async fn a_storage_that_is_down_for_all_is_repaired() {
    let cluster = start(quick(), 2).await;
    let broken = [break_checks(&cluster, 1).await, break_checks(&cluster, 2).await];
    for (path, failing) in broken.into_iter().zip(["fails on 2 of 2 datanodes", "fails on 1 of 2 datanodes"])
    {
        let phrases = [failing, "DO Repair the storage, or the network to it"];
        diagnose(&cluster, CauseCode::StorageDown, &phrases).await.offers_no_command();
        std::fs::remove_dir(path).unwrap();
    }
    recovers(&cluster).await;
}
