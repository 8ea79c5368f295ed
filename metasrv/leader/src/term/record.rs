//! Keeps the term's stored record: publishes a reserved term, tells whether drops are complete, and provides the record for a resignation.

use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::dropped::must_record_drop;
use metasrv_core::id::Fence;
use metasrv_proto::admin::{CandidateRecord, TermRecord};
use metasrv_store::schema::record;
use metasrv_store::store::Change;
use metasrv_store::store::fenced::{CommitError, Write};

use super::writer::{OwnTermRecord, TermWriter};

/// Maximum number of attempts to begin a term. Each conflict comes from another candidate reserving a term,
/// which each candidate does only once at a time.
pub(crate) const MAX_BEGIN_ATTEMPTS: usize = 8;

/// Maximum time that a resigning leader waits for an in-flight write of its term record.
const RECORD_WRITE_TIMEOUT: Duration = Duration::from_millis(250);

impl TermWriter {
    /// Publishes a term that began while the store was out of space: writes its record and the election key
    /// once there is space again.
    pub(crate) async fn publish_term(&self, candidate: CandidateRecord) {
        if !self.term_revision.lock().await.record.reserved {
            return;
        }
        let mut conflicts = 0;
        while let Err(error) = self.try_to_publish(&candidate).await {
            // A late term reservation by this same candidate may still change the election key.
            conflicts += usize::from(matches!(error, CommitError::Conflict { .. }));
            let repeat = matches!(error, CommitError::Conflict { .. }) && conflicts < MAX_BEGIN_ATTEMPTS;
            if !repeat && !self.leadership.wait_before_retry(&error).await {
                tracing::warn!(term = %self.leadership.term, %error, "failed to publish the term in the election key");
                return;
            }
        }
        tracing::info!(term = %self.leadership.term, "published the term, because the store has space again");
    }

    async fn try_to_publish(&self, candidate: &CandidateRecord) -> Result<(), CommitError> {
        let read =
            self.fenced.reader().get(&self.leadership.fence.key).await.map_err(CommitError::Refused)?;
        let key_revision = read.map_or(0, |key| key.mod_revision);
        let published =
            CandidateRecord { term: self.leadership.term.0, reserved_term: 0, ..candidate.clone() };
        let mut own = self.term_revision.lock().await;
        let record = TermRecord { reserved: false, began_at_ms: wall_clock_ms(), ..own.record.clone() };
        let writes = vec![
            self.term_record_write(&record, own.revision),
            Write {
                change: Change::Update {
                    key: self.leadership.fence.key.clone(),
                    value: record::encode(&published),
                },
                expected_mod_revision: key_revision,
            },
        ];
        let revision = self.commit(writes).await?;
        *own = OwnTermRecord { record, revision };
        Ok(())
    }

    /// Stores that a holder of a dropped keyspace may have a lease. Call this before the routes are deleted.
    pub(crate) async fn record_incomplete_drop(&self) -> Result<(), CommitError> {
        let mut own = self.term_revision.lock().await;
        if must_record_drop(own.record.drops_are_complete) {
            self.record_drops(&mut own, false).await
        } else {
            Ok(())
        }
    }

    /// Stores that no holder of a dropped keyspace has a lease, so that the next leader holds no new keyspace.
    pub(crate) async fn record_complete_drops(&self) -> Result<(), CommitError> {
        let mut own = self.term_revision.lock().await;
        // A resignation compares the revision of the record.
        let is_due = !own.record.drops_are_complete && !self.leadership.is_handing_over();
        if is_due { self.record_drops(&mut own, true).await } else { Ok(()) }
    }

    async fn record_drops(
        &self,
        own: &mut OwnTermRecord,
        drops_are_complete: bool,
    ) -> Result<(), CommitError> {
        let record = TermRecord { drops_are_complete, ..own.record.clone() };
        let revision = self.commit(vec![self.term_record_write(&record, own.revision)]).await?;
        *own = OwnTermRecord { record, revision };
        Ok(())
    }

    /// Returns the fence and the term record that a resignation needs.
    ///
    /// The record is `None` if a write of it takes longer than a handover can wait, because the store is
    /// unresponsive or out of space. The successor then waits as if the leader had not resigned.
    pub async fn resignation_record(&self) -> (Fence, Option<(TermRecord, i64)>) {
        let own = tokio::time::timeout(RECORD_WRITE_TIMEOUT, self.term_revision.lock()).await;
        (self.leadership.fence.clone(), own.ok().map(|own| (own.record.clone(), own.revision)))
    }
}
