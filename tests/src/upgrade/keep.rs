//! Has the programs of a release write the fixtures in `tests/compat`.

use std::path::Path;

use super::stored::{accounts, backup, bundles, disk, etcd, keyspaces, long_leases, recovered, sidecars};
use crate::binaries::Programs;

/// A scenario that leaves stored data. `tests/compat/README.md` describes the files.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Fixture {
    /// accounts.tar.gz
    Accounts,
    /// backup.tar.gz
    Backup,
    /// cluster.tar.gz
    Bundles,
    /// embedded.tar.gz
    Embedded,
    /// at-work.txt, half-undone.txt, half-restored.txt and metasrv.snapshot
    Etcd,
    /// keyspaces-*.tar.gz
    Keyspaces,
    /// long-leases.txt
    LongLeases,
    /// recovered.tar.gz
    Recovered,
    /// sidecars.txt
    Sidecars,
}

impl Fixture {
    /// Runs the scenario with these programs, and writes its files into the directory `into`.
    pub async fn write(self, programs: &Programs, into: &Path) {
        std::fs::create_dir_all(into).unwrap_or_else(|error| panic!("{}: {error}", into.display()));
        let into = into.canonicalize().expect("the directory exists");
        match self {
            Fixture::Accounts => accounts::write(programs, &into.join("accounts.tar.gz")).await,
            Fixture::Backup => backup::write(programs, &into.join("backup.tar.gz")).await,
            Fixture::Bundles => bundles::write(programs, &into.join("cluster.tar.gz")).await,
            Fixture::Embedded => disk::write(programs, &into.join("embedded.tar.gz")).await,
            Fixture::Etcd => etcd::write(programs, &into).await,
            Fixture::Keyspaces => keyspaces::write(programs, &into).await,
            Fixture::LongLeases => long_leases::write(programs, &into.join("long-leases.txt")).await,
            Fixture::Recovered => recovered::write(programs, &into.join("recovered.tar.gz")).await,
            Fixture::Sidecars => sidecars::write(programs, &into.join("sidecars.txt")).await,
        }
    }
}
