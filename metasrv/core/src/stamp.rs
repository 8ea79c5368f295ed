//! Proves that the metadata store was rolled back.
//!
//! A leader tells its datanodes and standbys of its last change with a [`Stamp`], and they repeat it to later leaders. A
//! stamp that the store lacks proves a rollback. The comparison uses the revision at which a record was written, and not
//! the store's current revision, so it also works after `etcdutl snapshot restore --bump-revision`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::guard::Rule;
use crate::id::Term;

/// Identifies a leader's last change of the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Stamp {
    /// The leader's term.
    pub term: Term,
    /// The start of the term as its record has it, or 0 if unknown. After a rollback, another term can have the same number.
    pub began_at_ms: u64,
    /// Store revision of the change. 0 if the term has changed nothing.
    pub revision: u64,
    /// The time for which leases of this or an earlier term may outlast the leader.
    pub wait: Duration,
}

/// The end of each recent term, as the store has it.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct Ledger {
    complete_from: Term,
    /// The start and the last revision of each term.
    terms: BTreeMap<Term, (Option<u64>, u64)>,
}

impl Ledger {
    /// Creates a ledger that will list every stored term from `complete_from` on.
    pub fn new(complete_from: Term) -> Ledger {
        Ledger { complete_from, terms: BTreeMap::new() }
    }

    /// Adds a term whose last change has this revision. `began_at_ms` is `None` if the term's record is unreadable.
    pub fn insert(&mut self, term: Term, began_at_ms: Option<u64>, revision: u64) {
        self.terms.insert(term, (began_at_ms, revision));
    }

    /// Returns whether the store has lost the change that `stamp` names.
    pub fn lacks(&self, stamp: &Stamp) -> bool {
        let differs = |(began_at_ms, revision): &(Option<u64>, u64)| {
            let is_twin = stamp.began_at_ms != 0 && began_at_ms.is_some_and(|at| at != stamp.began_at_ms);
            is_twin || stamp.revision > *revision
        };
        stamp.term >= self.complete_from
            && self.terms.get(&stamp.term).is_none_or(differs)
            && Rule::StampsShowRollback.is_enabled()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rolls a history back to each of its states, and checks every stamp of that history.
    #[test]
    fn a_ledger_lacks_exactly_the_stamps_after_its_last_change() {
        let stamp = |(term, revision): (u64, u64)| Stamp {
            term: Term(term),
            began_at_ms: term * 1_000,
            revision,
            wait: Duration::ZERO,
        };
        let history = [(1, 0), (1, 4), (1, 7), (2, 0), (3, 0), (3, 12)].map(stamp);
        for kept in 1..=history.len() {
            let mut ledger = Ledger::new(Term(1));
            history[..kept].iter().for_each(|it| ledger.insert(it.term, Some(it.began_at_ms), it.revision));
            // The leader after the rollback may have the number of a lost term.
            ledger.insert(history[kept - 1].term.next(), Some(99_000), u64::MAX);
            for (at, stamp) in history.iter().enumerate() {
                assert_eq!(ledger.lacks(stamp), at >= kept, "{stamp:?} after {kept} changes");
            }
        }
    }

    #[test]
    fn a_forgotten_or_unreadable_term_proves_nothing() {
        let mut ledger = Ledger::new(Term(5));
        ledger.insert(Term(5), None, 9);
        for term in [4, 5] {
            assert!(!ledger.lacks(&Stamp {
                term: Term(term),
                began_at_ms: 1,
                revision: 9,
                ..Stamp::default()
            }));
        }
    }
}
