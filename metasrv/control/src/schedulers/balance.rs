//! The scheduler that looks after the fleet: it starts the moves of [`metasrv_core::balance`], and the splits
//! and merges of [`super::load`].
//!
//! It plans once per round, when a datanode's delay ends, and when one of its moves ends. It uses at most half of
//! the limits on migrations, which leaves room for drains and operators. It stores nothing but its migrations.

mod explain;
mod members;
mod moves;
mod requested;
mod survey;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_core::balance::{self, MoveReason, Obstacle, Options, Progress};
use metasrv_core::id::ClusterId;
use metasrv_core::placement::Candidate;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::Advice;

pub use members::Members;
pub use moves::MoveTracker;
pub use requested::{RequestedBalance, preview};

use super::load::LoadSharding;
use super::scheduler::{ClusterView, Plan, ProposalOutcome, Scheduler};
use crate::context::settings::BalanceMode;
use metasrv_leader::{KnownKeyspace, Leader};
use survey::Survey;

/// Maximum number of moves in a plan that is only shown or counted.
const MAX_LISTED_MOVES: usize = 100;

/// Minimum interval between plans, per region. A plan then takes at most a few percent of one core.
const INTERVAL_PER_REGION: Duration = Duration::from_micros(2);

/// Minimum interval between plans in a small fleet.
const MIN_INTERVAL: Duration = Duration::from_millis(10);

/// Interval at which warnings are checked and raised again, so that they neither expire nor outlast their cause.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// The state of automatic balancing in one term.
pub struct BalanceScheduler {
    next_run: BootTime,
    /// The earliest time of the next plan, whatever happens before.
    earliest_run: BootTime,
    /// Whether the last plan saw the mode `on`.
    was_on: bool,
    clusters: BTreeMap<ClusterId, ClusterBalance>,
    moves: MoveTracker,
    sharding: LoadSharding,
    /// The text of each raised condition, by kind and subject.
    warnings: BTreeMap<(Kind, String), String>,
    warn_at: BootTime,
}

/// The result of the last plan by count in one cluster.
#[derive(Default)]
struct ClusterBalance {
    progress: Progress,
    /// Number of wanted moves that were not started.
    pending: usize,
    warning: Option<(Kind, String)>,
    /// The inputs of the last plan, if it started nothing. While they are unchanged, no region is walked.
    settled: Option<PlanInputs>,
}

/// Everything that a plan by count depends on, in a form that takes no walk over the regions.
#[derive(PartialEq)]
struct PlanInputs {
    mode: BalanceMode,
    candidates: Vec<Candidate>,
    members: members::Summary,
    keyspaces: Arc<BTreeMap<u64, KnownKeyspace>>,
    capacity_version: u64,
}

impl BalanceScheduler {
    /// Creates the scheduler of a term that starts at `now`.
    pub fn new(round: Duration, now: BootTime) -> BalanceScheduler {
        BalanceScheduler {
            next_run: now,
            earliest_run: now,
            was_on: false,
            clusters: BTreeMap::new(),
            moves: MoveTracker::default(),
            sharding: LoadSharding::new(round, now),
            warnings: BTreeMap::new(),
            warn_at: now,
        }
    }

    /// Plans the moves by zones, capacity and count in one cluster, and proposes those that fit the limits.
    fn plan_cluster(
        &mut self,
        view: &ClusterView,
        id: ClusterId,
        members: &mut Members,
        plan: &mut Plan,
        now: BootTime,
    ) {
        let Some(cluster) = view.clusters.get(&id) else { return };
        let is_on = view.balance_mode == BalanceMode::On;
        let state = self.clusters.entry(id).or_default();
        if view.balance_mode == BalanceMode::Off || (is_on && view.balance_pause(id, now).is_some()) {
            (state.pending, state.warning, state.settled) = (0, None, None);
            return;
        }
        // No datanode takes part at the start of a term, so the plan would be empty.
        if !members.by_node.values().any(|member| member.takes_part) {
            *state = ClusterBalance::default();
            return;
        }
        let inputs = PlanInputs {
            mode: view.balance_mode,
            candidates: cluster.candidates.clone(),
            members: members.summary(),
            keyspaces: Arc::clone(&view.keyspaces),
            capacity_version: view.capacity_version,
        };
        if state.settled.as_ref() == Some(&inputs) {
            return;
        }
        let survey = Survey::collect(view, id, |region| self.moves.is_backing_off(region, now));
        let mut options = Options::default();
        (options.by_load, options.max_moves, options.progress) =
            (false, MAX_LISTED_MOVES, state.progress.clone());
        let wanted = survey.plan(members, false, &options);
        let mut started = Vec::new();
        if is_on && !wanted.moves.is_empty() {
            options.max_moves = members.max_moves;
            started = survey.plan(members, true, &options).moves;
            started.iter().for_each(|planned| members.start_move(planned.from, planned.to));
            // Moves by load come last, because these moves change the loads.
            members.max_moves = 0;
        }
        plan.proposals.extend(started.iter().filter_map(|planned| self.moves.propose(view, id, planned)));
        let is_settled = (!is_on || wanted.moves.is_empty()) && !survey.has_fixed_regions();
        *state = ClusterBalance {
            pending: wanted.moves.len().saturating_sub(started.len()),
            warning: warning(&wanted, is_on, &survey),
            progress: if is_on { wanted.progress } else { Progress::default() },
            settled: is_settled.then_some(inputs),
        };
    }

