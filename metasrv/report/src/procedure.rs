//! Rows for running procedures, drain plans, and the regions that they move or cannot move.

use metasrv_proto::admin::{DrainNodeResponse, PlannedMove, ProcedureView, StuckRegion};
use serde::Serialize;

use super::table::{Column, Format, Row, Visibility, render_pairs, render_table};
use super::text::{Timestamp, cell, format_count, format_estimate, unless_zero};

/// A running migration or drain.
#[derive(Serialize)]
pub struct ProcedureRow {
    /// Id of the procedure, which is a migration or a drain.
    procedure_id: u64,
    /// Either `migration` or `drain`.
    kind: String,
    /// The namespace of the datanode ids in the other fields, usually 0.
    cluster_id: u64,
    /// Id of the region being migrated. Null for a drain.
    region_id: Option<u64>,
    /// Id of the datanode from which regions move away.
    from_node_id: Option<u64>,
    /// Id of the target datanode. Null for a drain, or if no target is chosen yet.
    to_node_id: Option<u64>,
    /// The step that the procedure has reached.
    state: String,
    /// Time at which the procedure started.
    started_at: Timestamp,
    /// The reason why the procedure was started.
    reason: String,
    /// Id of the drain that started this migration. Null if no drain did.
    drain_id: Option<u64>,
    /// Number of regions that the drain has moved. Null for a migration.
    done: Option<u64>,
    /// Number of regions that the drain still has to move. Null for a migration.
    left: Option<u64>,
    /// Number of regions that the drain is moving now. Null for a migration.
    in_flight: Option<u64>,
    /// Estimated time to completion. Null if unknown.
    eta_ms: Option<u64>,
    /// Regions that the procedure cannot move at present.
    pub stuck: Vec<StuckRow>,
    /// Error of the last failed step. Null if no step failed.
    last_error: Option<String>,
}

impl Row for ProcedureRow {
    const EMPTY_MESSAGE: &'static str = "no procedures are running";
    const COLUMNS: &'static [Column<ProcedureRow>] = &[
        Column {
            title: "PROCEDURE",
            visibility: Visibility::Always,
            cell: |row, _| row.procedure_id.to_string(),
        },
        Column { title: "KIND", visibility: Visibility::Always, cell: |row, _| cell(&row.kind) },
        Column { title: "CLUSTER", visibility: Visibility::Wide, cell: |row, _| row.cluster_id.to_string() },
        Column {
            title: "REGION",
            visibility: Visibility::Always,
            cell: |row, _| format_count(row.region_id),
        },
        Column {
            title: "FROM",
            visibility: Visibility::Always,
            cell: |row, _| format_count(row.from_node_id),
        },
        Column { title: "TO", visibility: Visibility::Always, cell: |row, _| format_count(row.to_node_id) },
        Column { title: "STATE", visibility: Visibility::Always, cell: |row, _| cell(&row.state) },
        Column { title: "LEFT", visibility: Visibility::Always, cell: |row, _| format_count(row.left) },
        Column {
            title: "TIME LEFT",
            visibility: Visibility::Always,
            cell: |row, _| row.eta_ms.map_or_else(|| "-".to_owned(), format_estimate),
        },
        Column { title: "STARTED", visibility: Visibility::Always, cell: |row, now| row.started_at.age(now) },
        Column { title: "DONE", visibility: Visibility::Wide, cell: |row, _| format_count(row.done) },
        Column { title: "MOVING", visibility: Visibility::Wide, cell: |row, _| format_count(row.in_flight) },
        Column { title: "DRAIN", visibility: Visibility::Wide, cell: |row, _| format_count(row.drain_id) },
        Column { title: "REASON", visibility: Visibility::Wide, cell: |row, _| cell(&row.reason) },
        Column {
            title: "LAST ERROR",
            visibility: Visibility::Always,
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
            started_at: Timestamp(view.started_at_ms),
            reason: view.reason,
            drain_id: unless_zero(view.drain_id),
            done: drains.then_some(view.done),
            left: drains.then_some(view.left),
            in_flight: drains.then_some(view.in_flight),
            eta_ms: view.eta_ms,
            stuck: stuck_rows(view.stuck),
            last_error: Some(view.last_error).filter(|error| !error.is_empty()),
        }
    }
}

/// Describes a procedure's progress. The time estimate is rounded, so that the text does not change with
/// every poll.
pub fn describe_progress(view: &ProcedureView) -> String {
    if view.kind != "drain" {
        return match view.last_error.as_str() {
            "" => cell(&view.state),
            error => format!("{}; last error: {}", cell(&view.state), cell(error)),
        };
    }
    let all = metasrv_base::format::format_count(view.done.saturating_add(view.left), "region");
    if view.state == "replacing_followers" {
        return format!("{all} moved; the replacements for the datanode's followers are still loading");
    }
    let mut text = format!("{} of {all} moved, {} moving", view.done, view.in_flight);
    if let Some(eta) = view.eta_ms.filter(|_| view.left > 0) {
        text.push_str(&format!(", {} left", format_estimate(eta)));
    }
    if let Some(first) = view.stuck.first() {
        text.push_str(&format!(
            ", {} blocked (region {}: {})",
            view.stuck.len(),
            first.region_id,
            cell(&first.why)
        ));
    }
    text
}

