//! Wraps the redb database: reopens it after a disk error, and determines whether the failed transaction was
//! applied.

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use redb::Database;
use tokio::sync::{broadcast, watch};

use super::CommittedTxn;
use super::file::{LockedFile, is_disk_error};
use super::tables::{create_tables, probe_free_space, revision, write};
use crate::store::{Outcome, StoreError, Txn};

/// Number of committed transactions buffered for subscribers. A subscriber lags this far only if it is
/// stalled. The buffer holds at most 64 MiB, because a transaction has at most 1 MiB.
const COMMIT_BUFFER_SIZE: usize = 64;

/// A disk failure that makes the embedded store reject writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskFailure {
    /// The error that the disk returned.
    pub error: StoreError,
    /// Whether the store can still be read.
    pub readable: bool,
}

/// A redb database that can be reopened after disk errors. All methods block.
pub struct RecoverableDatabase {
    file: LockedFile,
    /// `None` if the database has failed and could not be reopened yet.
    database: RwLock<Option<Database>>,
    /// A failed transaction that may still have reached the disk, kept until the file is readable again. A
    /// writer holds this lock until it has published its transaction, so subscribers receive them in order.
    unsettled: Mutex<Option<CommittedTxn>>,
    /// Publishes each transaction once it is on disk.
    pub commits: broadcast::Sender<Arc<CommittedTxn>>,
    /// The disk failure that blocks writes, or `None` while writes are accepted.
    pub failure: watch::Sender<Option<DiskFailure>>,
}

impl RecoverableDatabase {
    /// Opens the database in `file`, and creates any missing tables.
    pub fn open(file: LockedFile) -> Result<RecoverableDatabase, StoreError> {
        let database = file.open_database()?;
        create_tables(&database)?;
        Ok(RecoverableDatabase {
            file,
            database: RwLock::new(Some(database)),
            unsettled: Mutex::default(),
            commits: broadcast::channel(COMMIT_BUFFER_SIZE).0,
            failure: watch::channel(None).0,
        })
    }

    /// Runs `work` on the database, and records any disk error. Fails if the database is closed.
    pub fn with_database<T>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&Database) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let database = self.database.read();
        let Some(database) = database.as_ref() else {
            let why = self.failure.borrow().as_ref().map_or_else(String::new, |it| it.error.to_string());
            return Err(StoreError::Unavailable { operation, why });
        };
        // Record a failure while the read lock is still held, so that it cannot be recorded after a reopen.
        work(database).inspect_err(|error| {
            if is_disk_error(error) {
                self.mark_failed(error);
            }
        })
    }

    /// Marks the database as unusable until it is reopened. Keeps the first error, because that one names the
    /// cause.
    pub fn mark_failed(&self, error: &StoreError) {
        self.failure.send_if_modified(|trouble| {
            let is_first = trouble.as_ref().is_none_or(|trouble| trouble.readable);
            if is_first {
                *trouble = Some(DiskFailure { error: error.clone(), readable: false });
            }
            is_first
        });
    }

    /// Commits a transaction. The outcome is unknown only if the commit fails and the file cannot be read
    /// afterwards.
    pub fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        let mut unsettled = self.unsettled.lock();
        if let Some(trouble) = self.failure.borrow().as_ref() {
            return Err(to_retryable_error(&trouble.error));
        }
        let result = self.with_database("commit", |database| write(database, txn, &mut unsettled));
        match result {
            Ok(outcome) => {
                if let Some(committed) = unsettled.take() {
                    self.publish(committed);
                }
                Ok(outcome)
            }
            Err(error) if is_disk_error(&error) => match self.reopen(&mut unsettled) {
                Ok(Some(revision)) => Ok(Outcome::Done { revision }),
                Err(_) if unsettled.is_some() => {
                    Err(StoreError::Unknown { operation: "commit", why: error.to_string() })
                }
                _ => Err(to_retryable_error(&error)),
            },
            Err(error) => Err(error),
        }
    }

    /// Closes and reopens the database. Returns the revision of the `unsettled` transaction if it reached the
    /// disk.
    ///
    /// The file stays locked, so no other process can write to it, and its revision shows whether that
    /// transaction was applied.
    fn reopen(&self, unsettled: &mut Option<CommittedTxn>) -> Result<Option<i64>, StoreError> {
        let mut place = self.database.write();
        drop(place.take());
        let opened = self.file.open_database().and_then(|database| Ok((revision(&database)?, database)));
        let (revision, database) = opened.inspect_err(|error| {
            self.failure.send_replace(Some(DiskFailure { error: error.clone(), readable: false }));
        })?;
        *place = Some(database);
        drop(place);
        self.failure.send_modify(|trouble| {
            if let Some(trouble) = trouble {
                trouble.readable = true;
            }
        });
        let done = unsettled.take().filter(|committed| committed.revision == revision);
        Ok(done.map(|committed| {
            self.publish(committed);
            revision
        }))
    }

    /// Implements [`super::EmbeddedStore::recover`]: reopens the database if needed, and tests the disk with
    /// a write.
    pub fn recover(&self) -> Result<(), StoreError> {
        let mut unsettled = self.unsettled.lock();
        let has_failed = self.failure.borrow().as_ref().is_some_and(|trouble| !trouble.readable);
        if has_failed {
            self.reopen(&mut unsettled)?;
        }
        match self.with_database("write", probe_free_space) {
            Ok(()) => {
                self.failure.send_replace(None);
                Ok(())
            }
            Err(error) => {
                // The failed test write has left redb unusable. Reopen it, so that reads continue.
                self.reopen(&mut unsettled)?;
                Err(error)
            }
        }
    }

    fn publish(&self, committed: CommittedTxn) {
        // The send fails only if there are no subscribers.
        let _ = self.commits.send(Arc::new(committed));
    }
}

/// Converts a disk error to a retryable error, for a write that was certainly not applied.
fn to_retryable_error(error: &StoreError) -> StoreError {
    match error {
        StoreError::OutOfSpace => StoreError::OutOfSpace,
        error if error.is_unavailable() => error.clone(),
        error => StoreError::Unavailable { operation: "commit", why: error.to_string() },
    }
}
