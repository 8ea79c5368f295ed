//! Subcommands and flags of `metactl snapshot`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use metasrv_base::config::setting::StoreFlags;

use super::commands::ReasonArg;
use super::value;

/// The subcommands of `metactl snapshot`.
#[derive(Subcommand)]
pub enum SnapshotCommand {
    /// Save all stored metadata, read at one revision, to a file
    Save {
        /// The snapshot file, or `-` for stdout. An existing file is replaced only if it is an earlier snapshot of the
        /// same installation
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Replace the existing file, whatever it holds
        #[arg(long)]
        replace: bool,
        /// For a timer: save nothing if the store has never had a node or a region, and exit with 5 if the other
        /// snapshots in the file's directory are of another installation, as after etcd has lost its data
        #[arg(long)]
        scheduled: bool,
        /// After saving, delete the earlier snapshots of this installation that are older than this. Only files in the
        /// same directory count, and only if their names differ from FILE in nothing but digits
        #[arg(long, value_name = "DURATION", requires = "scheduled", value_parser = value::parse_age)]
        keep: Option<Duration>,
        /// The metadata store to read.
        #[command(flatten)]
        store: StoreFlags,
    },
    /// Verify a snapshot, and show its contents
    ///
    /// Exits with 1 if the file is damaged, and with 10 if its records are inconsistent.
    Show {
        /// The snapshot file, or `-` for stdin
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Restore the metadata from a snapshot
    ///
    /// Stop all replicas first. If the restore is interrupted, run it again.
    Restore(Box<Restore>),
    /// Confirm a restore: unblock the keys that it blocked, and clear the warnings about it
    ///
    /// After a restore, the leader blocks a key if the storage does not show which region has its newest
    /// value. Once you confirm, the key is served by its last known region. If a split or merge has moved the
    /// key since, the writes after that are lost.
    Confirm {
        /// List the blocked keys and the warnings, and change nothing
        #[arg(long = "dry-run")]
        list_only: bool,
        /// The reason to record in the event log.
        #[command(flatten)]
        why: ReasonArg,
    },
}

/// The arguments of `metactl snapshot restore`.
#[derive(Args)]
pub struct Restore {
    /// The snapshot file, or `-` for stdin
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The metadata store to restore into.
    #[command(flatten)]
    pub store: StoreFlags,
    /// Replace everything that the metadata store holds under --prefix
    #[arg(long)]
    pub replace: bool,
    /// Replace the existing metadata even though it belongs to another installation of metasrv. Give that
    /// installation's id
    #[arg(long, value_name = "HEX", requires = "replace", value_parser = value::parse_installation)]
    pub replace_installation: Option<u64>,
    /// Restore the snapshot even if its records are inconsistent
    #[arg(long)]
    pub accept_findings: bool,
    /// Minimum time for which the next leader waits for old leases. Needed only if the last leader had a higher
    /// region-lease than the snapshot and all restarted replicas, and none of its datanodes returns
    #[arg(long, value_name = "DURATION", value_parser = value::parse_age, default_value = "0s", hide_default_value = true)]
    pub wait: Duration,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub yes: bool,
    /// The reason to record for the restore.
    #[command(flatten)]
    pub why: ReasonArg,
}
