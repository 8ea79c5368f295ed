//! Who is there, what it may hold, and how it is as far as one can hear.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use dashmap::DashMap;
use metasrv_core::detector::{Health, Heartbeats, Listening, Stall};
use metasrv_core::id::{ClusterId, Epoch, Incarnation, NodeKey, RegionId, Role};
use metasrv_core::placement::{Candidate, Group, Reach, SchedulingState};
use metasrv_core::procedure::instruction::{NodeView, Presence};
use metasrv_core::time::BootTime;

use super::node::{Node, Port};

/// Every node that the leader knows, connected or not. Reads like the map of them.
pub struct NodeTable {
    /// Boxed, because up to half of a table's places are empty.
    pub(super) nodes: DashMap<NodeKey, Box<Node>>,
    /// The clock by which the silence of nodes is counted; turned by the control loop.
    pub(super) listening: Mutex<Listening>,
    /// What the nodes are told, in milliseconds.
    pub(super) interval_ms: AtomicU64,
    /// Nodes that may have regions which they cannot lead.
    pub(super) unserved: Mutex<BTreeSet<NodeKey>>,
}

impl Deref for NodeTable {
    type Target = DashMap<NodeKey, Box<Node>>;

    fn deref(&self) -> &DashMap<NodeKey, Box<Node>> {
        &self.nodes
    }
}

impl NodeTable {
    /// The interval that nodes are told. It grows with the fleet, beyond the size that is configured.
    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.interval_ms.load(Ordering::Relaxed))
    }

    /// The clock by which silence is counted, as it stands.
    pub fn listening(&self) -> Listening {
        *self.listening.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// The control loop turned. Says by how much too late, if it did.
    pub fn listened(&self, now: BootTime) -> Option<Stall> {
        self.listening.lock().unwrap_or_else(std::sync::PoisonError::into_inner).turned(now)
    }

    /// How a node is, as far as one can hear.
    pub fn health(&self, node: &Node, listening: &Listening, now: BootTime) -> Health {
        if let Port::Refuses(since) | Port::Silent(since) = node.port {
            return Health::Lost { since };
        }
        let none_yet = || Heartbeats::none_yet(self.heartbeat_interval(), listening);
        node.heartbeats.unwrap_or_else(none_yet).judge(listening, now)
    }

    /// Whether the process that a node's leases are for lives, as far as one can hear. One that waits to follow it is another one.
    pub fn is_heard(&self, node: &Node, now: BootTime) -> bool {
        let is_followed = node.holder.newest() != node.holder.current();
        !is_followed && !node.is_dead() && matches!(self.health(node, &self.listening(), now), Health::Alive)
    }

    /// Whether this process of a node may be granted anything, as far as it depends on the process.
    pub fn may_be_granted(&self, node: &NodeKey, process: Incarnation) -> bool {
        self.nodes.get(node).is_some_and(|entry| !entry.recording && entry.holder.may_be_granted(process))
    }

    /// Which node leads a region, and under which epoch.
    pub fn route_of(&self, region: RegionId) -> Option<(NodeKey, Epoch)> {
        self.nodes.iter().find_map(|entry| {
            let found = entry.regions.get(&region)?;
            Some((*entry.key(), found.epoch))
        })
    }

    /// From now on nothing is granted to this node for the region, or again what its route says.
    pub fn withhold(&self, node: &NodeKey, region: RegionId, withheld: bool) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if withheld {
            entry.regions.withhold(region);
        } else if !entry.lacks_data_of(region) && entry.given_up(region).is_none() {
            entry.regions.release(&region);
        }
    }

    /// The node's copy of the region is in use though no route names it, or is no longer.
    pub fn keep_open(&self, node: &NodeKey, region: RegionId, kept: bool) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if kept {
            entry.kept_open.insert(region);
        } else {
            entry.kept_open.remove(&region);
        }
    }

    /// Heartbeats do not tell the node to lead this region, or do so again.
    pub fn defer_opening(&self, node: &NodeKey, region: RegionId, deferred: bool) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if deferred {
            entry.deferred.insert(region);
        } else {
            entry.deferred.remove(&region);
        }
    }

    /// From now on what the node reports of this region is remembered.
    pub fn watch_region(&self, node: &NodeKey, region: RegionId) {
        self.nodes.entry(*node).or_default().watched.entry(region).or_default();
    }

    /// The node could not do what it was told about a region that is watched. The first error is kept: later ones follow from it.
    pub fn note_move_error(&self, node: &NodeKey, region: RegionId, error: &str) {
        if let Some(mut entry) = self.nodes.get_mut(node).filter(|entry| entry.watched.contains_key(&region))
        {
            entry.move_errors.entry(region).or_insert_with(|| error.chars().take(512).collect());
        }
    }

    /// Nobody wants to hear of it any more.
    pub fn unwatch_region(&self, node: &NodeKey, region: RegionId) {
        if let Some(mut entry) = self.nodes.get_mut(node) {
            entry.watched.remove(&region);
            entry.move_errors.remove(&region);
        }
    }

    /// What is known of a node, and of how it holds a region that is watched. Whether it has a stream the mailbox knows.
    pub fn node_view(&self, node: &NodeKey, region: RegionId, now: BootTime) -> NodeView {
        let listening = self.listening();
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

    /// Whether another process of a node is being recorded, or its epochs are being raised.
    pub fn is_recording(&self, node: &NodeKey) -> bool {
        self.nodes.get(node).is_some_and(|entry| entry.recording)
    }

    /// The datanodes of a cluster, in the order of their ids, as placement counts them; without what operators want of them
    /// and without moves under way, which the control loop knows.
    pub fn candidates(&self, cluster: ClusterId, now: BootTime) -> Vec<Candidate> {
        let listening = self.listening();
        let datanodes = self
            .nodes
            .iter()
            .filter(|entry| entry.key().role == Role::Datanode && entry.key().cluster == cluster)
            .map(|entry| Candidate {
                fails_to_open: entry.fails_to_open(),
                storage: entry.storage.to_string(),
                takes_ranges: entry.takes_ranges,
                keyspaces: entry.keyspaces.clone(),
                weight: entry.capacity(),
                zone: entry.zone.clone(),
                host: entry.host.clone(),
                reach: self.reach(&entry, &self.health(&entry, &listening, now)),
                scheduling: SchedulingState::Schedulable,
                ..Candidate::new(entry.key().id, entry.regions.len())
            });
        let mut candidates: Vec<Candidate> = datanodes.collect();
        candidates.sort_unstable_by_key(|candidate| candidate.node);
        candidates
    }

    /// A node whose process has ended, or that was never admitted, can take nothing, however lately it was heard.
    pub(super) fn reach(&self, node: &Node, health: &Health) -> Reach {
        if node.holder.current().is_none() || node.is_dead() { Reach::Lost } else { Reach::from(health) }
    }

    /// Where the regions of a group are.
    pub(super) fn group(&self, cluster: ClusterId, label: &str) -> Group {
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

    /// Living nodes with regions that they cannot lead.
    pub fn unserving_nodes(&self) -> Vec<NodeKey> {
        let mut unserved = self.unserved.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// Whether the regions of this process's next stat are kept, and not its sums alone.
    pub fn keeps_regions(&self, node: &NodeKey, process: Incarnation) -> bool {
        self.nodes.get(node).is_none_or(|entry| entry.stats.keeps_regions(process.epoch))
    }
}
