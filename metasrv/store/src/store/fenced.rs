//! The leader's only write path to the store.
//!
//! Every transaction compares the leader's fence (the create revision of its election key), and the mod
//! revision of each record that it changes.
//!
//! The revision compares make it safe to resend a transaction whose response was lost. If the first attempt
//! was applied, the retry finds the values that it meant to write. Otherwise the retry is applied, and a
//! first attempt that is still in flight fails its compares. Either way the outcome is certain
//! (`UnknownIsSettled`).
//!
//! A backup of etcd has the election key too, so the fence alone would let a leader write to a store that was rolled back
//! under it. Each transaction therefore also checks that the store has the leader's [last change](metasrv_core::stamp).

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use metasrv_core::backoff::Backoff;
use metasrv_core::guard::{Rule, carried};
use metasrv_core::id::Fence;
use metasrv_core::lease::LeadershipLease;
use metasrv_core::time::{BootTime, Clock};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Change, Compare, MAX_CHANGES, Outcome, Record, Store, StoreError, Txn};

/// Maximum number of writes in one commit. The record of the last change takes one change and one compare.
pub const MAX_WRITES: usize = MAX_CHANGES - 1;
/// Backoff between attempts of a write, so that writers do not flood an unresponsive store.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));

/// Time after which a write that could not be sent fails. On etcd, the leader has lost its lease by then, and
/// reports that instead. In embedded mode the lease never expires, so this timeout ends writes whose callers
/// have given up.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Lower bound of [`FencedStore::max_changes`]. The smallest batch of any writer fits.
const MIN_CHANGES: usize = 3;

/// Time for which batches stay smaller after the store has refused one. Its limits may have been raised by then.
const SMALL_BATCH_TIME: Duration = Duration::from_secs(600);

/// A change that applies only if its record is still at the expected revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    /// The put, update or delete to apply.
    pub change: Change,
    /// Mod revision that the record must have, or 0 if it must be absent.
    pub expected_mod_revision: i64,
}

/// Error from a leader's fenced write.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommitError {
    /// Leadership has ended, and nothing was changed: the election key is gone, or the write was never sent.
    #[error("this replica no longer leads; nothing was written")]
    TermOver,
    /// Leadership ended before the outcome of the write was known.
    #[error("leadership ended during the write, so its outcome is unknown")]
    LeadershipEnded,
    /// Another writer changed one of the records. Nothing was written.
    #[error("another writer changed a record")]
    Conflict {
        /// The current record under each write's key, in the order of the writes.
        found: Vec<Option<Record>>,
    },
    /// The store rejected the write or was unreachable. Nothing was changed.
    #[error("{0}")]
    Refused(StoreError),
}

/// A store handle whose writes succeed only while the leader's election key exists.
#[derive(Clone)]
pub struct FencedStore {
    store: Arc<dyn Store>,
    fence: Fence,
    lease: Arc<LeadershipLease>,
    clock: Arc<dyn Clock>,
    /// Notified when a write fails because the election key is gone.
    lost: Arc<Notify>,
    /// The lowered limit of changes in a transaction, and the time until which it applies.
    lowered: Arc<Mutex<(usize, BootTime)>>,
    last_change: Option<Arc<LastChange>>,
}

/// The record that each change of a term writes, and the revision at which the term last wrote it.
struct LastChange {
    key: String,
    value: Vec<u8>,
    revision: AtomicI64,
}

impl FencedStore {
    /// Creates a handle that can write as long as `lease` is valid and `fence` matches the store.
    pub fn new(
        store: Arc<dyn Store>,
        fence: Fence,
        lease: Arc<LeadershipLease>,
        clock: Arc<dyn Clock>,
    ) -> FencedStore {
        let (lost, lowered) = (Arc::new(Notify::new()), Arc::default());
        FencedStore { store, fence, lease, clock, lost, lowered, last_change: None }
    }

    /// Returns a handle whose [changes](FencedStore::commit_change) also put `value` under `key`.
    #[must_use]
    pub fn with_last_change(self, key: String, value: Vec<u8>) -> FencedStore {
        let last_change = Some(Arc::new(LastChange { key, value, revision: AtomicI64::new(0) }));
        FencedStore { last_change, ..self }
    }

