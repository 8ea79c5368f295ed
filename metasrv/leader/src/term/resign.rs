//! Resigns leadership with one fenced transaction that deletes the election key and records the end of the
//! term.
//!
//! If the successor is known, the same transaction begins its term. A resigning leader prepares this while it
//! still leads, and a standby prepares it before deposing a leader (`metasrv_server::election::standby`).
//! `metasrv_core::handover` chooses the successor and explains why that is safe.
//!
//! The transaction then also writes the term into the successor's election key, puts the term record and the
//! term counter, and deletes term reservations. Each write compares the revision that was read. If any has
//! changed, the leader resigns without a successor.

use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::handover::{self, CandidateInfo, NoSuccessorReason, QueueEntry};
use metasrv_core::id::{Fence, Term};
use metasrv_proto::admin::{CandidateRecord, TermRecord};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::{self, RecordError};
use metasrv_store::schema::terms::{StoredTerms, TermsError};
use metasrv_store::store::fenced::Write;
use metasrv_store::store::{Change, Compare, Outcome, Record, Store, StoreError, Txn};
use prost::Message as _;

/// The outcome of a resignation.
#[derive(Debug)]
pub enum Resignation {
    /// The election key was deleted. Successors know that no lease was granted afterwards.
    Done,
    /// The election key was deleted, and the successor's term began in the same transaction.
    HandedOver,
    /// The fence was already gone, so another replica may be leading. This happens to a leader that resumes
    /// too late after a pause.
    FenceGone,
    /// A compared record had changed, and nothing was written. The election key still has to be released.
    Conflict,
    /// The outcome is unknown. Revoking the election lease ends the leadership either way.
    Unknown(StoreError),
}

/// Resigns leadership, and begins the successor's term if `next` is given.
///
/// The leader must have stopped granting leases. A former leader can call this safely at any time, because
/// the store checks the fence. If the store reports that the election queue or the terms have changed since
/// `next` was prepared, the resignation is retried without a successor.
///
/// Without `own`, the term is not recorded as resigned. This is how a standby deposes a leader.
pub async fn resign(
    store: &dyn Store,
    keys: &Keys,
    fence: &Fence,
    own: Option<(TermRecord, i64)>,
    next: Option<&NextTerm>,
) -> Resignation {
    if let Some(next) = next {
        match hand_over(store, keys, fence, own.clone(), next).await {
            Resignation::Conflict => {}
            other => return other,
        }
        tracing::info!(
            next = next.name,
            "the election queue or the terms changed during the handover; the successor will start its \
             own term"
        );
    }
    commit(store, fence, resignation_txn(keys, fence, own)).await
}

/// Atomically resigns and begins the successor's term. Returns [`Resignation::Conflict`] and changes nothing
/// if the election queue or the terms have changed.
pub async fn hand_over(
    store: &dyn Store,
    keys: &Keys,
    fence: &Fence,
    own: Option<(TermRecord, i64)>,
    next: &NextTerm,
) -> Resignation {
    let mut txn = resignation_txn(keys, fence, own);
    next.add_to(&mut txn);
    match commit(store, fence, txn).await {
        Resignation::Done => Resignation::HandedOver,
        other => other,
    }
}

fn resignation_txn(keys: &Keys, fence: &Fence, own: Option<(TermRecord, i64)>) -> Txn {
    let mut txn = Txn {
        compares: vec![Compare::CreateRevision { key: fence.key.clone(), revision: fence.create_revision }],
        changes: vec![Change::Delete { key: fence.key.clone() }],
    };
    if let Some((record, revision)) = own {
        let key = keys.term_record(Term(record.term));
        txn.compares.push(Compare::ModRevision { key: key.clone(), revision });
        txn.changes
            .push(Change::Put { key, value: record::encode(&TermRecord { resigned: true, ..record }) });
    }
    txn
}

pub(crate) async fn commit(store: &dyn Store, fence: &Fence, txn: Txn) -> Resignation {
    match store.commit(txn).await {
        Ok(Outcome::Done { .. }) => Resignation::Done,
        Ok(Outcome::Refused { found, .. }) => {
            let held = found
                .first()
                .and_then(Option::as_ref)
                .is_some_and(|key| key.create_revision == fence.create_revision);
            if held { Resignation::Conflict } else { Resignation::FenceGone }
        }
        Err(error) => Resignation::Unknown(error),
    }
}

/// The prepared writes that begin a successor's term in the transaction that ends the current one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NextTerm {
    /// Fence of the leader whose term ends, as read from the election queue.
    pub ends: Fence,
    /// Name of the successor replica.
    pub name: String,
    /// The successor's term.
    pub term: Term,
    fence: Fence,
    term_record: TermRecord,
    /// The write of the new term record. Its value is rebuilt at commit time, when the start time is known.
    record: Write,
    writes: Vec<Write>,
}

