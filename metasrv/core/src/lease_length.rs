//! Changes the length of region leases within a term, up to [`MAX_FACTOR`] times the setting.
//!
//! [`crate::pacing`] chooses the length. A successor waits for the length in the term's record
//! ([`crate::older_leases`]), so that record must cover every valid lease at all times.
//!
//! | change | order |
//! | --- | --- |
//! | longer | raise the record, and grant longer leases once the write is confirmed |
//! | shorter | grant shorter leases, wait until the longer ones have expired, and lower the record |

use std::time::Duration;

use crate::guard::Rule;
use crate::time::BootTime;
use crate::timing::grant_wait;

/// The longest lease, as a multiple of the setting. Restores wait for it, so a later version must not raise it.
pub const MAX_FACTOR: u32 = 4;

/// Returns the longest lease that a leader with the setting `configured` can grant.
pub fn longest(configured: Duration) -> Duration {
    configured.saturating_mul(MAX_FACTOR)
}

/// The lengths of one term's leases.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct LeaseLength {
    wanted: Duration,
    /// A length that the record should have in advance.
    expected: Duration,
    granted: Duration,
    /// The longest length among the leases that may be valid.
    longest: Duration,
    /// Time by which all leases that are longer than `granted` have expired.
    longest_until: BootTime,
    /// The lowest length that the stored record may have.
    recorded: Duration,
    /// Whether the last write of the record is in flight or has failed.
    is_unconfirmed: bool,
}

impl LeaseLength {
    /// Creates the state of a term whose record has the length `configured`.
    pub fn new(configured: Duration) -> LeaseLength {
        LeaseLength {
            wanted: configured,
            expected: configured,
            granted: configured,
            longest: configured,
            longest_until: BootTime::ZERO,
            recorded: configured,
            is_unconfirmed: false,
        }
    }

    /// Returns the length that was last requested.
    pub fn wanted(&self) -> Duration {
        self.wanted
    }

    /// Returns the length of a lease that is granted now.
    pub fn granted(&self) -> Duration {
        self.granted
    }

    /// Returns the longest length among this term's leases that may be valid. All waits use it.
    pub fn longest(&self) -> Duration {
        self.longest
    }

    /// Requests leases of the length `wanted`. Call this regularly, and with a time that is not before any grant.
    pub fn want(&mut self, wanted: Duration, now: BootTime) {
        let granted =
            if Rule::LongLeaseIsRecordedFirst.is_enabled() { wanted.min(self.recorded) } else { wanted };
        if granted < self.granted && Rule::LongLeaseIsWaitedFor.is_enabled() {
            self.longest_until = self.longest_until.max(now + grant_wait(self.granted));
        }
        self.longest = if now < self.longest_until { self.longest.max(granted) } else { granted };
        (self.wanted, self.granted) = (wanted, granted);
    }

    /// Requests that the record has at least this length, so that such leases need no write when they are wanted.
    pub fn expect(&mut self, length: Duration) {
        self.expected = length;
    }

    /// Returns the length that must be written to the record, if any.
    pub fn next_write(&self) -> Option<Duration> {
        let length = self.wanted.max(self.longest).max(self.expected);
        (length != self.recorded || self.is_unconfirmed).then_some(length)
    }

    /// Returns [`LeaseLength::next_write`], and records that the write may take effect from now on. At most one write may
    /// be in flight.
    pub fn begin_write(&mut self) -> Option<Duration> {
        let length = self.next_write()?;
        if Rule::LoweringCountsAtOnce.is_enabled() {
            self.recorded = self.recorded.min(length);
        }
        self.is_unconfirmed = true;
        Some(length)
    }

    /// Records that the store has committed `length`.
    pub fn confirm_write(&mut self, length: Duration, now: BootTime) {
        (self.recorded, self.is_unconfirmed) = (length, false);
        self.want(self.wanted, now);
    }

    /// Returns the state after `by` has elapsed, for a model checker that keeps `now` constant.
    #[cfg(feature = "mutations")]
    #[must_use]
    pub fn aged(self, by: Duration, now: BootTime) -> LeaseLength {
        let longest_until = Some(self.longest_until.before(by)).filter(|until| *until > now);
        LeaseLength { longest_until: longest_until.unwrap_or(BootTime::ZERO), ..self }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SETTING: Duration = Duration::from_secs(5);

    proptest! {
        /// Goal: the record and the leader's waits cover every valid lease, and all lengths return to the setting. Method: random
        /// requests, pauses, and writes that are applied or refused at any later step.
        #[test]
        fn every_valid_lease_is_covered(steps in prop::collection::vec((0..6_u8, 1..=MAX_FACTOR), 0..200)) {
            let (mut length, mut now, mut stored) = (LeaseLength::new(SETTING), BootTime::ZERO, SETTING);
            let (mut in_flight, mut leases) = (None, Vec::new());
            for (step, number) in steps {
                match (step, in_flight) {
                    (0, _) => length.want(SETTING * number, now),
                    (1, _) => now = now + Duration::from_secs(number.into()) * 2,
                    (5, _) => length.expect(SETTING * number),
                    (_, None) => in_flight = length.begin_write(),
                    (2, Some(written)) => stored = written,
                    (3, Some(written)) => {
                        (stored, in_flight) = (written, None);
                        length.confirm_write(written, now);
                    }
                    (_, Some(_)) => in_flight = None,
                }
                leases.push((length.granted(), now + grant_wait(length.granted())));
                for (granted, _) in leases.iter().filter(|(_, until)| *until > now) {
                    prop_assert!(*granted <= stored.min(length.longest()), "{granted:?}, {stored:?}, {length:?}");
                }
            }
            length.expect(SETTING);
            length.want(SETTING, now);
            length.want(SETTING, now + grant_wait(longest(SETTING)));
            prop_assert_eq!((length.granted(), length.longest()), (SETTING, SETTING));
            prop_assert_eq!(length.next_write().unwrap_or(stored), SETTING);
        }
    }
}
