//! Defines the commands and flags of `metactl`. Scripts rely on these names.
//!
//! This file has the top-level commands. The submodules have the global flags, the subcommands and the value
//! parsers.

mod cert;
mod commands;
mod etcd;
mod global;
mod help;
mod incident;
mod keyspace;
mod parse;
mod recover;
mod setup;
mod sidecar_name;
mod snapshot;
#[cfg(test)]
pub mod tests;
mod value;

use clap::{Parser, Subcommand};
use clap_complete::Shell;

pub use cert::{CertCommand, DevCertArgs, KubernetesCommand, SecretArgs};
pub use commands::{
    AcceptLossArgs, BalanceCommand, CreateRegionsArgs, DecommissionArgs, DrainArgs, DropRegionArgs,
    FailoverCommand, FencingCommand, LeaderCommand, MemberCommand, MigrateArgs, NodeArg, NodeCommand,
    PlanCommand, ProcedureCommand, ReasonArg, RebalanceArgs, RegionCommand, RegionFilter, RestartArgs,
    RetryArgs, RouteCommand, SetRegionsArgs, Switch, UnpinArgs, WaitCondition, WatchArg,
};
pub use etcd::EtcdCommand;
pub use global::{GlobalArgs, TlsFlags};
pub use incident::{DebugCommand, EventsArgs, HistoryCommand, LogLevelArgs, LogsArgs, TopArgs, WhyCommand};
pub use keyspace::{
    AutoMode, CreateKeyspace, DropKeyspace, KeyspaceCommand, KeyspaceSettingsArgs, LocateKeys, MergeRegions,
    SetKeyspace, SplitRegion, TextArg,
};
use metasrv_base::config::setting::StoreFlags;
pub use metasrv_report::table::Format;
pub use parse::{ParsedCli, command, parse};
pub use recover::RecoverArgs;
pub use setup::{HostCommand, HostsArgs, InitArgs, InstallArgs, IssueArgs};
pub use snapshot::{Restore, SnapshotCommand};
pub use value::normalize_globals;

