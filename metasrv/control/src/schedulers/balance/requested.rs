//! Runs the planner once for an operator: `metactl rebalance` starts its moves, and `metactl balance show` lists
//! them. Both use the latest reported loads, because the smoothed ones belong to the periodic scheduler.

use metasrv_core::balance::{Move, Options};
use metasrv_core::id::ClusterId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{BalanceMove, GetBalanceResponse, PlannedMove};

use super::members::Members;
use super::survey::Survey;
use super::{MAX_LISTED_MOVES, explain, moves};
use crate::schedulers::scheduler::{ClusterView, Plan, Scheduler};

/// Maximum number of moves of one `rebalance` call.
const MAX_REQUESTED_MOVES: usize = 10;

/// Deviation from a datanode's share, in percent, from which `rebalance` moves regions. The fullest and the
/// emptiest datanode then end within 10 % of each other.
const REQUESTED_TOLERANCE_PERCENT: u32 = 5;

/// The plan of one `rebalance` call.
pub struct RequestedBalance {
    cluster: ClusterId,
    reason: String,
    /// The moves of the plan. A proposal's token is its index here.
    moves: Vec<Move>,
}

impl RequestedBalance {
    /// Creates a plan whose migrations give `reason` in the history.
    pub fn new(cluster: ClusterId, reason: String) -> RequestedBalance {
        RequestedBalance { cluster, reason, moves: Vec::new() }
    }

    /// Returns the move that the proposal with this token makes.
    pub fn planned_move(&self, token: u64) -> Option<PlannedMove> {
        let planned = self.moves.get(usize::try_from(token).ok()?)?;
        Some(PlannedMove { region_id: planned.region.0, from_node: planned.from.0, to_node: planned.to.0 })
    }
}

impl Scheduler for RequestedBalance {
    fn name(&self) -> &'static str {
        "rebalance"
    }

    fn next_run(&self) -> BootTime {
        BootTime::MAX
    }

    fn plan(&mut self, view: &ClusterView, now: BootTime) -> Plan {
        let members = Members::collect(view, self.cluster, true, now);
        let survey = Survey::collect(view, self.cluster, |_| false);
        let mut options = Options::default();
        (options.max_moves, options.tolerance_percent) = (MAX_REQUESTED_MOVES, REQUESTED_TOLERANCE_PERCENT);
        options.is_requested = true;
        let plan = survey.plan(&members, false, &options);
        let left_out = explain::left_out(&plan, &survey, &members, true, now);
        self.moves = plan.moves;
        let propose =
            |(token, planned)| moves::proposal(view, self.cluster, planned, token, self.reason.clone());
        Plan { proposals: (0..).zip(&self.moves).filter_map(propose).collect(), left_out, ..Plan::default() }
    }
}

/// Adds the next automatic moves of a cluster to `setting`, with the reasons why there are not more.
pub fn preview(
    view: &ClusterView,
    id: ClusterId,
    setting: GetBalanceResponse,
    now: BootTime,
) -> GetBalanceResponse {
    let members = Members::collect(view, id, false, now);
    let survey = Survey::collect(view, id, |_| false);
    let running = view.clusters.get(&id).map_or(0, |cluster| cluster.running_migrations);
    let mut options = Options::default();
    options.max_moves = MAX_LISTED_MOVES;
    let plan = survey.plan(&members, false, &options);
    let describe = |planned: &Move| BalanceMove {
        region_id: planned.region.0,
        from_node: planned.from.0,
        to_node: planned.to.0,
        rule: planned.reason.rule().to_owned(),
        why: planned.to_string(),
    };
    GetBalanceResponse {
        paused: view.balance_pause(id, now).map(|pause| pause.describe(now)).unwrap_or_default(),
        moves: plan.moves.iter().map(describe).collect(),
        running: running as u64,
        left_out: explain::left_out(&plan, &survey, &members, false, now),
        ..setting
    }
}
