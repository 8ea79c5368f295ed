//! Computes how long a new leader waits before it reassigns a region to another node.
//!
//! Leases granted by earlier leaders may still be valid, and a deposed leader may have kept granting until
//! its own deadline. Each term leaves a permanent record of its timing. A new leader waits for the longest
//! time that any unsettled earlier term requires, counted from its own read-back (`MoveWaitsForTerms`).
//! Renewing the lease of the process that already holds a region needs no wait.
//!
//! A store that was rolled back lacks records, or has one from before its leases [were lengthened](crate::lease_length).
//! The wait is then [`unrecorded_wait`]. The routes are outdated too, so even a renewal must wait.
//!
//! A term that was reserved but never led ([`crate::out_of_space`]) has a record too, and counts like any
//! other term. That can only lengthen the wait. `out_of_space/tests.rs` checks the waits against random
//! histories of terms.

use std::time::Duration;

use crate::guard::{Rule, carried};
use crate::id::Term;
use crate::lease_length;
use crate::timing::{self, Timing};

/// The timing and the outcome of one leader term, as stored in the term's record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TermNumbers {
    /// Number of the term that the record describes.
    pub term: Term,
    /// TTL of the election lease of the term's leader.
    pub election_ttl: Duration,
    /// Maximum length of the term's region leases that may be valid.
    pub region_lease: Duration,
    /// Whether the term's leader resigned after it had stopped granting leases.
    pub end: TermEnd,
    /// All leases granted in terms below this number have expired.
    pub settled_below: Term,
}

/// How a leader term ended, according to its record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TermEnd {
    /// The leader stopped granting leases, and recorded that in the transaction that deleted its election
    /// key.
    Resigned,
    /// No resignation is recorded. The leader may have kept granting leases for a whole election TTL.
    Unknown,
}

/// Returns how long the leader of the term after `last` must wait for earlier leases to expire.
///
/// `records` describes the earlier terms, in any order. A term without a record, other than term 0, is
/// assumed to have granted the longest leases that the timing `own` allows, and to have ended without a resignation.
pub fn takeover_wait(records: &[TermNumbers], last: Term, own: &Timing) -> Duration {
    let settled_below = records.iter().map(|record| record.settled_below).max().unwrap_or_default();
    let unsettled = records.iter().filter(|record| record.term >= settled_below && record.term <= last);
    let mut count: u64 = 0;
    let mut wait = Duration::ZERO;
    for record in unsettled {
        count = count.saturating_add(1);
        let own_grants = timing::grant_wait(record.region_lease);
        wait = wait.max(match record.end {
            TermEnd::Resigned => own_grants,
            TermEnd::Unknown => carried(
                Rule::UnknownEndCostsTtl,
                timing::takeover_wait(record.election_ttl, record.region_lease),
                || own_grants,
            ),
        });
    }
    let expected = last.0.saturating_add(1).saturating_sub(settled_below.0.max(1));
    if count < expected { wait.max(unrecorded_wait(own.election_ttl, own.region_lease)) } else { wait }
}

/// Returns for how long the leases of a leader with these settings may stay valid, if its record cannot be trusted.
pub fn unrecorded_wait(election_ttl: Duration, region_lease: Duration) -> Duration {
    let is_long = Rule::UnrecordedLeasesAreLong.is_enabled();
    timing::takeover_wait(
        election_ttl,
        if is_long { lease_length::longest(region_lease) } else { region_lease },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const L: Duration = Duration::from_secs(5);

    fn record(term: u64, end: TermEnd) -> TermNumbers {
        TermNumbers { term: Term(term), election_ttl: L, region_lease: L, end, settled_below: Term(0) }
    }

    fn wait(records: &[TermNumbers], last: u64) -> Duration {
        takeover_wait(records, Term(last), &Timing::default())
    }

    #[test]
    fn the_first_term_waits_for_nobody() {
        assert_eq!(wait(&[], 0), Duration::ZERO);
    }

    #[test]
    fn a_resigned_predecessor_costs_the_lease_any_other_the_ttl_too() {
        assert_eq!(wait(&[record(1, TermEnd::Resigned)], 1), timing::grant_wait(L));
        assert_eq!(wait(&[record(1, TermEnd::Unknown)], 1), timing::takeover_wait(L, L));
    }

    #[test]
    fn a_resignation_does_not_shorten_what_its_own_predecessor_requires() {
        let records = [record(1, TermEnd::Unknown), record(2, TermEnd::Resigned)];
        assert_eq!(
            wait(&records, 2),
            timing::takeover_wait(L, L),
            "A deposed, B resigns at once, C still waits for A"
        );
    }

    #[test]
    fn settled_terms_are_over_but_the_term_that_settled_them_is_not() {
        let mut settler = record(3, TermEnd::Resigned);
        settler.settled_below = Term(3);
        let mut older = record(1, TermEnd::Unknown);
        older.region_lease = Duration::from_secs(60);
        assert_eq!(wait(&[older, record(2, TermEnd::Unknown), settler], 3), timing::grant_wait(L));
    }

    #[test]
    fn the_predecessors_numbers_count_not_ours() {
        let mut slow = record(1, TermEnd::Unknown);
        slow.region_lease = Duration::from_secs(30);
        assert_eq!(wait(&[slow], 1), timing::takeover_wait(L, Duration::from_secs(30)));
    }

    #[test]
    fn a_missing_record_is_taken_for_one_with_long_leases_that_did_not_resign() {
        assert_eq!(wait(&[], 1), timing::takeover_wait(L, 4 * L));
        assert_eq!(wait(&[record(2, TermEnd::Resigned)], 2), timing::takeover_wait(L, 4 * L));
    }
}