/// The command line of `metactl`.
#[derive(Parser)]
#[command(name = "metactl", version = metasrv_settings::build::version_with_commit())]
#[command(about = "Inspect and operate a metasrv cluster")]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    /// Flags that every command accepts.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The top-level commands of `metactl`.
#[derive(Subcommand)]
pub enum Command {
    /// Show the cluster's health, and how to fix it if it is unhealthy
    ///
    /// Exits with 10 if the cluster is unhealthy.
    Status {
        /// Judge only this keyspace, and ignore the faults of other applications
        #[arg(long, value_name = "NAME")]
        keyspace: Option<String>,
        #[command(flatten)]
        watch: WatchArg,
    },
    /// Show the hottest key and the busiest regions and datanodes
    ///
    /// Also shows the latency of etcd. On a terminal, the screen refreshes until Ctrl-C.
    Top(TopArgs),
    /// Run all health checks, and suggest fixes
    ///
    /// Exits with 10 if a check finds a fault.
    Doctor,
    /// Serve the web console on this machine, with your permissions
    ///
    /// Prints a link to the console. The console includes the buttons that change the cluster, and serves its
    /// JSON API at the same address.
    Console,
    /// Inspect the replicas of metasrv
    Member {
        /// The `member` subcommand to run.
        #[command(subcommand)]
        command: MemberCommand,
    },
    /// Show the leader, or transfer leadership
    Leader {
        /// The `leader` subcommand to run.
        #[command(subcommand)]
        command: LeaderCommand,
    },
    /// Inspect, cordon, drain or remove datanodes
    Node {
        /// The `node` subcommand to run.
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// Inspect, create, configure, move, unpin or drop regions
    Region {
        /// The `region` subcommand to run.
        #[command(subcommand)]
        command: RegionCommand,
    },
    /// Manage keyspaces, locate keys, and split or merge regions
    Keyspace {
        /// The `keyspace` subcommand to run.
        #[command(subcommand)]
        command: KeyspaceCommand,
    },
    /// Show the routes, which tell clients each region's datanode
    Route {
        /// The `route` subcommand to run.
        #[command(subcommand)]
        command: RouteCommand,
    },
    /// Inspect, pause or resume failovers
    Failover {
        /// The `failover` subcommand to run.
        #[command(subcommand)]
        command: FailoverCommand,
    },
    /// Show which storages fence and which use leases
    Fencing {
        /// The `fencing` subcommand to run.
        #[command(subcommand)]
        command: FencingCommand,
    },
    /// Turn maintenance mode (no automatic region moves) on or off
    ///
    /// Maintenance mode suspends failovers, sharding by load, balancing and `metactl rebalance`.
    /// `metactl region migrate` still works.
    Maintenance {
        /// Whether to turn maintenance mode on or off
        #[arg(value_enum)]
        switch: Switch,
        /// The reason to record in the event log.
        #[command(flatten)]
        why: ReasonArg,
    },
    /// Show or set the mode of automatic balancing
    Balance {
        /// The `balance` subcommand to run. `None` means `show`.
        #[command(subcommand)]
        command: Option<BalanceCommand>,
    },
    /// Start up to 10 moves that spread the regions more evenly
    ///
    /// Works in every balancing mode, and also moves pinned regions. The output names the datanodes and
    /// regions that balancing ignores, with the reasons.
    Rebalance(RebalanceArgs),
    /// List, show or cancel running migrations and drains
    Procedure {
        /// The `procedure` subcommand to run.
        #[command(subcommand)]
        command: ProcedureCommand,
    },
    /// List past events, with their reasons and who caused them
    Events(EventsArgs),
    /// Show which datanode held a region, and when
    History {
        /// The `history` subcommand to run.
        #[command(subcommand)]
        command: HistoryCommand,
    },
    /// Explain why a region is where it is, or has no writer
    Why {
        /// The `why` subcommand to run.
        #[command(subcommand)]
        command: WhyCommand,
    },
    /// Show what a drain would do, without starting it
    Plan {
        /// The `plan` subcommand to run.
        #[command(subcommand)]
        command: PlanCommand,
    },
    /// Check the stored metadata for consistency
    ///
    /// By default, the command asks a running replica to do the check. With --etcd-endpoints or --embedded,
    /// the command reads the metadata store directly. Exits with 10 if records are inconsistent.
    Fsck(Box<StoreFlags>),
    /// Back up and restore the metadata store
    Snapshot {
        /// The `snapshot` subcommand to run.
        #[command(subcommand)]
        command: SnapshotCommand,
    },
    /// Restore the metadata from the datanodes' storage
    ///
    /// Use this after etcd has lost its data, after a snapshot was restored that lacks newer keyspaces, or after
    /// the storage was restored from a backup. Keep the replicas and a datanode of each storage running. The command
    /// shows its plan first. If it is interrupted, run it again. Exits with 5 if a keyspace needs your decision.
    Recover(RecoverArgs),
    /// Free space in etcd
    Etcd {
        /// The `etcd` subcommand to run.
        #[command(subcommand)]
        command: EtcdCommand,
    },
    /// Collect diagnostics for later analysis
    Debug {
        /// The `debug` subcommand to run.
        #[command(subcommand)]
        command: DebugCommand,
    },
    /// Print a replica's recent log
    ///
    /// A replica keeps the last 5 MB of its log in memory.
    Logs(LogsArgs),
    /// Change the log level of every replica temporarily
    LogLevel(LogLevelArgs),
    /// Wait until the cluster is healthy, has a leader, or is idle
    ///
    /// Exits with 6 if the condition is not met within --timeout.
    Wait {
        /// The condition to wait for
        #[arg(long = "for", value_enum, value_name = "CONDITION")]
        condition: WaitCondition,
        /// With --for healthy: judge only this keyspace, and ignore the faults of other applications
        #[arg(long, value_name = "NAME")]
        keyspace: Option<String>,
    },
    /// Write the certificates and settings of a new cluster
    ///
    /// Works offline. Creates a directory with a bundle for each host, a bundle for you, and the keys of two CAs.
    Init(Box<InitArgs>),
    /// Install a bundle on this machine, and start its services
    ///
    /// For a host's bundle, run the command as root on that host. Run it again after the bundle has changed: it
    /// restarts only the services whose settings differ, and waits until they are ready. A client's bundle becomes
    /// the default of `metactl` and `datanode` for this user.
    Install(InstallArgs),
    /// Add, replace or remove hosts in the bundles
    Host {
        /// The `host` subcommand to run.
        #[command(subcommand)]
        command: HostCommand,
    },
    /// Create or renew certificates
    Cert {
        /// The `cert` subcommand to run.
        #[command(subcommand)]
        command: CertCommand,
    },
    /// Print a script that completes commands and flags in a shell
    Completions {
        /// The shell to generate the script for
        #[arg(value_enum)]
        shell: Shell,
    },
}
