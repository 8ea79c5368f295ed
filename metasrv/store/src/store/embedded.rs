//! The store of embedded mode: a single crash-safe redb file, with no server.
//!
//! redb allows one writer at a time and locks the file, so a second process cannot open it. Each key maps to
//! two revisions and the value. A separate table holds the store's revision.
//!
//! Subscribers receive each transaction in commit order once it is on disk. This replaces etcd's watch.
//!
//! After a disk error, redb rejects all operations until the database is reopened. The store reopens it
//! immediately, so that reads continue and the revision in the file shows whether the failed transaction was
//! applied. Writes are rejected until [`EmbeddedStore::recover`] has verified that the disk accepts them.

mod database;
mod file;
pub mod recovery;
mod tables;

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use metasrv_base::durable;
use redb::{Database, ReadableDatabase, ReadableTable as _};
use tokio::sync::{broadcast, mpsc, watch};

use super::{ListPosition, Outcome, Page, PageVisitor, Record, Store, StoreError, Txn, check_key};
pub use database::DiskFailure;
use database::RecoverableDatabase;
use file::{LockedFile, to_store_error};
use tables::{RECORDS, REVISION, find, read_revision, revision};

/// Number of records in one page of a list.
const PAGE_RECORDS: usize = 5_000;

/// A transaction that was committed to disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommittedTxn {
    /// Revision at which the transaction was committed.
    pub revision: i64,
    /// The records that were written.
    pub puts: Vec<Record>,
    /// The keys that were deleted.
    pub deletes: Vec<String>,
}

/// A [`Store`] in a local redb file, for a single replica without etcd.
pub struct EmbeddedStore {
    shared: Arc<RecoverableDatabase>,
}

impl EmbeddedStore {
    /// Opens the store in `dir`, creating the directory if needed. An existing store can be opened and read
    /// even on a full disk.
    ///
    /// # Errors
    /// Fails if the directory cannot be created, another process has the store open, the disk fails, or the
    /// file is corrupt.
    pub fn open(dir: &Path) -> Result<EmbeddedStore, StoreError> {
        let failed = |error| to_store_error("open", redb::Error::Io(error));
        durable::create_dir_all(dir).map_err(failed)?;
        let file = LockedFile::open(&dir.join("metadata.redb"))?;
        // redb syncs only the file. If its directory entry were lost in a power failure, every transaction
        // would be lost too.
        durable::sync_dir(dir).map_err(failed)?;
        EmbeddedStore::from_file(file)
    }

    fn from_file(file: LockedFile) -> Result<EmbeddedStore, StoreError> {
        Ok(EmbeddedStore { shared: Arc::new(RecoverableDatabase::open(file)?) })
    }

    /// Subscribes to all transactions committed from now on.
    pub fn subscribe_commits(&self) -> broadcast::Receiver<Arc<CommittedTxn>> {
        self.shared.commits.subscribe()
    }

    /// Subscribes to the disk failure that currently blocks writes. The value is `None` while the store is
    /// healthy.
    pub fn subscribe_failure(&self) -> watch::Receiver<Option<DiskFailure>> {
        self.shared.failure.subscribe()
    }

    /// Reopens the database if it has failed, and tests the disk with a write. The store accepts writes again
    /// only if the test succeeds.
    ///
    /// # Errors
    /// Returns the disk's error.
    pub async fn recover(&self) -> Result<(), StoreError> {
        self.blocking("recover", RecoverableDatabase::recover).await
    }

