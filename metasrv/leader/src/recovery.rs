//! The leader's access to the state of a recovery after a restore: the stored recovery record, and the
//! regions that are on hold.
//!
//! The recovery itself runs in `monitors/recovery.rs`.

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
        self.recovery().warnings.clone_from(&known.value.warnings);
        Ok(())
    }
}
