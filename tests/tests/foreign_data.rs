//! A datanode leaves the foreign files in its directories unchanged, and closes its own to other users.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::{on, run};

/// Returns the mode of everything below `directory`, and the content of each file.
fn tree(directory: &Path) -> BTreeMap<PathBuf, (u32, Option<Vec<u8>>)> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(tree(&path));
        }
        found.insert(path.clone(), (path.metadata().unwrap().mode() & 0o7777, fs::read(&path).ok()));
    }
    found
}

/// Creates `directory` with `mode`, and fills it and its `folders` with files whose names resemble a datanode's.
fn fill(directory: &Path, mode: u32, folders: &[&str]) {
    fs::create_dir(directory).unwrap();
    fs::set_permissions(directory, Permissions::from_mode(mode)).unwrap();
    let stems = ["identity", "installation", "last-storage", "storage", "1", "00000000000000000001"];
    for folder in folders.iter().map(|folder| directory.join(folder)) {
        fs::create_dir_all(&folder).unwrap();
        fs::set_permissions(&folder, Permissions::from_mode(mode)).unwrap();
        for stem in stems {
            for ending in ["new", "0000000000000001.new", "tmp", "log.bak"] {
                fs::write(folder.join(format!("{stem}.{ending}")), "foreign").unwrap();
            }
        }
        fs::write(folder.join("99.log"), "foreign").unwrap();
    }
}

async fn succeeds(cluster: &Cluster, line: &str) {
    let run = on(cluster, line).await;
    assert_eq!(run.code, 0, "{line}: {}", run.said);
}

/// Goal: a datanode changes no foreign file, and what it creates is open only to a group that shares the directory.
/// Method: foreign files in a private data directory, and in a directory of regions that is first private and then
/// shared. A keyspace is written, split, merged and dropped, and a second datanode creates its own data directory.
#[tokio::test(flavor = "multi_thread")]
async fn foreign_files_stay_and_new_files_are_closed() {
    for (given, directory_mode, file_mode) in [(0o755, 0o700, 0o600), (0o2775, 0o2770, 0o660)] {
        let mut cluster = Cluster::steady().etcd(0).start().await;
        let [data, created, shared] =
            ["datanode-1", "datanode-2", "regions"].map(|it| cluster.directory().join(it));
        fill(&data, 0o755, &[""]);
        fill(&shared, given, &["", "1", "led", "ranges", "checks", "notes"]);
        let before = [&data, &shared].map(|directory| tree(directory));
        (1..=2).for_each(|id| cluster.start_datanode(id));
        cluster.connected(&[1, 2]).await;

        succeeds(&cluster, "keyspace create users --range --wait").await;
        let mut put = tokio::process::Command::new(binary("datanode"));
        put.args(["put", "--metasrv", &cluster.addrs().join(","), "--keyspace", "users", "tom", "1815"]);
        assert_eq!(run(put).await.code, 0);
        for line in ["split users --at m --wait", "merge users --at m --wait", "drop users --yes"] {
            succeeds(&cluster, &format!("keyspace {line}")).await;
        }
        for id in 1..=2 {
            assert!(
                cluster
                    .datanode(id)
                    .process
                    .take()
                    .unwrap()
                    .terminate(Duration::from_secs(30))
                    .await
                    .success()
            );
        }

        let [data_before, shared_before] = before;
        for (directory, before, [own, directory_mode, file_mode]) in [
            (&data, data_before, [0o755, 0o700, 0o600]),
            (&created, BTreeMap::new(), [0o700, 0o700, 0o600]),
            (&shared, shared_before, [given, directory_mode, file_mode]),
        ] {
            assert_eq!(directory.metadata().unwrap().mode() & 0o7777, own);
            let mut after = tree(directory);
            for (path, foreign) in before {
                assert_eq!(after.remove(&path), Some(foreign), "{}", path.display());
            }
            assert!(after.len() >= 4, "{after:?}");
            for (path, (mode, content)) in after {
                assert_eq!(
                    mode,
                    if content.is_some() { file_mode } else { directory_mode },
                    "{}",
                    path.display()
                );
            }
        }
    }
}
