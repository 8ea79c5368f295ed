//! Classifies etcd and transport errors as store errors.

use std::error::Error as _;

use etcd_client::Error;
use tonic::{Code, Status};

use crate::store::StoreError;

/// Fragments of etcd's error messages for a rejected user, token or role. They are matched by text, because
/// etcd's election API drops the status codes.
const AUTH_ERROR_MESSAGES: [&str; 7] = [
    "permission denied",
    "authentication failed",
    "user name not found",
    "authentication is not enabled",
    USER_EMPTY,
    TOKEN_INVALID,
    TOKEN_OLD,
];
const USER_EMPTY: &str = "user name is empty";
const TOKEN_INVALID: &str = "invalid auth token";
const TOKEN_OLD: &str = "revision of auth store is old";

/// Converts an etcd client error to a [`StoreError`]. Returns [`StoreError::Unknown`] unless the request
/// certainly had no effect.
pub fn classify(operation: &'static str, error: &Error) -> StoreError {
    let why = describe(error);
    let Error::GRpcStatus(status) = error else {
        return match error {
            Error::InvalidArgs(_) | Error::InvalidUri(_) => StoreError::Invalid { why },
            _ if is_connect_error(error.source()) => StoreError::Unavailable { operation, why },
            _ => StoreError::Unknown { operation, why },
        };
    };
    let message = status.message();
    match status.code() {
        Code::ResourceExhausted if message.contains("space exceeded") => StoreError::OutOfSpace,
        // etcd's gRPC server sends this for a request far above `--max-request-bytes`.
        Code::ResourceExhausted if message.contains("received message larger than max") => {
            StoreError::TooLarge { what: message.to_owned() }
        }
        Code::PermissionDenied | Code::Unauthenticated | Code::Unimplemented => {
            StoreError::Refused { operation, why }
        }
        _ if AUTH_ERROR_MESSAGES.iter().any(|words| message.contains(words)) => {
            StoreError::Refused { operation, why }
        }
        Code::InvalidArgument if message.contains("too many operations") || message.contains("too large") => {
            StoreError::TooLarge { what: message.to_owned() }
        }
        Code::InvalidArgument | Code::OutOfRange | Code::NotFound => classify_rejection(message),
        _ if is_connect_error(status.source()) => StoreError::Unavailable { operation, why },
        _ => StoreError::Unknown { operation, why },
    }
}

/// Returns the error for a request that was rejected with this message.
fn classify_rejection(message: &str) -> StoreError {
    let why = message.to_owned();
    if message.contains("compacted") {
        StoreError::Compacted { why }
    } else if message.contains("message length too large") {
        StoreError::MessageTooLarge { why }
    } else {
        StoreError::Invalid { why }
    }
}

/// Returns whether a keep-alive failed because the lease is gone. etcd-client reports a response with TTL 0 this way.
pub(super) fn is_lease_gone(error: &Error) -> bool {
    matches!(error, Error::LeaseKeepAliveError(why) if why.contains("not found"))
}

/// Returns whether a request failed because its auth token is missing, invalid or outdated.
pub(super) fn needs_new_token(error: &Error) -> bool {
    let Error::GRpcStatus(status) = error else { return false };
    [USER_EMPTY, TOKEN_INVALID, TOKEN_OLD].iter().any(|words| status.message().contains(words))
}

/// Returns whether the status shows that authentication is disabled in etcd.
pub(super) fn is_no_auth(status: &Status) -> bool {
    status.message().contains("authentication is not enabled")
}

/// Formats an error on one line with its innermost cause, because "connection refused" is more useful than
/// "transport error".
fn describe(error: &Error) -> String {
    let (mut text, mut next) = match error {
        Error::GRpcStatus(status) => (format!("{:?}: {}", status.code(), status.message()), status.source()),
        error => (error.to_string(), error.source()),
    };
    let mut innermost = None;
    while let Some(cause) = next {
        innermost = Some(cause.to_string());
        next = cause.source();
    }
    if let Some(cause) = innermost.filter(|cause| !text.contains(cause)) {
        text.push_str(": ");
        text.push_str(&cause);
    }
    text
}

/// Returns whether the error shows that no connection was established, so that nothing can have been sent.
fn is_connect_error(error: Option<&(dyn std::error::Error + 'static)>) -> bool {
    let mut next = error;
    while let Some(error) = next {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        if let Some(io) = error.downcast_ref::<std::io::Error>() {
            return io.kind() == std::io::ErrorKind::ConnectionRefused;
        }
        next = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_with_the_same_code_are_told_apart_by_their_message() {
        let classified = |message| classify("list", &Error::GRpcStatus(Status::out_of_range(message)));
        let compacted = classified("etcdserver: mvcc: required revision has been compacted");
        assert!(matches!(compacted, StoreError::Compacted { .. }), "{compacted:?}");
        let large =
            classified("Error, decoded message length too large: found 9 bytes, the limit is: 4 bytes");
        assert!(matches!(large, StoreError::MessageTooLarge { .. }), "{large:?}");
        let future = classified("etcdserver: mvcc: required revision is a future revision");
        assert!(matches!(future, StoreError::Invalid { .. }), "{future:?}");
    }

    #[test]
    fn only_a_missing_lease_counts_as_gone() {
        assert!(is_lease_gone(&Error::LeaseKeepAliveError("lease not found".to_owned())));
        assert!(!is_lease_gone(&Error::LeaseKeepAliveError("channel closed".to_owned())));
    }
}
