//! The nodes of this term: what each one is and holds, what procedures ask about it, and how it is forgotten.
//!
//! The leader renews no lease of a region that is about to move, and closes no copy that is in use, even if no route names it.
//!
//! Routes and nodes are deleted in one fenced transaction with the events that tell of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dashmap::Entry;
use metasrv_core::detector::{Health, Heartbeats};
use metasrv_core::failover::{Certificate, Evidence, Release, release};
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId, Term};
use metasrv_core::incarnation::Holder;
use metasrv_core::lane;
use metasrv_core::node_regions::NodeRegions;
use metasrv_core::opening::Openings;
use metasrv_core::placement::USUAL_WEIGHT;
use metasrv_core::procedure::instruction::{Held, HeldAs, Report};
use metasrv_core::stats::EpochCache;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{DirectoryLock, NodeLeaseRecord, NodeOrderRecord, StoredEvent};
use metasrv_proto::meta::{RegionRole, RegionStat};

use super::fencing::PastLease;
use super::heartbeat::note;
use super::loads::Loads;
use super::registrar::Instances;
use super::sparse::Sparse;
use super::throughput::Throughput;
use super::unserved::Failure;
use super::{Command, Leader, RelocateError};
use crate::schema::event;
use crate::schema::record::Versioned;
use crate::schema::region::Region;
use crate::store::fenced::{CommitError, Write};
use crate::store::{Change, MAX_CHANGES, StoreError};

/// One node: where it is, which process it is, which regions the routes give it.
///
/// A large fleet fits no cache. So what each renewal and each walk reads comes first, up to `regions`, and what is rare is behind a pointer.
#[derive(Default)]
#[repr(C)]
pub struct Node {
    /// Its heartbeats in this term. Absent: it is no datanode, or it was only just heard of.
    pub heartbeats: Option<Heartbeats>,
    /// What its port said when it was asked.
    pub port: Port,
    /// Proof that a process of it has ended.
    pub certificate: Option<Box<Certificate>>,
    /// Id of the event that calls it lost, until it returns.
    pub lost_event: Option<u64>,
    /// It was heard of in this term.
    pub heard: bool,
    /// The registrar is at work on it: nothing is granted meanwhile.
    pub recording: bool,
    /// Its recorded process has said that it is about to end.
    pub is_leaving: bool,
    /// Its process writes past its leases.
    pub writes_on: bool,
    /// Its capacity in proportion to the other nodes', as it says; 0: not said.
    pub weight: u32,
    /// The renewal lane of its stream.
    pub lane: Option<lane::Session>,
    /// Which of its processes may be granted leases.
    pub holder: Holder,
    /// The regions that the routes give it, which of them are withheld, what its process holds, and what was granted.
    pub regions: NodeRegions<Region>,
    /// host:port of its service.
    pub addr: String,
    /// The process last heard of.
    pub process: Option<Incarnation>,
    /// What it says of itself.
    pub version: String,
    /// What it says of itself.
    pub hostname: String,
    /// Label of its zone; empty: not said.
    pub zone: String,
    /// Label of its machine; empty: not said.
    pub host: String,
    /// Wall clock, for people.
    pub last_activity_ms: u64,
    /// How many heartbeats of it were heard in this term.
    pub heard_count: u64,
    /// What its recorded process holds in the kernel, while it lives.
    pub directory_lock: Option<Box<DirectoryLock>>,
    /// When its lease is to be handed to the write-behind again.
    pub lease_due_at: BootTime,
    /// The term under which its lease was last handed to the write-behind, or by which an earlier leader left it.
    pub offered_term: Term,
    /// Mod revision of its [`metasrv_proto::admin::NodeRecord`]; 0: none.
    pub record_revision: i64,
    /// The process that was refused last, because another one serves.
    pub refused: Option<Box<Incarnation>>,
    /// Regions that it has open though no route gives them to it: a procedure needs them.
    pub kept_open: Sparse<BTreeSet<RegionId>>,
    /// Regions that it is not told to lead yet: their source is about to pause.
    pub deferred: Sparse<BTreeSet<RegionId>>,
    /// Regions that a procedure wants to hear of, with the last report.
    pub watched: Sparse<BTreeMap<RegionId, Option<Report>>>,
    /// What it was told to open.
    pub openings: Openings,
    /// Stats on their way to the store.
    pub stats: EpochCache,
    /// What its regions have to do, as sharding goes by it.
    pub loads: Loads,
    /// What all of them read and write, for people.
    pub throughput: Throughput,
    /// Id of the storage that its recorded process has its regions in. Empty: it does not say.
    pub storage: Arc<str>,
    /// The file systems on which its processes have that storage. Absent: none is reported.
    pub instances: Option<Box<Instances>>,
    /// Until then it does not count as lost by its silence before that has lasted for a lease: it got regions of a datanode that did.
    pub trusted_until: BootTime,
    /// Regions whose data is in another storage: they are withheld from it.
    pub without_data: Sparse<BTreeSet<RegionId>>,
    /// Regions that were created in this term, and were granted to nobody when that was last looked at.
    pub unwritten: Sparse<BTreeSet<RegionId>>,
    /// What it said of regions that it cannot open or lead.
    pub failures: Sparse<BTreeMap<RegionId, Failure>>,
    /// Why it could not do what it was told about regions that are watched.
    pub move_errors: Sparse<BTreeMap<RegionId, String>>,
    /// Regions that it gets by failover and has not opened yet, with the node that had them.
    pub taken_over: Sparse<BTreeMap<RegionId, NodeKey>>,
    /// One of its regions that opens or moves, and since when that was seen. It stands for all of them: a time for each would cost memory.
    pub under_way_since: Option<(RegionId, BootTime)>,
    /// That storage refuses older writers, as its process says.
    pub fences: bool,
    /// It checks the key of each write, as its process says.
    pub takes_ranges: bool,
    /// Its process can decline a split or merge.
    pub checks_take_overs: bool,
    /// Its process can list the regions in its storage.
    pub lists_stored_regions: bool,
    /// Whether `writes_on` is current, and whether the process can write past its leases at all.
    pub past_lease: PastLease,
    /// Names of the keyspaces that it serves. Empty: any.
    pub keyspaces: Vec<String>,
}

