//! The row for a region, and the explanation of a region's placement.

use metasrv_proto::admin::{ExplainRegionResponse, FollowerView, KeyRange, PlacementOpinion, Region};
use metasrv_proto::key_text::format_bound;
use metasrv_settings::shell::quote;
use serde::Serialize;

use super::advice::render_causes;
use super::event::EventRow;
use super::follower::Followers;
use super::node::name_cell;
use super::table::{Column, Format, Row, Visibility, render_pairs, render_table};
use super::text::{Timestamp, cell, format_count, unless_zero, yes_or_no};
use super::verdict::{self, CauseRow};

/// One row of `metactl region list`. JSON fields appear in this order.
#[derive(Serialize)]
pub struct RegionRow {
    /// Id of the region.
    region_id: u64,
    /// The namespace of `node_id`, usually 0. The two fields together identify the region's datanode.
    cluster_id: u64,
    /// Id of the datanode that holds the region.
    node_id: u64,
    /// Address of the datanode that holds the region.
    node_addr: String,
    /// The region's epoch, which increases whenever the region gets a new writer.
    epoch: u64,
    /// Whether the region's datanode has a valid lease and still sends heartbeats. Null if a standby served
    /// the list.
    writable: Option<bool>,
    /// State of the region's lease: `unreported` (the datanode was not told to open the region yet),
    /// `opening`, `leased`, `expired`, `silent` (the lease is valid, but heartbeats have stopped),
    /// `without_data` (the datanode's storage is not the one that holds the region's data), or `unknown` (a
    /// standby served the list).
    state: String,
    /// Time at which the region was created.
    created_at: Timestamp,
    /// The `--reason` with which the region was created.
    reason: String,
    /// The region's group, a label for related regions that metasrv spreads over zones and hosts. Empty if
    /// the region has none.
    group: String,
    /// Id of the storage that holds the region's data. Empty if no datanode has reported it.
    storage: String,
    /// The error that the datanode reported when it could not open the region, or could no longer write to
    /// the region. Empty if nothing failed.
    failure: String,
    /// If a standby served the list, the revision of its copy of the metadata. Null if the leader served the
    /// list.
    revision: Option<u64>,
    /// If a standby served the list, the age of its copy of the metadata. Null if the leader served the list.
    as_of_ms_ago: Option<u64>,
    /// State of the region's writer: `confirmed`, `unconfirmed`, `in_doubt`, `opening`, `moving` or `none`.
    /// Null if a standby served the list. See docs/runbook.md.
    writer: Option<String>,
    /// Whether an operator chose the region's datanode with `--on` or `--to`. When automatic balancing evens
    /// out the number of regions per datanode, it skips pinned regions.
    pinned: bool,
    #[serde(flatten)]
    followers: Followers,
    #[serde(flatten)]
    bounds: KeyBounds,
    /// The region's reads per second. Null if its datanode is silent or has not reported them.
    reads_per_second: Option<u64>,
    /// The region's writes per second. Null if its datanode is silent or has not reported them.
    writes_per_second: Option<u64>,
    /// The keyspace and host of the region's sidecar, as in `rooms@web-1`. Absent for other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    node_name: Option<String>,
}

/// The keyspace and the key range of a region. Rows include these JSON fields.
#[derive(Serialize)]
pub struct KeyBounds {
    /// Name of the region's keyspace. Null if the region is not in a keyspace.
    keyspace: Option<String>,
    /// The region's first key, or its first hash in a hash keyspace. Null for a region whose range has no
    /// lower limit.
    start: Option<String>,
    /// The first key or hash of the next region. Null for a region whose range has no upper limit.
    end: Option<String>,
}

impl KeyBounds {
    /// Extracts the fields from a listed region.
    pub fn from_region(region: &Region) -> KeyBounds {
        let Some(range) = &region.range else { return KeyBounds { keyspace: None, start: None, end: None } };
        let bound = |bound: &[u8]| (!bound.is_empty()).then(|| format_bound(bound, range.hashed));
        KeyBounds { keyspace: Some(region.group.clone()), start: bound(&range.start), end: bound(&range.end) }
    }

