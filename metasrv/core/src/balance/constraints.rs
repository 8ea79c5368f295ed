//! Plans moves for regions that must not stay: those outside their keyspace's zones, and those above their
//! datanode's `max_regions`. An operator set these constraints, so they also move pinned regions.

use std::collections::BTreeSet;

use super::count::gain_key;
use super::fleet::{Mobility, Region};
use super::layout::{Layout, Targets};
use super::moves::MoveReason;
use crate::placement::is_allowed;

/// Plans the moves by zones and by capacity between the datanodes in `pool`.
pub(super) fn plan(layout: &mut Layout<'_>, pool: &[usize]) {
    let mut targets = Targets::default();
    for &index in pool {
        let tally = &layout.nodes[index];
        targets.update(index, tally, gain_key(tally.total, tally.node.weight));
    }
    for &from in pool {
        // Classes that have no target. The other regions of such a class need no search.
        let mut stranded = BTreeSet::new();
        for region in misplaced(layout, from) {
            let Some(reason) = violation(layout, region).filter(|_| !stranded.contains(&region.class)) else {
                continue;
            };
            let accepting = targets.best(from).into_iter().filter(|to| layout.accepts(*to, region));
            let Some(to) =
                accepting.min_by_key(|to| (layout.restarts(*to, region), !layout.keeps_spread(region, *to)))
            else {
                stranded.insert(region.class);
                continue;
            };
            if !layout.push(region, to, reason) {
                return;
            }
            for index in [from, to] {
                let tally = &layout.nodes[index];
                targets.update(index, tally, gain_key(tally.total, tally.node.weight));
            }
        }
    }
}

/// Returns the movable regions of a datanode that violate a constraint, in the order in which they should go.
fn misplaced<'a>(layout: &Layout<'a>, node: usize) -> Vec<&'a Region> {
    let regions = layout.nodes[node].regions.iter().copied();
    let mut misplaced: Vec<&Region> = regions
        .filter(|region| region.mobility != Mobility::Fixed && violation(layout, region).is_some())
        .collect();
    misplaced.sort_unstable_by_key(|region| {
        let is_in_zone = violation(layout, region) != Some(MoveReason::Zones);
        (is_in_zone, region.mobility == Mobility::Pinned, region.bytes, region.id)
    });
    misplaced
}

fn violation(layout: &Layout<'_>, region: &Region) -> Option<MoveReason> {
    let tally = &layout.nodes[region.node];
    let limit = tally.node.max_regions;
    if !is_allowed(layout.class(region).zones, tally.node.zone) {
        return Some(MoveReason::Zones);
    }
    (limit > 0 && tally.total > limit).then_some(MoveReason::Capacity { limit })
}
