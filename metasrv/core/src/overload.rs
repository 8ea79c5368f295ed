//! Decides what a replica does when it cannot keep up with its input.
//!
//! The *lag* is the time for which a message waits before the replica handles it.
//!
//! | lag | consequence |
//! | --- | --- |
//! | at least [`BEHIND`] | The silence of datanodes does not count. A standby does not vote |
//! | the same for 0.4 s | The leader *sheds*: it drops routine work, and [lengthens](crate::pacing) the heartbeat interval and the leases |
//! | at least [`FAR_BEHIND`] | The leader admits only a few new streams at a time |
//! | the same for 5 s | The leader hands over if the next standby is prompt, unless that has been tried ([`Relief`]) |
//!
//! These rules affect only availability.

use std::time::Duration;

use crate::guard::Rule;
use crate::id::Term;
use crate::suspicion::STABLE_TERM_DURATION;
use crate::time::BootTime;

/// Lag below which a replica is *prompt*: it runs whenever it has work.
pub const PROMPT: Duration = Duration::from_millis(50);

/// Lag from which a replica is *behind*. It is below the time after which a datanode queries the standbys.
pub const BEHIND: Duration = Duration::from_millis(200);

/// Lag from which the streams and leases of connected datanodes are in danger.
pub const FAR_BEHIND: Duration = Duration::from_secs(1);

/// Time for which a replica must be behind before it sheds.
const ONSET: Duration = Duration::from_millis(400);

/// Time for which a replica keeps shedding after it was last behind. It doubles up to the second value if the overload
/// returns within [`RELAPSE_TIME`], because shedding itself hides the overload.
const HOLDS: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(80));

/// Time after the end of shedding in which a new overload counts as the same one.
const RELAPSE_TIME: Duration = Duration::from_secs(10);

/// Time for which a leader must be far behind before it hands over.
const HAND_OVER_AFTER: Duration = Duration::from_secs(5);

/// Maximum time for which datanodes wait for the responses of an overloaded leader. Their timeouts grow no further.
const MAX_DRAIN: Duration = Duration::from_secs(8);

/// The recent lag of one replica. It expects about ten samples per second.
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct Lag {
    latest: Duration,
    peak: Duration,
    behind_since: Option<BootTime>,
    is_shedding: bool,
    /// The earliest end of shedding, or its actual end. `None` if the replica has never shed.
    shed_until: Option<BootTime>,
    hold: Duration,
    /// The time until which datanodes may still wait for the responses of an overloaded predecessor.
    drains_until: BootTime,
}

impl Lag {
    /// Records a sample.
    pub fn observe(&mut self, lag: Duration, now: BootTime) {
        // A single stall, such as a pause of the machine, affects only one sample.
        let sustained = lag.min(std::mem::replace(&mut self.latest, lag));
        self.peak = sustained.max(self.peak.saturating_sub(self.peak / 16));
        self.behind_since = (lag >= BEHIND).then(|| self.behind_since.unwrap_or(now));
        if self.behind_since.is_some_and(|since| self.is_shedding || now.since(since) >= ONSET) {
            self.shed(now);
        } else if self.is_shedding && self.shed_until <= Some(now) && self.peak < PROMPT {
            (self.is_shedding, self.shed_until) = (false, Some(now));
        }
    }

    /// Records that this replica succeeds a leader with this peak lag, whose load is about to arrive.
    pub fn succeed(&mut self, lag: Duration, now: BootTime) {
        if lag >= BEHIND {
            self.shed(now);
        }
        // A datanode learns of the new term from a late response, or from a standby after twice the lag.
        if lag >= FAR_BEHIND && Rule::PredecessorDrains.is_enabled() {
            self.drains_until = now + lag.saturating_mul(2).min(MAX_DRAIN);
        }
    }

    /// Returns whether heartbeats may be waiting at this replica, or at its predecessor.
    pub fn is_behind(&self, now: BootTime) -> bool {
        self.latest >= BEHIND || now < self.drains_until
    }

