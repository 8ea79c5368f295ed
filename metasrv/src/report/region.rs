//! A region in a list, and the explanation of where it is.

use metasrv_proto::admin::{ExplainRegionResponse, FollowerView, PlacementOpinion, Region};
use serde::Serialize;

use super::event::EventRow;
use super::table::{Column, Format, Row, Shown, facts, table};
use super::text::{Moment, cell, count, unless_zero, yes_or_no};
use super::verdict::{self, CauseRow};

/// A region. The order of the fields is the order in JSON.
#[derive(Serialize)]
pub struct RegionRow {
    region_id: u64,
    cluster_id: u64,
    node_id: u64,
    node_addr: String,
    epoch: u64,
    /// Null: a follower does not know.
    writable: Option<bool>,
    state: String,
    created_at: Moment,
    reason: String,
    /// Label of the group that it belongs to. Empty: none.
    group: String,
    /// Id of the storage that its data is in. Empty: not known, or it has none yet.
    storage: String,
    /// Why its node could not open it, or gave it up. Empty: nothing failed.
    failure: String,
    /// Where the follower stands that says so. Null: the leader does.
    revision: Option<u64>,
    as_of_ms_ago: Option<u64>,
    /// Null: a follower does not know.
    writer: Option<String>,
}

impl Row for RegionRow {
    const NONE: &'static str = "no regions";
    const COLUMNS: &'static [Column<RegionRow>] = &[
        Column { title: "REGION", shown: Shown::Always, cell: |region, _| region.region_id.to_string() },
        Column { title: "CLUSTER", shown: Shown::Wide, cell: |region, _| region.cluster_id.to_string() },
        Column { title: "NODE", shown: Shown::Always, cell: |region, _| region.node_id.to_string() },
        Column { title: "NODE ADDR", shown: Shown::Wide, cell: |region, _| cell(&region.node_addr) },
        Column { title: "EPOCH", shown: Shown::Always, cell: |region, _| region.epoch.to_string() },
        Column { title: "WRITABLE", shown: Shown::Always, cell: |region, _| yes_or_no(region.writable) },
        Column {
            title: "WRITER",
            shown: Shown::Always,
            cell: |region, _| cell(region.writer.as_deref().unwrap_or_default()),
        },
        Column { title: "STATE", shown: Shown::Always, cell: |region, _| cell(&region.state) },
        Column { title: "GROUP", shown: Shown::Always, cell: |region, _| cell(&region.group) },
        Column { title: "CREATED", shown: Shown::Always, cell: |region, now| region.created_at.age(now) },
        Column { title: "REASON", shown: Shown::Wide, cell: |region, _| cell(&region.reason) },
        Column { title: "STORAGE", shown: Shown::Wide, cell: |region, _| cell(&region.storage) },
        Column { title: "FAILURE", shown: Shown::Wide, cell: |region, _| cell(&region.failure) },
    ];
}

impl RegionRow {
    /// As the leader says it, or as this follower does.
    pub fn of(region: Region, follower: Option<FollowerView>) -> RegionRow {
        RegionRow {
            region_id: region.region_id,
            cluster_id: region.cluster_id,
            node_id: region.node_id,
            node_addr: region.node_addr,
            epoch: region.epoch,
            writable: follower.is_none().then_some(region.writable),
            state: region.state,
            created_at: Moment(region.created_at_ms),
            reason: region.reason,
            group: region.group,
            storage: region.storage,
            failure: region.failure,
            writer: Some(region.writer).filter(|writer| !writer.is_empty()),
            revision: follower.map(|view| view.revision),
            as_of_ms_ago: follower.map(|view| view.as_of_ms_ago),
        }
    }
}

/// All that is said of it.
#[derive(Serialize)]
pub struct Explanation {
    region_id: u64,
    cluster_id: u64,
    node_id: u64,
    epoch: u64,
    group: String,
    /// alive, suspect or lost.
    node_health: String,
    verdict: String,
    /// Null: none is at work on it.
    procedure_id: Option<u64>,
    /// Every node that it could be on, the best first.
    placement: Vec<OpinionRow>,
    /// The last events that name it, the latest first.
    events: Vec<EventRow>,
    /// As in `region list`.
    writer: String,
    /// Why it has no writer, the first cause first.
    causes: Vec<CauseRow>,
}

/// What placement thinks of one node.
#[derive(Serialize)]
pub struct OpinionRow {
    node_id: u64,
    /// holds, best, beaten or excluded.
    outcome: String,
    why: String,
    regions: u64,
}

impl Row for OpinionRow {
    const COLUMNS: &'static [Column<OpinionRow>] = &[
        Column { title: "NODE", shown: Shown::Always, cell: |row, _| row.node_id.to_string() },
        Column { title: "REGIONS", shown: Shown::Always, cell: |row, _| row.regions.to_string() },
        Column {
            title: "PLACEMENT",
            shown: Shown::Always,
            cell: |row, _| match row.outcome.as_str() {
                "best" => "first choice".to_owned(),
                "beaten" => "later choice".to_owned(),
                other => cell(other),
            },
        },
        Column { title: "WHY", shown: Shown::Always, cell: |row, _| cell(&row.why) },
    ];
}

impl From<PlacementOpinion> for OpinionRow {
    fn from(opinion: PlacementOpinion) -> OpinionRow {
        let PlacementOpinion { node_id, outcome, why, regions } = opinion;
        OpinionRow { node_id, outcome, why, regions }
    }
}

impl From<ExplainRegionResponse> for Explanation {
    fn from(answer: ExplainRegionResponse) -> Explanation {
        Explanation {
            region_id: answer.region_id,
            cluster_id: answer.cluster_id,
            node_id: answer.node_id,
            epoch: answer.epoch,
            group: answer.group,
            node_health: answer.node_health,
            verdict: answer.verdict,
            procedure_id: unless_zero(answer.procedure_id),
            placement: answer.placement.into_iter().map(OpinionRow::from).collect(),
            events: answer.events.into_iter().map(EventRow::from).collect(),
            writer: answer.writer,
            causes: verdict::rows(answer.causes),
        }
    }
}

impl Explanation {
    /// For people.
    pub fn page(&self, format: Format, now_ms: u64) -> String {
        let mut lines = verdict::lines(&self.causes);
        lines.extend([
            ("REGION", self.region_id.to_string()),
            ("NODE", format!("{}, {}", self.node_id, cell(&self.node_health))),
            ("EPOCH", self.epoch.to_string()),
            ("GROUP", cell(&self.group)),
            ("PROCEDURE", count(self.procedure_id)),
            ("WRITER", cell(&self.writer)),
            ("WHY HERE", cell(&self.verdict)),
        ]);
        let mut page = facts(&lines);
        if !self.placement.is_empty() {
            page.push('\n');
            page.push_str(&table(&self.placement, format, now_ms));
        }
        if !self.events.is_empty() {
            page.push('\n');
            page.push_str(&table(&self.events, format, now_ms));
        }
        page
    }
}
