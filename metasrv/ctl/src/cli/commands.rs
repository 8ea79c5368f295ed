//! Subcommands and flags for members, the leader, nodes, regions, routes, failovers, fencing, balancing
//! and procedures.

use std::time::Duration;

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, FromArgMatches, Subcommand, ValueEnum};
use metasrv_core::follower::MAX_FOLLOWERS;
use metasrv_settings::value::{node_in_cluster, procedure_id, region_id};

use super::value;

/// Maximum number of regions per create call. This is the leader's limit, checked before the request is sent.
const MAX_REGIONS: i64 = 10_000;

/// Returns a parser for the value of `--followers`.
pub(super) fn followers_parser() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(0..=i64::from(MAX_FOLLOWERS))
}

/// The `--reason` flag of commands that change the cluster.
#[derive(Args, Clone, PartialEq, Eq, Debug)]
pub struct ReasonArg {
    /// Reason for the change, recorded in the event log. At most 1024 bytes
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub reason: String,
}

/// A datanode that the command line names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeArg {
    /// The datanode's id.
    pub node: u64,
    /// Id of the datanode's cluster.
    pub cluster: u64,
}

/// The arguments from which a [`NodeArg`] is built. Either of them can name the cluster.
#[derive(Args)]
struct NodeWords {
    /// The datanode's id, such as 3, d3 or datanode-3, or a sidecar's name
    #[arg(value_name = "NODE", value_parser = node_in_cluster)]
    node: (u64, Option<u64>),
    /// The datanode's cluster id, which is a namespace for datanode ids [default: 0]
    #[arg(long, value_name = "CLUSTER")]
    cluster: Option<u64>,
}

