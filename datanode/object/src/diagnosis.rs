//! Turns errors of the S3 client into messages that name the cause and the cure.
//!
//! The body of an S3 error can quote the signed request, including a session token. So a message never contains a response body: only
//! the status and the error code are taken from it.

use std::error::Error as StdError;
use std::io::ErrorKind;

use object_store::Error;

const FULL: &str =
    "the bucket is full. Add space, or free some with `datanode storage sweep --keep 0s --yes`";

pub(crate) const SILENT: &str = "the S3 server does not respond. Check --storage-endpoint and the network, and that the server is running";

const THROTTLED: &str = "the S3 server is overloaded, or limits the rate of requests";

/// A message that is safe to show and to log.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Diagnosis(String);

/// Returns an error that the engine retries.
pub(crate) fn transient(message: impl Into<String>) -> Error {
    Error::Generic { store: "bucket", source: Box::new(Diagnosis(message.into())) }
}

/// Returns an error that the engine does not retry.
pub(crate) fn permanent(message: impl Into<String>) -> Error {
    Error::NotSupported { source: Box::new(Diagnosis(message.into())) }
}

/// Returns whether the error is a regular answer of a working bucket.
pub(crate) fn is_answer(error: &Error) -> bool {
    matches!(
        error,
        Error::NotFound { .. }
            | Error::AlreadyExists { .. }
            | Error::Precondition { .. }
            | Error::NotModified { .. }
    )
}

/// Returns whether a message says that the bucket is full.
pub(crate) fn is_full(message: &str) -> bool {
    message.contains(FULL)
}

/// Returns whether a message says that the bucket does not exist.
pub(crate) fn is_missing_bucket(message: &str) -> bool {
    message.contains(explain("NoSuchBucket"))
}

/// Returns whether a message has an error code with which the server blames itself. A bare HTTP status does not count, because a
/// proxy at a mistyped endpoint returns one too.
pub(crate) fn is_server_fault(message: &str) -> bool {
    ["InternalError", "ServiceUnavailable", "SlowDown"]
        .iter()
        .any(|code| message.contains(&format!("error {code}")))
}

/// Returns whether the server has refused the request because of its rate.
pub(crate) fn is_throttled(error: &Error) -> bool {
    message(error).starts_with(THROTTLED)
}

/// Returns the error of a full bucket.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn full() -> Error {
    transient(FULL)
}

/// Replaces the error's source with a diagnosis. A missing bucket becomes a failure, so that it is not taken for a missing object.
pub(crate) fn redact(error: Error) -> Error {
    let message = message(&error);
    if code(&error.to_string()) == Some("NoSuchBucket") {
        return transient(message);
    }
    let source = Box::new(Diagnosis(message));
    match error {
        Error::NotFound { path, .. } => Error::NotFound { path, source },
        Error::AlreadyExists { path, .. } => Error::AlreadyExists { path, source },
        Error::Precondition { path, .. } => Error::Precondition { path, source },
        Error::NotModified { path, .. } => Error::NotModified { path, source },
        Error::NotSupported { .. } | Error::NotImplemented { .. } => Error::NotSupported { source },
        _ => Error::Generic { store: "bucket", source },
    }
}

pub(crate) fn message(error: &Error) -> String {
    if let Some(Diagnosis(message)) = chain(error).find_map(|error| error.downcast_ref()) {
        return message.clone();
    }
    let text = error.to_string();
    let status = status(&text);
    let is_disk_full =
        |error: &std::io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    if status == Some("507") || chain(error).filter_map(|error| error.downcast_ref()).any(is_disk_full) {
        return FULL.to_owned();
    }
    if status == Some("429") {
        return format!("{THROTTLED} (HTTP status 429)");
    }
    if let Some(code) = code(&text) {
        return format!("{} (S3 error {code})", explain(code));
    }
    if let Some(status) = status {
        return match status {
            "401" | "403" => format!("{} (HTTP status {status})", explain("AccessDenied")),
            "500" | "502" | "503" | "504" => {
                format!("the S3 server is failing or overloaded (HTTP status {status})")
            }
            _ => format!(
                "the server responded with HTTP status {status} and no S3 error code. Check that \
                 --storage-endpoint is the S3 API of the server, with the right scheme and port"
            ),
        };
    }
    let cause = cause(error);
    if text.contains("redirect") {
        explain("PermanentRedirect").to_owned()
    } else if text.contains("ETag") && text.contains("missing") {
        "the server's response has no ETag. Check that --storage-endpoint is the S3 API of the server"
            .to_owned()
    } else if cause.contains("UnknownIssuer") {
        "the S3 server's certificate is from an unknown CA. Set AWS_CA_BUNDLE to a file with that CA's certificate".to_owned()
    } else if chain(error).any(|error| error.is::<object_store::client::HttpError>()) {
        format!(
            "the S3 server cannot be reached: {cause}. Check the scheme and port of --storage-endpoint, \
             and that the server is running"
        )
    } else {
        format!("a request to the storage failed: {cause}")
    }
}

