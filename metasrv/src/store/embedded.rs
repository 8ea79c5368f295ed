//! The store of embedded mode: one file, crash-safe, no server.
//!
//! | file | what |
//! | --- | --- |
//! | `embedded.rs` | the store, as others use it |
//! | `embedded/tables.rs` | what stands in the file |
//! | `embedded/database.rs` | what becomes of the database, and of its last transaction, when its disk fails |
//! | `embedded/file.rs` | the file, its lock, and what its errors mean |
//! | `embedded/recovery.rs` | who opens it again when its disk has failed |
//!
//! redb allows one writer at a time and holds a lock on the file, so a second process is refused. Records stand under
//! their keys as two revisions and the value; the store's own revision stands in a table beside them.
//!
//! Whoever listens is told of each transaction once it is on disk, in their order: that is what etcd's watch is for
//! replicas.
//!
//! After one error of the disk, redb refuses all work until the database is opened again. That is done at once, so that reads
//! go on, and so that the revision in the file says whether the transaction that failed was done. Writes are refused until
//! [`EmbeddedStore::recover`] has proved that the disk takes them.

mod database;
mod file;
pub mod recovery;
mod tables;

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use redb::{Database, ReadableDatabase};
use tokio::sync::{broadcast, watch};

use super::{Outcome, Page, Place, Record, Store, StoreError, Txn, check_key};
use crate::durable;
use database::Shared;
pub use database::Trouble;
use file::{KeptOpen, failure};
use tables::{RECORDS, REVISION, current, find, revision};

/// A transaction that is on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    /// Its revision.
    pub revision: i64,
    /// What was written.
    pub puts: Vec<Record>,
    /// The keys that were removed.
    pub deletes: Vec<String>,
}

/// See the module.
pub struct EmbeddedStore {
    shared: Arc<Shared>,
}

impl EmbeddedStore {
    /// Opens the store in a directory, which is made if it is not there. On a full disk it can still be read.
    ///
    /// # Errors
    /// Where the directory cannot be made, another process has the store open, its disk fails, or its bytes make no sense.
    pub fn open(dir: &Path) -> Result<EmbeddedStore, StoreError> {
        let failed = |error| failure("open", redb::Error::Io(error));
        durable::create_dir_all(dir).map_err(failed)?;
        let file = KeptOpen::file(&dir.join("metadata.redb"))?;
        // redb syncs only the file. Without its name, a power failure would lose every transaction.
        durable::sync_dir(dir).map_err(failed)?;
        EmbeddedStore::over(file)
    }

    fn over(file: KeptOpen) -> Result<EmbeddedStore, StoreError> {
        Ok(EmbeddedStore { shared: Arc::new(Shared::open(file)?) })
    }

    /// Every transaction from now on.
    pub fn commits(&self) -> broadcast::Receiver<Arc<Committed>> {
        self.shared.telling.subscribe()
    }

    /// Why it takes no writes, whenever that changes.
    pub fn trouble(&self) -> watch::Receiver<Option<Trouble>> {
        self.shared.trouble.subscribe()
    }

    /// Proves that the disk takes writes, after the database was opened again where it had failed. From then on the store takes
    /// writes; where the proof fails, it takes none.
    ///
    /// # Errors
    /// What the disk said.
    pub async fn recover(&self) -> Result<(), StoreError> {
        self.blocking("recover", Shared::recover).await
    }

    /// All records from `from` up to, and without, `end`, in the order of their keys, at one revision.
    ///
    /// # Errors
    /// As for a list.
    pub async fn range(&self, from: String, end: String) -> Result<Page, StoreError> {
        self.scan(from, move |key| key < end.as_str()).await
    }

    /// The revision of the last transaction.
    ///
    /// # Errors
    /// As for a read.
    pub async fn revision(&self) -> Result<i64, StoreError> {
        self.read("read the revision", revision).await
    }

    /// The records from `from` on, as long as their keys belong to it.
    async fn scan(
        &self,
        from: String,
        belongs: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<Page, StoreError> {
        self.read("list", move |database| {
            let read = database.begin_read().map_err(|error| failure("list", error))?;
            let table = read.open_table(RECORDS).map_err(|error| failure("list", error))?;
            let revision = current(&read.open_table(REVISION).map_err(|error| failure("list", error))?)?;
            let mut records = Vec::new();
            for entry in table.range(from.as_str()..).map_err(|error| failure("list", error))? {
                let (key, stored) = entry.map_err(|error| failure("list", error))?;
                if !belongs(key.value()) {
                    break;
                }
                let (create_revision, mod_revision, value) = stored.value();
                let key = key.value().to_owned();
                records.push(Record { key, value: value.to_vec(), create_revision, mod_revision });
            }
            Ok(Page { records, revision })
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&Database) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.blocking(operation, move |shared| shared.with(operation, work)).await
    }

    /// Runs blocking work off the runtime's threads.
    async fn blocking<T: Send + 'static>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&Shared) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let shared = Arc::clone(&self.shared);
        match tokio::task::spawn_blocking(move || work(&shared)).await {
            Ok(result) => result,
            Err(error) => {
                let error = StoreError::Unknown { operation, why: error.to_string() };
                self.shared.failed(&error);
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
            let read = database.begin_read().map_err(|error| failure("get", error))?;
            find(&read.open_table(RECORDS).map_err(|error| failure("get", error))?, &key)
        })
        .await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        let prefix = prefix.to_owned();
        self.scan(prefix.clone(), move |key| key.starts_with(&prefix)).await
    }

    async fn list_part(
        &self,
        prefix: &str,
        place: Place<'_>,
        most: usize,
    ) -> Result<Vec<Record>, StoreError> {
        let (prefix, upwards) = (prefix.to_owned(), matches!(place, Place::First | Place::After(_)));
        let above = if let Place::After(key) = place { Some(key.to_owned()) } else { None };
        let below = if let Place::Before(key) = place { Some(key.to_owned()) } else { None };
        self.read("list", move |database| {
            let read = database.begin_read().map_err(|error| failure("list", error))?;
            let table = read.open_table(RECORDS).map_err(|error| failure("list", error))?;
            let from = above.as_deref().filter(|above| *above >= prefix.as_str());
            let from = from.map_or(Bound::Included(prefix.as_str()), Bound::Excluded);
            let end = below.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            if let (Bound::Included(from), Bound::Excluded(end)) = (from, end)
                && from >= end
            {
                return Ok(Vec::new());
            }
            let mut range = table.range::<&str>((from, end)).map_err(|error| failure("list", error))?;
            let mut records = Vec::new();
            while records.len() < most {
                let Some(entry) = (if upwards { range.next() } else { range.next_back() }) else { break };
                let (key, stored) = entry.map_err(|error| failure("list", error))?;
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
#[path = "embedded_tests.rs"]
mod tests;
