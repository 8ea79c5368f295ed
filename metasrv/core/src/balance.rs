//! The balancing planner: decides which regions move between live datanodes.
//!
//! [`plan`] applies three rules in order, separately for each storage:
//!
//! | rule | regions | moves begin | and end |
//! | --- | --- | --- | --- |
//! | constraints | all | a region is outside its keyspace's zones, or its datanode exceeds `max_regions` | when none is left that has a target |
//! | count | [`Measure::Count`] | a datanode is off its share by more than 10 %, and by at least one region | when no move improves the counts |
//! | load | [`Measure::Load`] | a datanode is above 1.15 times its share of the load, or below 0.75 | at 1.15, and at 0.95 |
//!
//! Each region has exactly one measure, and counts never depend on load, so the rules cannot undo each other's
//! moves. No move by count or load lowers the number of zones or hosts that a group is in.
//!
//! The caller counts running migrations as done. Failovers, drains and creation do not wait for a plan: they
//! use [`crate::placement::Placer`], whose ranking agrees with the count rule.

mod capacity;
mod constraints;
mod count;
mod fleet;
mod layout;
mod load;
mod moves;
mod uptime;

use std::collections::{BTreeMap, BTreeSet};

pub use capacity::spare_nodes;
pub use fleet::{Class, Fleet, Measure, Mobility, Node, Participation, Region};
pub(crate) use load::OVERLOAD_LEVEL;
pub use load::{LOAD_SCALE, MIN_MEAN_LOAD};
pub use moves::{Move, MoveReason, Obstacle, Plan, Shortfall};
pub use uptime::Uptime;

use crate::id::NodeId;
use layout::Layout;

/// The rules and limits of one plan.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Maximum number of moves in the plan.
    pub max_moves: usize,
    /// Whether to plan moves by constraints and by count.
    pub by_count: bool,
    /// Whether to plan moves by load.
    pub by_load: bool,
    /// Number of moves by load that the budget allows. Filling a new datanode is free.
    pub load_budget: u32,
    /// Deviation from a datanode's share, in percent, above which moves by count begin.
    pub tolerance_percent: u32,
    /// Whether an operator requested the plan. Such a plan also moves pinned regions, and trusts that datanodes
    /// whose storage id is empty share one.
    pub is_requested: bool,
    /// The unfinished work of the previous plan.
    pub progress: Progress,
}

impl Default for Options {
    /// Returns the options of an automatic plan with all rules and no limits.
    fn default() -> Options {
        Options {
            max_moves: usize::MAX,
            by_count: true,
            by_load: true,
            load_budget: u32::MAX,
            // Without a tolerance, every created or dropped region could cause a move.
            tolerance_percent: 10,
            is_requested: false,
            progress: Progress::default(),
        }
    }
}

/// Work that has begun, and continues past the threshold at which it would begin.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// The storages whose counts are being evened out.
    pub levelling: BTreeSet<String>,
    /// The datanodes that are being filled by load.
    pub filling: BTreeSet<NodeId>,
}

/// Plans the next moves. Takes linear time in the number of regions if the fleet is even.
pub fn plan(fleet: &Fleet<'_>, options: &Options) -> Plan {
    let mut pools: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (index, node) in fleet.nodes.iter().enumerate() {
        if node.participation != Participation::None {
            pools.entry(node.storage).or_default().push(index);
        }
    }
    let mut layout = Layout::new(fleet, options);
    for (storage, pool) in &pools {
        layout.start_pool();
        // An empty id means that the storage is unknown. The leader passes one only for a datanode without a record.
        let is_shared = !storage.is_empty() || options.is_requested;
        if options.by_count && is_shared {
            constraints::plan(&mut layout, pool);
            count::plan(&mut layout, storage, pool);
        }
        if options.by_load {
            load::plan(&mut layout, pool, is_shared);
        }
    }
    layout.plan
}

#[cfg(test)]
mod tests;
