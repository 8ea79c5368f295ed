//! The `Supervisor` service: a process of a datanode is about to end, or has ended and its parent has reaped it.
//!
//! A process that is about to end has its regions moved away first, while it goes on writing to them: an orderly stop costs a region's writers
//! no more than a migration. What could not be moved in time is free once the process has ended its writes and said so.
//!
//! A certificate ends the waiting for the leases of exactly that process, told by its nonce; of any other it proves nothing. A
//! supervisor repeats it until a leader has taken it, which is when it is stored: where that leader ends before it has moved the
//! regions, the next one knows. A datanode that stops cannot wait that long, so replicas pass its notice on: [`relay`].

mod relay;

use std::sync::Arc;

use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_proto::admin::certify_end_request::How;
use metasrv_proto::admin::supervisor_server::Supervisor;
use metasrv_proto::admin::{CertifyEndRequest, CertifyEndResponse, LeaveRequest, LeaveResponse};
use tonic::{Request, Response, Status};

use super::status;
use crate::authorization::peer;
use crate::heartbeat::service::Shared;
use crate::leader::{Command, ControlError, Leader};
use relay::Relay;

/// The service.
pub struct SupervisorService {
    shared: Arc<Shared>,
    relay: Arc<Relay>,
}

impl SupervisorService {
    /// Over what the heartbeat streams share.
    pub fn new(shared: Arc<Shared>) -> SupervisorService {
        SupervisorService { shared, relay: Arc::default() }
    }

    /// Returns the task that passes the notices of stopping datanodes on to the next leader. It never ends.
    pub fn relay(&self) -> impl Future<Output = ()> + Send + 'static {
        Arc::clone(&self.relay).run(Arc::clone(&self.shared))
    }

    async fn certify(&self, request: &CertifyEndRequest) -> Result<CertifyEndResponse, Status> {
        named(request.node_id, request.incarnation_nonce)?;
        let Some(how) = &request.how else {
            return Err(Status::invalid_argument("how: an exit code or a signal must be set"));
        };
        let leader = leader_of(&self.shared, request.installation)?;
        let node = NodeKey::datanode(ClusterId(request.cluster_id), NodeId(request.node_id));
        let how = match how {
            How::ExitCode(code) => format!("exit code {code}: its supervisor has reaped it"),
            How::Signal(signal) => format!("signal {signal}: its supervisor has reaped it"),
        };
        let ended = leader
            .certify_end(&node, request.incarnation_nonce, &how)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let recorded = leader.nodes().get(&node).and_then(|entry| entry.holder.current());
        let newer_is_known =
            ended.is_none() && recorded.is_some_and(|recorded| recorded.epoch > request.node_epoch);
        Ok(CertifyEndResponse { term: leader.term().0, newer_is_known })
    }

    async fn take_leave(&self, request: &LeaveRequest) -> Result<LeaveResponse, Status> {
        named(request.node_id, request.incarnation_nonce)?;
        // Before the first await: the caller may give up while the store does not answer.
        self.relay.remember(request, &self.shared);
        let response = apply_leave(&self.shared, request).await?;
        self.relay.accepted(request, response.term);
        Ok(response)
    }
}

/// Applies a datanode's notice, if this replica leads.
async fn apply_leave(shared: &Shared, request: &LeaveRequest) -> Result<LeaveResponse, Status> {
    let leader = leader_of(shared, request.installation)?;
    let node = NodeKey::datanode(ClusterId(request.cluster_id), NodeId(request.node_id));
    let term = leader.term().0;
    if let Some(mut entry) = leader.nodes().get_mut(&node) {
        entry.is_leaving |= entry.holder.current().is_some_and(|it| it.nonce == request.incarnation_nonce);
    }
    if request.writes_ended {
        let how = "it was told to end, and writes nothing any more";
        let ended = leader.certify_end(&node, request.incarnation_nonce, how).await;
        ended.map_err(|error| Status::unavailable(error.to_string()))?;
        return Ok(LeaveResponse { term, why: String::new() });
    }
    match leader.control().ask(|reply| Command::Leave(*request, reply)).await {
        Ok(_) => Ok(LeaveResponse { term, why: String::new() }),
        Err(error @ (ControlError::Refused(_) | ControlError::NotFound(_) | ControlError::Exhausted(_))) => {
            Ok(LeaveResponse { term, why: error.to_string() })
        }
        Err(error) => Err(Status::unavailable(error.to_string())),
    }
}

/// The leader, for a node of this installation; 0: the node does not know its own yet.
fn leader_of(shared: &Shared, installation: u64) -> Result<Arc<Leader>, Status> {
    let leader = status::leader(shared)?;
    if installation != 0 && installation != leader.installation() {
        return Err(Status::invalid_argument(format!(
            "installation: the node belongs to {installation:016x}, this is {:016x}",
            leader.installation()
        )));
    }
    Ok(leader)
}

/// Whether a request names a process of a node.
fn named(node_id: u64, nonce: u64) -> Result<(), Status> {
    if node_id == 0 {
        return Err(Status::invalid_argument("node_id: 0 is no node"));
    }
    if nonce == 0 {
        return Err(Status::invalid_argument("incarnation_nonce: 0 names no process"));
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
        self.shared.admission.node(&peer(&request), &node)?;
        let result = self.certify(request.get_ref()).await;
        status::counted(&self.shared, "certify_end", result)
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        let node =
            NodeKey::datanode(ClusterId(request.get_ref().cluster_id), NodeId(request.get_ref().node_id));
        let caller = peer(&request);
        if !caller.0.as_deref().is_some_and(|identity| identity.is_replica()) {
            self.shared.admission.node(&caller, &node)?;
        }
        let result = self.take_leave(request.get_ref()).await;
        status::counted(&self.shared, "leave", result)
    }
}
