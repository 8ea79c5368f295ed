//! Remembers when a router last wrote, so that its reads at followers include its own writes.
//!
//! A read with the age A includes every write that was acknowledged more than A before it arrived. So an age
//! below the time since the last write includes that write, on any copy and under any epoch.
//!
//! Tokio's clock stops while a Linux machine is suspended. That is safe here, unlike for leases: too short a
//! time since the write only makes the read stricter.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Share of the time since the last write that a read may use as its age, in percent. The rest allows for a
/// datanode's clock that runs slower than the caller's.
const AGE_PERCENT: u32 = 98;

/// The time at which a router's last write ended. Clones share it. The default tracks nothing.
#[derive(Clone, Default)]
pub(crate) struct WriteTracker(Option<Arc<Mutex<Option<Instant>>>>);

impl WriteTracker {
    /// Creates a tracker that has seen no write yet.
    pub(crate) fn enabled() -> WriteTracker {
        WriteTracker(Some(Arc::default()))
    }

    /// Returns a guard that records a write when it is dropped. A write that fails or is cancelled counts
    /// too, because the datanode may have executed it.
    pub(crate) fn begin_write(&self) -> RunningWrite<'_> {
        RunningWrite(self)
    }

    /// Returns `max_age`, lowered so that a read includes the last write.
    pub(crate) fn limit_age(&self, max_age: Duration) -> Duration {
        let last = self.0.as_ref().and_then(|last| *last.lock());
        last.map_or(max_age, |at| max_age.min(at.elapsed() * AGE_PERCENT / 100))
    }
}

/// A write in progress. Dropping it records the end of the write.
pub(crate) struct RunningWrite<'a>(&'a WriteTracker);

impl Drop for RunningWrite<'_> {
    fn drop(&mut self) {
        if let Some(last) = &self.0.0 {
            // The clock is read under the lock, so that concurrent writes never move the time back.
            let mut last = last.lock();
            *last = Some(Instant::now());
        }
    }
}
