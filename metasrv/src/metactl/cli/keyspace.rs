//! `metactl keyspace`: its commands, and how a key is written.

use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use super::{Watch, Why, value};

/// Regions that a keyspace may begin with: the leader's limit, said before anything is sent.
const MOST_REGIONS: i64 = 10_000;

/// The leader's limit, too.
const MOST_WEIGHT: i64 = 10_000;

/// A key as it is typed: as text, or as 0x and hexadecimal digits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Key(pub Vec<u8>);

impl std::str::FromStr for Key {
    type Err = String;

    fn from_str(text: &str) -> Result<Key, String> {
        metasrv_settings::value::key(text).map(Key)
    }
}

/// What to do with keyspaces.
#[derive(Subcommand)]
pub enum KeyspaceCommand {
    /// Create a keyspace, and the regions that have its keys
    Create(CreateKeyspace),
    /// List the keyspaces
    List(Watch),
    /// Show which region has which keys of a keyspace, and where it is
    Show {
        /// The keyspace's name
        #[arg(value_name = "NAME")]
        name: String,
        /// Once or more.
        #[command(flatten)]
        watch: Watch,
    },
    /// Say which region has a key, and where it is
    Locate {
        /// The keyspace's name
        #[arg(value_name = "NAME")]
        name: String,
        /// Keys, as text or as 0x and hexadecimal digits
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<Key>,
    },
    /// Split a region in two; its datanode goes on writing to both
    Split(SplitRegion),
    /// Merge two neighbouring regions into one
    Merge(MergeRegions),
    /// Change where regions of a keyspace may be, and how they are split, moved and merged by load
    Set(SetKeyspace),
    /// Say which regions are split, moved and merged next by load, or would be, and why not more
    Advise {
        /// One keyspace [default: all]
        #[arg(value_name = "NAME", default_value = "", hide_default_value = true)]
        name: String,
        /// Once or more.
        #[command(flatten)]
        watch: Watch,
    },
    /// Drop a keyspace and its regions; what they stored stays in the storage
    Drop(DropKeyspace),
}

/// Which keyspace to create.
#[derive(Args)]
#[command(group = ArgGroup::new("kind").required(true))]
pub struct CreateKeyspace {
    /// Its name: letters (a to z), digits and hyphens, a letter first
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Spread keys evenly over regions, by their hashes
    #[arg(long, group = "kind")]
    pub hash: bool,
    /// Keep keys in their order, so that neighbours are in one region
    #[arg(long, group = "kind")]
    pub range: bool,
    /// With --hash: how many regions [default: 16 for each datanode]
    #[arg(long, value_name = "N", conflicts_with = "range")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=MOST_REGIONS))]
    pub regions: Option<u32>,
    /// With --range: the first key of each region but the first, in their order
    #[arg(long, value_name = "KEY", num_args = 1.., conflicts_with = "hash")]
    pub at: Vec<Key>,
    /// By load.
    #[command(flatten)]
    pub settings: Settings,
    /// For the record.
    #[command(flatten)]
    pub why: Why,
    /// Wait until each region is writable
    #[arg(long)]
    pub wait: bool,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
}

/// Whether regions are split, moved and merged by load.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Debug)]
pub enum Auto {
    /// They are
    On,
    /// It is only said what would be done
    Advise,
    /// They are not
    Off,
}

/// How regions are split, moved and merged by load.
#[derive(Args, Debug)]
pub struct Settings {
    /// Whether regions are split, moved and merged by load
    #[arg(long, value_enum)]
    pub auto: Option<Auto>,
    /// What a unit of load counts, where 100 is usual
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=MOST_WEIGHT))]
    pub weight: Option<u32>,
    /// Split regions that are larger, such as 10GiB; 0: none
    #[arg(long, value_name = "SIZE", value_parser = value::bytes)]
    pub max_bytes: Option<u64>,
    /// Give its regions only to datanodes of these zones; any: of all
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',')]
    pub zones: Option<Vec<String>>,
}

/// What to change.
#[derive(Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["auto", "weight", "max_bytes", "zones"]))]
pub struct SetKeyspace {
    /// The keyspace's name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The changes.
    #[command(flatten)]
    pub settings: Settings,
    /// For the record.
    #[command(flatten)]
    pub why: Why,
    /// Do not ask about a zone that no datanode has
    #[arg(long)]
    pub yes: bool,
}

/// Where to split.
#[derive(Args)]
#[command(group = ArgGroup::new("where").required(true))]
pub struct SplitRegion {
    /// The keyspace's name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The first key of the new region; in a hash keyspace, 0x and sixteen digits of a hash
    #[arg(long, value_name = "KEY", group = "where")]
    pub at: Option<Key>,
    /// Split this region where that halves its load
    #[arg(long, value_name = "ID", group = "where")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub region: Option<u64>,
    /// For the record.
    #[command(flatten)]
    pub why: Why,
    /// Wait until both regions are writable
    #[arg(long)]
    pub wait: bool,
}

/// What to merge.
#[derive(Args)]
pub struct MergeRegions {
    /// The keyspace's name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The first key of the region that ends: the one before it gets its keys
    #[arg(long, value_name = "KEY")]
    pub at: Key,
    /// For the record.
    #[command(flatten)]
    pub why: Why,
    /// Wait until the region is writable
    #[arg(long)]
    pub wait: bool,
}

/// Which keyspace to drop.
#[derive(Args)]
pub struct DropKeyspace {
    /// Its name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// For the record.
    #[command(flatten)]
    pub why: Why,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_text_or_hexadecimal_digits() {
        let key = |text: &str| text.parse::<Key>().map(|key| key.0);
        assert_eq!(key("user-17"), Ok(b"user-17".to_vec()));
        assert_eq!(key("0x00Ff"), Ok(vec![0, 255]));
        assert_eq!(key(""), Ok(Vec::new()));
        for wrong in ["0x", "0x1", "0xzz", "0x+1", "0xää"] {
            assert!(key(wrong).is_err(), "{wrong}");
        }
    }
}
