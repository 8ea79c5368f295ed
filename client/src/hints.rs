//! What datanodes say of the keys that they refuse: who has them instead.
//!
//! The epoch of a key only rises, so of two routes the one with the higher epoch is the newer one, whoever tells it. A range of keys for
//! which a datanode named a higher epoch than the watch of routes is kept here until the watch has it too. Ranges never overlap here: where
//! two would, the higher epoch has the keys that both have.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock};

use metasrv_proto::admin::KeyRange;

use crate::route_table::{Route, RouteTable};

/// Ranges that are kept. With bounds of 256 bytes, of which a range has two, they take some 10 MiB. It takes as many changes that the watch has not told,
/// so that it is met by whoever lives long without one.
const KEPT: usize = 16_384;

/// The hints for one keyspace.
#[derive(Default)]
pub(crate) struct Hints {
    kept: RwLock<Kept>,
    /// Whether there are any: mostly there are none, and then no lookup waits for the lock.
    any: AtomicBool,
}

#[derive(Default)]
struct Kept {
    /// By the first key of each.
    ranges: BTreeMap<Vec<u8>, Hint>,
    /// How often the store had been set back when they were heard. Afterwards epochs begin anew, and no hint counts.
    set_backs: u64,
}

#[derive(Clone)]
struct Hint {
    keyspace: u64,
    /// The first key that is not of this range any more. Empty: there is none.
    end: Vec<u8>,
    route: Route,
}

impl Hints {
    /// Who leads the region of what stands here, where that is newer than the route that the watch has told.
    pub(crate) fn newer(&self, place: &[u8], told: &Route, table: &RouteTable) -> Option<Route> {
        if !self.any.load(Ordering::Acquire) {
            return None;
        }
        let kept = self.kept.read().unwrap_or_else(PoisonError::into_inner);
        let (start, hint) = kept.find(place)?;
        if kept.set_backs == table.set_backs() {
            if hint.route.epoch > told.epoch && table.has_keyspace(hint.keyspace) {
                return Some(hint.route.clone());
            }
            if !is_told(table, start, hint) {
                return None;
            }
        }
        let start = start.clone();
        drop(kept);
        self.forget(&start, table);
        None
    }

    /// What begins here is told by the watch by now, or void.
    fn forget(&self, start: &[u8], table: &RouteTable) {
        let mut kept = self.kept.write().unwrap_or_else(PoisonError::into_inner);
        kept.begin(table);
        // Something else may begin there since it was looked at.
        if kept.ranges.get(start).is_some_and(|hint| is_told(table, start, hint)) {
            kept.ranges.remove(start);
        }
        self.any.store(!kept.ranges.is_empty(), Ordering::Release);
    }

    /// A datanode said that a region has these keys.
    pub(crate) fn hear(&self, range: &KeyRange, route: &Route, table: &RouteTable) {
        let mut kept = self.kept.write().unwrap_or_else(PoisonError::into_inner);
        kept.begin(table);
        // The epochs of a dropped keyspace say nothing about its successor.
        if kept.ranges.values().next().is_some_and(|hint| hint.keyspace != range.keyspace_id) {
            kept.ranges.clear();
        }
        if kept.ranges.len() >= KEPT {
            kept.ranges.retain(|start, hint| !is_told(table, start, hint));
            // A quarter at once, or each of the next ones would look at all of them. Whoever needs it is refused once more, and hears it again.
            while kept.ranges.len() > KEPT / 4 * 3 {
                kept.ranges.pop_first();
            }
        }
        kept.hear(range, route);
        self.any.store(!kept.ranges.is_empty(), Ordering::Release);
    }
}

/// Whether the watch knows as much of all these keys.
fn is_told(table: &RouteTable, start: &[u8], hint: &Hint) -> bool {
    let mut at = start;
    loop {
        match table.range_at(hint.keyspace, at) {
            Some((told, _)) if told.epoch < hint.route.epoch => return false,
            Some((_, range)) if ends_before(range.end(), &hint.end) => at = range.end(),
            // The keyspace is gone where nothing is told.
            _ => return true,
        }
    }
}

/// Whether a range that ends here ends before one that ends there.
fn ends_before(end: &[u8], other: &[u8]) -> bool {
    !end.is_empty() && (other.is_empty() || end < other)
}

impl Kept {
    /// What was heard before the store was set back does not count.
    fn begin(&mut self, table: &RouteTable) {
        if self.set_backs != table.set_backs() {
            *self = Kept { set_backs: table.set_backs(), ..Kept::default() };
        }
    }

    fn find(&self, place: &[u8]) -> Option<(&Vec<u8>, &Hint)> {
        let up_to = (Bound::Unbounded, Bound::Included(place));
        let found = self.ranges.range::<[u8], _>(up_to).next_back();
        found.filter(|(_, hint)| hint.end.is_empty() || place < hint.end.as_slice())
    }

