//! Instants on a clock that keeps running while the machine is suspended.
//!
//! All deadlines are instants of `CLOCK_BOOTTIME`. The standard library's `Instant` stops while a Linux
//! machine sleeps, which would make a lease last too long. Instants of different machines are never compared.

use std::fmt;
use std::ops::Add;
use std::time::Duration;

/// An instant of the local `CLOCK_BOOTTIME`, in nanoseconds since boot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct BootTime(u64);

impl BootTime {
    /// The instant at which the machine booted.
    pub const ZERO: BootTime = BootTime(0);
    /// An instant that is never reached.
    pub const MAX: BootTime = BootTime(u64::MAX);

    /// Creates an instant from nanoseconds since boot.
    pub const fn from_nanos(nanos: u64) -> BootTime {
        BootTime(nanos)
    }

    /// Creates an instant from milliseconds since boot.
    pub const fn from_millis(millis: u64) -> BootTime {
        BootTime(millis.saturating_mul(1_000_000))
    }

    /// Returns the nanoseconds since boot.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed from `earlier` to this instant, or zero if `earlier` is later.
    pub const fn since(self, earlier: BootTime) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns this instant minus `duration`, saturating at [`BootTime::ZERO`].
    pub fn before(self, duration: Duration) -> BootTime {
        BootTime(self.0.saturating_sub(nanos(duration)))
    }
}

impl Add<Duration> for BootTime {
    type Output = BootTime;

    /// Adds `duration`, saturating at [`BootTime::MAX`].
    fn add(self, duration: Duration) -> BootTime {
        BootTime(self.0.saturating_add(nanos(duration)))
    }
}

impl fmt::Debug for BootTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "boot+{:?}", Duration::from_nanos(self.0))
    }
}

/// Returns `duration` in nanoseconds, saturating at about 584 years.
fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// A source of the current time. Production code reads `CLOCK_BOOTTIME`, and simulations supply their own
/// clock.
pub trait Clock: Send + Sync {
    /// Returns the current instant. The result never decreases.
    fn now(&self) -> BootTime;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates_at_both_ends() {
        assert_eq!(BootTime::MAX + Duration::from_secs(1), BootTime::MAX);
        assert_eq!(BootTime::from_nanos(5) + Duration::MAX, BootTime::MAX);
        assert_eq!(BootTime::from_nanos(5).before(Duration::from_secs(1)), BootTime::ZERO);
        assert_eq!(BootTime::ZERO.since(BootTime::MAX), Duration::ZERO);
    }

    #[test]
    fn an_instant_less_a_duration_is_so_much_earlier() {
        let instant = BootTime::from_millis(5_000);
        assert_eq!(instant.before(Duration::from_secs(2)), BootTime::from_millis(3_000));
        assert_eq!(instant.before(Duration::from_secs(2)) + Duration::from_secs(2), instant);
    }
}
