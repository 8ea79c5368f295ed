//! Schedules a node's heartbeats and reconnects, at the interval that metasrv sets.

use std::ops::RangeInclusive;
use std::time::Duration;

use metasrv_proto::meta::HeartbeatResponse;
use tokio::sync::watch;
use tokio::time::Instant;

/// Maximum delay before a node opens its next heartbeat stream.
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Valid heartbeat intervals, in milliseconds. A value outside this range is probably in the wrong unit.
const INTERVALS_MS: RangeInclusive<u64> = 50..=600_000;

/// The error for a heartbeat interval from metasrv that is out of range. Holds the interval in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("heartbeat_config.heartbeat_interval_ms: {0} is outside the range {INTERVALS_MS:?}")]
pub struct BadInterval(pub u64);

/// Returns the heartbeat interval that a response sets, if any.
///
/// # Errors
/// [`BadInterval`] if the interval is out of range.
pub fn dictated_interval(response: &HeartbeatResponse) -> Result<Option<Duration>, BadInterval> {
    match response.heartbeat_config.as_ref().map(|config| config.heartbeat_interval_ms) {
        None => Ok(None),
        Some(ms) if INTERVALS_MS.contains(&ms) => Ok(Some(Duration::from_millis(ms))),
        Some(ms) => Err(BadInterval(ms)),
    }
}

/// Publishes the heartbeat interval that a response sets, if it differs from the current value of `interval`.
///
/// # Errors
/// [`BadInterval`] if the new interval is out of range. The current interval then stays in effect.
pub fn take_dictated_interval(
    response: &HeartbeatResponse,
    interval: &watch::Sender<Duration>,
) -> Result<(), BadInterval> {
    if let Some(dictated) = dictated_interval(response)? {
        interval.send_if_modified(|before| std::mem::replace(before, dictated) != dictated);
    }
    Ok(())
}

/// The times at which a node's heartbeats are due.
///
/// The schedule keeps its phase across streams. Nodes that reconnect to a new leader together therefore do
/// not stay synchronized, and no gap between two heartbeats exceeds the interval.
#[derive(Clone, Copy, Debug)]
pub struct HeartbeatSchedule {
    interval: Duration,
    next: Instant,
}

impl HeartbeatSchedule {
    /// Creates a schedule whose first heartbeat is due at a random time within the first interval. This
    /// spreads out nodes that start together.
    pub fn new(interval: Duration) -> HeartbeatSchedule {
        HeartbeatSchedule { interval, next: Instant::now() + interval.mul_f64(rand::random_range(0.0..=1.0)) }
    }

    /// Returns the time between two heartbeats.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Waits until the next heartbeat is due. This method is cancel safe.
    pub async fn due(&self) {
        tokio::time::sleep_until(self.next).await;
    }

    /// Records that a heartbeat is being sent now, and advances to the next due time. Missed heartbeats are
    /// skipped.
    pub fn beat(&mut self) {
        let late = Instant::now().saturating_duration_since(self.next);
        if self.next > Instant::now() || self.interval.is_zero() {
            return;
        }
        let missed = late.as_nanos() / self.interval.as_nanos();
        let skipped = u32::try_from(missed).unwrap_or(u32::MAX).saturating_add(1);
        self.next += self.interval.saturating_mul(skipped);
    }

    /// Switches to a new interval. The phase is randomized again, because all nodes receive the new interval
    /// at about the same time. The next heartbeat is at most one new interval after the previous one.
    pub fn change(&mut self, interval: Duration) {
        let (mut changed, growth) =
            (HeartbeatSchedule::new(interval), interval.saturating_sub(self.interval));
        // The response with the interval may have been late, and the lease counts from its request.
        changed.next = changed.next.min(self.next + growth);
        *self = changed;
    }