    fn hear(&mut self, range: &KeyRange, route: &Route) {
        let begins_within = |start: &[u8]| range.end.is_empty() || start < range.end.as_slice();
        let before =
            self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(range.start.as_slice())));
        let first = before.map(|(start, _)| start).next_back().unwrap_or(&range.start).clone();
        let of_both: Vec<Vec<u8>> = self
            .ranges
            .range(first..)
            .take_while(|(start, _)| begins_within(start))
            .filter(|(_, hint)| hint.end.is_empty() || range.start < hint.end)
            .map(|(start, _)| start.clone())
            .collect();
        let heard =
            |end: &[u8]| Hint { keyspace: range.keyspace_id, end: end.to_vec(), route: route.clone() };
        // Where the new range goes on behind what was there already. `None`: it does not.
        let mut from = Some(range.start.clone());
        for start in of_both {
            let Some(known) = self.ranges.remove(&start) else { continue };
            if known.route.epoch >= route.epoch {
                if let Some(from) = from.take().filter(|from| *from < start) {
                    self.ranges.insert(from, heard(&start));
                }
                from = ends_before(&known.end, &range.end).then(|| known.end.clone());
                self.ranges.insert(start, known);
                continue;
            }
            if ends_before(&range.end, &known.end) {
                self.ranges.insert(range.end.clone(), known.clone());
            }
            if start < range.start {
                self.ranges.insert(start, Hint { end: range.start.clone(), ..known });
            }
        }
        if let Some(from) = from {
            self.ranges.insert(from, heard(&range.end));
        }
    }
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{self, WatchRoutesResponse};
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    fn range(start: u16, end: u16) -> KeyRange {
        let bound = |at: u16| if at == 0 { Vec::new() } else { at.to_be_bytes().to_vec() };
        KeyRange { keyspace_id: 9, start: bound(start), end: bound(end), hashed: false }
    }

    fn table(revision: u64, epoch: u64) -> WatchRoutesResponse {
        let all = admin::Route { region_id: 1, epoch, range: Some(range(0, 0)), ..admin::Route::default() };
        let changed = vec![all];
        WatchRoutesResponse { revision, snapshot: true, complete: true, changed, ..Default::default() }
    }

    fn route(region_id: u64, epoch: u64, table: &RouteTable) -> Route {
        Route { region_id, epoch, ..table.get(1).unwrap().clone() }
    }

    /// Goal: of all that was heard of a key, the highest epoch counts, and what the watch knows as well goes. Method: ranges at random over 40 keys, in any order,
    /// beside a list of what each key has to be.
    #[test]
    fn the_highest_epoch_of_each_key_is_kept() {
        for seed in 0..500 {
            let (mut random, hints, mut known) =
                (StdRng::seed_from_u64(seed), Hints::default(), RouteTable::default());
            known.begin(0);
            known.take(table(5, 10)).unwrap();
            let mut wanted = [(1, 10); 40];
            for region_id in 2..30 {
                let (start, end) = (random.random_range(0..40), random.random_range(1..=40));
                let (start, end) = if start < end { (start, end) } else { (end, start + 1) };
                let epoch = random.random_range(5..25);
                let to = if end == 40 { 0 } else { end };
                hints.hear(&range(start, to), &route(region_id, epoch, &known), &known);
                for key in &mut wanted[usize::from(start)..usize::from(end)] {
                    // The first one that says so much stays.
                    *key = if epoch > key.1 { (region_id, epoch) } else { *key };
                }
                for (at, wanted) in wanted.iter().enumerate() {
                    let place = u16::try_from(at).unwrap().to_be_bytes();
                    let told = known.get(1).unwrap();
                    let found = hints.newer(&place, told, &known).unwrap_or_else(|| told.clone());
                    assert_eq!((found.region_id, found.epoch), *wanted, "seed {seed}, key {at}");
                }
            }
            known.take(table(6, 25)).unwrap();
            for at in 0..40_u16 {
                assert_eq!(hints.newer(&at.to_be_bytes(), known.get(1).unwrap(), &known), None);
            }
            assert!(
                !hints.any.load(Ordering::Acquire),
                "seed {seed}: nothing is kept that the watch has told"
            );
        }
    }

    /// Goal: whoever lives without a watch does not grow for ever, and epochs begin anew where the store was set back. Method: more ranges than are kept; a snapshot
    /// of a lower revision.
    #[test]
    fn hints_are_bounded_and_end_with_their_store() {
        let (hints, mut known) = (Hints::default(), RouteTable::default());
        known.begin(0);
        known.take(table(5, 1)).unwrap();
        for start in 0..u16::MAX {
            hints.hear(&range(start, start + 1), &route(2, 2, &known), &known);
        }
        let last = (u16::MAX - 1).to_be_bytes();
        assert!((KEPT / 2..=KEPT).contains(&hints.kept.read().unwrap().ranges.len()));
        assert!(hints.newer(&last, known.get(1).unwrap(), &known).is_some());
        known.begin(5);
        known.take(table(4, 1)).unwrap();
        assert_eq!(hints.newer(&last, known.get(1).unwrap(), &known), None);
        assert_eq!(hints.kept.read().unwrap().ranges.len(), 0);
    }
}
