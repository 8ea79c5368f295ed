//! Decides when a standby suspects a silent leader, and votes to depose it.
//!
//! Each standby probes the leader, and *suspects* it once no probe has succeeded for the silence timeout. A
//! leader that a majority of the replicas suspects is deposed. The leader has no vote, but counts as one of
//! the replicas.
//!
//! Deposing is always safe: the store rejects the old leader's writes, and no region is reassigned before its
//! leases expire. This module therefore affects only availability, and must avoid flapping:
//!
//! - A replica does not vote while its probes of itself fail, or while it is [behind](crate::overload). Its own
//!   machine is slow, or a rush of nodes is overloading all replicas.
//! - A busy leader replies late. The timeout therefore grows with the lag in its last reply, or with the standby's own.
//!   A new leader is expected to have its predecessor's lag until it replies.
//! - A bad link between two replicas would depose one leader after another. The timeout therefore doubles
//!   with each leader that is deposed within [`STABLE_TERM_DURATION`] of its start. It is capped at the
//!   election TTL, after which etcd removes the leader anyway.

use std::time::Duration;

use crate::backoff::Backoff;
use crate::guard::Rule;
use crate::id::Term;
use crate::overload::{BEHIND, PROMPT};
use crate::time::BootTime;

/// Initial time without a successful probe after which a standby suspects the leader.
pub const BASE_SILENCE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time without a reply to a replica's probe of itself after which that replica stops suspecting the leader.
pub const SELF_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Time for which a leader must have answered probes to reset the silence timeout to its initial value.
pub const STABLE_TERM_DURATION: Duration = Duration::from_secs(60);

/// Number of lags for which a standby waits in addition. A probe passes the leader's queue several times.
pub const LAGS_PER_REPLY: u32 = 4;

/// One standby's record of the leader's replies to its probes.
#[derive(Debug)]
pub struct Suspicion {
    max_timeout: Duration,
    term: Term,
    began: BootTime,
    /// When the leader last answered a probe successfully.
    heard: BootTime,
    /// Number of leaders suspected since the last stable term.
    suspected: u32,
    /// The lag in the last reply of any leader.
    leader_lag: Duration,
    own_lag: Duration,
}

/// A replica's vote on whether to depose the leader of a term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opinion {
    /// The term whose leader the replica monitors, or 0 if it monitors none.
    pub term: Term,
    /// Time since the leader last answered the replica's probe.
    pub silence: Duration,
    /// Whether the replica votes to depose the leader.
    pub suspects: bool,
}

impl Suspicion {
    /// Creates a record that monitors no leader yet. `longest` caps the silence timeout, and should be the
    /// election TTL.
    pub fn new(longest: Duration) -> Suspicion {
        Suspicion {
            max_timeout: longest,
            term: Term(0),
            began: BootTime::ZERO,
            heard: BootTime::ZERO,
            suspected: 0,
            leader_lag: Duration::ZERO,
            own_lag: Duration::ZERO,
        }
    }

    /// Starts monitoring the leader of `term`. Term 0 stops monitoring.
    pub fn listen(&mut self, term: Term, now: BootTime) {
        if term == self.term {
            return;
        }
        if self.term != Term(0) {
            let lasted = self.heard.since(self.began);
            if now.since(self.heard) >= self.silence_timeout() && lasted < STABLE_TERM_DURATION {
                self.suspected = self.suspected.saturating_add(1);
            } else if lasted >= STABLE_TERM_DURATION {
                self.suspected = 0;
            }
        }
        (self.term, self.began, self.heard) = (term, now, now);
    }

    /// Records that the leader of `term` answered a probe at `at`.
    pub fn heard(&mut self, term: Term, at: BootTime) {
        if term == self.term {
            self.heard = self.heard.max(at);
        }
    }

    /// Records the peak lag that the leader has last reported, and that of this replica.
    pub fn set_lags(&mut self, leader_lag: Duration, own_lag: Duration) {
        (self.leader_lag, self.own_lag) = (leader_lag, own_lag);
    }

    /// Returns how long the leader may currently be silent before it is suspected.
    pub fn silence_timeout(&self) -> Duration {
        let timeout = Backoff::new(BASE_SILENCE_TIMEOUT, self.max_timeout).delay(self.suspected);
        let lag = self.leader_lag.max(self.own_lag);
        if lag < PROMPT || !Rule::SlowLeaderGetsTime.is_enabled() {
            return timeout;
        }
        timeout.saturating_add(lag.saturating_mul(LAGS_PER_REPLY))
    }

