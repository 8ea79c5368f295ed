//! The system clock, wall-clock helpers, and a virtual clock for tests.

use metasrv_core::time::{BootTime, Clock};
use rustix::time::{ClockId, clock_gettime};

/// Converts a duration to whole milliseconds, rounding down and saturating at `u64::MAX`.
pub fn millis(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the current wall-clock time minus `time`, in milliseconds since the Unix epoch.
pub fn wall_clock_before(time: std::time::Duration) -> u64 {
    wall_clock_ms().saturating_sub(millis(time))
}

/// Returns the current wall-clock time plus `time`, in milliseconds since the Unix epoch.
pub fn wall_clock_after(time: std::time::Duration) -> u64 {
    wall_clock_ms().saturating_add(millis(time))
}

/// A clock that reads `CLOCK_BOOTTIME`, which is monotonic and includes time spent in suspend.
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

/// A test clock that reports Tokio's time since the given instant, so that it follows a paused runtime.
#[cfg(any(test, feature = "testing"))]
pub struct VirtualClock(pub tokio::time::Instant);

#[cfg(any(test, feature = "testing"))]
impl Clock for VirtualClock {
    fn now(&self) -> BootTime {
        BootTime::ZERO + self.0.elapsed()
    }
}

/// Returns the wall-clock time in milliseconds since the Unix epoch. Used only for display and `created_at`
/// fields, never for decisions.
pub fn wall_clock_ms() -> u64 {
    let since_1970 = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX)
}
