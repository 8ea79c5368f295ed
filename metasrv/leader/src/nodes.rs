//! The leader's table of nodes, with their regions and health.

mod balance_history;
mod contact;
mod follower_reports;
mod hot_regions;
mod lease_record;
mod loads;
mod names;
mod node;
mod past_lease;
mod readiness;
mod sparse;
mod storage_info;
mod stored_lease;
mod throughput;
mod write_health;

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use metasrv_base::clock::millis;
use metasrv_base::conditions::Kind;
use metasrv_base::metrics::Metrics;
use metasrv_core::detector::{Health, Heartbeats, SilenceClock, Stall};
use metasrv_core::id::{ClusterId, Epoch, Incarnation, NodeKey, RegionId, Role};
use metasrv_core::placement::{Candidate, Group, Reach, SchedulingState};
use metasrv_core::procedure::instruction::{NodeView, Presence};
use metasrv_core::time::{BootTime, Clock};
use metasrv_store::mirror::region_index::RegionIndex;
use metasrv_store::schema::region::Region;
use parking_lot::{Mutex, RwLock};

use crate::channels::{LoopHandle, MAX_TICK_GAP};
use crate::term::{Leadership, TermHandles, TermWriter};

pub use follower_reports::{FollowerReport, FollowerReports};
pub(crate) use loads::RegionLoadSample;
pub use names::node_arguments;
pub(crate) use node::quarantine::{MAX_SAVED_REGIONS, crash_failure, describe_crashes};
pub(crate) use node::{Blame, PortAfterExit, RegionFailure};
pub use node::{Node, ProbeState};
pub(crate) use past_lease::PastLeaseTracker;
pub use readiness::HealthReply;
pub use storage_info::original_storage;
pub use storage_info::{FormerStorage, StorageInfo, name_storage};
pub(crate) use storage_info::{derived_id, original_id};
pub use write_health::{Standing, TroubledRegions};

/// All nodes that the leader knows, connected or not. Dereferences to the underlying map.
pub struct NodeTable {
    /// Entries are boxed, because up to half of a hash table's slots are empty.
    nodes: DashMap<NodeKey, Box<Node>>,
    /// The node of each region. Lock this after a node's entry, never before.
    region_index: RwLock<RegionIndex>,
    /// The clock that measures how long nodes have been silent. The control loop advances it.
    silence_clock: Mutex<SilenceClock>,
    /// The heartbeat interval sent to nodes, in milliseconds.
    interval_ms: AtomicU64,
    /// Nodes that may have regions which they cannot serve.
    unserved: Mutex<BTreeSet<NodeKey>>,
    /// Whether a node has reported a problem with its writes since the control loop's last review.
    health_review: AtomicBool,
    /// Set when the standing of an application's process may have to change.
    application_review: AtomicBool,
    /// Whether automatic balancing is on. The control loop owns the setting, and copies it here.
    is_balanced: AtomicBool,
    leadership: Arc<Leadership>,
    writer: Arc<TermWriter>,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    control: LoopHandle,
}

impl Deref for NodeTable {
    type Target = DashMap<NodeKey, Box<Node>>;

    fn deref(&self) -> &DashMap<NodeKey, Box<Node>> {
        &self.nodes
    }
}

impl NodeTable {
    /// Creates the table of a new term from the loaded nodes and the index of their regions.
    pub(crate) fn new(
        term: &TermHandles,
        nodes: DashMap<NodeKey, Box<Node>>,
        region_index: RegionIndex,
    ) -> NodeTable {
        let timing = term.leadership.timing();
        NodeTable {
            nodes,
            region_index: RwLock::new(region_index),
            silence_clock: Mutex::new(SilenceClock::new(timing.region_lease, MAX_TICK_GAP, term.clock.now())),
            interval_ms: AtomicU64::new(millis(timing.heartbeat_interval)),
            unserved: Mutex::default(),
            health_review: AtomicBool::new(false),
            application_review: AtomicBool::new(false),
            is_balanced: AtomicBool::new(false),
            leadership: Arc::clone(&term.leadership),
            writer: Arc::clone(&term.writer),
            clock: Arc::clone(&term.clock),
            metrics: Arc::clone(&term.metrics),
            control: term.control.clone(),
        }
    }

