//! What only a leader has. Losing leadership is dropping this value.
//!
//! | file | what |
//! | --- | --- |
//! | `leadership.rs` | until when it leads, and in which term |
//! | `node_table.rs`, `node.rs` | who is there, and how it is; one node and its regions |
//! | `term_writer.rs` | everything that the term writes |
//! | `takeover.rs`, `resign.rs` | how leading begins and ends |
//! | `term.rs`, `old_leases.rs` | how a term begins; when the leases of earlier terms have ended |
//! | `heartbeat.rs` | what a heartbeat changes, renews, opens and closes |
//! | `registrar.rs` | the task that records processes and raises epochs |
//! | `regions.rs` | regions are created and placed, routes change |
//! | `keyspaces.rs` | keyspaces are created and dropped, with their regions |
//! | `ranges.rs` | regions of keyspaces are split and merged |
//! | `route_edits.rs` | ranges are set directly, to recover or to undo |
//! | `recovery.rs` | the state of the recovery after a restore |
//! | `loads.rs` | how much they have to do |
//! | `sparse.rs` | collections that stay empty for most nodes |
//! | `throughput.rs` | the load of a whole datanode, for people |
//! | `unserved.rs` | regions that a living node cannot lead: their data is elsewhere, or they fail to open |
//! | `writers.rs` | who writes to each region, as far as one can tell |
//! | `unreadable_records.rs` | records that cannot be decoded, and what is left out because of them |
//! | `duplicate_node.rs` | two processes with one node id |
//! | `external_changes.rs` | what somebody else changed that only a leader writes |
//! | `control_handle.rs` | the way to the control loop, which drives all of this |
//! | `control_metrics.rs` | what the control loop counts, for graphs |

mod control_handle;
mod control_metrics;
mod duplicate_node;
mod external_changes;
mod fencing;
mod heartbeat;
mod keyspaces;
mod leadership;
mod loads;
mod node;
mod node_table;
mod old_leases;
mod ranges;
mod recovery;
mod regions;
mod registrar;
mod resign;
mod route_edits;
mod sparse;
mod takeover;
mod term;
mod term_writer;
mod throughput;
mod unreadable_records;
mod unserved;
mod writers;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use metasrv_core::id::{Incarnation, NodeId, NodeKey, Term};
use metasrv_core::pacing;
use metasrv_core::stats::{NodeStat, Verdict};
use metasrv_core::time::{BootTime, Clock};
use metasrv_core::timing::Timing;

pub use control_handle::{BOUND, Command, ControlError, ControlHandle, NodeScheduling, Reply};
pub use control_metrics::Nodes;
pub use fencing::{Fencing, Reliance};
pub use heartbeat::{Granted, GrantedSet, Handshake, Identity, NotStored, SetRenewal};
pub use keyspaces::{KeyspaceError, Known as KnownKeyspace, NewKeyspace};
pub use leadership::Leadership;
pub use node::{MOST_FORGOTTEN, Node, Port, last_grant};
pub use node_table::NodeTable;
pub use ranges::{Piece, SetBy};
pub use regions::{CreateError, RelocateError, Wanted, no_candidate_reason};
pub use resign::{NextTerm, NoSuccession, Resignation, hand_over, resign};
pub(crate) use route_edits::RouteEdit;
pub use takeover::{
    Candidate, LoadedState, PendingWork, Prepared, Started, TakeoverError, inherit, take_over,
};
pub use term::{TakeoverSnapshot, numbers as term_numbers};
pub use term_writer::{Entry, TermWriter};

use crate::metrics::Metrics;
use crate::schema::keys::Keys;
use crate::schema::record;
use crate::schema::region::Abouts;
use keyspaces::Keyspaces;
use unreadable_records::LeftOut;

/// Nodes asking to be recorded at the same time; a heartbeat that finds no room asks again with the next one.
const REGISTRAR_QUEUE: usize = 4096;

/// A leader of one term.
pub struct Leader {
    leadership: Leadership,
    nodes: NodeTable,
    writer: TermWriter,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    frontends: AtomicU64,
    heartbeats: AtomicU64,
    /// What is said of regions in this term.
    abouts: Mutex<Abouts>,
    /// Records that it does without.
    left_out: Vec<LeftOut>,
    keyspaces: Keyspaces,
    recovery: recovery::Recovery,
    control: ControlHandle,
}

