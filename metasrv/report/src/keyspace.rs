//! Rows for keyspaces, their key ranges, and the advice of load-based sharding.

use metasrv_base::format::sharding_mode_name;
use metasrv_proto::admin::{Advice, Keyspace, Region, Route};
use metasrv_proto::key_text::format_bound;
use serde::Serialize;

use super::follower::Followers;
use super::table::{Column, Row, Visibility, render_pairs, row_details};
use super::text::{Timestamp, cell, format_count, format_size, non_empty, unless_zero, yes_or_no};

/// One row of `metactl keyspace list`. JSON fields appear in this order.
#[derive(Serialize)]
pub struct KeyspaceRow {
    /// Name of the keyspace.
    name: String,
    /// How keys are divided among regions: `hash` or `range`.
    kind: &'static str,
    /// Number of regions in the keyspace.
    regions: u64,
    /// False while the keyspace is being created or dropped.
    complete: bool,
    /// Time at which the keyspace was created.
    created_at: Timestamp,
    /// The `--reason` with which the keyspace was created.
    reason: String,
    /// Whether regions are split, moved and merged automatically by load: `on`, `advise` (the steps are only
    /// recommended) or `off`.
    auto: Option<&'static str>,
    /// How much the keyspace's load counts in automatic sharding, relative to other keyspaces. The default is
    /// 100.
    weight: Option<u32>,
    /// Size above which a region is split. 0 means no limit.
    max_bytes: Option<u64>,
    /// Zones in which the keyspace's regions may be placed. Empty means any zone.
    zones: Vec<String>,
    /// Number of followers that each region should have.
    wanted_followers: Option<u32>,
}

impl Row for KeyspaceRow {
    const EMPTY_MESSAGE: &'static str =
        "no keyspaces. To create one, run `metactl keyspace create orders --hash`";
    const COLUMNS: &'static [Column<KeyspaceRow>] = &[
        Column { title: "NAME", visibility: Visibility::Always, cell: |row, _| cell(&row.name) },
        Column { title: "KIND", visibility: Visibility::Always, cell: |row, _| row.kind.to_owned() },
        Column { title: "REGIONS", visibility: Visibility::Always, cell: |row, _| row.regions.to_string() },
        Column {
            title: "COMPLETE",
            visibility: Visibility::Always,
            cell: |row, _| yes_or_no(Some(row.complete)),
        },
        Column {
            title: "AUTO",
            visibility: Visibility::Always,
            cell: |row, _| row.auto.unwrap_or("-").to_owned(),
        },
        Column {
            title: "WEIGHT",
            visibility: Visibility::Wide,
            cell: |row, _| format_count(row.weight.map(u64::from)),
        },
        Column {
            title: "MAX BYTES",
            visibility: Visibility::Wide,
            cell: |row, _| row.max_bytes.map_or_else(|| "-".to_owned(), format_size),
        },
        Column {
            title: "ZONES",
            visibility: Visibility::Wide,
            cell: |row, _| if row.zones.is_empty() { "any".to_owned() } else { cell(&row.zones.join(",")) },
        },
        Column {
            title: "FOLLOWERS",
            visibility: Visibility::IfSet,
            cell: |row, _| row.wanted_followers.filter(|n| *n > 0).map(|n| n.to_string()).unwrap_or_default(),
        },
        Column { title: "CREATED", visibility: Visibility::Always, cell: |row, now| row.created_at.age(now) },
        Column { title: "REASON", visibility: Visibility::Wide, cell: |row, _| cell(&row.reason) },
    ];
}

impl KeyspaceRow {
    /// Renders the keyspace's name and all its settings, one per line.
    pub fn render_settings(&self, now_ms: u64) -> String {
        let mut lines = row_details(self, now_ms);
        lines.retain(|(title, _)| ["NAME", "AUTO", "WEIGHT", "MAX BYTES", "ZONES"].contains(title));
        lines.push(("FOLLOWERS", format_count(self.wanted_followers.map(u64::from))));
        render_pairs(&lines)
    }
}

