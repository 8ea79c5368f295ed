//! The `Supervisor` gRPC service: receives notices that a datanode process is stopping or has exited.
//!
//! A stopping process keeps writing while its regions are migrated away, so a graceful stop costs writers no
//! more than a migration. Regions that were not moved in time are released once the process reports that its
//! writes have ended.
//!
//! An exit certificate ends the wait for the leases of exactly one process, identified by its nonce. A
//! supervisor resends the certificate until a leader has stored it. The next leader can then finish the
//! failover if this one ends first. A stopping datanode cannot retry for that long, so replicas forward its
//! notice ([`relay`]).

mod relay;

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::authorization::peer;
use metasrv_base::conditions::Kind;
use metasrv_control::ActiveLeader;
use metasrv_core::automatic_id;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_leader::{ControlError, Crash};
use metasrv_proto::admin::certify_end_request::How;
use metasrv_proto::admin::supervisor_server::Supervisor;
use metasrv_proto::admin::{
    CertifyCrashRequest, CertifyEndRequest, CertifyEndResponse, LeaveRequest, LeaveResponse,
    OfferStorageRequest, OfferStorageResponse, ReportStartFailureRequest, ReportStartFailureResponse,
};
use tonic::{Request, Response, Status};

use super::grpc_status;
use super::recover::Recoverer;
use crate::heartbeat::service::ReplicaState;
use relay::LeaveRelay;

/// Maximum number of regions in a `CertifyCrashRequest`.
const MAX_SUSPECTS: usize = 1_024;

/// Length at which a sidecar's description of an exit is cut.
const MAX_WHY_CHARS: usize = 300;

/// Implements the `Supervisor` gRPC service.
pub struct SupervisorService {
    shared: Arc<ReplicaState>,
    relay: Arc<LeaveRelay>,
    recoverer: Arc<Recoverer>,
}

impl SupervisorService {
    /// Creates the service from the replica's shared state.
    pub fn new(shared: Arc<ReplicaState>, recoverer: Arc<Recoverer>) -> SupervisorService {
        SupervisorService { shared, relay: Arc::default(), recoverer }
    }

    /// Returns the task that passes the notices of stopping datanodes on to the next leader. It never ends.
    pub fn relay(&self) -> impl Future<Output = ()> + Send + 'static {
        Arc::clone(&self.relay).run(Arc::clone(&self.shared))
    }

    async fn certify(
        &self,
        request: &CertifyEndRequest,
        crash: Option<&CertifyCrashRequest>,
    ) -> Result<CertifyEndResponse, Status> {
        check_process_id(request.node_id, request.incarnation_nonce)?;
        let Some(how) = &request.how else {
            return Err(Status::invalid_argument("how: an exit code or a signal must be set"));
        };
        let leader = leader_for_installation(&self.shared, request.installation)?;
        let node = NodeKey::datanode(ClusterId(request.cluster_id), NodeId(request.node_id));
        let (code, mut how) = match how {
            How::ExitCode(code) => (*code, format!("exit code {code}, reported by its supervisor")),
            How::Signal(signal) => {
                (signal.saturating_add(128), format!("signal {signal}, reported by its supervisor"))
            }
        };
        if let Some(crash) = crash {
            let suspects = &crash.suspect_region_ids;
            if suspects.len() > MAX_SUSPECTS {
                return Err(Status::invalid_argument(format!(
                    "suspect_region_ids: must have at most {MAX_SUSPECTS} ids"
                )));
            }
            leader.quarantine().note_crash_suspects(
                &node,
                request.incarnation_nonce,
                suspects.iter().copied().map(RegionId).collect(),
            );
            let why: String = crash.why.chars().take(MAX_WHY_CHARS).collect();
            how.extend((!why.is_empty()).then(|| format!(": {why}")));
            if let Some(keyspace) = crashed_keyspace(&leader, &node, crash) {
                let (nonce, age) = (request.incarnation_nonce, Duration::from_millis(crash.age_ms));
                leader.crash_loops().record(
                    &keyspace,
                    Crash { nonce, age, code: Some(code), why },
                    self.shared.clock.now(),
                );
            }
        }
        let ended = leader
            .registrar()
            .confirm_exit(&node, request.incarnation_nonce, &how)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let recorded = leader.nodes().get(&node).and_then(|entry| entry.process.current());
        let newer_is_known =
            ended.is_none() && recorded.is_some_and(|recorded| recorded.epoch > request.node_epoch);
        Ok(CertifyEndResponse { term: leader.leadership().term().0, newer_is_known })
    }

    async fn handle_leave(&self, request: &LeaveRequest) -> Result<LeaveResponse, Status> {
        check_process_id(request.node_id, request.incarnation_nonce)?;
        // Save the notice before the first await: the caller may cancel while the store is unresponsive.
        self.relay.remember(request, &self.shared);
        let response = apply_leave(&self.shared, request).await?;
        self.relay.mark_accepted(request, response.term);
        Ok(response)
    }
}

/// Returns the keyspace of a sidecar whose application has exited without being asked to, if that keyspace exists.
fn crashed_keyspace(leader: &ActiveLeader, node: &NodeKey, crash: &CertifyCrashRequest) -> Option<String> {
    let known = leader
        .nodes()
        .get(node)
        .map(|it| (it.storage.reported_id().to_owned(), it.process.is_leaving() || it.is_dead()));
    let keyspace = match known {
        _ if crash.why.is_empty() && !crash.keyspace.is_empty() => return None,
        Some((storage, has_ended)) if !storage.is_empty() => (!has_ended).then_some(storage)?,
        // The application has failed before the sidecar could join.
        _ => automatic_id::belongs_to(node.id, &crash.keyspace).then(|| crash.keyspace.clone())?,
    };
    leader.keyspaces().ready_keyspaces().values().any(|it| it.name == keyspace).then_some(keyspace)
}