impl Args for NodeArg {
    fn augment_args(command: clap::Command) -> clap::Command {
        NodeWords::augment_args(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        NodeWords::augment_args_for_update(command)
    }
}

impl FromArgMatches for NodeArg {
    fn from_arg_matches(matches: &ArgMatches) -> Result<NodeArg, clap::Error> {
        let NodeWords { node: (node, in_id), cluster } = NodeWords::from_arg_matches(matches)?;
        match (in_id, cluster) {
            (Some(in_id), Some(flag)) if in_id != flag => Err(clap::Error::raw(
                ErrorKind::ArgumentConflict,
                format!(
                    "the datanode's id names cluster {in_id}, but --cluster is {flag}. Remove --cluster\n"
                ),
            )),
            _ => Ok(NodeArg { node, cluster: in_id.or(cluster).unwrap_or(0) }),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = NodeArg::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Formats the datanode as command-line arguments, such as `3 --cluster 2`.
impl std::fmt::Display for NodeArg {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.cluster {
            0 => write!(f, "{}", self.node),
            cluster => write!(f, "{} --cluster {cluster}", self.node),
        }
    }
}

/// The `--watch` flag of read-only commands.
#[derive(Args, Clone, Copy, PartialEq, Eq, Debug)]
pub struct WatchArg {
    /// Print the output again whenever it changes, until Ctrl-C
    #[arg(long)]
    pub watch: bool,
}

/// The subcommands of `metactl member`.
#[derive(Subcommand)]
pub enum MemberCommand {
    /// List the replicas, the leader first
    List(WatchArg),
}

/// The subcommands of `metactl leader`.
#[derive(Subcommand)]
pub enum LeaderCommand {
    /// Show the leader and its term (election number)
    Show,
    /// Transfer leadership to another replica, and show the new leader once it leads
    Transfer {
        /// Name of the replica to lead next [default: the next standby in the election queue]
        #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
        to: String,
        /// The reason to record in the event log.
        #[command(flatten)]
        why: ReasonArg,
    },
}

/// The subcommands of `metactl node`.
#[derive(Subcommand)]
pub enum NodeCommand {
    /// List every node, with its state and its number of regions
    List(WatchArg),
    /// Show one node, its five busiest regions, how soon metasrv would notice its crash, and its stored records
    Show {
        /// The datanode or frontend to show.
        #[command(flatten)]
        which: NodeArg,
        /// Whether to keep printing changes.
        #[command(flatten)]
        watch: WatchArg,
    },
    /// Stop placing regions on a datanode. Its current regions stay
    Cordon {
        /// The datanode to cordon.
        #[command(flatten)]
        which: NodeArg,
        /// The reason to record in the event log.
        #[command(flatten)]
        why: ReasonArg,
    },
    /// Allow placing regions on a datanode again
    Uncordon {
        /// The datanode to uncordon.
        #[command(flatten)]
        which: NodeArg,
        /// The reason to record in the event log.
        #[command(flatten)]
        why: ReasonArg,
    },
    /// Move all regions away from a datanode
    ///
    /// The datanode is first cordoned, so that it gets no new regions. It stays cordoned until you run
    /// `metactl node uncordon`.
    Drain(DrainArgs),
    /// Remove a datanode permanently. It must be cordoned, empty and stopped
    Decommission(DecommissionArgs),
    /// Announce a datanode's restart, to delay the failover of its regions
    Restarting(RestartArgs),
}

/// The arguments of `metactl node drain`.
#[derive(Args)]
pub struct DrainArgs {
    /// The datanode to drain.
    #[command(flatten)]
    pub which: NodeArg,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
    /// Wait until the datanode is empty, and print progress
    #[arg(long)]
    pub wait: bool,
}

/// The arguments of `metactl node decommission`.
#[derive(Args)]
pub struct DecommissionArgs {
    /// The datanode to remove.
    #[command(flatten)]
    pub which: NodeArg,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub yes: bool,
}

/// The arguments of `metactl node restarting`.
#[derive(Args)]
#[command(group = clap::ArgGroup::new("order").required(true))]
pub struct RestartArgs {
    /// The datanode that will restart.
    #[command(flatten)]
    pub which: NodeArg,
    /// How long to delay the failover of the datanode's regions: 1s to 1h, from now
    #[arg(long = "for", value_name = "DURATION", value_parser = value::parse_restart_duration, group = "order")]
    pub time: Option<Duration>,
    /// Withdraw the restart announcement
    #[arg(long, group = "order")]
    pub cancel: bool,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
}

/// The subcommands of `metactl region`.
#[derive(Subcommand)]
pub enum RegionCommand {
    /// Create regions, and print the new regions
    ///
    /// The regions belong to no keyspace, so metasrv maps no keys to them. They are created on datanodes with
    /// cluster id 0.
    Create(CreateRegionsArgs),
    /// List regions and their writers
    List {
        /// The filters for the list of regions.
        #[command(flatten)]
        filter: RegionFilter,
        /// Whether to keep printing changes.
        #[command(flatten)]
        watch: WatchArg,
    },
    /// Show one region
    Show {
        /// The region's id
        #[arg(value_name = "REGION", value_parser = region_id)]
        region: u64,
        /// Whether to keep printing changes.
        #[command(flatten)]
        watch: WatchArg,
    },
    /// Set the number of followers (read-only copies) of regions outside any keyspace
    ///
    /// The command returns before the new followers have loaded their data.
    Set(SetRegionsArgs),
    /// Move a region from one running datanode to another
    Migrate(MigrateArgs),
    /// Let automatic balancing move regions that you placed with --on or --to
    ///
    /// The command unpins 100 regions at a time. If it fails partway, the regions that it has already printed
    /// stay unpinned.
    Unpin(UnpinArgs),
    /// Retry quarantined regions now, instead of after their back-off
    ///
    /// The command does not wait for the result. A region that still kills the process that opens it will kill one
    /// more.
    Retry(RetryArgs),
    /// Drop a region. Its data stays in the storage
    Drop(DropRegionArgs),
    /// Reopen regions without the data that their storage has lost. This cannot be undone
    ///
    /// The command suspends failover for the regions. It then waits up to 60 s until their last leases have
    /// expired, and any interrupted split or merge has been rolled back.
    AcceptLoss(AcceptLossArgs),
}

/// The filters of `metactl region list`.
#[derive(Args, Default)]
pub struct RegionFilter {
    /// Only regions on this datanode
    #[arg(long, value_name = "NODE", value_parser = value::parse_node_id)]
    pub node: Option<u64>,
    /// Only regions whose writer is in one of these states
    #[arg(long, value_name = "WRITER,…", value_delimiter = ',')]
    #[arg(value_parser = ["confirmed", "unconfirmed", "in_doubt", "opening", "moving", "none"])]
    pub writer: Vec<String>,
    /// Only regions that cannot be written now, with their key ranges
    #[arg(long, conflicts_with = "writer")]
    pub no_writer: bool,
    /// Only regions of this group or keyspace
    #[arg(long, value_name = "LABEL")]
    pub group: Option<String>,
}

/// The arguments of `metactl region accept-loss`.
#[derive(Args)]
pub struct AcceptLossArgs {
    /// The regions' ids
    #[arg(value_name = "REGION", value_parser = region_id, required = true)]
    pub regions: Vec<u64>,
    /// Reason for accepting the permanent loss of the regions' data, recorded in the event log
    #[arg(
        long,
        value_name = "TEXT",
        required_unless_present = "dry_run",
        default_value = "",
        hide_default_value = true
    )]
    pub reason: String,
    /// Show what would be lost, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Skip the confirmation prompt, which appears only on a terminal
    #[arg(long)]
    pub yes: bool,
}

/// The arguments of `metactl region create`.
#[derive(Args)]
pub struct CreateRegionsArgs {
    /// Number of regions to create: 1 to 10000
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=MAX_REGIONS))]
    pub count: u32,
    /// Create the regions on this datanode, and pin them there so that balancing by region count does not
    /// move them [default: spread the regions by zone, host and load]
    #[arg(long, value_name = "NODE", value_parser = value::parse_node_id)]
    pub on: Option<u64>,
    /// Group of the new regions, such as a table's name. metasrv spreads the regions of a group over zones
    /// and hosts
    #[arg(long, value_name = "LABEL", default_value = "", hide_default_value = true)]
    pub group: String,
    /// Number of preloaded read-only copies of each region, on other datanodes: 0 to 4
    #[arg(long, value_name = "N", value_parser = followers_parser(), default_value_t = 0)]
    pub followers: u32,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
    /// Wait until every new region is writable
    #[arg(long)]
    pub wait: bool,
}

