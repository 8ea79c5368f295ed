//! A region that kills every process that opens it, as one that is too large for memory does.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The poisoned region of a run, and the number of processes that it has killed.
#[derive(Clone, Default)]
pub struct Poison {
    /// 0 if no region is poisoned.
    region: Arc<AtomicU64>,
    kills: Arc<AtomicU64>,
}

impl Poison {
    /// Poisons a region, or cures it.
    pub fn set(&self, region: Option<u64>) {
        self.region.store(region.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns whether opening `region` kills the process.
    pub fn is_in(&self, region: u64) -> bool {
        self.region.load(Ordering::Relaxed) == region
    }

    /// Counts one killed process.
    pub fn record_kill(&self) {
        self.kills.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of killed processes.
    pub fn kills(&self) -> u64 {
        self.kills.load(Ordering::Relaxed)
    }
}
