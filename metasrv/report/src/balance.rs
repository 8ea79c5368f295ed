//! The mode of automatic balancing and the planner's next moves, as `metactl balance` shows them.

use metasrv_base::format::format_count;
use metasrv_proto::admin::{BalanceMove, GetBalanceResponse};
use serde::Serialize;

use super::table::{Column, Format, Row, Visibility, render_pairs, render_table};
use super::text::{Timestamp, cell, non_empty};

/// Maximum number of moves that the leader lists. A plan of this length may have been cut off.
const MAX_LISTED_MOVES: usize = 100;

/// The mode of automatic balancing, and who set it. The JSON field names are stable.
#[derive(Serialize)]
pub struct BalanceSetting {
    /// The mode of automatic balancing: `on`, `advise` (warn about an uneven spread, but move nothing) or
    /// `off`. See docs/operate/load.md.
    mode: String,
    /// Whether the installation's default mode applies, because no operator has set one.
    is_default: bool,
    /// The operator who set the mode. Null for the default mode.
    actor: Option<String>,
    /// The `--reason` with which the mode was set. Null for the default mode.
    reason: Option<String>,
    /// Time at which the mode was set. Null for the default mode.
    since: Timestamp,
}

/// The setting, together with the planner's next moves in one cluster. The JSON field names are stable.
#[derive(Serialize)]
pub struct BalancePlan {
    #[serde(flatten)]
    setting: BalanceSetting,
    /// One sentence that states whether regions move and, if not, why.
    summary: String,
    /// The reason why balancing starts no move now. Null if it may start one.
    paused: Option<String>,
    /// Number of running migrations. The plan in `moves` assumes that these migrations will succeed.
    running: u64,
    /// The next planned moves, at most 100. If `mode` is `advise` or `off`, the list shows what balancing
    /// would do if it were on.
    moves: Vec<BalanceMoveRow>,
    /// The datanodes and regions that balancing ignores, each with the reason.
    left_out: Vec<String>,
}

/// One move that the planner wants.
#[derive(Serialize)]
struct BalanceMoveRow {
    /// Id of the region to move.
    region_id: u64,
    /// Id of the datanode that holds the region now.
    from_node_id: u64,
    /// Id of the target datanode.
    to_node_id: u64,
    /// The purpose of the move: `zones` (leave a zone that the keyspace does not allow), `capacity` (relieve
    /// a datanode that exceeds its region limit), `count` (even out the number of regions) or `load` (even
    /// out the load).
    rule: String,
    /// The reason for the move, with the numbers on which it is based.
    why: String,
}

impl Row for BalanceMoveRow {
    const COLUMNS: &'static [Column<BalanceMoveRow>] = &[
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column { title: "FROM", visibility: Visibility::Always, cell: |row, _| row.from_node_id.to_string() },
        Column { title: "TO", visibility: Visibility::Always, cell: |row, _| row.to_node_id.to_string() },
        Column { title: "RULE", visibility: Visibility::Always, cell: |row, _| cell(&row.rule) },
        Column { title: "WHY", visibility: Visibility::Always, cell: |row, _| cell(&row.why) },
    ];
}

impl From<BalanceMove> for BalanceMoveRow {
    fn from(planned: BalanceMove) -> BalanceMoveRow {
        let BalanceMove { region_id, from_node, to_node, rule, why } = planned;
        BalanceMoveRow { region_id, from_node_id: from_node, to_node_id: to_node, rule, why }
    }
}

impl From<&GetBalanceResponse> for BalanceSetting {
    fn from(response: &GetBalanceResponse) -> BalanceSetting {
        BalanceSetting {
            mode: response.mode.clone(),
            is_default: response.is_default,
            actor: non_empty(response.actor.clone()),
            reason: non_empty(response.reason.clone()),
            since: Timestamp(response.since_ms),
        }
    }
}

impl BalanceSetting {
    /// Renders the setting as human-readable text.
    pub fn render(&self) -> String {
        render_pairs(&self.lines())
    }

    fn lines(&self) -> Vec<(&'static str, String)> {
        let meaning = match self.mode.as_str() {
            "on" => "on: regions move automatically until the datanodes are even",
            "advise" => "advise: `metactl status` warns if the datanodes are uneven",
            "off" => "off: datanodes may stay uneven, without a warning",
            other => other,
        };
        let mut lines = vec![("BALANCING", cell(meaning))];
        if self.is_default {
            lines.push(("SET BY", "no operator: this is the installation's default".to_owned()));
        } else {
            let actor = cell(self.actor.as_deref().unwrap_or("an operator"));
            lines.push(("SET BY", format!("{actor}, at {}", self.since.format_local())));
            lines.extend(self.reason.as_deref().map(|reason| ("REASON", cell(reason))));
        }
        lines
    }
}