/// The arguments of `metactl region set`.
#[derive(Args)]
#[command(group = clap::ArgGroup::new("which").required(true))]
pub struct SetRegionsArgs {
    /// The regions' ids, up to 1000
    #[arg(value_name = "REGION", value_parser = region_id, group = "which")]
    pub regions: Vec<u64>,
    /// Select all regions that are now in this group
    #[arg(long, value_name = "LABEL", group = "which")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub group: Option<String>,
    /// With --group: id of the cluster (namespace) that the group belongs to
    #[arg(long, value_name = "CLUSTER", default_value_t = 0)]
    #[arg(conflicts_with = "regions")]
    pub cluster: u64,
    /// Number of preloaded read-only copies of each region, on other datanodes: 0 to 4
    #[arg(long, value_name = "N", value_parser = followers_parser())]
    pub followers: u32,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
}

/// The arguments of `metactl region migrate`.
#[derive(Args)]
pub struct MigrateArgs {
    /// The region's id
    #[arg(value_name = "REGION", value_parser = region_id)]
    pub region: u64,
    /// Move the region to this datanode, and pin it there so that balancing by region count does not move it.
    /// Without this flag, the region is not pinned [default: chosen by metasrv]
    #[arg(long, value_name = "NODE", value_parser = value::parse_node_id)]
    pub to: Option<u64>,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
    /// Wait until the region is writable on its new datanode
    #[arg(long)]
    pub wait: bool,
}

/// The arguments of `metactl region unpin`.
#[derive(Args)]
pub struct UnpinArgs {
    /// The regions' ids
    #[arg(value_name = "REGION", value_parser = region_id, required = true)]
    pub regions: Vec<u64>,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
}

/// The arguments of `metactl region retry`.
#[derive(Args)]
pub struct RetryArgs {
    /// The regions' ids, at most 100
    #[arg(value_name = "REGION", value_parser = region_id, required = true)]
    pub regions: Vec<u64>,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
}

/// The arguments of `metactl region drop`.
#[derive(Args)]
pub struct DropRegionArgs {
    /// The region's id
    #[arg(value_name = "REGION", value_parser = region_id)]
    pub region: u64,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub yes: bool,
}

/// The subcommands of `metactl failover`.
#[derive(Subcommand)]
pub enum FailoverCommand {
    /// Show whether failovers proceed and, if not, why
    Show {
        /// Id of the cluster (namespace) whose failovers to show
        #[arg(long, value_name = "CLUSTER", default_value_t = 0)]
        cluster: u64,
        /// Whether to keep printing changes.
        #[command(flatten)]
        watch: WatchArg,
    },
    /// Pause failovers for a limited time
    Pause {
        /// Duration of the pause: 1s to 24h
        #[arg(long = "for", value_name = "DURATION", value_parser = value::parse_failover_duration)]
        time: Duration,
        /// The reason to record in the event log.
        #[command(flatten)]
        why: ReasonArg,
    },
    /// Resume paused failovers, or override the failover brake
    ///
    /// The brake holds failovers when many datanodes go silent together, which suggests a network fault.
    Resume {
        /// Also override the failover brake for this duration: 1s to 24h. Use it only if the silent datanodes
        /// are really down
        #[arg(long = "for", value_name = "DURATION", value_parser = value::parse_failover_duration)]
        time: Option<Duration>,
        /// The reason to record in the event log.
        #[command(flatten)]
        why: ReasonArg,
    },
}

