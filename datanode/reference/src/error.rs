//! Why a region did not do what was asked.

use std::io::{Error, ErrorKind};

use datanode::{Epoch, NotWritable, RegionId};

/// See the module.
#[derive(Debug, thiserror::Error)]
pub enum KeyValueError {
    /// The right to write was gone, or never there. Nothing was written.
    #[error(transparent)]
    NotWritable(#[from] NotWritable),
    /// The region was claimed under another epoch since, or by another node. Nothing was written.
    #[error("the region's storage is at epoch {stored}, which is not {offered} of this node")]
    Fenced {
        /// The storage's epoch.
        stored: Epoch,
        /// The writer's.
        offered: Epoch,
    },
    /// The right ended while the storage was at work.
    #[error("the right to write ended while the storage was at work: whether it was written is unknown")]
    Unknown,
    /// Another node is about to lead the region: what it will have is not certain yet.
    #[error("another node is about to lead the region: read it there, or here again in a moment")]
    BetweenLeaders,
    /// There is no room for it. Nothing was written.
    #[error(
        "the disk of the region's storage is full: nothing was written. Free some space, and the region takes puts again ({0})"
    )]
    Full(String),
    /// It was led before, and what was written then is not all there.
    #[error(
        "files of region {region} are missing or damaged: {why}. Restore {folder} from a backup, and the region opens by itself; or go on \
         with what is left of it: metactl region accept-loss {region}"
    )]
    Missing {
        /// The region.
        region: RegionId,
        /// Its folder.
        folder: String,
        /// The missing or damaged file.
        why: String,
    },
    /// The region cannot finish a split or merge, because files of the source are missing.
    #[error(
        "region {region} takes over keys of region {from}, whose files are missing or damaged: {why}. Restore {folder} from a backup, and \
         the region opens by itself; or go on with what is left: metactl region accept-loss {region}"
    )]
    SourceMissing {
        /// The region that takes over.
        region: RegionId,
        /// The source.
        from: RegionId,
        /// The source's folder.
        folder: String,
        /// The missing or damaged file.
        why: String,
    },
    /// The copy of a split or merge does not fit on the disk. Nothing was written.
    #[error(
        "copying the keys of region {from} needs {bytes} bytes and a reserve of {reserve}, but {path} has {free} bytes free. Free some \
         space, or enlarge the file system"
    )]
    NoRoomForCopy {
        /// The source.
        from: RegionId,
        /// The size of the copy.
        bytes: u64,
        /// The bytes that must stay free.
        reserve: u64,
        /// The bytes that are free.
        free: u64,
        /// The shared directory.
        path: String,
    },
    /// The files do not work.
    #[error("the region's files: {0}")]
    Storage(String),
}

/// Files that do not work.
pub fn storage(error: impl std::fmt::Display) -> KeyValueError {
    KeyValueError::Storage(error.to_string())
}

/// There is no room for what was written.
pub fn is_full(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// What is there cannot be what was written.
pub fn is_lost(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
}