    /// Returns how long to wait before opening the next stream. `accepted` is the send time of the latest
    /// answered request on the stream that ended.
    ///
    /// When a leader dies, all streams end at once. Accepting a thousand streams together occupies two cores
    /// for half a second, and delays the nodes whose heartbeat is due. So each node reconnects when its next
    /// heartbeat is due, which spreads the reconnects over the interval. Reconnecting earlier would only add
    /// a heartbeat. Leases last at least two intervals, so none expires during the wait.
    ///
    /// A node whose last heartbeat was not answered reconnects at once. With an interval above 1 s, the waits
    /// are scaled down to at most 1 s, in the same order. That is enough for a thousand nodes, and a node
    /// without a stream cannot receive instructions.
    pub fn reconnect_after(&self, accepted: Option<Instant>) -> Duration {
        let left =
            accepted.map_or(Duration::ZERO, |accepted| self.interval.saturating_sub(accepted.elapsed()));
        if self.interval <= MAX_RECONNECT_DELAY {
            return left;
        }
        MAX_RECONNECT_DELAY.mul_f64(left.as_secs_f64() / self.interval.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use metasrv_proto::meta::HeartbeatConfig;

    use super::*;

    #[test]
    fn an_interval_in_the_wrong_unit_is_refused() {
        let response = |heartbeat_interval_ms| HeartbeatResponse {
            heartbeat_config: Some(HeartbeatConfig { heartbeat_interval_ms, ..HeartbeatConfig::default() }),
            ..HeartbeatResponse::default()
        };
        assert_eq!(dictated_interval(&HeartbeatResponse::default()), Ok(None));
        assert_eq!(dictated_interval(&response(1_000)), Ok(Some(Duration::from_secs(1))));
        for ms in [0, 1, 49, 600_001, u64::MAX] {
            assert_eq!(dictated_interval(&response(ms)), Err(BadInterval(ms)));
        }
    }

    /// Checks that nodes that start together send their first heartbeats at different times.
    #[tokio::test(start_paused = true)]
    async fn first_heartbeats_are_spread_over_the_interval() {
        let hour = Duration::from_secs(3_600);
        let started = Instant::now();
        let mut firsts: Vec<_> = (0..100).map(|_| HeartbeatSchedule::new(hour).next - started).collect();
        firsts.sort_unstable();
        assert!(firsts[99] <= hour);
        assert!(firsts[90] - firsts[10] > hour / 4, "they come together: {firsts:?}");
    }

    /// Checks that the schedule keeps its phase through early, late and missed heartbeats.
    #[tokio::test(start_paused = true)]
    async fn the_rhythm_is_kept() {
        let second = Duration::from_secs(1);
        let mut schedule = HeartbeatSchedule::new(second);
        let first = schedule.next;
        let moments = |schedule: &HeartbeatSchedule| (schedule.next - first).as_secs_f64();
        for k in [0.0, 1.0, 2.0] {
            schedule.due().await;
            assert_eq!(moments(&schedule), k);
            tokio::time::advance(Duration::from_millis(300)).await;
            schedule.beat();
            schedule.beat();
        }
        assert_eq!(moments(&schedule), 3.0, "a second heartbeat between two moments moves none");
        tokio::time::advance(Duration::from_millis(5_500)).await;
        schedule.beat();
        assert_eq!(moments(&schedule), 8.0, "what was missed is not made up for");
        schedule.change(Duration::from_millis(50));
        assert!(schedule.next - Instant::now() <= Duration::from_millis(50));
    }

    /// Checks that a node reconnects when its next heartbeat is due, and within 1 s. The stream ends at each
    /// tenth of several intervals.
    #[tokio::test(start_paused = true)]
    async fn the_next_stream_comes_with_the_next_heartbeat() {
        for interval in [50, 1_000, 300_000].map(Duration::from_millis) {
            let mut schedule = HeartbeatSchedule::new(interval);
            schedule.due().await;
            let accepted = Some(Instant::now());
            schedule.beat();
            let mut before = Duration::MAX;
            for _ in 0..10 {
                let wait = schedule.reconnect_after(accepted);
                let left = schedule.next - Instant::now();
                // Timers fire up to 1 ms late, and so does the heartbeat from which the wait counts.
                let late = Duration::from_millis(1);
                assert!(
                    wait < before && wait <= MAX_RECONNECT_DELAY && wait <= left + late,
                    "{wait:?}, {left:?} left"
                );
                assert!(interval > MAX_RECONNECT_DELAY || wait >= left, "{wait:?}, {left:?} left");
                before = wait;
                tokio::time::advance(interval / 10).await;
            }
            assert_eq!(schedule.reconnect_after(accepted), Duration::ZERO, "due: at once");
            assert_eq!(schedule.reconnect_after(None), Duration::ZERO, "none ever had an answer");
        }
        assert_eq!(
            HeartbeatSchedule::new(Duration::ZERO).reconnect_after(Some(Instant::now())),
            Duration::ZERO
        );
    }

    /// Checks that the handshake of a new stream replaces the heartbeat that was due.
    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_that_was_a_handshake_is_not_sent_again() {
        let second = Duration::from_secs(1);
        let mut schedule = HeartbeatSchedule::new(second);
        schedule.due().await;
        let accepted = Some(Instant::now());
        schedule.beat();
        tokio::time::sleep(Duration::from_micros(333_333)).await;
        tokio::time::sleep(schedule.reconnect_after(accepted)).await;
        schedule.beat();
        assert!(schedule.next - Instant::now() > second * 9 / 10, "{:?}", schedule.next - Instant::now());
    }
}
