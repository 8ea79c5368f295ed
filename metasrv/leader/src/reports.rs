//! Records what heartbeats report: a node's address and liveness, its load, and its statistics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metasrv_core::id::{Epoch, Incarnation, NodeId, NodeKey, RegionId, Role};
use metasrv_core::served::DurableState;
use metasrv_core::stats::{NodeStat, Verdict};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::ServedRegion;
use metasrv_proto::meta::{NodeInfo, RegionStat};
use metasrv_store::schema::{event, record};

use crate::fencing::Fencing;
use crate::keyspaces::Keyspaces;
use crate::nodes::{LockedNode, Node, NodeTable};
use crate::pacing::Pacing;
use crate::recovery::Recovery;
use crate::term::TermHandles;

/// Number of low bits in a frontend id that hold the serial number. The higher bits hold the term.
const FRONTEND_SERIAL_BITS: u32 = 24;

/// Applies heartbeats to the node table, and queues the lease records and stats for the store.
pub struct Reports {
    frontend_serial: AtomicU64,
    heartbeat_count: AtomicU64,
    term: TermHandles,
    nodes: Arc<NodeTable>,
    fencing: Arc<Fencing>,
    recovery: Arc<Recovery>,
    pacing: Arc<Pacing>,
    keyspaces: Arc<Keyspaces>,
}

impl Reports {
    pub(crate) fn new(
        term: &TermHandles,
        nodes: &Arc<NodeTable>,
        fencing: &Arc<Fencing>,
        recovery: &Arc<Recovery>,
        pacing: &Arc<Pacing>,
        keyspaces: &Arc<Keyspaces>,
    ) -> Reports {
        Reports {
            frontend_serial: AtomicU64::new(0),
            heartbeat_count: AtomicU64::new(0),
            term: term.clone(),
            nodes: Arc::clone(nodes),
            fencing: Arc::clone(fencing),
            recovery: Arc::clone(recovery),
            pacing: Arc::clone(pacing),
            keyspaces: Arc::clone(keyspaces),
        }
    }

    /// Allocates a frontend id. The id contains the term, so it is unique across leaders.
    pub fn allocate_frontend_id(&self) -> NodeId {
        let serial = self.frontend_serial.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        NodeId((self.term.number().0 << FRONTEND_SERIAL_BITS) | (serial & ((1 << FRONTEND_SERIAL_BITS) - 1)))
    }

    /// Returns whether [`Reports::allocate_frontend_id`] may have returned `id` in this or an earlier term.
    pub fn is_issued_frontend_id(&self, id: NodeId) -> bool {
        let term = id.0 >> FRONTEND_SERIAL_BITS;
        term >= 1 && term <= self.term.number().0 && id.0 & ((1 << FRONTEND_SERIAL_BITS) - 1) != 0
    }

    /// Counts one answered heartbeat.
    pub fn count_heartbeat(&self) {
        self.heartbeat_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of heartbeats answered in this term.
    pub fn heartbeat_count(&self) -> u64 {
        self.heartbeat_count.load(Ordering::Relaxed)
    }

    /// Appends a stats sample to the node's cache, and queues a full batch for an asynchronous write to the
    /// store. A leader that sheds drops the batch.
    pub fn persist_stat(&self, node: &mut LockedNode<'_>, process: Incarnation, stat: NodeStat) {
        let ((node, entry), term) = (node.open(), self.term.number());
        let verdict = entry.load.append_sample((process, entry.process.is(process)), stat, |batch| {
            let key = self.term.keys().stats(node);
            self.pacing.is_shedding()
                || self.term.writer.write_behind().offer(key, record::encode_stats(batch, term)).is_ok()
        });
        if let Verdict::Stale { known } = verdict {
            tracing::warn!(%term, %node, node_epoch = process.epoch, known, "ignoring stats from an older process of this node");
        }
    }

    /// Updates a node's address, labels and liveness from a heartbeat, and queues its lease record for
    /// writing when due. Returns the node, still locked, for the rest of the heartbeat.
    pub fn on_heartbeat(
        &self,
        node: &NodeKey,
        process: Option<Incarnation>,
        addr: &str,
        info: Option<&NodeInfo>,
        now: BootTime,
        wall_ms: u64,
    ) -> LockedNode<'_> {
        let mut locked = LockedNode(self.nodes.get_or_add(node));
        let entry = locked.open().1;
        let is_first = entry.liveness.count_heartbeat(wall_ms);
        if entry.labels.addr() != addr {
            entry.liveness.record_new_address();
        }
        let mut has_changed = entry.labels.record_sender(addr, process);
        if let Some(info) = info {
            has_changed |= entry.labels.record_info(info);
            self.term.writer.sidecar_names().insert(node, entry.sidecar_name());
        }
        if node.role == Role::Datanode {
            entry.liveness.record_arrival(self.nodes.heartbeat_interval(), &self.nodes.silence_clock(), now);
        }
        self.nodes.store_lease((node, entry), (is_first, has_changed), || self.pacing.slowdown(), now);
        locked
    }

