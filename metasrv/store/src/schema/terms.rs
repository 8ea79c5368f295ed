//! Reads and updates the stored leader terms: the counter, the term records and the spares.
//!
//! A spare reserves a term in advance, so that a candidate can lead even when etcd is out of space.
//!
//! There are usually few records, and they are read at one revision, because a settled term deletes the
//! records of earlier terms (`metasrv_leader`). If there are many, only the newest are read, since
//! nodes are waiting for the new leader. [`StoredTerms::wait`] reports whether the older ones matter.
//!
//! `metasrv_core::out_of_space` interprets the terms. This module provides their keys and the revisions that
//! each write compares.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use metasrv_core::id::Term;
use metasrv_core::older_leases::{TermEnd, TermNumbers, takeover_wait, unrecorded_wait};
use metasrv_core::out_of_space::{Reserve, Terms};
use metasrv_core::stamp::Ledger;
use metasrv_core::timing::Timing;
use metasrv_proto::admin::{CounterRecord, LastChangeRecord, SpareRecord, TermRecord};

use crate::schema::keys::Keys;
use crate::schema::record::{self, RecordError};
use crate::store::fenced::Write;
use crate::store::{Change, ListPosition, MAX_PREFIX_RECORDS, Record, Store, StoreError};

/// Maximum number of spares that one transaction deletes. With as many term records, they fit into the limit
/// of 127 changes.
///
/// A leader must delete only the usable spares, which are fewer: 32 (see `metasrv_core::out_of_space`) plus
/// one per candidate. Stale spares beyond this limit are left for the next leader.
const MAX_DELETED_SPARES: usize = 60;

/// Number of most recent terms whose records are read when the store has many. Far fewer terms start during
/// one takeover wait.
const MAX_TERMS_READ: u64 = 1_000;

/// Number of earlier terms whose last changes are remembered. Each adds up to 20 bytes to every transaction.
const MAX_STAMPED_TERMS: u64 = 16;

/// Number of term records probed in one request when searching for the highest term. Each probe doubles the
/// distance, so the last one is beyond any real term.
const PROBES_PER_REQUEST: u32 = 40;

/// How long a new leader term must wait for the leases of earlier terms to expire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TakeoverWait {
    /// The term must wait for this duration.
    Known(Duration),
    /// The wait is unknown, because it depends on term records that were not read.
    Unread,
}

impl fmt::Display for TakeoverWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TakeoverWait::Known(wait) => write!(f, "{wait:?}"),
            TakeoverWait::Unread => f.write_str("unknown"),
        }
    }
}

/// Error from loading the stored leader terms.
#[derive(Debug, thiserror::Error)]
pub enum TermsError {
    /// The store could not be read.
    #[error("cannot read the terms: {0}")]
    Read(#[from] StoreError),
    /// The term counter or a term record cannot be decoded.
    #[error("cannot decode the terms: {0}")]
    Record(#[from] RecordError),
    /// A snapshot restore is unfinished, so the store holds a mix of old and restored records.
    #[error(
        "a snapshot restore has not finished. If it was interrupted, run `metactl snapshot restore` \
         again with the same file"
    )]
    Restoring,
}

/// The term counter, term records and spares (term reservations) as read from the store.
pub struct StoredTerms {
    keys: Keys,
    counter: Option<Record>,
    counted: Term,
    records: BTreeMap<Term, Record>,
    spares: BTreeMap<Term, Record>,
    terms: Terms<String>,
    /// Highest term whose record was skipped when reading, or 0 if all records were read.
    unread: Term,
}

impl StoredTerms {
    /// Reads the terms from the store.
    ///
    /// An undecodable term record or spare is not an error. Such a term costs the longest takeover wait, and
    /// such a spare has no owner.
    ///
    /// # Errors
    /// [`TermsError`], also during a restore (`crate::snapshot::restore`). Callers are about to start,
    /// reserve or raise a term, which must not happen then.
    pub async fn read(store: &dyn Store, keys: &Keys) -> Result<StoredTerms, TermsError> {
        let (_, found) = store.get_together(&[], &keys.terms()).await?;
        StoredTerms::from_first_page(store, keys, found).await
    }

    /// Like [`StoredTerms::read`], but starts from `found`, the records that [`Store::get_together`] returned
    /// for [`Keys::terms`].
    ///
    /// # Errors
    /// Same as [`StoredTerms::read`].
    pub async fn from_first_page(
        store: &dyn Store,
        keys: &Keys,
        found: Vec<Record>,
    ) -> Result<StoredTerms, TermsError> {
        if found.len() < MAX_PREFIX_RECORDS {
            return StoredTerms::from_records(keys, found, Term(0));
        }
        let (found, unread) = read_newest(store, keys, found).await?;
        StoredTerms::from_records(keys, found, unread)
    }

