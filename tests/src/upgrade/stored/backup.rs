//! Writes the archive of a bucket's backup, taken after splits, a merge and deletes.

use std::path::Path;

use super::disk::pack;
use super::keyspaces::PUTS;
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::upgrade::user::User;

/// Writes the archive, with the backup in `backups`.
pub async fn write(programs: &Programs, archive: &Path) {
    let directory = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}/regions", directory.path().display());
    let builder =
        Cluster::steady().etcd(0).datanodes(2).bucket(vec![("DATANODE_STORAGE".to_owned(), url.clone())]);
    let cluster = builder.programs(std::slice::from_ref(programs)).start().await;
    cluster.connected(&[1, 2]).await;
    let mut user = User::new(programs, &cluster.addrs());
    user.create_keyspaces().await;
    user.reshape("split", "g", 0x40).await;
    user.reshape("split", "s", 0xc0).await;
    user.delete("created").await;
    user.reshape("merge", "m", 0x80).await;
    user.write("before").await;
    user.write("backup").await;
    user.save(&directory.path().join(PUTS));
    let line =
        format!("datanode storage backup --storage {url} --to backups --metasrv {}", cluster.addrs()[0]);
    programs.succeed(directory.path(), &line).await;
    pack(archive, directory.path(), &["backups", PUTS]).await;
}
