//! Regions that a living node cannot lead: it has another storage than the one that their data is in, it fails to open them, or
//! it gave them up. [`crate::control::failover`] gives them to another node; who can have them, their data decides.
//!
//! Where a region's data is, is told by the storage that its node names. A region's route names a storage only where that is
//! not its node's: it was left there when a process of the node came with another one.
//!
//! | what is known of the region | its data is in |
//! | --- | --- |
//! | created in this term, and never granted to anybody | no storage: nobody can have written |
//! | its route names a storage | that one |
//! | else | the storage that its node's recorded process names; not known where that names none |

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};

use metasrv_core::failover::{Tenure, Unserved};
use metasrv_core::grant::Reported;
use metasrv_core::guard::{Rule, enabled};
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{GivenUpRegion, RegionOutcome, RegionTarget};

use super::Leader;
use super::node::Node;
use crate::conditions::Kind;
use crate::schema::event;
use crate::schema::region::{About, Common, Region};

/// Regions of one node of which it is remembered why they fail. More are told by the same words.
const MOST_FAILING: usize = 1_000;

/// A region that failed to open so often goes elsewhere.
const FAILURES: u32 = 3;

/// A node of which so many regions fail to open gets no others. One alone may be the region's own fault, and must not keep a node
/// after the other from taking anything.
const FAILING_REGIONS: usize = 2;

/// Bytes of a node's words that are kept.
const WHY_BYTES: usize = 512;

/// Why a node cannot lead a region, as far as it has said so under the region's present epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The node's words.
    pub why: String,
    /// Under this epoch.
    pub epoch: Epoch,
    /// When that was said first. Nothing was granted under this epoch since.
    pub since: BootTime,
    /// When it was said last.
    pub last: BootTime,
    /// How often.
    pub count: u32,
    /// The process that has given it up, and writes to it no more.
    pub given_up_by: Option<Incarnation>,
}

impl Node {
    /// Id of the storage that a region's data is in. Empty: not known, or it has none yet.
    pub fn storage_of(&self, region: RegionId) -> &str {
        if self.is_unwritten(region) {
            return "";
        }
        let known = self.regions.get(&region).and_then(|known| known.about.storage.as_deref());
        known.unwrap_or(&self.storage)
    }

    /// Whether nobody can have written to a region: it was created in this term, and granted to nobody.
    pub fn is_unwritten(&self, region: RegionId) -> bool {
        self.unwritten.contains(&region) && self.regions.granted_at(&region).is_none()
    }

    /// Whether the node has another storage than the one that the region's data is in.
    pub fn lacks_data_of(&self, region: RegionId) -> bool {
        self.without_data.contains(&region)
    }

    /// Why this node cannot lead a region though it lives. `None`: nothing is known against it.
    pub fn unserved(&self, region: RegionId) -> Option<Unserved> {
        if self.lacks_data_of(region) {
            return Some(Unserved::NoData);
        }
        let failure = self.failure(region)?;
        match failure.given_up_by {
            Some(_) => Some(Unserved::GivenUp),
            None => (failure.count >= FAILURES).then_some(Unserved::NotOpened),
        }
    }

    /// What the node said last of why it cannot lead a region; nothing where it could since.
    pub fn failure(&self, region: RegionId) -> Option<&Failure> {
        let failure = self.failures.get(&region)?;
        let epoch = self.regions.get(&region)?.epoch;
        (failure.epoch == epoch && self.regions.granted_at(&region) <= Some(failure.since)).then_some(failure)
    }

    /// Whether a region may not have taken over yet what it has to. Until then its keys may be written to as another region's, whatever the node says of
    /// this one.
    pub fn owes_take_over(&self, region: RegionId) -> bool {
        let owes = self.regions.get(&region).is_some_and(|region| region.about.takes_over.is_some());
        owes && self.regions.granted_at(&region).is_none()
    }

    /// Its word that it stopped writing to a region that it gave up.
    pub fn given_up(&self, region: RegionId) -> Option<Tenure> {
        let failure = self.failure(region).filter(|_| !self.owes_take_over(region))?;
        failure.given_up_by.map(|incarnation| Tenure { incarnation, region, epoch: failure.epoch })
    }

    /// Whether it fails to open what it is given, whichever region that is.
    pub fn fails_to_open(&self) -> bool {
        let fails = |region: &&RegionId| self.failure(**region).is_some_and(|it| it.given_up_by.is_none());
        self.failures.keys().filter(fails).nth(FAILING_REGIONS.saturating_sub(1)).is_some()
    }