    /// Returns the keyspace's name, or an empty string outside keyspaces.
    pub fn keyspace_cell(&self) -> String {
        self.keyspace.as_deref().map(cell).unwrap_or_default()
    }

    /// Returns the lower bound, `-` if there is none, or an empty string outside keyspaces.
    pub fn start_cell(&self) -> String {
        self.bound_cell(self.start.as_deref())
    }

    /// Returns the upper bound, `-` if there is none, or an empty string outside keyspaces.
    pub fn end_cell(&self) -> String {
        self.bound_cell(self.end.as_deref())
    }

    fn bound_cell(&self, bound: Option<&str>) -> String {
        self.keyspace.as_ref().map(|_| cell(bound.unwrap_or_default())).unwrap_or_default()
    }
}

/// Describes a key range in words, such as `keys from g to n` or `hashes below 0x8000000000000000`. The upper
/// bound is exclusive.
pub fn format_range(range: &KeyRange) -> String {
    let noun = if range.hashed { "hashes" } else { "keys" };
    let [start, end] = [&range.start, &range.end].map(|bound| quote(&format_bound(bound, range.hashed)));
    match (range.start.is_empty(), range.end.is_empty()) {
        (true, true) => "all keys".to_owned(),
        (true, false) => format!("{noun} below {end}"),
        (false, true) => format!("{noun} from {start} on"),
        (false, false) => format!("{noun} from {start} to {end}"),
    }
}

impl Row for RegionRow {
    const EMPTY_MESSAGE: &'static str = "no regions";
    const COLUMNS: &'static [Column<RegionRow>] = &[
        Column {
            title: "REGION",
            visibility: Visibility::Always,
            cell: |region, _| region.region_id.to_string(),
        },
        Column {
            title: "CLUSTER",
            visibility: Visibility::Wide,
            cell: |region, _| region.cluster_id.to_string(),
        },
        Column {
            title: "NODE",
            visibility: Visibility::Always,
            cell: |region, _| region.node_id.to_string(),
        },
        Column {
            title: "NODE ADDR",
            visibility: Visibility::Wide,
            cell: |region, _| cell(&region.node_addr),
        },
        Column { title: "EPOCH", visibility: Visibility::Always, cell: |region, _| region.epoch.to_string() },
        Column {
            title: "WRITABLE",
            visibility: Visibility::Always,
            cell: |region, _| yes_or_no(region.writable),
        },
        Column {
            title: "WRITER",
            visibility: Visibility::Always,
            cell: |region, _| cell(region.writer.as_deref().unwrap_or_default()),
        },
        Column { title: "GROUP", visibility: Visibility::Always, cell: |region, _| cell(&region.group) },
        Column { title: "FROM", visibility: Visibility::IfSet, cell: |region, _| region.bounds.start_cell() },
        Column { title: "TO", visibility: Visibility::IfSet, cell: |region, _| region.bounds.end_cell() },
        Column { title: "STATE", visibility: Visibility::Always, cell: |region, _| cell(&region.state) },
        Column {
            title: "FOLLOWERS",
            visibility: Visibility::IfSet,
            cell: |region, _| region.followers.describe(),
        },
        Column {
            title: "PINNED",
            visibility: Visibility::Always,
            cell: |region, _| yes_or_no(Some(region.pinned)),
        },
        Column {
            title: "CREATED",
            visibility: Visibility::Always,
            cell: |region, now| region.created_at.age(now),
        },
        Column {
            title: "READS/S",
            visibility: Visibility::WideIfSet,
            cell: |region, _| format_rate(region.reads_per_second),
        },
        Column {
            title: "WRITES/S",
            visibility: Visibility::WideIfSet,
            cell: |region, _| format_rate(region.writes_per_second),
        },
        Column { title: "REASON", visibility: Visibility::Wide, cell: |region, _| cell(&region.reason) },
        Column { title: "STORAGE", visibility: Visibility::Wide, cell: |region, _| cell(&region.storage) },
        Column { title: "FAILURE", visibility: Visibility::Wide, cell: |region, _| cell(&region.failure) },
        Column {
            title: "FOLLOWER ERRORS",
            visibility: Visibility::WideIfSet,
            cell: |region, _| region.followers.describe_errors(),
        },
        Column {
            title: "SIDECAR",
            visibility: Visibility::IfSet,
            cell: |row, _| name_cell(&row.node_name, row.node_id),
        },
    ];
}

