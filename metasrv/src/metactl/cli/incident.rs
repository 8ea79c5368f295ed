//! What is typed in an incident: `doctor`, `top`, `debug`, `log-level`, and what tells the past: `events`, `history`, `why`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::commands::id;
use super::{Why, value};

/// Events that one call may list: the leader's limit, said before anything is sent.
const MOST_EVENTS: i64 = 10_000;

/// What to collect.
#[derive(Subcommand)]
pub enum DebugCommand {
    /// Write what every replica says of itself, and what they say together, into a directory, for whoever looks at it later
    Bundle {
        /// The directory; it must not be there yet [default: metasrv-debug- and the time]
        #[arg(long, value_name = "DIR")]
        directory: Option<PathBuf>,
        /// Collect state and metrics twice, so far apart: 1s to 1h
        #[arg(long = "for", value_name = "DURATION", value_parser = value::restart)]
        period: Option<Duration>,
    },
}

/// How the screen is shown.
#[derive(Args, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Top {
    /// Show it once, also on a terminal
    #[arg(long)]
    pub once: bool,
    /// Datanodes that are shown, the busiest first
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub nodes: u64,
}

/// What is logged, for how long, and where.
#[derive(Args, Clone, PartialEq, Eq, Debug)]
pub struct LogLevel {
    /// off, error, warn, info, debug, trace; or by module: info,metasrv::election=debug. Without it: show what is in force
    #[arg(value_name = "LEVEL", value_parser = value::filter)]
    pub filter: Option<String>,
    /// Until the configured one comes back by itself: 1s to 24h
    #[arg(long = "for", value_name = "DURATION", value_parser = value::log_level, default_value = "10m", requires = "filter")]
    pub lasts: Duration,
    /// Bring the configured one back now
    #[arg(long, conflicts_with = "filter")]
    pub cancel: bool,
    /// Of this replica alone
    #[arg(long, value_name = "NAME")]
    pub member: Option<String>,
    /// For the replicas' logs.
    #[command(flatten)]
    pub why: Why,
}

/// Whose log.
#[derive(Args)]
pub struct Logs {
    /// The replica's name [default: the leader]
    #[arg(value_name = "NAME")]
    pub member: Option<String>,
    /// Go on with new lines as they come, until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
    /// Only lines since then: 10m, 14:03, "2026-12-18 14:03", or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = value::time)]
    pub since: Option<u64>,
}

/// Which events to list.
#[derive(Args, Default)]
pub struct Events {
    /// Go on with new ones as they come, until Ctrl-C
    #[arg(long)]
    pub follow: bool,
    /// Only those since then: 10m, 14:03, "2026-12-18 14:03", or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = value::time)]
    pub since: Option<u64>,
    /// Only those until then
    #[arg(long, value_name = "TIME", value_parser = value::time, conflicts_with = "follow")]
    pub until: Option<u64>,
    /// Only those of these kinds, such as node_lost
    #[arg(long, value_name = "KIND,…", value_delimiter = ',')]
    pub kind: Vec<String>,
    /// Only what this person did; metasrv: what it decided by itself
    #[arg(long, value_name = "NAME")]
    pub actor: Option<String>,
    /// A line for each event, instead of one for each cause
    #[arg(long)]
    pub each: bool,
    /// Only those of this region
    #[arg(long, value_name = "REGION", value_parser = id())]
    pub region: Option<u64>,
    /// Only those of this datanode
    #[arg(long, value_name = "NODE", value_parser = value::node)]
    pub node: Option<u64>,
    /// At most so many, the latest: 1,000 where not said, 10,000 with --since, 10 with --follow
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=MOST_EVENTS))]
    pub limit: Option<u32>,
}

/// Whose history.
#[derive(Subcommand)]
pub enum HistoryCommand {
    /// Show which datanode held a region, and from when until when
    Region {
        /// The region's id
        #[arg(value_name = "REGION", value_parser = id())]
        region: u64,
        /// Only who held it at this time: 14:03, "2026-12-18 14:03", 10m ago, or RFC 3339
        #[arg(long, value_name = "TIME", value_parser = value::time)]
        at: Option<u64>,
    },
}

/// What to explain.
#[derive(Subcommand)]
pub enum WhyCommand {
    /// Say why a region is where it is, and where it would go
    Region {
        /// The region's id
        #[arg(value_name = "REGION", value_parser = id())]
        region: u64,
    },
}
