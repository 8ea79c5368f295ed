//! The leader's table of nodes, with their regions and health.

mod balance_history;
mod contact;
mod follower_reports;
mod hot_regions;
mod labels;
mod lease_key;
mod lease_record;
mod liveness;
mod load;
mod loads;
mod locked;
mod names;
mod node;
mod port;
mod process;
mod readiness;
mod regions;
mod sparse;
mod storage;
mod stored_lease;
mod throughput;
mod walks;
mod write_health;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dashmap::mapref::multiple::{RefMulti, RefMutMulti};
use dashmap::mapref::one::{Ref, RefMut};
use dashmap::{DashMap, Entry};
use metasrv_base::clock::millis;
use metasrv_base::conditions::Kind;
use metasrv_core::detector::{Health, Heartbeats, SilenceClock, Stall};
use metasrv_core::grant::Reported;
use metasrv_core::id::{ClusterId, Epoch, Incarnation, NodeKey, RegionId, Role};
use metasrv_core::placement::{Candidate, Group, Reach, SchedulingState};
use metasrv_core::procedure::instruction::{NodeView, Presence};
use metasrv_core::time::BootTime;
use metasrv_core::udp_renewal::SilenceAction;
use metasrv_store::mirror::region_index::RegionIndex;
use metasrv_store::schema::region::Region;
use parking_lot::{Mutex, RwLock};

use crate::channels::MAX_TICK_GAP;
use crate::term::TermHandles;

pub use follower_reports::{FollowerReport, FollowerReports};
pub(crate) use lease_key::LeaseKey;
pub use locked::LockedNode;
pub use names::node_arguments;
pub use node::Node;
pub(crate) use port::PortAfterExit;
pub use port::ProbeState;
pub use process::Abilities;
pub use readiness::HealthReply;
pub(crate) use regions::{Blame, MAX_SAVED_REGIONS, MAX_TRACKED_FAILURES, describe_crashes};
pub use storage::{FormerStorage, name_storage, original_storage};
pub(crate) use storage::{derived_id, original_id};
pub(crate) use stored_lease::MAX_SLOWDOWN;
pub use write_health::{PortCheck, Standing, TroubledRegions};

/// All nodes that the leader knows, connected or not.
///
/// Nodes share locks, so the holder of one node must not look up another.
pub struct NodeTable {
    /// Entries are boxed, because up to half of a hash table's slots are empty.
    nodes: DashMap<NodeKey, Box<Node>>,
    /// The node of each region. Lock this after a node's entry, never before.
    region_index: RwLock<RegionIndex>,
    /// The ids of the keyspaces that get no lease yet. Lock this after a node's entry, never before.
    held_keyspaces: RwLock<BTreeSet<u64>>,
    /// The clock that measures how long nodes have been silent. The control loop advances it.
    silence_clock: Mutex<SilenceClock>,
    /// The heartbeat interval sent to nodes, in milliseconds.
    interval_ms: AtomicU64,
    /// When a lease record was last queued on schedule. Lock this after a node's entry, never before.
    lease_queued_at: Mutex<BootTime>,
    /// Nodes that may have regions which they cannot serve. Lock this after a node's entry, never before.
    unserved: Mutex<BTreeSet<NodeKey>>,
    /// Whether a node has reported a problem with its writes since the control loop's last review.
    health_review: AtomicBool,
    /// Set when the standing of an application's process may have to change.
    application_review: AtomicBool,
    /// Whether automatic balancing is on. The control loop owns the setting, and copies it here.
    is_balanced: AtomicBool,
    /// The declared storage of the datanodes that report none.
    unnamed_storage: Option<String>,
    term: TermHandles,
}

