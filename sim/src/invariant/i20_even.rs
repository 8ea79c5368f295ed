//! I20: after all faults have ended, the leader spreads the regions evenly without an operator's command, and
//! then stops moving them.
//!
//! `run.rs` polls [`missing`] until the fleet is even and no migration has completed for two rounds of the
//! planner. That must happen within `BALANCE_TIMEOUT`. No migration may complete in the 2 s that follow.

use std::collections::BTreeMap;

use super::routes;
use crate::world::World;

/// Returns a description of a move that would even out the fleet, or `None` if the fleet is even.
///
/// The fleet is even if every datanode is within 10 % or less than one region of its share, or if each move that
/// would help takes a pinned region, or a group's only region on its datanode to a datanode that has the group.
pub fn missing(world: &World) -> Option<String> {
    let routes = routes(world);
    let mut counts: BTreeMap<u64, usize> = (1..=world.settings.nodes).map(|node| (node, 0)).collect();
    routes.iter().for_each(|(_, route)| *counts.entry(route.node_id).or_default() += 1);
    let share = routes.len() as f64 / counts.len() as f64;
    let is_off = |count: &usize| {
        let deviation = (*count as f64 - share).abs();
        deviation >= 1.0 && deviation > share / 10.0
    };
    if !counts.values().any(is_off) {
        return None;
    }
    let in_group = |group: &str, node: u64| {
        routes.iter().filter(|(_, it)| it.group == group && it.node_id == node).count()
    };
    routes.iter().filter(|(_, route)| !route.pinned).find_map(|(region, route)| {
        let keeps_spread = |to: u64| {
            route.group.is_empty()
                || in_group(&route.group, route.node_id) > 1
                || in_group(&route.group, to) == 0
        };
        let (to, _) =
            counts.iter().find(|(to, count)| **count + 1 < counts[&route.node_id] && keeps_spread(**to))?;
        Some(format!("region {region} could move from datanode {} to {to}: {counts:?}", route.node_id))
    })
}
