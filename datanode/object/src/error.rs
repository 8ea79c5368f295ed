//! The errors of this crate, and their gRPC status codes.

use datanode::prelude::Status;
use datanode::{Epoch, NotWritable, RegionError, RegionId};

/// Why a call failed. After a write, only [`Error::Unknown`] leaves open whether it was stored.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The region is not open here, or the right to write has ended.
    #[error(transparent)]
    NotWritable(#[from] NotWritable),
    /// Another process has opened the region.
    #[error(
        "region {region} has a newer writer: its record in the bucket is at epoch {stored}. Refresh the \
         route and retry"
    )]
    Fenced {
        /// Id of the region that this process has lost.
        region: RegionId,
        /// The highest epoch that is known to be in the bucket.
        stored: Epoch,
    },
    /// The key belongs to another region.
    #[error("region {0} does not contain this key. Refresh the route and retry")]
    OutOfRange(RegionId),
    /// A key or a write exceeds its limit.
    #[error("{what} has {bytes} bytes, and the limit is {limit}")]
    TooLarge {
        /// The oversized item, for the error message: "the key" or "the write".
        what: &'static str,
        /// The size of the key or write in bytes.
        bytes: usize,
        /// The largest allowed size in bytes.
        limit: usize,
    },
    /// Too many bytes wait for the bucket.
    #[error(
        "too many writes are waiting for the bucket, so this one was not stored; retry later, or raise --write-buffer"
    )]
    Overloaded,
    /// The bucket failed or did not answer in time. Nothing was written.
    #[error("{0}")]
    Unavailable(String),
    /// The write was sent, and may or may not be stored.
    #[error("the write may or may not be stored: {0}")]
    Unknown(String),
    /// Objects that the region needs are missing or damaged.
    #[error(
        "data of region {region} is missing or damaged: {why}. Restore the objects from a backup. To \
         continue without the lost data, see docs/runbook.md#give-up-data"
    )]
    Missing {
        /// Id of the damaged region.
        region: RegionId,
        /// The missing or damaged object.
        why: String,
    },
    /// The bucket lacks a state that a region has served, so it was replaced by an older copy.
    #[error("{0}")]
    Behind(String),
    /// The settings, the bucket or the request cannot work. A retry does not help.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    /// Classifies an error of the engine that concerns `region`.
    pub(crate) fn from_engine(region: RegionId, error: &slatedb::Error) -> Error {
        match error.kind() {
            slatedb::ErrorKind::Data => Error::Missing { region, why: error.to_string() },
            _ => Error::Unavailable(format!("the database of region {region} failed: {error}")),
        }
    }
}

impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Error {
        Error::Unavailable(crate::diagnosis::message(&error))
    }
}

impl From<Error> for RegionError {
    fn from(error: Error) -> RegionError {
        match error {
            Error::Fenced { stored, .. } => RegionError::fenced(stored),
            Error::Behind(finding) => RegionError::behind(finding),
            error => RegionError::new(error.to_string()),
        }
    }
}

impl From<Error> for Status {
    /// `FAILED_PRECONDITION` makes a [`Router`](datanode::Router) send the request to the region's next owner.
    fn from(error: Error) -> Status {
        let text = error.to_string();
        match error {
            Error::NotWritable(_) | Error::Fenced { .. } | Error::OutOfRange(_) => {
                Status::failed_precondition(text)
            }
            Error::TooLarge { .. } | Error::Overloaded => Status::resource_exhausted(text),
            Error::Unavailable(_) => Status::unavailable(text),
            Error::Unknown(_) => Status::unknown(text),
            Error::Missing { .. } | Error::Behind(_) | Error::Invalid(_) => Status::internal(text),
        }
    }
}
