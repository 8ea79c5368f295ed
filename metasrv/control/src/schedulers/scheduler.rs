//! The [`Scheduler`] trait, with the view that a scheduler reads and the proposals that it returns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::id::{ClusterId, Epoch, RegionId};
use metasrv_core::placement::Candidate;
use metasrv_core::procedure::ProcedureId;
use metasrv_core::sharding::SchedulingPause;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::Advice;

use crate::context::{Context, SplitHint, view};
use crate::procedures::Action;
use metasrv_leader::{KnownKeyspace, Leader};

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
    /// The regions that a procedure or a failover has claimed.
    pub claimed: BTreeSet<RegionId>,
    /// Replies to queries for split keys since the scheduler's last plan.
    pub split_hints: Vec<SplitHint>,
}

/// The part of a [`ClusterView`] for one cluster.
pub struct ClusterState {
    /// The datanodes, with their scheduling state and the regions on their way.
    pub candidates: Vec<Candidate>,
    /// The reason why proposals for this cluster would not be started now.
    pub pause: Option<SchedulingPause>,
}

impl ClusterView {
    pub(super) fn capture(cx: &Context, split_hints: Vec<SplitHint>, now: BootTime) -> ClusterView {
        let ids: BTreeSet<ClusterId> = cx.leader.nodes().iter().map(|entry| entry.key().cluster).collect();
        let state = |id| {
            (
                id,
                ClusterState {
                    candidates: view::candidates(cx, id, now),
                    pause: view::scheduling_pause(cx, id, now),
                },
            )
        };
        ClusterView {
            leader: Arc::clone(&cx.leader),
            keyspaces: cx.leader.ready_keyspaces(),
            clusters: ids.into_iter().map(state).collect(),
            claimed: cx.claims.regions(),
            split_hints,
        }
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
    /// The kind of action, as a metric label.
    pub label: &'static str,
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
