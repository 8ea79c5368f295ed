//! Chooses the regions whose durable state a heartbeat reports.

use std::collections::BTreeMap;

use metasrv_core::id::RegionId;
use metasrv_core::served::DurableState;
use metasrv_proto::admin::{GivenUpRegion, ServedRegion};
use parking_lot::{Mutex, MutexGuard};

use crate::region_server::RegionServer;

/// Maximum number of regions in one heartbeat.
const MAX_REGIONS: usize = 1_000;

/// Maximum number of regions in one heartbeat of which only the position has changed. They take turns.
const MAX_POSITIONS: usize = 64;

/// The states that were reported on the current stream.
#[derive(Default)]
pub(crate) struct ServedReports(Mutex<Reported>);

#[derive(Default)]
struct Reported {
    states: BTreeMap<RegionId, DurableState>,
    /// The last region whose position was reported.
    cursor: RegionId,
}

impl ServedReports {
    /// Forgets all reports, because a new stream may lead to another leader.
    pub(crate) fn reset(&self) {
        self.reported().states.clear();
    }

    /// Returns whether a region's state has changed since it was reported.
    pub(crate) fn has_news(&self, server: &dyn RegionServer) -> bool {
        let (current, reported) = (current(server), self.reported());
        current.iter().any(|(region, state)| reported.states.get(region) != Some(state))
    }

    /// Returns the changes for one heartbeat, and counts them as reported. The regions that it lists as `given_up` go
    /// first, because their next open may follow at once. New epochs go next.
    pub(crate) fn take(&self, server: &dyn RegionServer, given_up: &[GivenUpRegion]) -> Vec<ServedRegion> {
        let given_up: Vec<RegionId> = given_up.iter().map(|it| RegionId(it.region_id)).collect();
        self.reported().changes(&current(server), &given_up)
    }

    fn reported(&self) -> MutexGuard<'_, Reported> {
        self.0.lock()
    }
}

fn current(server: &dyn RegionServer) -> BTreeMap<RegionId, DurableState> {
    server.abilities().progress.map(|progress| progress.served()).into_iter().flatten().collect()
}

impl Reported {
    fn changes(
        &mut self,
        current: &BTreeMap<RegionId, DurableState>,
        given_up: &[RegionId],
    ) -> Vec<ServedRegion> {
        self.states.retain(|region, state| current.get(region).is_some_and(|now| now.epoch == state.epoch));
        let last = given_up.iter().filter_map(|region| current.get_key_value(region));
        let mut changes: Vec<_> = last.filter(|(region, now)| self.states.get(region) != Some(now)).collect();
        self.states.extend(changes.iter().copied());
        let in_turn = current.iter().filter(|(region, _)| **region > self.cursor);
        let in_turn = in_turn.chain(current.range(..=self.cursor));
        let moved =
            in_turn.filter(|(region, now)| self.states.get(region).is_some_and(|state| state != *now));
        let moved: Vec<_> = moved.take(MAX_POSITIONS).collect();
        self.cursor = moved.last().map_or(self.cursor, |(region, _)| **region);
        let opened = current.iter().filter(|(region, _)| !self.states.contains_key(region));
        changes.extend(opened.take(MAX_REGIONS - MAX_POSITIONS).chain(moved));
        changes.truncate(MAX_REGIONS);
        self.states.extend(changes.iter().copied());
        let to_wire = |(region, state): (&RegionId, &DurableState)| ServedRegion {
            region_id: region.0,
            epoch: state.epoch.0,
            position: state.position,
        };
        changes.into_iter().map(to_wire).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use metasrv_core::id::Epoch;

    use super::*;

    fn regions(count: u64, epoch: u64, position: u64) -> BTreeMap<RegionId, DurableState> {
        (1..=count).map(|id| (RegionId(id), DurableState::new(Epoch(epoch), position))).collect()
    }

    #[test]
    fn new_epochs_are_reported_at_once_and_busy_regions_take_turns() {
        let mut reported = Reported::default();
        assert_eq!(reported.changes(&regions(200, 1, 0), &[]).len(), 200);
        assert_eq!(reported.changes(&regions(200, 1, 0), &[]), []);
        let rounds = (1..=4).flat_map(|position| reported.changes(&regions(200, 1, position), &[]));
        let listed: Vec<u64> = rounds.map(|it| it.region_id).collect();
        assert_eq!((listed.len(), BTreeSet::from_iter(listed).len()), (4 * MAX_POSITIONS, 200));
        assert!(reported.changes(&regions(5_000, 2, 0), &[]).len() <= MAX_REGIONS);
    }

    #[test]
    fn given_up_regions_do_not_wait_for_their_turn() {
        let mut reported = Reported::default();
        reported.changes(&regions(200, 1, 0), &[]);
        let given_up: Vec<RegionId> = (1..=200).map(RegionId).collect();
        assert_eq!(reported.changes(&regions(200, 1, 1), &given_up).len(), 200);
    }
}
