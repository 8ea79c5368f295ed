//! What an embedder implements for the contract test: [`Connection`], the storage as one process sees it.

use std::ops::Range;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};

use super::pauses::Pauses;

/// The process that a connection stands for.
#[derive(Clone, Debug)]
pub struct Process {
    /// A random number below 2⁶³, drawn when the process started. It owns the epochs that it opens.
    pub number: u64,
    /// To be told of each [`Point`](super::Point) that a request of this process reaches.
    pub pauses: Pauses,
}

/// What the test writes: a pair of a key-value store. In a log, where a key may stand more than once, its last record counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record {
    /// Names it within its region.
    pub key: u64,
    /// Its value.
    pub value: u64,
}

/// Records that a region takes over from another one: a [`RegionPart`](crate::RegionPart) with the test's keys.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Part {
    /// The region that has the records.
    pub from: RegionId,
    /// Writers of `from` under lower epochs must be refused before the records are read.
    pub epoch: Epoch,
    /// The keys to take over.
    pub keys: Range<u64>,
}

/// Why a call did not do what was asked.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// The storage has a newer epoch, or this one belongs to another process. Nothing was written, and nothing will be.
    #[error("refused, because the storage has epoch {newest}")]
    Refused {
        /// The newest epoch that the storage has for this region.
        newest: Epoch,
    },
    /// It failed or timed out. What was to be written may be there, or may still come.
    #[error("its outcome is unknown: {0}")]
    Unknown(String),
    /// The storage has nothing of the kind, or a test cannot bring it about. The reason stands in the report.
    #[error("not supported: {0}")]
    Unsupported(String),
}

/// A storage as one process sees it, with caches of its own. Better still, it is a process of its own, on another host.
///
/// Calls come beside each other, also for one region. Each needs a time limit where the storage may not answer. What blocks a thread belongs
/// into `spawn_blocking`.
#[async_trait]
pub trait Connection: Send + Sync + 'static {
    /// Opens the region under this epoch, to write to it. Returns everything that is in it. A region that nobody has opened yet is empty.
    ///
    /// # Errors
    /// [`Failure::Refused`] where the storage has a newer epoch, or this one of another process.
    async fn open(&self, region: RegionId, epoch: Epoch) -> Result<Vec<Record>, Failure>;

    /// Writes these records under this epoch, which this process has opened at some time. `Ok`: they are acknowledged.
    ///
    /// # Errors
    /// [`Failure::Refused`] where none of them is written, nor ever will be; else [`Failure::Unknown`].
    async fn append(&self, region: RegionId, epoch: Epoch, batch: Vec<Record>) -> Result<(), Failure>;

    /// A strict read of the whole region, which this process has opened: it shows all that was acknowledged before it began, by whomever.
    ///
    /// # Errors
    /// [`Failure::Refused`] where another process has opened the region since, and this one therefore cannot know.
    async fn read(&self, region: RegionId) -> Result<Vec<Record>, Failure>;

    /// What [`RegionServer::newest_epoch`](crate::RegionServer::newest_epoch) returns; 0 for a region that nobody has opened.
    ///
    /// # Errors
    /// [`Failure::Unknown`].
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

    /// Restarts the storage as a power failure would, and returns when it answers again.
    ///
    /// # Errors
    /// [`Failure::Unsupported`]: the case is not tried.
    async fn restart_storage(&self) -> Result<(), Failure> {
        Err(Failure::Unsupported("Connection::restart_storage is not implemented".to_owned()))
    }

    /// Compacts the region, or does whatever else deletes files in the background, under this epoch.
    ///
    /// # Errors
    /// [`Failure::Unsupported`]: the case is not tried.
    async fn compact(&self, _region: RegionId, _epoch: Epoch) -> Result<(), Failure> {
        Err(Failure::Unsupported("Connection::compact is not implemented".to_owned()))
    }

    /// Opens the region as a process of another installation of metasrv would.
    ///
    /// # Errors
    /// [`Failure::Refused`], as it should be. [`Failure::Unsupported`]: the case is not tried.
    async fn open_for_another_installation(&self, _region: RegionId, _epoch: Epoch) -> Result<(), Failure> {
        Err(Failure::Unsupported("Connection::open_for_another_installation is not implemented".to_owned()))
    }
}
