//! Tracks regions that a live node cannot serve: their data is in another storage, they fail to open, or the
//! node gave them up. The `failover` module moves them to a node that can access their data.
//!
//! A region's data is normally in the storage that its node reports. A route names a storage only if it
//! differs from the node's, which happens when the node restarts with another storage.
//!
//! | region | location of its data |
//! | --- | --- |
//! | created in this term and never granted | none, because nothing can have been written |
//! | its route names a storage | that storage |
//! | any other | the storage that the node's recorded process reports, or unknown if it reports none |

use std::collections::BTreeSet;

use metasrv_core::failover::{Tenure, Unserved};
use metasrv_core::id::RegionId;
use metasrv_store::schema::region::Region;

use super::{Blame, Node, RegionFailure};

/// Number of failed attempts to open a region after which it moves to another node.
pub(super) const MAX_OPEN_FAILURES: u32 = 3;

/// Number of regions that must fail to open before a node gets no more regions. A single failure may be the
/// region's own fault, and must not exclude one node after another.
const FAILING_REGIONS_THRESHOLD: usize = 2;

impl Node {
    /// Returns the id of the storage that holds a region's data. Empty if it is unknown or the region has no
    /// data yet.
    pub fn storage_of(&self, region: RegionId) -> &str {
        if self.is_unwritten(region) {
            return "";
        }
        let known = self.regions.get(&region).and_then(|known| known.attributes.storage.as_deref());
        known.unwrap_or(&self.storage)
    }

    /// Returns whether a region cannot have any data, because it was created in this term and never granted.
    pub fn is_unwritten(&self, region: RegionId) -> bool {
        self.unwritten.contains(&region) && self.regions.granted_at(&region).is_none()
    }

    /// Returns whether the region's data is in a different storage than the node's.
    pub fn lacks_data_of(&self, region: RegionId) -> bool {
        self.without_data.contains(&region)
    }

    /// Returns the reason why this node cannot serve a region, or `None` if no problem is known.
    pub fn unserved_reason(&self, region: RegionId) -> Option<Unserved> {
        if self.lacks_data_of(region) {
            return Some(Unserved::NoData);
        }
        let failure = self.failure(region)?;
        match failure.given_up_by {
            Some(_) => Some(Unserved::GivenUp),
            None => (failure.count >= MAX_OPEN_FAILURES).then_some(Unserved::NotOpened),
        }
    }

    /// Returns the node's latest failure report for a region. Returns `None` if the region has been granted
    /// or has changed its epoch since.
    pub fn failure(&self, region: RegionId) -> Option<&RegionFailure> {
        let failure = self.failures.get(&region)?;
        let epoch = self.regions.get(&region)?.epoch;
        (failure.epoch == epoch && self.regions.granted_at(&region) <= Some(failure.since)).then_some(failure)
    }

    /// Returns whether a region may not yet have taken over its keys after a split or merge. Until it has,
    /// the keys may still be written through the source region, whatever the node reports about this one.
    pub fn has_pending_take_over(&self, region: RegionId) -> bool {
        let owes = self.regions.get(&region).is_some_and(|region| region.attributes.takes_over.is_some());
        owes && self.regions.granted_at(&region).is_none()
    }

    /// Returns the process and epoch for which the node confirmed that it gave up the region and stopped
    /// writing.
    pub fn given_up(&self, region: RegionId) -> Option<Tenure> {
        let failure = self.failure(region).filter(|_| !self.has_pending_take_over(region))?;
        failure.given_up_by.map(|incarnation| Tenure { incarnation, region, epoch: failure.epoch })
    }

    /// Returns whether enough regions fail to open on this node to suspect the node itself.
    pub fn fails_to_open(&self) -> bool {
        let fails = |region: &&RegionId| {
            self.failure(**region).is_some_and(|it| it.given_up_by.is_none() && it.blame == Blame::Node)
        };
        self.failures.keys().filter(fails).nth(FAILING_REGIONS_THRESHOLD.saturating_sub(1)).is_some()
    }

    /// Returns the regions that are routed to this node but that it cannot serve.
    pub fn unserved_regions(&self) -> impl Iterator<Item = RegionId> + '_ {
        let failing = self.failures.keys().filter(|region| !self.without_data.contains(region));
        let all = self.without_data.iter().chain(failing).copied();
        all.filter(|region| self.unserved_reason(*region).is_some())
    }

    /// Returns whether the region's route names a different storage than this node's.
    pub(crate) fn is_on_other_storage(&self, region: &Region) -> bool {
        let storage = region.attributes.storage.as_deref();
        !self.storage.is_empty() && storage.is_some_and(|storage| *storage != *self.storage)
    }

    /// Recomputes which regions have their data in another storage, and withholds their leases. Call when the
    /// storage of the recorded process becomes known or changes.
    pub fn refresh_missing_data(&mut self) {
        let elsewhere = self.regions.iter().filter(|(_, region)| self.is_on_other_storage(region));
        let without: BTreeSet<RegionId> = elsewhere.map(|(id, _)| *id).collect();
        for region in self.without_data.difference(&without) {
            self.regions.release(region);
        }
        for region in &without {
            self.regions.withhold(*region);
        }
        if *self.without_data != without {
            *self.without_data = without;
        }
    }

    /// Discards a region's failure report, which is obsolete once the region moves or gets a new epoch.
    pub(crate) fn clear_failure(&mut self, region: RegionId) {
        self.failures.remove(&region);
    }

    /// Removes obsolete entries from `failures` and `unwritten`.
    pub(crate) fn prune_stale_entries(&mut self) {
        if !self.failures.is_empty() {
            let over: Vec<RegionId> =
                self.failures.keys().copied().filter(|region| self.failure(*region).is_none()).collect();
            for region in over {
                self.failures.remove(&region);
            }
        }
        if !self.unwritten.is_empty() {
            let regions = &self.regions;
            self.unwritten
                .retain(|region| regions.contains_key(region) && regions.granted_at(region).is_none());
        }
    }
}
