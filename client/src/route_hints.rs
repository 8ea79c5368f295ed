//! Route hints: the newer routes that datanodes return when they reject a key.
//!
//! The epoch of a key only increases, so the route with the higher epoch is newer, regardless of its source.
//! A hint is kept until the route watch has caught up with it. Stored ranges never overlap: where two hints
//! would, the higher epoch wins.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};

use metasrv_proto::admin::KeyRange;
use parking_lot::RwLock;

use crate::route_table::{Route, RouteTable};

/// Maximum number of hinted ranges. With two bounds of 256 bytes each, they take about 10 MiB. Only a router
/// that runs for a long time without a working watch reaches this limit.
const MAX_HINTS: usize = 16_384;

/// The route hints for one keyspace.
#[derive(Default)]
pub(crate) struct RouteHints {
    map: RwLock<HintMap>,
    /// Whether there are any hints. Usually there are none, and lookups then skip the lock.
    non_empty: AtomicBool,
}

#[derive(Default)]
struct HintMap {
    /// The hints, keyed by the start of their range.
    ranges: BTreeMap<Vec<u8>, RouteHint>,
    /// The route table's rollback count when these hints were recorded. A rollback resets epochs, which
    /// invalidates all hints.
    set_backs: u64,
}

#[derive(Clone)]
struct RouteHint {
    keyspace: u64,
    /// Exclusive end of the range. Empty if the range is unbounded.
    end: Vec<u8>,
    route: Route,
}

impl RouteHints {
    /// Returns the hinted route for the position `place`, if it is newer than the route from the watch.
    /// Removes the hint if it has become obsolete.
    pub(crate) fn newer_route(&self, place: &[u8], told: &Route, table: &RouteTable) -> Option<Route> {
        if !self.non_empty.load(Ordering::Acquire) {
            return None;
        }
        let kept = self.map.read();
        let (start, hint) = kept.find(place)?;
        if kept.set_backs == table.set_backs() {
            // Datanodes would refuse a hint from before a restore for ever.
            let is_same_cluster = hint.route.identity().matches(told.identity());
            if hint.route.epoch > told.epoch && is_same_cluster && table.has_keyspace(hint.keyspace) {
                return Some(hint.route.clone());
            }
            if !is_covered_by_table(table, start, hint) {
                return None;
            }
        }
        let start = start.clone();
        drop(kept);
        self.remove_if_obsolete(&start, table);
        None
    }

    /// Removes the hint at `start` if the watch has caught up with it. Removes all hints after a rollback of
    /// the store.
    fn remove_if_obsolete(&self, start: &[u8], table: &RouteTable) {
        let mut kept = self.map.write();
        kept.clear_after_rollback(table);
        // Check again, because the hint may have been replaced since the read lock was released.
        if kept.ranges.get(start).is_some_and(|hint| is_covered_by_table(table, start, hint)) {
            kept.ranges.remove(start);
        }
        self.non_empty.store(!kept.ranges.is_empty(), Ordering::Release);
    }

    /// Records a datanode's hint that `route` owns the keys in `range`.
    pub(crate) fn insert(&self, range: &KeyRange, route: &Route, table: &RouteTable) {
        let mut kept = self.map.write();
        kept.clear_after_rollback(table);
        // Epochs of a dropped keyspace cannot be compared with those of the keyspace that replaces it.
        if kept.ranges.values().next().is_some_and(|hint| hint.keyspace != range.keyspace_id) {
            kept.ranges.clear();
        }
        if kept.ranges.len() >= MAX_HINTS {
            kept.ranges.retain(|start, hint| !is_covered_by_table(table, start, hint));
            // Evict a quarter at once, so that the next inserts need no full scan. An evicted hint costs only
            // one more rejected request.
            while kept.ranges.len() > MAX_HINTS / 4 * 3 {
                kept.ranges.pop_first();
            }
        }
        kept.insert(range, route);
        self.non_empty.store(!kept.ranges.is_empty(), Ordering::Release);
    }
}

/// Returns whether the table's routes for the hint's whole range are at least as new as the hint.
fn is_covered_by_table(table: &RouteTable, start: &[u8], hint: &RouteHint) -> bool {
    let mut at = start;
    loop {
        match table.range_at(hint.keyspace, at) {
            Some((told, _)) if told.epoch < hint.route.epoch => return false,
            Some((_, range)) if ends_before(range.end(), &hint.end) => at = range.end(),
            // Either the whole range is covered, or the table has no route because the keyspace was dropped.
            _ => return true,
        }
    }
}

