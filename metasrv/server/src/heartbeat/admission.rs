//! Checks whether a node may send a heartbeat: the limits of a sidecar's certificate, and those of its storage.

use metasrv_leader::NotAdmitted;
use metasrv_proto::meta::HeartbeatRequest;
use tonic::Status;

/// Checks a request of a datanode whose certificate permits only `keyspace`. A datanode that names no keyspace would
/// receive all regions, so the handshake must name it.
pub(super) fn check_keyspace(
    keyspace: &str,
    request: &HeartbeatRequest,
    is_handshake: bool,
) -> Result<(), Status> {
    let serves_it = request.info.as_ref().map_or(!is_handshake, |info| info.keyspaces == [keyspace]);
    if serves_it && request.storage.as_ref().map_or(!is_handshake, |storage| storage.id == keyspace) {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "the client certificate permits only a sidecar of keyspace {keyspace}"
    )))
}

/// Returns the status for a datanode that its storage does not admit.
pub(super) fn refusal(why: NotAdmitted) -> Status {
    match why {
        NotAdmitted::NotYet => Status::unavailable(why.to_string()),
        NotAdmitted::StorageFences(_) => Status::failed_precondition(why.to_string()),
    }
}
