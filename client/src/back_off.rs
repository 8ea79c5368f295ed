//! Exponential backoff with jitter, for attempts to reach metasrv.
//!
//! The jitter keeps nodes that lost the same leader from reconnecting at the same instant. A wait is never
//! zero, so a retry loop cannot spin.

use std::time::Duration;

use metasrv_core::backoff::Backoff;
use tokio::time::Instant;

/// Number of waits at the initial step before doubling starts. A crashed leader is replaced in 20 to 50 ms.
/// Only nodes with a heartbeat due search in that time, and they should find the new leader promptly.
/// Doubling from the start would overshoot.
const INITIAL_WAITS: u32 = 3;

/// Shortest step of a series. A configured zero would otherwise cause a tight loop.
const MIN_STEP: Duration = Duration::from_millis(1);

/// Backoff settings for attempts to reach metasrv.
///
/// The first three waits use the step `first`. After that, the step doubles up to `most`. Each wait is a
/// random time between half of the step and the full step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackOff {
    /// The initial backoff step. Values below 1 ms are raised to 1 ms. Default: 20 ms.
    pub first: Duration,
    /// The maximum backoff step. Default: 500 ms.
    pub most: Duration,
}

impl Default for BackOff {
    /// Returns a backoff from 20 to 500 ms. The first step is short because a planned leader change takes
    /// milliseconds. An election after a failure can take seconds, so later waits of 500 ms add little.
    fn default() -> BackOff {
        BackOff { first: Duration::from_millis(20), most: Duration::from_millis(500) }
    }
}

impl BackOff {
    /// Starts a new series of waits at the initial step.
    pub fn start(self) -> BackOffWaits {
        BackOffWaits { back_off: self, initial_waits_left: INITIAL_WAITS, next: self.schedule().delay(0) }
    }

    /// Returns the doubling schedule, with both limits raised to at least [`MIN_STEP`].
    fn schedule(self) -> Backoff {
        Backoff::new(self.first.max(MIN_STEP), self.most.max(MIN_STEP))
    }
}

/// The state of a series of backoff waits, created by [`BackOff::start`].
#[derive(Clone, Copy, Debug)]
pub struct BackOffWaits {
    back_off: BackOff,
    /// Number of waits that remain at the initial step.
    initial_waits_left: u32,
    next: Duration,
}

impl BackOffWaits {
    /// Returns the next wait, a random time between half of the current step and the full step.
    pub fn next_wait(&mut self) -> Duration {
        let step = self.next;
        self.initial_waits_left = self.initial_waits_left.saturating_sub(1);
        if self.initial_waits_left == 0 {
            self.next = self.back_off.schedule().after(step);
        }
        step.mul_f64(rand::random_range(0.5..=1.0))
    }

    /// Sleeps for the next backoff wait.
    pub async fn wait(&mut self) {
        self.wait_since(Instant::now()).await;
    }

    /// Sleeps until the next backoff wait has passed, counted from `began`. Pass the start of the failed
    /// attempt, so that time spent in a long poll counts toward the wait.
    pub async fn wait_since(&mut self, began: Instant) {
        tokio::time::sleep_until(began + self.next_wait()).await;
    }

    /// Returns to the initial step. Call this after a success.
    pub fn reset(&mut self) {
        *self = self.back_off.start();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_are_short_then_double_up_to_the_most_and_are_never_zero() {
        let back_off = BackOff { first: Duration::from_millis(10), most: Duration::from_millis(40) };
        let mut waits = back_off.start();
        for step in [10, 10, 10, 20, 40, 40, 40] {
            let wait = waits.next_wait();
            let step = Duration::from_millis(step);
            assert!(wait >= step / 2 && wait <= step, "{wait:?} for a step of {step:?}");
        }
        waits.reset();
        assert!(waits.next_wait() <= Duration::from_millis(10));
        let mut none = BackOff { first: Duration::ZERO, most: Duration::ZERO }.start();
        assert!(none.next_wait() > Duration::ZERO, "a mistake in the configuration is no tight loop");
    }

    /// Checks that `wait_since` adds no delay after a slow attempt, and a full wait after an immediate
    /// failure.
    #[tokio::test(start_paused = true)]
    async fn a_wait_counts_from_the_beginning_of_what_failed() {
        let second = Duration::from_secs(1);
        let mut waits = BackOff { first: second, most: second }.start();
        let began = Instant::now();
        tokio::time::advance(second).await;
        waits.wait_since(began).await;
        assert_eq!(began.elapsed(), second);
        waits.wait_since(Instant::now()).await;
        assert!(began.elapsed() >= second * 3 / 2);
    }
}