    fn from_records(keys: &Keys, found: Vec<Record>, unread: Term) -> Result<StoredTerms, TermsError> {
        let (mut counter, mut records, mut spares) = (None, BTreeMap::new(), BTreeMap::new());
        for stored in found {
            if stored.key == keys.restore_mark() {
                return Err(TermsError::Restoring);
            } else if stored.key == keys.term_current() {
                counter = Some(stored);
            } else if let Some(term) = keys.parse_term_record(&stored.key) {
                records.insert(term, stored);
            } else if let Some(term) = keys.parse_term_spare(&stored.key) {
                spares.insert(term, stored);
            }
        }
        let counted = decode_counter(counter.as_ref(), !records.is_empty())?;
        let recorded: BTreeSet<Term> = records.keys().copied().collect();
        let owners = spares.iter().map(|(term, spare)| (*term, owner_of(spare))).collect();
        let terms = Terms::new(counted, &recorded, owners);
        Ok(StoredTerms { keys: keys.clone(), counter, counted, records, spares, terms, unread })
    }

    /// Returns the highest term that may have had a leader.
    pub fn last(&self) -> Term {
        self.terms.last()
    }

    /// Returns the usable term reserved by the candidate with this election key.
    pub fn spare_of(&self, election_key: &str) -> Option<Term> {
        self.terms.spare_of(&election_key.to_owned())
    }

    /// Returns the candidate's reserved term, if it would stay usable after the candidates `ahead` in the
    /// election queue have led.
    pub fn lasting_spare_of(&self, election_key: &str, ahead: &[String]) -> Option<Term> {
        self.terms.lasting_spare_of(&election_key.to_owned(), ahead.iter())
    }

    /// Returns the term that a candidate may reserve. `stands` reports whether an election key is still in
    /// the queue.
    pub fn reserve(&self, stands: impl Fn(&str) -> bool) -> Reserve {
        self.terms.reserve(|owner| stands(owner))
    }

    /// Returns the election key of the candidate that reserved this term, or an empty string if it cannot be
    /// read.
    pub fn owner_of(&self, spare: Term) -> String {
        self.spares.get(&spare).map(owner_of).unwrap_or_default()
    }

    /// Returns the timing parameters of all term records that were read and could be decoded.
    pub fn numbers(&self) -> Vec<TermNumbers> {
        self.records.iter().filter_map(|(term, stored)| decode_term_numbers(*term, stored)).collect()
    }

    /// Returns whether a record of this term was read.
    pub fn has_record(&self, term: Term) -> bool {
        self.records.contains_key(&term)
    }

    /// Returns how long `term` must wait for the leases of earlier terms to expire.
    pub fn wait(&self, term: Term, own: &Timing) -> TakeoverWait {
        let numbers = self.numbers();
        let settled_below = numbers.iter().map(|numbers| numbers.settled_below).max().unwrap_or_default();
        if self.unread > Term(0) && settled_below <= self.unread {
            return TakeoverWait::Unread;
        }
        TakeoverWait::Known(takeover_wait(&numbers, Term(term.0.saturating_sub(1)), own))
    }

    /// Returns the lowest term whose leases may be valid, as far as its record was read.
    fn first_unsettled(&self) -> Term {
        let settled_below = self.numbers().iter().map(|numbers| numbers.settled_below).max();
        settled_below.unwrap_or_default().max(self.unread.next())
    }

    /// Returns the readable records of the terms below `term` whose leases may be valid.
    fn unsettled(&self, term: Term) -> impl Iterator<Item = TermRecord> {
        let stored = self.records.range(self.first_unsettled().min(term)..term);
        stored.filter_map(|(_, stored)| record::decode(stored).ok())
    }

    /// Returns whether the records show that leases may be valid which they do not cover: a term below `term` has no
    /// record, is that of a restore, or has ended during a hold.
    pub fn shows_rollback(&self, term: Term) -> bool {
        let first = self.first_unsettled().min(term);
        (self.records.range(first..term).count() as u64) < term.0.saturating_sub(first.0)
            || self.unsettled(term).any(|it| it.restore_waited_ms > 0 || it.unrecorded_wait_ms > 0)
    }

    /// Returns how long `term` must wait if the store was rolled back: for the longest leases that the timing `own` or that
    /// of a recorded term allows.
    pub fn unrecorded_wait(&self, term: Term, own: &Timing) -> Duration {
        let waits = self.unsettled(term).map(|record| longest_wait(&record));
        waits.fold(unrecorded_wait(own.election_ttl, own.region_lease), Duration::max)
    }

