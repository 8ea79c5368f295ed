//! Leadership hand-over: a resigning leader starts its successor's term in the transaction that ends its own.
//! A standby that deposes a leader does the same.
//!
//! Otherwise the successor must start its term in a second transaction, and the cluster has no leader during
//! both. This module decides which candidate may be given a term, and whether that candidate may use it. The
//! server runs the transaction.
//!
//! # Why a hand-over is safe
//!
//! - **Only the election queue picks the successor.** Create revisions only grow, so the second-oldest key
//!   becomes the oldest when the leader's key is deleted, provided that it still exists. The transaction
//!   compares the create revisions of both keys. The term therefore goes to the key that wins etcd's
//!   campaign.
//! - **A term alone confers no authority.** A replica leads only until its deadline. As after any win, that
//!   deadline counts from the successor's own keep-alives and from a read of its key sent after it learned of
//!   the win. Only raising the term is skipped.
//! - **Each term has at most one leader.** The transaction writes the term into one election key, which
//!   belongs to one attempt of one process. A new attempt uses a new key. The term cannot be started again,
//!   because its record exists and it has no spare.
//! - **Lease waits are unchanged.** The new term's record holds the lease timings that the successor
//!   published, and the successor uses the term only if those timings still match its own. The same
//!   transaction records the predecessor as resigned, after it has stopped granting. The successor's waits
//!   count from its later read of the key.
//! - **Deposing a leader** deletes its key first and revokes its lease afterwards. Either step invalidates
//!   the leader's fence. The leader is not recorded as resigned, so the successor waits for every lease it
//!   could grant before its deadline, as after a revocation. If two standbys try at once, the store accepts
//!   only one.
//! - **The successor need not respond.** It may have died, lost its lease, or run a version that only watches
//!   the queue. The unused term then counts as one whose end is unknown. The next winner starts a higher term
//!   and waits longer.
//! - **An unknown outcome** is handled like any resignation with an unknown outcome: the predecessor grants
//!   nothing more, and its key is revoked. If the transaction committed, the successor finds the term in its
//!   key. If not, it can no longer commit once the key is gone, and the successor starts its own term.

use std::time::Duration;

use crate::id::{Fence, Term};

/// One key of the election queue, as read by a leader that is about to resign.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueueEntry {
    /// The candidate's election key and its create revision.
    pub fence: Fence,
    /// The candidate's published data, or `None` if it cannot be decoded.
    pub says: Option<CandidateInfo>,
}

/// The data that a candidate publishes in its election key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CandidateInfo {
    /// The term that the candidate leads, or 0 if it leads none.
    pub term: Term,
    /// TTL of the candidate's election lease.
    pub election_ttl: Duration,
    /// Length of the region leases that the candidate would grant as leader.
    pub region_lease: Duration,
}

/// The reason a resigning leader cannot start a term for a successor. The next winner then starts its own
/// term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoSuccessorReason {
    /// The leader's own key is not the oldest in the queue, so it may have lost leadership.
    NotFirst,
    /// No other candidate is in the election queue.
    Alone,
    /// The next candidate's data cannot be decoded or is invalid.
    Unreadable,
}

impl std::fmt::Display for NoSuccessorReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            NoSuccessorReason::NotFirst => "the leader is not first in the election queue",
            NoSuccessorReason::Alone => "no other replica is in the election queue",
            NoSuccessorReason::Unreadable => {
                "the record of the next replica in the election queue cannot be decoded"
            }
        })
    }
}

/// Returns the candidate whose term should start when the leader with fence `own` resigns. `queue` may be in
/// any order.
///
/// # Errors
/// Returns [`NoSuccessorReason`] if no candidate can be given a term.
pub fn successor<'q>(
    own: &Fence,
    queue: &'q [QueueEntry],
) -> Result<(&'q QueueEntry, CandidateInfo), NoSuccessorReason> {
    let mut by_age: Vec<&QueueEntry> = queue.iter().collect();
    by_age.sort_by_key(|standing| standing.fence.create_revision);
    let mut by_age = by_age.into_iter();
    if by_age.next().is_none_or(|first| first.fence != *own) {
        return Err(NoSuccessorReason::NotFirst);
    }
    let next = by_age.next().ok_or(NoSuccessorReason::Alone)?;
    let says = next.says.ok_or(NoSuccessorReason::Unreadable)?;
    if says.term > Term(0) || says.election_ttl.is_zero() || says.region_lease.is_zero() {
        return Err(NoSuccessorReason::Unreadable);
    }
    Ok((next, says))
}