    /// Returns the revision of the last change, or 0 if there was none.
    pub fn last_change(&self) -> i64 {
        self.last_change.as_ref().map_or(0, |last| last.revision.load(Ordering::Acquire))
    }

    /// Returns the number of changes that a batch may have. Each transaction that the store refuses as too large
    /// lowers it to half of that transaction.
    pub fn max_changes(&self) -> usize {
        let (limit, until) = *self.lowered.lock();
        if self.clock.now() < until { limit } else { MAX_WRITES }
    }

    /// Returns the underlying store, for reads.
    pub fn reader(&self) -> &dyn Store {
        self.store.as_ref()
    }

    /// Completes once a write has failed because the election key is gone. Wakes only one waiter.
    pub async fn lost(&self) {
        self.lost.notified().await;
    }

    /// Commits all writes or none, and returns the new mod revision of the records. Retries after a lost
    /// response until the outcome is known or leadership ends.
    ///
    /// # Errors
    /// [`CommitError`]. Only [`CommitError::LeadershipEnded`] leaves the outcome unknown.
    pub async fn commit(&self, writes: Vec<Write>) -> Result<i64, CommitError> {
        self.commit_with(&writes, None).await
    }

    /// Like [`FencedStore::commit`], for writes whose loss in a rollback must be noticed.
    ///
    /// # Errors
    /// Same as [`FencedStore::commit`].
    pub async fn commit_change(&self, writes: Vec<Write>) -> Result<i64, CommitError> {
        let last = self.last_change.as_deref();
        let revision = match self.commit_with(&writes, last).await {
            // Without the record, a transaction of only deletes succeeds in a store that is out of space.
            Err(CommitError::Refused(StoreError::OutOfSpace))
                if writes.iter().all(|write| matches!(write.change, Change::Delete { .. })) =>
            {
                return self.commit_with(&writes, None).await;
            }
            result => result?,
        };
        if let Some(last) = last {
            last.revision.fetch_max(revision, Ordering::AcqRel);
        }
        Ok(revision)
    }

    async fn commit_with(&self, writes: &[Write], last: Option<&LastChange>) -> Result<i64, CommitError> {
        if writes.is_empty() {
            return Ok(0);
        }
        let mut pause = BACKOFF.delay(0);
        let (mut unanswered, began) = (false, self.clock.now());
        loop {
            if !self.lease.holds(self.clock.now()) {
                return Err(if unanswered { CommitError::LeadershipEnded } else { CommitError::TermOver });
            }
            #[cfg(feature = "failpoints")]
            metasrv_base::faults::hold_write_here(writes.first().map(|write| write.change.key())).await;
            let (mut txn, kept) = (self.transaction(writes), self.compare_last_change());
            txn.compares.extend(kept.clone());
            txn.changes.extend(last.map(|it| Change::Put { key: it.key.clone(), value: it.value.clone() }));
            match self.store.commit(txn).await {
                Ok(Outcome::Done { revision }) => return Ok(revision),
                Ok(Outcome::Refused { mut found, .. }) => {
                    if kept.is_some_and(|kept| !kept.holds(found.pop().flatten().as_ref())) {
                        tracing::error!("the store has lost this leader's last change; stepping down");
                        self.lease.end();
                        self.lost.notify_one();
                        return Err(if unanswered {
                            CommitError::LeadershipEnded
                        } else {
                            CommitError::TermOver
                        });
                    }
                    return self.resolve_failed_compare(writes, found, unanswered);
                }
                Err(StoreError::Unknown { why, .. }) if carried(Rule::UnknownIsSettled, true, || false) => {
                    unanswered = true;
                    tracing::warn!(why, "a fenced write got no response; resending it to learn its outcome");
                }
                Err(
                    StoreError::Unavailable { why, .. }
                    | StoreError::TimedOut { why, .. }
                    | StoreError::Locked { why, .. },
                ) if unanswered || self.clock.now().since(began) < SEND_TIMEOUT => {
                    tracing::debug!(why, "failed to send a fenced write; retrying")
                }
                // An earlier attempt may still be applied, so retry until the fence or the records show the
                // outcome.
                Err(error) if unanswered && error.is_retryable() => {}
                Err(error @ StoreError::TooLarge { .. }) if writes.len() > MIN_CHANGES => {
                    let limit = self.max_changes().min(writes.len() / 2).max(MIN_CHANGES);
                    *self.lowered.lock() = (limit, self.clock.now() + SMALL_BATCH_TIME);
                    return Err(CommitError::Refused(error));
                }
                Err(error) => return Err(CommitError::Refused(error)),
            }
            let jitter = pause.mul_f64(rand::random_range(0.5..1.0));
            tokio::time::sleep(jitter).await;
            pause = BACKOFF.after(pause);
        }
    }