    /// Raises the current warnings, and clears those that have ended.
    fn report(&mut self, leader: &Leader, now: BootTime) {
        let of_cluster = |(id, state): (&ClusterId, &ClusterBalance)| {
            let (kind, what) = state.warning.clone()?;
            Some(((kind, format!("cluster {id}")), what))
        };
        let warnings: BTreeMap<_, _> = self.clusters.iter().filter_map(of_cluster).collect();
        for (kind, subject) in self.warnings.keys().filter(|raised| !warnings.contains_key(raised)) {
            leader.metrics().found.clear(*kind, subject);
        }
        for ((kind, subject), what) in &warnings {
            leader.metrics().found.raise(*kind, subject, what, now);
        }
        leader.metrics().set_pending_moves_gauge(self.clusters.values().map(|state| state.pending).sum());
        (self.warnings, self.warn_at) = (warnings, now + WARNING_INTERVAL);
    }
}

impl Scheduler for BalanceScheduler {
    fn name(&self) -> &'static str {
        "balance"
    }

    fn next_run(&self) -> BootTime {
        self.next_run.max(self.earliest_run)
    }

    fn plan(&mut self, view: &ClusterView, now: BootTime) -> Plan {
        let mut plan = Plan::default();
        let mut members: BTreeMap<ClusterId, Members> =
            view.clusters.keys().map(|id| (*id, Members::collect(view, *id, false, now))).collect();
        self.clusters.retain(|id, _| members.contains_key(id));
        for (id, members) in &mut members {
            self.plan_cluster(view, *id, members, &mut plan, now);
        }
        self.sharding.plan(view, &members, &mut self.moves, &mut plan, now);
        let has_warning = self.clusters.values().any(|state| state.warning.is_some());
        let events = members.values().map(|members| members.next_ready_at);
        let events = events.chain([view.warm_up_end(), self.moves.next_retry(now)]);
        let events = events.chain(has_warning.then_some(now + WARNING_INTERVAL));
        self.next_run = events.filter(|at| *at > now).fold(self.sharding.next_round(), BootTime::min);
        let interval = INTERVAL_PER_REGION.saturating_mul(u32::try_from(view.regions()).unwrap_or(u32::MAX));
        let interval = view.leader.nodes().walk_interval(interval.max(MIN_INTERVAL));
        self.earliest_run = (now + interval).min(self.sharding.next_round());
        (self.was_on, self.warn_at) = (view.balance_mode == BalanceMode::On, now);
        plan
    }

    fn observe(&mut self, leader: &Leader, outcomes: &[ProposalOutcome], now: BootTime) {
        self.sharding.observe(leader, outcomes, now);
        let has_move_ended = self.moves.observe(leader, outcomes, now);
        if has_move_ended || self.was_on != leader.nodes().is_balanced() {
            self.next_run = now;
        }
        if now >= self.warn_at {
            self.report(leader, now);
        }
    }

    fn advise(&self, id: u64, keyspace: &KnownKeyspace, now: BootTime) -> Vec<Advice> {
        self.sharding.advise(id, keyspace, now)
    }
}

/// Returns the warning for a fleet that stays uneven: the planner only advises, or the spread of groups blocks it.
fn warning(plan: &balance::Plan, is_on: bool, survey: &Survey<'_>) -> Option<(Kind, String)> {
    if !is_on {
        // Regions outside their zones have their own condition.
        let first = plan.moves.iter().find(|planned| planned.reason != MoveReason::Zones)?;
        return Some((
            Kind::FleetUneven,
            format!("{first}. Balancing is in advise mode, and moves no region"),
        ));
    }
    let blocked = plan.shortfalls.iter().find(|shortfall| shortfall.obstacles.contains(&Obstacle::Spread))?;
    plan.moves.is_empty().then(|| (Kind::BalanceBlocked, explain::shortfall(blocked, survey)))
}