/// Returns the code or status of a response, or else the innermost error.
pub(crate) fn cause(error: &Error) -> String {
    let text = error.to_string();
    match (code(&text), status(&text)) {
        (Some(code), _) => format!("error {code}"),
        (None, Some(status)) => format!("HTTP status {status}"),
        (None, None) => {
            chain(error).last().map(ToString::to_string).unwrap_or_default().chars().take(200).collect()
        }
    }
}

/// Returns the error and its sources, from the outermost to the innermost.
fn chain(error: &Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(Some(error as &(dyn StdError + 'static)), |error| (*error).source())
}

fn status(text: &str) -> Option<&str> {
    text.split_once("status code: ")?.1.split(|c: char| !c.is_ascii_digit()).next()
}

fn code(text: &str) -> Option<&str> {
    let (code, _) = text.split_once("<Code>")?.1.split_once("</Code>")?;
    (code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.'))
        .then_some(code)
}

fn explain(code: &str) -> &'static str {
    match code {
        "InvalidAccessKeyId" => "the S3 server does not know the access key. Check AWS_ACCESS_KEY_ID",
        "SignatureDoesNotMatch" => "the S3 server rejects the secret key. Check AWS_SECRET_ACCESS_KEY",
        "ExpiredToken" | "InvalidToken" | "InvalidTokenId" => {
            "the session token is invalid or has expired. Renew or unset AWS_SESSION_TOKEN"
        }
        "AccessDenied" | "AllAccessDisabled" => {
            "access to the bucket is denied. Check the keys, and allow them s3:GetObject, s3:PutObject, s3:DeleteObject and s3:ListBucket"
        }
        "NoSuchBucket" => "the bucket does not exist. Create it, or correct its name in --storage",
        "InvalidBucketName" => "the S3 server rejects the bucket's name. Correct it in --storage",
        "RequestTimeTooSkewed" => {
            "this machine's clock differs too much from the S3 server's. Synchronize both clocks, for example with `timedatectl set-ntp true`"
        }
        "AuthorizationHeaderMalformed"
        | "PermanentRedirect"
        | "IllegalLocationConstraintException"
        | "InvalidRegion" => "the bucket is in another region. Set --storage-region to the bucket's region",
        "NotImplemented" => {
            "the S3 server does not implement the request. It must support conditional writes with If-None-Match and If-Match"
        }
        "SlowDown" | "TooManyRequests" => THROTTLED,
        "ServiceUnavailable" | "InternalError" => "the S3 server is failing or overloaded",
        "XMinioStorageFull" | "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded" | "InsufficientStorage" => {
            FULL
        }
        "NoSuchKey" => "the object does not exist",
        "PreconditionFailed" | "ConditionalRequestConflict" => "another process has changed the object",
        _ => "the S3 server refused the request. Check --storage and --storage-endpoint",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn not_found(body: &str) -> Error {
        let source = format!("Server returned non-2xx status code: 404 Not Found: {body}").into();
        Error::NotFound { path: "regions/1".to_owned(), source }
    }

    #[test]
    fn a_response_body_is_never_repeated() {
        for body in [
            "<Code>SignatureDoesNotMatch</Code>x-amz-security-token:hunter2",
            "<html>hunter2",
            "<Code>hunter2 </Code>",
        ] {
            let error = redact(not_found(body));
            assert!(!format!("{error} {error:?} {}", message(&error)).contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn a_missing_bucket_is_not_a_missing_object() {
        assert!(is_answer(&redact(not_found("<Code>NoSuchKey</Code>"))));
        let error = redact(not_found("<Code>NoSuchBucket</Code>"));
        assert!(!is_answer(&error) && message(&error).starts_with("the bucket does not exist"));
    }
}
