//! The system clock for leases, and a manual clock for tests.
//!
//! The server has its own copy of this code, because it and the SDK do not depend on each other and the core
//! does no I/O.

use metasrv_core::time::{BootTime, Clock};
use rustix::time::{ClockId, clock_gettime};

/// The default clock for leases, which reads `CLOCK_BOOTTIME`.
///
/// This clock is monotonic and keeps running while the machine is suspended. A clock that stopped during
/// suspend would let leases last too long.
#[derive(Clone, Copy, Default, Debug)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> BootTime {
        let time = clock_gettime(ClockId::Boottime);
        let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
        let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
        BootTime::from_nanos(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
    }
}

/// A clock that advances only when a test sets it.
#[cfg(test)]
#[derive(Default, Debug)]
pub struct ManualClock(std::sync::atomic::AtomicU64);

#[cfg(test)]
impl ManualClock {
    /// Sets the time, in milliseconds since boot.
    pub fn set(&self, millis: u64) {
        self.0.store(millis, std::sync::atomic::Ordering::SeqCst);
    }
}

#[cfg(test)]
impl Clock for ManualClock {
    fn now(&self) -> BootTime {
        BootTime::from_millis(self.0.load(std::sync::atomic::Ordering::SeqCst))
    }
}
