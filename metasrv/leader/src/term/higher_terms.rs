//! Ends the term early if a datanode has seen a higher one.
//!
//! If a datanode reports a higher term, the store was restored from a backup older than that term. Nodes
//! reject a leader whose term is below the highest they have seen. The leader therefore raises the term
//! counter to the reported term in a fenced write and ends its own term, so that the next leader starts above
//! it. The skipped terms have no records, so the next leader waits for the longest leases that they may have
//! granted (`metasrv_core::older_leases`). Reservations among those terms are deleted with their records,
//! because they do not show which replica led before the restore.
//!
//! Only reports from admitted datanodes count. A term that itself follows such a raise accepts another report
//! only after all leases of earlier terms have expired. Terms form the upper half of ids, and a node that
//! kept reporting higher terms would exhaust them.
//!
//! The restore also rolled back the region id counter by an unknown amount: only the datanodes know the
//! regions created since the backup. The same transaction therefore raises that counter by the restore margin
//! (`metasrv_store::snapshot::floors`). It also stores the proof of the rollback, on which the next leader acts.

use std::sync::atomic::Ordering;

use metasrv_core::id::Term;
use metasrv_proto::admin::{CounterRecord, RecoveryRecord};
use metasrv_store::schema::record;
use metasrv_store::schema::terms::{StoredTerms, TermsError};
use metasrv_store::snapshot::floors::after_rollback;
use metasrv_store::store::fenced::{CommitError, Write};
use metasrv_store::store::{Change, Record, StoreError};

use super::writer::TermWriter;
use crate::channels::RegistrarRequest;

/// Maximum number of attempts to raise the term counter. A candidate that reserves a term also raises it,
/// which causes a conflict.
const MAX_RAISE_ATTEMPTS: usize = 4;

/// Highest term accepted from a datanode. Normal operation never reaches it, and ids have no room for much
/// higher terms (`metasrv_store::snapshot::floors`).
const MAX_REPORTED_TERM: Term = Term(1 << 31);

impl TermWriter {
    /// Ends the term, because the store has returned to another installation whose terms continue above `term`.
    pub fn yield_to(&self, term: Term) {
        self.leadership.stop_granting();
        self.higher_terms.reported.fetch_max(term.0, Ordering::AcqRel);
        self.higher_terms.raised.notify_one();
    }

    /// Handles the highest term that a datanode of this installation has seen. A term above the leader's
    /// raises the term counter and ends this term. Called for each heartbeat, so all other cases are cheap.
    pub fn observe_term(&self, seen: Term) {
        if seen <= self.leadership.term || seen > MAX_REPORTED_TERM {
            return;
        }
        // Ignore the report until the leases of earlier terms have expired. The datanode repeats it with each
        // heartbeat.
        if self.higher_terms.follows_raise
            && !self.leadership.old_leases_remaining(self.clock.now()).is_zero()
        {
            return;
        }
        if self.higher_terms.reported.fetch_max(seen.0, Ordering::AcqRel) >= seen.0 {
            return;
        }
        tracing::warn!(
            term = %self.leadership.term, %seen,
            "a datanode has seen a higher term, so the store was rolled back; stepping down to start a \
             higher term"
        );
        if self.registrar.try_send(RegistrarRequest::RaiseTerm(seen)).is_err() {
            // The registrar's queue is full. Retry when the next heartbeat repeats the report.
            self.higher_terms.reported.store(0, Ordering::Release);
        }
    }

    /// Resolves once the term counter has been raised above this term. The leader must then end its term so
    /// that a higher one can begin.
    pub async fn superseded(&self) {
        self.higher_terms.raised.notified().await;
    }

    pub(crate) async fn raise_counter(&self, seen: Term) -> Result<(), CommitError> {
        let mut attempt = 1;
        let raised = loop {
            match self.try_to_raise_counter(seen).await {
                Err(CommitError::Conflict { .. }) if attempt < MAX_RAISE_ATTEMPTS => attempt += 1,
                result => break result,
            }
        };
        raised.inspect_err(|_| {
            // Reset, so that the datanode's next report triggers a retry.
            self.higher_terms.reported.store(0, Ordering::Release);
        })?;
        self.higher_terms.raised.notify_one();
        Ok(())
    }

    async fn try_to_raise_counter(&self, seen: Term) -> Result<(), CommitError> {
        let stored = StoredTerms::read(self.fenced.reader(), &self.keys).await.map_err(|error| {
            CommitError::Refused(match error {
                TermsError::Read(error) => error,
                error @ (TermsError::Record(_) | TermsError::Restoring) => {
                    StoreError::Corrupt { why: error.to_string() }
                }
            })
        })?;
        let mut writes: Vec<_> = stored.raise_counter(seen).into_iter().collect();
        writes.extend(stored.delete_obsolete_spares(seen));
        writes.extend(stored.delete_obsolete_records(seen));
        writes.extend(self.rollback_writes(seen).await.map_err(CommitError::Refused)?);
        self.commit(writes).await.map(drop)
    }

    /// Returns the writes that store the proof of the rollback, and raise the region id counter above any id that
    /// may have been allocated before.
    async fn rollback_writes(&self, seen: Term) -> Result<[Write; 2], StoreError> {
        let key = self.keys.region_sequence();
        let found = self.fenced.reader().get(&key).await?;
        let decoded = found.as_ref().map(record::decode::<CounterRecord>).transpose();
        let counted = decoded.map_err(|error| StoreError::Corrupt { why: error.to_string() })?;
        let last = counted.map_or(0, |counter| counter.value);
        let stored = self.fenced.reader().get(&self.keys.recovery()).await?;
        let earlier =
            stored.as_ref().map(|stored| record::decode::<RecoveryRecord>(stored).unwrap_or_default());
        let recovery =
            after_rollback(earlier.as_ref(), last, last, &format!("a datanode has seen term {seen}"));
        let counter = CounterRecord { value: recovery.floor_region_id };
        let put = |key, value, found: Option<Record>| Write {
            change: Change::Put { key, value },
            expected_mod_revision: found.map_or(0, |found| found.mod_revision),
        };
        Ok([
            put(key, record::encode(&counter), found),
            put(self.keys.recovery(), record::encode(&recovery), stored),
        ])
    }
}
