//! Followers: read-only copies of a region, which a datanode keeps current from the storage.
//!
//! A follower has no lease, and changes no route or epoch. This file has the rules that the leader, the SDK and
//! the model share: the states of a copy, their digest, and the age of a copy's data. [`plan`] decides
//! where the copies are, and [`Successors`] which of them is promoted.

pub mod plan;
mod successors;

pub use successors::Successors;

use std::time::Duration;

use crate::digest::mix64;
use crate::guard::{Rule, carried, holds};
use crate::id::{Epoch, RegionId};
use crate::time::BootTime;

/// Maximum number of followers that a region can be configured to have.
pub const MAX_FOLLOWERS: u32 = 4;

/// Number of follow intervals of lag from which a copy is no longer warm.
pub const WARM_INTERVALS: u32 = 3;

/// Number of consecutive failures after which a datanode reports a copy as failed.
pub const MAX_FAILURES: u32 = 3;

/// The state of a copy, as its datanode reports it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum FollowerState {
    /// The copy is waiting to load, is loading, or lags by [`WARM_INTERVALS`] intervals or more.
    Loading,
    /// The copy lags by less than [`WARM_INTERVALS`] intervals.
    Warm,
    /// [`MAX_FAILURES`] consecutive attempts to open or follow the copy have failed.
    Failed,
}

impl FollowerState {
    /// Returns the state's name in lower case, as tools show it.
    pub fn name(self) -> &'static str {
        match self {
            FollowerState::Loading => "loading",
            FollowerState::Warm => "warm",
            FollowerState::Failed => "failed",
        }
    }

    /// Returns the state's number in the protobuf enum `FollowerState`.
    pub fn to_wire(self) -> i32 {
        match self {
            FollowerState::Loading => 1,
            FollowerState::Warm => 2,
            FollowerState::Failed => 3,
        }
    }

    /// Returns the state with this number in the protobuf enum `FollowerState`, or `None` for an unknown number.
    pub fn from_wire(number: i32) -> Option<FollowerState> {
        [FollowerState::Loading, FollowerState::Warm, FollowerState::Failed]
            .into_iter()
            .find(|state| state.to_wire() == number)
    }
}

/// Hashes one follower. The digest of a datanode's followers is the sum of these hashes modulo 2^64. This hash
/// is part of the wire protocol and must never change.
pub fn hash_follower(region: RegionId, epoch: Epoch, state: FollowerState) -> u64 {
    let bits = mix64(mix64(region.0.wrapping_add(0x9e37_79b9_7f4a_7c15)) ^ epoch.0);
    mix64(bits.wrapping_add(u64::from(state.to_wire().unsigned_abs())))
}

/// Returns whether followers may be told the epoch of a region's route. `reported` is the epoch under which
/// the route's datanode reports that it owns the region.
///
/// A writer reports an epoch only after its take-over. Before that, the storage can have the new epoch without
/// the keys of the new range.
pub fn may_announce(route: Epoch, reported: Option<Epoch>) -> bool {
    holds(Rule::FollowersToldAfterReport, reported == Some(route))
}

/// One call of `follow`, from [`FollowerClock::begin`] to [`FollowerClock::finish`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub struct FollowAttempt {
    /// The epoch that the storage must have.
    pub epoch: Epoch,
    /// The time just before the call began.
    pub began: BootTime,
}

/// Tracks the age of one follower's data, on the follower's own clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub struct FollowerClock {
    epoch: Epoch,
    /// The copy has every write that was acknowledged before this time. `None` until a `follow` has succeeded
    /// under `epoch`.
    current_at: Option<BootTime>,
}

impl FollowerClock {
    /// Creates the clock of a copy that has not followed yet.
    pub fn new(epoch: Epoch) -> FollowerClock {
        FollowerClock { epoch, current_at: None }
    }

    /// Returns the epoch that the follower was last told.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Adopts `epoch` if it is higher, and returns whether it was. The lag is then unknown, because the region's
    /// range may have changed.
    pub fn raise(&mut self, epoch: Epoch) -> bool {
        let is_higher = epoch > self.epoch;
        if is_higher {
            self.epoch = epoch;
            self.current_at = carried(Rule::NewEpochResetsLag, None, || self.current_at);
        }
        is_higher
    }

