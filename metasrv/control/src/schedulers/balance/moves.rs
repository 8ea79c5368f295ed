//! Follows the automatic moves to their end, and backs off after failures.

use std::collections::BTreeMap;

use metasrv_core::backoff::Backoff;
use metasrv_core::balance::Move;
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_core::procedure::drain::BackOff;
use metasrv_core::time::BootTime;

use crate::procedures::migration::MigrationSpec;
use crate::procedures::preload::PlannedMove;
use crate::schedulers::scheduler::{ClusterView, Proposal, ProposalOutcome, ProposalResult};
use metasrv_leader::Leader;

/// Number of consecutive undone moves to one datanode that count as a loss of it.
const UNDONE_MOVES_PER_LOSS: u32 = 3;

/// Maximum number of regions whose failures are kept. Beyond that, those whose back-off has ended are dropped.
const MAX_BACKING_OFF: usize = 1_000;

/// The proposed moves whose outcome is pending, and the recent failures.
#[derive(Default)]
pub struct MoveTracker {
    last_token: u64,
    running: BTreeMap<u64, RunningMove>,
    /// The number of consecutive failed moves of each region, and the time of its next attempt.
    failed: BTreeMap<RegionId, (u32, BootTime)>,
    /// The number of consecutive undone moves to each datanode.
    undone: BTreeMap<NodeKey, u32>,
}

struct RunningMove {
    region: RegionId,
    to: NodeKey,
    rule: &'static str,
}

impl MoveTracker {
    /// Returns an unused token for a proposal.
    pub fn new_token(&mut self) -> u64 {
        self.last_token = self.last_token.wrapping_add(1);
        self.last_token
    }

    /// Follows the proposal with this token, which moves `region` because of `rule`.
    pub fn track(&mut self, token: u64, region: RegionId, to: NodeKey, rule: &'static str) {
        self.running.insert(token, RunningMove { region, to, rule });
    }

    /// Returns the proposal for a planned move, and follows it. Returns `None` if the region has left its datanode.
    pub fn propose(&mut self, view: &ClusterView, cluster: ClusterId, planned: &Move) -> Option<Proposal> {
        let (rule, token) = (planned.reason.rule(), self.new_token());
        let reason = format!("by {rule}: {planned}");
        let mut proposal = proposal(view, cluster, planned, token, reason.clone())?;
        proposal.action =
            Box::new(PlannedMove { region: planned.region, to: planned.to, reason, is_by_load: false });
        self.track(token, planned.region, NodeKey::datanode(cluster, planned.to), rule);
        Some(proposal)
    }

    /// Applies the outcomes of proposals. Returns whether a move has ended.
    pub fn observe(&mut self, leader: &Leader, outcomes: &[ProposalOutcome], now: BootTime) -> bool {
        let running = self.running.len();
        for outcome in outcomes {
            let Some(RunningMove { region, to, rule }) = self.running.remove(&outcome.token) else {
                continue;
            };
            match &outcome.result {
                ProposalResult::Skipped => {}
                ProposalResult::Succeeded => {
                    leader.metrics().count_balance_move(rule, "done");
                    self.failed.remove(&region);
                    self.undone.remove(&to);
                }
                ProposalResult::Refused(why) | ProposalResult::Failed(_, why) => {
                    tracing::debug!(term = %leader.leadership().term(), %region, %to, rule, why, "an automatic move failed");
                    leader.metrics().count_balance_move(rule, "failed");
                    self.back_off(region, now);
                    if matches!(outcome.result, ProposalResult::Failed(..)) {
                        self.count_undone(leader, to, now);
                    }
                }
            }
        }
        self.running.len() < running
    }

    /// Returns whether the region must wait after a failed move.
    pub fn is_backing_off(&self, region: RegionId, now: BootTime) -> bool {
        self.failed.get(&region).is_some_and(|(_, retry_at)| now < *retry_at)
    }

    /// Returns the earliest end of a back-off after `now`, or [`BootTime::MAX`].
    pub fn next_retry(&self, now: BootTime) -> BootTime {
        self.failed
            .values()
            .map(|(_, retry_at)| *retry_at)
            .filter(|at| *at > now)
            .min()
            .unwrap_or(BootTime::MAX)
    }

    fn back_off(&mut self, region: RegionId, now: BootTime) {
        if self.failed.len() >= MAX_BACKING_OFF {
            self.failed.retain(|_, (_, retry_at)| now < *retry_at);
        }
        let BackOff { first, longest } = BackOff::default();
        let (failures, retry_at) = self.failed.entry(region).or_default();
        *retry_at = now + Backoff::new(first, longest).delay(*failures);
        *failures = failures.saturating_add(1);
    }

    fn count_undone(&mut self, leader: &Leader, node: NodeKey, now: BootTime) {
        let undone = self.undone.entry(node).or_default();
        *undone += 1;
        if *undone < UNDONE_MOVES_PER_LOSS {
            return;
        }
        self.undone.remove(&node);
        if let Some(mut entry) = leader.nodes().lock(&node) {
            tracing::warn!(term = %leader.leadership().term(), %node, "three moves in a row to a datanode were undone; restarting its balance delay");
            entry.record_failed_moves(now);
        }
    }
}

/// Returns the proposal of a migration. Returns `None` if the region has left the source since the plan.
pub fn proposal(
    view: &ClusterView,
    cluster: ClusterId,
    planned: &Move,
    token: u64,
    reason: String,
) -> Option<Proposal> {
    let (region, to): (RegionId, NodeId) = (planned.region, planned.to);
    let epoch =
        view.leader.nodes().get(&NodeKey::datanode(cluster, planned.from))?.regions.get(&region)?.epoch;
    let action = Box::new(MigrationSpec { region, to: Some(to), reason, drain: None, pins: false });
    Some(Proposal { token, label: None, cluster, planned: vec![(region, epoch)], action })
}
