//! Errors of regions that are stored in a directory.

use std::io::{Error, ErrorKind};

use datanode::{Epoch, NotWritable, RegionId};

/// The reason why an operation on a region failed.
#[derive(Debug, thiserror::Error)]
pub enum KeyValueError {
    /// This node holds no valid write lease for the region. Nothing was written.
    #[error(transparent)]
    NotWritable(#[from] NotWritable),
    /// The region has been claimed under another epoch, or by another node. Nothing was written.
    #[error(
        "the region has a newer writer: its storage is at epoch {stored}, but this datanode has epoch \
         {offered}"
    )]
    Fenced {
        /// Newest epoch claimed in the storage.
        stored: Epoch,
        /// Epoch of the refused writer.
        offered: Epoch,
    },
    /// The lease ended, or the epoch could not be confirmed, during the write. The outcome is unknown.
    #[error("the write may or may not be stored: the lease expired or the epoch changed during the write")]
    Unknown,
    /// Another node has claimed the region but not sealed its segment, so the region's content is not final
    /// yet.
    #[error("another datanode is taking over the region. Refresh the route and retry")]
    BetweenLeaders,
    /// The disk is full. Nothing was written.
    #[error(
        "the disk of the region's storage is full, so nothing was written ({0}). Free some space, and \
         writes resume automatically"
    )]
    Full(String),
    /// The region has had a writer before, and some of its data is missing or damaged.
    #[error(
        "files of region {region} are missing or damaged: {why}. Restore {folder} from a backup, and the \
         region reopens automatically. To continue without the lost data, see docs/runbook.md#give-up-data"
    )]
    Missing {
        /// Id of the damaged region.
        region: RegionId,
        /// Path of the region's folder.
        folder: String,
        /// Description of the missing or damaged file.
        why: String,
    },
    /// The region cannot finish a split or merge, because files of the source are missing.
    #[error(
        "region {region} takes over keys of region {from}, whose files are missing or damaged: {why}. \
         Restore {folder} from a backup, and the region reopens automatically. To continue without the \
         lost data, see docs/runbook.md#give-up-data"
    )]
    SourceMissing {
        /// Id of the region that takes over the keys.
        region: RegionId,
        /// Id of the source region, whose files are missing.
        from: RegionId,
        /// Path of the source region's folder.
        folder: String,
        /// Description of the missing or damaged file.
        why: String,
    },
    /// The directory lacks a state that a region has served.
    #[error("{0}")]
    Behind(String),
    /// The copy of a split or merge does not fit on the disk. Nothing was written.
    #[error(
        "copying the keys of region {from} needs {bytes} bytes and a reserve of {reserve}, but {path} has {free} bytes free. Free some \
         space, or enlarge the file system"
    )]
    NoRoomForCopy {
        /// Id of the region whose keys would be copied.
        from: RegionId,
        /// Size of the copy in bytes.
        bytes: u64,
        /// Bytes that must stay free after the copy.
        reserve: u64,
        /// Free bytes on the file system.
        free: u64,
        /// Path of the shared directory.
        path: String,
    },
    /// An I/O operation on the region's files failed.
    #[error("cannot access the region's files: {0}")]
    Storage(String),
}

/// Wraps an I/O failure in [`KeyValueError::Storage`].
pub fn storage_error(error: impl std::fmt::Display) -> KeyValueError {
    KeyValueError::Storage(error.to_string())
}

/// Returns whether the error means a full disk or an exceeded quota.
pub fn is_disk_full(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Returns whether the error means that a file is missing, damaged or truncated.
pub fn is_data_loss(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
}
