//! Decides whether a replica may keep its election lease: its self-probe must succeed, unless it is the only
//! candidate.
//!
//! This prevents a partly hung leader from renewing its lease forever. A keep-alive is sent only if a probe
//! heartbeat recently came back through the replica's own listener. Keep-alives come from the election loop
//! itself, so a stalled loop renews nothing.
//!
//! Candidates need the same probe to stay in the election queue, so a failing leader is replaced by a healthy
//! replica. If no other candidate is queued, a failing probe has no effect.

use std::time::Duration;

use super::events::{Attempt, Effect, LeaseId, Vitals};
use crate::guard::{Rule, holds};
use crate::time::BootTime;

/// Interval at which an idle candidate rechecks its self-probe result. Equal to the interval between probes.
pub const FITNESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Tracks the self-probe result and the presence of other candidates, to decide whether the election lease
/// may be kept.
#[derive(Debug)]
pub struct Fitness {
    /// Maximum age of a successful self-probe that still allows a keep-alive.
    bound: Duration,
    /// Time at which the replica began to probe itself.
    started_at: BootTime,
    vitals: Vitals,
}

impl Fitness {
    /// Creates a tracker with no successful probe. A successful probe is valid for `bound`.
    pub fn new(bound: Duration, started_at: BootTime) -> Fitness {
        Fitness { bound, started_at, vitals: Vitals::default() }
    }

    /// Merges in new vitals. An older or missing probe result never replaces a newer one.
    pub fn update(&mut self, vitals: Vitals) {
        self.vitals = Vitals {
            proved_at: self.vitals.proved_at.max(vitals.proved_at),
            rivals: vitals.rivals.or(self.vitals.rivals),
        };
    }

    /// Returns the merged vitals.
    #[cfg(feature = "mutations")]
    pub fn vitals(&self) -> Vitals {
        self.vitals
    }

    /// Returns the time of the last successful probe, or of the replica's start if there was none.
    pub fn unproved_since(&self) -> BootTime {
        self.vitals.proved_at.unwrap_or(self.started_at)
    }

    /// Returns whether the replica may acquire or keep alive an election lease at `now`.
    pub fn may_claim(&self, now: BootTime) -> bool {
        !self.has_rivals() || self.vitals.proved_at.is_some_and(|at| now.since(at) < self.bound)
    }

    /// Returns the effect for a keep-alive that is due: send it, or skip it if the self-probe is failing
    /// (`RenewalIsEarned`).
    ///
    /// Reads of the election key are not checked here, because the leadership deadline already depends on
    /// them.
    pub fn keep_alive(&self, attempt: Attempt, lease: LeaseId, now: BootTime) -> Effect {
        match holds(Rule::RenewalIsEarned, self.may_claim(now)) {
            true => Effect::KeepAlive(attempt, lease),
            false => Effect::SkipKeepAlive(attempt),
        }
    }

    /// Returns whether the replica must give up its lease: other candidates exist, and no self-probe has
    /// succeeded for twice the bound. A replica that has just started gets that time for its first probe, because
    /// it may win alone before its listener serves.
    pub fn is_lost(&self, now: BootTime) -> bool {
        let is_recent = now.since(self.unproved_since()) < self.bound.saturating_mul(2);
        self.has_rivals() && !holds(Rule::RenewalIsEarned, is_recent)
    }

    /// Returns whether other candidates are queued. Assumes so until the queue has been read.
    fn has_rivals(&self) -> bool {
        self.vitals.rivals.unwrap_or(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> BootTime {
        BootTime::from_millis(millis)
    }

    fn fitness(proved_at: Option<u64>, rivals: Option<bool>) -> Fitness {
        let mut fitness = Fitness::new(Duration::from_secs(1), at(0));
        fitness.update(Vitals { proved_at: proved_at.map(at), rivals });
        fitness
    }

    #[test]
    fn a_proof_lasts_for_its_bound_and_what_is_held_for_two() {
        let fitness = fitness(Some(100), Some(true));
        for (now, claims, lost) in [
            (100, true, false),
            (1_099, true, false),
            (1_100, false, false),
            (2_099, false, false),
            (2_100, false, true),
        ] {
            assert_eq!((fitness.may_claim(at(now)), fitness.is_lost(at(now))), (claims, lost), "at {now} ms");
        }
    }

    #[test]
    fn without_others_in_the_queue_nothing_needs_to_be_proved() {
        let alone = fitness(None, Some(false));
        assert!(alone.may_claim(at(9_000)) && !alone.is_lost(at(9_000)));
    }

    #[test]
    fn a_queue_that_was_not_seen_may_hold_others() {
        let unseen = fitness(None, None);
        assert!(!unseen.may_claim(at(0)) && unseen.is_lost(at(2_000)));
        assert!(fitness(Some(0), None).may_claim(at(10)));
    }

    #[test]
    fn an_older_proof_and_a_look_that_failed_take_nothing_back() {
        let mut fitness = fitness(Some(5_000), Some(false));
        fitness.update(Vitals { proved_at: Some(at(10)), rivals: None });
        fitness.update(Vitals { proved_at: None, rivals: None });
        assert!(fitness.may_claim(at(50_000)));
        fitness.update(Vitals { proved_at: None, rivals: Some(true) });
        assert!(fitness.may_claim(at(5_900)) && !fitness.may_claim(at(6_000)));
    }
}