    /// Passes all records in `from..end` to `visit`, in key order. Returns the one revision that they are from.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub async fn range(&self, from: String, end: String, visit: PageVisitor<'_>) -> Result<i64, StoreError> {
        self.scan(from, move |key| key < end.as_str(), visit).await
    }

    /// Returns the revision of the last transaction.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub async fn revision(&self) -> Result<i64, StoreError> {
        self.read("read the revision", revision).await
    }

    /// Visits the records from the key `from` on, up to the first key for which `belongs` is false. Returns their
    /// revision.
    async fn scan(
        &self,
        from: String,
        belongs: impl Fn(&str) -> bool + Send + 'static,
        visit: PageVisitor<'_>,
    ) -> Result<i64, StoreError> {
        let (sender, mut pages) = mpsc::channel(1);
        let reading = self.read("list", move |database| {
            let read = database.begin_read().map_err(|error| to_store_error("list", error))?;
            let table = read.open_table(RECORDS).map_err(|error| to_store_error("list", error))?;
            let revision =
                read_revision(&read.open_table(REVISION).map_err(|error| to_store_error("list", error))?)?;
            let mut records = Vec::new();
            for entry in table.range(from.as_str()..).map_err(|error| to_store_error("list", error))? {
                let (key, stored) = entry.map_err(|error| to_store_error("list", error))?;
                // Sending fails only if the caller has dropped the list.
                let is_full = records.len() >= PAGE_RECORDS;
                if !belongs(key.value())
                    || (is_full && sender.blocking_send(std::mem::take(&mut records)).is_err())
                {
                    break;
                }
                let (create_revision, mod_revision, value) = stored.value();
                let key = key.value().to_owned();
                records.push(Record { key, value: value.to_vec(), create_revision, mod_revision });
            }
            Ok(Page { records, revision })
        });
        let visiting = async {
            while let Some(records) = pages.recv().await {
                visit(records);
            }
        };
        let Page { records, revision } = tokio::join!(reading, visiting).0?;
        visit(records);
        Ok(revision)
    }

    async fn read<T: Send + 'static>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&Database) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.blocking(operation, move |shared| shared.with_database(operation, work)).await
    }

    /// Runs `work` on tokio's blocking thread pool.
    async fn blocking<T: Send + 'static>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&RecoverableDatabase) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let shared = Arc::clone(&self.shared);
        match tokio::task::spawn_blocking(move || work(&shared)).await {
            Ok(result) => result,
            Err(error) => {
                let error = StoreError::Unknown { operation, why: error.to_string() };
                self.shared.mark_failed(&error);
                Err(error)
            }
        }
    }
}

#[async_trait]
impl Store for EmbeddedStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        check_key(key)?;
        let key = key.to_owned();
        self.read("get", move |database| {
            let read = database.begin_read().map_err(|error| to_store_error("get", error))?;
            find(&read.open_table(RECORDS).map_err(|error| to_store_error("get", error))?, &key)
        })
        .await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        let mut records = Vec::new();
        let revision = self.list_pages(prefix, &mut |page| records.extend(page)).await?;
        Ok(Page { records, revision })
    }

    async fn list_pages(&self, prefix: &str, visit: PageVisitor<'_>) -> Result<i64, StoreError> {
        let prefix = prefix.to_owned();
        self.scan(prefix.clone(), move |key| key.starts_with(&prefix), visit).await
    }

    async fn list_part(
        &self,
        prefix: &str,
        place: ListPosition<'_>,
        most: usize,
    ) -> Result<Vec<Record>, StoreError> {
        let (prefix, upwards) =
            (prefix.to_owned(), matches!(place, ListPosition::First | ListPosition::After(_)));
        let above = if let ListPosition::After(key) = place { Some(key.to_owned()) } else { None };
        let below = if let ListPosition::Before(key) = place { Some(key.to_owned()) } else { None };
        self.read("list", move |database| {
            let read = database.begin_read().map_err(|error| to_store_error("list", error))?;
            let table = read.open_table(RECORDS).map_err(|error| to_store_error("list", error))?;
            let from = above.as_deref().filter(|above| *above >= prefix.as_str());
            let from = from.map_or(Bound::Included(prefix.as_str()), Bound::Excluded);
            let end = below.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            if let (Bound::Included(from), Bound::Excluded(end)) = (from, end)
                && from >= end
            {
                return Ok(Vec::new());
            }
            let mut range = table.range((from, end)).map_err(|error| to_store_error("list", error))?;
            let mut records = Vec::new();
            while records.len() < most {
                let Some(entry) = (if upwards { range.next() } else { range.next_back() }) else { break };
                let (key, stored) = entry.map_err(|error| to_store_error("list", error))?;
                let key = key.value();
                if key.starts_with(&prefix) {
                    let (create_revision, mod_revision, value) = stored.value();
                    let (key, value) = (key.to_owned(), value.to_vec());
                    records.push(Record { key, value, create_revision, mod_revision });
                } else if upwards || key < prefix.as_str() {
                    break;
                }
            }
            Ok(records)
        })
        .await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        self.blocking("commit", move |shared| shared.commit(txn)).await
    }
}

#[cfg(test)]
mod tests;
