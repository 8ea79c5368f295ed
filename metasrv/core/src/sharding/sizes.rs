//! Checks whether a split by size made a region smaller, so that a useless split is not repeated.
//!
//! A split does not help if one value fills the region, or if the storage reports the old size for a part.
//! The region is then not split again until its size changes. Waiting would not help, so there is no timed
//! retry.

use std::collections::BTreeMap;
use std::time::Duration;

use super::view::Keyspace;
use crate::id::RegionId;
use crate::share::scaled;
use crate::time::BootTime;

/// Time after a split within which both parts must appear in a view for their sizes to be compared.
const COMPARISON_WINDOW: Duration = Duration::from_secs(10 * 60);

/// A part with at least this share of the region's former size, in percent, has not become smaller.
const SHRUNK_PERCENT: u64 = 90;

/// A part with at most this share of the region's former size, in percent, has not grown.
const UNCHANGED_PERCENT: u64 = 102;

/// A region is split again when it exceeds this share, in percent, of the size that a split did not reduce.
const GROWN_PERCENT: u64 = 125;

/// A split by size whose parts have not been compared yet.
#[derive(Clone, Copy, Debug)]
struct PendingSplit {
    at: BootTime,
    /// The region's size in bytes before the split.
    bytes: u64,
    /// The region that the split created, once it has appeared in a view.
    child: Option<RegionId>,
}

/// Tracks the outcomes of splits that were triggered by a region's size.
#[derive(Clone, Default, Debug)]
pub struct SizeSplits {
    pending: BTreeMap<RegionId, PendingSplit>,
    /// Regions that their last split did not make smaller, with their size at that time.
    unreduced: BTreeMap<RegionId, u64>,
}

impl SizeSplits {
    /// Records that a split begins. `bytes` is the region's size if that is the reason for the split.
    pub fn begin(&mut self, region: RegionId, bytes: Option<u64>, now: BootTime) {
        match bytes {
            Some(bytes) => self.pending.insert(region, PendingSplit { at: now, bytes, child: None }),
            None => self.pending.remove(&region),
        };
    }

    /// Returns whether the region's latest split was by size, and its parts have not been compared yet.
    pub fn is_pending(&self, region: RegionId) -> bool {
        self.pending.contains_key(&region)
    }

    /// Records the new region of a split.
    pub fn record_child(&mut self, parent: RegionId, child: RegionId) {
        if let Some(pending) = self.pending.get_mut(&parent) {
            pending.child.get_or_insert(child);
        }
    }

    /// Compares the parts of recent splits, and forgets regions that are gone or have another size by now.
    pub fn observe(&mut self, keyspaces: &[Keyspace], now: BootTime) {
        self.pending.retain(|_, pending| now.since(pending.at) < COMPARISON_WINDOW);
        if self.pending.is_empty() && self.unreduced.is_empty() {
            return;
        }
        let percent = |bytes: u64, percent: u64| scaled(bytes, percent, 100);
        let earlier = std::mem::take(&mut self.unreduced);
        for keyspace in keyspaces {
            for region in &keyspace.regions {
                let is_same = |bytes: &&u64| {
                    (percent(**bytes, SHRUNK_PERCENT)..=percent(**bytes, GROWN_PERCENT))
                        .contains(&region.bytes)
                };
                self.unreduced
                    .extend(earlier.get(&region.region).filter(is_same).map(|bytes| (region.region, *bytes)));
            }
            for pair in keyspace.regions.windows(2) {
                let [left, right] = pair else { continue };
                let Some(pending) = self.pending.get_mut(&left.region) else { continue };
                if pending.child != Some(right.region) {
                    continue;
                }
                let (before, shrunk) = (pending.bytes, percent(pending.bytes, SHRUNK_PERCENT));
                // A part without bytes may not have been reported yet. Later rounds compare it again.
                let mut is_decided = left.bytes > 0 && right.bytes > 0;
                for (part, other) in [(left, right), (right, left)] {
                    // Under heavy writes both parts can outgrow the former size within a round. That split has helped.
                    let has_not_grown = part.bytes <= percent(before, UNCHANGED_PERCENT);
                    if part.bytes >= shrunk && (has_not_grown || other.bytes < before.saturating_sub(shrunk))
                    {
                        self.unreduced.insert(part.region, part.bytes);
                        is_decided = true;
                    }
                }
                if is_decided {
                    self.pending.remove(&left.region);
                }
            }
        }
    }

    /// Returns whether the region's last split did not make it smaller, and its size has hardly changed
    /// since.
    pub fn is_unreduced(&self, region: RegionId) -> bool {
        self.unreduced.contains_key(&region)
    }
}
