//! Checks that servers written against commits 2e0ff25 and 4e1560b still compile. They implement each service
//! with the methods of that commit, and must not be edited.
//!
//! If a new service method breaks the build, add it to `METHODS_WITH_DEFAULTS` in `generated.rs`.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use metasrv_proto::admin::*;
use metasrv_proto::meta::{
    AskLeaderRequest, AskLeaderResponse, HeartbeatRequest, HeartbeatResponse, heartbeat_server,
};
use tonic::codegen::BoxStream;
use tonic::{Code, Request, Response, Status, Streaming};

struct Released;

macro_rules! released {
    ($service:path; $($method:ident($request:ty) -> $response:ty $(, $stream:ident of $item:ty)?;)*) => {
        #[tonic::async_trait]
        impl $service for Released {
            $(
                $(type $stream = BoxStream<$item>;)?

                async fn $method(&self, _: Request<$request>) -> Result<Response<$response>, Status> {
                    Err(Status::unavailable("it is only compiled"))
                }
            )*
        }
    };
}

released! {
    heartbeat_server::Heartbeat;
    heartbeat(Streaming<HeartbeatRequest>) -> Self::HeartbeatStream, HeartbeatStream of HeartbeatResponse;
    ask_leader(AskLeaderRequest) -> AskLeaderResponse;
}

released! {
    admin_server::Admin;
    create_regions(CreateRegionsRequest) -> CreateRegionsResponse;
    list_regions(ListRegionsRequest) -> Self::ListRegionsStream, ListRegionsStream of ListRegionsResponse;
    list_nodes(ListNodesRequest) -> Self::ListNodesStream, ListNodesStream of ListNodesResponse;
    list_members(ListMembersRequest) -> ListMembersResponse;
    transfer_leadership(TransferLeadershipRequest) -> TransferLeadershipResponse;
    get_status(GetStatusRequest) -> GetStatusResponse;
}

released! {
    supervisor_server::Supervisor;
    certify_end(CertifyEndRequest) -> CertifyEndResponse;
}

released! {
    inspection_server::Inspection;
    inspect_replica(InspectReplicaRequest) -> InspectReplicaResponse;
    set_log_filter(SetLogFilterRequest) -> SetLogFilterResponse;
}

released! {
    key_value_server::KeyValue;
    put(PutRequest) -> PutResponse;
    get(GetRequest) -> GetResponse;
    scan(ScanRequest) -> ScanResponse;
}

released! {
    operations_server::Operations;
    migrate_region(MigrateRegionRequest) -> MigrateRegionResponse;
    drop_region(DropRegionRequest) -> DropRegionResponse;
    explain_region(ExplainRegionRequest) -> ExplainRegionResponse;
    cordon_node(CordonNodeRequest) -> CordonNodeResponse;
    drain_node(DrainNodeRequest) -> DrainNodeResponse;
    decommission_node(DecommissionNodeRequest) -> DecommissionNodeResponse;
    announce_restart(AnnounceRestartRequest) -> AnnounceRestartResponse;
    get_failover(GetFailoverRequest) -> GetFailoverResponse;
    set_failover(SetFailoverRequest) -> GetFailoverResponse;
    set_maintenance(SetMaintenanceRequest) -> GetFailoverResponse;
    rebalance(RebalanceRequest) -> RebalanceResponse;
    list_procedures(ListProceduresRequest) -> ListProceduresResponse;
    cancel_procedure(CancelProcedureRequest) -> CancelProcedureResponse;
    list_events(ListEventsRequest) -> ListEventsResponse;
    check_store(CheckStoreRequest) -> CheckStoreResponse;
}

released! {
    replica_server::Replica;
    suspects(SuspectsRequest) -> SuspectsResponse;
    r#yield(YieldRequest) -> YieldResponse;
}

released! {
    routes_server::Routes;
    watch(WatchRoutesRequest) -> Self::WatchStream, WatchStream of WatchRoutesResponse;
}

/// Polls a call once, and returns its status code if it fails immediately.
fn refusal<T>(call: impl Future<Output = Result<T, Status>>) -> Option<Code> {
    match pin!(call).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(Err(status)) => Some(status.code()),
        _ => None,
    }
}

fn empty<T: Default>() -> Request<T> {
    Request::new(T::default())
}

/// Checks that an old server that is rebuilt against this crate still returns `UNIMPLEMENTED` for newer
/// methods.
#[test]
fn later_calls_are_unimplemented() {
    let codes = [
        refusal(inspection_server::Inspection::read_log(&Released, empty())),
        refusal(key_value_server::KeyValue::status(&Released, empty())),
        refusal(operations_server::Operations::accept_loss(&Released, empty())),
        refusal(operations_server::Operations::fencing(&Released, empty())),
        refusal(supervisor_server::Supervisor::leave(&Released, empty())),
    ];
    assert_eq!(codes, [Some(Code::Unimplemented); 5]);
}

