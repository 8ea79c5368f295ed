//! A compact ordered map keyed by region id.
//!
//! Region ids are allocated in ascending order, so most inserts append. A `BTreeMap` filled that way leaves
//! its leaves half empty, with 6 of 11 slots used. This map keeps its entries in sorted rows of up to 128,
//! each in its own nearly full allocation. A `BTreeMap` indexes the rows by a lower bound of their ids.
//!
//! | operation | effect | cost |
//! | --- | --- | --- |
//! | insert above all ids | appends to the last row, or starts a new row if that one is full | O(log n) |
//! | insert in between | shifts the row's tail; splits a full row in two | O(log n), plus moving a few kilobytes |
//! | remove | shifts the row's tail; merges nearly empty rows | O(log n), plus moving a few kilobytes |
//!
//! Iteration is in id order. The map is unsuitable for large values, because inserts and removals move them.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Bound;

use crate::id::RegionId;

/// Maximum number of entries in a row. With the largest entries in use (48 bytes), a row takes 6 kB and is
/// moved in about 0.1 µs.
const MAX_ROW_LEN: usize = 128;

/// A row's capacity grows by its length divided by this value, so an eighth of a row is unused on average.
const GROWTH_DIVISOR: usize = 4;

type Row<V> = Vec<(RegionId, V)>;

/// An ordered map from region ids to small values, with little memory overhead per entry.
#[derive(Clone)]
pub struct RegionMap<V> {
    /// The sorted rows, none of them empty. A row's key is at most its first id, and above all ids of the
    /// previous row.
    rows: BTreeMap<RegionId, Row<V>>,
    len: usize,
}

impl<V> RegionMap<V> {
    /// Creates an empty map.
    pub fn new() -> RegionMap<V> {
        RegionMap { rows: BTreeMap::new(), len: 0 }
    }

    /// Returns the number of regions in the map.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the value of `region`.
    pub fn get(&self, region: &RegionId) -> Option<&V> {
        let (_, row) = self.rows.range(..=*region).next_back()?;
        let at = find(row, *region).ok()?;
        row.get(at).map(|(_, value)| value)
    }

    /// Returns a mutable reference to the value of `region`.
    pub fn get_mut(&mut self, region: &RegionId) -> Option<&mut V> {
        let (_, row) = self.rows.range_mut(..=*region).next_back()?;
        let at = find(row, *region).ok()?;
        row.get_mut(at).map(|(_, value)| value)
    }

    /// Returns whether the map contains `region`.
    pub fn contains_key(&self, region: &RegionId) -> bool {
        self.get(region).is_some()
    }

    /// Sets the value of `region`, and returns the previous value.
    pub fn insert(&mut self, region: RegionId, value: V) -> Option<V> {
        let Some(key) = self.row_key_for(region) else {
            self.rows.insert(region, vec![(region, value)]);
            self.len = self.len.saturating_add(1);
            return None;
        };
        let row = self.rows.get_mut(&key)?;
        let at = match find(row, region) {
            Ok(at) => return row.get_mut(at).map(|(_, old)| std::mem::replace(old, value)),
            Err(at) => at,
        };
        self.len = self.len.saturating_add(1);
        if row.len() < MAX_ROW_LEN {
            make_room(row);
            row.insert(at, (region, value));
        } else if at == MAX_ROW_LEN {
            // The id is above all ids of this full row. Start a new row, so that this one stays full.
            self.rows.insert(region, vec![(region, value)]);
        } else {
            let mut upper = row.split_off(MAX_ROW_LEN / 2);
            row.shrink_to_fit();
            match at.checked_sub(MAX_ROW_LEN / 2) {
                Some(above) => upper.insert(above, (region, value)),
                None => {
                    make_room(row);
                    row.insert(at, (region, value));
                }
            }
            if let Some((first, _)) = upper.first() {
                self.rows.insert(*first, upper);
            }
        }
        None
    }

    /// Removes `region`, and returns its value.
    pub fn remove(&mut self, region: &RegionId) -> Option<V> {
        let (key, row) = self.rows.range_mut(..=*region).next_back()?;
        let (key, at) = (*key, find(row, *region).ok()?);
        let (_, value) = row.remove(at);
        self.len = self.len.saturating_sub(1);
        let left = row.len();
        if left == 0 {
            self.rows.remove(&key);
        } else if left <= MAX_ROW_LEN / GROWTH_DIVISOR {
            self.merge_row(key);
        } else if row.capacity() > left.saturating_mul(2) {
            row.shrink_to_fit();
        }
        Some(value)
    }