/// Applies a datanode's stop notice. Fails unless this replica leads.
async fn apply_leave(shared: &ReplicaState, request: &LeaveRequest) -> Result<LeaveResponse, Status> {
    let leader = leader_for_installation(shared, request.installation)?;
    let node = NodeKey::datanode(ClusterId(request.cluster_id), NodeId(request.node_id));
    let term = leader.leadership().term().0;
    leader.registrar().announce_leave(&node, request.incarnation_nonce);
    if request.writes_ended {
        let how = "graceful shutdown, with all writes finished";
        let ended = leader.registrar().confirm_exit(&node, request.incarnation_nonce, how).await;
        ended.map_err(|error| Status::unavailable(error.to_string()))?;
        return Ok(LeaveResponse { term, why: String::new() });
    }
    match leader.control().send(*request).await {
        Ok(_) => Ok(LeaveResponse { term, why: String::new() }),
        Err(error @ (ControlError::Refused(_) | ControlError::NotFound(_) | ControlError::Exhausted(_))) => {
            Ok(LeaveResponse { term, why: error.to_string() })
        }
        Err(error) => Err(Status::unavailable(error.to_string())),
    }
}

/// Returns this replica's leader state, after checking the caller's installation id. An id of 0 means that
/// the node has none yet.
fn leader_for_installation(shared: &ReplicaState, installation: u64) -> Result<Arc<ActiveLeader>, Status> {
    let leader = grpc_status::require_leader(shared)?;
    if installation != 0 && installation != leader.leadership().installation() {
        return Err(Status::invalid_argument(format!(
            "installation: the datanode belongs to {installation:016x}, but this cluster is {:016x}",
            leader.leadership().installation()
        )));
    }
    Ok(leader)
}

/// Checks that a request identifies a process: the node id and the nonce must be nonzero.
fn check_process_id(node_id: u64, nonce: u64) -> Result<(), Status> {
    if node_id == 0 {
        return Err(Status::invalid_argument("node_id: must be at least 1"));
    }
    if nonce == 0 {
        return Err(Status::invalid_argument("incarnation_nonce: must not be 0"));
    }
    Ok(())
}

#[tonic::async_trait]
impl Supervisor for SupervisorService {
    async fn certify_end(
        &self,
        request: Request<CertifyEndRequest>,
    ) -> Result<Response<CertifyEndResponse>, Status> {
        let node =
            NodeKey::datanode(ClusterId(request.get_ref().cluster_id), NodeId(request.get_ref().node_id));
        self.shared.admission.require_node_or_sidecar(&peer(&request), &node)?;
        let result = self.certify(request.get_ref(), None).await;
        grpc_status::count_and_respond(&self.shared, "certify_end", result)
    }

    async fn certify_crash(
        &self,
        request: Request<CertifyCrashRequest>,
    ) -> Result<Response<CertifyEndResponse>, Status> {
        let end = request.get_ref().end.unwrap_or_default();
        let node = NodeKey::datanode(ClusterId(end.cluster_id), NodeId(end.node_id));
        self.shared.admission.require_node_or_sidecar(&peer(&request), &node)?;
        let result = self.certify(&end, Some(request.get_ref())).await;
        grpc_status::count_and_respond(&self.shared, "certify_end", result)
    }

    async fn report_start_failure(
        &self,
        request: Request<ReportStartFailureRequest>,
    ) -> Result<Response<ReportStartFailureResponse>, Status> {
        let ReportStartFailureRequest { cluster_id, node_id, error } = request.get_ref();
        let node = NodeKey::datanode(ClusterId(*cluster_id), NodeId(*node_id));
        self.shared.admission.require_node_or_sidecar(&peer(&request), &node)?;
        let (leader, now) = (grpc_status::require_leader(&self.shared)?, self.shared.clock.now());
        // A second process of a running datanode fails too, for example because the data directory is locked.
        if leader.nodes().get(&node).is_none_or(|entry| leader.nodes().contact(&entry, now) != Contact::Heard)
        {
            self.shared.metrics.found.raise(Kind::StartFailed, &node.to_string(), error, now);
        }
        Ok(Response::new(ReportStartFailureResponse {}))
    }

    async fn offer_storage(
        &self,
        request: Request<OfferStorageRequest>,
    ) -> Result<Response<OfferStorageResponse>, Status> {
        let node =
            NodeKey::datanode(ClusterId(request.get_ref().cluster_id), NodeId(request.get_ref().node_id));
        let (caller, mut request) = (peer(&request), request.into_inner());
        if let Some(keyspace) = self.shared.admission.require_node_or_sidecar(&caller, &node)? {
            (request.is_sidecar, request.storage.get_or_insert_default().id) = (true, keyspace.to_owned());
        }
        self.recoverer.offer(request).map(Response::new)
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        let node =
            NodeKey::datanode(ClusterId(request.get_ref().cluster_id), NodeId(request.get_ref().node_id));
        let caller = peer(&request);
        if !caller.0.as_deref().is_some_and(|identity| identity.is_replica()) {
            self.shared.admission.require_node_or_sidecar(&caller, &node)?;
        }
        let result = self.handle_leave(request.get_ref()).await;
        grpc_status::count_and_respond(&self.shared, "leave", result)
    }
}
