//! `metactl snapshot`: where the store is, and what may be given up.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use metasrv::config::setting::StoreFlags;

use super::Why;
use super::value;

/// What to do with snapshots.
#[derive(Subcommand)]
pub enum SnapshotCommand {
    /// Save everything that is stored, as it is at one revision, into a file
    Save {
        /// The file; one that is there is replaced once the new one is whole. `-` is stdout
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Where it is stored.
        #[command(flatten)]
        store: StoreFlags,
    },
    /// Show what a file holds: exit code 1 if it is damaged, 10 if what it holds does not fit together
    Show {
        /// The file; `-` is stdin
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Bring the store to what a file holds, while no replica runs; broken off, it goes on when it is run again
    Restore(Box<Restore>),
    /// Confirm a restore: serve held keys with the values that the storage still has, and clear the warnings
    Confirm {
        /// List the held keys and the warnings, and change nothing
        #[arg(long = "dry-run")]
        list_only: bool,
        /// For the record.
        #[command(flatten)]
        why: Why,
    },
}

/// Which file, to where, and what may be given up.
#[derive(Args)]
pub struct Restore {
    /// The file; `-` is stdin
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Where it is stored.
    #[command(flatten)]
    pub store: StoreFlags,
    /// Replace all that the store holds under this prefix
    #[arg(long)]
    pub replace: bool,
    /// Replace it although it belongs to this other installation, named as `metactl status` names it
    #[arg(long, value_name = "HEX", requires = "replace", value_parser = value::installation)]
    pub replace_installation: Option<u64>,
    /// Restore it though what it holds does not fit together
    #[arg(long)]
    pub accept_findings: bool,
    /// The longest that a datanode may hold a lease that was granted before: etcd-lease-ttl and region-lease together
    /// [default: the longest that is recorded]
    #[arg(long, value_name = "DURATION", value_parser = value::since, default_value = "0s", hide_default_value = true)]
    pub wait: Duration,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
    /// For the record.
    #[command(flatten)]
    pub why: Why,
}
