//! Limits the time for which a series of faults can count as [settling](Verdict::Settling).
//!
//! Each opening, move or election is short by itself. A key can still stay without a writer while they follow each
//! other, or follow an outage. The time therefore counts from the start of the whole *disruption*: a period in which
//! the cluster is never healthy for [`STABLE_TIME`]. Moves alone, as in a long drain, never exceed the limit.

use std::time::Duration;

use crate::guard::Rule;
use crate::health_verdict::{OPEN_TIMEOUT, Verdict};
use crate::time::BootTime;

/// Time for which the cluster must be healthy to end a disruption. It covers the detection of the next fault.
const STABLE_TIME: Duration = Duration::from_secs(5);

/// The current disruption, as one replica knows it.
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct Disruption {
    /// The start of the disruption. `None` if there is none.
    began: Option<BootTime>,
    /// The last time at which the cluster was not healthy.
    latest: BootTime,
    /// The last time at which a writer or the leader was missing. `None` if the cluster has been healthy since.
    fault_at: Option<BootTime>,
    /// The last verdict of a leader.
    leaders_verdict: Verdict,
}

impl Disruption {
    /// Records the verdict on the writers. `has_unconfirmed` is true if no current leader has confirmed some of them.
    pub fn observe(&mut self, verdict: Verdict, has_unconfirmed: bool, now: BootTime) {
        match verdict {
            Verdict::Healthy | Verdict::Planned => self.expire(now),
            Verdict::Settling if !has_unconfirmed => self.extend(now),
            Verdict::Settling | Verdict::Unhealthy => self.record_fault(now),
        }
    }

    /// Records that no fault is known now, and ends the disruption if nothing has extended it for `STABLE_TIME`.
    pub fn expire(&mut self, now: BootTime) {
        self.began = self.began.filter(|_| now.since(self.latest) < STABLE_TIME);
        self.fault_at = None;
    }

    /// Records that a writer or the leader is missing.
    pub fn record_fault(&mut self, now: BootTime) {
        self.extend(now);
        self.fault_at = Some(now);
    }

    fn extend(&mut self, now: BootTime) {
        (self.began, self.latest) = (self.began.or(Some(now)), now);
    }

    /// Returns the age of the disruption, or zero if there is none.
    pub fn age(&self, now: BootTime) -> Duration {
        self.began.map_or(Duration::ZERO, |began| now.since(began))
    }

    /// Adopts the [age](Self::age) that the leader reports, so that this replica can continue it as the next leader.
    pub fn inherit(&mut self, age: Duration, now: BootTime) {
        (self.began, self.latest) = ((!age.is_zero()).then(|| now.before(age)), now);
    }

    /// Records the verdict that this replica has reached as the leader, or that the leader has reported.
    pub fn record_leaders_verdict(&mut self, verdict: Verdict) {
        self.leaders_verdict = verdict;
    }

    /// Returns the last verdict of a leader. Until a leader has confirmed all writers again, nothing shows that the cluster has
    /// improved, so no replica reports a better one.
    pub fn leaders_verdict(&self) -> Verdict {
        self.leaders_verdict
    }

    /// Returns whether a settling cluster must be reported as unhealthy. A change of leader gets at least the time of
    /// one `region_lease`, because writes continue for that long.
    pub fn is_overdue(&self, region_lease: Duration, now: BootTime) -> bool {
        self.age(now) > OPEN_TIMEOUT.max(region_lease)
            && self.fault_at.is_some_and(|at| now.since(at) < OPEN_TIMEOUT)
            && Rule::SettlingIsLimited.is_enabled()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(5);

    fn at(second: usize) -> BootTime {
        BootTime::from_millis(100_000 + 1_000 * second as u64)
    }

    /// Observes one state each second: healthy, planned, opening, an election, or a missing writer. Returns the
    /// states, with `!` for each settling one that is overdue.
    fn judge(mut disruption: Disruption, lease: Duration, states: &str) -> String {
        let observe = |(second, state)| {
            let verdict = match state {
                '.' => Verdict::Healthy,
                'p' => Verdict::Planned,
                'o' | 'e' => Verdict::Settling,
                _ => Verdict::Unhealthy,
            };
            disruption.observe(verdict, state == 'e', at(second));
            if verdict == Verdict::Settling && disruption.is_overdue(lease, at(second)) { '!' } else { state }
        };
        states.chars().enumerate().map(observe).collect()
    }

    #[test]
    fn a_series_of_faults_shares_one_limit() {
        for (states, expected) in [
            ("xxxxxxxxxxxxooo.", "xxxxxxxxxxxx!!!."),
            ("eeeeooooeeeeoo", "eeeeooooeee!!!"),
            ("ooooooooeeeee", "ooooooooeee!!"),
            ("xxxxxxxxx...ee", "xxxxxxxxx...!!"),
        ] {
            assert_eq!(judge(Disruption::default(), LEASE, states), expected);
        }
    }

    #[test]
    fn moves_and_separate_faults_are_only_settling() {
        for states in [
            "oooooooooooooooooooooooo",
            "xoooooooooooooooooooooo",
            "xxxxxxxxxxxx.ooo",
            "xxxxxxxxxxxx.....eeeoo",
            "pppppppppppppppeeoo",
        ] {
            assert_eq!(judge(Disruption::default(), LEASE, states), states);
        }
        let election = "e".repeat(30);
        assert_eq!(judge(Disruption::default(), Duration::from_secs(30), &election), election);
    }

    #[test]
    fn a_successor_continues_the_last_age_that_its_leader_reported() {
        let mut standby = Disruption::default();
        standby.inherit(Duration::from_secs(9), at(0));
        assert_eq!(judge(standby, LEASE, ".eee"), ".e!!");
        standby.inherit(Duration::ZERO, at(0));
        assert_eq!(judge(standby, LEASE, ".eee"), ".eee");
    }
}
