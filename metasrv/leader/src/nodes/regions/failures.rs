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
//! | any other | the storage of the node's recorded process, whose id is derived if it reports none |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::format::format_count;
use metasrv_core::failover::{Tenure, Unserved};
use metasrv_core::guard::Rule;
use metasrv_core::id::{Epoch, Incarnation, RegionId};
use metasrv_core::time::BootTime;
use metasrv_core::unnamed_storage::is_private;
use metasrv_proto::admin::QuarantinedRegion;
use metasrv_store::schema::region::{Region, SharedAttributes};

use super::Regions;

/// Maximum number of region failures tracked per node. Further failures would only repeat the same error.
pub(crate) const MAX_TRACKED_FAILURES: usize = 1_000;

/// Maximum number of quarantined regions in one lease record.
pub(crate) const MAX_SAVED_REGIONS: usize = 64;

/// Failures within this time count once. Instructions that have waited for one attempt all get its error.
const SAME_ATTEMPT: Duration = Duration::from_millis(50);

/// Number of failed attempts to open a region after which it moves to another node.
const MAX_OPEN_FAILURES: u32 = 3;

/// Number of regions that must fail to open before a node gets no more regions. A single failure may be the
/// region's own fault, and must not exclude one node after another.
const FAILING_REGIONS_THRESHOLD: usize = 2;

/// A node's report that it cannot serve a region under the region's current epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegionFailure {
    /// The node's error message.
    pub why: String,
    /// Epoch of the region at the time of the failure.
    pub epoch: Epoch,
    /// Time of the first failure report. No lease has been granted under this epoch since.
    pub since: BootTime,
    /// Time of the latest failure report.
    pub last: BootTime,
    /// Number of failure reports.
    pub count: u32,
    /// The process that gave the region up and stopped writing to it, if any.
    pub given_up_by: Option<Incarnation>,
    /// Whose fault the failure is.
    pub blame: Blame,
}

/// The likely origin of a region's failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Blame {
    /// The region has failed only here.
    Node,
    /// The region has failed on another datanode too.
    Region,
    /// The leader withholds the instruction to open the region, because processes have died with it.
    Crashes {
        /// Number of those processes.
        strikes: u32,
        /// The step of the back-off. 0 if the region only waits for its batch.
        level: u32,
    },
}

impl Regions {
    readers! {
        /// The regions whose data is in a different storage. Their leases are withheld.
        without_data: &BTreeSet<RegionId>,
        /// The node's failure reports, of which some may be obsolete.
        failures: &BTreeMap<RegionId, RegionFailure>,
    }

    /// Returns whether a region cannot have any data, because it was created in this term and never granted.
    pub fn is_unwritten(&self, region: RegionId) -> bool {
        self.unwritten.contains(&region) && self.routes.granted_at(&region).is_none()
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
        let epoch = self.routes.get(&region)?.epoch;
        (failure.epoch == epoch && self.routes.granted_at(&region) <= Some(failure.since)).then_some(failure)
    }

    /// Returns the failure reports that are not obsolete.
    pub fn current_failures(&self) -> impl Iterator<Item = (RegionId, &RegionFailure)> {
        self.failures.keys().filter_map(|region| Some((*region, self.failure(*region)?)))
    }

    /// Returns whether a region may not yet have taken over its keys after a split or merge. Until it has,
    /// the keys may still be written through the source region, whatever the node reports about this one.
    pub fn has_pending_take_over(&self, region: RegionId) -> bool {
        let owes = self.routes.get(&region).is_some_and(|region| region.attributes.takes_over.is_some());
        owes && self.routes.granted_at(&region).is_none()
    }

    /// Returns the process and epoch for which the node confirmed that it gave up the region and stopped writing.
    pub fn given_up(&self, region: RegionId) -> Option<Tenure> {
        let failure = self.failure(region).filter(|_| !self.has_pending_take_over(region))?;
        failure.given_up_by.map(|incarnation| Tenure { incarnation, region, epoch: failure.epoch })
    }

    /// Returns whether enough regions fail to open on this node to suspect the node itself.
    pub fn fails_to_open(&self) -> bool {
        let own =
            self.current_failures().filter(|(_, it)| it.given_up_by.is_none() && it.blame == Blame::Node);
        own.take(FAILING_REGIONS_THRESHOLD).count() == FAILING_REGIONS_THRESHOLD
    }

