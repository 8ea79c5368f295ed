//! The [`Scheduler`] trait, with the view that a scheduler reads and the proposals that it returns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::id::{ClusterId, Epoch, NodeId, RegionId};
use metasrv_core::placement::Candidate;
use metasrv_core::pool::PoolKey;
use metasrv_core::procedure::{Kind, Limits, ProcedureId};
use metasrv_core::sharding::{ROUND, SchedulingPause, WARM_UP_PERIOD};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::Advice;

use crate::context::followers::Preload;
use crate::context::settings::BalanceMode;
use crate::context::{Context, SplitHint, view};
use crate::procedures::Action;
use metasrv_leader::{BalanceTiming, KnownKeyspace, Leader};

/// A policy that proposes procedures. Its rules belong in the core.
pub trait Scheduler: Send {
    /// Returns the name for log lines.
    fn name(&self) -> &'static str;

    /// Returns the time of the next plan. [`BootTime::MAX`] for a scheduler that runs only on request.
    fn next_run(&self) -> BootTime;

    /// Proposes actions. Does no I/O. A periodic plan runs on a background task, so it may walk all regions.
    fn plan(&mut self, view: &ClusterView, now: BootTime) -> Plan;

    /// Receives the outcomes of earlier proposals. Called on every tick between plans, so it must be cheap.
    fn observe(&mut self, _leader: &Leader, _outcomes: &[ProposalOutcome], _now: BootTime) {}

    /// Explains what the scheduler does with a keyspace, and why it does no more.
    fn advise(&self, _id: u64, _keyspace: &KnownKeyspace, _now: BootTime) -> Vec<Advice> {
        Vec::new()
    }
}

/// The input of a plan: a copy of the control loop's state, and the leader for reading regions and their
/// load.
pub struct ClusterView {
    pub leader: Arc<Leader>,
    /// The complete keyspaces, by id.
    pub keyspaces: Arc<BTreeMap<u64, KnownKeyspace>>,
    pub clusters: BTreeMap<ClusterId, ClusterState>,
    /// The regions that a procedure or a failover has claimed, and those that the quarantine suspects.
    pub claimed: BTreeSet<RegionId>,
    /// Replies to queries for split keys since the scheduler's last plan.
    pub split_hints: Vec<SplitHint>,
    pub balance_mode: BalanceMode,
    pub timing: BalanceTiming,
    /// The limits on concurrent procedures.
    pub limits: Limits,
    /// A number that changes whenever refused work may have become possible.
    pub capacity_version: u64,
    /// When the term's control loop was created.
    started_at: BootTime,
}

/// The part of a [`ClusterView`] for one cluster.
pub struct ClusterState {
    /// The datanodes, with their scheduling state and the regions on their way.
    pub candidates: Vec<Candidate>,
    /// The reason why this cluster should get no proposals now. Only a drain does not make the runner skip them.
    pub pause: Option<SchedulingPause>,
    /// The pools that should get no proposals now, while others of the cluster may.
    pub paused_pools: BTreeMap<PoolKey, SchedulingPause>,
    /// The target of each region that is on its way to another datanode.
    pub transfers: BTreeMap<RegionId, NodeId>,
    /// Number of running migrations of each datanode that has any, as source or target.
    pub migrations: BTreeMap<NodeId, usize>,
    /// Number of running migrations in the cluster.
    pub running_migrations: usize,
}

impl ClusterState {
    /// Counts a move whose target is still loading as a running migration.
    fn add_preload(&mut self, region: RegionId, preload: &Preload) {
        if self.transfers.contains_key(&region) {
            return;
        }
        self.transfers.insert(region, preload.to);
        self.running_migrations += 1;
        for node in [preload.from.id, preload.to] {
            *self.migrations.entry(node).or_default() += 1;
            let Ok(index) = self.candidates.binary_search_by_key(&node, |it| it.node) else { continue };
            let candidate = &mut self.candidates[index];
            *(if node == preload.to { &mut candidate.incoming } else { &mut candidate.outgoing }) += 1;
        }
    }
}