/// The subcommands of `metactl fencing`.
#[derive(Subcommand)]
pub enum FencingCommand {
    /// Show which storages fence and which use leases, and why
    Show,
    /// Return a storage to leases, and vouch that its datanodes that fenced have ended
    ///
    /// A storage returns to leases by itself when a datanode that does not fence joins, and each earlier process is
    /// proven to have ended. Use this command if one has ended without proof. If that process is only cut off, it keeps
    /// writing beside its successor.
    Release {
        /// The storage's id, as `metactl fencing show` prints it
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        storage: String,
        /// The reason to record in the event log.
        #[command(flatten)]
        why: ReasonArg,
    },
}

/// The subcommands of `metactl balance`.
#[derive(Subcommand)]
pub enum BalanceCommand {
    /// Show the balancing mode and the planned moves, or why no move is planned
    ///
    /// `metactl balance` without a subcommand does the same.
    Show {
        /// Id of the cluster (namespace) whose moves to show
        #[arg(long, value_name = "CLUSTER", default_value_t = 0)]
        cluster: u64,
    },
    /// Move regions automatically until they are spread evenly over the datanodes
    On(ReasonArg),
    /// Warn in `metactl status` if regions are spread unevenly, but do not move them
    ///
    /// Regions of keyspaces with `--auto on` still move by load.
    Advise(ReasonArg),
    /// Turn off automatic balancing and its warnings
    ///
    /// Regions of keyspaces with `--auto on` still move by load.
    Off(ReasonArg),
    /// Return to the default balancing mode
    ///
    /// The default is `on`, or `advise` if version 0.1.0 of metasrv created the installation.
    Reset(ReasonArg),
}

/// The argument of `metactl maintenance`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Switch {
    /// Move no region automatically
    On,
    /// Resume normal operation
    Off,
}

/// The arguments of `metactl rebalance`.
#[derive(Args)]
pub struct RebalanceArgs {
    /// Id of the cluster (namespace) to rebalance
    #[arg(long, value_name = "CLUSTER", default_value_t = 0)]
    pub cluster: u64,
    /// Show which regions would move, and move none
    #[arg(long)]
    pub dry_run: bool,
    /// Wait until the moved regions are writable. Exits with 1 if a move is rolled back
    #[arg(long)]
    pub wait: bool,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
}

/// The subcommands of `metactl procedure`.
#[derive(Subcommand)]
pub enum ProcedureCommand {
    /// List running migrations and drains
    List(WatchArg),
    /// Show one running migration or drain
    Show {
        /// The procedure's id
        #[arg(value_name = "PROCEDURE", value_parser = procedure_id)]
        id: u64,
        /// Whether to keep printing changes.
        #[command(flatten)]
        watch: WatchArg,
    },
    /// Roll back a running migration, or stop a drain
    Cancel {
        /// The procedure's id
        #[arg(value_name = "PROCEDURE", value_parser = procedure_id)]
        id: u64,
        /// The reason to record in the event log.
        #[command(flatten)]
        why: ReasonArg,
    },
}

/// The subcommands of `metactl plan`.
#[derive(Subcommand)]
pub enum PlanCommand {
    /// Show where each region of a datanode would go, and how long the drain would take
    Drain {
        /// The datanode whose drain to plan.
        #[command(flatten)]
        which: NodeArg,
    },
}

/// A condition that `metactl wait` can wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum WaitCondition {
    /// Every region has a writer that responds and has a renewed lease
    Healthy,
    /// A leader responds
    Leader,
    /// No migration or drain is running
    Idle,
}

/// The subcommands of `metactl route`.
#[derive(Subcommand)]
pub enum RouteCommand {
    /// List the route (datanode and epoch) of each region. Works without a leader
    List {
        /// Only the route of this region
        #[arg(long, value_name = "REGION", value_parser = region_id)]
        region: Option<u64>,
    },
    /// Show all routes, and then every change until Ctrl-C
    ///
    /// --timeout limits only the wait for the initial list.
    Watch {
        /// Only the route of this region
        #[arg(long, value_name = "REGION", value_parser = region_id)]
        region: Option<u64>,
    },
}
