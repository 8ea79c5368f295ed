//! Determines when all leases granted in earlier terms have expired.
//!
//! A new leader computes its wait from the records of earlier terms. After the wait, it marks those terms as
//! settled in its own record, so that no successor waits for them again. It then deletes their records in
//! small batches, which leaves only its own record and those of later terms.
//!
//! Many records can still accumulate if leaders change before any finishes its wait, or if an older version
//! kept them all. A leader then starts with the newest records ([`metasrv_store::schema::terms`]) and reads
//! the rest in the background. No region changes its owner until all are read.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::id::Term;
use metasrv_core::older_leases::{TermEnd, TermNumbers, takeover_wait};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::TermRecord;
use metasrv_store::schema::terms;
use metasrv_store::store::fenced::{CommitError, Write};
use metasrv_store::store::{Change, ListPosition, StoreError, for_each_record};

use super::writer::{OwnTermRecord, TermWriter};

/// Number of term records read from the store per page.
const PAGE_SIZE: usize = 2_000;

/// Delay between transactions that delete term records. Limits the rate to 50 transactions of 126 deletions
/// per second.
const DELETE_INTERVAL: Duration = Duration::from_millis(20);

impl TermWriter {
    /// Deletes the records of all earlier terms. Call only after this term is settled: successors read no
    /// records below the last settled term.
    async fn delete_older_records(&self) -> Result<(), CommitError> {
        let (prefix, own) = (self.keys.term_records(), self.keys.term_record(self.leadership.term));
        let mut last = None::<String>;
        loop {
            let place = last.as_deref().map_or(ListPosition::First, ListPosition::After);
            let found = self.fenced.reader().list_part(&prefix, place, PAGE_SIZE).await;
            let mut older = found.map_err(CommitError::Refused)?;
            older.retain(|record| record.key < own);
            let Some(highest) = older.last().map(|record| record.key.clone()) else { return Ok(()) };
            for some in older.chunks(self.fenced.max_changes()) {
                let writes = some.iter().map(|record| Write {
                    change: Change::Delete { key: record.key.clone() },
                    expected_mod_revision: record.mod_revision,
                });
                self.commit(writes.collect()).await?;
                tokio::time::sleep(DELETE_INTERVAL).await;
            }
            last = Some(highest);
        }
    }

    /// Waits until all leases of earlier terms have expired. Returns `false` if the term ends first, or if their
    /// records cannot be read.
    pub(crate) async fn wait_for_old_leases(&self, read_back: BootTime) -> bool {
        while self.leadership.old_leases_expired_at() == BootTime::MAX {
            match self.compute_takeover_wait().await {
                Ok(wait) => {
                    tracing::info!(term = %self.leadership.term, ?wait, "read the records of all earlier terms");
                    self.leadership.old_leases_expired_at.set(read_back + wait);
                }
                Err(error) => {
                    if !self.leadership.wait_before_retry(&CommitError::Refused(error)).await {
                        return false;
                    }
                }
            }
        }
        loop {
            let left = self.leadership.old_leases_remaining(self.clock.now());
            if left.is_zero() {
                return true;
            }
            tokio::select! {
                biased;
                () = self.leadership.ended() => return false,
                () = tokio::time::sleep(left) => {}
            }
        }
    }

    /// Stores that the leases of earlier terms have expired, so that successors need not wait for them again. Then
    /// deletes the records of those terms.
    pub(crate) async fn settle_earlier_terms(&self) {
        while let Err(error) = self.try_to_settle().await {
            if !self.leadership.wait_before_retry(&error).await {
                tracing::warn!(term = %self.leadership.term, %error, "failed to record that the leases of earlier terms have expired");
                return;
            }
        }
        tracing::info!(term = %self.leadership.term, "settled: all leases of earlier terms have expired");
        while let Err(error) = self.delete_older_records().await {
            if !self.leadership.wait_before_retry(&error).await {
                tracing::warn!(term = %self.leadership.term, %error, "failed to delete the records of earlier terms; the next leader will retry");
                return;
            }
        }
    }

    /// Computes this term's wait from all stored term records. Terms with the same lease durations and the
    /// same kind of ending are merged into the latest of them, so memory does not grow with their number.
    async fn compute_takeover_wait(&self) -> Result<Duration, StoreError> {
        let last = Term(self.leadership.term.0.saturating_sub(1));
        let mut alike: BTreeMap<(Duration, Duration, bool), TermNumbers> = BTreeMap::new();
        for_each_record(self.fenced.reader(), &self.keys.term_records(), PAGE_SIZE, |stored| {
            let term = self.keys.parse_term_record(&stored.key).filter(|term| *term <= last);
            let Some(numbers) = term.and_then(|term| terms::decode_term_numbers(term, stored)) else {
                return;
            };
            let kind = (numbers.election_ttl, numbers.region_lease, numbers.end == TermEnd::Resigned);
            let known = alike.entry(kind).or_insert(numbers);
            known.term = known.term.max(numbers.term);
            known.settled_below = known.settled_below.max(numbers.settled_below);
        })
        .await?;
        Ok(takeover_wait(&alike.into_values().collect::<Vec<_>>(), last, &self.leadership.timing))
    }

    async fn try_to_settle(&self) -> Result<(), CommitError> {
        let mut own = self.term_revision.lock().await;
        // The records that are deleted next may be the only other sign of the hold.
        let unrecorded_wait_ms = self.leadership.hold().recorded_wait_ms(self.clock.now());
        let record =
            TermRecord { settled_below: self.leadership.term.0, unrecorded_wait_ms, ..own.record.clone() };
        let revision = self.commit(vec![self.term_record_write(&record, own.revision)]).await?;
        *own = OwnTermRecord { record, revision };
        Ok(())
    }
}
