//! Queues a node's lease record for the store.

use std::hash::{DefaultHasher, Hasher as _};

use metasrv_core::id::{NodeKey, Term};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::NodeLeaseRecord;
use metasrv_store::schema::record;

use super::NodeTable;
use super::node::Node;
use super::stored_lease::MAX_SLOWDOWN;

/// Number of served states for which a record is rewritten one lease period later, while it is unchanged.
const STATES_PER_SKIP: usize = 16;

impl NodeTable {
    /// Queues the node's lease record if it lacks reported states.
    pub(crate) fn save_states(&self, key: &NodeKey, node: &mut Node) {
        if node.storage.has_unsaved_states() && self.queue_lease(key, node) {
            node.storage.record_saved_states();
        }
    }

    /// Queues a node's lease record if that is due. `is_first` is set for its first heartbeat in this term, and
    /// `is_urgent` if its address or process has changed. `slowdown` returns the factor by which rewrites of an
    /// unchanged record are slowed down.
    pub(crate) fn store_lease(
        &self,
        (key, node): (&NodeKey, &mut Node),
        (is_first, is_urgent): (bool, bool),
        slowdown: impl Fn() -> u8,
        now: BootTime,
    ) {
        let period = self.term.leadership.timing().region_lease;
        if is_first && node.stored_lease.term() > Term(0) {
            node.stored_lease.stagger(key, (content_hash(node), slowdown()), period, now);
        }
        if !is_urgent && !node.stored_lease.is_due(now) {
            return;
        }
        let hash = content_hash(node);
        // Some record must be written in each period, or the standbys would doubt their watches and list the store.
        let may_skip = !is_urgent && now.since(*self.lease_queued_at.lock()) < period;
        if !(may_skip && node.stored_lease.skip(hash, now + period)) && self.queue_lease(key, node) {
            let by_size = (1 + node.storage.served().len() / STATES_PER_SKIP).min(MAX_SLOWDOWN.into()) as u8;
            node.stored_lease.record_write(
                key,
                (hash, slowdown().max(by_size)),
                self.term.number(),
                now + period,
            );
            *self.lease_queued_at.lock() = now;
        }
    }

    fn queue_lease(&self, key: &NodeKey, node: &Node) -> bool {
        let value = record::encode(&node.lease_record(self.term.number()));
        self.term.writer.write_behind().offer(self.term.keys().lease(key), value).is_ok()
    }
}

fn content_hash(node: &Node) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(&record::encode(&NodeLeaseRecord { last_activity_ms: 0, ..node.lease_record(Term(0)) }));
    hasher.finish() as u32
}
