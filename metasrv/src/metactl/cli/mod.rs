//! Every command and every flag of `metactl`. Scripts rely on these names.
//!
//! Here are the flags of every command and the first words; the second words and their flags are in `commands.rs`, `cert.rs`, `incident.rs`, `keyspace.rs` and `snapshot.rs`, and what a
//! duration or a time may be is in `value.rs`.

mod cert;
mod commands;
mod incident;
mod keyspace;
mod parse;
mod snapshot;
#[cfg(test)]
pub mod tests;
mod value;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;

pub use cert::{CertCommand, Dev};
pub use commands::{
    AcceptLoss, Condition, Create, Decommission, Drain, Drop, FailoverCommand, FencingCommand, LeaderCommand,
    MemberCommand, Migrate, NodeCommand, PlanCommand, ProcedureCommand, Rebalance, RegionCommand,
    RegionFilter, Restarting, RouteCommand, Switch, Watch, Which, Why,
};
pub use incident::{DebugCommand, Events, HistoryCommand, LogLevel, Logs, Top, WhyCommand};
pub use keyspace::{
    Auto, CreateKeyspace, DropKeyspace, Key, KeyspaceCommand, MergeRegions, SetKeyspace, Settings,
    SplitRegion,
};
use metasrv::config::setting::StoreFlags;
pub use metasrv::report::table::Format;
pub use parse::{Parsed, command, parse};
pub use snapshot::{Restore, SnapshotCommand};
pub use value::settle;

/// Shown below every help text, because scripts are written from it.
const EXIT_CODES: &str = "\
Exit codes: 0 done, 1 failed, 2 wrong usage, 3 no replica reachable, 4 not found, 5 refused by a safety check,
            6 timed out waiting, 10 unhealthy (regions without a writer, findings of fsck and doctor)";

/// The command line.
#[derive(Parser)]
#[command(name = "metactl", version, about = "Inspect and operate a metasrv cluster", after_help = EXIT_CODES)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    /// Flags that every command has.
    #[command(flatten)]
    pub global: Global,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Flags that every command has. They may stand before or after it.
#[derive(Args)]
#[command(next_help_heading = "Flags of every command")]
pub struct Global {
    /// Replicas of metasrv, each HOST:PORT. Some are enough: the leader is found by itself
    #[arg(long, global = true, env = "METACTL_METASRV", value_name = "ADDR,…", value_delimiter = ',')]
    #[arg(default_value = "127.0.0.1:3002")]
    pub metasrv: Vec<String>,
    /// How connections are secured.
    #[command(flatten)]
    pub tls: TlsFlags,
    /// What the data on stdout looks like
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
    pub output: Format,
    /// How long the whole command may take, waiting included: 15s where not said, and as long as it takes for
    /// `node drain --wait`
    #[arg(long, global = true, value_name = "DURATION", value_parser = value::timeout)]
    pub timeout: Option<Duration>,
}

/// How connections to metasrv are secured. Without any of these, they are plain.
#[derive(Args, Clone, Default)]
#[command(next_help_heading = "Flags of every command")]
pub struct TlsFlags {
    /// Authorities of metasrv's certificates (PEM): connections are TLS then
    #[arg(long, global = true, env = "METACTL_TLS_CA", value_name = "FILE", value_parser = value::path())]
    pub tls_ca: Option<PathBuf>,
    /// An operator's certificate (PEM)
    #[arg(long, global = true, env = "METACTL_TLS_CERTIFICATE", value_name = "FILE", value_parser = value::path())]
    pub tls_certificate: Option<PathBuf>,
    /// The certificate's private key (PEM)
    #[arg(long, global = true, env = "METACTL_TLS_KEY", value_name = "FILE", value_parser = value::path())]
    pub tls_key: Option<PathBuf>,
}

/// What to do.
#[derive(Subcommand)]
pub enum Command {
    /// Show on one screen whether all is well: exit code 10 if not
    Status(Watch),
    /// Show the busiest datanodes, the leader and etcd, live on a terminal
    Top(Top),
    /// Look for everything that is wrong, and say what to do about it: exit code 10 if something is
    Doctor,
    /// Serve the web console on this machine, with your rights, and print its link
    Console,
    /// Look at the replicas of metasrv
    Member {
        /// What to do with them.
        #[command(subcommand)]
        command: MemberCommand,
    },
    /// Look at the leader, or make it hand over
    Leader {
        /// What to do with it.
        #[command(subcommand)]
        command: LeaderCommand,
    },
    /// Look at datanodes and frontends, empty a datanode, announce its restart
    Node {
        /// What to do with them.
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// Look at regions, create, move or drop them
    Region {
        /// What to do with them.
        #[command(subcommand)]
        command: RegionCommand,
    },
    /// Look at keyspaces: which region has which keys; create, split, merge or drop; even out loads
    Keyspace {
        /// What to do with them.
        #[command(subcommand)]
        command: KeyspaceCommand,
    },
    /// Look at who leads each region, as frontends are told
    Route {
        /// What to do with them.
        #[command(subcommand)]
        command: RouteCommand,
    },
    /// Look at failovers, pause them, or let them go on
    Failover {
        /// What to do with them.
        #[command(subcommand)]
        command: FailoverCommand,
    },
    /// Let writes go on without metasrv, where storages refuse older writers
    Fencing {
        /// What to do.
        #[command(subcommand)]
        command: FencingCommand,
    },
    /// Switch maintenance mode: while it is on, nothing is moved by itself
    Maintenance {
        /// On or off
        #[arg(value_enum)]
        switch: Switch,
        /// For the record.
        #[command(flatten)]
        why: Why,
    },
    /// Start a batch of up to 10 moves towards an even load
    Rebalance(Rebalance),
    /// List, show or cancel running migrations and drains
    Procedure {
        /// What to do with them.
        #[command(subcommand)]
        command: ProcedureCommand,
    },
    /// List what happened, why, and who did it
    Events(Events),
    /// Show which datanode held a region, and when
    History {
        /// Of what.
        #[command(subcommand)]
        command: HistoryCommand,
    },
    /// Explain why a region is where it is, or has no writer
    Why {
        /// What.
        #[command(subcommand)]
        command: WhyCommand,
    },
    /// Show what a drain would do, without starting it
    Plan {
        /// Which change.
        #[command(subcommand)]
        command: PlanCommand,
    },
    /// Check that all that is stored fits together: exit code 10 if not. A replica reads it, or, where the store is named,
    /// this command itself
    Fsck(Box<StoreFlags>),
    /// Back up and restore the metadata store
    Snapshot {
        /// What to do.
        #[command(subcommand)]
        command: SnapshotCommand,
    },
    /// Collect what is needed to find out later what went wrong
    Debug {
        /// What.
        #[command(subcommand)]
        command: DebugCommand,
    },
    /// Print what a replica has logged lately
    Logs(Logs),
    /// Log more, or less, for a while, on every replica
    LogLevel(LogLevel),
    /// Wait for a condition: exit code 6 if it does not within --timeout
    Wait {
        /// What to wait for
        #[arg(long = "for", value_enum, value_name = "CONDITION")]
        condition: Condition,
    },
    /// Create a test CA and certificates (not for production)
    Cert {
        /// Which.
        #[command(subcommand)]
        command: CertCommand,
    },
    /// Print a script that completes commands and flags in a shell
    Completions {
        /// Which shell
        #[arg(value_enum)]
        shell: Shell,
    },
}