impl RegionRow {
    /// Builds a row from a listed region. `follower` is set if a standby served the list.
    pub fn from_region(region: Region, follower: Option<FollowerView>) -> RegionRow {
        RegionRow {
            bounds: KeyBounds::from_region(&region),
            reads_per_second: region.reads_per_second,
            writes_per_second: region.writes_per_second,
            region_id: region.region_id,
            cluster_id: region.cluster_id,
            node_id: region.node_id,
            node_addr: region.node_addr,
            node_name: Some(region.node_name).filter(|name| !name.is_empty()),
            epoch: region.epoch,
            writable: follower.is_none().then_some(region.writable),
            state: region.state,
            created_at: Timestamp(region.created_at_ms),
            reason: region.reason,
            group: region.group,
            storage: region.storage,
            failure: region.failure,
            pinned: region.pinned,
            followers: Followers::new(region.wanted_followers, region.followers),
            writer: Some(region.writer).filter(|writer| !writer.is_empty()),
            revision: follower.map(|view| view.revision),
            as_of_ms_ago: follower.map(|view| view.as_of_ms_ago),
        }
    }
}

/// A region in `metactl region list --no-writer`. The table has few columns, so that both bounds of a hash range
/// fit in 80 characters.
#[derive(Serialize)]
#[serde(transparent)]
pub struct UnwritableRow(pub RegionRow);

impl Row for UnwritableRow {
    const EMPTY_MESSAGE: &'static str = RegionRow::EMPTY_MESSAGE;
    const COLUMNS: &'static [Column<UnwritableRow>] = &[
        Column {
            title: "REGION",
            visibility: Visibility::Always,
            cell: |row, _| row.0.region_id.to_string(),
        },
        Column {
            title: "KEYSPACE",
            visibility: Visibility::IfSet,
            cell: |row, _| row.0.bounds.keyspace_cell(),
        },
        Column { title: "FROM", visibility: Visibility::IfSet, cell: |row, _| row.0.bounds.start_cell() },
        Column { title: "TO", visibility: Visibility::IfSet, cell: |row, _| row.0.bounds.end_cell() },
        Column { title: "NODE", visibility: Visibility::Always, cell: |row, _| row.0.node_id.to_string() },
        Column {
            title: "WRITER",
            visibility: Visibility::Always,
            cell: |row, _| cell(row.0.writer.as_deref().unwrap_or_default()),
        },
    ];
}

fn format_rate(per_second: Option<u64>) -> String {
    per_second.map(|rate| rate.to_string()).unwrap_or_default()
}

/// The output of `metactl why region`: a region's state, placement candidates and recent events.
#[derive(Serialize)]
pub struct RegionExplanation {
    /// Id of the region.
    region_id: u64,
    /// The namespace of `node_id`, usually 0. The two fields together identify the region's datanode.
    cluster_id: u64,
    /// Id of the datanode that holds the region.
    node_id: u64,
    /// The region's epoch, which increases whenever the region gets a new writer.
    epoch: u64,
    /// The region's group, a label for related regions that metasrv spreads over zones and hosts. Empty if
    /// the region has none.
    group: String,
    /// Health of the region's datanode: `alive`, `suspect` or `lost`.
    node_health: String,
    /// One sentence that explains why the region stays on its datanode, or what it waits for.
    verdict: String,
    /// Id of the migration that is running on the region. Null if there is none.
    procedure_id: Option<u64>,
    /// Every datanode that the leader considered as a place for the region, best first.
    placement: Vec<PlacementRow>,
    /// The most recent events about the region, newest first.
    events: Vec<EventRow>,
    /// State of the region's writer, as in `metactl region list`.
    writer: String,
    /// The reasons why the region has no writer, with the primary reason first.
    causes: Vec<CauseRow>,
    /// Whether an operator pinned the region to its datanode, as in `metactl region list`.
    pinned: bool,
    #[serde(flatten)]
    followers: Followers,
}

