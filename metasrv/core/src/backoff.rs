//! Exponential back-off: the delay before a retry doubles with each failure, up to a limit.

use std::time::Duration;

/// A schedule of retry delays. The caller counts the failures, and adds jitter if it needs any.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Backoff {
    first: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a schedule that starts at `first` and never exceeds `max`.
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff { first, max }
    }

    /// Returns the delay after `retries` earlier retries: `first` for 0, and twice as long for each further one.
    pub fn delay(&self, retries: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(retries)).min(self.max)
    }

    /// Returns the delay that follows `previous`, for callers that keep the last delay instead of a count.
    pub fn after(&self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.first).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));

    #[test]
    fn the_delay_doubles_up_to_the_limit() {
        let delays = [0, 1, 2, 3, u32::MAX].map(|retries| BACKOFF.delay(retries).as_millis());
        assert_eq!(delays, [100, 200, 400, 500, 500]);
    }

    #[test]
    fn a_kept_delay_follows_the_same_schedule() {
        let mut delay = Duration::ZERO;
        for retries in 0..5 {
            delay = BACKOFF.after(delay);
            assert_eq!(delay, BACKOFF.delay(retries));
        }
        assert_eq!(BACKOFF.after(Duration::MAX), Duration::from_millis(500));
    }
}
