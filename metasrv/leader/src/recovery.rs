//! The state of a recovery after a restore or a rollback: the stored recovery record, and the
//! regions that are on hold.
//!
//! The recovery itself runs in `metasrv/control/src/monitors/recovery.rs`.

mod id_checks;
mod rollbacks;
mod storage_changes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::id::RegionId;
use metasrv_proto::admin::{RecoveryRecord, StoredEvent};
use metasrv_store::schema::record::{self, Versioned};
use metasrv_store::store::fenced::{CommitError, Write};
use metasrv_store::store::{Change, StoreError};
use parking_lot::{Mutex, MutexGuard};

use crate::nodes::{Node, NodeTable};
use crate::term::TermHandles;

pub use id_checks::IdCheck;
pub use rollbacks::RollbackEvidence;

/// The result of the last comparison of the restored routes with the datanodes' storage.
#[derive(Default)]
pub struct RecoveryStatus {
    /// Regions that wait for an operator, each with the reason.
    pub held: BTreeMap<RegionId, String>,
    /// The reason why the last comparison did not finish. Empty if it finished.
    pub error: String,
    /// The warnings in the stored recovery record.
    pub warnings: Vec<String>,
    /// Description of the pending step of a recovery. `None` if no recovery is in progress.
    pub pending: Option<String>,
    /// The storages that may have regions which a rollback has lost, and whose writers are not fenced yet.
    pub unfenced: BTreeSet<Arc<str>>,
    /// Whether the store is known never to have been restored or recovered.
    pub is_complete: bool,
    /// Regions whose storage lacks the state that they have served, each with the datanode's error.
    pub behind: BTreeMap<RegionId, String>,
    /// Whether the recovery has new work, so that its next round must start now.
    pub is_round_wanted: bool,
    /// The signs that the store was rolled back.
    pub rollback: RollbackEvidence,
    /// The checks of storages for unknown region ids, by storage id.
    pub id_checks: BTreeMap<Arc<str>, IdCheck>,
    /// Whether a new region waits for a check that has not begun.
    pub is_check_wanted: bool,
}

/// The recovery record, and the status of the recovery in this term.
pub struct Recovery {
    status: Mutex<RecoveryStatus>,
    inherited_region_id: u64,
    term: TermHandles,
    nodes: Arc<NodeTable>,
}

impl Recovery {
    pub(crate) fn new(term: &TermHandles, nodes: &Arc<NodeTable>, inherited_region_id: u64) -> Recovery {
        Recovery {
            status: Mutex::default(),
            inherited_region_id,
            term: term.clone(),
            nodes: Arc::clone(nodes),
        }
    }

    /// Locks the recovery status. Do not access the node table while the guard is held.
    pub fn status(&self) -> MutexGuard<'_, RecoveryStatus> {
        self.status.lock()
    }

    readers! {
        /// The last region id that the store had issued when this term began.
        inherited_region_id: u64,
    }

    /// Returns whether a region of this node waits for an operator. The node must close it: a copy from before the restore
    /// serves reads without a lease, and on a storage that fences also writes.
    pub(crate) fn is_held(&self, node: &Node, region: RegionId) -> bool {
        node.regions.get(&region).is_some_and(|route| route.awaits_recovery())
            && self.status().held.contains_key(&region)
    }

    /// Returns whether the node's storage may have writers of regions that a rollback has lost. An open does not fence those,
    /// although they can belong to a keyspace of the same name. Starts the check of the storage if it is missing.
    pub(crate) fn may_have_lost_writers(&self, node: &Node) -> bool {
        if !node.process.abilities().lists_stored_regions {
            return false;
        }
        let (mut status, storage) = (self.status(), node.storage.id());
        let Some(check) = status.id_checks.get(storage) else {
            status.is_check_wanted = true;
            self.term.control.wake();
            return true;
        };
        let is_checking = !check.is_done && check.error.is_empty();
        is_checking || status.rollback.proof.is_some() || status.unfenced.contains(storage)
    }

    /// Reads the record that a restore leaves. An unreadable record counts as an empty one.
    pub async fn read_recovery(&self) -> Result<Option<Versioned<RecoveryRecord>>, StoreError> {
        let stored = self.term.writer.reader().get(&self.term.keys().recovery()).await?;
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
        let change = Change::Put { key: self.term.keys().recovery(), value: record::encode(&value) };
        let mut writes = vec![Write { change, expected_mod_revision: known.revision }];
        writes.extend(self.term.writer.timeline_entry(events));
        *known = Versioned { revision: self.term.writer.commit(writes).await?, value };
        let mut status = self.status();
        status.warnings.clone_from(&known.value.warnings);
        status.is_complete = false;
        Ok(())
    }
}
