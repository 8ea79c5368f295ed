//! Subcommands and flags for troubleshooting: `top`, `debug`, `logs`, `log-level`, `events`, `history` and
//! `why`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use metasrv_settings::value::region_id;

use super::commands::ReasonArg;
use super::value;

/// Maximum number of events per call. This is the leader's limit, checked before the request is sent.
const MAX_EVENTS: i64 = 10_000;

/// The subcommands of `metactl debug`.
#[derive(Subcommand)]
pub enum DebugCommand {
    /// Save the state, logs and metrics of every replica to a directory
    Bundle {
        /// The output directory, which must not exist yet [default: metasrv-debug-TIME]
        #[arg(long, value_name = "DIR", value_parser = value::path_parser())]
        directory: Option<PathBuf>,
        /// Collect the state and the metrics a second time after this delay: 1s to 1h
        #[arg(long = "for", value_name = "DURATION", value_parser = value::parse_restart_duration)]
        period: Option<Duration>,
    },
}

/// The arguments of `metactl top`.
#[derive(Args, Clone, Copy, PartialEq, Eq, Debug)]
pub struct TopArgs {
    /// Print one screen and exit, even on a terminal
    #[arg(long)]
    pub once: bool,
    /// Number of datanodes to show. Those with a fault come first, then the busiest
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub nodes: u64,
}

/// The help of `--reason` for `metactl log-level`, which records no event.
const LOG_LEVEL_REASON_HELP: &str =
    "Reason for the change, written to the replicas' logs. At most 1024 bytes";

/// The arguments of `metactl log-level`.
#[derive(Args, Clone, PartialEq, Eq, Debug)]
#[command(mut_arg("reason", |arg| arg.help(LOG_LEVEL_REASON_HELP)))]
pub struct LogLevelArgs {
    /// One of off, error, warn, info, debug and trace, or levels by module, such as
    /// info,metasrv_server::election=debug. Omit the level to show the current one
    #[arg(value_name = "LEVEL", value_parser = value::parse_log_filter)]
    pub filter: Option<String>,
    /// Time until the configured level is restored automatically: 1s to 24h
    #[arg(long = "for", value_name = "DURATION", value_parser = value::parse_log_level_duration, default_value = "10m", requires = "filter")]
    pub lasts: Duration,
    /// Restore the configured level now
    #[arg(long, conflicts_with = "filter")]
    pub cancel: bool,
    /// Apply only to the replica with this name
    #[arg(long, value_name = "NAME")]
    pub member: Option<String>,
    /// The reason to write to the replicas' logs.
    #[command(flatten)]
    pub why: ReasonArg,
}

/// The arguments of `metactl logs`.
#[derive(Args)]
pub struct LogsArgs {
    /// The replica's name [default: the leader]
    #[arg(value_name = "NAME")]
    pub member: Option<String>,
    /// Keep printing new lines, until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
    /// Only lines since this time: 10m, 14:03, "2026-12-18 14:03", or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = value::parse_time)]
    pub since: Option<u64>,
}

/// The arguments of `metactl events`.
#[derive(Args, Default)]
pub struct EventsArgs {
    /// Keep printing new events, until Ctrl-C
    #[arg(long)]
    pub follow: bool,
    /// Only events since this time: 10m, 14:03, "2026-12-18 14:03", or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = value::parse_time)]
    pub since: Option<u64>,
    /// Only events up to this time
    #[arg(long, value_name = "TIME", value_parser = value::parse_time, conflicts_with = "follow")]
    pub until: Option<u64>,
    /// Only events of these kinds, such as node_lost
    #[arg(long, value_name = "KIND,…", value_delimiter = ',')]
    pub kind: Vec<String>,
    /// Only events caused by this user. For automatic decisions, use the name metasrv
    #[arg(long, value_name = "NAME")]
    pub actor: Option<String>,
    /// Print each event on its own line, instead of one line for an event and its consequences
    #[arg(long)]
    pub each: bool,
    /// Only events about this region
    #[arg(long, value_name = "REGION", value_parser = region_id)]
    pub region: Option<u64>,
    /// Only events about this datanode
    #[arg(long, value_name = "NODE", value_parser = value::parse_node_id)]
    pub node: Option<u64>,
    /// Show only the latest N events [default: 1000; 10000 with --since; 10 with --follow]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=MAX_EVENTS))]
    pub limit: Option<u32>,
}

/// The subcommands of `metactl history`.
#[derive(Subcommand)]
pub enum HistoryCommand {
    /// Show which datanodes held a region, and for which periods
    Region {
        /// The region's id
        #[arg(value_name = "REGION", value_parser = region_id)]
        region: u64,
        /// Only the datanode that held the region at this time: 14:03, "2026-12-18 14:03", 10m ago, or RFC
        /// 3339
        #[arg(long, value_name = "TIME", value_parser = value::parse_time)]
        at: Option<u64>,
    },
}

/// The subcommands of `metactl why`.
#[derive(Subcommand)]
pub enum WhyCommand {
    /// Explain why a region is on its datanode, and show where it would move next
    Region {
        /// The region's id
        #[arg(value_name = "REGION", value_parser = region_id)]
        region: u64,
    },
}
