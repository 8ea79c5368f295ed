//! The set of open regions: their leases, the set's digest, and the changes not yet reported to metasrv.
//!
//! Each change of a region's role or epoch increments the set's *version*. A renewal names the version that
//! it applies to, so it does not cover a region that was opened, raised or stopped after the request.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_core::digest::Digest;
use metasrv_core::id::RegionId;
use metasrv_core::procedure::instruction::OpenRegion;

use crate::lease::range_index::RangeIndex;
use crate::lease::region_lease::RegionLeaseHandle;
use crate::region_server::RegionStat;

/// The lease handles of all open regions, with the digest and version of the set.
#[derive(Default)]
pub(crate) struct OpenRegions {
    handles: BTreeMap<RegionId, RegionLeaseHandle>,
    digest: Digest,
    version: u64,
    /// Regions that changed since the last heartbeat.
    unreported: BTreeSet<RegionId>,
    /// Only the shard layer looks regions up by key, so other embedders have no index.
    ranges: Option<RangeIndex>,
}

impl OpenRegions {
    /// Indexes the ranges of regions that are opened from now on.
    pub(crate) fn index_ranges(&mut self) {
        self.ranges.get_or_insert_default();
    }

    /// Returns the indexed region that has `key` under the highest epoch. It may be a candidate.
    pub(crate) fn find(&self, key: &[u8]) -> Option<RegionId> {
        self.ranges.as_ref()?.find(key)
    }

    pub(crate) fn get(&self, region: RegionId) -> Option<&RegionLeaseHandle> {
        self.handles.get(&region)
    }

    /// Iterates over the open regions in ascending order of id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&RegionId, &RegionLeaseHandle)> {
        self.handles.iter()
    }

    /// Iterates over the region ids above `region`, or over all for `None`, in ascending order.
    pub(crate) fn ids_after(&self, region: Option<RegionId>) -> impl Iterator<Item = &RegionId> {
        let after = region.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        self.handles.range((after, std::ops::Bound::Unbounded)).map(|(region, _)| region)
    }

    pub(crate) fn len(&self) -> usize {
        self.handles.len()
    }

    /// Returns the digest of the ids, roles and epochs of all open regions.
    pub(crate) fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the set's version, which each change increments.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns the version that the next change will produce.
    pub(crate) fn next_version(&self) -> u64 {
        self.version.saturating_add(1)
    }

    /// Adds a region. Its handle must have been created with [`OpenRegions::next_version`].
    pub(crate) fn insert(&mut self, region: RegionId, handle: RegionLeaseHandle) {
        let held = handle.reported_state();
        index(&mut self.ranges, &handle);
        self.handles.insert(region, handle);
        self.record_change(region, None, Some(held));
    }

    /// Removes a region and returns its handle.
    pub(crate) fn remove(&mut self, region: RegionId) -> Option<RegionLeaseHandle> {
        let removed = self.handles.remove(&region)?;
        unindex(&mut self.ranges, &removed);
        self.record_change(region, Some(removed.reported_state()), None);
        Some(removed)
    }

    /// Calls `change` with a region's handle and the set's next version. Every change of role or epoch must
    /// go through here, to keep the digest current.
    pub(crate) fn change(&mut self, region: RegionId, change: impl FnOnce(&RegionLeaseHandle, u64)) {
        let next = self.next_version();
        let Some(handle) = self.handles.get(&region) else { return };
        let before = handle.reported_state();
        unindex(&mut self.ranges, handle);
        change(handle, next);
        index(&mut self.ranges, handle);
        let after = handle.reported_state();
        if before != after {
            self.record_change(region, Some(before), Some(after));
        }
    }

    fn record_change(&mut self, region: RegionId, before: Option<OpenRegion>, after: Option<OpenRegion>) {
        if let Some(before) = before {
            self.digest.remove(region, before);
        }
        if let Some(after) = after {
            self.digest.insert(region, after);
        }
        self.version = self.next_version();
        self.unreported.insert(region);
    }

    /// Returns the regions that changed since the last heartbeat, and marks them as reported.
    pub(crate) fn take_unreported(&mut self) -> BTreeSet<RegionId> {
        std::mem::take(&mut self.unreported)
    }
}

fn index(ranges: &mut Option<RangeIndex>, handle: &RegionLeaseHandle) {
    if let Some(ranges) = ranges
        && let Some(range) = handle.range()
    {
        ranges.insert(handle.region(), handle.epoch(), &range);
    }
}

fn unindex(ranges: &mut Option<RangeIndex>, handle: &RegionLeaseHandle) {
    if let Some(ranges) = ranges
        && let Some(range) = handle.range()
    {
        ranges.remove(handle.region(), &range);
    }
}

/// Adds the read and write units in `stats` to each region's key samples. `now_ms` is the time since the
/// keeper's creation.
pub(crate) fn record_units(open: &OpenRegions, stats: &[RegionStat], now_ms: u64) {
    for stat in stats.iter().filter(|stat| stat.rcus > 0 || stat.wcus > 0) {
        if let Some(region) = open.get(stat.region) {
            region.samples().add_units(stat.rcus, stat.wcus, now_ms);
        }
    }
}
