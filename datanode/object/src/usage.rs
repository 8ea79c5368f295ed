//! Decides from the records and the catalog whether a region's data can still be needed. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use datanode::{Epoch, RegionId};
use metasrv_core::catalog::Index;

use crate::record::{Record, RecordedRange};

pub(crate) struct Usage {
    /// The recorded ranges of each keyspace.
    ranges: BTreeMap<u64, Vec<RecordedRange>>,
    dropped_keyspaces: BTreeSet<u64>,
    catalog: Index,
}

impl Usage {
    pub fn new<'a>(records: impl Iterator<Item = &'a Record>, catalog: &[String]) -> Usage {
        let (mut ranges, catalog) = (BTreeMap::<u64, Vec<RecordedRange>>::new(), Index::new(catalog));
        for range in records.filter(|record| !record.deleted).flat_map(|record| &record.ranges) {
            ranges.entry(range.keyspace).or_default().push(range.clone());
        }
        let newest =
            |ranges: &[RecordedRange]| Epoch(ranges.iter().map(|range| range.epoch).max().unwrap_or(0));
        let dropped = ranges
            .iter()
            .filter(|(keyspace, ranges)| catalog.is_keyspace_dropped(**keyspace, newest(ranges)));
        let dropped_keyspaces = dropped.map(|(keyspace, _)| *keyspace).collect();
        ranges.values_mut().for_each(|ranges| ranges.sort_by(|one, other| one.span.cmp(&other.span)));
        Usage { ranges, dropped_keyspaces, catalog }
    }

    /// Returns whether the catalog shows the region, or its keyspace, as dropped.
    pub fn is_dropped(&self, region: RegionId, record: &Record) -> bool {
        match record.range() {
            Some(range) => self.dropped_keyspaces.contains(&range.keyspace),
            None => self.catalog.is_region_dropped(region, Epoch(record.epoch)),
        }
    }

    /// Returns whether newer ranges have all keys of the region. Recovery gives each key to the range with the highest epoch.
    pub fn is_replaced(&self, record: &Record) -> bool {
        let is_covered = |own: &RecordedRange| {
            let all = self.ranges.get(&own.keyspace).map_or(&[][..], Vec::as_slice);
            let before_end = &all[..all.partition_point(|other| other.span.start < own.span.end)];
            let newer =
                before_end.iter().filter(|other| other.epoch > own.epoch && other.span.end > own.span.start);
            own.span.subtract(newer.map(|other| &other.span)).is_empty()
        };
        !record.ranges.is_empty() && record.ranges.iter().all(is_covered)
    }
}

/// Returns the sources of the take-overs into these regions that can still be undone.
pub(crate) fn sources<'a>(takers: impl Iterator<Item = &'a Record>) -> BTreeSet<RegionId> {
    takers.flat_map(|record| &record.sources).map(|source| RegionId(source.region)).collect()
}
