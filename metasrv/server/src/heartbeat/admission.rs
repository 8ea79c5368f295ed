//! Checks whether a node may send a heartbeat: the limits of a sidecar's certificate, and those of fencing mode.

use std::time::Duration;

use metasrv_leader::{Leader, NotAdmitted};
use metasrv_proto::meta::HeartbeatRequest;
use tonic::Status;

/// Maximum time that a heartbeat waits for its storage's exemption to be stored.
const EXEMPTION_TIMEOUT: Duration = Duration::from_secs(1);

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

/// Checks that fencing mode admits a datanode that does not fence. Changes nothing.
pub(super) fn check_unfenced(leader: &Leader, storage: &str) -> Result<(), Status> {
    match leader.fencing().needs_exemption(storage).map_err(refusal)? {
        true => Err(refusal(NotAdmitted::NotYet)),
        false => Ok(()),
    }
}

fn refusal(why: NotAdmitted) -> Status {
    match why {
        NotAdmitted::NotYet => Status::unavailable(why.to_string()),
        _ => Status::failed_precondition(why.to_string()),
    }
}

/// Admits a datanode that does not fence. In fencing mode, exempts its storage first if necessary.
pub(super) async fn admit_unfenced(leader: &Leader, storage: &str) -> Result<(), Status> {
    if !leader.fencing().needs_exemption(storage).map_err(refusal)? {
        return Ok(());
    }
    Box::pin(leader.fencing().request_exemption(storage, EXEMPTION_TIMEOUT)).await;
    check_unfenced(leader, storage)
}
