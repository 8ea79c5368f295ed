//! Lengthens a node's timeouts while its heartbeats are slow, as TCP does with its retransmission timeout.
//!
//! Each timeout adds work: a query of the standbys, or a new connection and a handshake. With fixed timeouts, an overload
//! of the leader or of the node's own machine would sustain itself.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metasrv_core::overload::PROMPT;

/// The lag assumed after a first timeout, and its limit after further ones if the leader has set no deadline. Responses may
/// be lost rather than slow, and a node whose handshakes are a lease apart would lose its regions.
const TIMEOUT_LAGS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(1));

/// Maximum lag that counts.
const MAX_LAG: Duration = Duration::from_secs(4);

/// What a client knows about the speed of the leader's responses.
#[derive(Default, Debug)]
pub(crate) struct ObservedLag {
    /// The recent round-trip time of heartbeats.
    round_trip_ms: AtomicU64,
    /// The minimum response deadline that a leader has last set.
    deadline_ms: AtomicU64,
}

impl ObservedLag {
    /// Records the minimum response deadline that the leader has set.
    pub(crate) fn set_deadline(&self, ms: u32) {
        self.deadline_ms.store(ms.into(), Ordering::Relaxed);
    }

    /// Returns the time after which a leader without a response is suspected, given the client's own deadline.
    pub(crate) fn deadline(&self, own: Duration) -> Duration {
        self.leaders_deadline().max(own) + self.allowance()
    }

    /// Returns the minimum response deadline that the leader has set, or zero.
    pub(crate) fn leaders_deadline(&self) -> Duration {
        Duration::from_millis(self.deadline_ms.load(Ordering::Relaxed))
    }

    /// Returns whether the leader has set a response deadline, which it does in a large fleet and in an overload.
    pub(crate) fn has_leaders_deadline(&self) -> bool {
        !self.leaders_deadline().is_zero()
    }

    /// Returns whether the replicas are busy, so that queries of them must be few.
    pub(crate) fn is_busy(&self) -> bool {
        !self.deadline(Duration::ZERO).is_zero()
    }

    /// Records the round-trip time of a heartbeat. A higher earlier value halves.
    pub(crate) fn record_response(&self, round_trip: Duration) {
        self.set(round_trip.max(self.get() / 2));
    }

    /// Records that a handshake or a stream was abandoned for lack of a response.
    pub(crate) fn record_timeout(&self) {
        let (lag, most) = (self.get(), if self.has_leaders_deadline() { MAX_LAG } else { TIMEOUT_LAGS.1 });
        self.set((lag * 2).clamp(TIMEOUT_LAGS.0, most).max(lag));
    }

    /// Forgets the lag of the previous leader, which may have been cut off rather than slow. It would delay the search for a
    /// successor if the new leader fails before it responds. A leader's deadline shows a load that its successor inherits.
    pub(crate) fn record_new_term(&self) {
        if !self.has_leaders_deadline() {
            self.set(Duration::ZERO);
        }
    }

    /// Returns the time to add to the timeout of one round trip. It is zero while responses are prompt.
    pub(crate) fn allowance(&self) -> Duration {
        self.get() * 2
    }

    fn get(&self) -> Duration {
        Duration::from_millis(self.round_trip_ms.load(Ordering::Relaxed))
    }

    fn set(&self, lag: Duration) {
        let lag = if lag < PROMPT { Duration::ZERO } else { lag.min(MAX_LAG) };
        self.round_trip_ms.store(lag.as_millis().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowance_grows_with_timeouts_and_ends_with_prompt_responses() {
        let lag = ObservedLag::default();
        lag.record_response(Duration::from_millis(49));
        assert_eq!(lag.allowance(), Duration::ZERO);
        for seconds in [1, 2, 2] {
            lag.record_timeout();
            assert_eq!(lag.allowance(), Duration::from_secs(seconds));
        }
        lag.set_deadline(1_000);
        for seconds in [4, 8, 8] {
            lag.record_timeout();
            assert_eq!(lag.allowance(), Duration::from_secs(seconds));
        }
        for millis in [4_000, 2_000, 1_000, 500, 250, 124, 0] {
            lag.record_response(Duration::from_millis(1));
            assert_eq!(lag.allowance(), Duration::from_millis(millis));
        }
    }
}
