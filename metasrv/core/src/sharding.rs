//! Which regions of keyspaces are split, moved and merged, so that no datanode has much more load than the others.
//!
//! Once a [`ROUND`] a leader tells [`Sharding`] what it sees, and is told what to do. Splits come first, since a region is the least that
//! can move; then moves; and merges only where loads are even, for what a dip of load has merged would have to be split when it ends.
//! The leader reports back a datanode's answer about a bound ([`Sharding::found_bound`]), and the steps that failed ([`Failures`]). A split,
//! move or merge that succeeded shows in the next round's view, also if an operator made it.
//!
//! | file | what |
//! | --- | --- |
//! | `view.rs` | what a leader sees |
//! | `advice.rs` | what it is told, in words too |
//! | `memory.rs` | what is remembered of each region: its load over time, its last changes |
//! | `failures.rs` | steps that failed, and when they are retried |
//! | `sizes.rs` | whether a split by size made the region smaller |
//! | `plan.rs` | the rules |
//! | `node.rs` | datanodes by their load |
//! | `budget.rs` | how much may be done |
//! | `bound.rs` | the key at which a region is split, for the datanode that is asked for it |
//!
//! All figures are integers. A keyspace's weight is part of a load, so that loads are kept in hundredths of a unit a second.

mod advice;
mod bound;
mod budget;
mod failures;
mod memory;
mod node;
mod plan;
mod sizes;
mod view;

use std::time::Duration;

pub use advice::{Advice, LeftAlone, Planned, Reason, Step, Still, Why};
pub use bound::{Found, halve};
pub use failures::{Failure, Failures};
pub use view::{Auto, Constraints, Datanode, Keyspace, Region, View};

use crate::id::RegionId;
use crate::time::BootTime;
use budget::Budget;
use memory::Memory;
use plan::Plan;

/// Time between two rounds.
pub const ROUND: Duration = Duration::from_secs(30);

/// A leader does nothing for so long: it does not know yet how loads were.
const LEARNS: Duration = Duration::from_secs(120);

/// Below so many units a second for each datanode, loads are left alone.
const LEAST_LOAD: u64 = 100;

/// All of something, where shares are in millionths.
const WHOLE: u64 = 1_000_000;

/// What a leader remembers from one round to the next. It takes 48 bytes for each region that takes part.
#[derive(Clone, Debug)]
pub struct Sharding {
    leads_since: BootTime,
    memory: Memory,
    budget: Budget,
}

impl Sharding {
    /// Of a leader that leads since then.
    pub fn new(leads_since: BootTime) -> Sharding {
        Sharding { leads_since, memory: Memory::default(), budget: Budget::default() }
    }

    /// Whether it is time for a round.
    pub fn is_due(&self, now: BootTime) -> bool {
        self.memory.last_round().is_none_or(|last| now.since(last) >= ROUND)
    }

    /// What to do now. Costs O(n log n) for n regions.
    ///
    /// [`Advice::steps`] count as begun. One that is not done, for whatever reason, is found again where it is still worth it.
    pub fn round(&mut self, view: &View<'_>, now: BootTime) -> Advice {
        self.round_within(view, &Constraints::default(), now)
    }

    /// Like [`Sharding::round`], without the steps that `constraints` rule out.
    pub fn round_within(&mut self, view: &View<'_>, constraints: &Constraints, now: BootTime) -> Advice {
        let elapsed = self.memory.last_round().map_or(Duration::ZERO, |last| now.since(last));
        let regions = self.memory.observe(view.keyspaces, now);
        self.budget.give_back(self.memory.take_undone());
        self.budget.refill(view.datanodes.len(), elapsed);
        let learns_until = self.leads_since + LEARNS;
        let still = view.still.or((now < learns_until).then_some(Still::NewLeader { until: learns_until }));
        if still.is_some() {
            return Advice { still, ..Advice::default() };
        }
        let mut plan = Plan::new(view, constraints, &mut self.memory, regions, self.budget.allowance(), now);
        let steps = plan.steps(Auto::On);
        let advised = plan.steps(Auto::Advise);
        let advice = Advice {
            still: plan.quiet(),
            left_alone: plan.left_alone(),
            still_to_split: plan.still_to_split(),
            steps,
            advised,
        };
        for planned in &advice.steps {
            self.memory.begin(planned, now);
            if let Step::Move { .. } = planned.step {
                self.budget.spend();
            }
        }
        advice
    }

    /// What a datanode answered when it was asked for a bound at which this region can be split.
    pub fn found_bound(&mut self, region: RegionId, found: Found, now: BootTime) {
        self.memory.found_bound(region, found, now);
    }
}

/// `value · part / whole`, as large as a number can be; 0 of nothing.
fn scaled(value: u64, part: u64, whole: u64) -> u64 {
    let product = u128::from(value).saturating_mul(u128::from(part));
    product.checked_div(u128::from(whole)).map_or(0, |it| u64::try_from(it).unwrap_or(u64::MAX))
}

#[cfg(test)]
#[path = "sharding_tests.rs"]
mod tests;