impl From<GetBalanceResponse> for BalancePlan {
    fn from(response: GetBalanceResponse) -> BalancePlan {
        BalancePlan {
            setting: BalanceSetting::from(&response),
            summary: summarize(&response),
            paused: non_empty(response.paused),
            running: response.running,
            moves: response.moves.into_iter().map(BalanceMoveRow::from).collect(),
            left_out: response.left_out,
        }
    }
}

impl BalancePlan {
    /// Renders the setting and the plan as human-readable text.
    pub fn render(&self, format: Format, now_ms: u64) -> String {
        let mut lines = self.setting.lines();
        lines.push(("PLAN", cell(&self.summary)));
        lines.extend(self.paused.as_deref().map(|why| ("PAUSED", cell(why))));
        lines.push(("RUNNING", format_count(self.running, "migration")));
        for (index, why) in self.left_out.iter().enumerate() {
            lines.push((if index == 0 { "LEFT OUT" } else { "" }, cell(why)));
        }
        let mut page = render_pairs(&lines);
        if !self.moves.is_empty() {
            page.push('\n');
            page.push_str(&render_table(&self.moves, format, now_ms));
        }
        page
    }
}

fn summarize(plan: &GetBalanceResponse) -> String {
    let at_least = if plan.moves.len() >= MAX_LISTED_MOVES { "at least " } else { "" };
    let regions = format!("{at_least}{}", format_count(plan.moves.len(), "region"));
    match (plan.moves.is_empty(), plan.paused.is_empty()) {
        (true, _) if plan.running > 0 => "no moves after the running migrations".to_owned(),
        (true, _) if !plan.left_out.is_empty() => {
            "no moves, but some datanodes or regions are left out".to_owned()
        }
        (true, true) => "no moves: the datanodes are even".to_owned(),
        (true, false) => "no moves".to_owned(),
        (false, _) if plan.mode != "on" => format!("{regions} would move after `metactl balance on`"),
        (false, true) => format!("{regions} will move"),
        (false, false) => format!("{regions} will move when the pause ends"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(mode: &str, moves: usize) -> GetBalanceResponse {
        let planned = BalanceMove {
            region_id: 7,
            from_node: 1,
            to_node: 3,
            rule: "count".to_owned(),
            why: "6 regions against 0".to_owned(),
        };
        GetBalanceResponse { mode: mode.to_owned(), moves: vec![planned; moves], ..Default::default() }
    }

    #[test]
    fn the_summary_states_whether_regions_move() {
        let paused = |plan| GetBalanceResponse { paused: "maintenance is on".to_owned(), ..plan };
        let left_out = vec!["datanode 3 names no storage".to_owned()];
        for (response, expected) in [
            (plan("on", 0), "no moves: the datanodes are even"),
            (paused(plan("on", 0)), "no moves"),
            (GetBalanceResponse { running: 2, ..plan("on", 0) }, "no moves after the running migrations"),
            (
                GetBalanceResponse { left_out, ..plan("on", 0) },
                "no moves, but some datanodes or regions are left out",
            ),
            (plan("on", 1), "1 region will move"),
            (plan("on", 100), "at least 100 regions will move"),
            (paused(plan("on", 2)), "2 regions will move when the pause ends"),
            (plan("advise", 2), "2 regions would move after `metactl balance on`"),
            (paused(plan("off", 2)), "2 regions would move after `metactl balance on`"),
        ] {
            assert_eq!(summarize(&response), expected);
        }
    }

    #[test]
    fn the_page_names_the_operator_the_pause_and_the_moves() {
        let response = GetBalanceResponse {
            actor: "ops1".to_owned(),
            reason: "new\nrack".to_owned(),
            paused: "maintenance is on".to_owned(),
            left_out: vec!["region 8 is pinned".to_owned()],
            ..plan("on", 1)
        };
        let page = BalancePlan::from(response).render(Format::Table, 0);
        for part in [
            "SET BY     ops1, at ",
            "REASON     new\\nrack\n",
            "PAUSED     maintenance is on\n",
            "LEFT OUT   region 8 is pinned\n",
            "7       1     3   count  6 regions against 0\n",
        ] {
            assert!(page.contains(part), "{part} is missing:\n{page}");
        }
        let default = BalanceSetting::from(&GetBalanceResponse { is_default: true, ..plan("advise", 0) });
        assert!(default.render().contains("the installation's default"));
    }
}
