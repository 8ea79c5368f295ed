//! What the leader remembers of a node's stored lease record.

use metasrv_core::id::NodeKey;

/// The content of a node's stored lease record, as far as it decides the next write.
#[derive(Clone, Copy, Default)]
pub struct StoredLease {
    /// Hash of the record without its term and its time.
    pub(super) hash: u32,
    /// Number of due writes that may still be skipped.
    pub(super) skips_left: u8,
    /// The factor from which `skips_left` was computed. 0 before the first write.
    slowdown: u8,
}

impl StoredLease {
    /// Returns a state whose skips depend on the node's id, so that the writes of a fleet do not all pause together.
    pub(super) fn spread(key: &NodeKey, hash: u32, slowdown: u8) -> StoredLease {
        StoredLease { hash, skips_left: (key.id.0 % u64::from(slowdown)) as u8, slowdown }
    }

    /// Returns the state after a write. A changed factor spreads the nodes again.
    pub(super) fn after(self, key: &NodeKey, hash: u32, slowdown: u8) -> StoredLease {
        if self.slowdown != 0 && self.slowdown != slowdown {
            return StoredLease::spread(key, hash, slowdown);
        }
        StoredLease { hash, skips_left: slowdown - 1, slowdown }
    }
}
