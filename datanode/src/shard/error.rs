//! The errors of the shard layer, and their encoding in replies between nodes.

use std::any::Any;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use metasrv_core::id::Epoch;
use tokio::time::timeout;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::instructions::region_work::panic_message;
use crate::{NotAdmitted, RegionError, TrackedRequest};

/// The gRPC metadata key and HTTP header that mark a reply as [`RETRY`] or [`UNKNOWN`]. Forwarding repeats
/// only marked replies, so a service may use any status code for its own errors.
pub(super) const OUTCOME: &str = "metasrv-outcome";
/// The outcome of a request that had no effect.
pub const RETRY: &str = "retry";
pub(super) const UNKNOWN: &str = "unknown";

/// The beginning of the message of an [`Error::Retry`] that refuses a write under overload. A response carries
/// only that message to the node that has forwarded the write.
const OVERLOADED: &str = "overloaded: ";

/// The texts that a client gets instead of those that may come from the store.
const UNAVAILABLE: &str = "the service is unavailable; try again";
const REFUSED: &str = "the store rejected the request; the service's log has the cause";
const FAILED: &str = "the request failed; the service's log has the cause";
const UNCONFIRMED: &str = "the store did not confirm the commit";

/// The result of a call in the shard layer.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a call failed. Only [`Error::Unknown`] leaves open whether something was written.
///
/// | error | gRPC | HTTP | forwarding |
/// | --- | --- | --- | --- |
/// | `Retry`, `Fenced` | `FAILED_PRECONDITION` | 503 | sends the request again, unless [overloaded](Error::is_overloaded) |
/// | `Rejected` | `ABORTED` | 422 | returns the error |
/// | `Failed` | `ABORTED` | 500 | returns the error |
/// | `Unknown` | `UNKNOWN` | 504 | repeats only reads, and writes that are declared idempotent |
///
/// The errors of a node's reads and writes have none of the store's text, so a handler may show them to its client.
/// The node logs that text. A response never has the text of `Failed`.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The key cannot be served here at the moment, or the store is unavailable.
    #[error("{0}")]
    Retry(String),
    /// The store has another owner for the region.
    #[error("the region has another owner: the store is at epoch {newest}")]
    Fenced {
        /// The region's epoch in the store.
        newest: Epoch,
    },
    /// The service or a constraint of the store refused the request.
    #[error("{0}")]
    Rejected(String),
    /// The program or its configuration is wrong: invalid SQL, a panic, or an unsafe setting.
    #[error("{0}")]
    Failed(String),
    /// A commit was sent, and may have succeeded.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
}

impl Error {
    /// Returns [`Error::Rejected`] with this message.
    pub fn rejected(reason: impl Display) -> Error {
        Error::Rejected(reason.to_string())
    }

    /// Returns [`Error::Failed`] with this message. A response has a fixed text instead, and the message is logged.
    pub fn failed(cause: impl Display) -> Error {
        Error::Failed(cause.to_string())
    }

    /// Returns whether this is an [`Error::Retry`] because too many writes wait for the region. Pause before
    /// you send the write again.
    pub fn is_overloaded(&self) -> bool {
        matches!(self, Error::Retry(why) if why.starts_with(OVERLOADED))
    }

    pub(crate) fn overloaded(why: &str) -> Error {
        Error::Retry(format!("{OVERLOADED}{why}"))
    }

    /// Returns the error that a status with an [`OUTCOME`] mark stands for.
    pub(crate) fn from_marked(status: &Status) -> Option<Error> {
        let message = || status.message().to_owned();
        let retry = has_outcome(status, RETRY).then(|| Error::Retry(message()));
        retry.or_else(|| has_outcome(status, UNKNOWN).then(|| Error::Unknown(message())))
    }

    /// Returns the value of the [`OUTCOME`] mark, or `None` if the error is final.
    pub(super) fn outcome(&self) -> Option<&'static str> {
        match self {
            Error::Retry(_) | Error::Fenced { .. } => Some(RETRY),
            Error::Unknown(_) => Some(UNKNOWN),
            Error::Rejected(_) | Error::Failed(_) => None,
        }
    }

    /// Returns an error of the same kind with a fixed text.
    pub(super) fn concealed(&self) -> Error {
        match self {
            Error::Retry(_) if !self.is_overloaded() => Error::Retry(UNAVAILABLE.to_owned()),
            Error::Retry(_) | Error::Fenced { .. } => self.clone(),
            Error::Rejected(_) => Error::rejected(REFUSED),
            Error::Failed(_) => Error::failed(FAILED),
            Error::Unknown(_) => Error::Unknown(UNCONFIRMED.to_owned()),
        }
    }

    /// Returns the text for a response. A handler may have wrapped any error in [`Error::Failed`], so that text
    /// is only logged.
    pub(super) fn into_response_text(self) -> String {
        let Error::Failed(cause) = self else { return self.to_string() };
        if cause != FAILED {
            tracing::error!(error = cause, "a request failed");
        }
        FAILED.to_owned()
    }

    pub(super) fn from_panic(function: &str, panic: &(dyn Any + Send)) -> Error {
        Error::Failed(format!("{function} panicked: {}", panic_message(panic)))
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        status_with_outcome(error.outcome(), error.into_response_text())
    }
}

impl From<Error> for RegionError {
    fn from(error: Error) -> RegionError {
        match error {
            Error::Fenced { newest } => RegionError::fenced(newest),
            other => RegionError::new(other.to_string()),
        }
    }
}

/// Records the outcome of a request that its region had admitted.
pub fn record_outcome(request: TrackedRequest<'_>, error: Option<&Error>) {
    match error {
        None => request.succeeded(),
        Some(Error::Rejected(_) | Error::Fenced { .. }) => request.refused(),
        Some(error) if error.is_overloaded() => request.refused(),
        Some(error) => request.failed(error),
    }
}

pub(super) fn not_admitted(error: NotAdmitted) -> Error {
    Error::Retry(error.to_string())
}

pub(super) fn status_with_outcome(outcome: Option<&'static str>, message: String) -> Status {
    let Some(outcome) = outcome else { return Status::aborted(message) };
    // Service meshes and the retry policies of gRPC clients would repeat a call after `UNAVAILABLE`.
    let mut status =
        if outcome == RETRY { Status::failed_precondition(message) } else { Status::unknown(message) };
    status.metadata_mut().insert(OUTCOME, MetadataValue::from_static(outcome));
    status
}

/// Returns whether a status is marked with this outcome.
pub fn has_outcome(status: &Status, outcome: &str) -> bool {
    status.metadata().get(OUTCOME).is_some_and(|mark| mark == outcome)
}

/// Awaits a call into the user's code, and turns a panic into [`Error::Failed`].
pub(super) async fn catch_panic<T>(function: &str, call: impl Future<Output = Result<T>>) -> Result<T> {
    AssertUnwindSafe(call)
        .catch_unwind()
        .await
        .unwrap_or_else(|panic| Err(Error::from_panic(function, &*panic)))
}

/// Like [`catch_panic`], and returns [`Error::Retry`] if the call exceeds `limit`.
pub(super) async fn within<T>(
    limit: Duration,
    name: &str,
    call: impl Future<Output = Result<T>>,
) -> Result<T> {
    let ended = timeout(limit, catch_panic(name, call)).await;
    ended.map_err(|_| Error::Retry(format!("{name} did not finish within {limit:?}")))?
}
