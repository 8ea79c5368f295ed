//! Faults of etcd, and regions that stay closed after a restore.

use metasrv_core::health_verdict::CauseCode;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::space::{self, QUOTA};

use super::screen::{Screen, diagnose, kill, quick, recovers, shell, start};
use crate::recovery::{get, on_store, put, restore};

pub async fn etcd_is_started_again(code: CauseCode) {
    let mut cluster = start(quick().etcd(1).replicas(2), 1).await;
    let endpoint = cluster.etcd.as_ref().unwrap().endpoints().remove(0);
    cluster.etcd.as_mut().unwrap().kill_member(0);
    let phrases =
        ["no replica leads", "etcd does not answer at", &endpoint, "Start the etcd members that are down"];
    diagnose(&cluster, code, &phrases).await.offers_no_command();
    let failed = Screen::after(&cluster, "metactl failover show --timeout 4s").await;
    assert!(
        failed.shows(&["error: etcd does not answer", "Start the etcd members that are down"]),
        "{failed}"
    );
    cluster.etcd.as_mut().unwrap().start_member(0);
    recovers(&cluster).await;
}

/// The lost datanode's regions cannot fail over until etcd accepts writes.
pub async fn space_in_etcd_is_reclaimed(code: CauseCode) {
    let mut cluster = start(quick().etcd(1).etcd_arguments(&QUOTA), 2).await;
    space::fill(cluster.etcd.as_ref().unwrap()).await;
    kill(&mut cluster, 2);
    let endpoints = cluster.etcd.as_ref().unwrap().endpoints().join(",");
    let cure = format!("metactl etcd reclaim-space --etcd-endpoints {endpoints}");
    let phrases = ["etcd is out of space", "This discards the old revisions"];
    diagnose(&cluster, code, &phrases).await.cures_with(&cluster, &cure).await;

    let again = shell(&cluster, &format!("{cure} -o json")).await.json();
    assert_eq!(again["cleared_alarms"], 0, "{again:#}");
    assert!(again["members"][0]["bytes_after"].as_u64().unwrap() < 1 << 20, "{again:#}");
}

/// Starts a cluster with the keyspace `names`, and saves a snapshot.
async fn start_with_snapshot() -> Cluster {
    let cluster = quick().etcd(1).datanodes(1).start().await;
    cluster.connected(&[1]).await;
    shell(&cluster, "metactl keyspace create names --range --yes").await;
    put(&cluster, "tom", "old").await;
    on_store(&cluster, "snapshot save saved").await;
    cluster
}

/// A file that is named like a region's directory makes the listing of the storage fail.
pub async fn a_storage_is_made_readable_after_a_restore(code: CauseCode) {
    let mut cluster = start_with_snapshot().await;
    let obstacle = cluster.directory().join("regions/99");
    std::fs::write(&obstacle, "").unwrap();
    restore(&mut cluster).await;
    diagnose(&cluster, code, &["stay closed", "region 99", "can read that storage"])
        .await
        .offers_no_command();
    std::fs::remove_file(obstacle).unwrap();
    recovers(&cluster).await;
}

pub async fn held_keys_are_confirmed(code: CauseCode) {
    let mut cluster = start_with_snapshot().await;
    shell(&cluster, "metactl keyspace split names --at m").await;
    put(&cluster, "tom", "new").await;
    let shared = cluster.directory().join("regions");
    std::fs::remove_dir_all(shared.join("2")).unwrap();
    for folder in std::fs::read_dir(&shared).unwrap() {
        let record = folder.unwrap().path().join("2");
        if record.is_file() {
            std::fs::remove_file(record).unwrap();
        }
    }
    restore(&mut cluster).await;
    let phrases =
        ["is held after a restore", "metactl snapshot confirm --dry-run", "docs/runbook.md#give-up-data"];
    diagnose(&cluster, code, &phrases).await.offers_no_command();
    shell(&cluster, "metactl snapshot confirm").await;
    recovers(&cluster).await;
    assert_eq!(get(&cluster, "tom").await.as_deref(), Some("old"));
}
