//! The counter from which the leader allocates region ids.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_core::id::NodeKey;
use metasrv_proto::admin::CounterRecord;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::fenced::{CommitError, Write};
use metasrv_store::store::{Change, Record};

use super::Routes;
use crate::channels::ControlError;

/// Time for which new regions wait for the check of their storage. A check that finds nothing takes two requests.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval at which waiting regions test whether the check has finished.
const CHECK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The stored counter of region ids.
#[derive(Clone, Copy, Debug)]
pub struct RegionIdCounter {
    /// The last allocated region id.
    pub last: u64,
    /// Mod revision of the counter. 0 if it does not exist yet.
    pub revision: i64,
}

impl RegionIdCounter {
    /// Returns the write that raises the stored counter to `last`, unless another write has changed it.
    pub(super) fn raise_to(&self, keys: &Keys, last: u64) -> Write {
        let value = record::encode(&CounterRecord { value: last });
        Write {
            change: Change::Put { key: keys.region_sequence(), value },
            expected_mod_revision: self.revision,
        }
    }
}

impl Routes {
    /// Like [`Routes::last_region_id`], but returns `None` while routes are being changed.
    pub(crate) fn try_last_region_id(&self) -> Option<u64> {
        self.counter.try_lock().ok().map(|sequence| sequence.last)
    }

    /// Returns the last region id that was allocated.
    pub async fn last_region_id(&self) -> u64 {
        self.counter.lock().await.last
    }

    /// Waits until the counter is above every id that the storages and the datanodes are known to have. Call this before
    /// you issue ids for regions on `targets`.
    ///
    /// # Errors
    /// The storage of a target cannot be checked, or the term has ended.
    pub async fn wait_for_unused_ids(&self, targets: &BTreeSet<NodeKey>) -> Result<(), ControlError> {
        let deadline = self.term.now() + CHECK_TIMEOUT;
        loop {
            let foreign = self.recovery.status().rollback.foreign_region_id;
            let last = self.reserve_region_ids(foreign, 0).await?;
            let Some(why) = self.recovery.id_obstacle(last, targets) else { return Ok(()) };
            if !self.term.leadership.leads(self.term.now()) {
                return Err(ControlError::NotLeading);
            }
            if self.term.now() >= deadline {
                return Err(ControlError::Refused(format!("{why}. Fix that, and repeat the command")));
            }
            tokio::time::sleep(CHECK_POLL_INTERVAL).await;
        }
    }

    /// Refreshes the region id counter after an external write changed it or created a region. The counter
    /// never decreases.
    pub(super) fn reconcile_region_counter(&self, sequence: &mut RegionIdCounter, found: &[Option<Record>]) {
        let counter = found.last().and_then(Option::as_ref);
        let revision = counter.map_or(0, |counter| counter.mod_revision);
        let counted = counter.and_then(|counter| record::decode::<CounterRecord>(counter).ok());
        let counted = counted.map_or(0, |counter| counter.value);
        let taken =
            found.iter().flatten().filter_map(|record| self.term.keys().parse_region(&record.key)).max();
        let taken = taken.map_or(0, |region| region.0);
        tracing::error!(
            term = %self.term.number(), counted, taken, "the region id counter was changed in the store by another writer"
        );
        *sequence = RegionIdCounter { last: sequence.last.max(counted).max(taken), revision };
    }

    /// Raises the region id counter to at least `floor`, and reserves `count` ids above it. Returns the id
    /// just before the reserved range.
    pub async fn reserve_region_ids(&self, floor: u64, count: u64) -> Result<u64, CommitError> {
        let mut sequence = self.counter.lock().await;
        let before = sequence.last.max(floor);
        let last = before.saturating_add(count);
        if last > sequence.last {
            let committed = self.term.writer.commit(vec![sequence.raise_to(self.term.keys(), last)]).await;
            if let Err(CommitError::Conflict { found }) = &committed {
                self.reconcile_region_counter(&mut sequence, found);
            }
            *sequence = RegionIdCounter { last, revision: committed? };
        }
        Ok(before)
    }
}
