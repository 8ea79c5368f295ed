//! [`Refusal`]: a response that comes from the sidecar instead of the application.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use datanode::internal::stream::grpc_status;
use datanode::internal::{RETRY, from_status, has_outcome, is_overloaded};
use datanode::shard::Error;
use tonic::{Code, Status};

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
