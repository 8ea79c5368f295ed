//! I22: after all faults have ended, each region has its configured number of warm followers, as far as there
//! are enough datanodes. The copies on the datanodes are exactly those in the placement records.
//!
//! Each follower must also know its region's current epoch, and no placement record may outlive its route.
//! `run.rs` polls [`missing`] for at most `COPIES_TIMEOUT` after the cluster has recovered, and calls it
//! again at the end of the run.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_core::follower::FollowerState;

use super::{placements, routes, wanted_followers};
use crate::datanode::Process;
use crate::world::World;

/// The invariant's name in reports.
pub const NAME: &str = "I22 copies converge";

/// Returns the first difference between the wanted, the recorded and the open copies, or `None` if there is none.
pub fn missing(world: &World) -> Option<String> {
    let mut placements = placements(world);
    // The epoch that each datanode should follow for each region.
    let mut assigned: BTreeMap<u64, BTreeMap<u64, u64>> = BTreeMap::new();
    for (region, route) in routes(world) {
        let placement = placements.remove(&region);
        let wanted = u64::from(wanted_followers(world, &route, placement.as_ref()));
        let listed = placement.map(|placement| placement.node_ids);
        let copies = if wanted == 0 { 0 } else { (wanted + 1).min(world.settings.nodes) };
        let nodes: BTreeSet<u64> = listed.iter().flatten().copied().collect();
        let is_complete = listed.as_ref().map_or(wanted == 0, |listed| {
            nodes.contains(&route.node_id) && nodes.len() == listed.len() && nodes.len() as u64 == copies
        });
        if !is_complete {
            return Some(format!(
                "region {region} on datanode {} should have {wanted} followers, and its record lists {listed:?}",
                route.node_id
            ));
        }
        for node in nodes.into_iter().filter(|node| *node != route.node_id) {
            assigned.entry(node).or_default().insert(region, route.epoch);
        }
    }
    if let Some(region) = placements.keys().next() {
        return Some(format!("region {region} has a placement record, but no route"));
    }
    (1..=world.settings.nodes).find_map(|node| {
        let assigned = assigned.remove(&node).unwrap_or_default();
        match world.processes.iter().find(|process| process.node == node) {
            Some(process) => difference(process, &assigned),
            None => (!assigned.is_empty()).then(|| format!("datanode {node} has followers, but no process")),
        }
    })
}

fn difference(process: &Process, assigned: &BTreeMap<u64, u64>) -> Option<String> {
    let (node, followers) = (process.node, process.followers());
    let epochs: BTreeMap<u64, u64> = followers.iter().map(|it| (it.region.0, it.epoch.0)).collect();
    if epochs != *assigned {
        return Some(format!("datanode {node} follows {epochs:?} instead of {assigned:?} (region: epoch)"));
    }
    if let Some(cold) = followers.iter().find(|follower| follower.state != FollowerState::Warm) {
        return Some(format!(
            "the follower of region {} on datanode {node} is {}",
            cold.region,
            cold.state.name()
        ));
    }
    let open = process.copies();
    (!open.iter().eq(assigned.keys()))
        .then(|| format!("datanode {node} has copies of {open:?} open, and follows {assigned:?}"))
}
