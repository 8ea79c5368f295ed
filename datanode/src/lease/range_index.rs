//! Finds the open region that has a key, in logarithmic time.
//!
//! Ranges overlap for a while during splits and merges, because a region keeps its range until it is raised or closed. The index
//! therefore divides the keys into segments, and lists every region that covers each segment.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::KeyRange;
use metasrv_proto::key::place;

/// A keyspace id, an epoch and a region. The greatest entry of a segment is the newest owner of its keys.
type Entry = (u64, Epoch, RegionId);

/// The ranges of a datanode that serves one keyspace. A keyspace that is created again has a higher id, and takes precedence.
#[derive(Default)]
pub(crate) struct RangeIndex {
    /// Segments by their start key. Index 0 is for range keyspaces, and index 1 for hash keyspaces.
    segments: [BTreeMap<Vec<u8>, Vec<Entry>>; 2],
}

impl RangeIndex {
    pub(crate) fn insert(&mut self, region: RegionId, epoch: Epoch, range: &KeyRange) {
        self.update(range, |entries| {
            entries.push((range.keyspace_id, epoch, region));
            entries.sort_unstable();
        });
    }

    pub(crate) fn remove(&mut self, region: RegionId, range: &KeyRange) {
        self.update(range, |entries| entries.retain(|(_, _, other)| *other != region));
    }

    pub(crate) fn find(&self, key: &[u8]) -> Option<RegionId> {
        let newest = |hashed: bool| {
            let segments = &self.segments[usize::from(hashed)];
            segments.range::<[u8], _>((Unbounded, Included(&*place(key, hashed)))).next_back()?.1.last()
        };
        newest(false).max(newest(true)).map(|(_, _, region)| *region)
    }

    /// Applies `change` to each segment of `range`, then joins segments that have become equal.
    fn update(&mut self, range: &KeyRange, change: impl Fn(&mut Vec<Entry>)) {
        let segments = &mut self.segments[usize::from(range.hashed)];
        let (start, end) = (range.start.as_slice(), Some(range.end.as_slice()).filter(|end| !end.is_empty()));
        if end.is_some_and(|end| end <= start) {
            return;
        }
        let before = |segments: &BTreeMap<Vec<u8>, Vec<Entry>>, bound: &[u8]| {
            let previous = segments.range::<[u8], _>((Unbounded, Excluded(bound))).next_back();
            previous.map(|(_, entries)| entries.clone()).unwrap_or_default()
        };
        let bounds = || std::iter::once(start).chain(end);
        for bound in bounds() {
            let entries = before(segments, bound);
            segments.entry(bound.to_vec()).or_insert(entries);
        }
        let covered = segments.range_mut::<[u8], _>((Included(start), end.map_or(Unbounded, Excluded)));
        covered.for_each(|(_, entries)| change(entries));
        for bound in bounds() {
            if segments.get(bound) == Some(&before(segments, bound)) {
                segments.remove(bound);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_index_agrees_with_a_linear_search(steps in prop::collection::vec((0..6_u64, 0..9_u8, 0..9_u8, any::<bool>()), 0..40)) {
            let (mut index, mut open) = (RangeIndex::default(), BTreeMap::<RegionId, (Epoch, KeyRange)>::new());
            let bound = |byte: u8| if byte == 0 { Vec::new() } else { vec![byte] };
            for (epoch, (region, start, end, stays_open)) in (1..).map(Epoch).zip(steps) {
                let region = RegionId(region);
                if let Some((_, range)) = open.remove(&region) {
                    index.remove(region, &range);
                }
                if stays_open {
                    let range = KeyRange { keyspace_id: 1, start: bound(start), end: bound(end), hashed: false };
                    index.insert(region, epoch, &range);
                    open.insert(region, (epoch, range));
                }
                for key in (0..10).map(bound) {
                    let owners = open.iter().filter(|(_, (_, range))| range.has_key(&key));
                    let newest = owners.max_by_key(|(_, (epoch, _))| *epoch).map(|(region, _)| *region);
                    prop_assert_eq!(index.find(&key), newest);
                }
                prop_assert!(index.segments[0].len() <= 2 * open.len());
            }
        }
    }
}
