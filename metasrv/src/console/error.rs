//! Why a request gets no answer: a stable code, the cause in words, and what to type.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;
use tonic::{Code, Status};

use crate::report::dry_run::Obstacle;

/// See the module.
#[derive(Debug)]
pub struct Error {
    status: StatusCode,
    code: &'static str,
    /// The cause.
    pub message: String,
    command: Option<&'static str>,
}

impl Error {
    fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Error {
        Error { status, code, message: message.into(), command: None }
    }

    /// The same with what to type.
    pub fn typing(self, command: &'static str) -> Error {
        Error { command: Some(command), ..self }
    }

    /// The request cannot be meant.
    pub fn wrong(message: impl Into<String>) -> Error {
        Error::new(StatusCode::BAD_REQUEST, "wrong_request", message)
    }

    /// Whoever asks may not.
    pub fn forbidden(message: impl Into<String>) -> Error {
        Error::new(StatusCode::FORBIDDEN, "not_allowed", message).typing("metactl console")
    }

    /// What it is about does not exist.
    pub fn not_found(message: impl Into<String>) -> Error {
        Error::new(StatusCode::NOT_FOUND, "not_found", message)
    }

    /// A safety check refuses it.
    pub fn refused(message: impl Into<String>) -> Error {
        Error::new(StatusCode::CONFLICT, "refused", message)
    }

    /// It takes a leader.
    pub fn no_leader(message: impl Into<String>) -> Error {
        Error { code: "no_leader", ..Error::unavailable(message) }
    }

    /// Nothing was done, and it may work later.
    pub fn unavailable(message: impl Into<String>) -> Error {
        Error::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message).typing("metactl doctor")
    }

    /// All places for readers are taken.
    pub fn crowded(message: impl Into<String>) -> Error {
        Error::new(StatusCode::SERVICE_UNAVAILABLE, "too_many_readers", message).typing("metactl console")
    }

    /// Of a change that was sent. Unless the leader itself has refused it, it may have been made.
    pub fn of_change(status: Status) -> Error {
        let is_lost = matches!(
            status.code(),
            Code::Aborted | Code::DeadlineExceeded | Code::Unknown | Code::Internal | Code::Cancelled
        );
        if !is_lost && std::error::Error::source(&status).is_none() {
            return status.into();
        }
        let message =
            format!("{}. It may have been done: look at the history before you repeat it", status.message());
        Error::new(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", message)
            .typing("metactl events --limit 10")
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        let message = status.message();
        match status.code() {
            Code::InvalidArgument => Error::wrong(message),
            Code::NotFound => Error::not_found(message),
            Code::PermissionDenied => Error::forbidden(message),
            Code::FailedPrecondition if message.starts_with("this replica does not lead") => {
                Error::no_leader(message)
            }
            Code::Unimplemented if message.is_empty() => {
                Error::refused("a replica is too old for this: upgrade it").typing("metactl member list")
            }
            Code::FailedPrecondition | Code::ResourceExhausted | Code::Unimplemented => {
                Error::refused(message)
            }
            _ => Error::unavailable(message),
        }
    }
}

impl From<Obstacle> for Error {
    fn from(obstacle: Obstacle) -> Error {
        match obstacle {
            Obstacle::Refused(why) => Error::refused(why),
            Obstacle::NotFound(what) => Error::not_found(format!("there is no {what}")),
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let Error { status, code, message, command } = self;
        let retry_ms = (status == StatusCode::SERVICE_UNAVAILABLE).then_some(1_000);
        let error = json!({ "code": code, "message": message, "command": command, "retry_ms": retry_ms });
        (status, [(header::CONTENT_TYPE, "application/json")], format!("{}\n", json!({ "error": error })))
            .into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_whose_answer_is_lost_is_not_called_undone() {
        for (status, http) in [
            (Status::aborted("leadership ended"), 504),
            (Status::unknown("the connection broke"), 504),
            (Status::unavailable("too many wait"), 503),
            (Status::failed_precondition(crate::leader::ControlError::NotLeading.to_string()), 503),
            (Status::failed_precondition("it is being drained"), 409),
        ] {
            assert_eq!(Error::of_change(status.clone()).status, http, "{status}");
        }
    }
}
