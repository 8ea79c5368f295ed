//! The errors of this crate, and their gRPC status codes.

use std::sync::Arc;
use std::time::Duration;

use datanode::prelude::Status;
use datanode::{Epoch, NotWritable, RegionError, RegionId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::diagnosis;

/// The start of a message by which a client tells a refused write from a broken connection.
pub(crate) const NOTHING_WRITTEN: &str = "nothing was written";

/// The shortest time between two log lines about failed requests. In an outage, every request fails.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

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
    /// The comparison of an open with the bucket's records has failed.
    #[error(transparent)]
    Unfit(RegionError),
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
        Error::Unavailable(diagnosis::message(&error))
    }
}

impl From<Error> for RegionError {
    fn from(error: Error) -> RegionError {
        match error {
            Error::Fenced { stored, .. } => RegionError::fenced(stored),
            Error::Behind(finding) => RegionError::behind(finding),
            Error::Unfit(error) => error,
            error => RegionError::new(error.to_string()),
        }
    }
}

impl From<Error> for Status {
    /// `FAILED_PRECONDITION` makes a [`Router`](datanode::Router) send the request to the region's next owner.
    ///
    /// The text of a failure can name the S3 server, files and objects. It goes to the log and to the status's source, and the client
    /// gets a fixed message.
    fn from(error: Error) -> Status {
        let message = |what: &str| format!("{what}. The datanode's log has the cause");
        let mut status = match &error {
            Error::NotWritable(_) | Error::Fenced { .. } | Error::OutOfRange(_) => {
                return Status::failed_precondition(error.to_string());
            }
            Error::TooLarge { .. } | Error::Overloaded => {
                return Status::resource_exhausted(error.to_string());
            }
            Error::Unavailable(why) => {
                let text = message(if diagnosis::is_full(why) {
                    "the bucket is full"
                } else {
                    "the bucket is unavailable"
                });
                Status::unavailable(if why.starts_with(NOTHING_WRITTEN) {
                    format!("{NOTHING_WRITTEN}: {text}")
                } else {
                    text
                })
            }
            Error::Unknown(_) => Status::unknown(message("the write may or may not be stored")),
            Error::Missing { region, .. } => {
                Status::internal(message(&format!("data of region {region} is missing or damaged")))
            }
            Error::Behind(_) | Error::Unfit(_) | Error::Invalid(_) => {
                Status::internal(message("the storage cannot serve the request"))
            }
        };
        static LOGGED_AT: Mutex<Option<Instant>> = Mutex::new(None);
        let mut logged_at = LOGGED_AT.lock();
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            drop(logged_at);
            tracing::error!(%error, "storage operation failed");
        }
        status.set_source(Arc::new(error));
        status
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;

    use super::*;

    #[test]
    fn a_client_gets_no_text_of_the_storage() {
        let why = || "the certificate is not valid for s3.internal".to_owned();
        let refused = Error::Unavailable(format!("{NOTHING_WRITTEN}: {}", why()));
        assert!(Status::from(refused.clone()).message().starts_with(NOTHING_WRITTEN));
        let missing = Error::Missing { region: RegionId(1), why: why() };
        for error in [
            refused,
            missing,
            Error::Unavailable(why()),
            Error::Unknown(why()),
            Error::Behind(why()),
            Error::Invalid(why()),
        ] {
            let status = Status::from(error);
            assert!(!status.message().contains("s3.internal"), "{status}");
            assert!(status.source().unwrap().to_string().contains("s3.internal"));
        }
    }
}