impl NodeTable {
    /// Creates the table of a new term from the loaded nodes and the index of their regions. Also returns the only key
    /// to their leases.
    pub(crate) fn new(
        term: &TermHandles,
        nodes: DashMap<NodeKey, Box<Node>>,
        region_index: RegionIndex,
        unnamed_storage: Option<String>,
    ) -> (NodeTable, LeaseKey) {
        for mut entry in nodes.iter_mut() {
            let (key, node) = entry.pair_mut();
            node.inherit_unnamed_storage(key, unnamed_storage.as_deref());
        }
        let timing = term.leadership.timing();
        let table = NodeTable {
            nodes,
            region_index: RwLock::new(region_index),
            held_keyspaces: RwLock::default(),
            silence_clock: Mutex::new(SilenceClock::new(timing.region_lease, MAX_TICK_GAP, term.clock.now())),
            interval_ms: AtomicU64::new(millis(timing.heartbeat_interval)),
            lease_queued_at: Mutex::default(),
            unserved: Mutex::default(),
            health_review: AtomicBool::new(false),
            application_review: AtomicBool::new(false),
            is_balanced: AtomicBool::new(false),
            unnamed_storage,
            term: term.clone(),
        };
        (table, LeaseKey::new())
    }

    /// Returns the storage id that a datanode has if it reports `reported`.
    pub(crate) fn storage_id(&self, node: &NodeKey, reported: &str) -> Arc<str> {
        match reported {
            "" => metasrv_core::unnamed_storage::id(node, self.unnamed_storage.as_deref()).into(),
            reported => reported.into(),
        }
    }

