//! Writes the archive of the directory that `metactl init` and the later commands write.

use std::collections::BTreeMap;
use std::path::Path;

use super::disk::pack;
use crate::binaries::Programs;

/// Commands that write a directory `cluster` with every kind of bundle.
const COMMANDS: [&str; 6] = [
    "metactl init --hosts db1,db2,db3 --storage s3://bucket/prefix --storage-endpoint https://127.0.0.1:1 --valid-for 3650d",
    "metactl host add db4",
    "metactl host replace db3 --with db5",
    "metactl cert issue eve --role viewer",
    "metactl cert issue orders --role datanode --hosts app1",
    "metactl cert issue rooms --role sidecar --keyspace rooms",
];

/// Returns the content of each file below `top`, by its relative path.
pub fn files(top: &Path) -> BTreeMap<String, String> {
    let (mut found, mut pending) = (BTreeMap::new(), vec![top.to_owned()]);
    while let Some(path) = pending.pop() {
        if let Ok(entries) = path.read_dir() {
            pending.extend(entries.map(|entry| entry.expect("an entry").path()));
        } else {
            let name = path.strip_prefix(top).expect("a path below the top").display().to_string();
            found.insert(name, std::fs::read_to_string(path).expect("a text file"));
        }
    }
    found
}

/// Writes the archive, with the bundles in `cluster`.
pub async fn write(programs: &Programs, archive: &Path) {
    let home = tempfile::tempdir().expect("a directory");
    for line in COMMANDS {
        programs.succeed(home.path(), line).await;
    }
    pack(archive, home.path(), &["cluster"]).await;
}