    /// Returns the heartbeat interval sent to nodes. The interval grows once the fleet exceeds the configured
    /// size.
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
        let inherited = self.leadership.inherited_lease(now).unwrap_or_default();
        let lease = self.leadership.lease_lengths().longest().max(inherited);
        let mut clock = self.silence_clock.lock();
        clock.set_lease(lease);
        clock.tick_with_backlog(is_behind, now)
    }

    /// Returns a node's health, based on its heartbeats and port probes.
    pub fn health(&self, node: &Node, listening: &SilenceClock, now: BootTime) -> Health {
        if let ProbeState::Refusing(since) | ProbeState::Unresponsive(since) = node.port {
            return Health::Lost { since };
        }
        let none_yet = || Heartbeats::new(self.heartbeat_interval(), listening);
        node.heartbeats.unwrap_or_else(none_yet).judge(listening, now)
    }

    /// Returns whether the node's recorded process is alive. Returns `false` while a successor is waiting,
    /// because the heartbeats then come from the successor.
    pub fn is_alive(&self, node: &Node, now: BootTime) -> bool {
        let is_followed = node.holder.newest() != node.holder.current();
        !is_followed
            && !node.is_dead()
            && matches!(self.health(node, &self.silence_clock(), now), Health::Alive)
    }

    /// Returns whether this process of a node is eligible for leases. Does not check leadership.
    pub fn may_be_granted(&self, node: &NodeKey, process: Incarnation) -> bool {
        self.nodes.get(node).is_some_and(|entry| !entry.recording && entry.holder.may_be_granted(process))
    }

    /// Returns the node that a region is routed to, and the route's epoch.
    pub fn route_of(&self, region: RegionId) -> Option<(NodeKey, Epoch)> {
        let indexed = || self.region_index.read().get(region);
        let mut node = indexed()?;
        loop {
            if let Some(epoch) =
                self.nodes.get(&node).and_then(|entry| Some(entry.regions.get(&region)?.epoch))
            {
                return Some((node, epoch));
            }
            // The region may have moved since the index was read.
            node = indexed().filter(|moved_to| *moved_to != node)?;
        }
    }

    /// Adds or replaces a route in `entry`, the locked entry of `node`.
    pub(crate) fn insert_route(&self, node: &NodeKey, entry: &mut Node, id: RegionId, route: Region) {
        entry.regions.insert(id, route);
        self.region_index.write().insert(id, *node);
    }

    /// Removes a route from `entry`, the locked entry of `node`. The region may be on its next node already.
    pub(crate) fn remove_route(&self, node: &NodeKey, entry: &mut Node, id: RegionId) {
        entry.regions.remove(&id);
        let mut index = self.region_index.write();
        if index.get(id) == Some(*node) {
            index.remove(id);
        }
    }

    /// Stops or resumes lease grants for a region on this node. A region stays withheld if the node lacks its
    /// data or has given it up.
    pub fn withhold(&self, node: &NodeKey, region: RegionId, withheld: bool) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if withheld {
            entry.regions.withhold(region);
        } else if !entry.lacks_data_of(region) && entry.given_up(region).is_none() {
            entry.regions.release(&region);
        }
    }

    /// Sets whether the node keeps its copy of a region open although the region is not routed to it.
    pub fn keep_open(&self, node: &NodeKey, region: RegionId, kept: bool) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if kept {
            entry.kept_open.insert(region);
        } else {
            entry.kept_open.remove(&region);
        }
    }

    /// Sets whether heartbeat responses omit the instruction to open this region as its leader.
    pub fn defer_opening(&self, node: &NodeKey, region: RegionId, deferred: bool) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if deferred {
            entry.deferred.insert(region);
        } else {
            entry.deferred.remove(&region);
        }
    }

    /// Starts recording the node's reports about this region.
    pub fn watch_region(&self, node: &NodeKey, region: RegionId) {
        self.nodes.entry(*node).or_default().watched.entry(region).or_default();
    }

    /// Records that the node failed an instruction about a watched region. Only the first error is kept,
    /// because later errors follow from it.
    pub fn record_move_error(&self, node: &NodeKey, region: RegionId, error: &str) {
        if let Some(mut entry) = self.nodes.get_mut(node).filter(|entry| entry.watched.contains_key(&region))
        {
            entry.move_errors.entry(region).or_insert_with(|| error.chars().take(512).collect());
        }
    }

    /// Stops recording the node's reports about this region, and discards its instruction error.
    pub fn unwatch_region(&self, node: &NodeKey, region: RegionId) {
        if let Some(mut entry) = self.nodes.get_mut(node) {
            entry.watched.remove(&region);
            entry.move_errors.remove(&region);
        }
    }

    /// Returns a node's process, its reachability and its latest report of a watched region. The `stream`
    /// field is left unset, because only the mailbox tracks streams.
    pub fn node_view(&self, node: &NodeKey, region: RegionId, now: BootTime) -> NodeView {
        let listening = self.silence_clock();
        let Some(entry) = self.nodes.get(node) else {
            return NodeView { process: None, presence: Presence::Lost, report: None, stream: None };
        };
        let is_lost = matches!(self.health(&entry, &listening, now), Health::Lost { .. });
        NodeView {
            process: entry.holder.current(),
            presence: if entry.is_dead() || is_lost { Presence::Lost } else { Presence::Reachable },
            report: entry.watched.get(&region).copied().flatten(),
            stream: None,
        }
    }

    /// Returns whether the registrar is recording a process of the node or raising its epochs.
    pub fn is_recording(&self, node: &NodeKey) -> bool {
        self.nodes.get(node).is_some_and(|entry| entry.recording)
    }

    /// Returns the datanodes of a cluster as placement candidates, sorted by id. Operator settings and
    /// in-flight moves are not filled in, because only the control loop tracks them.
    pub fn candidates(&self, cluster: ClusterId, now: BootTime) -> Vec<Candidate> {
        let listening = self.silence_clock();
        let datanodes = self
            .nodes
            .iter()
            .filter(|entry| entry.key().role == Role::Datanode && entry.key().cluster == cluster)
            .map(|entry| Candidate {
                fails_to_open: entry.fails_to_open(),
                storage: entry.storage.to_string(),
                takes_ranges: entry.supports_ranges,
                keyspaces: entry.keyspaces.clone(),
                max_regions: entry.region_limit(),
                fitness: entry.write_health.vitals.fitness(),
                is_balanced: self.is_balanced(),
                weight: entry.capacity(),
                zone: entry.zone.clone(),
                host: entry.host.clone(),
                reach: self.reachability(&entry, &self.health(&entry, &listening, now)),
                scheduling: SchedulingState::Schedulable,
                ..Candidate::new(entry.key().id, entry.regions.len())
            });
        // Growing by doubling would allocate several megabytes for each call in a large fleet.
        let mut candidates = Vec::with_capacity(self.nodes.len());
        candidates.extend(datanodes);
        candidates.sort_unstable_by_key(|candidate| candidate.node);
        candidates
    }

    /// Returns a node's reachability for placement. A node whose process has exited or was never admitted
    /// counts as lost, however recent its last heartbeat.
    fn reachability(&self, node: &Node, health: &Health) -> Reach {
        if node.holder.current().is_none() || node.is_dead() { Reach::Lost } else { Reach::from(health) }
    }

    /// Returns the number of regions of a placement group on each node.
    pub(crate) fn group_placement(&self, cluster: ClusterId, label: &str) -> Group {
        let mut group = Group::new();
        for entry in self.nodes.iter().filter(|entry| entry.key().cluster == cluster) {
            let held = entry
                .regions
                .values()
                .filter(|region| region.group().is_some_and(|group| **group == *label))
                .count();
            if held > 0 {
                group.insert(entry.key().id, held);
            }
        }
        group
    }

    /// Returns the live nodes that have regions which they cannot serve.
    pub fn nodes_with_unserved_regions(&self) -> Vec<NodeKey> {
        let mut unserved = self.unserved.lock();
        if unserved.is_empty() {
            return Vec::new();
        }
        let still = |node: &NodeKey| {
            let entry = self.nodes.get(node);
            entry.is_some_and(|entry| !entry.failures.is_empty() || !entry.without_data.is_empty())
        };
        unserved.retain(still);
        let cannot = |node: &&NodeKey| {
            self.nodes.get(*node).is_some_and(|entry| entry.unserved_regions().next().is_some())
        };
        unserved.iter().filter(cannot).copied().collect()
    }

    /// Returns whether the process's next stats sample is stored with per-region data, and not only with
    /// totals.
    pub fn keeps_region_stats(&self, node: &NodeKey, process: Incarnation) -> bool {
        self.nodes.get(node).is_none_or(|entry| entry.stats.keeps_regions(process.epoch))
    }

    /// Returns a region's node and a copy of its route.
    pub fn find_route(&self, region: RegionId) -> Option<(NodeKey, Region)> {
        let (node, _): (NodeKey, Epoch) = self.route_of(region)?;
        Some((node, self.nodes.get(&node)?.regions.get(&region)?.clone()))
    }

    pub(crate) fn clear_storage_warning(&self, node: &NodeKey) {
        self.metrics.found.clear(Kind::StorageChanged, &node.to_string());
    }

    /// Returns the ids of the storages that hold the data of a routed region.
    pub fn storages_in_use(&self) -> BTreeSet<Arc<str>> {
        let mut in_use = BTreeSet::new();
        for entry in self.nodes.iter() {
            for region in entry.regions.values() {
                let storage = region.attributes.storage.as_ref().unwrap_or(&entry.storage);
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
        self.control.wake();
    }

    /// Clears the health conditions about the regions of a node that has none left.
    pub(crate) fn clear_unserved(&self, node: &NodeKey) {
        let subject = node.to_string();
        self.metrics.found.clear(Kind::StorageMissing, &subject);
        self.metrics.found.clear(Kind::OpeningsFail, &subject);
    }
}
