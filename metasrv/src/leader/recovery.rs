//! A leader's state of the recovery after a restore: the stored record, and the regions that it holds.
//!
//! `control/recovery.rs` does the work.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use metasrv_core::id::RegionId;
use metasrv_proto::admin::{RecoveryRecord, StoredEvent};

use super::Leader;
use crate::schema::record::{self, Versioned};
use crate::store::fenced::{CommitError, Write};
use crate::store::{Change, StoreError};

/// The results of the last comparison with the storages.
#[derive(Default)]
pub(crate) struct RecoveryStatus {
    /// Regions that wait for an operator, each with the reason.
    pub held: BTreeMap<RegionId, String>,
    /// Why the last comparison did not finish. Empty: it finished.
    pub error: String,
    /// The warnings of the stored record.
    pub warnings: Vec<String>,
}

/// The shared [`RecoveryStatus`] of a term.
#[derive(Default)]
pub(super) struct Recovery(Mutex<RecoveryStatus>);

impl Leader {
    /// Locks the status. Do not access the node table while the guard is held.
    pub(crate) fn recovery(&self) -> MutexGuard<'_, RecoveryStatus> {
        self.recovery.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the record that a restore leaves. An unreadable record counts as an empty one.
    pub(crate) async fn read_recovery(&self) -> Result<Option<Versioned<RecoveryRecord>>, StoreError> {
        let stored = self.writer.fenced.reader().get(&self.writer.keys.recovery()).await?;
        Ok(stored.map(|stored| Versioned {
            value: record::decode(&stored).unwrap_or_default(),
            revision: stored.mod_revision,
        }))
    }

    /// Replaces the record, together with these events.
    pub(crate) async fn write_recovery(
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