impl Leader {
    /// Until when it leads, and in which term.
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    /// Everything that it writes.
    pub fn writer(&self) -> &TermWriter {
        &self.writer
    }

    /// The term.
    pub fn term(&self) -> Term {
        self.leadership.term
    }

    /// The identity of this installation.
    pub fn installation(&self) -> u64 {
        self.leadership.installation
    }

    /// The durations it leads by.
    pub fn timing(&self) -> &Timing {
        &self.leadership.timing
    }

    /// Whether it leads at this instant. Asked at each use.
    pub fn leads(&self, now: BootTime) -> bool {
        self.leadership.leads(now)
    }

    /// Resolves when it ends.
    pub fn ended(&self) -> impl Future<Output = ()> + Send + Sync + 'static {
        self.leadership.ended()
    }

    /// The keys of its store.
    pub fn keys(&self) -> &Keys {
        &self.writer.keys
    }

    /// So many datanodes are heard.
    pub fn pace(&self, nodes: usize) {
        let present = self.nodes.heartbeat_interval();
        let interval = pacing::interval(&self.leadership.timing, nodes, present);
        if interval == present {
            return;
        }
        self.nodes
            .interval_ms
            .store(u64::try_from(interval.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
        self.metrics.heartbeat_interval.set(interval.as_secs_f64());
        tracing::warn!(
            term = %self.leadership.term, nodes, full_rate_nodes = self.leadership.timing.full_rate_nodes, from = ?present, to = ?interval,
            at_its_end = pacing::is_at_its_end(&self.leadership.timing, nodes),
            "the heartbeat interval follows the size of the fleet"
        );
    }

    /// Ends it for good and tells every stream.
    pub fn end(&self) {
        self.leadership.closing.store(true, Ordering::Release);
        self.leadership.lease.end();
        self.writer.write_behind.close();
        self.leadership.ended.send_replace(true);
        self.metrics.leader.set(0);
    }

    /// An id for a frontend: unique across leaders, because the term is part of it.
    pub fn frontend_id(&self) -> NodeId {
        let serial = self.frontends.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        NodeId(
            (self.leadership.term.0 << FRONTEND_SERIAL_BITS) | (serial & ((1 << FRONTEND_SERIAL_BITS) - 1)),
        )
    }

    /// Whether an id may have come from [`Leader::frontend_id`] of this or an earlier term.
    pub fn gave_frontend_id(&self, id: NodeId) -> bool {
        let term = id.0 >> FRONTEND_SERIAL_BITS;
        term >= 1 && term <= self.leadership.term.0 && id.0 & ((1 << FRONTEND_SERIAL_BITS) - 1) != 0
    }

    /// Takes note that a heartbeat was answered.
    pub fn answered(&self) {
        self.heartbeats.fetch_add(1, Ordering::Relaxed);
    }

    /// Heartbeats answered in this term.
    pub fn heartbeats(&self) -> u64 {
        self.heartbeats.load(Ordering::Relaxed)
    }

    /// The loop that moves regions.
    pub fn control(&self) -> &ControlHandle {
        &self.control
    }

    /// Every node it knows, connected or not.
    pub fn nodes(&self) -> &NodeTable {
        &self.nodes
    }

    /// The clock it leads by.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Appends a stat to the epoch cache of its node and hands a full batch to the write-behind.
    pub fn persist_stat(&self, node: &NodeKey, process: Incarnation, stat: NodeStat) {
        let mut entry = self.nodes.entry(*node).or_default();
        if entry.holder.current() == Some(process) {
            entry.throughput.hear(&stat);
        }
        match entry.stats.offer(process.epoch, stat) {
            Verdict::Appended => {}
            Verdict::Stale { known } => tracing::warn!(
                term = %self.leadership.term, %node, node_epoch = process.epoch, known,
                "stats of an older process of this node are ignored"
            ),
            Verdict::Flush => {
                let Some(batch) = entry.stats.drain() else { return };
                let value = record::encode_stats(&batch, self.leadership.term);
                if self.writer.write_behind.offer(self.writer.keys.stats(node), value).is_err() {
                    entry.stats.restore(batch);
                }
            }
        }
    }
}

/// Frontends that one term can number; the rest of an id is the term.
const FRONTEND_SERIAL_BITS: u32 = 24;

#[cfg(test)]
mod tests;
