//! The leader's access to the state of a recovery after a restore: the stored recovery record, and the
//! regions that are on hold.
//!
//! The recovery itself runs in `monitors/recovery.rs`.

use std::sync::atomic::Ordering;

use metasrv_core::id::Term;
use metasrv_proto::admin::{RecoveryRecord, StoredEvent};
use metasrv_store::schema::record::{self, Versioned};
use metasrv_store::store::fenced::{CommitError, Write};
use metasrv_store::store::{Change, StoreError};
use parking_lot::MutexGuard;

use super::leader::Leader;
use super::recovery_status::RecoveryStatus;

impl Leader {
    /// Locks the recovery status. Do not access the node table while the guard is held.
    pub fn recovery(&self) -> MutexGuard<'_, RecoveryStatus> {
        self.recovery.0.lock()
    }

    /// Reads the record that a restore leaves. An unreadable record counts as an empty one.
    pub async fn read_recovery(&self) -> Result<Option<Versioned<RecoveryRecord>>, StoreError> {
        let stored = self.writer.fenced.reader().get(&self.writer.keys.recovery()).await?;
        Ok(stored.map(|stored| Versioned {
            value: record::decode(&stored).unwrap_or_default(),
            revision: stored.mod_revision,
        }))
    }

    /// Replaces the recovery record, and writes `events` in the same transaction.
    pub async fn write_recovery(
        &self,
        known: &mut Versioned<RecoveryRecord>,
        value: RecoveryRecord,
        events: Vec<StoredEvent>,
    ) -> Result<(), CommitError> {
        let change = Change::Put { key: self.writer.keys.recovery(), value: record::encode(&value) };
        let mut writes = vec![Write { change, expected_mod_revision: known.revision }];
        writes.extend(self.writer.timeline_entry(events));
        *known = Versioned { revision: self.writer.commit(writes).await?, value };
        let mut status = self.recovery();
        status.warnings.clone_from(&known.value.warnings);
        status.is_complete = false;
        Ok(())
    }

    /// Returns the id up to which a region without a route was certainly dropped or merged.
    pub fn complete_region_id(&self) -> u64 {
        let last = self.writer.metadata.try_lock().map_or(0, |sequence| sequence.last);
        if self.recovery().is_complete { last } else { 0 }
    }

    /// Returns the last region id that was allocated.
    pub async fn last_region_id(&self) -> u64 {
        self.writer.metadata.lock().await.last
    }

    /// Ends the term, because the store has returned to another installation whose terms continue above `term`.
    pub fn yield_to(&self, term: Term) {
        self.leadership.stop_granting();
        self.writer.higher_terms.reported.fetch_max(term.0, Ordering::AcqRel);
        self.writer.higher_terms.raised.notify_one();
    }
}
