//! The leader's state for one node: its parts, and the queries and events that span several of them.

mod problems;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use metasrv_core::automatic_id;
use metasrv_core::id::{Incarnation, NodeKey, RegionId, Term};
use metasrv_core::pool::PoolKey;
use metasrv_core::quarantine::Victim;
use metasrv_core::region_map::RegionMap;
use metasrv_core::served::{self, DurableState};
use metasrv_core::time::BootTime;
use metasrv_core::unnamed_storage;
use metasrv_proto::admin::{NodeLeaseRecord, NodeRecord};
use metasrv_store::schema::region::Region;

use super::balance_history::BalanceHistory;
use super::follower_reports::FollowerReports;
use super::labels::Labels;
use super::liveness::Liveness;
use super::load::Load;
use super::port::ProbeState;
use super::process::Process;
use super::regions::Regions;
use super::sparse::{Empty as _, Sparse};
use super::storage::{Storage, name_storage};
use super::stored_lease::StoredLease;
use super::write_health::NodeHealth;

/// The leader's state for one node. The parts share one lock, because a grant must see the process, the routes and
/// the leases at one moment.
///
/// A large fleet does not fit in the CPU cache. The parts that every renewal and every scan reads therefore come
/// first, and rarely used data is boxed.
#[derive(Default)]
#[repr(C)]
pub struct Node {
    /// The evidence that the node is alive.
    pub liveness: Liveness,
    /// The node's process.
    pub process: Process,
    /// The regions that are routed to the node, with their leases.
    pub regions: Regions,
    /// The storage of the recorded process.
    pub storage: Storage,
    /// The evidence of whether the node can serve.
    pub health: Sparse<NodeHealth>,
    /// The node's starts and losses in this term.
    pub history: Sparse<BalanceHistory>,
    pub(crate) followers: Sparse<FollowerReports>,
    /// The node's description of itself.
    pub labels: Labels,
    /// The node's load.
    pub load: Load,
    pub(super) stored_lease: StoredLease,
}

// A larger `Node` would fall into the allocator's next size class, which is 25% larger.
const _: () = assert!(size_of::<Node>() <= 1024);

impl Node {
    /// Returns the followers that the node's recorded process has reported.
    pub fn follower_reports(&self) -> &FollowerReports {
        if self.followers.process() == self.process.current() {
            &self.followers
        } else {
            FollowerReports::EMPTY
        }
    }

    /// Returns the term in which the node's lease record was last queued, possibly by an earlier leader.
    pub fn lease_record_term(&self) -> Term {
        self.stored_lease.term()
    }

    /// Builds the lease record that is persisted for this node.
    pub fn lease_record(&self, term: Term) -> NodeLeaseRecord {
        // The record names the newest process, but the port was probed for the recorded one.
        let is_probed = self.labels.sender() == self.process.current();
        NodeLeaseRecord {
            last_activity_ms: self.liveness.last_activity_ms(),
            term: term.0,
            port_answers: self.liveness.port() != ProbeState::Unknown && is_probed,
            served: self.storage.saved_states(|id, epoch| self.regions.is_routed(id, epoch)),
            port_was_reached: self.health.vitals().port_was_reached(),
            quarantined: self.regions.saved_quarantined(),
            ..self.labels.to_record()
        }
    }

    /// Returns whether `key` has an automatic id, so that no later process continues this node. Such a datanode
    /// reports the name of its keyspace as its storage. If only a lease record or a procedure is left of it, the form of its
    /// id decides.
    pub fn is_automatic(&self, key: &NodeKey) -> bool {
        match self.storage.id().is_empty() {
            true => self.process.current().is_none() && automatic_id::has_form(key.id),
            false => automatic_id::belongs_to(key.id, self.storage.id()),
        }
    }

    /// Returns the keyspace of `key`, if it has an automatic id on this node's storage.
    pub fn sidecar_keyspace(&self, key: &NodeKey) -> Option<Arc<str>> {
        (self.is_automatic(key) && !self.storage.id().is_empty()).then(|| Arc::clone(self.storage.id()))
    }

    /// Returns whether the datanode is known to be a sidecar: it has an automatic id, or has reported its calls.
    pub fn is_sidecar(&self, key: &NodeKey) -> bool {
        self.health.vitals().calls().is_some() || self.is_automatic(key)
    }

    /// Returns this node's display name if it is a sidecar, and `None` otherwise.
    pub fn sidecar_name(&self) -> Option<String> {
        metasrv_base::format::sidecar_name(
            self.labels.keyspaces(),
            self.storage.reported_id(),
            [self.labels.host(), self.labels.hostname(), self.labels.addr()],
        )
    }

    /// Returns the pool of this datanode, whose key is `key`.
    pub fn pool(&self, key: &NodeKey) -> PoolKey {
        PoolKey::new(key.cluster, self.storage.id())
    }

    /// Returns whether the recorded process is proven to have exited.
    pub fn is_dead(&self) -> bool {
        self.process.exit_proof().is_some_and(|proof| Some(proof.ended) == self.process.current())
    }

    /// Returns whether the node has shut down gracefully: it announced the shutdown, and has handed over all
    /// regions or stopped writing.
    pub fn has_left(&self) -> bool {
        self.process.is_leaving() && (self.regions.is_empty() || self.is_dead())
    }

