//! Subcommands and flags of `metactl keyspace`.

use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use super::commands::{ReasonArg, WatchArg, followers_parser};
use super::value;

/// Maximum number of regions in a new keyspace. This is the leader's limit, checked before the request is
/// sent.
const MAX_REGIONS: i64 = 10_000;

/// Maximum weight of a keyspace. This is the leader's limit, checked before the request is sent.
const MAX_WEIGHT: i64 = 10_000;

/// The `--text` flag of commands that take keys.
#[derive(Args, Clone, Copy, PartialEq, Eq, Debug)]
pub struct TextArg {
    /// Take keys as literal text, even if they start with 0x or contain commas
    #[arg(long)]
    pub text: bool,
}

/// The subcommands of `metactl keyspace`.
#[derive(Subcommand)]
pub enum KeyspaceCommand {
    /// Create a keyspace and its regions
    Create(CreateKeyspace),
    /// List the keyspaces
    List(WatchArg),
    /// Show a keyspace's key ranges, their writers and load, and its hottest key
    Show {
        /// The keyspace's name
        #[arg(value_name = "NAME")]
        name: String,
        /// Whether to keep printing changes.
        #[command(flatten)]
        watch: WatchArg,
    },
    /// Show each key's region and datanode, and the state of the region's writer
    Locate(LocateKeys),
    /// Split a region in two. Both parts stay on the same datanode
    Split(SplitRegion),
    /// Merge two neighbouring regions into one
    Merge(MergeRegions),
    /// Change a keyspace's zones, followers and automatic sharding
    Set(SetKeyspace),
    /// Show the splits, moves and merges that would even out the load, and any obstacles to them
    Advise {
        /// The keyspace to show advice for [default: all]
        #[arg(value_name = "NAME", default_value = "", hide_default_value = true)]
        name: String,
        /// Whether to keep printing changes.
        #[command(flatten)]
        watch: WatchArg,
    },
    /// Drop a keyspace and its regions. Their data stays in the storage
    Drop(DropKeyspace),
}

/// The arguments of `metactl keyspace create`.
#[derive(Args)]
#[command(group = ArgGroup::new("kind").required(true))]
pub struct CreateKeyspace {
    /// The keyspace's name: lowercase letters, digits and hyphens, starting with a letter
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Spread keys evenly over regions, by their hashes
    #[arg(long, group = "kind")]
    pub hash: bool,
    /// Keep keys sorted, so that neighbouring keys share a region
    #[arg(long, group = "kind")]
    pub range: bool,
    /// With --hash: the number of regions, at most 10000 [default: 16 for each datanode, or 2 if all use a bucket]
    #[arg(long, value_name = "N", conflicts_with = "range")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=MAX_REGIONS))]
    pub regions: Option<u32>,
    /// With --range: split points in ascending order. `--at g --at n` makes three regions: below g, from g
    /// to n, and from n on
    #[arg(long, value_name = "KEY", num_args = 1.., conflicts_with = "hash")]
    pub at: Vec<String>,
    /// Whether keys are literal text.
    #[command(flatten)]
    pub literal: TextArg,
    /// The new keyspace's sharding and placement settings.
    #[command(flatten)]
    pub settings: KeyspaceSettingsArgs,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
    /// Wait until each region is writable
    #[arg(long)]
    pub wait: bool,
    /// Skip the confirmation prompts
    #[arg(long)]
    pub yes: bool,
}

/// The arguments of `metactl keyspace locate`.
#[derive(Args)]
pub struct LocateKeys {
    /// The keyspace's name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Keys, as text or as 0x and hexadecimal digits [default: one key per line of standard input]
    #[arg(value_name = "KEY")]
    pub keys: Vec<String>,
    /// Whether keys are literal text.
    #[command(flatten)]
    pub literal: TextArg,
    /// Treat each KEY as a hash instead of a key. Examples are the range boundaries that `keyspace show`
    /// prints for a hash keyspace
    #[arg(long, conflicts_with = "text")]
    pub hash: bool,
}

/// Whether regions are split, moved and merged by load.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Debug)]
pub enum AutoMode {
    /// Split, move and merge regions automatically
    On,
    /// Only report the steps that would be taken
    Advise,
    /// Never split, move or merge regions by load
    Off,
}

/// The flags for a keyspace's load-based sharding and placement.
#[derive(Args, Debug)]
pub struct KeyspaceSettingsArgs {
    /// Whether regions are split, moved and merged by load. A new keyspace starts with `advise`
    #[arg(long, value_enum)]
    pub auto: Option<AutoMode>,
    /// How much this keyspace's load counts in automatic sharding, relative to other keyspaces: 1 to 10000. A
    /// new keyspace starts with 100
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=MAX_WEIGHT))]
    pub weight: Option<u32>,
    /// Split regions above this size, such as 10GiB. 0 means no limit
    #[arg(long, value_name = "SIZE", value_parser = value::parse_size)]
    pub max_bytes: Option<u64>,
    /// Place the keyspace's regions only in these zones. `any` allows all zones
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',')]
    pub zones: Option<Vec<String>>,
    /// Number of preloaded read-only copies of each region, on other datanodes: 0 to 4
    #[arg(long, value_name = "N", value_parser = followers_parser())]
    pub followers: Option<u32>,
}

/// The arguments of `metactl keyspace set`.
#[derive(Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["auto", "weight", "max_bytes", "zones", "followers"]))]
#[command(override_usage = "metactl keyspace set [OPTIONS] <NAME>")]
pub struct SetKeyspace {
    /// The keyspace's name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The keyspace settings to change.
    #[command(flatten)]
    pub settings: KeyspaceSettingsArgs,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
    /// Skip the confirmation prompt that appears if --zones names a zone without datanodes
    #[arg(long)]
    pub yes: bool,
}

/// The arguments of `metactl keyspace split`.
#[derive(Args)]
#[command(group = ArgGroup::new("where").required(true))]
pub struct SplitRegion {
    /// The keyspace's name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The first key of the new region. In a hash keyspace, give either a key or a hash. Write a hash as 0x
    /// and 16 hexadecimal digits
    #[arg(long, value_name = "KEY", group = "where")]
    pub at: Option<String>,
    /// Whether the key is literal text.
    #[command(flatten)]
    pub literal: TextArg,
    /// Split this region at the key that divides its load in half
    #[arg(long, value_name = "ID", group = "where")]
    #[arg(value_parser = metasrv_settings::value::region_id)]
    pub region: Option<u64>,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
    /// Wait until both regions are writable
    #[arg(long)]
    pub wait: bool,
}

/// The arguments of `metactl keyspace merge`.
#[derive(Args)]
pub struct MergeRegions {
    /// The keyspace's name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The first key of the region to remove, as in the column FROM of `keyspace show`. The preceding region
    /// takes over its keys
    #[arg(long, value_name = "KEY")]
    pub at: String,
    /// Whether the key is literal text.
    #[command(flatten)]
    pub literal: TextArg,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
    /// Wait until the merged region is writable
    #[arg(long)]
    pub wait: bool,
}

/// The arguments of `metactl keyspace drop`.
#[derive(Args)]
pub struct DropKeyspace {
    /// The keyspace's name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub yes: bool,
}
