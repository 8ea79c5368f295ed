//! [`Refusal`]: a response that comes from the sidecar instead of the application.

use parking_lot::Mutex;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use datanode::internal::stream::grpc_status;
use datanode::internal::{RETRY, from_status, has_outcome, is_overloaded};
use datanode::shard::Error;
use tokio::time::Instant;
use tonic::{Code, Status};

/// Minimum time between two log lines about failures on the public port.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) enum Refusal {
    /// The request is wrong, and has not reached an application.
    Invalid(StatusCode, String),
    /// The request had no effect, or its outcome is unknown.
    Failed(Status),
}

impl Refusal {
    pub fn new(status: StatusCode, why: impl Into<String>) -> Refusal {
        Refusal::Invalid(status, why.into())
    }

    pub fn is_overloaded(&self) -> bool {
        matches!(self, Refusal::Failed(status) if is_overloaded(status))
    }

    /// Moves an operator's details to the log, which gets a limited number of them.
    pub fn for_end_user(self, logged_at: &Mutex<Option<Instant>>) -> Refusal {
        let status = match self {
            Refusal::Failed(status) if !is_overloaded(&status) => status,
            other => return other,
        };
        let logged_at = &mut *logged_at.lock();
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            tracing::warn!("a request on the public port has failed: {}", status.message());
        }
        Refusal::from(match has_outcome(&status, RETRY) {
            true => Error::Retry("the service is unavailable. Try again".to_owned()),
            false => Error::Unknown("the service did not respond".to_owned()),
        })
    }

    pub fn into_http(self) -> Response {
        match self {
            Refusal::Invalid(status, why) => (status, format!("{why}\n")).into_response(),
            Refusal::Failed(status) => from_status(&status),
        }
    }

    /// gRPC clients turn both 503 and 504 into `UNAVAILABLE` and retry that, so an unknown outcome needs its own code.
    pub fn into_grpc(self) -> Response {
        let mut response = Response::new(Body::empty());
        *response.headers_mut() = match self {
            Refusal::Invalid(StatusCode::NOT_FOUND, why) => grpc_status(Code::Unimplemented, &why),
            Refusal::Invalid(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, why) => {
                grpc_status(Code::ResourceExhausted, &why)
            }
            Refusal::Invalid(_, why) => grpc_status(Code::InvalidArgument, &why),
            Refusal::Failed(status) if has_outcome(&status, RETRY) => {
                grpc_status(Code::Unavailable, status.message())
            }
            Refusal::Failed(status) => grpc_status(Code::Unknown, status.message()),
        };
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response
    }
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        Refusal::Failed(status)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        Refusal::Failed(error.into())
    }
}