/// Returns whether the range end `end` lies before `other`. An empty end is unbounded.
fn ends_before(end: &[u8], other: &[u8]) -> bool {
    !end.is_empty() && (other.is_empty() || end < other)
}

impl HintMap {
    /// Discards all hints if the store was rolled back since they were recorded.
    fn clear_after_rollback(&mut self, table: &RouteTable) {
        if self.set_backs != table.set_backs() {
            *self = HintMap { set_backs: table.set_backs(), ..HintMap::default() };
        }
    }

    fn find(&self, place: &[u8]) -> Option<(&Vec<u8>, &RouteHint)> {
        let up_to = (Bound::Unbounded, Bound::Included(place));
        let found = self.ranges.range::<[u8], _>(up_to).next_back();
        found.filter(|(_, hint)| hint.end.is_empty() || place < hint.end.as_slice())
    }

    fn insert(&mut self, range: &KeyRange, route: &Route) {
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
            |end: &[u8]| RouteHint { keyspace: range.keyspace_id, end: end.to_vec(), route: route.clone() };
        // Start of the part of the new range that is not inserted yet, or `None` if nothing remains.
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
                self.ranges.insert(start, RouteHint { end: range.start.clone(), ..known });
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
    use rand::{RngExt as _, SeedableRng as _};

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

    /// Checks that each key gets the hint with the highest epoch, and that hints are removed once the watch
    /// catches up. Compares random ranges over 40 keys with a per-key model.
    #[test]
    fn the_highest_epoch_of_each_key_is_kept() {
        for seed in 0..500 {
            let (mut random, hints, mut known) =
                (StdRng::seed_from_u64(seed), RouteHints::default(), RouteTable::default());
            known.begin_stream(0);
            known.apply(table(5, 10)).unwrap();
            let mut wanted = [(1, 10); 40];
            for region_id in 2..30 {
                let (start, end) = (random.random_range(0..40), random.random_range(1..=40));
                let (start, end) = if start < end { (start, end) } else { (end, start + 1) };
                let epoch = random.random_range(5..25);
                let to = if end == 40 { 0 } else { end };
                hints.insert(&range(start, to), &route(region_id, epoch, &known), &known);
                for key in &mut wanted[usize::from(start)..usize::from(end)] {
                    // On equal epochs, the earlier hint wins.
                    *key = if epoch > key.1 { (region_id, epoch) } else { *key };
                }
                for (at, wanted) in wanted.iter().enumerate() {
                    let place = u16::try_from(at).unwrap().to_be_bytes();
                    let told = known.get(1).unwrap();
                    let found = hints.newer_route(&place, told, &known).unwrap_or_else(|| told.clone());
                    assert_eq!((found.region_id, found.epoch), *wanted, "seed {seed}, key {at}");
                }
            }
            known.apply(table(6, 25)).unwrap();
            for at in 0..40_u16 {
                assert_eq!(hints.newer_route(&at.to_be_bytes(), known.get(1).unwrap(), &known), None);
            }
            assert!(
                !hints.non_empty.load(Ordering::Acquire),
                "seed {seed}: nothing is kept that the watch has told"
            );
        }
    }

    /// Checks that the number of hints is bounded without a watch, and that a rollback of the store discards
    /// them.
    #[test]
    fn hints_are_bounded_and_end_with_their_store() {
        let (hints, mut known) = (RouteHints::default(), RouteTable::default());
        known.begin_stream(0);
        known.apply(table(5, 1)).unwrap();
        for start in 0..u16::MAX {
            hints.insert(&range(start, start + 1), &route(2, 2, &known), &known);
        }
        let last = (u16::MAX - 1).to_be_bytes();
        assert!((MAX_HINTS / 2..=MAX_HINTS).contains(&hints.map.read().ranges.len()));
        assert!(hints.newer_route(&last, known.get(1).unwrap(), &known).is_some());
        known.begin_stream(5);
        known.apply(table(4, 1)).unwrap();
        assert_eq!(hints.newer_route(&last, known.get(1).unwrap(), &known), None);
        assert_eq!(hints.map.read().ranges.len(), 0);
    }
}