    /// Returns this replica's vote on the leader of `term`. `oneself` is the time at which the replica last
    /// answered its own probe.
    pub fn opinion(&self, term: Term, now: BootTime, oneself: Option<BootTime>) -> Opinion {
        let silence = if self.term == Term(0) { Duration::ZERO } else { now.since(self.heard) };
        let hears = oneself.is_some_and(|at| now.since(at) < SELF_PROBE_TIMEOUT) && self.own_lag < BEHIND;
        let suspects =
            hears && term == self.term && self.term != Term(0) && silence >= self.silence_timeout();
        Opinion { term: self.term, silence, suspects }
    }
}

/// Returns whether `votes` is a majority of `replicas`.
pub fn is_majority(votes: usize, replicas: usize) -> bool {
    votes > replicas / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(5);

    fn at(millis: u64) -> BootTime {
        BootTime::from_millis(millis)
    }

    fn listening(term: u64, since: u64) -> Suspicion {
        let mut suspicion = Suspicion::new(TTL);
        suspicion.listen(Term(term), at(since));
        suspicion
    }

    #[test]
    fn a_leader_is_suspected_a_second_after_its_last_answer() {
        let mut suspicion = listening(3, 0);
        suspicion.heard(Term(3), at(400));
        assert!(!suspicion.opinion(Term(3), at(1_399), Some(at(1_399))).suspects);
        let opinion = suspicion.opinion(Term(3), at(1_400), Some(at(1_400)));
        assert_eq!(opinion, Opinion { term: Term(3), silence: Duration::from_secs(1), suspects: true });
        suspicion.heard(Term(3), at(1_390));
        assert!(
            !suspicion.opinion(Term(3), at(1_400), Some(at(1_400))).suspects,
            "it spoke in time after all"
        );
    }

    #[test]
    fn a_replica_that_does_not_hear_itself_suspects_nobody() {
        let suspicion = listening(3, 0);
        let suspects = |oneself: Option<u64>| suspicion.opinion(Term(3), at(2_000), oneself.map(at)).suspects;
        assert!(suspects(Some(1_501)));
        assert!(!suspects(Some(1_500)) && !suspects(None));
    }

    #[test]
    fn answers_and_questions_of_another_term_say_nothing_about_this_one() {
        let mut suspicion = listening(3, 0);
        suspicion.heard(Term(2), at(900));
        assert!(suspicion.opinion(Term(3), at(1_000), Some(at(1_000))).suspects);
        assert!(!suspicion.opinion(Term(4), at(1_000), Some(at(1_000))).suspects);
        assert!(
            !Suspicion::new(TTL).opinion(Term(0), at(9_000), Some(at(9_000))).suspects,
            "nobody is suspected of nothing"
        );
    }

    #[test]
    fn a_new_leader_begins_with_a_clean_sheet() {
        let mut suspicion = listening(3, 0);
        suspicion.listen(Term(4), at(5_000));
        assert!(!suspicion.opinion(Term(4), at(5_900), Some(at(5_900))).suspects);
    }

    #[test]
    fn each_leader_that_is_deposed_soon_doubles_the_patience_up_to_the_ttl() {
        let mut suspicion = listening(1, 0);
        let mut now = 0;
        for (term, patience) in [(2, 2_000), (3, 4_000), (4, 5_000), (5, 5_000)] {
            now += 5_000;
            suspicion.listen(Term(term), at(now));
            assert_eq!(suspicion.silence_timeout(), Duration::from_millis(patience), "in term {term}");
        }
    }

    #[test]
    fn a_leader_that_left_in_peace_changes_nothing_and_a_calm_term_makes_forget() {
        let mut suspicion = listening(1, 0);
        suspicion.heard(Term(1), at(4_900));
        suspicion.listen(Term(2), at(5_000));
        assert_eq!(suspicion.silence_timeout(), BASE_SILENCE_TIMEOUT, "it was heard of to its end");
        suspicion.listen(Term(3), at(9_000));
        assert_eq!(suspicion.silence_timeout(), BASE_SILENCE_TIMEOUT * 2);
        suspicion.heard(Term(3), at(69_000));
        suspicion.listen(Term(4), at(80_000));
        assert_eq!(suspicion.silence_timeout(), BASE_SILENCE_TIMEOUT);
    }

    #[test]
    fn the_accused_has_no_vote_but_counts() {
        assert!(is_majority(2, 3) && !is_majority(1, 3));
        assert!(!is_majority(1, 2), "of two replicas, one alone deposes nobody");
        assert!(is_majority(3, 4) && !is_majority(2, 4));
        assert!(is_majority(3, 5));
    }
}
