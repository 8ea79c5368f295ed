//! I4: a region's epoch never decreases, and increases whenever its route moves to another datanode.
//!
//! The check compares each committed route with the one that it replaces. It also requires that no region id
//! is reused. A deleted route may reappear only when its merge is undone, which a `take_over_undone` event in
//! the same tick must show. The region's range must then start at the same key as before, and its epoch must
//! be higher than all its earlier epochs.

use std::collections::BTreeMap;

use metasrv_proto::admin::RouteRecord;

use super::{Invariant, Moment, events, route_changes};

/// Checks I4: the epoch in a region's route never decreases, and increases with each move.
#[derive(Default)]
pub struct RouteEpochs {
    /// The highest epoch that each region has had.
    highest: BTreeMap<u64, u64>,
    /// The first key of each keyspace region whose route was deleted.
    ended: BTreeMap<u64, Vec<u8>>,
}

impl RouteEpochs {
    fn is_undone_merge(&self, region: u64, route: &RouteRecord, highest: u64) -> bool {
        let start = route.range.as_ref().map(|range| &range.start);
        route.epoch > highest && start.is_some() && self.ended.get(&region) == start
    }
}

impl Invariant for RouteEpochs {
    fn name(&self) -> &'static str {
        "I4 epochs of routes"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let has_undo = moment.commits.iter().flat_map(events).any(|event| event.kind == "take_over_undone");
        for change in moment.commits.iter().flat_map(route_changes) {
            let region = change.region;
            let Some(after) = &change.after else {
                self.ended.extend(change.before.and_then(|last| Some((region, last.range?.start))));
                continue;
            };
            let highest = self.highest.get(&region).copied();
            let said = match (&change.before, highest) {
                (None, Some(highest)) if !(has_undo && self.is_undone_merge(region, after, highest)) => {
                    format!("is created again after epoch {highest}")
                }
                (Some(before), _) if before.node_id != after.node_id && after.epoch <= before.epoch => {
                    format!("moves under epoch {} after {}", after.epoch, before.epoch)
                }
                (Some(before), _) if after.epoch < before.epoch => {
                    format!("goes back to epoch {} from {}", after.epoch, before.epoch)
                }
                _ => {
                    self.highest.insert(region, after.epoch.max(highest.unwrap_or(0)));
                    continue;
                }
            };
            return Err(format!("region {region} {said}"));
        }
        Ok(())
    }
}