impl ClusterView {
    /// Copies the state that a plan needs.
    pub(crate) fn capture(cx: &Context, split_hints: Vec<SplitHint>, now: BootTime) -> ClusterView {
        let ids: BTreeSet<ClusterId> = cx.leader.nodes().iter().map(|entry| entry.key().cluster).collect();
        let state = |id| {
            let (candidates, running) = (view::candidates(cx, id, now), cx.claims.running(id));
            let migrations = candidates.iter().filter_map(|it| Some((it.node, running?.load(it.node))));
            let mut paused_pools = view::paused_pools(cx, id, now);
            let storages: BTreeSet<&str> = paused_pools.keys().map(PoolKey::storage).collect();
            let are_all_paused = candidates.iter().all(|it| storages.contains(&*it.storage));
            let of_all_pools =
                are_all_paused.then(|| std::mem::take(&mut paused_pools).into_values().next()).flatten();
            let drain = cx.claims.has_drain(id).then_some(SchedulingPause::Drain);
            let mut state = ClusterState {
                pause: view::common_pause(cx, now).or(of_all_pools).or(drain),
                paused_pools,
                transfers: cx.claims.transfers(id).map(|transfer| (transfer.region, transfer.to)).collect(),
                migrations: migrations.filter(|(_, count)| *count > 0).collect(),
                running_migrations: running.map_or(0, |running| running.count(Kind::Migration)),
                candidates,
            };
            for (region, preload) in cx.followers.preloads.iter().filter(|(_, it)| it.from.cluster == id) {
                state.add_preload(*region, preload);
            }
            (id, state)
        };
        ClusterView {
            leader: Arc::clone(&cx.leader),
            keyspaces: cx.leader.keyspaces().ready_keyspaces(),
            clusters: ids.into_iter().map(state).collect(),
            claimed: cx
                .claims
                .regions()
                .into_iter()
                .chain(cx.followers.preloads.keys().copied())
                .chain(cx.leader.quarantine().suspect_regions())
                .collect(),
            split_hints,
            balance_mode: cx.settings.balance_mode(),
            timing: cx.balance_timing,
            limits: *cx.claims.limits(),
            capacity_version: cx.claims.capacity_version(),
            started_at: cx.started_at,
        }
    }

    /// Returns the number of regions in all clusters.
    pub fn regions(&self) -> usize {
        self.clusters
            .values()
            .flat_map(|cluster| &cluster.candidates)
            .map(|candidate| candidate.regions)
            .sum()
    }

    /// Returns the time until which a new leader moves no region: two minutes, or less with shorter rounds.
    pub fn warm_up_end(&self) -> BootTime {
        self.started_at + self.timing.round.mul_f64(WARM_UP_PERIOD.div_duration_f64(ROUND))
    }

    /// Returns the reason why no move by count may start in a cluster. A drain is none, because a large fleet
    /// always has one.
    pub fn balance_pause(&self, cluster: ClusterId, now: BootTime) -> Option<SchedulingPause> {
        let pause = self.clusters.get(&cluster).and_then(|cluster| cluster.pause);
        let until = self.warm_up_end();
        pause
            .filter(|pause| *pause != SchedulingPause::Drain)
            .or((now < until).then_some(SchedulingPause::NewLeader { until }))
    }
}

/// The result of [`Scheduler::plan`].
#[derive(Default)]
pub struct Plan {
    pub proposals: Vec<Proposal>,
    /// The metric label of each action that the scheduler only recommends.
    pub advised: Vec<&'static str>,
    /// The reasons why there are not more proposals, for the operator who requested the plan.
    pub left_out: Vec<String>,
}

/// An action that a scheduler wants to start.
pub struct Proposal {
    /// A number that the scheduler chooses. The [`ProposalOutcome`] repeats it.
    pub token: u64,
    /// The kind of action, as a label of `metasrv_sharding_steps_total`. `None` if it is no step of sharding.
    pub label: Option<&'static str>,
    pub cluster: ClusterId,
    /// The epochs that the plan assumed. The action is skipped if one has changed.
    pub planned: Vec<(RegionId, Epoch)>,
    pub action: Box<dyn Action>,
}

/// The outcome of a [`Proposal`].
#[derive(Debug)]
pub struct ProposalOutcome {
    pub token: u64,
    pub result: ProposalResult,
}

/// The ways in which a proposal can end.
#[derive(Debug)]
pub enum ProposalResult {
    /// The procedure has achieved its goal.
    Succeeded,
    /// The plan was out of date, and nothing was started.
    Skipped,
    /// The action was refused for this reason.
    Refused(String),
    /// The procedure started, and failed for this reason.
    Failed(ProcedureId, String),
}