    /// Merges the row at `key` with a neighbour, if together they fill at most half a row.
    fn merge_row(&mut self, key: RegionId) {
        let before = self.rows.range(..key).next_back().map(|(before, _)| *before);
        let behind = (Bound::Excluded(key), Bound::Unbounded);
        let behind = self.rows.range(behind).next().map(|(behind, _)| *behind);
        for (lower, upper) in
            before.map(|before| (before, key)).into_iter().chain(behind.map(|behind| (key, behind)))
        {
            let length = |key| self.rows.get(&key).map_or(0, Vec::len);
            if length(lower).saturating_add(length(upper)) > MAX_ROW_LEN / 2 {
                continue;
            }
            if let Some(mut tail) = self.rows.remove(&upper)
                && let Some(row) = self.rows.get_mut(&lower)
            {
                row.reserve_exact(tail.len());
                row.append(&mut tail);
            }
            return;
        }
        if let Some(row) = self.rows.get_mut(&key) {
            row.shrink_to_fit();
        }
    }

    /// Returns the key of the row that `region` belongs in. If the id is below all keys, lowers the first
    /// row's key to it.
    fn row_key_for(&mut self, region: RegionId) -> Option<RegionId> {
        if let Some((key, _)) = self.rows.range(..=region).next_back() {
            return Some(*key);
        }
        let (_, row) = self.rows.pop_first()?;
        self.rows.insert(region, row);
        Some(region)
    }

    /// Iterates over the regions and their values in id order.
    pub fn iter(&self) -> Iter<'_, V> {
        self.rows.values().flatten().map(pair)
    }

    /// Iterates in id order over the entries with ids above `after`, or over all entries if `after` is
    /// `None`.
    pub fn iter_after(&self, after: Option<RegionId>) -> impl Iterator<Item = (&RegionId, &V)> {
        let key = after.and_then(|after| self.rows.range(..=after).next_back()).map(|(key, _)| *key);
        let rows = key.map_or_else(|| self.rows.range(..), |key| self.rows.range(key..));
        rows.flat_map(move |(_, row)| {
            let begin = after.map_or(0, |after| row.partition_point(|(id, _)| *id <= after));
            row.get(begin..).unwrap_or_default().iter().map(pair)
        })
    }

    /// Iterates over the regions in id order, with mutable references to their values.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&RegionId, &mut V)> {
        self.rows.values_mut().flatten().map(|(region, value)| (&*region, value))
    }

    /// Iterates over the region ids in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &RegionId> {
        self.iter().map(|(region, _)| region)
    }

    /// Iterates over the values in id order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

/// The iterator returned by [`RegionMap::iter`].
pub type Iter<'a, V> = std::iter::Map<
    std::iter::Flatten<std::collections::btree_map::Values<'a, RegionId, Row<V>>>,
    fn(&'a (RegionId, V)) -> (&'a RegionId, &'a V),
>;

fn pair<V>((region, value): &(RegionId, V)) -> (&RegionId, &V) {
    (region, value)
}

fn find<V>(row: &Row<V>, region: RegionId) -> Result<usize, usize> {
    match row.last() {
        // Fast path: most inserts append.
        Some((last, _)) if *last < region => Err(row.len()),
        _ => row.binary_search_by_key(&region, |(id, _)| *id),
    }
}

fn make_room<V>(row: &mut Row<V>) {
    let length = row.len();
    if length == row.capacity() {
        row.reserve_exact(
            (length / GROWTH_DIVISOR).max(GROWTH_DIVISOR).min(MAX_ROW_LEN.saturating_sub(length)),
        );
    }
}

impl<V> Default for RegionMap<V> {
    fn default() -> RegionMap<V> {
        RegionMap::new()
    }
}

impl<V: fmt::Debug> fmt::Debug for RegionMap<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// Compares the entries, regardless of how they are divided into rows.
impl<V: PartialEq> PartialEq for RegionMap<V> {
    fn eq(&self, other: &RegionMap<V>) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<V: Eq> Eq for RegionMap<V> {}

impl<V: Hash> Hash for RegionMap<V> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.len.hash(hasher);
        self.iter().for_each(|entry| entry.hash(hasher));
    }
}

impl<V> FromIterator<(RegionId, V)> for RegionMap<V> {
    fn from_iter<I: IntoIterator<Item = (RegionId, V)>>(entries: I) -> RegionMap<V> {
        let mut map = RegionMap::new();
        map.extend(entries);
        map
    }
}

impl<V> Extend<(RegionId, V)> for RegionMap<V> {
    fn extend<I: IntoIterator<Item = (RegionId, V)>>(&mut self, entries: I) {
        for (region, value) in entries {
            self.insert(region, value);
        }
    }
}

impl<'a, V> IntoIterator for &'a RegionMap<V> {
    type Item = (&'a RegionId, &'a V);
    type IntoIter = Iter<'a, V>;