    /// Regions that it may not lead, or cannot.
    pub fn unserved_regions(&self) -> impl Iterator<Item = RegionId> + '_ {
        let failing = self.failures.keys().filter(|region| !self.without_data.contains(region));
        let all = self.without_data.iter().chain(failing).copied();
        all.filter(|region| self.unserved(*region).is_some())
    }

    /// Returns whether the route names another storage than this node has.
    pub(super) fn is_on_other_storage(&self, region: &Region) -> bool {
        let storage = region.about.storage.as_deref();
        !self.storage.is_empty() && storage.is_some_and(|storage| *storage != *self.storage)
    }

    /// The storage of the recorded process is known: regions whose data is elsewhere are withheld from it.
    pub fn sort_out_data(&mut self) {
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

    /// A region leaves, or is led under another epoch: what was said of it was said of before.
    pub(super) fn forget_failure(&mut self, region: RegionId) {
        self.failures.remove(&region);
    }

    /// Forgets what is not so any more.
    fn tidy(&mut self) {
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
    /// What is said of a region of this node once it is led under this epoch, on a node with this storage: the route names the one that its data is in, where that is
    /// another one, or where the node names none.
    pub(super) fn about_on(&self, node: &Node, (id, epoch): (RegionId, Epoch), storage: &str) -> Arc<About> {
        let Some(region) = node.regions.get(&id) else { return Arc::default() };
        let data = node.storage_of(id);
        let explicit = (!data.is_empty() && data != storage).then_some(data);
        // It still begins anew: nobody has led it since.
        let loss = region.begins_anew() && node.regions.granted_at(&id).is_none();
        let loss_accepted = if loss { epoch } else { Epoch(0) };
        // Who was granted it has taken over what it had to.
        let takes_over = region.about.takes_over.clone().filter(|_| node.regions.granted_at(&id).is_none());
        if region.about.storage.as_deref() == explicit
            && region.about.loss_accepted == loss_accepted
            && region.about.takes_over == takes_over
        {
            return Arc::clone(&region.about);
        }
        let storage = explicit.map(Arc::from);
        let about = region.about.but(|common| Common { storage, loss_accepted, takes_over, ..common });
        self.abouts.lock().unwrap_or_else(PoisonError::into_inner).share(about)
    }

    /// A node answered an order to open regions.
    pub fn hear_of_openings(&self, node: &NodeKey, process: Incarnation, outcomes: &[RegionOutcome]) {
        if outcomes.iter().all(|outcome| outcome.error.is_empty()) {
            return;
        }
        let now = self.clock.now();
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        for outcome in outcomes.iter().filter(|outcome| !outcome.error.is_empty()) {
            self.fails((node, &mut entry), RegionId(outcome.region_id), &outcome.error, None, now);
        }
        drop(entry);
        self.note_unserved(node);
    }

    /// A process gave regions up: it has stopped writing to them under these epochs.
    pub fn hear_of_given_up(&self, node: &NodeKey, process: Incarnation, given_up: &[GivenUpRegion]) {
        let now = self.clock.now();
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        for GivenUpRegion { region_id, epoch, why } in given_up.iter().take(MOST_FAILING) {
            let region = RegionId(*region_id);
            if entry.regions.get(&region).is_some_and(|known| known.epoch == Epoch(*epoch)) {
                // From here on nothing is granted for it, so that its word stays true.
                entry.regions.withhold(region);
                self.fails((node, &mut entry), region, why, Some(process), now);
            }
        }
        drop(entry);
        self.note_unserved(node);
    }

    /// Returns the targets of an instruction to open these regions. Leaves out a region of a keyspace whose epoch has changed, because
    /// its range is that of another epoch, and a region that waits for the recovery after a restore.
    pub fn opening_targets(&self, node: &NodeKey, regions: &[Reported]) -> Vec<RegionTarget> {
        let entry = self.nodes.get(node);
        let target = |wanted: &Reported| {
            let known = entry.as_ref().and_then(|entry| entry.regions.get(&wanted.region));
            // Its keys are those of its present epoch.
            let about = known.filter(|region| region.epoch == wanted.epoch).map(|region| &region.about);
            // That a region has no data yet is known by its never having been granted: such a one waits for its lease.
            let has_data = known.is_some_and(|region| !region.begins_anew())
                && entry.as_ref().is_some_and(|entry| {
                    !entry.storage.is_empty() && *entry.storage_of(wanted.region) == *entry.storage
                });
            if known.is_some_and(|region| {
                region.awaits_recovery() || (about.is_none() && region.range().is_some())
            }) {
                return None;
            }
            // The first write for keys that were taken over needs a lease. A restore and an undo rely on that: without a lease of this
            // leader, nobody can start to write under a range that the storage has not recorded.
            let needs_lease =
                about.is_none_or(|about| about.takes_over.is_some() && enabled(Rule::TakeOverNeedsLease));
            Some(RegionTarget {
                until_refused: has_data && !needs_lease && self.leadership.fencing.lets_write_on(),
                region_id: wanted.region.0,
                epoch: wanted.epoch.0,
                loss_accepted: known.is_some_and(Region::begins_anew),
                range: about.and_then(|about| Some(about.range.as_ref()?.unpack())),
                takes_over: about.and_then(|about| about.takes_over.as_deref().cloned()),
                ..RegionTarget::default()
            })
        };
        regions.iter().filter_map(target).collect()
    }

    fn fails(
        &self,
        (key, node): (&NodeKey, &mut Node),
        region: RegionId,
        why: &str,
        by: Option<Incarnation>,
        now: BootTime,
    ) {
        let Some(epoch) = node.regions.get(&region).map(|known| known.epoch) else { return };
        let cut = why.char_indices().map(|(at, _)| at).find(|at| *at >= WHY_BYTES);
        let why = cut.and_then(|at| why.get(..at)).unwrap_or(why).to_owned();
        if node.failure(region).is_none() {
            if node.failures.len() >= MOST_FAILING {
                node.tidy();
            }
            if node.failures.len() >= MOST_FAILING {
                return;
            }
            self.writer.queue_seldom(event::region_open_failed(key, region, &why), now);
            let failure = Failure { why, epoch, since: now, last: now, count: 1, given_up_by: by };
            node.failures.insert(region, failure);
        } else if let Some(failure) = node.failures.get_mut(&region) {
            failure.count = failure.count.saturating_add(1);
            (failure.why, failure.last) = (why, now);
            failure.given_up_by = failure.given_up_by.or(by);
        }
    }

    /// A node may have regions now that it cannot lead: the control loop looks at it.
    pub(super) fn note_unserved(&self, node: &NodeKey) {
        self.nodes.unserved.lock().unwrap_or_else(PoisonError::into_inner).insert(*node);
        self.control.wake();
    }

    /// Something is wrong: [`crate::conditions`].
    pub fn found(&self, kind: Kind, subject: &str, what: &str, now: BootTime) {
        self.metrics.found.raise(kind, subject, what, now);
    }

    /// Says what is wrong with storages and openings, for whoever looks; and forgets what is over.
    pub fn report_unserved(&self, now: BootTime) {
        let found = &self.metrics.found;
        let (mut unnamed, mut some_named) = (Vec::new(), false);
        for mut entry in self.nodes.iter_mut() {
            let key = *entry.key();
            entry.tidy();
            if !entry.heard || entry.regions.is_empty() {
                continue;
            }
            some_named |= !entry.storage.is_empty();
            if entry.storage.is_empty() && unnamed.len() < 9 {
                unnamed.push(key.id.to_string());
            }
            if let Some(region) = entry.without_data.first() {
                self.nodes.unserved.lock().unwrap_or_else(PoisonError::into_inner).insert(key);
                let what = format!(
                    "it has storage {}; the data of {} of its regions is in another one: that of region {region} in {}",
                    entry.storage,
                    entry.without_data.len(),
                    entry.storage_of(*region),
                );
                found.raise(Kind::StorageMissing, &key.to_string(), &what, now);
            } else {
                found.clear(Kind::StorageMissing, &key.to_string());
            }
            let failing = entry.failures.keys().find_map(|region| Some((region, entry.failure(*region)?)));
            if let Some((region, failure)) = failing {
                let what = format!(
                    "{} of its regions cannot be opened or led there; region {region}: {}",
                    entry.failures.len(),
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
            let others = if some_named { ", though others do" } else { "" };
            let what = format!(
                "datanodes {} do not say in which storage their regions are{others}",
                unnamed.join(", ")
            );
            found.raise(Kind::StorageNotNamed, "", &what, now);
        }
    }
}
