//! Queues a node's lease record for the store. A large fleet rewrites unchanged records less often.

use std::hash::{DefaultHasher, Hasher as _};
use std::time::Duration;

use metasrv_core::id::{NodeKey, Term};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::NodeLeaseRecord;
use metasrv_store::schema::record;

use super::NodeTable;
use super::node::Node;
use super::stored_lease::StoredLease;

impl NodeTable {
    /// Queues the node's lease record if it lacks reported states.
    pub(crate) fn save_states(&self, node: &NodeKey, entry: &mut Node) {
        if entry.storage_info.has_unsaved_states {
            let value = record::encode(&entry.lease_record(self.leadership.term()));
            let is_queued = self.writer.write_behind().offer(self.writer.keys().lease(node), value).is_ok();
            entry.storage_info.has_unsaved_states = !is_queued;
        }
    }

    /// Queues a node's lease record if that is due. `is_urgent` is set if its address or process has changed.
    /// `slowdown` returns the factor by which rewrites of an unchanged record are slowed down.
    pub(crate) fn store_lease(
        &self,
        key: &NodeKey,
        node: &mut Node,
        is_urgent: bool,
        slowdown: impl Fn() -> u8,
        now: BootTime,
    ) {
        let period = self.leadership.timing().region_lease;
        let is_first = !std::mem::replace(&mut node.seen_in_term, true);
        if is_first && node.lease_record_term > Term(0) {
            node.lease_due_at = now + stagger_offset(*key, period);
            node.stored_lease = StoredLease::spread(key, content_hash(node), slowdown());
        }
        if !is_urgent && now < node.lease_due_at {
            return;
        }
        let hash = content_hash(node);
        if !is_urgent && node.stored_lease.skips_left > 0 && node.stored_lease.hash == hash {
            node.stored_lease.skips_left -= 1;
            node.lease_due_at = now + period;
            return;
        }
        let value = record::encode(&node.lease_record(self.leadership.term()));
        if self.writer.write_behind().offer(self.writer.keys().lease(key), value).is_ok() {
            node.stored_lease = node.stored_lease.after(key, hash, slowdown());
            (node.lease_due_at, node.lease_record_term) = (now + period, self.leadership.term());
        }
    }
}

fn content_hash(node: &Node) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(&record::encode(&NodeLeaseRecord { last_activity_ms: 0, ..node.lease_record(Term(0)) }));
    hasher.finish() as u32
}

/// Returns a per-node offset within `period`. Thousands of nodes reconnect to a new leader within a second,
/// and the offset spreads the writes of their lease records.
fn stagger_offset(node: NodeKey, period: Duration) -> Duration {
    // Fibonacci hashing (Knuth, 6.4) maps consecutive node ids to offsets that are far apart.
    let hash = node.id.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    period.mul_f64(f64::from(u32::try_from(hash).unwrap_or(u32::MAX)) / f64::from(u32::MAX))
}