    /// Returns the ends of the terms below `term`, and the record that the changes of `term` write. `found` is the record of
    /// the last change so far.
    pub fn ledger(&self, term: Term, found: Option<&Record>) -> (Ledger, LastChangeRecord) {
        let mut last = match found.map(record::decode::<LastChangeRecord>) {
            None => LastChangeRecord::default(),
            Some(Ok(last)) if last.term < term.0 => last,
            // The record is corrupt, or is left from an installation whose other keys were deleted.
            Some(_) => LastChangeRecord { complete_from: term.0, ..LastChangeRecord::default() },
        };
        last.earlier.insert(last.term, found.map_or(0, |found| found.mod_revision.unsigned_abs()));
        let lowest = term.0.saturating_sub(MAX_STAMPED_TERMS);
        let forgotten =
            last.earlier.keys().filter(|it| (1..lowest).contains(*it)).max().map_or(0, |it| it + 1);
        let complete_from = last.complete_from.max(forgotten).max(self.first_unsettled().0).min(term.0);
        last.earlier.retain(|earlier, _| *earlier >= complete_from);
        let mut ledger = Ledger::new(Term(complete_from));
        for (earlier, stored) in self.records.range(Term(complete_from)..term) {
            let began_at_ms = record::decode::<TermRecord>(stored).ok().map(|it| it.began_at_ms);
            ledger.insert(*earlier, began_at_ms, last.earlier.get(&earlier.0).copied().unwrap_or(0));
        }
        (ledger, LastChangeRecord { term: term.0, complete_from, ..last })
    }

    /// Returns a term's record and its mod revision.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded.
    pub fn record(&self, term: Term) -> Result<Option<(TermRecord, i64)>, RecordError> {
        let Some(stored) = self.records.get(&term) else { return Ok(None) };
        Ok(Some((record::decode(stored)?, stored.mod_revision)))
    }

    /// Returns the record of a term that had a leader. Returns `None` for a term that is only reserved or
    /// that a restore has skipped, and for a record that is missing or corrupt.
    pub fn led_record(&self, term: Term) -> Option<TermRecord> {
        let (record, _) = self.record(term).ok()??;
        (term <= self.last() && record.restore_waited_ms == 0).then_some(record)
    }

    /// Returns the write that stores a term's record.
    pub fn put_record(&self, term: Term, value: &TermRecord) -> Write {
        put(self.keys.term_record(term), record::encode(value), revision(self.records.get(&term)))
    }

    /// Returns the write that reserves a term for `owner`.
    pub fn put_spare(&self, term: Term, owner: &str) -> Write {
        let value = record::encode(&SpareRecord { key: owner.to_owned() });
        put(self.keys.term_spare(term), value, revision(self.spares.get(&term)))
    }

    /// Returns the write that raises the term counter to `term`, or `None` if the counter is already that
    /// high.
    pub fn raise_counter(&self, term: Term) -> Option<Write> {
        let value = record::encode(&CounterRecord { value: term.0 });
        (self.counted < term).then(|| put(self.keys.term_current(), value, revision(self.counter.as_ref())))
    }

    /// Returns the writes that delete the term reservations made obsolete by the start of `term`.
    pub fn delete_obsolete_spares(&self, term: Term) -> Vec<Write> {
        self.ended_by(term).map(|(term, spare)| delete(self.keys.term_spare(term), spare)).collect()
    }

    /// Returns the writes that delete the records of terms that were reserved but never led, and that the
    /// start of `term` makes obsolete.
    pub fn delete_obsolete_records(&self, term: Term) -> Vec<Write> {
        let recorded = self.ended_by(term).filter_map(|(term, _)| Some((term, self.records.get(&term)?)));
        recorded.map(|(term, stored)| delete(self.keys.term_record(term), stored)).collect()
    }

    fn ended_by(&self, term: Term) -> impl Iterator<Item = (Term, &Record)> {
        self.terms
            .ended_by(term)
            .filter_map(|term| Some((term, self.spares.get(&term)?)))
            .take(MAX_DELETED_SPARES)
    }

    /// Returns the mod revision of the term counter, for use in a transaction's compare.
    pub fn counter_revision(&self) -> i64 {
        revision(self.counter.as_ref())
    }
}

/// Returns the value of the term counter. For a corrupt counter, returns 0 if term records exist, so that
/// they determine the last term. Every led term keeps its record until a later term has settled.
fn decode_counter(counter: Option<&Record>, has_records: bool) -> Result<Term, RecordError> {
    let Some(counter) = counter else { return Ok(Term(0)) };
    match record::decode::<CounterRecord>(counter) {
        Ok(counter) => Ok(Term(counter.value)),
        Err(error) if has_records && !error.is_newer => {
            tracing::error!(%error, "the term counter is corrupt; using the term records instead");
            Ok(Term(0))
        }
        Err(error) => Err(error),
    }
}