    /// Returns the id of the storage that holds a region's data. Empty if it is unknown or the region has no data yet.
    pub fn storage_of(&self, region: RegionId) -> &str {
        if self.regions.is_unwritten(region) {
            return "";
        }
        let known = self.regions.get(&region).and_then(|known| known.attributes.storage.as_deref());
        known.unwrap_or(self.storage.id())
    }

    /// Names the storage that holds a region's data for an operator.
    pub fn storage_name_of(&self, region: RegionId) -> String {
        match (self.storage_of(region), &self.storage.info().former) {
            (id, _) if id == &**self.storage.id() => self.storage.name(),
            (id, Some(former)) if former.id == id => name_storage(id, &former.location),
            (id, _) => name_storage(id, ""),
        }
    }

    /// Returns the state that the next opener of a region must find in the storage.
    pub fn served_of(&self, id: RegionId) -> Option<DurableState> {
        let region = self.regions.get(&id)?;
        served::required(region.epoch, region.attributes.served, self.storage.served().get(&id).copied())
    }

    /// Returns whether [`Quarantine::record_deaths`](crate::Quarantine::record_deaths) has work to do if the recorded process is gone.
    pub fn has_uncounted_death(&self) -> bool {
        // A new leader does not know which regions a datanode had loaded before it has connected.
        self.liveness.is_seen()
            && !self.process.is_leaving()
            && self.health.counted_death() != self.process.current()
    }

    pub(crate) fn as_victim(&self, key: &NodeKey) -> Victim {
        let mut victim = Victim::new(*key);
        victim.process = self.process.current();
        victim.pool = BuildHasherDefault::<DefaultHasher>::default().hash_one(self.pool(key));
        victim
    }

    /// Loads the node's record from an earlier term.
    pub(crate) fn inherit_process(&mut self, record: &NodeRecord, revision: i64) {
        let process = self.process.inherit(record, revision);
        self.labels.record_sender(&record.addr, Some(process));
        self.storage.load(record);
    }

    /// Loads the node's lease record from an earlier term. Call this after [`Node::inherit_process`].
    pub(crate) fn inherit_lease(&mut self, key: &NodeKey, record: NodeLeaseRecord) {
        self.storage.inherit_states(&record.served);
        self.regions.inherit_quarantined(&record.quarantined);
        if record.port_was_reached || record.port_answers {
            self.health.inherit_port();
        }
        // The lease record is written asynchronously, and may describe the port of an earlier process.
        let is_current = self.process.current().is_some_and(|process| process.epoch == record.node_epoch);
        let port =
            if record.port_answers && is_current { ProbeState::Inherited } else { ProbeState::Unknown };
        self.liveness.inherit(record.last_activity_ms, port);
        self.stored_lease = StoredLease::inherited(Term(record.term));
        self.load.inherit(self.labels.inherit(record), key.id.0);
    }

    /// Loads the node's routes. Call this after [`Node::inherit_process`].
    pub(crate) fn inherit_routes(&mut self, routes: RegionMap<Region>) {
        self.regions.inherit(routes, self.storage.id());
    }

    /// Applies the setting `unnamed-storage` to the loaded record and routes. An earlier leader may have had another one.
    pub(super) fn inherit_unnamed_storage(&mut self, key: &NodeKey, declared: Option<&str>) {
        let is_unnamed = self.storage.id().is_empty() && self.process.current().is_some();
        if is_unnamed {
            self.storage.derive_id(unnamed_storage::id(key, declared).into());
            self.regions.refresh_missing_data(self.storage.id());
        }
        if let Some(declared) = declared.filter(|_| !self.regions.without_data().is_empty()) {
            self.regions.rename_private_storages(declared);
            self.regions.refresh_missing_data(self.storage.id());
        }
    }

    /// Makes a new process the recorded one, after the store has committed its `record` at `revision`. `storage` is the
    /// result of [`NodeTable::storage_id`](super::NodeTable::storage_id).
    pub(crate) fn admit(&mut self, record: &NodeRecord, storage: Arc<str>, revision: i64, now: BootTime) {
        let process = Incarnation { epoch: record.node_epoch, nonce: record.incarnation_nonce };
        let is_first = self.process.current().is_none();
        self.history.record_process(is_first, !is_first && !self.process.is_leaving(), now);
        self.process.admit(process, record, revision);
        self.labels.record_restart(process);
        self.liveness.record_restart();
        self.health.record_restart();
        self.regions.record_restart();
        self.storage.load(record);
        if record.storage.is_empty() {
            self.storage.derive_id(storage);
        }
        self.regions.refresh_missing_data(self.storage.id());
    }

    /// Gives the node's storage another id.
    pub(crate) fn rename_storage(&mut self, id: Arc<str>) {
        self.regions.refresh_missing_data(&id);
        self.storage.rename(id);
    }

    /// Records that a region waits in quarantine after these strikes and at this level. Returns whether that is new.
    pub(crate) fn record_crashes(&mut self, region: RegionId, crashes: (u32, u32), now: BootTime) -> bool {
        let is_new = self.regions.record_crashes(region, crashes, now);
        if is_new {
            self.stored_lease.expedite();
        }
        is_new
    }
}
