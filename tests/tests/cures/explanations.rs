//! What `status` and `why region` explain about a cluster without an outage.

use metasrv_tests::wait::eventually;

use super::screen::{LONG, Screen, quick, recovers, shell, start};

/// Goal: each datanode's row has the figures that decided against it. Method: unequal numbers of pinned regions.
#[tokio::test(flavor = "multi_thread")]
async fn why_region_compares_each_datanode_with_the_first_choice() {
    let cluster = start(quick(), 4).await;
    cluster.create_regions(3, Some(4)).await;
    let region = cluster.create_regions(1, Some(1)).await[0].region_id;
    recovers(&cluster).await;
    let why = shell(&cluster, &format!("metactl why region {region} -o json")).await.json();
    let rows = why["placement"].as_array().unwrap().iter();
    assert_eq!(
        Vec::from_iter(rows.map(|row| (row["node_id"].as_u64().unwrap(), row["why"].as_str().unwrap()))),
        [
            (2, "it ties with datanode 3, and the lower id wins"),
            (3, "it ties with datanode 2, and the lower id wins"),
            (4, "it has more regions than datanode 2 (5 against 2)"),
            (1, "it holds the region"),
        ]
    );
}

/// Goal: `status` shows the kind of the storage, and names a replica that has left.
#[tokio::test(flavor = "multi_thread")]
async fn status_shows_the_storage_and_a_missing_replica() {
    let mut cluster = start(quick().etcd(1).replicas(2), 1).await;
    let status = shell(&cluster, "metactl status").await.data;
    assert!(status.contains("FENCING") && status.contains("fences:"), "{status}");

    let leader = cluster.leader().await.replica;
    cluster.replicas[1 - leader].kill();
    let line = format!("metactl --metasrv {} status | grep -A1 MISSING", cluster.replicas[leader].addr());
    eventually(LONG, "status names the replica", async || {
        let screen = Screen::after(&cluster, &line).await;
        let name = format!("MISSING replica {}", cluster.replicas[1 - leader].name);
        if screen.shows(&[&name]) { Ok(()) } else { Err(screen.to_string()) }
    })
    .await;
}
