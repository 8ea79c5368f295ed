//! Writes the archives of a cluster with keyspaces, which loses power after splits, merges, migrations and a failover.
//! In each keyspace one split and one merge are stored in metasrv, and not yet carried out by the datanode.

use std::path::Path;

use metasrv_store::store::Store as _;
use rustix::process::Signal;

use super::Records;
use super::disk::pack;
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::datanode::Datanode;
use crate::space::store;
use crate::upgrade::user::User;

/// The file in each archive that lists the acknowledged puts.
pub const PUTS: &str = "puts.json";

const DATA: [&str; 5] = ["datanode-1", "datanode-2", "datanode-3", "regions", PUTS];

/// Writes the archives `keyspaces-*.tar.gz` into a directory.
pub async fn write(programs: &Programs, into: &Path) {
    let (cluster, _) = run_until_power_fails(programs, 0, false).await;
    let files = [&DATA[..], &["embedded"]].concat();
    pack(&into.join("keyspaces-embedded.tar.gz"), cluster.directory(), &files).await;
    let (cluster, _) = run_until_power_fails(programs, 0, true).await;
    pack(&into.join("keyspaces-bucket.tar.gz"), cluster.directory(), &files).await;

    let (cluster, user) = run_until_power_fails(programs, 1, false).await;
    save_snapshot(&cluster, &user, "latest.snapshot").await;
    let etcd = cluster.etcd.as_ref().expect("the cluster has an etcd");
    let records = Records::of(store(etcd).list("/metasrv/").await.expect("etcd lists its keys"));
    records.write(&cluster.directory().join("records.txt"));
    let files = [&DATA[..], &["records.txt", "early.snapshot", "latest.snapshot"]].concat();
    pack(&into.join("keyspaces-etcd.tar.gz"), cluster.directory(), &files).await;
}

async fn run_until_power_fails(programs: &Programs, etcd_members: usize, is_bucket: bool) -> (Cluster, User) {
    // A long interval, so that the leader does not suspect the stopped datanodes at the end.
    let builder = Cluster::builder().etcd(etcd_members).timing("2s", "5s", "1s");
    let mut cluster = builder.programs(std::slice::from_ref(programs)).start().await;
    let url = format!("file://{}/regions", cluster.directory().display());
    for id in 1..=3 {
        let bucket = Vec::from_iter(is_bucket.then(|| ("DATANODE_STORAGE".to_owned(), url.clone())));
        cluster.datanodes.push(Datanode { bucket, ..Datanode::new(id, programs.clone()) });
        cluster.start_datanode(id);
    }
    cluster.connected(&[1, 2, 3]).await;
    let mut user = User::new(programs, &cluster.addrs());
    user.metactl("region create --count 2 --group logs --wait").await;
    user.metactl("keyspace create dropped --range --wait --yes").await;
    user.create_keyspaces().await;
    user.metactl("keyspace drop dropped --yes").await;
    user.metactl("keyspace set users --auto advise --weight 150 --max-bytes 10GiB").await;
    user.reshape("split", "g", 0x40).await;
    save_snapshot(&cluster, &user, "early.snapshot").await;
    user.reshape("split", "s", 0xc0).await;
    // The values stay in the files of the regions that were split, and the merges below must not bring them back.
    user.delete("created").await;
    user.metactl("balance advise").await;
    user.metactl("keyspace set orders --followers 1").await;
    user.metactl("region set --group logs --followers 2").await;
    user.move_all_to(1).await;
    user.reshape("merge", "m", 0x80).await;
    // The region gets keys back whose old values are still in its files.
    user.reshape("merge", "g", 0x40).await;
    cluster.datanode(1).process.take().expect("datanode 1 runs").kill();
    user.write("failover").await;
    cluster.start_datanode(1);
    cluster.connected(&[1, 2, 3]).await;
    user.move_all_to(2).await;
    user.reshape("split", "j", 0x60).await;
    user.delete("failover").await;
    user.check().await;
    user.save(&cluster.directory().join(PUTS));

    // The boundaries are now j and s, and 0x60 and 0xc0.
    cluster.datanode(2).process().signal(Signal::STOP);
    tokio::join!(
        user.metactl("keyspace split users --at d"),
        user.metactl("keyspace merge users --at s"),
        user.metactl("keyspace split orders --at 0x3000000000000000"),
        user.metactl("keyspace merge orders --at 0xc000000000000000"),
    );
    for replica in &mut cluster.replicas {
        replica.kill();
    }
    cluster.datanodes.clear();
    (cluster, user)
}

/// Saves a snapshot into the cluster's directory. Does nothing in embedded mode, where the replica locks the store.
async fn save_snapshot(cluster: &Cluster, user: &User, name: &str) {
    if let Some(etcd) = &cluster.etcd {
        let (file, endpoints) = (cluster.directory().join(name), etcd.endpoints().join(","));
        user.metactl(&format!("snapshot save {} --etcd-endpoints {endpoints}", file.display())).await;
    }
}
