//! Workloads on regions outside keyspaces, and the checks of what they recorded. System tests, benchmarks and the fault runs
//! share them.

mod beat;
pub mod book;
pub mod intervals;
pub mod keys;
pub mod ledger;
pub mod nodes;
mod put_stream;
pub mod reader;
pub mod route_watch;
pub mod storage;
pub mod track;
pub mod writer;

use std::collections::BTreeMap;

/// The datanode and the epoch of each region.
pub type Routes = BTreeMap<u64, (u64, u64)>;

/// Returns the number of regions that are gone or on another datanode, among those that may not move.
pub fn moved(before: &Routes, after: &Routes, may_move: impl Fn(u64) -> bool) -> usize {
    let has_moved = |(region, (node, _)): &(&u64, &(u64, u64))| {
        !may_move(**region) && after.get(*region).is_none_or(|(now_on, _)| now_on != node)
    };
    before.iter().filter(has_moved).count()
}

/// Returns the datanode with the most regions, and the epoch of each of its regions.
pub fn busiest(routes: &Routes) -> (u64, BTreeMap<u64, u64>) {
    let mut by_node: BTreeMap<u64, BTreeMap<u64, u64>> = BTreeMap::new();
    for (region, (node, epoch)) in routes {
        by_node.entry(*node).or_default().insert(*region, *epoch);
    }
    by_node.into_iter().max_by_key(|(_, regions)| regions.len()).unwrap_or_default()
}
