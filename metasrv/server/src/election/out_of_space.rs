//! Reserves a term for a standby in advance, so that it can take over even if the store is out of space.
//!
//! A reservation is one transaction, guarded by the standby's election key. It writes the term's record with
//! this replica's timing settings, and a spare key that marks the term as reserved but not yet led. It also
//! adds the term to the election key, for observers of the queue.
//!
//! A reservation grants no authority (`metasrv_core::out_of_space`, `metasrv_leader`): a leader
//! starts by deleting the spare key under its fence. A reservation may therefore fail, be late or be lost at
//! any time. It is checked again whenever the leader changes.

use std::time::Duration;

use metasrv_core::id::Term;
use metasrv_core::out_of_space::Reserve;
use metasrv_leader::{Candidate, term_numbers};
use metasrv_proto::admin::{CandidateRecord, TermRecord};
use metasrv_store::schema::record::{self, RecordError};
use metasrv_store::schema::terms::{StoredTerms, TermsError};
use metasrv_store::store::{Change, Compare, Outcome, StoreError, Txn};
use tokio::sync::watch;

use super::observer::ElectionView;

/// Maximum random delay before a reservation. The store is busy after a change of leader, and reserving is
/// not urgent.
const RESERVE_DELAY: Duration = Duration::from_millis(200);

/// Maximum number of delays to wait for a candidate ahead in the queue to reserve first. Candidates reserve
/// in queue order, because leading a term voids all lower reservations. The wait is bounded because an older
/// version never reserves.
const MAX_QUEUE_WAITS: u32 = 10;

/// Delay before retrying a reservation after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before retrying a reservation while the store is out of space. Retries fail until an operator frees
/// space.
const OUT_OF_SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// This replica's election key under the current leader. Each candidacy needs a reserved term.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Candidacy {
    key: String,
    create_revision: i64,
    leader: Term,
}

/// The result of an attempt to reserve a term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReserveOutcome {
    /// This attempt reserved the term.
    Reserved(Term),
    /// No reservation is needed: the candidate already has a term, or has left the queue.
    NotNeeded,
    /// A candidate ahead in the queue has not reserved a term yet.
    Deferred,
    /// Another replica changed the term records concurrently.
    Conflict,
}

#[derive(Debug, thiserror::Error)]
enum ReserveError {
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error("{0}")]
    Record(#[from] RecordError),
    #[error("a snapshot restore is in progress")]
    Restoring,
}

impl From<TermsError> for ReserveError {
    fn from(error: TermsError) -> ReserveError {
        match error {
            TermsError::Read(error) => ReserveError::Store(error),
            TermsError::Record(error) => ReserveError::Record(error),
            TermsError::Restoring => ReserveError::Restoring,
        }
    }
}

/// Keeps a term reserved while this replica is a standby. Runs until shutdown.
pub async fn keep_term_reserved(candidate: Candidate, mut view: watch::Receiver<ElectionView>) {
    let mut kept: Option<Candidacy> = None;
    let mut patience = MAX_QUEUE_WAITS;
    loop {
        let wanted =
            view.wait_for(|view| current_candidacy(view).is_some_and(|now| kept.as_ref() != Some(&now)));
        let found = match wanted.await {
            Ok(view) => current_candidacy(&view),
            // The view's sender is dropped only at shutdown.
            Err(_) => return,
        };
        let Some(standing) = found else { continue };
        tokio::time::sleep(RESERVE_DELAY.mul_f64(rand::random_range(0.5..1.0))).await;
        let pause = match reserve(&candidate, &standing, patience).await {
            Ok(ReserveOutcome::Conflict) => continue,
            Ok(ReserveOutcome::Deferred) => {
                patience = patience.saturating_sub(1);
                continue;
            }
            Ok(ReserveOutcome::Reserved(term)) => {
                candidate.metrics.store_out_of_space.set(0);
                tracing::info!(%term, leader = %standing.leader, "reserved a term, for a takeover while the store is out of space");
                Duration::ZERO
            }
            Ok(ReserveOutcome::NotNeeded) => Duration::ZERO,
            Err(ReserveError::Store(StoreError::OutOfSpace)) => {
                candidate.metrics.store_out_of_space.set(1);
                tracing::warn!("cannot reserve a term: the store is out of space");
                OUT_OF_SPACE_RETRY_INTERVAL
            }
            Err(error) => {
                tracing::debug!(%error, "cannot reserve a term; retrying");
                RETRY_INTERVAL
            }
        };
        patience = MAX_QUEUE_WAITS;
        if pause.is_zero() {
            kept = Some(standing);
        } else {
            tokio::time::sleep(pause.mul_f64(rand::random_range(1.0..1.5))).await;
        }
    }
}