/// Returns the term that a predecessor started for an election winner, if the winner may use it.
///
/// The term in the winner's key must be the last term that may have had a leader, and its record must hold
/// the winner's own lease timings. On `None`, the winner starts the term after `last`.
pub fn begun(in_own_key: Term, last: Term, record_is_own: bool) -> Option<Term> {
    (in_own_key > Term(0) && in_own_key == last && record_is_own).then_some(in_own_key)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn fence(name: &str, create_revision: i64) -> Fence {
        Fence { key: name.to_owned(), create_revision }
    }

    fn says() -> CandidateInfo {
        CandidateInfo { term: Term(0), election_ttl: SECOND, region_lease: SECOND }
    }

    fn standing(name: &str, create_revision: i64) -> QueueEntry {
        QueueEntry { fence: fence(name, create_revision), says: Some(says()) }
    }

    fn leads(name: &str, create_revision: i64) -> QueueEntry {
        let says = Some(CandidateInfo { term: Term(3), ..says() });
        QueueEntry { says, ..standing(name, create_revision) }
    }

    /// Checks that the term goes to the candidate that wins etcd's campaign, whatever the order of the input.
    #[test]
    fn the_oldest_key_after_the_leaders_own_is_given_the_term() {
        let [a, b, c] = [leads("a", 5), standing("b", 7), standing("c", 9)];
        for queue in [
            [a.clone(), b.clone(), c.clone()],
            [c.clone(), b.clone(), a.clone()],
            [b.clone(), c.clone(), a.clone()],
        ] {
            let next = successor(&fence("a", 5), &queue).map(|(next, _)| next.fence.clone());
            assert_eq!(next, Ok(fence("b", 7)));
        }
    }

    /// Checks that a leader hands over no term if its own key is missing, was recreated, or is not the
    /// oldest.
    #[test]
    fn a_leader_that_is_not_first_gives_no_term_away() {
        let not_first = Err(NoSuccessorReason::NotFirst);
        assert_eq!(successor(&fence("a", 5), &[]), not_first);
        assert_eq!(successor(&fence("a", 5), &[standing("b", 7)]), not_first);
        assert_eq!(successor(&fence("a", 5), &[leads("a", 6), standing("b", 7)]), not_first, "made anew");
        assert_eq!(successor(&fence("a", 5), &[standing("b", 4), leads("a", 5)]), not_first);
    }

    /// Checks that no term is handed over if the next candidate is missing or invalid. A
    /// later candidate never gets the term instead.
    #[test]
    fn who_would_not_understand_it_is_given_no_term() {
        let next = |says: Option<CandidateInfo>| {
            let queue = [leads("a", 5), QueueEntry { says, ..standing("b", 7) }, standing("c", 9)];
            successor(&fence("a", 5), &queue).map(|(next, _)| next.fence.clone())
        };
        assert_eq!(successor(&fence("a", 5), &[leads("a", 5)]), Err(NoSuccessorReason::Alone));
        assert_eq!(next(None), Err(NoSuccessorReason::Unreadable));
        assert_eq!(
            next(Some(CandidateInfo { term: Term(4), ..says() })),
            Err(NoSuccessorReason::Unreadable),
            "it leads already"
        );
        assert_eq!(
            next(Some(CandidateInfo { election_ttl: Duration::ZERO, ..says() })),
            Err(NoSuccessorReason::Unreadable)
        );
        assert_eq!(
            next(Some(CandidateInfo { region_lease: Duration::ZERO, ..says() })),
            Err(NoSuccessorReason::Unreadable)
        );
    }

    /// Checks that a winner uses a handed-over term only if it is the latest term and its record holds the
    /// winner's lease timings.
    #[test]
    fn a_term_that_was_begun_is_led_only_by_its_own_numbers_and_as_the_last() {
        assert_eq!(begun(Term(4), Term(4), true), Some(Term(4)));
        assert_eq!(begun(Term(0), Term(0), true), None, "nobody has begun one");
        assert_eq!(begun(Term(4), Term(5), true), None, "a later one may have been led");
        assert_eq!(begun(Term(4), Term(3), true), None, "it has a spare, or no record");
        assert_eq!(begun(Term(4), Term(4), false), None, "by other numbers");
    }
}