    /// Forgets all successful follows. Call it before the copy's data is discarded.
    pub fn reset(&mut self) {
        self.current_at = None;
    }

    /// Starts a `follow`. Call it before the storage is read.
    pub fn begin(&self, now: BootTime) -> FollowAttempt {
        FollowAttempt { epoch: self.epoch, began: now }
    }

    /// Records a successful `follow`. Returns `false`, and changes nothing, if the epoch has changed since it
    /// began.
    pub fn finish(&mut self, attempt: FollowAttempt, now: BootTime) -> bool {
        let counts = holds(Rule::NewEpochResetsLag, attempt.epoch == self.epoch);
        if counts {
            let at = carried(Rule::LagCountsFromStart, attempt.began, || now);
            self.current_at = self.current_at.max(Some(at));
        }
        counts
    }

    /// Returns the time since the last successful `follow` began, or `None` if none has under this epoch.
    pub fn lag(&self, now: BootTime) -> Option<Duration> {
        self.current_at.map(|at| now.since(at))
    }

    /// Returns whether the lag is below [`WARM_INTERVALS`] times `interval`.
    pub fn is_warm(&self, now: BootTime, interval: Duration) -> bool {
        self.lag(now).is_some_and(|lag| lag < interval.saturating_mul(WARM_INTERVALS))
    }

    /// Returns whether the copy has every write that was acknowledged more than `max_age` before `arrived`.
    pub fn covers(&self, arrived: BootTime, max_age: Duration) -> bool {
        self.current_at.is_some_and(|at| at + max_age > arrived)
    }

    /// Returns whether a read that was admitted under `admitted` may return its result. Call it after the read,
    /// because a new epoch can shrink the range meanwhile.
    pub fn confirms(&self, admitted: Epoch) -> bool {
        holds(Rule::FollowerReadChecksEpoch, admitted == self.epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1_000)
    }

    #[test]
    fn lag_counts_from_the_beginning_of_a_follow() {
        let mut clock = FollowerClock::new(Epoch(3));
        assert!(!clock.covers(at(0), Duration::MAX) && !clock.is_warm(at(0), SECOND));
        assert!(clock.finish(clock.begin(at(10)), at(12)));
        assert_eq!(clock.lag(at(12)), Some(2 * SECOND));
        assert!(clock.is_warm(at(12), SECOND) && !clock.is_warm(at(13), SECOND));
        assert!(clock.covers(at(12), 3 * SECOND) && !clock.covers(at(12), 2 * SECOND));
        assert!(clock.covers(at(9), Duration::ZERO) && !clock.covers(at(10), Duration::ZERO));
    }

    #[test]
    fn a_new_epoch_voids_the_lag_a_running_follow_and_a_running_read() {
        let mut clock = FollowerClock::new(Epoch(3));
        clock.finish(clock.begin(at(1)), at(1));
        let running = clock.begin(at(2));
        assert!(!clock.raise(Epoch(3)) && !clock.raise(Epoch(2)) && clock.confirms(Epoch(3)));
        assert!(clock.raise(Epoch(4)));
        assert!(!clock.finish(running, at(3)) && !clock.confirms(Epoch(3)));
        assert_eq!(clock.lag(at(3)), None);
    }

    #[test]
    fn only_a_reported_epoch_is_announced() {
        assert!(may_announce(Epoch(4), Some(Epoch(4))));
        assert!(!may_announce(Epoch(4), Some(Epoch(3))) && !may_announce(Epoch(4), None));
    }

    #[test]
    fn the_hash_covers_region_epoch_and_state() {
        let hash = |region, epoch, state| hash_follower(RegionId(region), Epoch(epoch), state);
        let base = hash(1, 2, FollowerState::Warm);
        for other in [
            hash(2, 1, FollowerState::Warm),
            hash(1, 3, FollowerState::Warm),
            hash(1, 2, FollowerState::Loading),
        ] {
            assert_ne!(base, other);
        }
    }
}