/// The placement algorithm's rating of one datanode for a region.
#[derive(Serialize)]
pub struct PlacementRow {
    /// Id of the datanode.
    node_id: u64,
    /// How the leader rates this datanode for the region: `holds` (has the region now), `best` (would get the
    /// region if it moved), `beaten` (another datanode is better) or `excluded` (cannot take the region).
    outcome: String,
    /// The placement rule that decided the outcome, in words.
    why: String,
    /// Number of regions that the datanode holds.
    regions: u64,
}

impl Row for PlacementRow {
    const COLUMNS: &'static [Column<PlacementRow>] = &[
        Column { title: "NODE", visibility: Visibility::Always, cell: |row, _| row.node_id.to_string() },
        Column { title: "REGIONS", visibility: Visibility::Always, cell: |row, _| row.regions.to_string() },
        Column {
            title: "PLACEMENT",
            visibility: Visibility::Always,
            cell: |row, _| match row.outcome.as_str() {
                "best" => "first choice".to_owned(),
                "beaten" => "later choice".to_owned(),
                other => cell(other),
            },
        },
        Column { title: "WHY", visibility: Visibility::Always, cell: |row, _| cell(&row.why) },
    ];
}

impl From<PlacementOpinion> for PlacementRow {
    fn from(opinion: PlacementOpinion) -> PlacementRow {
        let PlacementOpinion { node_id, outcome, why, regions } = opinion;
        PlacementRow { node_id, outcome, why, regions }
    }
}

impl From<ExplainRegionResponse> for RegionExplanation {
    fn from(answer: ExplainRegionResponse) -> RegionExplanation {
        RegionExplanation {
            region_id: answer.region_id,
            cluster_id: answer.cluster_id,
            node_id: answer.node_id,
            epoch: answer.epoch,
            group: answer.group,
            node_health: answer.node_health,
            verdict: answer.verdict,
            procedure_id: unless_zero(answer.procedure_id),
            placement: answer.placement.into_iter().map(PlacementRow::from).collect(),
            events: answer.events.into_iter().map(EventRow::from).collect(),
            writer: answer.writer,
            causes: verdict::cause_rows(answer.causes),
            pinned: answer.pinned,
            followers: Followers::new(answer.wanted_followers, answer.followers),
        }
    }
}

impl RegionExplanation {
    /// Renders the explanation as human-readable text.
    pub fn render(&self, format: Format, now_ms: u64) -> String {
        let pinned = match self.pinned {
            true => format!("yes, until `metactl region unpin {}`", self.region_id),
            false => "no".to_owned(),
        };
        let mut lines = vec![
            ("REGION", self.region_id.to_string()),
            ("NODE", format!("{}, {}", self.node_id, cell(&self.node_health))),
            ("EPOCH", self.epoch.to_string()),
            ("GROUP", cell(&self.group)),
            ("PINNED", pinned),
            ("PROCEDURE", format_count(self.procedure_id)),
            ("WRITER", cell(&self.writer)),
            ("WHY HERE", cell(&self.verdict)),
        ];
        let followers =
            [("FOLLOWERS", self.followers.describe()), ("FOLLOWER ERRORS", self.followers.describe_errors())];
        lines.extend(followers.into_iter().filter(|(_, text)| !text.is_empty()));
        let mut page = render_pairs(&lines);
        if !self.placement.is_empty() {
            page.push('\n');
            page.push_str(&render_table(&self.placement, format, now_ms));
        }
        if !self.events.is_empty() {
            page.push('\n');
            page.push_str(&render_table(&self.events, format, now_ms));
        }
        if !self.causes.is_empty() {
            page.push('\n');
            page.push_str(&render_causes(&self.causes));
        }
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_described_with_bounds_that_can_be_typed() {
        for (start, end, hashed, expected) in [
            ("", "", true, "all keys"),
            ("", "g", false, "keys below g"),
            ("g", "new york", false, "keys from g to 'new york'"),
            ("customer", "", true, "hashes from 0x637573746f6d6572 on"),
        ] {
            let range = KeyRange { start: start.into(), end: end.into(), hashed, keyspace_id: 1 };
            assert_eq!(format_range(&range), expected);
        }
    }
}
