//! Procedures at work, plans of drains, and the regions that they move or leave.

use metasrv_proto::admin::{DrainNodeResponse, PlannedMove, ProcedureView, StuckRegion};
use serde::Serialize;

use super::table::{Column, Format, Row, Shown, facts, table};
use super::text::{Moment, cell, count, estimate, unless_zero};

/// A procedure at work.
#[derive(Serialize)]
pub struct ProcedureRow {
    procedure_id: u64,
    /// migration or drain.
    kind: String,
    cluster_id: u64,
    /// Null: a drain.
    region_id: Option<u64>,
    from_node_id: Option<u64>,
    /// Null: a drain, or not chosen yet.
    to_node_id: Option<u64>,
    state: String,
    started_at: Moment,
    reason: String,
    /// The drain that began it. Null: none.
    drain_id: Option<u64>,
    /// Regions that left, are left, and are on their way. Null: a migration.
    done: Option<u64>,
    left: Option<u64>,
    in_flight: Option<u64>,
    /// Null: not known.
    eta_ms: Option<u64>,
    /// Regions that wait.
    pub stuck: Vec<StuckRow>,
    /// The last step that failed. Null: none.
    last_error: Option<String>,
}

impl Row for ProcedureRow {
    const NONE: &'static str = "no procedures";
    const COLUMNS: &'static [Column<ProcedureRow>] = &[
        Column { title: "PROCEDURE", shown: Shown::Always, cell: |row, _| row.procedure_id.to_string() },
        Column { title: "KIND", shown: Shown::Always, cell: |row, _| cell(&row.kind) },
        Column { title: "CLUSTER", shown: Shown::Wide, cell: |row, _| row.cluster_id.to_string() },
        Column { title: "REGION", shown: Shown::Always, cell: |row, _| count(row.region_id) },
        Column { title: "FROM", shown: Shown::Always, cell: |row, _| count(row.from_node_id) },
        Column { title: "TO", shown: Shown::Always, cell: |row, _| count(row.to_node_id) },
        Column { title: "STATE", shown: Shown::Always, cell: |row, _| cell(&row.state) },
        Column { title: "LEFT", shown: Shown::Always, cell: |row, _| count(row.left) },
        Column {
            title: "TAKES",
            shown: Shown::Always,
            cell: |row, _| row.eta_ms.map_or_else(|| "-".to_owned(), estimate),
        },
        Column { title: "STARTED", shown: Shown::Always, cell: |row, now| row.started_at.age(now) },
        Column { title: "DONE", shown: Shown::Wide, cell: |row, _| count(row.done) },
        Column { title: "ON THEIR WAY", shown: Shown::Wide, cell: |row, _| count(row.in_flight) },
        Column { title: "OF DRAIN", shown: Shown::Wide, cell: |row, _| count(row.drain_id) },
        Column { title: "REASON", shown: Shown::Wide, cell: |row, _| cell(&row.reason) },
        Column {
            title: "LAST ERROR",
            shown: Shown::Always,
            cell: |row, _| cell(row.last_error.as_deref().unwrap_or_default()),
        },
    ];
}

impl From<ProcedureView> for ProcedureRow {
    fn from(view: ProcedureView) -> ProcedureRow {
        let drains = view.kind == "drain";
        ProcedureRow {
            procedure_id: view.id,
            kind: view.kind,
            cluster_id: view.cluster_id,
            region_id: unless_zero(view.region_id),
            from_node_id: unless_zero(view.from_node),
            to_node_id: unless_zero(view.to_node),
            state: view.state,
            started_at: Moment(view.started_at_ms),
            reason: view.reason,
            drain_id: unless_zero(view.drain_id),
            done: drains.then_some(view.done),
            left: drains.then_some(view.left),
            in_flight: drains.then_some(view.in_flight),
            eta_ms: view.eta_ms,
            stuck: stuck(view.stuck),
            last_error: Some(view.last_error).filter(|error| !error.is_empty()),
        }
    }
}