    /// Starts or prolongs shedding.
    pub fn shed(&mut self, now: BootTime) {
        if !std::mem::replace(&mut self.is_shedding, Rule::BacklogSlowsPace.is_enabled()) {
            self.hold =
                if self.may_relapse(now) { self.hold.saturating_mul(2).min(HOLDS.1) } else { HOLDS.0 };
        }
        self.shed_until = Some(now + self.hold);
    }

    /// Returns the time that the replica needs to end its shedding and to try its normal pace, if it keeps up from now on.
    pub fn recovery_left(&self, now: BootTime) -> Duration {
        let sheds_until = match self.is_shedding {
            true => self.shed_until.max(Some(now)),
            false if self.peak >= BEHIND => Some(now + HOLDS.0),
            false => self.shed_until,
        };
        sheds_until.map_or_default(|until| (until + RELAPSE_TIME).since(now))
    }

    /// Continues the recovery of a predecessor, whose [`Lag::recovery_left`] was last `left`.
    pub fn resume_recovery(&mut self, left: Duration, now: BootTime) {
        let left = left.min(HOLDS.1.saturating_add(RELAPSE_TIME));
        if left > self.recovery_left(now) {
            self.is_shedding |= left > RELAPSE_TIME && Rule::BacklogSlowsPace.is_enabled();
            (self.shed_until, self.hold) = (Some((now + left).before(RELAPSE_TIME)), self.hold.max(HOLDS.0));
        }
    }

    /// Returns the latest sample.
    pub fn latest(&self) -> Duration {
        self.latest
    }

    /// Returns the highest lag of two consecutive samples. The value halves in about a second.
    pub fn peak(&self) -> Duration {
        self.peak
    }

    /// Returns whether the replica sheds.
    pub fn is_shedding(&self) -> bool {
        self.is_shedding
    }

    /// Returns whether the replica has shed so recently that it is unknown whether it bears its normal load.
    pub fn may_relapse(&self, now: BootTime) -> bool {
        self.shed_until.is_some_and(|ended| now.since(ended) < RELAPSE_TIME)
    }
}

/// Decides whether a leader that is far behind hands over.
///
/// An idle standby cannot show that it would bear the load. A hand-over is therefore tried once: after a term has
/// ended far behind, there is none until a leader has kept up for [`STABLE_TERM_DURATION`]. Every replica tracks this.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
#[non_exhaustive]
pub struct Relief {
    term: u64,
    is_far_behind: bool,
    /// The time of the last change of `term` or `is_far_behind`.
    since: BootTime,
    was_tried: bool,
}

impl Relief {
    /// Records the peak lag of the leader of `term`, which may be this replica.
    pub fn observe(&mut self, term: Term, lag: Duration, now: BootTime) {
        let is_far_behind = lag >= FAR_BEHIND;
        self.was_tried |= self.term != term.0 && self.is_far_behind;
        if (self.term, self.is_far_behind) != (term.0, is_far_behind) {
            (self.term, self.is_far_behind, self.since) = (term.0, is_far_behind, now);
        }
        self.was_tried &= is_far_behind || now.since(self.since) < STABLE_TERM_DURATION;
    }

    /// Returns whether the leader should query the next standby for its lag.
    pub fn is_wanted(&self, now: BootTime) -> bool {
        self.is_far_behind
            && now.since(self.since) >= HAND_OVER_AFTER
            && !(self.was_tried && Rule::HandOverIsTriedOnce.is_enabled())
    }

    /// Returns whether the leader should hand over to a standby with this peak lag.
    pub fn should_hand_over(&self, standby_lag: Duration, now: BootTime) -> bool {
        self.is_wanted(now) && (standby_lag < PROMPT || !Rule::SuccessorIsPrompt.is_enabled())
    }
}

#[cfg(test)]
mod tests;
