//! Subcommands of `metactl etcd`.

use clap::Subcommand;
use metasrv_base::config::setting::StoreFlags;

/// The subcommands of `metactl etcd`.
#[derive(Subcommand)]
pub enum EtcdCommand {
    /// Compact etcd, defragment its members one at a time, and clear its out-of-space alarm
    ///
    /// This discards the old revisions of all keys in etcd, including those of other applications. Current values
    /// are kept.
    ReclaimSpace(Box<StoreFlags>),
}
