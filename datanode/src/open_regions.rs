//! The open regions of this process: their leases, the digest of all of them, and what metasrv was not told of yet.
//!
//! Each change of how a region is held raises the *version* of the set. An answer names the version of the set that it
//! renews, so a region that was opened, raised or stopped since the request takes nothing from it.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_core::digest::Digest;
use metasrv_core::id::RegionId;
use metasrv_core::procedure::instruction::Held;

use crate::range_index::RangeIndex;
use crate::region_lease::RegionLeaseHandle;

/// See the module.
#[derive(Default)]
pub(crate) struct OpenRegions {
    handles: BTreeMap<RegionId, RegionLeaseHandle>,
    digest: Digest,
    version: u64,
    /// Changed since the last request that said what has changed.
    unsaid: BTreeSet<RegionId>,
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

    /// The lease of an open region.
    pub(crate) fn get(&self, region: RegionId) -> Option<&RegionLeaseHandle> {
        self.handles.get(&region)
    }

    /// All of them, in the order of ids.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&RegionId, &RegionLeaseHandle)> {
        self.handles.iter()
    }

    /// Those behind this one, in the order of ids.
    pub(crate) fn after(&self, region: Option<RegionId>) -> impl Iterator<Item = &RegionId> {
        let after = region.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        self.handles.range((after, std::ops::Bound::Unbounded)).map(|(region, _)| region)
    }

    /// How many are open.
    pub(crate) fn len(&self) -> usize {
        self.handles.len()
    }

    /// Of all that is open.
    pub(crate) fn digest(&self) -> Digest {
        self.digest
    }

    /// Raised by each change.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// The version that the next change will have.
    pub(crate) fn next_version(&self) -> u64 {
        self.version.saturating_add(1)
    }

    /// Opens a region, whose lease was made for [`OpenRegions::next_version`].
    pub(crate) fn insert(&mut self, region: RegionId, handle: RegionLeaseHandle) {
        let held = handle.held();
        index(&mut self.ranges, &handle);
        self.handles.insert(region, handle);
        self.changed(region, None, Some(held));
    }

    /// Closes a region.
    pub(crate) fn remove(&mut self, region: RegionId) -> Option<RegionLeaseHandle> {
        let removed = self.handles.remove(&region)?;
        unindex(&mut self.ranges, &removed);
        self.changed(region, Some(removed.held()), None);
        Some(removed)
    }

    /// Changes how a region is held, by something that takes the version which that makes. Only here: the digest has to follow.
    pub(crate) fn change(&mut self, region: RegionId, change: impl FnOnce(&RegionLeaseHandle, u64)) {
        let next = self.next_version();
        let Some(handle) = self.handles.get(&region) else { return };
        let before = handle.held();
        unindex(&mut self.ranges, handle);
        change(handle, next);
        index(&mut self.ranges, handle);
        let after = handle.held();
        if before != after {
            self.changed(region, Some(before), Some(after));
        }
    }

    fn changed(&mut self, region: RegionId, before: Option<Held>, after: Option<Held>) {
        if let Some(before) = before {
            self.digest.remove(region, before);
        }
        if let Some(after) = after {
            self.digest.insert(region, after);
        }
        self.version = self.next_version();
        self.unsaid.insert(region);
    }

    /// What metasrv was not told of yet; from now on it counts as told.
    pub(crate) fn take_unsaid(&mut self) -> BTreeSet<RegionId> {
        std::mem::take(&mut self.unsaid)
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
