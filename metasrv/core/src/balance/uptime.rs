//! Decides from when a datanode takes part in balancing.
//!
//! A datanode waits for the balance delay after each start. In a rolling restart, the next stop therefore fills
//! it, and the planner fills only the last one. The delay doubles with each further unplanned loss within an
//! hour, so a datanode that keeps crashing stays empty.

use std::time::Duration;

use crate::backoff::Backoff;
use crate::time::BootTime;

/// Time for which an unplanned loss lengthens the delay.
const LOSS_WINDOW: Duration = Duration::from_secs(60 * 60);

/// Limit of the doubled delay.
const MAX_DELAY: Duration = Duration::from_secs(30 * 60);

/// Number of losses that are kept. They double even a delay of 100 ms to the limit.
const MAX_LOSSES: usize = 16;

/// A datanode's latest start and recent losses, as one leader has seen them. By default, the datanode was up
/// before the leader's term.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Uptime {
    started_at: Option<BootTime>,
    is_down: bool,
    /// The unplanned losses within an hour before the latest one.
    losses: Vec<BootTime>,
}

impl Uptime {
    /// The uptime of a datanode that was up before the leader's term.
    pub const INHERITED: Uptime = Uptime { started_at: None, is_down: false, losses: Vec::new() };

    /// Records that a process of the datanode has started, or is reachable again.
    pub fn record_start(&mut self, now: BootTime) {
        (self.started_at, self.is_down) = (Some(now), false);
        self.losses.retain(|at| now.since(*at) < LOSS_WINDOW);
    }

    /// Records an unplanned loss. Further evidence of the same loss does not count again.
    pub fn record_loss(&mut self, now: BootTime) {
        if std::mem::replace(&mut self.is_down, true) {
            return;
        }
        if self.losses.len() >= MAX_LOSSES {
            self.losses.remove(0);
        }
        self.losses.push(now);
    }

    /// Returns the time of the latest start, or `None` if that was before the leader's term.
    pub fn started_at(&self) -> Option<BootTime> {
        self.started_at
    }

    /// Returns the time from which the datanode takes part in balancing, given the configured `delay`.
    pub fn ready_at(&self, delay: Duration) -> BootTime {
        let doublings = u32::try_from(self.losses.len().saturating_sub(1)).unwrap_or(u32::MAX);
        match self.started_at {
            _ if self.is_down => BootTime::MAX,
            Some(at) => at + Backoff::new(delay, MAX_DELAY.max(delay)).delay(doublings),
            None => BootTime::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_with_each_further_loss_within_an_hour() {
        let (at, delay) = (|seconds: u64| BootTime::from_millis(seconds * 1_000), Duration::from_secs(60));
        let mut uptime = Uptime::default();
        assert_eq!(uptime.ready_at(delay), BootTime::ZERO);
        let mut crash = |seconds| {
            uptime.record_loss(at(seconds));
            uptime.record_loss(at(seconds));
            assert_eq!(uptime.ready_at(delay), BootTime::MAX);
            uptime.record_start(at(seconds));
            uptime.ready_at(delay).since(at(seconds)).as_secs()
        };
        assert_eq!([1, 2, 3, 4, 5, 6, 7].map(&mut crash), [60, 120, 240, 480, 960, 1_800, 1_800]);
        assert_eq!(crash(3_606), 120, "only the last earlier loss is within the hour");
    }
}