    /// Returns a node for reading.
    pub fn get(&self, node: &NodeKey) -> Option<Ref<'_, NodeKey, Box<Node>>> {
        self.nodes.get(node)
    }

    /// Returns all nodes for reading, in no order.
    pub fn iter(&self) -> impl Iterator<Item = RefMulti<'_, NodeKey, Box<Node>>> {
        self.nodes.iter()
    }

    /// Like [`NodeTable::iter`], but only with the datanodes.
    pub fn datanodes(&self) -> impl Iterator<Item = RefMulti<'_, NodeKey, Box<Node>>> {
        self.iter().filter(|entry| entry.key().role == Role::Datanode)
    }

    /// Returns whether the leader knows this node.
    pub fn contains_key(&self, node: &NodeKey) -> bool {
        self.nodes.contains_key(node)
    }

    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether the leader knows no node.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns whether a lookup of this node would have to wait.
    pub fn is_locked(&self, node: &NodeKey) -> bool {
        self.nodes.try_get(node).is_locked()
    }

    /// Locks a node, to check and change it in one step.
    pub fn lock(&self, node: &NodeKey) -> Option<LockedNode<'_>> {
        self.get_mut(node).map(LockedNode)
    }

    pub(crate) fn get_mut(&self, node: &NodeKey) -> Option<RefMut<'_, NodeKey, Box<Node>>> {
        self.nodes.get_mut(node)
    }

    pub(crate) fn get_or_add(&self, node: &NodeKey) -> RefMut<'_, NodeKey, Box<Node>> {
        self.nodes.entry(*node).or_default()
    }

    pub(crate) fn iter_mut(&self) -> impl Iterator<Item = RefMutMulti<'_, NodeKey, Box<Node>>> {
        self.nodes.iter_mut()
    }

    /// Removes a node that has no regions and `is_gone`, and returns it.
    pub(crate) fn remove_if(&self, key: &NodeKey, is_gone: impl Fn(&Node) -> bool) -> Option<Box<Node>> {
        self.nodes.remove_if(key, |_, node| node.regions.is_empty() && is_gone(node)).map(|(_, node)| node)
    }

    /// Puts back a node whose removal from the store has failed.
    pub(crate) fn restore(&self, key: NodeKey, node: Box<Node>) {
        match self.nodes.entry(key) {
            Entry::Vacant(place) => drop(place.insert(node)),
            // The node has returned. Keep the revision, so that its stored record can be overwritten.
            Entry::Occupied(known) => {
                known.into_ref().process.adopt_record(node.process.record_revision(), None)
            }
        }
    }

    /// Passes the state of each running UDP timer to `probes`, which returns whether it requests a heartbeat.
    pub fn poll_udp_timers(
        &self,
        listened: Duration,
        mut probes: impl FnMut(NodeKey, SilenceAction) -> bool,
    ) {
        for mut node in self.nodes.iter_mut() {
            let key = *node.key();
            node.liveness.poll_udp_timer(listened, |due| probes(key, due));
        }
    }

    /// Returns the heartbeat interval sent to nodes. The interval grows once the fleet exceeds the configured size.
    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.interval_ms.load(Ordering::Relaxed))
    }

    /// Sets the heartbeat interval sent to nodes.
    pub(crate) fn set_heartbeat_interval(&self, interval: Duration) {
        self.interval_ms.store(millis(interval), Ordering::Relaxed);
    }

    /// Returns whether automatic balancing is on, so that placement must agree with the planner.
    pub fn is_balanced(&self) -> bool {
        self.is_balanced.load(Ordering::Relaxed)
    }

    /// Sets whether automatic balancing is on.
    pub fn set_balanced(&self, is_on: bool) {
        self.is_balanced.store(is_on, Ordering::Relaxed);
    }

    /// Returns a copy of the clock that measures how long nodes have been silent.
    pub fn silence_clock(&self) -> SilenceClock {
        *self.silence_clock.lock()
    }

    /// Advances the silence clock on each iteration of the control loop. Returns the stall if the iteration
    /// was late, or the leader was behind its input.
    pub fn tick_silence_clock(&self, is_behind: bool, now: BootTime) -> Option<Stall> {
        let inherited = self.term.leadership.inherited_lease(now).unwrap_or_default();
        let lease = self.term.leadership.lease_lengths().longest().max(inherited);
        let mut clock = self.silence_clock.lock();
        clock.set_lease(lease);
        clock.tick(is_behind, now)
    }

    /// Returns a node's health, based on its heartbeats and port probes.
    pub fn health(&self, node: &Node, listening: &SilenceClock, now: BootTime) -> Health {
        if let ProbeState::Refusing(since) | ProbeState::Unresponsive(since) = node.liveness.port() {
            return Health::Lost { since };
        }
        let none_yet = || Heartbeats::new(self.heartbeat_interval(), listening);
        node.liveness.heartbeats().copied().unwrap_or_else(none_yet).judge(listening, now)
    }

    /// Returns whether a node is lost, or its recorded process has exited.
    pub fn is_down(&self, node: &Node, now: BootTime) -> bool {
        node.is_dead() || matches!(self.health(node, &self.silence_clock(), now), Health::Lost { .. })
    }

    /// Returns the id of the event that reported a node as lost, or 0.
    pub fn lost_event(&self, node: &NodeKey) -> u64 {
        self.get(node).and_then(|entry| entry.liveness.lost_event()).unwrap_or_default()
    }

    /// Returns whether the node's recorded process is alive. Returns `false` while a successor is waiting,
    /// because the heartbeats then come from the successor.
    pub fn is_alive(&self, node: &Node, now: BootTime) -> bool {
        !node.process.has_successor()
            && !node.is_dead()
            && matches!(self.health(node, &self.silence_clock(), now), Health::Alive)
    }

    /// Returns whether this process of a node is eligible for leases. Does not check leadership.
    pub fn may_be_granted(&self, node: &NodeKey, process: Incarnation) -> bool {
        self.get(node).is_some_and(|entry| entry.process.is_eligible(process))
    }

    /// Returns the node that a region is routed to, and the route's epoch.
    pub fn route_of(&self, region: RegionId) -> Option<(NodeKey, Epoch)> {
        let indexed = || self.region_index.read().get(region);
        let mut node = indexed()?;
        loop {
            if let Some(epoch) = self.get(&node).and_then(|entry| Some(entry.regions.get(&region)?.epoch)) {
                return Some((node, epoch));
            }
            // The region may have moved since the index was read.
            node = indexed().filter(|moved_to| *moved_to != node)?;
        }
    }

    /// Adds or replaces a route in `entry`, the locked entry of `node`.
    pub(crate) fn insert_route(&self, node: &NodeKey, entry: &mut Node, id: RegionId, route: Region) {
        let is_held = route.range().is_some_and(|it| self.held_keyspaces.read().contains(&it.keyspace_id()));
        entry.regions.insert(id, route);
        if is_held {
            entry.regions.hold(id);
        }
        self.region_index.write().insert(id, *node);
    }

    /// Withholds the present and future regions of a keyspace, on whichever node they are.
    pub(crate) fn hold_keyspace(&self, keyspace: u64) {
        self.held_keyspaces.write().insert(keyspace);
        let belongs = |route: &Region| route.range().is_some_and(|it| it.keyspace_id() == keyspace);
        for mut entry in self.iter_mut() {
            let regions = entry.regions.iter().filter(|(_, route)| belongs(route));
            let regions: Vec<RegionId> = regions.map(|(id, _)| *id).collect();
            regions.into_iter().for_each(|region| entry.regions.hold(region));
        }
    }

    /// Ends the hold of a keyspace. Returns the regions that each node may open now.
    pub(crate) fn release_keyspace(&self, keyspace: u64) -> Vec<(NodeKey, Vec<Reported>)> {
        if !self.held_keyspaces.write().remove(&keyspace) {
            return Vec::new();
        }
        self.iter_mut().map(|mut entry| (*entry.key(), entry.regions.end_holds(keyspace))).collect()
    }

    /// Removes a route from `entry`, the locked entry of `node`. The region may be on its next node already.
    pub(crate) fn remove_route(&self, node: &NodeKey, entry: &mut Node, id: RegionId) {
        entry.regions.remove(id);
        let mut index = self.region_index.write();
        if index.get(id) == Some(*node) {
            index.remove(id);
        }
    }

    /// Sets whether the node keeps its copy of a region open although the region is not routed to it.
    pub fn keep_open(&self, node: &NodeKey, region: RegionId, kept: bool) {
        self.get_mut(node).into_iter().for_each(|mut entry| entry.regions.keep_open(region, kept));
    }

    /// Sets whether heartbeat responses omit the instruction to open this region as its leader.
    pub fn defer_opening(&self, node: &NodeKey, region: RegionId, deferred: bool) {
        self.get_mut(node).into_iter().for_each(|mut entry| entry.regions.defer_opening(region, deferred));
    }

    /// Starts recording the node's reports about this region.
    pub fn watch_region(&self, node: &NodeKey, region: RegionId) {
        self.get_or_add(node).regions.watch(region);
    }

    /// Records that the node failed an instruction about a watched region. Only the first error is kept,
    /// because later errors follow from it.
    pub fn record_move_error(&self, node: &NodeKey, region: RegionId, error: &str) {
        self.get_mut(node).into_iter().for_each(|mut entry| entry.regions.record_move_error(region, error));
    }

    /// Stops recording the node's reports about this region, and discards its instruction error.
    pub fn unwatch_region(&self, node: &NodeKey, region: RegionId) {
        self.get_mut(node).into_iter().for_each(|mut entry| entry.regions.unwatch(region));
    }

    /// Returns a node's process, its reachability and its latest report of a watched region. The `stream`
    /// field is left unset, because only the mailbox tracks streams.
    pub fn node_view(&self, node: &NodeKey, region: RegionId, now: BootTime) -> NodeView {
        let Some(entry) = self.nodes.get(node) else {
            return NodeView { process: None, presence: Presence::Lost, report: None, stream: None };
        };
        NodeView {
            process: entry.process.current(),
            presence: if self.is_down(&entry, now) { Presence::Lost } else { Presence::Reachable },
            report: entry.regions.watched().get(&region).copied().flatten(),
            stream: None,
        }
    }

    /// Returns whether a region is routed to `from`, and has data in another storage than that of `to`.
    pub fn is_out_of_reach(&self, region: RegionId, from: &NodeKey, to: &NodeKey) -> bool {
        let Some(storage) = self.nodes.get(to).map(|entry| Arc::clone(entry.storage.id())) else {
            return false;
        };
        let source = self.nodes.get(from).filter(|entry| entry.regions.get(&region).is_some());
        source.is_some_and(|entry| !["", &*storage].contains(&entry.storage_of(region)))
    }

    /// Returns whether the registrar is recording a process of the node or raising its epochs.
    pub fn is_recording(&self, node: &NodeKey) -> bool {
        self.nodes.get(node).is_some_and(|entry| entry.process.is_recording())
    }

    /// Returns the datanodes of a cluster as placement candidates, sorted by id. Operator settings and
    /// in-flight moves are not filled in, because only the control loop tracks them.
    pub fn candidates(&self, cluster: ClusterId, now: BootTime) -> Vec<Candidate> {
        let listening = self.silence_clock();
        // A node whose process has exited or was never admitted counts as lost, however recent its last heartbeat.
        let reach = |node: &Node| match node.process.current().is_none() || node.is_dead() {
            true => Reach::Lost,
            false => Reach::from(&self.health(node, &listening, now)),
        };
        let datanodes =
            self.datanodes().filter(|entry| entry.key().cluster == cluster).map(|entry| Candidate {
                fails_to_open: entry.regions.fails_to_open(),
                storage: entry.storage.id().to_string(),
                takes_ranges: entry.process.abilities().supports_ranges,
                keyspaces: entry.labels.keyspaces().to_vec(),
                max_regions: entry.labels.region_limit(),
                fitness: entry.health.vitals().fitness(),
                is_balanced: self.is_balanced(),
                weight: entry.labels.capacity(),
                zone: entry.labels.zone().to_owned(),
                host: entry.labels.host().to_owned(),
                reach: reach(&entry),
                scheduling: SchedulingState::Schedulable,
                ..Candidate::new(entry.key().id, entry.regions.len())
            });
        // Growing by doubling would allocate several megabytes for each call in a large fleet.
        let mut candidates = Vec::with_capacity(self.nodes.len());
        candidates.extend(datanodes);
        candidates.sort_unstable_by_key(|candidate| candidate.node);
        candidates
    }

    /// Returns the number of regions of a placement group on each node.
    pub(crate) fn group_placement(&self, cluster: ClusterId, label: &str) -> Group {
        let mut group = Group::new();
        for entry in self.nodes.iter().filter(|entry| entry.key().cluster == cluster) {
            let held = entry.regions.values().filter_map(Region::group).filter(|it| ***it == *label).count();
            if held > 0 {
                group.insert(entry.key().id, held);
            }
        }
        group
    }

    /// Returns the live nodes that have regions which they cannot serve.
    pub fn nodes_with_unserved_regions(&self) -> Vec<NodeKey> {
        // The set is locked after a node's entry, never before. A node that is marked meanwhile stays marked.
        let mut marked = std::mem::take(&mut *self.unserved.lock());
        let mut unable = Vec::new();
        marked.retain(|key| {
            let Some(node) = self.nodes.get(key) else { return false };
            unable.extend(node.regions.unserved_regions().next().map(|_| *key));
            !node.regions.failures().is_empty() || !node.regions.without_data().is_empty()
        });
        self.unserved.lock().append(&mut marked);
        unable
    }

    /// Returns a region's node and a copy of its route.
    pub fn find_route(&self, region: RegionId) -> Option<(NodeKey, Region)> {
        let (node, _): (NodeKey, Epoch) = self.route_of(region)?;
        Some((node, self.nodes.get(&node)?.regions.get(&region)?.clone()))
    }

    pub(crate) fn clear_storage_warning(&self, node: &NodeKey) {
        self.term.found().clear(Kind::StorageChanged, &node.to_string());
    }

    /// Returns the ids of the storages that hold the data of a routed region.
    pub fn storages_in_use(&self) -> BTreeSet<Arc<str>> {
        let mut in_use = BTreeSet::new();
        for entry in self.nodes.iter() {
            for region in entry.regions.values() {
                let storage = region.attributes.storage.as_ref().unwrap_or(entry.storage.id());
                if !in_use.contains(storage) {
                    in_use.insert(Arc::clone(storage));
                }
            }
        }
        in_use
    }

    /// Marks a node as possibly having regions that it cannot serve.
    pub(crate) fn list_unserved(&self, node: &NodeKey) {
        self.unserved.lock().insert(*node);
    }

    /// Like [`NodeTable::list_unserved`], and wakes the control loop to check the node.
    pub(crate) fn mark_unserved(&self, node: &NodeKey) {
        self.list_unserved(node);
        self.term.control.wake();
    }

    /// Clears the health conditions about the regions of a node that has none left.
    pub(crate) fn clear_unserved(&self, node: &NodeKey) {
        let subject = node.to_string();
        self.term.found().clear(Kind::StorageMissing, &subject);
        self.term.found().clear(Kind::OpeningsFail, &subject);
    }
}