    /// Handles the end of a node's heartbeat stream.
    ///
    /// A frontend is removed from the table and the store. Nothing is lost, because a returning frontend
    /// reuses its id or gets a new one. Keeping it would leak one record per frontend start.
    pub fn on_disconnect(&self, node: &NodeKey) {
        if let Some(mut entry) = self.nodes.get_mut(node) {
            // The stream of a process that hangs closes much later, which says nothing about its last activity.
            let (now, clock) = (self.term.now(), self.nodes.silence_clock());
            let is_on_time = entry.liveness.has_stream() && !entry.liveness.is_overdue(&clock, now);
            if is_on_time && entry.labels.sender() == entry.process.current() {
                entry.health.record_disconnect(now);
            }
            entry.liveness.record_disconnect();
            entry.regions.record_disconnect();
            self.nodes.save_states(node, &mut entry);
        }
        if self.fencing.has_any() {
            // Wake the control loop so that it probes the node's port immediately.
            self.term.control.wake();
        }
        // Keep the frontend if the stream closed because the term ended. The next leader needs its record.
        if node.role == Role::Frontend && self.term.leadership.leads(self.term.now()) {
            self.remove_node(node);
        }
    }

    fn remove_node(&self, node: &NodeKey) {
        if self.term.writer.write_behind().remove(self.term.keys().lease(node)).is_ok() {
            self.nodes.remove_if(node, |_| true);
        }
    }

    /// Removes frontends that were connected to an earlier leader and have not reconnected in this term.
    pub(crate) fn remove_lost_frontends(&self) {
        let lost = |node: &Node| !node.liveness.is_seen();
        let nodes = self.nodes.iter().filter(|entry| entry.key().role == Role::Frontend && lost(entry));
        let nodes: Vec<NodeKey> = nodes.map(|entry| *entry.key()).collect();
        for node in nodes {
            self.remove_node(&node);
        }
    }

    /// Records the load in a heartbeat: the total `units` of the process's regions, and the per-region
    /// `stats`.
    pub fn record_loads(
        &self,
        node: &mut LockedNode<'_>,
        process: Incarnation,
        units: i64,
        stats: &[RegionStat],
        now: BootTime,
    ) {
        let (entry, interval) = (node.open().1, self.nodes.heartbeat_interval());
        if entry.process.is(process) {
            entry.load.record((units, stats), &entry.regions, self.keyspaces.has_any(), interval, now);
        }
    }

    /// Handles a new heartbeat stream: wakes procedures that watch regions of the node, so that they can send
    /// their instructions.
    pub fn on_connect(&self, node: &NodeKey) {
        if self.nodes.get(node).is_some_and(|entry| !entry.regions.watched().is_empty()) {
            self.term.control.wake_procedures();
        }
    }

    /// Records the durable states that a process reports.
    pub fn record_served(&self, node: &mut LockedNode<'_>, process: Incarnation, reports: &[ServedRegion]) {
        let (node, entry) = node.open();
        if !entry.process.is(process) {
            return;
        }
        let mut opened = Vec::new();
        for report in reports {
            let (id, state) =
                (RegionId(report.region_id), DurableState::new(Epoch(report.epoch), report.position));
            let counts = entry.regions.is_routed(id, state.epoch) && !entry.regions.lacks_data_of(id);
            opened.extend((counts && entry.storage.record_served(id, state)).then_some(id));
        }
        if !opened.is_empty() {
            self.nodes.save_states(node, entry);
            let mut recovery = self.recovery.status();
            opened.iter().for_each(|id| drop(recovery.behind.remove(id)));
        }
    }

    /// Records the event for a process that has reloaded regions because its storage lost commits.
    pub fn record_rewound(&self, node: &NodeKey, regions: &[u64]) {
        self.term.writer.record_event(event::storage_rewound(node, regions));
    }
}