    /// Returns the regions that are routed to this node but that it cannot serve.
    pub fn unserved_regions(&self) -> impl Iterator<Item = RegionId> + '_ {
        let failing = self.failures.keys().filter(|region| !self.without_data.contains(region));
        let all = self.without_data.iter().chain(failing).copied();
        all.filter(|region| self.unserved_reason(*region).is_some())
    }

    /// Makes the routes whose data is in a private storage name the storage `declared` instead.
    pub(in crate::nodes) fn rename_private_storages(&mut self, declared: &str) {
        let storage = Some(Arc::from(declared));
        for region in &*self.without_data {
            self.routes.change(*region, |route| {
                if route.attributes.storage.as_deref().is_some_and(is_private) {
                    let rename = |common| SharedAttributes { storage: storage.clone(), ..common };
                    route.attributes = Arc::new(route.attributes.with_common(rename));
                }
            });
        }
    }

    /// Recomputes which regions have their data in another storage, and withholds their leases. Call when the
    /// storage of the recorded process becomes known or changes.
    pub(in crate::nodes) fn refresh_missing_data(&mut self, storage: &str) {
        let elsewhere = self.routes.iter().filter(|(_, region)| is_on_other_storage(region, storage));
        let without: BTreeSet<RegionId> = elsewhere.map(|(id, _)| *id).collect();
        let found: Vec<RegionId> = self.without_data.difference(&without).copied().collect();
        for region in found {
            self.set_withheld(region, false);
        }
        for region in &without {
            self.set_withheld(*region, true);
        }
        if *self.without_data != without {
            *self.without_data = without;
        }
    }

    /// Records that the node failed to open a region, or that the process `given_up_by` has given it up. Returns
    /// whether the failure is new, or `None` if the report adds nothing.
    pub(crate) fn record_failure(
        &mut self,
        region: RegionId,
        why: String,
        given_up_by: Option<Incarnation>,
        now: BootTime,
    ) -> Option<bool> {
        let epoch = self.get(&region)?.epoch;
        if self.failure(region).is_some() {
            let failure = self.failures.get_mut(&region)?;
            failure.count = failure.count.saturating_add(u32::from(now.since(failure.last) >= SAME_ATTEMPT));
            (failure.why, failure.last) = (why, now);
            // Each heartbeat repeats the regions that were given up.
            let is_repeated = failure.given_up_by.is_some();
            failure.given_up_by = failure.given_up_by.or(given_up_by);
            return (!is_repeated).then_some(false);
        }
        if self.failures.len() >= MAX_TRACKED_FAILURES {
            self.prune_stale_entries();
        }
        let failure =
            RegionFailure { why, epoch, since: now, last: now, count: 1, given_up_by, blame: Blame::Node };
        let has_room = self.failures.len() < MAX_TRACKED_FAILURES;
        self.failures.extend(has_room.then_some((region, failure)));
        has_room.then_some(true)
    }

    /// Records that a region has failed on another datanode too. Returns its failure here.
    pub(crate) fn blame_region(&mut self, region: RegionId) -> Option<&RegionFailure> {
        let failure = self.failures.get_mut(&region)?;
        if failure.blame == Blame::Node {
            failure.blame = Blame::Region;
        }
        Some(failure)
    }

    /// Records that a region waits in quarantine, unless it has a failure or a lease. Returns whether it did.
    pub(in crate::nodes) fn record_crashes(
        &mut self,
        region: RegionId,
        crashes: (u32, u32),
        now: BootTime,
    ) -> bool {
        let is_waiting = self.failure(region).is_none() && self.granted_at(&region).is_none();
        let Some(epoch) = self.get(&region).map(|route| route.epoch).filter(|_| is_waiting) else {
            return false;
        };
        self.failures.insert(region, crash_failure(epoch, crashes, now));
        true
    }

    /// Returns the quarantined regions, for the lease record.
    pub(crate) fn saved_quarantined(&self) -> Vec<QuarantinedRegion> {
        let saved = |(RegionId(region_id), failure): (RegionId, &RegionFailure)| {
            let Blame::Crashes { strikes, level: level @ 1.. } = failure.blame else { return None };
            Some(QuarantinedRegion { region_id, epoch: failure.epoch.0, level, crashes: strikes })
        };
        self.current_failures().filter_map(saved).take(MAX_SAVED_REGIONS).collect()
    }

    /// Restores the failures of a lease record. Any grant of this term makes such a failure obsolete.
    pub(in crate::nodes) fn inherit_quarantined(&mut self, saved: &[QuarantinedRegion]) {
        for it in saved.iter().take(MAX_SAVED_REGIONS).filter(|_| Rule::QuarantineIsStored.is_enabled()) {
            let failure = crash_failure(Epoch(it.epoch), (it.crashes, it.level), BootTime::ZERO);
            self.failures.insert(RegionId(it.region_id), failure);
        }
    }

    /// Returns whether the node's failure of this region is the region's own fault.
    pub fn is_quarantined(&self, region: RegionId) -> bool {
        self.failure(region).is_some_and(|failure| failure.blame != Blame::Node)
    }

    /// Removes obsolete entries from `failures` and `unwritten`.
    pub(crate) fn prune_stale_entries(&mut self) {
        if !self.failures.is_empty() {
            let current: BTreeSet<RegionId> = self.current_failures().map(|(region, _)| region).collect();
            self.failures.retain(|region, _| current.contains(region));
        }
        if !self.unwritten.is_empty() {
            let regions = &self.routes;
            self.unwritten
                .retain(|region| regions.contains_key(region) && regions.granted_at(region).is_none());
        }
    }
}

/// Returns whether a route names a different storage than the node's.
pub(super) fn is_on_other_storage(route: &Region, storage: &str) -> bool {
    !storage.is_empty() && route.attributes.storage.as_deref().is_some_and(|named| named != storage)
}

pub(crate) fn describe_crashes(strikes: u32) -> String {
    format!("{} died while opening it", format_count(strikes, "datanode"))
}

fn crash_failure(epoch: Epoch, (strikes, level): (u32, u32), now: BootTime) -> RegionFailure {
    let (why, blame) = (
        format!("the region is quarantined, because {}", describe_crashes(strikes)),
        Blame::Crashes { strikes, level },
    );
    RegionFailure { why, epoch, since: now, last: now, count: MAX_OPEN_FAILURES, given_up_by: None, blame }
}