/// How far it is, in words. An estimate changes in steps, so that it is not said anew at every look.
pub fn progress(view: &ProcedureView) -> String {
    if view.kind != "drain" {
        return match view.last_error.as_str() {
            "" => cell(&view.state),
            error => format!("{}; last error: {}", cell(&view.state), cell(error)),
        };
    }
    let all = view.done.saturating_add(view.left);
    let mut text = format!("{} of {all} regions have left, {} are on their way", view.done, view.in_flight);
    if let Some(eta) = view.eta_ms.filter(|_| view.left > 0) {
        text.push_str(&format!(", {} to go", estimate(eta)));
    }
    if let Some(first) = view.stuck.first() {
        text.push_str(&format!(
            "; {} wait, region {}: {}",
            view.stuck.len(),
            first.region_id,
            cell(&first.why)
        ));
    }
    text
}

/// A drain that was begun, or is only planned.
#[derive(Serialize)]
pub struct DrainPlan {
    node_id: u64,
    cluster_id: u64,
    /// Null: it is only planned.
    procedure_id: Option<u64>,
    /// How long all of it takes. Null: nothing was measured yet.
    eta_ms: Option<u64>,
    /// Where each region would go now.
    moves: Vec<MoveRow>,
    /// Regions that would stay.
    stuck: Vec<StuckRow>,
}

impl DrainPlan {
    /// Of this datanode.
    pub fn of(cluster_id: u64, node_id: u64, answer: DrainNodeResponse) -> DrainPlan {
        DrainPlan {
            node_id,
            cluster_id,
            procedure_id: unless_zero(answer.procedure_id),
            eta_ms: answer.eta_ms,
            moves: moves(answer.moves),
            stuck: stuck(answer.stuck),
        }
    }

    /// For people.
    pub fn page(&self, format: Format, now_ms: u64) -> String {
        let mut page = facts(&[
            ("NODE", self.node_id.to_string()),
            ("PROCEDURE", count(self.procedure_id)),
            ("REGIONS THAT MOVE", self.moves.len().to_string()),
            ("REGIONS THAT STAY", self.stuck.len().to_string()),
            ("TAKES", self.eta_ms.map_or_else(|| "not known: nothing was moved yet".to_owned(), estimate)),
        ]);
        // Who has begun a drain wants to see its progress, and who plans one its moves.
        if !self.moves.is_empty() && (self.procedure_id.is_none() || format == Format::Wide) {
            page.push('\n');
            page.push_str(&table(&self.moves, format, now_ms));
        }
        if !self.stuck.is_empty() {
            page.push('\n');
            page.push_str(&table(&self.stuck, format, now_ms));
        }
        page
    }
}

/// A region that moves, or would move.
#[derive(Serialize)]
pub struct MoveRow {
    region_id: u64,
    from_node_id: u64,
    to_node_id: u64,
}

impl Row for MoveRow {
    const COLUMNS: &'static [Column<MoveRow>] = &[
        Column { title: "REGION", shown: Shown::Always, cell: |moved, _| moved.region_id.to_string() },
        Column { title: "FROM", shown: Shown::Always, cell: |moved, _| moved.from_node_id.to_string() },
        Column { title: "TO", shown: Shown::Always, cell: |moved, _| moved.to_node_id.to_string() },
    ];
}

/// A region that stays where it is.
#[derive(Serialize, Clone)]
pub struct StuckRow {
    /// Which.
    pub region_id: u64,
    /// Why, in words.
    pub why: String,
}

impl Row for StuckRow {
    const COLUMNS: &'static [Column<StuckRow>] = &[
        Column { title: "REGION", shown: Shown::Always, cell: |stuck, _| stuck.region_id.to_string() },
        Column { title: "WHY IT STAYS", shown: Shown::Always, cell: |stuck, _| cell(&stuck.why) },
    ];
}

/// Moves as rows.
pub fn moves(moves: Vec<PlannedMove>) -> Vec<MoveRow> {
    let row = |PlannedMove { region_id, from_node, to_node }| MoveRow {
        region_id,
        from_node_id: from_node,
        to_node_id: to_node,
    };
    moves.into_iter().map(row).collect()
}

/// Regions that stay as rows.
pub fn stuck(stuck: Vec<StuckRegion>) -> Vec<StuckRow> {
    stuck.into_iter().map(|StuckRegion { region_id, why }| StuckRow { region_id, why }).collect()
}