/// A server written against commit 4e1560b, which has more services and methods than 2e0ff25.
mod of_4e1560b {
    use super::*;

    struct Released;

    released! {
        heartbeat_server::Heartbeat;
        heartbeat(Streaming<HeartbeatRequest>) -> Self::HeartbeatStream, HeartbeatStream of HeartbeatResponse;
        ask_leader(AskLeaderRequest) -> AskLeaderResponse;
    }

    released! {
        admin_server::Admin;
        create_regions(CreateRegionsRequest) -> CreateRegionsResponse;
        list_regions(ListRegionsRequest) -> Self::ListRegionsStream, ListRegionsStream of ListRegionsResponse;
        list_nodes(ListNodesRequest) -> Self::ListNodesStream, ListNodesStream of ListNodesResponse;
        list_members(ListMembersRequest) -> ListMembersResponse;
        transfer_leadership(TransferLeadershipRequest) -> TransferLeadershipResponse;
        get_status(GetStatusRequest) -> GetStatusResponse;
    }

    released! {
        supervisor_server::Supervisor;
        certify_end(CertifyEndRequest) -> CertifyEndResponse;
        leave(LeaveRequest) -> LeaveResponse;
    }

    released! {
        inspection_server::Inspection;
        inspect_replica(InspectReplicaRequest) -> InspectReplicaResponse;
        set_log_filter(SetLogFilterRequest) -> SetLogFilterResponse;
        read_log(ReadLogRequest) -> ReadLogResponse;
    }

    released! {
        key_value_server::KeyValue;
        put(PutRequest) -> PutResponse;
        get(GetRequest) -> GetResponse;
        scan(ScanRequest) -> ScanResponse;
        status(DatanodeStatusRequest) -> DatanodeStatusResponse;
    }

    released! {
        key_value_stream_server::KeyValueStream;
        put(Streaming<StreamedPut>) -> Self::PutStream, PutStream of PutOutcome;
    }

    released! {
        keyspaces_server::Keyspaces;
        create(CreateKeyspaceRequest) -> CreateKeyspaceResponse;
        drop(DropKeyspaceRequest) -> DropKeyspaceResponse;
        split(SplitRequest) -> SplitResponse;
        merge(MergeRequest) -> MergeResponse;
        configure(ConfigureKeyspaceRequest) -> ConfigureKeyspaceResponse;
        advise(AdviseRequest) -> AdviseResponse;
        list(ListKeyspacesRequest) -> ListKeyspacesResponse;
        locate(LocateRequest) -> LocateResponse;
    }

    released! {
        operations_server::Operations;
        migrate_region(MigrateRegionRequest) -> MigrateRegionResponse;
        drop_region(DropRegionRequest) -> DropRegionResponse;
        accept_loss(AcceptLossRequest) -> AcceptLossResponse;
        explain_region(ExplainRegionRequest) -> ExplainRegionResponse;
        cordon_node(CordonNodeRequest) -> CordonNodeResponse;
        drain_node(DrainNodeRequest) -> DrainNodeResponse;
        decommission_node(DecommissionNodeRequest) -> DecommissionNodeResponse;
        announce_restart(AnnounceRestartRequest) -> AnnounceRestartResponse;
        get_failover(GetFailoverRequest) -> GetFailoverResponse;
        set_failover(SetFailoverRequest) -> GetFailoverResponse;
        set_maintenance(SetMaintenanceRequest) -> GetFailoverResponse;
        rebalance(RebalanceRequest) -> RebalanceResponse;
        list_procedures(ListProceduresRequest) -> ListProceduresResponse;
        cancel_procedure(CancelProcedureRequest) -> CancelProcedureResponse;
        list_events(ListEventsRequest) -> ListEventsResponse;
        check_store(CheckStoreRequest) -> CheckStoreResponse;
        fencing(FencingRequest) -> FencingResponse;
    }

    released! {
        overview_server::Overview;
        watch(WatchOverviewRequest) -> Self::WatchStream, WatchStream of WatchOverviewResponse;
        find_regions(FindRegionsRequest) -> FindRegionsResponse;
        list_busiest_regions(ListBusiestRegionsRequest) -> ListBusiestRegionsResponse;
    }

    released! {
        replica_server::Replica;
        suspects(SuspectsRequest) -> SuspectsResponse;
        r#yield(YieldRequest) -> YieldResponse;
    }

    released! {
        routes_server::Routes;
        watch(WatchRoutesRequest) -> Self::WatchStream, WatchStream of WatchRoutesResponse;
    }

    /// Checks that a server's own implementation of a method overrides the generated default.
    #[test]
    fn its_own_methods_answer() {
        let code = refusal(operations_server::Operations::fencing(&Released, empty()));
        assert_eq!(code, Some(Code::Unavailable));
    }
}
