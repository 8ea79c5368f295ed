//! The locked file behind the embedded store, and the mapping of redb errors to store errors.

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::ops::Bound;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redb::backends::FileBackend;
use redb::{BackendError, Database, StorageBackend};
use rustix::fs::{Advice, fadvise};

use crate::store::StoreError;

/// A redb storage backend that keeps the file open and locked until the store is dropped, even while the
/// database is reopened. Otherwise a second process could take the lock in between and become a second
/// leader.
#[derive(Clone, Debug)]
pub struct LockedFile(Arc<LockedFileInner>);

#[derive(Debug)]
struct LockedFileInner {
    backend: Box<dyn StorageBackend>,
    /// A second handle to the file, for dropping its page cache. `None` in tests.
    file: Option<File>,
    /// Whether this process has acquired the file lock.
    locked: AtomicBool,
}

impl LockedFile {
    /// Opens the file at `path`, creating it for its owner only if needed.
    pub fn open(path: &Path) -> Result<LockedFile, StoreError> {
        let opened =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
        let opened = opened.and_then(|file| Ok((file.try_clone()?, file)));
        let (again, file) = opened.map_err(|error| to_store_error("open", redb::Error::Io(error)))?;
        Ok(LockedFile::from_backend(Box::new(FileBackend::new(file)), Some(again)))
    }

    /// Wraps a storage backend. Tests use this to inject disk faults.
    pub fn from_backend(backend: Box<dyn StorageBackend>, file: Option<File>) -> LockedFile {
        LockedFile(Arc::new(LockedFileInner { backend, file, locked: AtomicBool::new(false) }))
    }

    /// Opens the database in the file and verifies every page, so that corruption is an error here and not a
    /// panic later.
    pub fn open_database(&self) -> Result<Database, StoreError> {
        if let Some(file) = &self.0.file {
            // After a failed sync, the page cache may hold data that is marked clean but is not on disk. Drop
            // the cache, so that reads come from the disk. The call is only advisory, and a failure does no
            // harm.
            let _ = fadvise(file, 0, None, Advice::DontNeed);
        }
        let is_new = self.len().is_ok_and(|bytes| bytes == 0);
        let opened = Database::builder().set_check_integrity_on_open(true).create_with_backend(self.clone());
        opened.map_err(|error| {
            if is_new && self.0.locked.load(Ordering::Acquire) {
                // Truncate the partly initialized file, which the next start would report as corrupt.
                let _ = self.set_len(0);
            }
            to_store_error("open", error)
        })
    }
}

impl StorageBackend for LockedFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.backend.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.backend.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.0.backend.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.backend.write(offset, data)
    }

    /// Does nothing. The file is closed and unlocked when the last reference to it is dropped.
    fn close(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        let locked = self.0.backend.try_lock_range(start, end)?;
        if locked {
            self.0.locked.store(true, Ordering::Release);
        }
        Ok(locked)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.backend.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.backend.query_lock_range(start, end)
    }
}

/// Converts a redb error to a [`StoreError`].
pub fn to_store_error(operation: &'static str, error: impl Into<redb::Error>) -> StoreError {
    let error = error.into();
    match &error {
        redb::Error::Io(io) => match io.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StoreError::OutOfSpace,
            // The file is not a database, or is truncated.
            ErrorKind::InvalidData | ErrorKind::UnexpectedEof => {
                StoreError::Corrupt { why: error.to_string() }
            }
            _ => StoreError::Unavailable { operation, why: error.to_string() },
        },
        redb::Error::DatabaseAlreadyOpen => {
            StoreError::Locked { operation, why: "another process has the store open".to_owned() }
        }
        redb::Error::PreviousIo
        | redb::Error::DatabaseClosed
        | redb::Error::LockPoisoned(_)
        | redb::Error::Backend(_)
        | redb::Error::Unsupported => StoreError::Unavailable { operation, why: error.to_string() },
        _ => StoreError::Corrupt { why: error.to_string() },
    }
}

/// Returns whether redb must be reopened after this error. All other errors are caused by the request.
pub fn is_disk_error(error: &StoreError) -> bool {
    !matches!(
        error,
        StoreError::TooLarge { .. }
            | StoreError::Invalid { .. }
            | StoreError::Compacted { .. }
            | StoreError::MessageTooLarge { .. }
    )
}
