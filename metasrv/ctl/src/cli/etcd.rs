//! Subcommands of `metactl etcd`.

use clap::Subcommand;
use metasrv_base::config::setting::StoreFlags;

/// The subcommands of `metactl etcd`.
#[derive(Subcommand)]
pub enum EtcdCommand {
    /// Compact etcd, defragment its members one at a time, and clear its out-of-space alarm
    ///
    /// This discards the old revisions of all keys in etcd, and keeps their current values. If etcd has keys of another
    /// application, the command asks first.
    ReclaimSpace {
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
        /// The etcd to work on.
        #[command(flatten)]
        store: Box<StoreFlags>,
    },
}