/// Returns this replica's candidacy if it is queued behind a leader. The first candidate in the queue
/// reserves nothing.
fn current_candidacy(view: &ElectionView) -> Option<Candidacy> {
    let (leader, own) = (view.leader.as_ref()?, view.own.as_ref().filter(|own| own.index > 0)?);
    Some(Candidacy { key: own.key.clone(), create_revision: own.create_revision, leader: leader.term })
}

async fn reserve(
    candidate: &Candidate,
    standing: &Candidacy,
    patience: u32,
) -> Result<ReserveOutcome, ReserveError> {
    let Candidate { store, keys, .. } = candidate;
    let found = store.get(&standing.key).await?;
    let Some(own_key) = found.filter(|key| key.create_revision == standing.create_revision) else {
        return Ok(ReserveOutcome::NotNeeded);
    };
    let own: CandidateRecord = record::decode(&own_key)?;
    // Skip if the key belongs to another process at this address, or if this replica now leads.
    if own.started_at_ms != candidate.record.started_at_ms || own.term > 0 {
        return Ok(ReserveOutcome::NotNeeded);
    }
    let stored = StoredTerms::read(store.as_ref(), keys).await?;
    let mut queue = store.list(&format!("{}/", keys.election())).await?.records;
    queue.sort_unstable_by_key(|key| key.create_revision);
    let queue: Vec<String> = queue.into_iter().map(|key| key.key).collect();
    // Skip the first candidate: it leads and needs no reservation.
    let ahead: Vec<String> = queue.iter().take_while(|key| **key != standing.key).skip(1).cloned().collect();
    if stored.lasting_spare_of(&standing.key, &ahead).is_some() {
        return Ok(ReserveOutcome::NotNeeded);
    }
    if patience > 0 && ahead.iter().any(|key| stored.spare_of(key).is_none()) {
        return Ok(ReserveOutcome::Deferred);
    }
    let (term, owner) = match stored.reserve(|owner| queue.iter().any(|key| key == owner)) {
        Reserve::New(term) => (term, String::new()),
        Reserve::Orphan(term) if stored.spare_of(&standing.key).is_some_and(|own| own > term) => {
            // Many spare terms exist already. Keep this candidate's higher reservation, which may stay
            // usable.
            return Ok(ReserveOutcome::NotNeeded);
        }
        Reserve::Orphan(term) => (term, stored.owner_of(term)),
    };
    let record = TermRecord { reserved: true, ..term_numbers(candidate, term) };
    let published = CandidateRecord { reserved_term: term.0, ..own };
    let writes = [stored.put_record(term, &record), stored.put_spare(term, &standing.key)];
    let mut compares = vec![
        Compare::CreateRevision { key: standing.key.clone(), revision: standing.create_revision },
        Compare::ModRevision { key: standing.key.clone(), revision: own_key.mod_revision },
        Compare::ModRevision { key: keys.term_current(), revision: stored.counter_revision() },
    ];
    if !owner.is_empty() {
        // Take over a spare term only if its owner has left the queue, and so can never lead it.
        compares.push(Compare::CreateRevision { key: owner, revision: 0 });
    }
    let mut changes = vec![Change::Update { key: standing.key.clone(), value: record::encode(&published) }];
    changes.extend(stored.raise_counter(term).map(|write| write.change));
    for write in writes {
        let key = write.change.key().to_owned();
        compares.push(Compare::ModRevision { key, revision: write.expected_mod_revision });
        changes.push(write.change);
    }
    match store.commit(Txn { compares, changes }).await? {
        Outcome::Done { .. } => Ok(ReserveOutcome::Reserved(term)),
        Outcome::Refused { .. } => Ok(ReserveOutcome::Conflict),
    }
}

#[cfg(test)]
mod tests;