// One byte more takes the allocator's next size, which is a quarter larger.
const _: () = assert!(size_of::<Node>() <= 1024);

/// What the port of a datanode said when a leader asked it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Port {
    /// Nothing yet.
    #[default]
    Unknown,
    /// An earlier leader has connected to it, and this one has not.
    Inherited,
    /// It takes connections.
    Accepts,
    /// Its process does something on them.
    Speaks,
    /// It refuses them since this instant, and its datanode has no stream.
    Refuses(BootTime),
    /// Its process does nothing on them any more, nor does it send heartbeats. Since this instant it counts as lost.
    Silent(BootTime),
}

impl Node {
    /// What is persisted of it.
    pub fn lease_record(&self, term: Term) -> NodeLeaseRecord {
        NodeLeaseRecord {
            addr: self.addr.clone(),
            last_activity_ms: self.last_activity_ms,
            node_epoch: self.process.map_or(0, |process| process.epoch),
            term: term.0,
            version: self.version.clone(),
            hostname: self.hostname.clone(),
            zone: self.zone.clone(),
            host: self.host.clone(),
            weight: self.weight,
            // The record names the newest process, but the port was probed for the recorded one.
            port_answers: self.port != Port::Unknown && self.process == self.holder.current(),
            keyspaces: self.keyspaces.clone(),
        }
    }

    /// It is proved that its recorded process has ended.
    pub fn is_dead(&self) -> bool {
        self.certificate.as_ref().is_some_and(|certificate| Some(certificate.ended) == self.holder.current())
    }

    /// Its process was told to end, and has handed its regions over or ended its writes.
    pub fn has_left(&self) -> bool {
        self.is_leaving && (self.regions.is_empty() || self.is_dead())
    }

    /// Its capacity as placement counts it.
    pub fn capacity(&self) -> u32 {
        match self.weight {
            0 => USUAL_WEIGHT,
            weight => weight.saturating_mul(USUAL_WEIGHT),
        }
    }
}

