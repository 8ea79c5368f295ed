//! Judges a routed request for the region's health and the metrics, by its status in HTTP or gRPC.

use axum::http::{HeaderMap, StatusCode};
use datanode::shard::Error;
use tonic::Code;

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

#[cfg(test)]
mod tests {
    use super::*;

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
