//! Judges a routed request for the region's health and the metrics, by its status in HTTP or gRPC.

use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use datanode::shard::Error;
use tonic::{Code, Status};

/// Returns the error that a response's status stands for.
pub(crate) fn of_status(status: StatusCode) -> Option<Error> {
    match status {
        _ if status.is_client_error() || status == StatusCode::NOT_IMPLEMENTED => Some(Error::rejected("")),
        _ if status.is_server_error() => Some(Error::Failed(format!("a request got status {status}"))),
        _ => None,
    }
}

/// Returns the outcome of a gRPC call, if these headers or trailers have its status.
pub(crate) fn of_grpc(fields: &HeaderMap) -> Option<Result<(), Error>> {
    Some(match Code::from_bytes(fields.get("grpc-status")?.as_bytes()) {
        Code::Ok => Ok(()),
        code @ (Code::Unknown | Code::Internal | Code::DataLoss | Code::Unavailable) => {
            Err(Error::Failed(format!("a call got the gRPC status {code:?}")))
        }
        _ => Err(Error::rejected("")),
    })
}

/// Returns the status of a gRPC call that the application has reset after `elapsed`. A server cancels a call whose deadline
/// has passed, and a client that gets that reset itself reports the deadline.
pub(crate) fn of_reset(code: Code, why: String, request: &HeaderMap, elapsed: Duration) -> Status {
    let is_late = code == Code::Cancelled && grpc_timeout(request).is_some_and(|timeout| elapsed >= timeout);
    Status::new(
        if is_late { Code::DeadlineExceeded } else { code },
        format!("the application reset the call: {why}"),
    )
}

fn grpc_timeout(request: &HeaderMap) -> Option<Duration> {
    let text = request.get("grpc-timeout")?.to_str().ok()?;
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_mins(1),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancelled_call_has_exceeded_its_deadline_only_if_that_has_passed() {
        for (code, timeout, expected) in [
            (Code::Cancelled, "100m", Code::DeadlineExceeded),
            (Code::Cancelled, "99999u", Code::DeadlineExceeded),
            (Code::Cancelled, "1S", Code::Cancelled),
            (Code::Cancelled, "", Code::Cancelled),
            (Code::Internal, "1n", Code::Internal),
        ] {
            let request = HeaderMap::from_iter([("grpc-timeout".parse().unwrap(), timeout.parse().unwrap())]);
            assert_eq!(of_reset(code, String::new(), &request, Duration::from_millis(100)).code(), expected);
        }
    }

    #[test]
    fn only_codes_that_blame_the_server_are_failures() {
        let outcome =
            |code: i32| of_grpc(&HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.into())]));
        let failures: Vec<_> =
            (0..17).filter(|code| matches!(outcome(*code), Some(Err(Error::Failed(_))))).collect();
        assert_eq!(failures, [2, 13, 14, 15]);
        assert_eq!((outcome(0), of_grpc(&HeaderMap::new())), (Some(Ok(())), None));
    }
}
