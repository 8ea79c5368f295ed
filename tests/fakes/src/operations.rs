//! A fake `Operations` service. The test scripts the reply to each call, and the fake records the calls.

use std::any::Any;
use std::sync::Arc;

use metasrv_proto::admin::operations_server::{Operations, OperationsServer};
use metasrv_proto::admin::*;
use parking_lot::Mutex;
use tonic::{Code, Request, Response, Status};

/// The scripted behavior of [`FakeOperations`] for one call.
pub enum ScriptedReply {
    /// Replies with this message, which must have the call's response type.
    Message(Box<dyn Any + Send>),
    /// Replies with an empty message.
    Empty,
    /// Fails with this status code and message.
    Error(Code, String),
    /// Fails as a standby does, redirecting to the leader at this address.
    Redirect(String),
    /// Rejects the call as a standby that knows no leader.
    NotLeader,
    /// Never replies.
    Hang,
}

fn not_leader() -> Status {
    let mut status = Status::failed_precondition("this replica does not lead");
    status.metadata_mut().insert("metasrv-not-leader", "true".parse().expect("printable"));
    status
}

impl ScriptedReply {
    /// Returns the behavior that replies with `message`.
    pub fn answer<M: Send + 'static>(message: M) -> ScriptedReply {
        ScriptedReply::Message(Box::new(message))
    }
}

/// A recorded call: the name of the service method, and the `Debug` output of the request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordedCall {
    pub call: &'static str,
    pub request: String,
}

type Plan = Box<dyn FnMut(&RecordedCall) -> ScriptedReply + Send>;

/// A scripted `Operations` service that records its calls. Clones share the script and the record.
#[derive(Clone)]
pub struct FakeOperations(Arc<Mutex<State>>);

struct State {
    plan: Plan,
    calls: Vec<RecordedCall>,
}

impl FakeOperations {
    /// Creates a service that calls `plan` to choose the reply to each call.
    pub fn new(plan: impl FnMut(&RecordedCall) -> ScriptedReply + Send + 'static) -> FakeOperations {
        FakeOperations(Arc::new(Mutex::new(State { plan: Box::new(plan), calls: Vec::new() })))
    }

    /// Returns the gRPC service to add to a fake replica.
    pub fn service(&self) -> OperationsServer<FakeOperations> {
        OperationsServer::new(self.clone())
    }

    /// Replaces the script for all later calls.
    pub fn set_plan(&self, plan: impl FnMut(&RecordedCall) -> ScriptedReply + Send + 'static) {
        self.state(|state| state.plan = Box::new(plan));
    }

    /// Returns the calls received so far, in order.
    pub fn calls(&self) -> Vec<RecordedCall> {
        self.state(|state| state.calls.clone())
    }

    fn state<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        look(&mut self.0.lock())
    }

    async fn play<Q: std::fmt::Debug, A: Default + 'static>(
        &self,
        call: &'static str,
        request: Request<Q>,
    ) -> Result<Response<A>, Status> {
        let asked = RecordedCall { call, request: format!("{:?}", request.into_inner()) };
        let does = self.state(|state| {
            state.calls.push(asked.clone());
            (state.plan)(&asked)
        });
        match does {
            ScriptedReply::Message(answer) => match answer.downcast::<A>() {
                Ok(answer) => Ok(Response::new(*answer)),
                Err(_) => Err(Status::internal(format!("the test has another answer than {call} has"))),
            },
            ScriptedReply::Empty => Ok(Response::new(A::default())),
            ScriptedReply::Error(code, message) => Err(Status::new(code, message)),
            ScriptedReply::NotLeader => Err(not_leader()),
            ScriptedReply::Redirect(addr) => {
                let mut status = not_leader();
                status.metadata_mut().insert("metasrv-leader", addr.parse().expect("printable"));
                Err(status)
            }
            ScriptedReply::Hang => std::future::pending().await,
        }
    }
}

macro_rules! plays {
    ($($call:ident($request:ident) -> $answer:ident,)*) => {
        #[tonic::async_trait]
        impl Operations for FakeOperations {
            $(async fn $call(&self, request: Request<$request>) -> Result<Response<$answer>, Status> {
                self.play(stringify!($call), request).await
            })*
        }
    };
}

plays! {
    migrate_region(MigrateRegionRequest) -> MigrateRegionResponse,
    drop_region(DropRegionRequest) -> DropRegionResponse,
    accept_loss(AcceptLossRequest) -> AcceptLossResponse,
    fencing(FencingRequest) -> FencingResponse,
    explain_region(ExplainRegionRequest) -> ExplainRegionResponse,
    cordon_node(CordonNodeRequest) -> CordonNodeResponse,
    drain_node(DrainNodeRequest) -> DrainNodeResponse,
    decommission_node(DecommissionNodeRequest) -> DecommissionNodeResponse,
    announce_restart(AnnounceRestartRequest) -> AnnounceRestartResponse,
    get_failover(GetFailoverRequest) -> GetFailoverResponse,
    set_failover(SetFailoverRequest) -> GetFailoverResponse,
    set_maintenance(SetMaintenanceRequest) -> GetFailoverResponse,
    rebalance(RebalanceRequest) -> RebalanceResponse,
    get_balance(GetBalanceRequest) -> GetBalanceResponse,
    set_balance(SetBalanceRequest) -> GetBalanceResponse,
    unpin_regions(UnpinRegionsRequest) -> UnpinRegionsResponse,
    retry_regions(RetryRegionsRequest) -> RetryRegionsResponse,
    set_followers(SetFollowersRequest) -> SetFollowersResponse,
    list_procedures(ListProceduresRequest) -> ListProceduresResponse,
    cancel_procedure(CancelProcedureRequest) -> CancelProcedureResponse,
    list_events(ListEventsRequest) -> ListEventsResponse,
    recover(RecoverRequest) -> RecoverResponse,
    check_store(CheckStoreRequest) -> CheckStoreResponse,
}
