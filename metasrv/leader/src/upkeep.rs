//! Limits the routine work that grows with the fleet: changed region statistics, and rewrites of lease records.
//!
//! Both serve displays and slow decisions. A large fleet therefore does them less often, and its heartbeats keep
//! their interval. While the leader sheds, the fleet counts as ten times as large.

use std::hash::{DefaultHasher, Hasher as _};
use std::sync::atomic::Ordering;
use std::time::Duration;

use metasrv_core::id::{NodeKey, Term};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::NodeLeaseRecord;
use metasrv_store::schema::record;

use super::leader::Leader;
use super::node_state::Node;

/// Number of datanodes that may list changed statistics within one heartbeat interval.
const STATS_NODES: usize = 250;

/// Number of unchanged lease records that are rewritten within one region lease. Below this size each one is, so
/// the watched key range never rests for longer, and no standby lists the store again.
const REFRESHED_NODES: usize = 1_000;

/// The largest factor by which either is slowed down.
const MAX_SLOWDOWN: u8 = 10;

/// The content of a node's stored lease record, as far as it decides the next write.
#[derive(Clone, Copy, Default)]
pub struct StoredLease {
    /// Hash of the record without its term and its time.
    hash: u32,
    /// Number of due writes that may still be skipped.
    skips_left: u8,
    /// The factor from which `skips_left` was computed. 0 before the first write.
    slowdown: u8,
}

impl StoredLease {
    /// Returns a state whose skips depend on the node's id, so that the writes of a fleet do not all pause together.
    fn spread(key: &NodeKey, hash: u32, slowdown: u8) -> StoredLease {
        StoredLease { hash, skips_left: (key.id.0 % u64::from(slowdown)) as u8, slowdown }
    }

    /// Returns the state after a write. A changed factor spreads the nodes again.
    fn after(self, key: &NodeKey, hash: u32, slowdown: u8) -> StoredLease {
        if self.slowdown != 0 && self.slowdown != slowdown {
            return StoredLease::spread(key, hash, slowdown);
        }
        StoredLease { hash, skips_left: slowdown - 1, slowdown }
    }
}

impl Leader {
    fn slowdown(&self, full_rate_nodes: usize) -> u8 {
        let weight = if self.is_shedding() { MAX_SLOWDOWN.into() } else { 1 };
        let factor = self
            .nodes
            .live_datanodes
            .load(Ordering::Relaxed)
            .saturating_mul(weight)
            .div_ceil(full_rate_nodes);
        u8::try_from(factor).unwrap_or(u8::MAX).clamp(1, MAX_SLOWDOWN)
    }

    /// Returns the minimum time between two lists of a datanode's changed statistics, or zero for no limit.
    pub fn stats_interval(&self) -> Duration {
        match self.slowdown(STATS_NODES) {
            1 => Duration::ZERO,
            factor => self.nodes.heartbeat_interval().saturating_mul(factor.into()),
        }
    }

    /// Queues a node's lease record if that is due. `is_urgent` is set if its address or process has changed.
    pub(super) fn store_lease(&self, key: &NodeKey, node: &mut Node, is_urgent: bool, now: BootTime) {
        let period = self.leadership.timing.region_lease;
        let is_first = !std::mem::replace(&mut node.seen_in_term, true);
        if is_first && node.lease_record_term > Term(0) {
            node.lease_due_at = now + stagger_offset(*key, period);
            node.stored_lease = StoredLease::spread(key, content_hash(node), self.slowdown(REFRESHED_NODES));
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
        let value = record::encode(&node.lease_record(self.leadership.term));
        if self.writer.write_behind.offer(self.writer.keys.lease(key), value).is_ok() {
            node.stored_lease = node.stored_lease.after(key, hash, self.slowdown(REFRESHED_NODES));
            (node.lease_due_at, node.lease_record_term) = (now + period, self.leadership.term);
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