    fn into_iter(self) -> Iter<'a, V> {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the total capacity of all rows, in entries.
    fn capacity(map: &RegionMap<u64>) -> usize {
        map.rows.values().map(Vec::capacity).sum()
    }

    fn assert_invariants(map: &RegionMap<u64>) {
        let rows: Vec<_> = map.rows.iter().collect();
        assert!(rows.iter().all(|(_, row)| !row.is_empty() && row.len() <= MAX_ROW_LEN));
        assert!(rows.iter().all(|(key, row)| **key <= row[0].0));
        assert!(rows.windows(2).all(|pair| pair[0].1.last().map(|(id, _)| id) < Some(pair[1].0)));
        assert!(map.keys().is_sorted_by(|a, b| a < b));
        assert_eq!(map.len(), map.iter().count());
    }

    #[derive(Clone, Debug)]
    enum Step {
        Insert(u64),
        Append,
        Remove(u64),
        /// Removes a range of ids, as a drain does.
        RemoveFrom(u64, u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0_u64..2_000).prop_map(Step::Insert),
            4 => Just(Step::Append),
            4 => (0_u64..2_000).prop_map(Step::Remove),
            1 => (0_u64..2_000, 1_u64..400).prop_map(|(from, count)| Step::RemoveFrom(from, count)),
        ]
    }

    proptest! {
        /// Checks random changes against `BTreeMap`.
        #[test]
        fn it_does_what_the_standard_map_does(
            begin in 0_u64..1_500,
            steps in proptest::collection::vec(step(), 0..400),
            after in proptest::option::of(0_u64..2_500),
        ) {
            let mut map: RegionMap<u64> = (0..begin).map(|id| (RegionId(id), id)).collect();
            let mut model: BTreeMap<RegionId, u64> = (0..begin).map(|id| (RegionId(id), id)).collect();
            for (number, step) in (10_000_u64..).zip(steps) {
                match step {
                    Step::Insert(id) => {
                        prop_assert_eq!(map.insert(RegionId(id), number), model.insert(RegionId(id), number));
                    }
                    Step::Append => {
                        let id = RegionId(model.keys().next_back().map_or(0, |last| last.0 + 1));
                        prop_assert_eq!(map.insert(id, number), model.insert(id, number));
                    }
                    Step::Remove(id) => {
                        prop_assert_eq!(map.remove(&RegionId(id)), model.remove(&RegionId(id)));
                    }
                    Step::RemoveFrom(from, count) => {
                        for id in (from..from + count).map(RegionId) {
                            prop_assert_eq!(map.remove(&id), model.remove(&id));
                        }
                    }
                }
            }
            assert_invariants(&map);
            prop_assert!(map.iter().eq(model.iter()));
            for id in (0..2_500).map(RegionId) {
                prop_assert_eq!(map.get(&id), model.get(&id));
            }
            let after = after.map(RegionId);
            let rest = model.iter().filter(|(id, _)| after.is_none_or(|after| **id > after));
            prop_assert!(map.iter_after(after).eq(rest));
            for (_, value) in map.iter_mut() {
                *value += 1;
            }
            prop_assert!(map.values().copied().eq(model.values().map(|value| value + 1)));
        }
    }

    /// Checks that little capacity is unused after ascending inserts, and after most entries are removed.
    #[test]
    fn little_is_empty_whatever_comes_and_goes() {
        let mut map: RegionMap<u64> = (0..10_000).map(|id| (RegionId(id), id)).collect();
        assert!(capacity(&map) <= 10_000 + MAX_ROW_LEN, "{}", capacity(&map));
        assert_eq!(map.rows.len(), 10_000_usize.div_ceil(MAX_ROW_LEN));
        for id in (0..10_000).filter(|id| id % 10 != 0).map(RegionId) {
            map.remove(&id);
        }
        assert_invariants(&map);
        assert_eq!(map.len(), 1_000);
        assert!(capacity(&map) <= 2_000, "{}", capacity(&map));
        assert!(map.rows.len() <= 1_000 / (MAX_ROW_LEN / 8), "{}", map.rows.len());
    }

    #[test]
    fn equal_maps_may_be_cut_differently() {
        let ascending: RegionMap<u64> = (0..1_000).map(|id| (RegionId(id), id)).collect();
        let descending: RegionMap<u64> = (0..1_000).rev().map(|id| (RegionId(id), id)).collect();
        assert_ne!(ascending.rows.len(), descending.rows.len());
        assert_eq!(ascending, descending);
        assert_eq!(ascending.get(&RegionId(7)), Some(&7));
        assert!(
            !ascending.contains_key(&RegionId(1_000)) && !RegionMap::<u64>::new().contains_key(&RegionId(0))
        );
    }
}