impl Leader {
    /// Remembers what a process reports of the regions that somebody wants to hear of.
    pub fn note_reports(&self, node: &NodeKey, process: Incarnation, stats: &[RegionStat], now: BootTime) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.watched.is_empty() || entry.holder.current() != Some(process) {
            return;
        }
        // One walk over what is reported, however many are watched.
        let watched = stats.iter().filter(|stat| entry.watched.contains_key(&RegionId(stat.region_id)));
        let reported: BTreeMap<u64, Held> = watched.rev().map(|stat| (stat.region_id, held(stat))).collect();
        let news = note(&mut entry.watched, |region| reported.get(&region.0).copied(), now);
        drop(entry);
        if news {
            self.control.wake_procedures();
        }
    }

    /// A node has a stream to this leader: what a procedure has to tell it can be told now.
    pub fn connected(&self, node: &NodeKey) {
        if self.nodes.get(node).is_some_and(|entry| !entry.watched.is_empty()) {
            self.control.wake_procedures();
        }
    }

    /// When a region may be taken from its node. Nothing may be granted for it from before this is asked. [`BootTime::ZERO`]: now.
    /// `opens`: whoever gets it opens it at the storage that its data is in, which refuses the node then.
    pub fn free_at(
        &self,
        node: &NodeKey,
        region: RegionId,
        epoch: Epoch,
        opens: bool,
        now: BootTime,
    ) -> BootTime {
        let Some(entry) = self.nodes.get(node) else { return BootTime::MAX };
        let refuses = opens && self.storage_refuses(&entry) && !entry.storage_of(region).is_empty();
        let evidence = Evidence { storage_refuses: refuses, ..self.evidence(&entry, region) };
        match release(entry.holder.current(), region, epoch, &evidence, now) {
            Release::Allowed { .. } => BootTime::ZERO,
            Release::NotBefore { at, .. } => at,
        }
    }

    /// What is known about the right of a node to write to a region.
    pub fn evidence(&self, node: &Node, region: RegionId) -> Evidence {
        Evidence {
            last_grant: last_grant(node, region),
            grant_wait: self.leadership.timing.grant_wait(),
            old_leases_expired_at: self.leadership.old_leases_expired_at(),
            certificate: node.certificate.as_deref().copied(),
            stopped: node.given_up(region),
            fenced: None,
            storage_refuses: false,
        }
    }

    /// Whether a region may get another node while this one writes: both have the storage that its data is in, and that is relied on.
    pub fn moves_by_fencing(&self, from: &NodeKey, to: &NodeKey, region: RegionId) -> bool {
        if !self.leadership.fencing.lets_write_on() {
            return false;
        }
        let storage = self.nodes.get(to).map(|entry| Arc::clone(&entry.storage)).unwrap_or_default();
        !storage.is_empty() && self.nodes.get(from).is_some_and(|entry| *entry.storage_of(region) == *storage)
    }

    /// Whether the storage of a node refuses its process as soon as another one opens a region.
    pub(super) fn storage_refuses(&self, node: &Node) -> bool {
        self.leadership.fencing.is_relied_on() && !node.storage.is_empty()
    }
}

/// When a region was last granted to the recorded process of its node. Where its epoch was raised since, that is not known for
/// the region alone: whatever the process was granted counts. With two exceptions. What the process lacks the data of was withheld
/// from it since it was recorded. And what it failed to open under its present epoch it was granted, under an older one, before it
/// said so.
pub fn last_grant(node: &Node, region: RegionId) -> Option<BootTime> {
    if node.lacks_data_of(region) {
        return None;
    }
    if let Some(failure) = node.failure(region) {
        return Some(failure.since);
    }
    node.regions.granted_at(&region).or_else(|| node.holder.last_grant())
}

/// How a node says that it holds a region.
pub(super) fn held(stat: &RegionStat) -> Held {
    let role = match (stat.candidate, RegionRole::try_from(stat.role)) {
        (true, _) => HeldAs::Candidate,
        (false, Ok(RegionRole::DowngradingLeader)) => HeldAs::Downgraded,
        // A leader whose lease has not come yet says that it follows.
        (false, _) => HeldAs::Leader,
    };
    Held { role, epoch: Epoch(stat.epoch) }
}

/// Attempts to decommission a node whose lease or stats are being written at the same time. Each of the two changes at most once more.
const DECOMMISSION_ATTEMPTS: u32 = 3;

