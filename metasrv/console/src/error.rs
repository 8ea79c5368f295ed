//! Error responses of the console's API.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use metasrv_base::wire::is_not_leader;
use metasrv_report::dry_run::DryRunError;
use serde_json::json;
use tonic::{Code, Status};

/// An API error: an HTTP status, a stable code, a message and an optional suggested command.
#[derive(Debug)]
pub struct Error {
    status: StatusCode,
    code: &'static str,
    /// Human-readable description of the cause.
    pub message: String,
    command: Option<&'static str>,
    /// The invalid parameter or field, if any. `message` then leaves out its name.
    field: Option<String>,
}

impl Error {
    fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Error {
        Error { status, code, message: message.into(), command: None, field: None }
    }

    /// Sets the command that the error suggests to the user.
    pub fn with_command(self, command: &'static str) -> Error {
        Error { command: Some(command), ..self }
    }

    /// Removes the suggested command.
    pub fn without_command(self) -> Error {
        Error { command: None, ..self }
    }

    /// Creates a 400 error for an invalid parameter or field.
    pub fn invalid_field(field: &str, message: impl Into<String>) -> Error {
        Error { field: Some(field.to_owned()), ..Error::bad_request(message) }
    }

    /// Creates a 400 error for `text`, which a parser rejected as a `noun` for the reason `why`.
    pub fn invalid_value(field: &str, text: &str, noun: &str, why: &str) -> Error {
        Error::invalid_field(field, format!("{text:?} is not a valid {noun}: {why}"))
    }

    /// Creates a 400 error for an invalid request.
    pub fn bad_request(message: impl Into<String>) -> Error {
        Error::new(StatusCode::BAD_REQUEST, "wrong_request", message)
    }

    /// Creates a 403 error for a client that lacks permission.
    pub fn forbidden(message: impl Into<String>) -> Error {
        Error::new(StatusCode::FORBIDDEN, "not_allowed", message).with_command("metactl console")
    }

    /// Creates a 404 error for a resource that does not exist.
    pub fn not_found(message: impl Into<String>) -> Error {
        Error::new(StatusCode::NOT_FOUND, "not_found", message)
    }

    /// Creates a 409 error for a request that a safety check refused.
    pub fn refused(message: impl Into<String>) -> Error {
        Error::new(StatusCode::CONFLICT, "refused", message)
    }

    /// Creates a 503 error for a request that needs a leader while there is none.
    pub fn no_leader(message: impl Into<String>) -> Error {
        Error { code: "no_leader", ..Error::unavailable(message) }
    }

    /// Creates a 503 error for a request that had no effect and may succeed later.
    pub fn unavailable(message: impl Into<String>) -> Error {
        Error::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message).with_command("metactl doctor")
    }

    /// Creates a 503 error for a request beyond the limit of concurrent requests or streams.
    pub fn too_many_readers(message: impl Into<String>) -> Error {
        Error::new(StatusCode::SERVICE_UNAVAILABLE, "too_many_readers", message)
            .with_command("metactl console")
    }

    /// Converts the gRPC error of a change that was already sent. Unless the leader itself refused the
    /// change, it may have been applied, and the result is a 504 `outcome_unknown`.
    pub fn from_change_status(status: Status) -> Error {
        let is_lost = matches!(
            status.code(),
            Code::Aborted | Code::DeadlineExceeded | Code::Unknown | Code::Internal | Code::Cancelled
        );
        if !is_lost && std::error::Error::source(&status).is_none() {
            return status.into();
        }
        let message = format!(
            "{}. The change may have been applied. Check the history before you retry",
            status.message()
        );
        Error::new(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", message)
            .with_command("metactl events --limit 10")
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        let message = status.message();
        match status.code() {
            Code::InvalidArgument => Error::bad_request(message),
            Code::NotFound => Error::not_found(message),
            Code::PermissionDenied => Error::forbidden(message),
            Code::FailedPrecondition if is_not_leader(&status) => Error::no_leader(message),
            Code::Unimplemented if message.is_empty() => Error::refused(
                "a replica runs a version that does not support this request. Upgrade that replica",
            )
            .with_command("metactl member list"),
            Code::FailedPrecondition | Code::ResourceExhausted | Code::Unimplemented => {
                Error::refused(message)
            }
            _ => Error::unavailable(message),
        }
    }
}

impl From<DryRunError> for Error {
    fn from(obstacle: DryRunError) -> Error {
        match obstacle {
            DryRunError::Refused(why) => Error::refused(why),
            DryRunError::NotFound(what) => Error::not_found(format!("there is no {what}")),
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let Error { status, code, message: detail, command, field } = self;
        let retry_ms = (status == StatusCode::SERVICE_UNAVAILABLE).then_some(1_000);
        let error = json!({
            "code": code,
            "message": field.as_ref().map_or_else(|| detail.clone(), |field| format!("{field}: {detail}")),
            "field": field,
            "detail": detail,
            "command": command,
            "retry_ms": retry_ms,
        });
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
            (metasrv_base::wire::not_leader_status("any text"), 503),
            (Status::failed_precondition("it is being drained"), 409),
        ] {
            assert_eq!(Error::from_change_status(status.clone()).status, http, "{status}");
        }
    }
}