impl From<Keyspace> for KeyspaceRow {
    fn from(keyspace: Keyspace) -> KeyspaceRow {
        KeyspaceRow {
            name: keyspace.name,
            kind: if keyspace.hashed { "hash" } else { "range" },
            regions: keyspace.regions,
            complete: !keyspace.incomplete,
            created_at: Timestamp(keyspace.created_at_ms),
            reason: keyspace.reason,
            auto: keyspace.settings.as_ref().map(|settings| sharding_mode_name(settings.auto())),
            weight: keyspace.settings.as_ref().map(|settings| settings.weight),
            max_bytes: keyspace.settings.as_ref().map(|settings| settings.max_bytes),
            wanted_followers: keyspace.settings.as_ref().map(|settings| settings.followers),
            zones: keyspace.settings.unwrap_or_default().zones,
        }
    }
}

/// The key range of a region, and the datanode that holds the region.
#[derive(Serialize)]
pub struct RangeRow {
    /// The region's first key, or its first hash in a hash keyspace. Null for a region whose range has no
    /// lower limit.
    start: Option<String>,
    /// The first key or hash of the next region. Null for a region whose range has no upper limit.
    end: Option<String>,
    /// Id of the region.
    region_id: u64,
    /// Id of the datanode that holds the region.
    node_id: u64,
    /// Address of the datanode that holds the region.
    node_addr: String,
    /// The region's epoch, which increases whenever the region gets a new writer.
    epoch: u64,
    /// The region's reads and writes per second. Null if no leader reported them.
    load: Option<u64>,
    /// The region's size. Null if no leader reported it.
    bytes: Option<u64>,
    #[serde(flatten)]
    followers: Followers,
    /// Whether the region can be written.
    #[serde(flatten)]
    pub writer: WriterState,
    /// The region's most requested key, reported only for the 10 busiest regions. Null if no key gets a large
    /// share of the requests, or if the key is too long to report in full.
    pub hot_key: Option<String>,
}

impl Row for RangeRow {
    const COLUMNS: &'static [Column<RangeRow>] = &[
        Column {
            title: "FROM",
            visibility: Visibility::Always,
            cell: |row, _| cell(row.start.as_deref().unwrap_or_default()),
        },
        Column {
            title: "TO",
            visibility: Visibility::Always,
            cell: |row, _| cell(row.end.as_deref().unwrap_or_default()),
        },
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column { title: "NODE", visibility: Visibility::Always, cell: |row, _| row.node_id.to_string() },
        Column { title: "WRITER", visibility: Visibility::Always, cell: |row, _| row.writer.describe() },
        Column { title: "LOAD", visibility: Visibility::Always, cell: |row, _| format_count(row.load) },
        Column { title: "BYTES", visibility: Visibility::Always, cell: |row, _| format_count(row.bytes) },
        Column { title: "NODE ADDR", visibility: Visibility::Always, cell: |row, _| cell(&row.node_addr) },
        Column { title: "EPOCH", visibility: Visibility::Always, cell: |row, _| row.epoch.to_string() },
        Column { title: "FOLLOWERS", visibility: Visibility::IfSet, cell: |row, _| row.followers.describe() },
    ];
}

impl RangeRow {
    /// Builds a row from a route, with load, size, writer and the followers' states taken from `regions`. `regions`
    /// must be sorted by id.
    pub fn with_load(route: Route, regions: &[Region]) -> RangeRow {
        let Some(region) = find_region(regions, route.region_id) else { return RangeRow::from(route) };
        let writer = WriterState::from(region);
        let followers = Followers::new(region.wanted_followers, region.followers.clone());
        RangeRow { load: region.load, bytes: region.bytes, followers, writer, ..RangeRow::from(route) }
    }
}

impl From<Route> for RangeRow {
    fn from(route: Route) -> RangeRow {
        let followers = Followers::from_route(&route);
        let range = route.range.unwrap_or_default();
        let known = |key: Vec<u8>| (!key.is_empty()).then(|| format_bound(&key, range.hashed));
        RangeRow {
            start: known(range.start),
            end: known(range.end),
            region_id: route.region_id,
            node_id: route.node_id,
            node_addr: route.node_addr,
            epoch: route.epoch,
            load: None,
            bytes: None,
            followers,
            writer: WriterState::default(),
            hot_key: None,
        }
    }
}

/// Returns the region with this id from `regions`, which must be sorted by id.
pub fn find_region(regions: &[Region], id: u64) -> Option<&Region> {
    regions.get(regions.binary_search_by_key(&id, |region| region.region_id).ok()?)
}

