//! Records what heartbeats report: a node's address and liveness, its load, and its statistics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metasrv_core::detector::Heartbeats;
use metasrv_core::id::{Epoch, Incarnation, NodeId, NodeKey, RegionId, Role};
use metasrv_core::served::Served;
use metasrv_core::stats::{NodeStat, Verdict};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::ServedRegion;
use metasrv_proto::meta::{NodeInfo, RegionStat};
use metasrv_store::schema::{event, record};

use crate::channels::LoopHandle;
use crate::fencing::Fencing;
use crate::keyspaces::Keyspaces;
use crate::nodes::{Node, NodeTable, ProbeState, RegionLoadSample};
use crate::pacing::Pacing;
use crate::recovery::Recovery;
use crate::term::{Leadership, TermHandles, TermWriter};

/// Number of low bits in a frontend id that hold the serial number. The higher bits hold the term.
const FRONTEND_SERIAL_BITS: u32 = 24;

/// Applies heartbeats to the node table, and queues the lease records and stats for the store.
pub struct Reports {
    frontend_serial: AtomicU64,
    heartbeat_count: AtomicU64,
    leadership: Arc<Leadership>,
    writer: Arc<TermWriter>,
    clock: Arc<dyn Clock>,
    control: LoopHandle,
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
            leadership: Arc::clone(&term.leadership),
            writer: Arc::clone(&term.writer),
            clock: Arc::clone(&term.clock),
            control: term.control.clone(),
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
        NodeId(
            (self.leadership.term().0 << FRONTEND_SERIAL_BITS) | (serial & ((1 << FRONTEND_SERIAL_BITS) - 1)),
        )
    }

    /// Returns whether [`Reports::allocate_frontend_id`] may have returned `id` in this or an earlier term.
    pub fn is_issued_frontend_id(&self, id: NodeId) -> bool {
        let term = id.0 >> FRONTEND_SERIAL_BITS;
        term >= 1 && term <= self.leadership.term().0 && id.0 & ((1 << FRONTEND_SERIAL_BITS) - 1) != 0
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
    pub fn persist_stat(&self, node: &NodeKey, process: Incarnation, stat: NodeStat) {
        let mut entry = self.nodes.entry(*node).or_default();
        if entry.holder.current() == Some(process) {
            entry.throughput.record(&stat);
        }
        match entry.stats.offer(process.epoch, stat) {
            Verdict::Appended => {}
            Verdict::Stale { known } => tracing::warn!(
                term = %self.leadership.term(), %node, node_epoch = process.epoch, known,
                "ignoring stats from an older process of this node"
            ),
            Verdict::Flush => {
                let Some(batch) = entry.stats.drain().filter(|_| !self.pacing.is_shedding()) else { return };
                let value = record::encode_stats(&batch, self.leadership.term());
                if self.writer.write_behind().offer(self.writer.keys().stats(node), value).is_err() {
                    entry.stats.restore(batch);
                }
            }
        }
    }

    /// Updates a node's address, labels and liveness from a heartbeat, and queues its lease record for
    /// writing when due.
    pub fn on_heartbeat(
        &self,
        node: &NodeKey,
        process: Option<Incarnation>,
        addr: &str,
        info: Option<&NodeInfo>,
        now: BootTime,
        wall_ms: u64,
    ) {
        let mut entry = self.nodes.entry(*node).or_default();
        entry.last_activity_ms = wall_ms;
        entry.heartbeat_count = entry.heartbeat_count.saturating_add(1);
        let changed = entry.addr != addr
            || (process.is_some() && entry.process != process)
            || info.is_some_and(|info| info.port_has_tls != entry.port_has_tls);
        if changed {
            if entry.addr != addr {
                entry.port = ProbeState::Unknown;
                entry.port_evidence = Default::default();
            }
            entry.addr = addr.to_owned();
            entry.process = process.or(entry.process);
        }
        if let Some(info) = info {
            entry.version = info.version.as_str().into();
            entry.commit.assign(&info.git_commit);
            entry.hostname = info.hostname.as_str().into();
            entry.zone.clone_from(&info.zone);
            entry.host.clone_from(&info.host);
            (entry.weight, entry.max_regions) = (info.weight, info.max_regions);
            entry.keyspaces.assign(&info.keyspaces);
            entry.port_has_tls = info.port_has_tls;
            self.writer.sidecar_names().insert(node, entry.sidecar_name());
        }
        if node.role == Role::Datanode {
            let listening = self.nodes.silence_clock();
            let interval = self.nodes.heartbeat_interval();
            let known = entry.heartbeats.get_or_insert_with(|| Heartbeats::new(interval, &listening));
            known.arrived(interval, &listening, now);
            entry.port = match entry.port {
                // The heartbeat proves that the process is alive, so discard the refused probe.
                ProbeState::Refusing(_) => ProbeState::Unknown,
                ProbeState::Unresponsive(_) => ProbeState::Responsive,
                port => port,
            };
        }
        self.nodes.store_lease(node, &mut entry, changed, || self.pacing.lease_slowdown(), now);
    }

    /// Handles the end of a node's heartbeat stream.
    ///
    /// A frontend is removed from the table and the store. Nothing is lost, because a returning frontend
    /// reuses its id or gets a new one. Keeping it would leak one record per frontend start.
    pub fn on_disconnect(&self, node: &NodeKey) {
        if let Some(mut entry) = self.nodes.get_mut(node) {
            // The stream of a process that hangs closes much later, which says nothing about its last activity.
            let (now, clock) = (self.clock.now(), self.nodes.silence_clock());
            let is_on_time =
                entry.heartbeats.is_some_and(|it| it.has_stream() && !it.is_overdue(&clock, now));
            if is_on_time && entry.process == entry.holder.current() {
                entry.write_health.disconnected_at = now;
            }
            entry.udp_session = None;
            entry.heartbeats.iter_mut().for_each(Heartbeats::stream_ended);
            self.nodes.save_states(node, &mut entry);
        }
        if self.fencing.is_relied_on() {
            // Wake the control loop so that it probes the node's port immediately.
            self.control.wake();
        }
        // Keep the frontend if the stream closed because the term ended. The next leader needs its record.
        if node.role == Role::Frontend && self.leadership.leads(self.clock.now()) {
            self.remove_node(node);
        }
    }

    fn remove_node(&self, node: &NodeKey) {
        if self.writer.write_behind().remove(self.writer.keys().lease(node)).is_ok() {
            self.nodes.remove(node);
        }
    }

    /// Removes frontends that were connected to an earlier leader and have not reconnected in this term.
    pub(crate) fn remove_lost_frontends(&self) {
        let lost = |node: &Node| !node.seen_in_term;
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
        node: &NodeKey,
        process: Incarnation,
        units: i64,
        stats: &[RegionStat],
        now: BootTime,
    ) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        let (total, interval) = (clamp_to_unsigned(units), self.nodes.heartbeat_interval());
        let Node { regions, loads, busiest, .. } = &mut **entry;
        if total > 0 || !busiest.is_empty() {
            let listed =
                stats.iter().map(|it| (RegionId(it.region_id), [it.rcus, it.wcus].map(clamp_to_unsigned)));
            busiest.record(total, listed, interval, now);
            busiest.retain(regions.revision(), |region| regions.contains_key(region));
        }
        if !self.keyspaces.has_any() {
            return;
        }
        let of_keyspaces = stats.iter().filter_map(|stat| {
            let region = RegionId(stat.region_id);
            regions.get(&region)?.range()?;
            let [reads, writes, bytes] =
                [stat.rcus, stat.wcus, stat.approximate_bytes].map(clamp_to_unsigned);
            Some((region, RegionLoadSample { units: reads.saturating_add(writes), reads, bytes }))
        });
        loads.record(total, of_keyspaces, interval, now);
    }

    /// Handles a new heartbeat stream: wakes procedures that watch regions of the node, so that they can send
    /// their instructions.
    pub fn on_connect(&self, node: &NodeKey) {
        if self.nodes.get(node).is_some_and(|entry| !entry.watched.is_empty()) {
            self.control.wake_procedures();
        }
    }

    /// Records the durable states that a process reports.
    pub fn record_served(&self, node: &NodeKey, process: Incarnation, reports: &[ServedRegion]) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        let mut opened = Vec::new();
        for report in reports {
            let (id, state) = (RegionId(report.region_id), Served::new(Epoch(report.epoch), report.position));
            if entry.regions.get(&id).is_none_or(|region| region.epoch != state.epoch)
                || entry.lacks_data_of(id)
            {
                continue;
            }
            let info = &mut *entry.storage_info;
            let known = info.served.insert(id, state);
            info.has_unsaved_states |= known != Some(state);
            opened.extend(known.is_none_or(|known| known.epoch != state.epoch).then_some(id));
        }
        if !opened.is_empty() {
            self.nodes.save_states(node, &mut entry);
            drop(entry);
            let mut recovery = self.recovery.status();
            opened.iter().for_each(|id| drop(recovery.behind.remove(id)));
        }
    }

    /// Records the event for a process that has reloaded regions because its storage lost commits.
    pub fn record_rewound(&self, node: &NodeKey, regions: &[u64]) {
        self.writer.record_event(event::storage_rewound(node, regions));
    }
}

fn clamp_to_unsigned(figure: i64) -> u64 {
    u64::try_from(figure).unwrap_or(0)
}