    fn compare_last_change(&self) -> Option<Compare> {
        let (key, revision) = (self.last_change.as_ref()?.key.clone(), self.last_change());
        (revision > 0 && Rule::WritesNeedLastChange.is_enabled())
            .then_some(Compare::ModRevisionAtLeast { key, revision })
    }

    fn transaction(&self, writes: &[Write]) -> Txn {
        let fence =
            Compare::CreateRevision { key: self.fence.key.clone(), revision: self.fence.create_revision };
        let fence = carried(Rule::WritesAreFenced, Some(fence), || None);
        let compares = writes.iter().filter(|_| carried(Rule::WritesCompareRevisions, true, || false));
        let compares = compares.map(|write| Compare::ModRevision {
            key: write.change.key().to_owned(),
            revision: write.expected_mod_revision,
        });
        Txn {
            compares: fence.into_iter().chain(compares).collect(),
            changes: writes.iter().map(|write| write.change.clone()).collect(),
        }
    }

    fn resolve_failed_compare(
        &self,
        writes: &[Write],
        mut found: Vec<Option<Record>>,
        unanswered: bool,
    ) -> Result<i64, CommitError> {
        let fence = if found.is_empty() { None } else { found.remove(0) };
        if fence.is_none_or(|fence| fence.create_revision != self.fence.create_revision) {
            self.lease.end();
            self.lost.notify_one();
            tracing::warn!(
                key = self.fence.key,
                create_revision = self.fence.create_revision,
                "fenced write refused: the election key no longer exists, so this term has ended"
            );
            // With the election key gone, no earlier attempt can still be applied. The records therefore show
            // the outcome, unless the next leader has changed them.
            return match applied_revision(writes, &found) {
                _ if !unanswered || is_unchanged(writes, &found) => Err(CommitError::TermOver),
                Some(revision) => Ok(revision),
                None => Err(CommitError::LeadershipEnded),
            };
        }
        match applied_revision(writes, &found) {
            Some(revision) if unanswered => Ok(revision),
            _ => Err(CommitError::Conflict { found }),
        }
    }
}

/// Returns whether all records still have the revisions that the writes expected.
fn is_unchanged(writes: &[Write], found: &[Option<Record>]) -> bool {
    let revisions = found.iter().map(|found| found.as_ref().map_or(0, |found| found.mod_revision));
    writes.iter().map(|write| write.expected_mod_revision).eq(revisions)
}

/// Returns the revision at which the writes were applied, if the records in `found` show that all of them
/// were.
fn applied_revision(writes: &[Write], found: &[Option<Record>]) -> Option<i64> {
    let mut at: Option<i64> = None;
    for (write, found) in writes.iter().zip(found) {
        match (&write.change, found) {
            (Change::Put { value, .. } | Change::Update { value, .. }, Some(record))
                if record.value == *value =>
            {
                if at.is_some_and(|at| at != record.mod_revision)
                    || record.mod_revision == write.expected_mod_revision
                {
                    return None;
                }
                at = Some(record.mod_revision);
            }
            (Change::Delete { .. }, None) => {}
            _ => return None,
        }
    }
    // A transaction of only deletes leaves no record with a revision, so return 0.
    Some(at.unwrap_or(0))
}

#[cfg(test)]
mod tests;