/// Reads the spares and the newest term records, and takes the counter from the `first` page. Also returns
/// the highest term whose record was skipped.
async fn read_newest(
    store: &dyn Store,
    keys: &Keys,
    first: Vec<Record>,
) -> Result<(Vec<Record>, Term), TermsError> {
    let counter = first.into_iter().find(|record| record.key == keys.term_current());
    let counted = decode_counter(counter.as_ref(), true)?;
    let mark = keys.restore_mark();
    let (restoring, spares) = store.get_together(&[&mark], &keys.term_spares()).await?;
    let top = find_highest_term(store, keys, counted).await?;
    let unread = Term(top.0.saturating_sub(MAX_TERMS_READ));
    let mut found: Vec<Record> = restoring.into_iter().flatten().chain(counter).chain(spares).collect();
    let (mut last, end) = (keys.term_record(unread), keys.term_record(top));
    while last < end {
        let part =
            store.list_part(&keys.term_records(), ListPosition::After(&last), MAX_PREFIX_RECORDS).await?;
        let Some(highest) = part.last() else { break };
        last.clone_from(&highest.key);
        found.extend(part);
    }
    Ok((found, unread))
}

/// Returns the highest term that has a record, or `counted` if there is none above it, which is the usual
/// case.
async fn find_highest_term(store: &dyn Store, keys: &Keys, counted: Term) -> Result<Term, StoreError> {
    let mut top = counted;
    loop {
        let next =
            store.list_part(&keys.term_records(), ListPosition::After(&keys.term_record(top)), 1).await?;
        let Some(next) = next.first().and_then(|record| keys.parse_term_record(&record.key)) else {
            return Ok(top);
        };
        top = next;
        // Search exponentially. A linear search would take one round trip per term.
        loop {
            let above =
                (0..PROBES_PER_REQUEST).map(|leap| keys.term_record(Term(top.0.saturating_add(1 << leap))));
            let above: Vec<String> = above.collect();
            let above: Vec<&str> = above.iter().map(String::as_str).collect();
            let (found, _) = store.get_together(&above, &keys.restore_mark()).await?;
            let furthest = found.into_iter().flatten().next_back();
            match furthest.and_then(|record| keys.parse_term_record(&record.key)) {
                Some(furthest) => top = furthest,
                None => break,
            }
        }
    }
}

/// Returns whether the candidate that reserved `term` now leads it: the spare is gone, and no later term was
/// led. Such a leader may have been unable to publish the term in its election key.
///
/// # Errors
/// Fails if the terms cannot be read.
pub async fn is_led_by_reservation(store: &dyn Store, keys: &Keys, term: Term) -> Result<bool, TermsError> {
    let stored = StoredTerms::read(store, keys).await?;
    let reserved = stored.record(term)?.is_some_and(|(record, _)| record.reserved);
    Ok(reserved && stored.last() == term)
}

/// Returns for how long leases may outlast a term whose record cannot be trusted to be current.
pub(crate) fn longest_wait(record: &TermRecord) -> Duration {
    let setting =
        if record.configured_lease_ms > 0 { record.configured_lease_ms } else { record.region_lease_ms };
    unrecorded_wait(Duration::from_millis(record.election_ttl_ms), Duration::from_millis(setting))
        .max(Duration::from_millis(record.unrecorded_wait_ms))
}

fn owner_of(spare: &Record) -> String {
    match record::decode::<SpareRecord>(spare) {
        Ok(record) => record.key,
        Err(error) => {
            tracing::error!(%error, "cannot decode the owner of a reserved term; ignoring the reservation");
            String::new()
        }
    }
}

/// Returns the timing parameters of a stored term. Returns `None` for an undecodable record, which counts as
/// missing and so costs the longest takeover wait.
pub fn decode_term_numbers(term: Term, stored: &Record) -> Option<TermNumbers> {
    match record::decode::<TermRecord>(stored) {
        Ok(record) => Some(TermNumbers {
            term,
            election_ttl: Duration::from_millis(record.election_ttl_ms),
            region_lease: Duration::from_millis(record.region_lease_ms),
            end: if record.resigned { TermEnd::Resigned } else { TermEnd::Unknown },
            settled_below: Term(record.settled_below),
        }),
        Err(error) => {
            tracing::error!(%error, "cannot decode a term record; waiting as if its leader had not resigned");
            None
        }
    }
}

fn put(key: String, value: Vec<u8>, expected_mod_revision: i64) -> Write {
    Write { change: Change::Put { key, value }, expected_mod_revision }
}

fn delete(key: String, stored: &Record) -> Write {
    Write { change: Change::Delete { key }, expected_mod_revision: stored.mod_revision }
}

fn revision(stored: Option<&Record>) -> i64 {
    stored.map_or(0, |stored| stored.mod_revision)
}

#[cfg(test)]
mod tests;
