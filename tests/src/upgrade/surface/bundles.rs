//! Builds `bundles.txt`: the files that `metactl init` and the later commands write, and the names of the settings in them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::binaries::Programs;

/// Commands that write a directory `cluster` with every kind of bundle.
pub const COMMANDS: [&str; 6] = [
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

pub(super) async fn items(programs: &Programs) -> BTreeSet<String> {
    let (home, mut items) = (tempfile::tempdir().expect("a directory"), BTreeSet::new());
    for line in COMMANDS.into_iter().chain([
        "metactl host update",
        "metactl cert renew",
        "metactl install cluster/clients/admin",
    ]) {
        programs.succeed(home.path(), line).await;
    }
    for (path, text) in files(home.path()) {
        if path.ends_with(".toml") || path.ends_with(".env") {
            let settings =
                text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
            items.extend(settings.map(|(name, _)| format!("{path} sets {}", name.trim())));
        }
        items.insert(path);
    }
    items
}
