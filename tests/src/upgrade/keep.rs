//! Writes what `tests/compat` keeps of a release: what its programs show to the outside, and what they store.

use std::path::Path;

use super::stored::{accounts, backup, disk, etcd, keyspaces, recovered, sidecars};
use super::surface;
use crate::binaries::Programs;

/// Number of times that the lists are made. An item that is missing in one run depends on timing, and is not pinned.
const RUNS: usize = 3;

/// Has the programs of `old` write it all into `into`. They were built from `sources`.
pub async fn keep(old: &Path, sources: &Path, into: &Path) {
    let absolute =
        |path: &Path| path.canonicalize().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let (lists, stored) = (into.join("lists"), into.join("stored"));
    for directory in [&lists, &stored] {
        std::fs::create_dir_all(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    }
    let (programs, sources, stored) = (Programs::at(&absolute(old)), absolute(sources), absolute(&stored));
    let mut stable = surface::lists(&programs, &sources).await;
    for _ in 1..RUNS {
        for (name, items) in surface::lists(&programs, &sources).await {
            stable.entry(name).or_default().retain(|item| items.contains(item));
        }
    }
    for (name, items) in &stable {
        let text: String = items.iter().map(|item| format!("{item}\n")).collect();
        std::fs::write(lists.join(name), text).unwrap_or_else(|error| panic!("{name}: {error}"));
        println!("{name}: {} items", items.len());
    }
    if stable["commands.txt"].contains(surface::KEY_SOURCES) {
        recovered::write(&programs, &stored.join("recovered.tar.gz")).await;
    }
    if stable.contains_key("bundles.txt") {
        let home = tempfile::tempdir().expect("a directory");
        for line in surface::bundles::COMMANDS {
            programs.succeed(home.path(), line).await;
        }
        disk::pack(&stored.join("cluster.tar.gz"), home.path(), &["cluster"]).await;
        backup::write(&programs, &stored.join("backup.tar.gz")).await;
        sidecars::write(&programs, &stored.join("sidecars.txt")).await;
    }
    disk::write(&programs, &stored.join("embedded.tar.gz")).await;
    if stable["commands.txt"].contains(surface::KEYSPACES) {
        keyspaces::write(&programs, &stored).await;
    }
    if programs.path("accounts").exists() {
        accounts::write(&programs, &stored.join("accounts.tar.gz")).await;
    }
    etcd::write(&programs, &stored).await;
}
