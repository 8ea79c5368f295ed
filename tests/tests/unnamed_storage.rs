//! Datanodes that report no storage id.

use std::sync::Arc;

use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::on;
use metasrv_tests::wait::eventually;

use crate::completion::start_datanode;
use crate::recovery::{LONG, healthy};
use crate::unlisted_storage::Server;

async fn restart_replica(cluster: &mut Cluster, unnamed_storage: Option<&str>) {
    cluster.replicas[0].terminate(LONG).await;
    cluster.replicas[0].unnamed_storage = unnamed_storage.map(str::to_owned);
    cluster.start_replica(0);
    cluster.leader().await;
}

/// Goal: a region fails over between such datanodes only after the operator has declared that they share their data. Method: one of
/// two stops, `status` names the cures, and the replica restarts with the setting.
#[tokio::test(flavor = "multi_thread")]
async fn a_failover_waits_for_the_declaration() {
    let mut cluster = Cluster::builder().replicas(1).timing("2s", "2s", "200ms").start().await;
    restart_replica(&mut cluster, None).await;
    let tasks = [1, 2].map(|id| start_datanode(&cluster, id, Arc::new(Server::default())));
    cluster.connected(&[1, 2]).await;
    cluster.create_regions(1, Some(1)).await;
    cluster.all_writable(1, LONG).await;
    on(&cluster, "region migrate 1 --to 2").await.fails(5, &["--unnamed-storage"]);

    tasks[0].stop();
    eventually(LONG, "status names both cures", async || {
        let status = on(&cluster, "status -o json").await;
        let cures = ["declare that with --unnamed-storage", "name the storage"];
        let is_named = status.code != 0 && cures.iter().all(|cure| status.data.contains(cure));
        if is_named { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    assert_eq!(cluster.regions(0).await.unwrap()[0].node_id, 1);

    restart_replica(&mut cluster, Some("shared")).await;
    cluster.all_writable(1, LONG).await;
    assert_eq!(cluster.regions(0).await.unwrap()[0].node_id, 2);
    healthy(&cluster).await;
}
