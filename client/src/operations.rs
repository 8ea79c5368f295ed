//! Client for the `metasrv.v1.Operations` service, with one method per RPC.

use std::future::Future;
use std::time::Duration;

use metasrv_proto::admin::operations_client::OperationsClient as Stub;
use metasrv_proto::admin::{
    AcceptLossRequest, AcceptLossResponse, AnnounceRestartRequest, AnnounceRestartResponse,
    AssessKeyspaceRequest, AssessKeyspaceResponse, CancelProcedureRequest, CheckStoreRequest,
    CheckStoreResponse, ConfirmRestoreRequest, ConfirmRestoreResponse, CordonNodeRequest,
    DecommissionNodeRequest, DrainNodeRequest, DrainNodeResponse, DropRegionRequest, DropRegionResponse,
    Event, ExplainRegionRequest, ExplainRegionResponse, FencingRequest, FencingResponse, GetBalanceRequest,
    GetBalanceResponse, GetFailoverRequest, GetFailoverResponse, InspectStoreRequest, InspectStoreResponse,
    ListEventsRequest, ListProceduresRequest, ListProceduresResponse, MigrateRegionRequest,
    MigrateRegionResponse, RebalanceRequest, RebalanceResponse, RecordBackupRequest, RecoverRequest,
    RecoverResponse, RetryRegionsRequest, RetryRegionsResponse, SetBalanceRequest, SetFailoverRequest,
    SetFollowersRequest, SetFollowersResponse, SetMaintenanceRequest, UnpinRegionsRequest,
    UnpinRegionsResponse,
};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::admin_call::{AdminCaller, Idempotency};
use crate::client::MetaClient;
use crate::error::ClientError;
use crate::trace::TracedChannel;

/// Client for metasrv's `Operations` service, created by [`MetaClient::operations`]. Clones are cheap.
///
/// Calls follow the [retry rules](crate::AdminClient#retries) of the admin client. If a response is lost:
///
/// | call | result | reason |
/// | --- | --- | --- |
/// | reads and dry runs | retried | no effect |
/// | cordon, announce a restart, confirm a restore, release a storage, set failover, followers or maintenance | retried | idempotent |
/// | migrate, drain, rebalance, accept a loss | [`ClientError::Unknown`] | a retry could run the operation twice |
/// | drop, decommission, cancel | [`ClientError::Unknown`] | a retry would find nothing, and report a success as an error |
#[derive(Clone)]
pub struct OperationsClient {
    caller: AdminCaller,
}

impl OperationsClient {
    pub(crate) fn new(client: MetaClient) -> OperationsClient {
        OperationsClient { caller: AdminCaller::new(client) }
    }

    /// Returns this client with a timeout of `limit` per call, including retries.
    pub fn with_deadline(self, limit: Duration) -> OperationsClient {
        OperationsClient { caller: AdminCaller { limit, ..self.caller } }
    }

