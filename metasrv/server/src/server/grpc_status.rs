//! Helpers shared by the operator services: leader checks, validation, request metrics and gRPC status codes.
//!
//! | control loop error | gRPC status |
//! | --- | --- |
//! | not found | `NOT_FOUND` |
//! | invalid field | `INVALID_ARGUMENT` |
//! | rejected by a safety check | `FAILED_PRECONDITION`, without a leader address |
//! | no eligible node | `RESOURCE_EXHAUSTED` |
//! | queue full, or rejected by the store; nothing was done | `UNAVAILABLE` |
//! | the term ended before anything was done | `FAILED_PRECONDITION`, marked as not leader |
//! | leadership ended, or timeout; the command may have run | `ABORTED`, `DEADLINE_EXCEEDED` |

use std::sync::Arc;

use metasrv_base::limits::MAX_REASON_BYTES;
use metasrv_base::wire::not_leader_status;
use metasrv_control::ActiveLeader;
use metasrv_core::follower::MAX_FOLLOWERS;
use metasrv_leader::ControlError;
use tonic::metadata::MetadataValue;
use tonic::{Code, Response, Status};

use crate::election::observer::KnownLeader;
use crate::heartbeat::service::ReplicaState;

/// Returns this replica's leader state.
///
/// # Errors
/// Returns `FAILED_PRECONDITION` on a standby. The metadata carries the leader's address, if known.
pub fn require_leader(shared: &ReplicaState) -> Result<Arc<ActiveLeader>, Status> {
    shared.leading().ok_or_else(|| not_leader(shared))
}

/// Returns the leader if it is another replica, unless the view of the election is stale.
pub fn current_other_leader(shared: &ReplicaState) -> Option<KnownLeader> {
    let is_stale = shared.view.borrow().stale_age(shared.clock.now()).is_some();
    shared.other_leader().filter(|_| !is_stale)
}

fn not_leader(shared: &ReplicaState) -> Status {
    let known = current_other_leader(shared);
    let mut status = not_leader_status(match &known {
        Some(known) => format!("this replica does not lead; the leader is {} at {}", known.name, known.addr),
        None => "this replica does not lead, and no leader is known".to_owned(),
    });
    if let Some(Ok(addr)) = known.map(|known| MetadataValue::try_from(known.addr)) {
        status.metadata_mut().insert("metasrv-leader", addr);
    }
    status
}

/// Validates a number of followers.
///
/// # Errors
/// Returns `INVALID_ARGUMENT` if the number is too high.
pub fn check_followers(followers: u32) -> Result<(), Status> {
    if followers > MAX_FOLLOWERS {
        let why = format!("followers: must be between 0 and {MAX_FOLLOWERS}, not {followers}");
        return Err(Status::invalid_argument(why));
    }
    Ok(())
}

/// Validates the length of the reason that an operator gave for a command.
///
/// # Errors
/// Returns `RESOURCE_EXHAUSTED` if the reason is too long.
pub fn check_reason(reason: &str) -> Result<(), Status> {
    if reason.len() > MAX_REASON_BYTES {
        return Err(Status::resource_exhausted(format!(
            "reason: must be at most {MAX_REASON_BYTES} bytes long"
        )));
    }
    Ok(())
}

/// Counts a call by method and status code, and wraps its result in a response.
///
/// # Errors
/// Returns the error in `result` unchanged.
pub fn count_and_respond<T>(
    shared: &ReplicaState,
    method: &str,
    result: Result<T, Status>,
) -> Result<Response<T>, Status> {
    let code = result.as_ref().err().map_or(Code::Ok, Status::code);
    shared.metrics.admin_requests.with_label_values(&[method, &format!("{code:?}")]).inc();
    if !tracing::Span::current().is_none() {
        tracing::info!(method, ?code, "handled a request");
    }
    result.map(Response::new)
}

/// Converts a control loop error into a gRPC status.
pub fn from_control_error(error: ControlError) -> Status {
    let words = error.to_string();
    match error {
        // The not-leader marker makes a client find the leader and retry.
        ControlError::NotLeading => not_leader_status(words),
        ControlError::Ended => Status::aborted(words),
        ControlError::Busy | ControlError::Store(_) => Status::unavailable(words),
        ControlError::TimedOut => Status::deadline_exceeded(words),
        ControlError::NotFound(_) => Status::not_found(words),
        ControlError::Invalid { .. } => Status::invalid_argument(words),
        ControlError::Refused(_) => Status::failed_precondition(words),
        ControlError::Exhausted(_) => Status::resource_exhausted(words),
    }
}

#[cfg(test)]
mod tests {
    use metasrv_store::store::StoreError;
    use metasrv_store::store::fenced::CommitError;
    use tonic::Code;

    use super::*;

    #[test]
    fn each_refusal_has_its_code_and_names_no_other_leader() {
        let cases = [
            (ControlError::NotFound("there is no region 7".to_owned()), Code::NotFound),
            (ControlError::Invalid { field: "order", why: "must be set".to_owned() }, Code::InvalidArgument),
            (ControlError::Refused("it is there already".to_owned()), Code::FailedPrecondition),
            (ControlError::Exhausted("no node is left".to_owned()), Code::ResourceExhausted),
            (ControlError::Busy, Code::Unavailable),
            (ControlError::Store(CommitError::Refused(StoreError::OutOfSpace)), Code::Unavailable),
            (ControlError::TimedOut, Code::DeadlineExceeded),
            (ControlError::NotLeading, Code::FailedPrecondition),
            (ControlError::Ended, Code::Aborted),
        ];
        for (error, code) in cases {
            let status = from_control_error(error.clone());
            assert_eq!(status.code(), code, "{error:?}");
            assert_eq!(status.message(), error.to_string());
            let metadata = status.metadata();
            assert!(
                !metadata.contains_key("metasrv-leader"),
                "a client would go to another replica: {error:?}"
            );
            assert_eq!(
                metadata.contains_key("metasrv-not-leader"),
                matches!(error, ControlError::NotLeading)
            );
        }
    }
}
