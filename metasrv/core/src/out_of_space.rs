//! Reserves leader terms in advance, so that a leader can be elected while the store is out of space.
//!
//! A store that is out of space rejects puts but allows deletes. Each candidate in the election queue
//! therefore reserves a term while there is space. It raises the term counter, writes the permanent record of
//! that term, and writes a *spare*: a key that marks the term as reserved but not yet led. A new leader
//! deletes the spare of its term and all lower spares in its first transaction, before it grants any lease.
//! Without space, a candidate starts its reserved term with these deletes alone.
//!
//! | name | meaning |
//! | --- | --- |
//! | top | the highest term that is counted, recorded or reserved |
//! | usable spares | the consecutive spares that end at the top |
//! | last term | the term just below the usable spares; no higher term was ever led |
//!
//! Whether a spare is usable depends only on the stored keys, never on their writer. A term without a spare
//! may have been led, so it makes every lower spare stale. This also holds if an older version that ignores
//! spares led the term, or if the counter was raised because a node reported that term after a backup was
//! restored.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::Term;

/// Number of usable spares from which an ownerless spare is always reused instead of reserving a new term.
/// There are only a few candidates, and a takeover must delete all spares up to its own in one transaction of
/// at most 127 changes.
pub const SPARE_REUSE_THRESHOLD: usize = 32;

/// The led and reserved terms recorded in a store. `O` identifies the owner of a spare, the key that reserves
/// a term.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Terms<O> {
    top: Term,
    last: Term,
    spares: BTreeMap<Term, O>,
}

/// The term that an election candidate should reserve.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reserve {
    /// A new term above all others. The term counter must be raised to this value.
    New(Term),
    /// A usable reserved term whose owner has left the election queue.
    Orphan(Term),
}

impl<O: PartialEq> Terms<O> {
    /// Builds the state from the term counter, the terms that have a record, and the reserved terms with
    /// their owners.
    pub fn new(counted: Term, recorded: &BTreeSet<Term>, spares: BTreeMap<Term, O>) -> Terms<O> {
        let highest = [recorded.last().copied(), spares.keys().next_back().copied()];
        let top = highest.into_iter().flatten().fold(counted, Term::max);
        let mut last = top;
        while last.0 > 0 && spares.contains_key(&last) {
            last = Term(last.0.saturating_sub(1));
        }
        Terms { top, last, spares }
    }

    /// Returns the highest term that may have been led, or 0 if there is none.
    pub fn last(&self) -> Term {
        self.last
    }

    /// Returns the highest term that was led or reserved.
    pub fn top(&self) -> Term {
        self.top
    }

    /// Returns the reserved terms above every term that may have been led, with their owners, in ascending
    /// order.
    pub fn usable(&self) -> impl DoubleEndedIterator<Item = (Term, &O)> {
        self.spares.range(self.last.next()..).map(|(term, owner)| (*term, owner))
    }

    /// Returns the highest usable term reserved by `owner`.
    pub fn spare_of(&self, owner: &O) -> Option<Term> {
        self.usable().rev().find(|(_, of)| *of == owner).map(|(term, _)| term)
    }

    /// Returns the usable term reserved by `owner`, unless a candidate `ahead` in the queue has reserved a
    /// higher one. Leading that higher term would invalidate all lower reservations.
    pub fn lasting_spare_of<'a>(&self, owner: &O, mut ahead: impl Iterator<Item = &'a O>) -> Option<Term>
    where
        O: 'a,
    {
        let own = self.spare_of(owner)?;
        ahead.all(|other| self.spare_of(other).is_none_or(|spare| spare < own)).then_some(own)
    }

    /// Chooses a term for a candidate that has no lasting reservation. `stands` returns whether an owner is
    /// still in the election queue.
    ///
    /// Candidates lead in queue order, and leading a term invalidates all lower reservations. An ownerless
    /// reservation is therefore reused only if it is above those of all queued candidates, or if
    /// [`SPARE_REUSE_THRESHOLD`] is reached.
    pub fn reserve(&self, stands: impl Fn(&O) -> bool) -> Reserve {
        let highest_held = self.usable().rev().find(|(_, owner)| stands(owner)).map(|(term, _)| term);
        let orphans: Vec<Term> =
            self.usable().filter(|(_, owner)| !stands(owner)).map(|(term, _)| term).collect();
        let above = orphans.iter().find(|orphan| highest_held.is_none_or(|held| held < **orphan));
        let any = if self.usable().count() < SPARE_REUSE_THRESHOLD { None } else { orphans.first() };
        match above.or(any) {
            Some(orphan) => Reserve::Orphan(*orphan),
            None => Reserve::New(self.top.next()),
        }
    }

    /// Returns the reserved terms whose keys must be deleted when `term` begins, highest first.
    pub fn ended_by(&self, term: Term) -> impl Iterator<Item = Term> {
        self.spares.range(..=term).rev().map(|(spare, _)| *spare)
    }
}

#[cfg(test)]
mod tests;