    /// Starts migrating a live region to another datanode. Not retried once the request has been sent.
    pub async fn migrate_region(
        &self,
        request: MigrateRegionRequest,
    ) -> Result<MigrateRegionResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.migrate_region(request.clone()).await;
        self.call_leader("migrate a region", Idempotency::NonIdempotent, call).await
    }

    /// Drops a region by removing its route. Not retried once the request has been sent.
    pub async fn drop_region(&self, request: DropRegionRequest) -> Result<DropRegionResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.drop_region(request.clone()).await;
        self.call_leader("drop a region", Idempotency::NonIdempotent, call).await
    }

    /// Accepts the data loss of regions whose storage is gone. A dry run only reports what would be lost.
    /// Except for a dry run, not retried once the request has been sent.
    pub async fn accept_loss(&self, request: AcceptLossRequest) -> Result<AcceptLossResponse, ClientError> {
        let repeat = if request.dry_run { Idempotency::Idempotent } else { Idempotency::NonIdempotent };
        let call = async |mut stub: Stub<TracedChannel>| stub.accept_loss(request.clone()).await;
        self.call_leader("accept the loss of regions", repeat, call).await
    }

    /// Explains where a region is placed and why, and what would happen to it next.
    pub async fn explain_region(&self, region_id: u64) -> Result<ExplainRegionResponse, ClientError> {
        let request = ExplainRegionRequest { region_id };
        let call = async |mut stub: Stub<TracedChannel>| stub.explain_region(request).await;
        self.call_leader("explain a region", Idempotency::Idempotent, call).await
    }

    /// Cordons a node so that it gets no new regions, or uncordons it.
    pub async fn cordon_node(&self, request: CordonNodeRequest) -> Result<(), ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.cordon_node(request.clone()).await;
        self.call_leader("cordon a datanode", Idempotency::Idempotent, call).await.map(|_| ())
    }

    /// Starts moving all regions off a node. A dry run only returns the plan. Except for a dry run, not
    /// retried once the request has been sent.
    pub async fn drain_node(&self, request: DrainNodeRequest) -> Result<DrainNodeResponse, ClientError> {
        let repeat = idempotent_if_dry_run(request.dry_run);
        let call = async |mut stub: Stub<TracedChannel>| stub.drain_node(request.clone()).await;
        self.call_leader("drain a datanode", repeat, call).await
    }

    /// Removes a node permanently. Not retried once the request has been sent.
    pub async fn decommission_node(&self, request: DecommissionNodeRequest) -> Result<(), ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.decommission_node(request.clone()).await;
        self.call_leader("decommission a datanode", Idempotency::NonIdempotent, call).await.map(|_| ())
    }

    /// Announces a node's restart, or withdraws the announcement. If the call is retried, the announced
    /// period counts from the last attempt.
    pub async fn announce_restart(
        &self,
        request: AnnounceRestartRequest,
    ) -> Result<AnnounceRestartResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.announce_restart(request.clone()).await;
        self.call_leader("announce a restart", Idempotency::Idempotent, call).await
    }

    /// Returns whether automatic failover is active in a cluster, and otherwise the reason.
    pub async fn failover(&self, cluster_id: u64) -> Result<GetFailoverResponse, ClientError> {
        let request = GetFailoverRequest { cluster_id };
        let call = async |mut stub: Stub<TracedChannel>| stub.get_failover(request).await;
        self.call_leader("read the failover state", Idempotency::Idempotent, call).await
    }

    /// Returns the health of one keyspace, without the faults of other applications.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the keyspace does not exist, and no connected application names it.
    pub async fn assess_keyspace(&self, keyspace: &str) -> Result<AssessKeyspaceResponse, ClientError> {
        let request = AssessKeyspaceRequest { keyspace: keyspace.to_owned() };
        let call = async |mut stub: Stub<TracedChannel>| stub.assess_keyspace(request.clone()).await;
        self.call_leader("assess a keyspace", Idempotency::Idempotent, call).await
    }

    /// Pauses or resumes automatic failover.
    pub async fn set_failover(
        &self,
        request: SetFailoverRequest,
    ) -> Result<GetFailoverResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.set_failover(request.clone()).await;
        self.call_leader("change the failover settings", Idempotency::Idempotent, call).await
    }

    /// Tells which storages fence and which use leases, or returns one to leases.
    pub async fn fencing(&self, request: FencingRequest) -> Result<FencingResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.fencing(request.clone()).await;
        let action =
            if request.release_storage.is_empty() { "list the storages" } else { "release the storage" };
        self.call_leader(action, Idempotency::Idempotent, call).await
    }

    /// Confirms a restore from a snapshot: releases the keys that the leader is holding back, and clears the
    /// restore's warnings.
    pub async fn confirm_restore(
        &self,
        request: ConfirmRestoreRequest,
    ) -> Result<ConfirmRestoreResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.confirm_restore(request.clone()).await;
        self.call_leader("confirm a restore", Idempotency::Idempotent, call).await
    }

    /// Turns maintenance mode on or off.
    pub async fn set_maintenance(
        &self,
        request: SetMaintenanceRequest,
    ) -> Result<GetFailoverResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.set_maintenance(request.clone()).await;
        self.call_leader("set maintenance mode", Idempotency::Idempotent, call).await
    }

    /// Starts rebalancing regions across datanodes. A dry run only returns the planned moves. Except for a
    /// dry run, not retried once the request has been sent.
    pub async fn rebalance(&self, request: RebalanceRequest) -> Result<RebalanceResponse, ClientError> {
        let repeat = idempotent_if_dry_run(request.dry_run);
        let call = async |mut stub: Stub<TracedChannel>| stub.rebalance(request.clone()).await;
        self.call_leader("rebalance", repeat, call).await
    }

    /// Returns the mode of automatic balancing, and a cluster's next moves or the reason why there are none.
    pub async fn balance(&self, cluster_id: u64) -> Result<GetBalanceResponse, ClientError> {
        let request = GetBalanceRequest { cluster_id };
        let call = async |mut stub: Stub<TracedChannel>| stub.get_balance(request).await;
        self.call_leader("read the balancer's state", Idempotency::Idempotent, call).await
    }

    /// Sets the mode of automatic balancing, or resets it to the installation's default.
    pub async fn set_balance(&self, request: SetBalanceRequest) -> Result<GetBalanceResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.set_balance(request.clone()).await;
        self.call_leader("change the balancer's settings", Idempotency::Idempotent, call).await
    }

    /// Lets automatic balancing move regions that were placed by name.
    pub async fn unpin_regions(
        &self,
        request: UnpinRegionsRequest,
    ) -> Result<UnpinRegionsResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.unpin_regions(request.clone()).await;
        self.call_leader("unpin regions", Idempotency::Idempotent, call).await
    }

    /// Retries quarantined regions now. Does not wait for the result.
    pub async fn retry_regions(
        &self,
        request: RetryRegionsRequest,
    ) -> Result<RetryRegionsResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.retry_regions(request.clone()).await;
        self.call_leader("retry regions", Idempotency::Idempotent, call).await
    }

    /// Sets the wanted number of followers of regions outside any keyspace. Returns once the setting is
    /// stored, before the followers have loaded.
    pub async fn set_followers(
        &self,
        request: SetFollowersRequest,
    ) -> Result<SetFollowersResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.set_followers(request.clone()).await;
        self.call_leader("set the number of followers", Idempotency::Idempotent, call).await
    }

    /// Lists the running procedures, such as migrations and drains.
    pub async fn procedures(&self) -> Result<ListProceduresResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.list_procedures(ListProceduresRequest {}).await;
        self.call_leader("list procedures", Idempotency::Idempotent, call).await
    }

    /// Requests that a procedure be cancelled and rolled back. Not retried once the request has been sent.
    pub async fn cancel_procedure(&self, request: CancelProcedureRequest) -> Result<(), ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.cancel_procedure(request.clone()).await;
        self.call_leader("cancel a procedure", Idempotency::NonIdempotent, call).await.map(|_| ())
    }

    /// Rebuilds the metadata from the datanodes' storages, or only returns the plan. Needs no leader if the store is
    /// empty. Returns once the plan is stored; the leader then carries it out.
    pub async fn recover(&self, request: RecoverRequest) -> Result<RecoverResponse, ClientError> {
        crate::recover::recover(&self.caller, &request).await
    }

    /// Returns entries of the event log, oldest first. Needs no leader.
    pub async fn events(&self, request: ListEventsRequest) -> Result<Vec<Event>, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.list_events(request).await;
        Ok(self.call_any_replica("list events", call).await?.events)
    }

    /// Checks the consistency of the records in metasrv's store. Needs no leader.
    pub async fn check_store(&self) -> Result<CheckStoreResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.check_store(CheckStoreRequest {}).await;
        self.call_any_replica("check the store", call).await
    }

    /// Returns the state of etcd's members, and the latest snapshot and backups. Needs no leader.
    pub async fn inspect_store(&self) -> Result<InspectStoreResponse, ClientError> {
        let call = async |mut stub: Stub<TracedChannel>| stub.inspect_store(InspectStoreRequest {}).await;
        self.call_any_replica("inspect the store", call).await
    }

    /// Records that the storage with the id `storage` has just been backed up to `place`. Needs no leader.
    pub async fn record_backup(&self, storage: &str, place: &str) -> Result<(), ClientError> {
        let request = RecordBackupRequest { storage: storage.to_owned(), place: place.to_owned() };
        let call = async |mut stub: Stub<TracedChannel>| stub.record_backup(request.clone()).await;
        self.call_any_replica("record the backup", call).await.map(drop)
    }

    async fn call_leader<T>(
        &self,
        what: &'static str,
        repeat: Idempotency,
        call: impl AsyncFn(Stub<TracedChannel>) -> Result<Response<T>, Status>,
    ) -> Result<T, ClientError> {
        let call = &call;
        let of_channel = |channel| response_body(call(self.stub(channel)));
        self.caller.call_leader(what, repeat, of_channel).await
    }

    async fn call_any_replica<T>(
        &self,
        what: &'static str,
        call: impl AsyncFn(Stub<TracedChannel>) -> Result<Response<T>, Status>,
    ) -> Result<T, ClientError> {
        let call = &call;
        let of_channel = |channel| response_body(call(self.stub(channel)));
        self.caller.call_any_replica(what, of_channel).await
    }

    fn stub(&self, channel: Channel) -> Stub<TracedChannel> {
        let largest = self.caller.max_message_bytes();
        Stub::new(self.caller.client.config().trace.wrap_channel(channel))
            .max_decoding_message_size(largest)
            .max_encoding_message_size(largest)
    }
}

async fn response_body<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    Ok(call.await?.into_inner())
}

fn idempotent_if_dry_run(dry_run: bool) -> Idempotency {
    if dry_run { Idempotency::Idempotent } else { Idempotency::NonIdempotent }
}
