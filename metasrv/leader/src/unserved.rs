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
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::format::{format_count, format_list};
use metasrv_core::failover::{Tenure, Unserved};
use metasrv_core::grant::Reported;
use metasrv_core::guard::{Rule, enabled};
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{GivenUpRegion, RegionOutcome, RegionTarget};
use metasrv_store::schema::event;
use metasrv_store::schema::region::{Region, RouteAttributes, SharedAttributes, served_to_proto};

use super::leader::Leader;
use super::node_state::{Blame, Node, RegionFailure};

/// Maximum number of region failures tracked per node. Further failures would only repeat the same error.
const MAX_TRACKED_FAILURES: usize = 1_000;

/// Number of failed attempts to open a region after which it moves to another node.
pub(super) const MAX_OPEN_FAILURES: u32 = 3;

/// Failures within this time count once. Instructions that have waited for one attempt all get its error.
const SAME_ATTEMPT: Duration = Duration::from_millis(50);

/// Number of regions that must fail to open before a node gets no more regions. A single failure may be the
/// region's own fault, and must not exclude one node after another.
const FAILING_REGIONS_THRESHOLD: usize = 2;

/// Maximum stored length of a node's error message, in bytes.
const MAX_ERROR_BYTES: usize = 512;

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
    pub(super) fn is_on_other_storage(&self, region: &Region) -> bool {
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
    pub(super) fn clear_failure(&mut self, region: RegionId) {
        self.failures.remove(&region);
    }

    /// Removes obsolete entries from `failures` and `unwritten`.
    fn prune_stale_entries(&mut self) {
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

impl Leader {
    /// Returns the route attributes that a region of `node` gets when it is routed under `epoch` to a node
    /// with `storage`. The attributes name the storage that holds the region's data if that differs from
    /// `storage`, including when `storage` is empty.
    pub(super) fn route_attributes(
        &self,
        node: &Node,
        (id, epoch): (RegionId, Epoch),
        storage: &str,
    ) -> Arc<RouteAttributes> {
        let Some(region) = node.regions.get(&id) else { return Arc::default() };
        let data = node.storage_of(id);
        let explicit = (!data.is_empty() && data != storage).then_some(data);
        // An accepted data loss carries over to the new epoch if the region has not been granted since.
        let loss = region.is_loss_accepted() && node.regions.granted_at(&id).is_none();
        let loss_accepted = if loss { epoch } else { Epoch(0) };
        // A region that was granted a lease has completed its split or merge.
        let takes_over =
            region.attributes.takes_over.clone().filter(|_| node.regions.granted_at(&id).is_none());
        let served = node.served_of(id);
        if region.attributes.storage.as_deref() == explicit
            && region.attributes.served == served
            && region.attributes.loss_accepted == loss_accepted
            && region.attributes.takes_over == takes_over
        {
            return Arc::clone(&region.attributes);
        }
        let storage = explicit.map(Arc::from);
        let about = region.attributes.with_common(|common| SharedAttributes {
            storage,
            loss_accepted,
            takes_over,
            served,
            ..common
        });
        self.attribute_interner.lock().intern(about)
    }

    /// Records the failures in a node's reply to an instruction to open regions.
    pub fn record_open_outcomes(&self, node: &NodeKey, process: Incarnation, outcomes: &[RegionOutcome]) {
        if outcomes.iter().all(|outcome| outcome.error.is_empty()) {
            return;
        }
        let now = self.clock.now();
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        let mut ahead = Vec::new();
        for outcome in outcomes.iter().filter(|outcome| !outcome.error.is_empty()) {
            let (region, epoch) = (RegionId(outcome.region_id), Epoch(outcome.storage_epoch));
            self.record_failure((node, &mut entry), region, &outcome.error, None, now);
            let Some(route) = entry.regions.get(&region).filter(|route| !route.awaits_recovery()) else {
                continue;
            };
            // The failure may be that of an instruction for an earlier epoch, so an equal epoch proves nothing.
            if epoch > route.epoch {
                ahead.push(Reported { region, epoch });
            }
            if outcome.storage_is_behind {
                self.record_behind(region, outcome.error.chars().take(MAX_ERROR_BYTES).collect());
            }
        }
        self.catch_up(node, &mut entry, ahead);
        drop(entry);
        self.mark_unserved(node);
    }

    /// Records that a process has given up regions and stopped writing to them under the reported epochs.
    pub fn record_given_up(&self, node: &NodeKey, process: Incarnation, given_up: &[GivenUpRegion]) {
        let now = self.clock.now();
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        for GivenUpRegion { region_id, epoch, why } in given_up.iter().take(MAX_TRACKED_FAILURES) {
            let region = RegionId(*region_id);
            if entry.regions.get(&region).is_some_and(|known| known.epoch == Epoch(*epoch)) {
                // Withhold the lease, so that the process cannot resume writing to the region.
                entry.regions.withhold(region);
                self.record_failure((node, &mut entry), region, why, Some(process), now);
            }
        }
        drop(entry);
        self.mark_unserved(node);
    }

    /// Records the event for a process that has reloaded regions because its storage lost commits.
    pub fn record_rewound(&self, node: &NodeKey, regions: &[u64]) {
        self.record_event(event::storage_rewound(node, regions));
    }

    /// Returns the targets of an instruction to open these regions. Omits regions that wait for recovery
    /// after a restore, or are quarantined. Also omits keyspace regions whose epoch has changed, because their current range
    /// belongs to another epoch.
    pub fn opening_targets(&self, node: &NodeKey, regions: &[Reported]) -> Vec<RegionTarget> {
        let entry = self.nodes.get(node);
        let may_waive_lease = entry
            .as_ref()
            .is_some_and(|entry| self.leadership.fencing.allows_writes_past_lease(&entry.storage));
        let (quarantine, now) = (self.quarantine.lock(), self.clock.now());
        let target = |wanted: &Reported| {
            if entry.as_ref().is_some_and(|entry| quarantine.delays_open(entry, wanted.region, now)) {
                return None;
            }
            let known = entry.as_ref().and_then(|entry| entry.regions.get(&wanted.region));
            // The stored key range is valid only for the region's current epoch.
            let about = known.filter(|region| region.epoch == wanted.epoch).map(|region| &region.attributes);
            // A region is known to be empty only as long as it was never granted, so an empty region must
            // wait for a lease before it writes.
            let has_data = known.is_some_and(|region| !region.is_loss_accepted())
                && entry.as_ref().is_some_and(|entry| {
                    !entry.storage.is_empty() && *entry.storage_of(wanted.region) == *entry.storage
                });
            if known.is_some_and(|region| {
                region.awaits_recovery() || (about.is_none() && region.range().is_some())
            }) {
                return None;
            }
            // The first write to keys taken over in a split or merge needs a lease. Restore and undo rely on
            // this: without a lease from this leader, no node can start writing under a range that the
            // storage has not recorded.
            let needs_lease =
                about.is_none_or(|about| about.takes_over.is_some() && enabled(Rule::TakeOverNeedsLease));
            let has_catalog = entry.as_ref().is_some_and(|entry| entry.storage_info.has_catalog);
            let name = known.filter(|region| has_catalog && region.range().is_some()).and_then(Region::group);
            Some(RegionTarget {
                until_refused: has_data && !needs_lease && may_waive_lease,
                region_id: wanted.region.0,
                epoch: wanted.epoch.0,
                loss_accepted: known.is_some_and(Region::is_loss_accepted),
                range: about.and_then(|about| Some(about.range.as_ref()?.unpack())),
                takes_over: about.and_then(|about| about.takes_over.as_deref().cloned()),
                served: entry
                    .as_ref()
                    .and_then(|entry| about.and(entry.served_of(wanted.region)))
                    .map(served_to_proto),
                source_served: about.and_then(|about| about.source_served()).map(served_to_proto),
                keyspace: name.map(|name| name.to_string()).unwrap_or_default(),
                ..RegionTarget::default()
            })
        };
        regions.iter().filter_map(target).collect()
    }

    fn record_failure(
        &self,
        (key, node): (&NodeKey, &mut Node),
        region: RegionId,
        why: &str,
        by: Option<Incarnation>,
        now: BootTime,
    ) {
        let Some(epoch) = node.regions.get(&region).map(|known| known.epoch) else { return };
        let cut = why.char_indices().map(|(at, _)| at).find(|at| *at >= MAX_ERROR_BYTES);
        let why = cut.and_then(|at| why.get(..at)).unwrap_or(why).to_owned();
        if node.failure(region).is_none() {
            if node.failures.len() >= MAX_TRACKED_FAILURES {
                node.prune_stale_entries();
            }
            if node.failures.len() >= MAX_TRACKED_FAILURES {
                return;
            }
            self.writer.queue_rate_limited(event::region_open_failed(key, region, &why), now);
            let failure = RegionFailure {
                why,
                epoch,
                since: now,
                last: now,
                count: 1,
                given_up_by: by,
                blame: Blame::Node,
            };
            node.failures.insert(region, failure);
        } else if let Some(failure) = node.failures.get_mut(&region) {
            failure.count = failure.count.saturating_add(u32::from(now.since(failure.last) >= SAME_ATTEMPT));
            (failure.why, failure.last) = (why, now);
            // Each heartbeat repeats the regions that were given up.
            if failure.given_up_by.is_some() {
                return;
            }
            failure.given_up_by = by;
        }
        self.assign_blame((key, node), region, now);
    }

    /// Marks a node as possibly having regions that it cannot serve, and wakes the control loop to check it.
    pub(super) fn mark_unserved(&self, node: &NodeKey) {
        self.nodes.unserved.lock().insert(*node);
        self.control.wake();
    }

    /// Raises a health condition ([`metasrv_base::conditions`]).
    pub fn raise_condition(&self, kind: Kind, subject: &str, what: &str, now: BootTime) {
        self.metrics.found.raise(kind, subject, what, now);
    }

    /// Clears the health conditions about the regions of a node that has none left.
    pub(super) fn clear_unserved(&self, node: &NodeKey) {
        let subject = node.to_string();
        self.metrics.found.clear(Kind::StorageMissing, &subject);
        self.metrics.found.clear(Kind::OpeningsFail, &subject);
    }

    /// Raises or clears the health conditions for missing storages and regions that fail to open. Also prunes
    /// obsolete failure reports.
    pub fn report_unserved(&self, now: BootTime) {
        let found = &self.metrics.found;
        self.review_quarantine(now);
        let (mut unnamed, mut some_named) = (Vec::new(), false);
        let has_conditions =
            found.current(now).iter().any(|it| matches!(it.kind, Kind::StorageMissing | Kind::OpeningsFail));
        for mut entry in self.nodes.iter_mut() {
            let key = *entry.key();
            entry.prune_stale_entries();
            if entry.regions.is_empty() {
                if has_conditions {
                    self.clear_unserved(&key);
                }
                continue;
            }
            if !entry.seen_in_term {
                continue;
            }
            some_named |= !entry.storage.is_empty();
            if entry.storage.is_empty() {
                unnamed.push(key.id);
            }
            if let Some(region) = entry.without_data.first() {
                self.nodes.unserved.lock().insert(key);
                let what = format!(
                    "the datanode has {}, but the data of {} is in another one. Region {region} needs {}",
                    entry.storage_name(),
                    format_count(entry.without_data.len(), "region"),
                    entry.storage_name_of(*region),
                );
                found.raise(Kind::StorageMissing, &key.to_string(), &what, now);
            } else {
                found.clear(Kind::StorageMissing, &key.to_string());
            }
            self.report_quarantined(&entry, now);
            let reported =
                |region| entry.failure(region).filter(|it| !matches!(it.blame, Blame::Crashes { .. }));
            let failing = entry.failures.keys().find_map(|region| Some((region, reported(*region)?)));
            if let Some((region, failure)) = failing {
                let what = format!(
                    "the datanode cannot open or write to {}, such as region {region}: {}",
                    format_count(entry.failures.len(), "region"),
                    failure.why
                );
                found.raise(Kind::OpeningsFail, &key.to_string(), &what, now);
            } else {
                found.clear(Kind::OpeningsFail, &key.to_string());
            }
        }
        if unnamed.is_empty() {
            found.clear(Kind::StorageNotNamed, "");
        } else {
            unnamed.sort_unstable();
            let others = if some_named { ", although other datanodes report one" } else { "" };
            let (noun, verb) =
                if unnamed.len() == 1 { ("datanode", "reports") } else { ("datanodes", "report") };
            let what = format!("{noun} {} {verb} no storage id{others}", format_list(unnamed));
            found.raise(Kind::StorageNotNamed, "", &what, now);
        }
    }
}
