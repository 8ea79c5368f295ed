//! [`WriteQueue`]: bounds the writes that wait for one region, by their number and by their expected wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metasrv_core::id::RegionId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Error, Result};

/// A write counts with at most four times the average duration plus this, so that one stall refuses no burst.
const OUTLIER_SLACK_MICROS: u64 = 10_000;

pub(super) struct WriteQueue {
    /// Each running or waiting write holds one permit.
    slots: Arc<Semaphore>,
    capacity: usize,
    /// Moving average of the time for which a write holds the region's write lock.
    average_micros: AtomicU64,
}

impl WriteQueue {
    pub fn new(capacity: usize) -> WriteQueue {
        WriteQueue { slots: Arc::new(Semaphore::new(capacity)), capacity, average_micros: AtomicU64::new(0) }
    }

    /// Returns the number of running and waiting writes.
    pub fn len(&self) -> usize {
        self.capacity - self.slots.available_permits()
    }

    /// Takes a slot, unless the queue is full or the write would wait longer than `max_wait`. One write may
    /// always wait, so that a region with slow writes is never idle.
    pub fn enter(&self, region: RegionId, max_wait: Duration) -> Result<OwnedSemaphorePermit> {
        let ahead = self.len();
        let average = Duration::from_micros(self.average_micros.load(Ordering::Relaxed));
        let is_too_slow =
            ahead > 1 && average.saturating_mul(u32::try_from(ahead).unwrap_or(u32::MAX)) > max_wait;
        let slot = if is_too_slow { None } else { Arc::clone(&self.slots).try_acquire_owned().ok() };
        slot.ok_or_else(|| {
            Error::overloaded(&format!(
                "{ahead} writes are already queued for region {region}, and each takes about {average:?}; retry later"
            ))
        })
    }

    /// Records the duration of a write. The caller must hold the region's write lock.
    pub fn record(&self, duration: Duration) {
        let average = self.average_micros.load(Ordering::Relaxed);
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let sample = micros.min(4 * average + OUTLIER_SLACK_MICROS);
        self.average_micros.store((3 * average + sample) / 4, Ordering::Relaxed);
    }
}
