//! The [`Leader`] type and its accessors. The modules that import it add the leader's operations.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metasrv_base::metrics::Metrics;
use metasrv_core::id::{Incarnation, NodeId, NodeKey, Term};
use metasrv_core::pacing;
use metasrv_core::stats::{NodeStat, Verdict};
use metasrv_core::time::{BootTime, Clock};
use metasrv_core::timing::Timing;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::schema::region::AttributeInterner;
use parking_lot::Mutex;

use super::keyspace_table::Keyspaces;
use super::leadership::Leadership;
use super::loop_channel::LoopHandle;
use super::node_table::NodeTable;
use super::placement_table::PlacementTable;
use super::quarantine::Quarantine;
use super::recovery_status::Recovery;
use super::skipped_record::UnreadableRecord;
use super::term_writer::TermWriter;

/// The state of the leader for one term: its leadership lease, the node table and the fenced writer.
pub struct Leader {
    pub(crate) leadership: Leadership,
    pub(crate) nodes: NodeTable,
    pub(crate) writer: TermWriter,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) frontend_serial: AtomicU64,
    pub(crate) heartbeat_count: AtomicU64,
    /// Shares equal route attributes between regions.
    pub(crate) attribute_interner: Mutex<AttributeInterner>,
    /// Stored records that could not be decoded at takeover and are ignored in this term.
    pub(crate) unreadable_records: Vec<UnreadableRecord>,
    pub(crate) keyspaces: Keyspaces,
    pub(crate) placements: PlacementTable,
    /// Lock this after a node's entry, never before.
    pub(crate) quarantine: Mutex<Quarantine>,
    pub(crate) recovery: Recovery,
    pub(crate) control: LoopHandle,
}

impl Leader {
    /// Returns the term and the leadership lease of this leader.
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    /// Returns the writer for all store writes of this term.
    pub fn writer(&self) -> &TermWriter {
        &self.writer
    }

    /// Returns the term of this leader.
    pub fn term(&self) -> Term {
        self.leadership.term
    }

    /// Returns the id of the installation that this leader belongs to.
    pub fn installation(&self) -> u64 {
        self.leadership.installation
    }

    /// Returns the lease and heartbeat durations that this leader uses.
    pub fn timing(&self) -> &Timing {
        &self.leadership.timing
    }

    /// Returns whether this replica is still the leader at `now`. Check at each use, and do not cache the
    /// result.
    pub fn leads(&self, now: BootTime) -> bool {
        self.leadership.leads(now)
    }

    /// Returns a future that resolves when this term ends.
    pub fn ended(&self) -> impl Future<Output = ()> + Send + Sync + 'static {
        self.leadership.ended()
    }

    /// Returns the key layout of the metadata store.
    pub fn keys(&self) -> &Keys {
        &self.writer.keys
    }

    /// Scales the heartbeat interval to `nodes`, the number of datanodes that are not lost, and to the leader's lag.
    pub fn adjust_heartbeat_interval(&self, nodes: usize) {
        let present = self.nodes.heartbeat_interval();
        let (timing, is_shedding) = (self.leadership.timing, self.is_shedding());
        let paced = if is_shedding { pacing::while_shedding(&timing) } else { timing };
        let interval = pacing::interval(&paced, nodes, present);
        if interval == present {
            return;
        }
        self.nodes
            .interval_ms
            .store(u64::try_from(interval.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
        self.metrics.heartbeat_interval.set(interval.as_secs_f64());
        tracing::warn!(
            term = %self.leadership.term, nodes, full_rate_nodes = self.leadership.timing.full_rate_nodes, from = ?present, to = ?interval,
            is_shedding,
            at_its_end = pacing::is_interval_capped(&self.leadership.timing, nodes),
            "adjusted the heartbeat interval to the number of nodes"
        );
    }

    /// Returns whether the leader is overloaded, and skips routine work.
    pub fn is_shedding(&self) -> bool {
        self.metrics.lags.is_shedding()
    }

    /// Returns the time for which nodes should wait for a response before they query the standbys.
    pub fn response_deadline(&self) -> Duration {
        let nodes = self.nodes.live_datanodes.load(Ordering::Relaxed);
        pacing::response_deadline(nodes, self.is_shedding(), self.nodes.heartbeat_interval())
    }

    /// Ends the term permanently and notifies all heartbeat streams.
    pub fn end(&self) {
        self.leadership.closing.store(true, Ordering::Release);
        self.leadership.lease.end();
        self.writer.write_behind.close();
        self.leadership.ended.send_replace(true);
        self.metrics.leader.set(0);
    }

    /// Allocates a frontend id. The id contains the term, so it is unique across leaders.
    pub fn allocate_frontend_id(&self) -> NodeId {
        let serial = self.frontend_serial.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        NodeId(
            (self.leadership.term.0 << FRONTEND_SERIAL_BITS) | (serial & ((1 << FRONTEND_SERIAL_BITS) - 1)),
        )
    }

    /// Returns whether [`Leader::allocate_frontend_id`] may have returned `id` in this or an earlier term.
    pub fn is_issued_frontend_id(&self, id: NodeId) -> bool {
        let term = id.0 >> FRONTEND_SERIAL_BITS;
        term >= 1 && term <= self.leadership.term.0 && id.0 & ((1 << FRONTEND_SERIAL_BITS) - 1) != 0
    }

    /// Counts one answered heartbeat.
    pub fn count_heartbeat(&self) {
        self.heartbeat_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of heartbeats answered in this term.
    pub fn heartbeat_count(&self) -> u64 {
        self.heartbeat_count.load(Ordering::Relaxed)
    }

    /// Returns a handle to the control loop, which moves regions.
    pub fn control_loop(&self) -> &LoopHandle {
        &self.control
    }

    /// Returns the table of all known nodes, connected or not.
    pub fn nodes(&self) -> &NodeTable {
        &self.nodes
    }

    /// Returns the clock that leases are measured with.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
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
                term = %self.leadership.term, %node, node_epoch = process.epoch, known,
                "ignoring stats from an older process of this node"
            ),
            Verdict::Flush => {
                let Some(batch) = entry.stats.drain().filter(|_| !self.is_shedding()) else { return };
                let value = record::encode_stats(&batch, self.leadership.term);
                if self.writer.write_behind.offer(self.writer.keys.stats(node), value).is_err() {
                    entry.stats.restore(batch);
                }
            }
        }
    }
}

/// Number of low bits in a frontend id that hold the serial number. The higher bits hold the term.
const FRONTEND_SERIAL_BITS: u32 = 24;