/// The state of a region's writer, as the leader reports it. Both fields are null without a leader.
#[derive(Serialize, Default)]
pub struct WriterState {
    /// State of the region's writer, as in `metactl region list`. Null if there is no leader.
    writer: Option<String>,
    /// Whether the region accepts writes. Null without a leader.
    writable: Option<bool>,
}

impl From<&Region> for WriterState {
    fn from(region: &Region) -> WriterState {
        WriterState { writer: non_empty(region.writer.clone()), writable: Some(region.writable) }
    }
}

impl WriterState {
    /// Returns the text of the column `WRITER`.
    pub fn describe(&self) -> String {
        cell(self.name())
    }

    /// Returns whether the region has no writer, or one that may have failed. A region that is being opened or
    /// moved does not count.
    pub fn is_down(&self) -> bool {
        matches!(self.name(), "none" | "in_doubt")
    }

    fn name(&self) -> &str {
        match (self.writer.as_deref(), self.writable) {
            (Some(writer), _) => writer,
            (None, Some(true)) => "confirmed",
            (None, Some(false)) => "none",
            (None, None) => "unknown",
        }
    }
}

/// One item of sharding advice: a planned or suggested step, a region that is left alone, or the reason why
/// sharding is paused.
#[derive(Serialize)]
pub struct AdviceRow {
    /// Name of the keyspace.
    keyspace: String,
    /// Either a recommended step or a note. The steps are `split`, `move` and `merge`. The notes are
    /// `stands_still` (automatic sharding is waiting, for the reason in `why`), `left_alone` (the leader
    /// plans no step for a busy region), `hot_key` (one key gets a large share of a region's requests) and
    /// `failed` (the leader tried a step without success).
    action: String,
    /// Id of the region that the step or note concerns, if any. For `merge`, the region that remains after
    /// the merge.
    region_id: Option<u64>,
    /// For `merge`, the id of the region that is removed.
    merged_region_id: Option<u64>,
    /// For `move`, the id of the target datanode.
    to_node_id: Option<u64>,
    /// The load that the step or note concerns, in reads and writes per second, scaled by the keyspace's
    /// `--weight`.
    load: Option<u64>,
    /// Whether the leader takes this step automatically, because the keyspace has `--auto on`.
    taken: bool,
    /// The reason for the step or note, with the numbers on which it is based.
    why: String,
}

impl Row for AdviceRow {
    const EMPTY_MESSAGE: &'static str = "no splits, moves or merges are planned";
    const COLUMNS: &'static [Column<AdviceRow>] = &[
        Column { title: "KEYSPACE", visibility: Visibility::Always, cell: |row, _| cell(&row.keyspace) },
        Column {
            title: "ACTION",
            visibility: Visibility::Always,
            cell: |row, _| match row.action.as_str() {
                "stands_still" => "waiting".to_owned(),
                "left_alone" => "unchanged".to_owned(),
                action => cell(&action.replace('_', " ")),
            },
        },
        Column {
            title: "REGION",
            visibility: Visibility::Always,
            cell: |row, _| format_count(row.region_id),
        },
        Column {
            title: "MERGED",
            visibility: Visibility::Wide,
            cell: |row, _| format_count(row.merged_region_id),
        },
        Column { title: "TO", visibility: Visibility::Always, cell: |row, _| format_count(row.to_node_id) },
        Column { title: "LOAD", visibility: Visibility::Always, cell: |row, _| format_count(row.load) },
        Column {
            title: "AUTOMATIC",
            visibility: Visibility::Always,
            cell: |row, _| yes_or_no(Some(row.taken)),
        },
        Column { title: "WHY", visibility: Visibility::Always, cell: |row, _| cell(&row.why) },
    ];
}

impl From<Advice> for AdviceRow {
    fn from(advice: Advice) -> AdviceRow {
        AdviceRow {
            keyspace: advice.keyspace,
            action: advice.action,
            region_id: unless_zero(advice.region_id),
            merged_region_id: unless_zero(advice.merged_region_id),
            to_node_id: unless_zero(advice.to_node),
            load: unless_zero(advice.load),
            taken: advice.is_taken,
            why: advice.why,
        }
    }
}
