//! [`Connection`], the trait that a storage implements for the contract test, and its argument types.

use std::ops::Range;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};

use super::pauses::Pauses;

/// The simulated process that a [`Connection`] belongs to.
#[derive(Clone, Debug)]
pub struct Process {
    /// A random number below 2⁶³ that identifies the process. Store it as the owner of each epoch that the
    /// process opens.
    pub number: u64,
    /// The process's pause points. Call [`Pauses::reach`] at each [`Point`](super::Point) that a request
    /// passes.
    pub pauses: Pauses,
}

/// A key-value pair that the test writes. If a log has several records for a key, the last one counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record {
    /// Identifies the record within its region.
    pub key: u64,
    /// The value stored under `key`.
    pub value: u64,
}

/// Records that a region takes over from another one: a [`RegionPart`](crate::RegionPart) with the test's
/// keys.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Part {
    /// The source region, which has the records.
    pub from: RegionId,
    /// Writers of `from` under lower epochs must be refused before the records are read.
    pub epoch: Epoch,
    /// The keys to take over.
    pub keys: Range<u64>,
}

/// The error of a [`Connection`] call.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// The storage has a newer epoch, or the epoch belongs to another process. Nothing was written, and
    /// nothing will be.
    #[error("refused, because the storage has epoch {newest}")]
    Refused {
        /// The newest epoch that the storage has for this region.
        newest: Epoch,
    },
    /// The call failed or timed out. The write may have been stored, or may still be.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// The storage lacks this operation, or a test cannot trigger it. The report lists the reason.
    #[error("not supported: {0}")]
    Unsupported(String),
}

/// One process's connection to the storage under test, with its own caches. Ideally it drives a real process
/// on another host.
///
/// Calls run concurrently, even for one region. Give each call a timeout if the storage can hang, and run
/// blocking work in `spawn_blocking`.
#[async_trait]
pub trait Connection: Send + Sync + 'static {
    /// Opens the region for writing under `epoch`, and returns all its records. A region that was never
    /// opened is empty.
    ///
    /// # Errors
    /// [`Failure::Refused`] if the storage has a newer epoch, or another process owns this one.
    async fn open(&self, region: RegionId, epoch: Epoch) -> Result<Vec<Record>, Failure>;

    /// Writes `batch` under `epoch`, which this process has opened at some earlier time. `Ok` acknowledges
    /// the records.
    ///
    /// # Errors
    /// [`Failure::Refused`] if no record was written and none ever will be. Otherwise [`Failure::Unknown`].
    async fn append(&self, region: RegionId, epoch: Epoch, batch: Vec<Record>) -> Result<(), Failure>;

    /// Reads all records of a region that this process has opened. The read is strict: it includes every
    /// write that any process acknowledged before the call.
    ///
    /// # Errors
    /// [`Failure::Refused`] if another process has opened the region since.
    async fn read(&self, region: RegionId) -> Result<Vec<Record>, Failure>;

    /// Returns the region's newest epoch, as
    /// [`RegionServer::newest_epoch`](crate::RegionServer::newest_epoch) does, or 0 if the region was never
    /// opened.
    ///
    /// # Errors
    /// [`Failure::Unknown`] if the storage cannot be read.
    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, Failure>;

    /// Opens the region under this epoch with these keys, and takes over `part` as
    /// [`RegionServer::take_over`](crate::RegionServer::take_over) does. Returns the region's records.
    ///
    /// Implement this method if the storage takes ranges. Without it, splits and merges are not checked.
    ///
    /// # Errors
    /// As for [`Connection::open`]. [`Failure::Unsupported`] if the storage takes no ranges.
    async fn open_range(
        &self,
        _region: RegionId,
        _epoch: Epoch,
        _keys: Range<u64>,
        _part: Option<Part>,
    ) -> Result<Vec<Record>, Failure> {
        Err(Failure::Unsupported("Connection::open_range is not implemented".to_owned()))
    }

    /// Opens the region as a follower of the writer of `epoch`. This process may have owned the region before.
    ///
    /// Implement this method and the next four if the storage offers [`Following`](crate::Following).
    ///
    /// # Errors
    /// [`Failure::Unsupported`], the default, skips the checks of followers.
    async fn open_follower(&self, _region: RegionId, _epoch: Epoch) -> Result<(), Failure> {
        Err(Failure::Unsupported("Connection::open_follower is not implemented".to_owned()))
    }

    /// Reads a follower to the end, as [`Following::follow`](crate::Following::follow) does.
    ///
    /// # Errors
    /// [`Failure::Refused`] if the storage's newest epoch is not `epoch`.
    async fn follow(&self, _region: RegionId, _epoch: Epoch) -> Result<(), Failure> {
        Err(Failure::Unsupported("Connection::follow is not implemented".to_owned()))
    }

    /// Returns the records that a follower shows now.
    ///
    /// # Errors
    /// [`Failure::Unsupported`], the default, if followers serve no reads.
    async fn read_follower(&self, _region: RegionId) -> Result<Vec<Record>, Failure> {
        Err(Failure::Unsupported("Connection::read_follower is not implemented".to_owned()))
    }

    /// Closes a follower, so that the next open loads it again. The default does nothing.
    ///
    /// # Errors
    /// [`Failure::Unknown`] if the copy cannot be closed.
    async fn close_follower(&self, _region: RegionId) -> Result<(), Failure> {
        Ok(())
    }

    /// Makes a follower the region's writer under `epoch`, and returns all its records. The default calls `open`.
    ///
    /// # Errors
    /// As for [`Connection::open`].
    async fn promote(&self, region: RegionId, epoch: Epoch) -> Result<Vec<Record>, Failure> {
        self.open(region, epoch).await
    }

    /// Restarts the storage as a power failure would, and returns when it is available again.
    ///
    /// # Errors
    /// [`Failure::Unsupported`], the default, skips the case.
    async fn restart_storage(&self) -> Result<(), Failure> {
        Err(Failure::Unsupported("Connection::restart_storage is not implemented".to_owned()))
    }

    /// Runs a compaction, or any other background task that deletes the region's files, under the given
    /// epoch.
    ///
    /// # Errors
    /// [`Failure::Unsupported`], the default, skips the case.
    async fn compact(&self, _region: RegionId, _epoch: Epoch) -> Result<(), Failure> {
        Err(Failure::Unsupported("Connection::compact is not implemented".to_owned()))
    }

    /// Opens the region as a process of another metasrv installation would.
    ///
    /// # Errors
    /// [`Failure::Refused`] is the correct result. [`Failure::Unsupported`], the default, skips the case.
    async fn open_for_another_installation(&self, _region: RegionId, _epoch: Epoch) -> Result<(), Failure> {
        Err(Failure::Unsupported("Connection::open_for_another_installation is not implemented".to_owned()))
    }
}
