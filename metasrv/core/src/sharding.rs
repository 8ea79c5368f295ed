//! Plans splits, moves and merges of keyspace regions, so that no datanode has much more load than the
//! others.
//!
//! Once per [`ROUND`], the leader passes its view of the cluster to [`Sharding`], and gets the steps to
//! execute. Splits come first, because a region is the smallest unit that can move. Moves come second, and
//! [`crate::balance`] chooses them. Merges
//! are planned only while loads are even, because regions merged during a dip in load would have to be split
//! again.
//!
//! The leader reports each datanode's answer about a split key ([`Sharding::found_bound`]), and the steps
//! that failed ([`Failures`]). A successful split, move or merge shows in the next round's view, even if an
//! operator made it.
//!
//! All arithmetic is on integers. Loads are multiplied by their keyspace's weight (100 by default), so they
//! are kept in hundredths of a unit per second.

mod advice;
mod bound;
mod budget;
mod failures;
mod memory;
mod moves;
mod node;
mod periods;
mod plan;
mod sizes;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use advice::{Advice, LeftAlone, Planned, Reason, SchedulingPause, Step, Trigger};
pub use bound::{SplitKeyResult, halve};
pub use failures::{Failure, Failures};
pub use periods::{ROUND, WARM_UP_PERIOD};
pub use view::{Auto, Constraints, Datanode, Keyspace, Membership, Region, View};

use crate::balance::Progress;
use crate::id::RegionId;
use crate::time::BootTime;
use budget::Budget;
use memory::ShardingHistory;
use plan::Plan;

/// The sharding planner, with the state that it keeps between rounds. Uses 48 bytes per participating region.
#[derive(Clone, Debug)]
pub struct Sharding {
    leads_since: BootTime,
    memory: ShardingHistory,
    budget: Budget,
    progress: Progress,
    /// Whether the limits on migrations left a move out of the last plan.
    is_limited: bool,
    quiet: BTreeMap<u64, SchedulingPause>,
}

impl Sharding {
    /// Creates a planner for a leader whose term began at `leads_since`.
    pub fn new(leads_since: BootTime) -> Sharding {
        Sharding {
            leads_since,
            memory: ShardingHistory::default(),
            budget: Budget::default(),
            progress: Progress::default(),
            is_limited: false,
            quiet: BTreeMap::new(),
        }
    }

    /// Returns whether the next planning round is due.
    pub fn is_due(&self, now: BootTime) -> bool {
        self.memory.last_round().is_none_or(|last| now.since(last) >= ROUND)
    }

    /// Runs one planning round, and returns the steps to execute that `constraints` allow. Takes O(n log n) for n regions.
    ///
    /// The steps in [`Advice::steps`] count as started. A step that is not executed, for any reason, is
    /// planned again if it is still worthwhile.
    pub fn round(&mut self, view: &View<'_>, constraints: &Constraints, now: BootTime) -> Advice {
        let elapsed = self.memory.last_round().map_or(Duration::ZERO, |last| now.since(last));
        self.memory.observe(view.keyspaces, now);
        self.budget.refund(self.memory.take_undone());
        self.budget.refill(view.datanodes.len(), elapsed);
        let learns_until = self.leads_since + WARM_UP_PERIOD;
        let still =
            view.still.or((now < learns_until).then_some(SchedulingPause::NewLeader { until: learns_until }));
        self.is_limited = false;
        self.quiet.clear();
        if still.is_some() {
            return Advice { still, ..Advice::default() };
        }
        let mut plan = Plan::new(
            view,
            constraints,
            &mut self.memory,
            self.budget.allowance(),
            self.progress.clone(),
            now,
        );
        let steps = plan.steps(Auto::On);
        let advised = plan.steps(Auto::Advise);
        self.quiet = plan.quiet();
        let advice = Advice {
            still: self.quiet.values().next().copied().filter(|_| self.quiet.len() == view.keyspaces.len()),
            left_alone: plan.left_alone(),
            still_to_split: plan.still_to_split(),
            steps,
            advised,
        };
        let Plan { progress, is_limited, charged, .. } = plan;
        (self.progress, self.is_limited) = (progress, is_limited);
        self.begin(&advice.steps, &charged, now);
        advice
    }

    /// Returns the pause of a keyspace whose storage had too little load in the last round. [`Advice::still`] has such a
    /// pause only if all keyspaces do.
    pub fn quiet(&self, keyspace: u64) -> Option<SchedulingPause> {
        self.quiet.get(&keyspace).copied()
    }

    /// Returns whether the limits on migrations left a move out of the last plan.
    pub fn has_more_moves(&self) -> bool {
        self.is_limited
    }

    /// Plans the moves that the limits left out of the last plan, with the loads of the last round. Call this
    /// between rounds when a migration has ended.
    pub fn more_moves(&mut self, view: &View<'_>, constraints: &Constraints, now: BootTime) -> Vec<Planned> {
        if !self.is_limited || view.still.is_some() {
            return Vec::new();
        }
        let allowance = self.budget.allowance();
        let mut plan = Plan::new(view, constraints, &mut self.memory, allowance, self.progress.clone(), now);
        let mut steps = Vec::new();
        plan.plan_moves(Auto::On, &mut steps);
        let Plan { progress, is_limited, charged, .. } = plan;
        (self.progress, self.is_limited) = (progress, is_limited);
        self.begin(&steps, &charged, now);
        steps
    }

    fn begin(&mut self, steps: &[Planned], charged: &BTreeSet<RegionId>, now: BootTime) {
        for planned in steps {
            let is_charged = matches!(planned.step, Step::Move { region, .. } if charged.contains(&region));
            self.memory.begin(planned, is_charged, now);
            if is_charged {
                self.budget.spend();
            }
        }
    }

    /// Records a datanode's answer to the request for a key at which to split `region`.
    pub fn found_bound(&mut self, region: RegionId, found: SplitKeyResult, now: BootTime) {
        self.memory.found_bound(region, found, now);
    }
}

#[cfg(test)]
mod tests;
