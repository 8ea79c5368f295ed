//! The `Replica` gRPC service, which replicas call on each other to vote on the leader and to reorder the
//! election queue.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::election::Leave;
use metasrv_core::id::Term;
use metasrv_proto::admin::replica_server::Replica;
use metasrv_proto::admin::{SuspectsRequest, SuspectsResponse, YieldRequest, YieldResponse};
use tonic::{Request, Response, Status};

use crate::election::ElectionHandle;
use crate::election::standby::LeaderMonitor;

/// Implements the `Replica` gRPC service.
pub struct ReplicaService {
    election: ElectionHandle,
    standby: Arc<LeaderMonitor>,
}

impl ReplicaService {
    /// Creates the service from this replica's election handle and leader monitor.
    pub fn new(election: ElectionHandle, standby: Arc<LeaderMonitor>) -> ReplicaService {
        ReplicaService { election, standby }
    }
}

#[tonic::async_trait]
impl Replica for ReplicaService {
    async fn suspects(
        &self,
        request: Request<SuspectsRequest>,
    ) -> Result<Response<SuspectsResponse>, Status> {
        let SuspectsRequest { term, leader_lag_ms } = *request.get_ref();
        if leader_lag_ms > 0 {
            self.standby.record_progress(Term(term), Duration::from_millis(leader_lag_ms));
        }
        let opinion = self.standby.opinion(Term(term));
        Ok(Response::new(SuspectsResponse {
            suspects: opinion.suspects,
            term: opinion.term.0,
            silent_ms: u64::try_from(opinion.silence.as_millis()).unwrap_or(u64::MAX),
            lag_ms: Some(metasrv_base::clock::millis(self.standby.lag())),
        }))
    }

    async fn r#yield(&self, request: Request<YieldRequest>) -> Result<Response<YieldResponse>, Status> {
        tracing::info!(
            reason = request.get_ref().reason,
            "moving to the back of the election queue on request"
        );
        self.election.leave(Leave::Yield).await;
        Ok(Response::new(YieldResponse {}))
    }
}