/// The plan of a drain that was started, or that was requested as a dry run.
#[derive(Serialize)]
pub struct DrainPlan {
    /// Id of the datanode to drain.
    node_id: u64,
    /// The datanode's cluster id, which is a namespace for datanode ids and usually 0.
    cluster_id: u64,
    /// Id of the drain, as `metactl procedure list` shows it. Null for a dry run and for `plan drain`.
    procedure_id: Option<u64>,
    /// Estimated duration of the whole drain. Null if the leader has not yet measured how long a migration
    /// takes.
    eta_ms: Option<u64>,
    /// The planned moves: for each region, the datanode that the leader would choose for it now.
    moves: Vec<MoveRow>,
    /// Regions that cannot be moved.
    stuck: Vec<StuckRow>,
}

impl DrainPlan {
    /// Builds the plan for a datanode from the leader's response.
    pub fn from_response(cluster_id: u64, node_id: u64, answer: DrainNodeResponse) -> DrainPlan {
        DrainPlan {
            node_id,
            cluster_id,
            procedure_id: unless_zero(answer.procedure_id),
            eta_ms: answer.eta_ms,
            moves: move_rows(answer.moves),
            stuck: stuck_rows(answer.stuck),
        }
    }

    /// Renders the plan as human-readable text.
    pub fn render(&self, format: Format, now_ms: u64) -> String {
        let mut page = render_pairs(&[
            ("NODE", self.node_id.to_string()),
            ("PROCEDURE", format_count(self.procedure_id)),
            ("REGIONS THAT MOVE", self.moves.len().to_string()),
            ("REGIONS THAT STAY", self.stuck.len().to_string()),
            (
                "TAKES",
                self.eta_ms.map_or_else(
                    || "not known until the first migration has finished".to_owned(),
                    format_estimate,
                ),
            ),
        ]);
        // List the moves for a dry run. For a started drain, progress matters more, so only `wide` lists
        // them.
        if !self.moves.is_empty() && (self.procedure_id.is_none() || format == Format::Wide) {
            page.push('\n');
            page.push_str(&render_table(&self.moves, format, now_ms));
        }
        if !self.stuck.is_empty() {
            page.push('\n');
            page.push_str(&render_table(&self.stuck, format, now_ms));
        }
        page
    }
}

/// A planned or started move of a region between two datanodes.
#[derive(Serialize)]
pub struct MoveRow {
    /// Id of the region that moves.
    region_id: u64,
    /// Id of the datanode that the region leaves.
    from_node_id: u64,
    /// Id of the target datanode.
    to_node_id: u64,
}

impl Row for MoveRow {
    const COLUMNS: &'static [Column<MoveRow>] = &[
        Column {
            title: "REGION",
            visibility: Visibility::Always,
            cell: |moved, _| moved.region_id.to_string(),
        },
        Column {
            title: "FROM",
            visibility: Visibility::Always,
            cell: |moved, _| moved.from_node_id.to_string(),
        },
        Column { title: "TO", visibility: Visibility::Always, cell: |moved, _| moved.to_node_id.to_string() },
    ];
}

/// A region that cannot be moved.
#[derive(Serialize, Clone)]
pub struct StuckRow {
    /// Id of the region that cannot be moved.
    pub region_id: u64,
    /// The reason why the region cannot be moved.
    pub why: String,
}

impl Row for StuckRow {
    const COLUMNS: &'static [Column<StuckRow>] = &[
        Column {
            title: "REGION",
            visibility: Visibility::Always,
            cell: |stuck, _| stuck.region_id.to_string(),
        },
        Column { title: "WHY IT STAYS", visibility: Visibility::Always, cell: |stuck, _| cell(&stuck.why) },
    ];
}

/// Converts planned moves to rows.
pub fn move_rows(moves: Vec<PlannedMove>) -> Vec<MoveRow> {
    let row = |PlannedMove { region_id, from_node, to_node }| MoveRow {
        region_id,
        from_node_id: from_node,
        to_node_id: to_node,
    };
    moves.into_iter().map(row).collect()
}

/// Converts regions that cannot be moved to rows.
pub fn stuck_rows(stuck: Vec<StuckRegion>) -> Vec<StuckRow> {
    stuck.into_iter().map(|StuckRegion { region_id, why }| StuckRow { region_id, why }).collect()
}