/// Nodes, or regions, that go in one transaction; one change is the history's.
pub const MOST_FORGOTTEN: usize = MAX_CHANGES - 1;

impl Leader {
    /// Takes the routes of regions away, [`MOST_FORGOTTEN`] at most, all or none. Their nodes learn by their next heartbeats that they are to
    /// close them; where storages are relied on, those refuse them before this returns. `why` is for people.
    ///
    /// # Errors
    /// [`RelocateError::Moved`] where a node does not lead its region under this epoch any more; nothing was written then.
    pub async fn drop_regions(
        &self,
        regions: &[(NodeKey, RegionId, Epoch)],
        why: &str,
    ) -> Result<(), RelocateError> {
        let serial = self.writer.metadata.lock().await;
        let mut writes = Vec::with_capacity(regions.len().saturating_add(1));
        for (node, region, at) in regions {
            let found = self.nodes.get(node).and_then(|entry| {
                entry.regions.get(region).filter(|known| known.epoch == *at).map(|known| known.revision)
            });
            let expected_mod_revision = found.ok_or(RelocateError::Moved(*region))?;
            let change = Change::Delete { key: self.writer.keys.region(*region) };
            writes.push(Write { change, expected_mod_revision });
        }
        let told = regions.iter().map(|(node, region, at)| event::region_dropped(node, *region, *at, why));
        writes.extend(self.writer.timeline_entry(told.collect()));
        match self.writer.commit(writes).await {
            Ok(_) => {}
            // Somebody deleted them by hand: that they are gone is what was wanted, and what counts.
            Err(CommitError::Conflict { found })
                if found.len() >= regions.len() && found.iter().take(regions.len()).all(Option::is_none) =>
            {
                tracing::error!(term = %self.leadership.term, ?regions, "routes were deleted by somebody else");
            }
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    for ((node, region, _), found) in regions.iter().zip(found) {
                        self.relearn_routes(node, std::iter::once((*region, found.as_ref())));
                    }
                }
                return Err(error.into());
            }
        }
        let mut written_on = Vec::new();
        for (node, region, epoch) in regions {
            if let Some(mut entry) = self.nodes.get_mut(node) {
                if self.storage_refuses(&entry) && *entry.storage_of(*region) == *entry.storage {
                    written_on.push((*node, *region, *epoch));
                    // Only the take-over fences a region that was merged away, and that may not have run.
                    let merged = entry.regions.get(region).and_then(Region::merged_source);
                    let merged = merged.filter(|_| {
                        metasrv_core::guard::enabled(metasrv_core::guard::Rule::DropFencesSource)
                    });
                    written_on.extend(merged.map(|source| (*node, source, *epoch)));
                }
                entry.regions.remove(region);
                entry.unwritten.remove(region);
            }
            self.metrics.regions.dec();
            tracing::info!(term = %self.leadership.term, %region, %node, %epoch, why, "region dropped");
        }
        drop(serial);
        if !written_on.is_empty()
            && let Err(error) = self.control.ask(|reply| Command::FenceDropped(written_on, reply)).await
        {
            tracing::warn!(%error, "storages may not refuse the last writers of dropped regions");
        }
        Ok(())
    }

    /// Forgets a node that has no regions and is not connected. `order` says what is wanted of it should it come back. Returns the
    /// revision at which that stands.
    ///
    /// # Errors
    /// [`RelocateError::Commit`]: where a process of it was recorded meanwhile, nothing is forgotten.
    pub async fn decommission(
        &self,
        node: &NodeKey,
        order: Write,
        events: Vec<StoredEvent>,
    ) -> Result<i64, RelocateError> {
        let recorded = self.nodes.get(node).map_or(0, |entry| entry.record_revision);
        let mut writes = vec![order];
        if recorded != 0 {
            let change = Change::Delete { key: self.writer.keys.node(node) };
            writes.push(Write { change, expected_mod_revision: recorded });
        }
        let mut attempts = 1;
        let revision = loop {
            let deletions = self.delete_written_behind(node).await.map_err(CommitError::Refused)?;
            let all = writes.iter().cloned().chain(deletions).collect();
            let error = match self.change_routes(&[], all, events.clone()).await {
                Ok(revision) => break revision,
                Err(error) => error,
            };
            if let RelocateError::Commit(CommitError::Conflict { found }) = &error {
                let revisions =
                    found.iter().map(|found| found.as_ref().map_or(0, |found| found.mod_revision));
                let is_write_behind =
                    writes.iter().zip(revisions).all(|(write, found)| write.expected_mod_revision == found);
                if is_write_behind && attempts < DECOMMISSION_ATTEMPTS {
                    attempts += 1;
                    continue;
                }
                if recorded != 0 {
                    self.relearn_node(node, found.get(1).and_then(Option::as_ref));
                }
            }
            return Err(error);
        };
        // Replaces values that are still queued.
        self.writer.forget_what_is_behind(node);
        self.nodes.remove_if(node, |_, entry| entry.regions.is_empty());
        Ok(revision)
    }

    /// Returns the writes that delete a node's lease and stats. A lease that is left would show the node to every other replica.
    async fn delete_written_behind(&self, node: &NodeKey) -> Result<Vec<Write>, StoreError> {
        let mut writes = Vec::new();
        for key in [self.writer.keys.lease(node), self.writer.keys.stats(node)] {
            let expected_mod_revision =
                self.writer.fenced.reader().get(&key).await?.map_or(0, |found| found.mod_revision);
            writes.push(Write { change: Change::Delete { key }, expected_mod_revision });
        }
        Ok(writes)
    }

    /// Forgets decommissioned nodes of which only a lease is stored. Older leaders deleted the lease after the order, and could end in between.
    pub(super) fn finish_decommissions(&self, orders: &[(NodeKey, Versioned<NodeOrderRecord>)]) {
        for (node, _) in orders.iter().filter(|(_, order)| order.value.decommissioned) {
            if self
                .nodes
                .remove_if(node, |_, entry| entry.record_revision == 0 && entry.regions.is_empty())
                .is_some()
            {
                self.writer.forget_what_is_behind(node);
            }
        }
    }

    /// Forgets datanodes without regions that nobody has heard of for long, [`MOST_FORGOTTEN`] at most. Who comes back is a new node.
    ///
    /// # Errors
    /// [`CommitError`]: they are known as before.
    pub async fn forget_departed(&self, departed: &[NodeKey]) -> Result<(), CommitError> {
        // No process is recorded meanwhile. Who comes back now is not known, and so is recorded before it is granted anything.
        let _serial = self.writer.metadata.lock().await;
        let (listening, now) = (self.nodes.listening(), self.clock.now());
        let is_gone = |node: &Node| {
            node.regions.is_empty()
                && !node.recording
                && matches!(self.nodes.health(node, &listening, now), Health::Lost { .. })
        };
        let taken: Vec<(NodeKey, Box<Node>)> =
            departed.iter().filter_map(|key| self.nodes.remove_if(key, |_, node| is_gone(node))).collect();
        let recorded = || taken.iter().filter(|(_, node)| node.record_revision != 0);
        let mut writes: Vec<Write> = recorded()
            .map(|(key, node)| Write {
                change: Change::Delete { key: self.writer.keys.node(key) },
                expected_mod_revision: node.record_revision,
            })
            .collect();
        writes.extend(
            self.writer.timeline_entry(taken.iter().map(|(key, _)| event::node_forgotten(key)).collect()),
        );
        if let Err(error) = self.writer.commit(writes).await {
            let changed: Vec<NodeKey> = recorded().map(|(key, _)| *key).collect();
            for (key, node) in taken {
                match self.nodes.entry(key) {
                    Entry::Vacant(place) => drop(place.insert(node)),
                    // It has come back: its record is written over.
                    Entry::Occupied(mut known) => known.get_mut().record_revision = node.record_revision,
                }
            }
            if let CommitError::Conflict { found } = &error {
                for (key, found) in changed.iter().zip(found) {
                    self.relearn_node(key, found.as_ref());
                }
            }
            return Err(error);
        }
        for (node, _) in &taken {
            self.writer.forget_what_is_behind(node);
            tracing::info!(term = %self.leadership.term, %node, "a node without regions was silent for a day: it is forgotten");
        }
        Ok(())
    }
}
