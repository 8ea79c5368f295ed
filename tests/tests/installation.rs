//! An etcd that lost its data: nobody takes it for a new one, everybody says so, and the content comes back.

use std::time::Duration;

use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::wait::eventually;

const LONG: Duration = Duration::from_secs(30);

async fn on_store(cluster: &Cluster, line: &str) -> Run {
    let mut command = metactl::command(line);
    let endpoints = cluster.etcd.as_ref().unwrap().endpoints().join(",");
    command.current_dir(cluster.directory()).args(["--etcd-endpoints", &endpoints]);
    metactl::run(command).await
}

/// Starts etcd again, with an empty data directory.
async fn empty_etcd(cluster: &mut Cluster) {
    let data = cluster.directory().join("etcd-0.data");
    let etcd = cluster.etcd.as_mut().unwrap();
    etcd.kill_member(0);
    std::fs::remove_dir_all(data).unwrap();
    etcd.start_member(0);
    etcd.ready().await;
}

/// Waits until `metactl status` is unhealthy and names all of this, and these replicas are not ready.
async fn unhealthy(cluster: &Cluster, parts: &[&str], unready: &[usize]) {
    eventually(LONG, "status says what is wrong", async || {
        let status = metactl::on(cluster, "status").await;
        let is_told = status.code == 10 && parts.iter().all(|part| status.data.contains(part));
        if is_told { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    for replica in unready.iter().map(|index| &cluster.replicas[*index]) {
        eventually(LONG, "it is not ready", async || {
            let ready = replica.http("/readyz").await?;
            if ready.status == 503 { Ok(()) } else { Err(format!("{}: {ready}", replica.name)) }
        })
        .await;
    }
    metactl::on(cluster, "wait --for healthy --timeout 3s").await.fails(6, &["not healthy"]);
    let doctor = metactl::on(cluster, "doctor").await;
    assert!(doctor.code == 10 && doctor.data.contains("installation_missing"), "{doctor:?}");
}

/// Goal: replicas that run, and replicas that are started anew, let no region be created in an emptied etcd while datanodes come that
/// belong to another installation; a snapshot brings all back, and the datanodes come by themselves. Method: etcd's data directory
/// is deleted under a cluster with regions; then the replicas are started again; then the restore of docs/operate/backup.md.
#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_etcd_is_no_new_installation() {
    let mut cluster = Cluster::builder().replicas(2).datanodes(2).timing("2s", "2s", "200ms").start().await;
    cluster.connected(&[1, 2]).await;
    cluster.create_regions(4, None).await;
    cluster.all_writable(4, LONG).await;
    assert_eq!(on_store(&cluster, "snapshot save a.snapshot --scheduled").await.code, 0);
    // What a replica has not seen it cannot miss: all of this may take less than the tenth of a second after which it looks.
    for replica in &cluster.replicas {
        eventually(LONG, "it has seen the installation", async || {
            let ready = replica.http("/readyz?verbose").await?;
            if ready.body.contains("not known yet") { Err(ready.to_string()) } else { Ok(()) }
        })
        .await;
    }

    empty_etcd(&mut cluster).await;
    unhealthy(&cluster, &["installation_missing", "snapshot restore"], &[0, 1]).await;
    // They cannot lead, so they are in the election queue only for moments.
    on_store(&cluster, "snapshot restore a.snapshot --yes")
        .await
        .fails(5, &["nothing was changed", "metasrv-0", "metasrv-1", "Stop all replicas"]);
    let saved = on_store(&cluster, "snapshot save b.snapshot").await;
    assert!(saved.said.contains("nothing is stored"), "somebody has created an installation: {saved:?}");

    for replica in &mut cluster.replicas[..2] {
        replica.terminate(LONG).await;
    }
    for index in 0..2 {
        cluster.start_replica(index);
    }
    // Only the one that leads hears the datanodes.
    let leader = cluster.leader().await.replica;
    unhealthy(&cluster, &["installation_missing", "other_installation", "datanode 1"], &[leader]).await;
    let refused = cluster.replicas[leader].metric("metasrv_heartbeat_refused_total").await.unwrap();
    assert!(refused >= 1.0, "{refused}");
    on_store(&cluster, "snapshot save b.snapshot --scheduled").await.fails(5, &["nothing was saved"]);
    std::fs::create_dir(cluster.directory().join("other")).unwrap();
    let skipped = on_store(&cluster, "snapshot save other/b.snapshot --scheduled").await;
    assert!(skipped.code == 0 && skipped.said.contains("nothing was saved"), "{skipped:?}");
    assert!(["b.snapshot", "other/b.snapshot"].iter().all(|file| !cluster.directory().join(file).exists()));
    metactl::on(&cluster, "region create --count 1").await.fails(5, &["snapshot restore", "#give-up-data"]);
    let create = "keyspace create users --hash --regions 1";
    metactl::on(&cluster, create).await.fails(5, &["snapshot restore", "#give-up-data"]);

    for replica in &mut cluster.replicas[..2] {
        replica.terminate(LONG).await;
    }
    let restored = on_store(&cluster, "snapshot restore a.snapshot --yes").await;
    assert_eq!(restored.code, 0, "{restored:?}");
    for index in 0..2 {
        cluster.start_replica(index);
    }
    cluster.all_writable(4, LONG).await;
    let healthy = metactl::on(&cluster, "wait --for healthy --timeout 30s").await;
    assert_eq!(healthy.code, 0, "{healthy:?}");
}
