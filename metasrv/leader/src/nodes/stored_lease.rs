//! The schedule of a node's lease record. An unchanged record is rewritten less often if it or the fleet is large.

use std::time::Duration;

use metasrv_core::id::{NodeKey, Term};
use metasrv_core::time::BootTime;

/// The largest factor by which routine work for a node is slowed down.
pub(crate) const MAX_SLOWDOWN: u8 = 10;

/// Decides when a node's lease record is written next.
#[derive(Default)]
pub(super) struct StoredLease {
    due_at: BootTime,
    /// Term in which the record was last queued, possibly by an earlier leader.
    term: Term,
    /// Hash of the queued record without its term and its time.
    hash: u32,
    /// Number of due writes that may still be skipped.
    skips_left: u8,
    /// The factor from which `skips_left` was computed. 0 before the first write.
    slowdown: u8,
}

impl StoredLease {
    pub fn inherited(term: Term) -> StoredLease {
        StoredLease { term, ..StoredLease::default() }
    }

    pub fn term(&self) -> Term {
        self.term
    }

    pub fn is_due(&self, now: BootTime) -> bool {
        now >= self.due_at
    }

    /// Makes the next heartbeat write the record if it has changed.
    pub fn expedite(&mut self) {
        self.due_at = BootTime::ZERO;
    }

    /// Schedules the first write of an inherited record within `period`. Thousands of nodes reconnect to a new leader
    /// within a second, and must not all write at once.
    pub fn stagger(&mut self, key: &NodeKey, (hash, slowdown): (u32, u8), period: Duration, now: BootTime) {
        // Fibonacci hashing (Knuth, 6.4) maps consecutive node ids to offsets that are far apart.
        let offset = u32::try_from(key.id.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32).unwrap_or(u32::MAX);
        self.due_at = now + period.mul_f64(f64::from(offset) / f64::from(u32::MAX));
        (self.hash, self.skips_left, self.slowdown) = (hash, spread_skips(key, slowdown), slowdown);
    }

    /// Postpones a due write of an unchanged record until `next`, if a skip is left. Returns whether it did.
    pub fn skip(&mut self, hash: u32, next: BootTime) -> bool {
        let may_skip = self.skips_left > 0 && self.hash == hash;
        if may_skip {
            (self.skips_left, self.due_at) = (self.skips_left - 1, next);
        }
        may_skip
    }

    /// Records that the record was queued. A changed factor spreads the nodes again.
    pub fn record_write(&mut self, key: &NodeKey, (hash, slowdown): (u32, u8), term: Term, next: BootTime) {
        let has_changed = self.slowdown != 0 && self.slowdown != slowdown;
        let skips_left = if has_changed { spread_skips(key, slowdown) } else { slowdown - 1 };
        *self = StoredLease { due_at: next, term, hash, skips_left, slowdown };
    }
}

/// Returns a number of skips that depends on the node's id, so that the writes of a fleet do not all pause together.
fn spread_skips(key: &NodeKey, slowdown: u8) -> u8 {
    (key.id.0 % u64::from(slowdown)) as u8
}