/// The reason why a successor's term could not be prepared.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SuccessionError {
    /// No candidate is eligible to be handed a term.
    #[error("{0}")]
    NoSuccessor(NoSuccessorReason),
    /// The store could not be read.
    #[error(transparent)]
    Read(#[from] StoreError),
    /// A term record or candidate record could not be decoded.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// A restore of the store is in progress, so no term may begin.
    #[error("a snapshot restore is in progress")]
    Restoring,
}

impl From<TermsError> for SuccessionError {
    fn from(error: TermsError) -> SuccessionError {
        match error {
            TermsError::Read(error) => SuccessionError::Read(error),
            TermsError::Record(error) => SuccessionError::Record(error),
            TermsError::Restoring => SuccessionError::Restoring,
        }
    }
}

impl NextTerm {
    /// Reads the election queue and the terms, and prepares the next term for the candidate behind the
    /// election key `leader`.
    ///
    /// # Errors
    /// [`SuccessionError`]. The leadership then ends without a handover, and the next winner begins its own
    /// term.
    pub async fn prepare(store: &dyn Store, keys: &Keys, leader: &str) -> Result<NextTerm, SuccessionError> {
        let prefix = format!("{}/", keys.election());
        let (queue, stored) = tokio::join!(store.list(&prefix), StoredTerms::read(store, keys));
        let (queue, stored) = (queue?.records, stored?);
        let standings: Vec<QueueEntry> = queue.iter().map(parse_queue_entry).collect();
        let ends = standings.iter().find(|standing| standing.fence.key == leader);
        let ends = ends.ok_or(SuccessionError::NoSuccessor(NoSuccessorReason::NotFirst))?.fence.clone();
        let (next, _) = handover::successor(&ends, &standings).map_err(SuccessionError::NoSuccessor)?;
        let key = queue.iter().find(|key| key.key == next.fence.key);
        let key = key.ok_or(SuccessionError::NoSuccessor(NoSuccessorReason::Unreadable))?;
        let candidate: CandidateRecord = record::decode(key)?;
        let term = stored.last().next();
        let begun = TermRecord {
            term: term.0,
            election_ttl_ms: candidate.election_ttl_ms,
            region_lease_ms: candidate.region_lease_ms,
            name: candidate.name.clone(),
            addr: candidate.addr,
            ..TermRecord::default()
        };
        let published = Change::Update { key: key.key.clone(), value: with_term(&key.value, term) };
        let record = stored.put_record(term, &begun);
        let mut writes = vec![Write { change: published, expected_mod_revision: key.mod_revision }];
        writes.extend(stored.raise_counter(term));
        writes.extend(stored.delete_obsolete_spares(term));
        Ok(NextTerm {
            ends,
            name: candidate.name,
            term,
            fence: next.fence.clone(),
            term_record: begun,
            record,
            writes,
        })
    }

    /// Adds the writes that begin the successor's term to the transaction that ends the current one.
    pub fn add_to(&self, txn: &mut Txn) {
        let Fence { key, create_revision } = self.fence.clone();
        txn.compares.push(Compare::CreateRevision { key, revision: create_revision });
        let begun = TermRecord { began_at_ms: wall_clock_ms(), ..self.term_record.clone() };
        let key = self.record.change.key().to_owned();
        let record =
            Write { change: Change::Put { key, value: record::encode(&begun) }, ..self.record.clone() };
        for Write { change, expected_mod_revision } in self.writes.iter().cloned().chain([record]) {
            let key = change.key().to_owned();
            txn.compares.push(Compare::ModRevision { key, revision: expected_mod_revision });
            txn.changes.push(change);
        }
    }
}

fn parse_queue_entry(stored: &Record) -> QueueEntry {
    let says = record::decode::<CandidateRecord>(stored).ok().map(|candidate| CandidateInfo {
        term: Term(candidate.term),
        election_ttl: Duration::from_millis(candidate.election_ttl_ms),
        region_lease: Duration::from_millis(candidate.region_lease_ms),
    });
    QueueEntry { fence: Fence { key: stored.key.clone(), create_revision: stored.create_revision }, says }
}

/// Sets the term in an encoded candidate record, and preserves unknown fields that a newer version may have
/// written. This relies on protobuf merging concatenated messages.
fn with_term(record: &[u8], term: Term) -> Vec<u8> {
    let mut value = record.to_vec();
    value.extend(CandidateRecord { term: term.0, ..CandidateRecord::default() }.encode_to_vec());
    value
}

#[cfg(test)]
mod tests;
