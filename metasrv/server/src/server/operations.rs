//! The `Operations` gRPC service: operator commands for nodes, regions and failovers, and explanations of the
//! leader's decisions.
//!
//! Each command is validated and sent to the leader's control loop, which produces the response. Once the
//! loop has a command, it runs even if the caller disconnects, because the loop's own tasks do the writes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use metasrv_base::actor;
use metasrv_base::limits::{MAX_RESTART_DURATION, MIN_DURATION_MS};
use metasrv_control::commands::Command;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_proto::admin::operations_server::Operations;
use metasrv_proto::admin::set_failover_request::Order;
use metasrv_proto::admin::{
    AcceptLossRequest, AcceptLossResponse, AnnounceRestartRequest, AnnounceRestartResponse,
    AssessKeyspaceRequest, AssessKeyspaceResponse, CancelProcedureRequest, CancelProcedureResponse,
    CheckStoreRequest, CheckStoreResponse, ConfirmRestoreRequest, ConfirmRestoreResponse, CordonNodeRequest,
    CordonNodeResponse, DecommissionNodeRequest, DecommissionNodeResponse, DrainNodeRequest,
    DrainNodeResponse, DropRegionRequest, DropRegionResponse, ExplainRegionRequest, ExplainRegionResponse,
    FencingRequest, FencingResponse, GetBalanceRequest, GetBalanceResponse, GetFailoverRequest,
    GetFailoverResponse, InspectStoreRequest, InspectStoreResponse, ListEventsRequest, ListEventsResponse,
    ListProceduresRequest, ListProceduresResponse, MigrateRegionRequest, MigrateRegionResponse,
    RebalanceRequest, RebalanceResponse, RecordBackupRequest, RecordBackupResponse, RecoverRequest,
    RecoverResponse, RetryRegionsRequest, RetryRegionsResponse, SetBalanceRequest, SetFailoverRequest,
    SetFollowersRequest, SetFollowersResponse, SetMaintenanceRequest, StatsRecord, UnpinRegionsRequest,
    UnpinRegionsResponse,
};
use metasrv_store::etcd::connection::Members;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::snapshot::check;
use metasrv_store::store::Store;
use tonic::{Request, Response, Status};

use super::admin::MAX_GROUP_BYTES;
use super::recover::Recoverer;
use super::{grpc_status, history, store_report};
use crate::heartbeat::service::ReplicaState;

/// Number of a region's latest events included in an `ExplainRegion` response.
const EXPLAIN_EVENT_LIMIT: u32 = 10;

/// Maximum number of regions in one request to unpin or retry. Their routes and events fit into one transaction.
const MAX_LISTED_REGIONS: usize = 100;

/// Maximum number of region ids in one request to set followers.
const MAX_SELECTED_REGIONS: usize = 1_000;

/// Implements the `Operations` gRPC service.
pub struct OperationsService {
    shared: Arc<ReplicaState>,
    store: Arc<dyn Store>,
    etcd: Option<Members>,
    keys: Keys,
    recoverer: Arc<Recoverer>,
}

impl OperationsService {
    /// Creates the service from the replica's shared state and its store.
    pub fn new(
        shared: Arc<ReplicaState>,
        (store, etcd): (Arc<dyn Store>, Option<Members>),
        keys: Keys,
        recoverer: Arc<Recoverer>,
    ) -> OperationsService {
        OperationsService { shared, store, etcd, keys, recoverer }
    }

    async fn send_command<R: Command>(
        &self,
        request: R,
        check: fn(&R) -> Result<(), Status>,
    ) -> Result<R::Response, Status> {
        check(&request)?;
        let leader = grpc_status::require_leader(&self.shared)?;
        leader.control().send(request).await.map_err(grpc_status::from_control_error)
    }

    async fn handle_command<R: Command>(
        &self,
        method: &str,
        request: Request<R>,
        check: fn(&R) -> Result<(), Status>,
    ) -> Result<Response<R::Response>, Status> {
        let result = self.send_command(request.into_inner(), check).await;
        grpc_status::count_and_respond(&self.shared, method, result)
    }

    /// Adds each region's last reported size to the response, if the store has stats for it.
    async fn add_region_sizes(&self, mut response: AcceptLossResponse) -> AcceptLossResponse {
        let mut read: BTreeMap<NodeKey, Option<StatsRecord>> = BTreeMap::new();
        for loss in &mut response.regions {
            let node = NodeKey::datanode(ClusterId(loss.cluster_id), NodeId(loss.last_node));
            let stats = match read.entry(node) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => {
                    let key = self.keys.stats(&node);
                    let stored = self.store.get(&key).await.ok().flatten();
                    unknown.insert(stored.and_then(|stored| record::decode(&stored).ok()))
                }
            };
            let regions = stats.iter().flat_map(|stats| &stats.stats).flat_map(|stat| &stat.regions);
            let said = regions.rev().find(|region| region.region_id == loss.region_id);
            loss.approximate_bytes = said.and_then(|region| u64::try_from(region.approximate_bytes).ok());
        }
        response
    }

    async fn explain(&self, request: ExplainRegionRequest) -> Result<ExplainRegionResponse, Status> {
        let region_id = request.region_id;
        let mut explained = self.send_command(request, check_explain_region).await?;
        let asked =
            ListEventsRequest { region_id, limit: EXPLAIN_EVENT_LIMIT, ..ListEventsRequest::default() };
        explained.events = history::list_events(self.store.as_ref(), &self.keys, &asked).await?.events;
        explained.events.reverse();
        Ok(explained)
    }
}

#[tonic::async_trait]
impl Operations for OperationsService {
    async fn migrate_region(
        &self,
        request: Request<MigrateRegionRequest>,
    ) -> Result<Response<MigrateRegionResponse>, Status> {
        self.handle_command("migrate_region", request, check_migrate_region).await
    }

    async fn drop_region(
        &self,
        request: Request<DropRegionRequest>,
    ) -> Result<Response<DropRegionResponse>, Status> {
        self.handle_command("drop_region", request, check_drop_region).await
    }

    async fn accept_loss(
        &self,
        request: Request<AcceptLossRequest>,
    ) -> Result<Response<AcceptLossResponse>, Status> {
        self.shared.admission.require_operator_if(!request.get_ref().dry_run, &request)?;
        let result = self.send_command(request.into_inner(), check_accept_loss).await;
        let sized = match result {
            Ok(response) => Ok(self.add_region_sizes(response).await),
            Err(status) => Err(status),
        };
        grpc_status::count_and_respond(&self.shared, "accept_loss", sized)
    }

    async fn confirm_restore(
        &self,
        request: Request<ConfirmRestoreRequest>,
    ) -> Result<Response<ConfirmRestoreResponse>, Status> {
        self.shared.admission.require_operator_if(!request.get_ref().dry_run, &request)?;
        let check = |request: &ConfirmRestoreRequest| grpc_status::check_reason(&request.reason);
        self.handle_command("confirm_restore", request, check).await
    }

    async fn recover(&self, request: Request<RecoverRequest>) -> Result<Response<RecoverResponse>, Status> {
        let is_change = !request.get_ref().dry_run && !request.get_ref().progress_only;
        self.shared.admission.require_operator_if(is_change, &request)?;
        // In a task, the command ends its leader's term even if the caller disconnects after the write.
        let recoverer = Arc::clone(&self.recoverer);
        let task = tokio::spawn(actor::inherit(async move { recoverer.recover(request.into_inner()).await }));
        let result =
            task.await.unwrap_or_else(|error| Err(Status::internal(format!("the recovery failed: {error}"))));
        grpc_status::count_and_respond(&self.shared, "recover", result)
    }

    async fn explain_region(
        &self,
        request: Request<ExplainRegionRequest>,
    ) -> Result<Response<ExplainRegionResponse>, Status> {
        let result = self.explain(request.into_inner()).await;
        grpc_status::count_and_respond(&self.shared, "explain_region", result)
    }

    async fn cordon_node(
        &self,
        request: Request<CordonNodeRequest>,
    ) -> Result<Response<CordonNodeResponse>, Status> {
        self.handle_command("cordon_node", request, check_cordon_node).await
    }

    async fn drain_node(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<DrainNodeResponse>, Status> {
        self.shared.admission.require_operator_if(!request.get_ref().dry_run, &request)?;
        self.handle_command("drain_node", request, check_drain_node).await
    }

    async fn decommission_node(
        &self,
        request: Request<DecommissionNodeRequest>,
    ) -> Result<Response<DecommissionNodeResponse>, Status> {
        self.handle_command("decommission_node", request, check_decommission_node).await
    }

    async fn announce_restart(
        &self,
        request: Request<AnnounceRestartRequest>,
    ) -> Result<Response<AnnounceRestartResponse>, Status> {
        self.handle_command("announce_restart", request, check_announce_restart).await
    }

    async fn assess_keyspace(
        &self,
        request: Request<AssessKeyspaceRequest>,
    ) -> Result<Response<AssessKeyspaceResponse>, Status> {
        let check = |it: &AssessKeyspaceRequest| {
            metasrv_core::keyspace::check_name(&it.keyspace)
                .map_err(|why| Status::invalid_argument(why.to_string()))
        };
        self.handle_command("assess_keyspace", request, check).await
    }

    async fn get_failover(
        &self,
        request: Request<GetFailoverRequest>,
    ) -> Result<Response<GetFailoverResponse>, Status> {
        self.handle_command("get_failover", request, check_get_failover).await
    }

    async fn set_failover(
        &self,
        request: Request<SetFailoverRequest>,
    ) -> Result<Response<GetFailoverResponse>, Status> {
        self.handle_command("set_failover", request, check_set_failover).await
    }

    async fn set_maintenance(
        &self,
        request: Request<SetMaintenanceRequest>,
    ) -> Result<Response<GetFailoverResponse>, Status> {
        self.handle_command("set_maintenance", request, check_set_maintenance).await
    }

    async fn rebalance(
        &self,
        request: Request<RebalanceRequest>,
    ) -> Result<Response<RebalanceResponse>, Status> {
        self.shared.admission.require_operator_if(!request.get_ref().dry_run, &request)?;
        self.handle_command("rebalance", request, check_rebalance).await
    }

    async fn get_balance(
        &self,
        request: Request<GetBalanceRequest>,
    ) -> Result<Response<GetBalanceResponse>, Status> {
        self.handle_command("get_balance", request, |_| Ok(())).await
    }

    async fn set_balance(
        &self,
        request: Request<SetBalanceRequest>,
    ) -> Result<Response<GetBalanceResponse>, Status> {
        self.handle_command("set_balance", request, |request| grpc_status::check_reason(&request.reason))
            .await
    }

    async fn set_followers(
        &self,
        request: Request<SetFollowersRequest>,
    ) -> Result<Response<SetFollowersResponse>, Status> {
        self.handle_command("set_followers", request, check_set_followers).await
    }

    async fn unpin_regions(
        &self,
        request: Request<UnpinRegionsRequest>,
    ) -> Result<Response<UnpinRegionsResponse>, Status> {
        self.handle_command("unpin_regions", request, |it| check_region_list(&it.region_ids, &it.reason))
            .await
    }

    async fn retry_regions(
        &self,
        request: Request<RetryRegionsRequest>,
    ) -> Result<Response<RetryRegionsResponse>, Status> {
        self.handle_command("retry_regions", request, |it| check_region_list(&it.region_ids, &it.reason))
            .await
    }

    async fn list_procedures(
        &self,
        request: Request<ListProceduresRequest>,
    ) -> Result<Response<ListProceduresResponse>, Status> {
        self.handle_command("list_procedures", request, check_list_procedures).await
    }

    async fn cancel_procedure(
        &self,
        request: Request<CancelProcedureRequest>,
    ) -> Result<Response<CancelProcedureResponse>, Status> {
        self.handle_command("cancel_procedure", request, check_cancel_procedure).await
    }

    async fn list_events(
        &self,
        request: Request<ListEventsRequest>,
    ) -> Result<Response<ListEventsResponse>, Status> {
        let result = history::list_events(self.store.as_ref(), &self.keys, request.get_ref()).await;
        grpc_status::count_and_respond(&self.shared, "list_events", result)
    }

    async fn fencing(&self, request: Request<FencingRequest>) -> Result<Response<FencingResponse>, Status> {
        self.shared.admission.require_operator_if(!request.get_ref().release_storage.is_empty(), &request)?;
        self.handle_command("fencing", request, check_fencing).await
    }

    async fn check_store(
        &self,
        _: Request<CheckStoreRequest>,
    ) -> Result<Response<CheckStoreResponse>, Status> {
        let result = check::check_store(self.store.as_ref(), &self.keys).await;
        grpc_status::count_and_respond(&self.shared, "check_store", result)
    }

    async fn inspect_store(
        &self,
        _: Request<InspectStoreRequest>,
    ) -> Result<Response<InspectStoreResponse>, Status> {
        let result = store_report::inspect(self.store.as_ref(), self.etcd.as_ref(), &self.keys).await;
        grpc_status::count_and_respond(&self.shared, "inspect_store", result)
    }

    async fn record_backup(
        &self,
        request: Request<RecordBackupRequest>,
    ) -> Result<Response<RecordBackupResponse>, Status> {
        let result = store_report::record_backup(self.store.as_ref(), &self.keys, request.into_inner()).await;
        grpc_status::count_and_respond(&self.shared, "record_backup", result)
    }
}

fn invalid(field: &str, rule: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{field}: {rule}"))
}

/// Rejects an id of 0, which is the protobuf default for an unset field.
fn check_id(field: &str, kind: &str, value: u64) -> Result<(), Status> {
    if value == 0 { Err(invalid(field, format!("0 is not a valid {kind} id"))) } else { Ok(()) }
}

fn check_node_and_reason(node_id: u64, reason: &str) -> Result<(), Status> {
    check_id("node_id", "datanode", node_id)?;
    grpc_status::check_reason(reason)
}

fn check_migrate_region(request: &MigrateRegionRequest) -> Result<(), Status> {
    check_id("region_id", "region", request.region_id)?;
    request.to_node.map_or(Ok(()), |to| check_id("to_node", "datanode", to))?;
    grpc_status::check_reason(&request.reason)
}

fn check_drop_region(request: &DropRegionRequest) -> Result<(), Status> {
    check_id("region_id", "region", request.region_id)?;
    grpc_status::check_reason(&request.reason)
}

/// Maximum number of regions in one `AcceptLoss` request.
const MAX_LOST_REGIONS: usize = 1_000;

fn check_accept_loss(request: &AcceptLossRequest) -> Result<(), Status> {
    if request.region_ids.is_empty() || request.region_ids.len() > MAX_LOST_REGIONS {
        return Err(invalid(
            "region_ids",
            format!("must have 1 to {MAX_LOST_REGIONS} ids, not {}", request.region_ids.len()),
        ));
    }
    let distinct: std::collections::BTreeSet<&u64> = request.region_ids.iter().collect();
    if distinct.len() < request.region_ids.len() {
        return Err(invalid("region_ids", "names a region twice"));
    }
    if request.reason.trim().is_empty() && !request.dry_run {
        return Err(invalid("reason", "is required, because the data is given up permanently"));
    }
    request.region_ids.iter().try_for_each(|region| check_id("region_ids", "region", *region))?;
    grpc_status::check_reason(&request.reason)
}

fn check_explain_region(request: &ExplainRegionRequest) -> Result<(), Status> {
    check_id("region_id", "region", request.region_id)
}

fn check_cordon_node(request: &CordonNodeRequest) -> Result<(), Status> {
    check_node_and_reason(request.node_id, &request.reason)
}

fn check_drain_node(request: &DrainNodeRequest) -> Result<(), Status> {
    check_node_and_reason(request.node_id, &request.reason)
}

fn check_decommission_node(request: &DecommissionNodeRequest) -> Result<(), Status> {
    check_node_and_reason(request.node_id, &request.reason)
}

fn check_announce_restart(request: &AnnounceRestartRequest) -> Result<(), Status> {
    check_node_and_reason(request.node_id, &request.reason)?;
    let longest = u64::try_from(MAX_RESTART_DURATION.as_millis()).unwrap_or(u64::MAX);
    match request.for_ms {
        0 => Ok(()),
        for_ms if (MIN_DURATION_MS..=longest).contains(&for_ms) => Ok(()),
        for_ms => {
            Err(invalid("for_ms", format!("must be 0, or from {MIN_DURATION_MS} to {longest}, not {for_ms}")))
        }
    }
}

fn check_get_failover(_: &GetFailoverRequest) -> Result<(), Status> {
    Ok(())
}

/// Validates a `SetFailover` request. The maximum pause is not checked here: the leader enforces it as a
/// safety check.
fn check_set_failover(request: &SetFailoverRequest) -> Result<(), Status> {
    grpc_status::check_reason(&request.reason)?;
    let short = |field, ms| Err(invalid(field, format!("must be at least {MIN_DURATION_MS}, not {ms}")));
    match request.order {
        None => Err(invalid("order", "pause_ms or resume_ms must be set")),
        Some(Order::PauseMs(ms)) if ms < MIN_DURATION_MS => short("pause_ms", ms),
        Some(Order::ResumeMs(ms)) if ms != 0 && ms < MIN_DURATION_MS => short("resume_ms", ms),
        Some(_) => Ok(()),
    }
}

fn check_set_maintenance(request: &SetMaintenanceRequest) -> Result<(), Status> {
    grpc_status::check_reason(&request.reason)
}

fn check_fencing(request: &FencingRequest) -> Result<(), Status> {
    if request.on.is_some() {
        return Err(invalid(
            "on",
            "must be absent: a storage fences once all its datanodes declare that".to_owned(),
        ));
    }
    if request.release_storage.len() > 256 {
        return Err(invalid("release_storage", "must have at most 256 bytes".to_owned()));
    }
    grpc_status::check_reason(&request.reason)
}

fn check_rebalance(request: &RebalanceRequest) -> Result<(), Status> {
    grpc_status::check_reason(&request.reason)
}

fn check_region_list(ids: &[u64], reason: &str) -> Result<(), Status> {
    let count = ids.len();
    if !(1..=MAX_LISTED_REGIONS).contains(&count) {
        return Err(invalid("region_ids", format!("must have 1 to {MAX_LISTED_REGIONS} ids, not {count}")));
    }
    grpc_status::check_reason(reason)
}

fn check_set_followers(request: &SetFollowersRequest) -> Result<(), Status> {
    grpc_status::check_followers(request.followers)?;
    let count = request.region_ids.len();
    if (count == 0) == request.group.is_empty() {
        return Err(invalid("region_ids", "give either region ids or a group".to_owned()));
    }
    if count > MAX_SELECTED_REGIONS {
        return Err(invalid(
            "region_ids",
            format!("at most {MAX_SELECTED_REGIONS} are accepted, not {count}"),
        ));
    }
    if request.group.len() > MAX_GROUP_BYTES {
        return Err(invalid("group", format!("at most {MAX_GROUP_BYTES} bytes are accepted")));
    }
    grpc_status::check_reason(&request.reason)
}

fn check_list_procedures(_: &ListProceduresRequest) -> Result<(), Status> {
    Ok(())
}

fn check_cancel_procedure(request: &CancelProcedureRequest) -> Result<(), Status> {
    check_id("id", "procedure", request.id)?;
    grpc_status::check_reason(&request.reason)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn refused(result: Result<(), Status>, code: Code, field: &str) {
        let status = result.unwrap_err();
        assert_eq!(status.code(), code, "{status:?}");
        assert!(status.message().starts_with(field), "{status:?} does not name {field}");
    }

    #[test]
    fn an_empty_request_is_refused_by_the_field_that_is_missing() {
        let invalid = Code::InvalidArgument;
        refused(check_migrate_region(&MigrateRegionRequest::default()), invalid, "region_id");
        refused(check_drop_region(&DropRegionRequest::default()), invalid, "region_id");
        refused(check_explain_region(&ExplainRegionRequest::default()), invalid, "region_id");
        refused(check_cordon_node(&CordonNodeRequest::default()), invalid, "node_id");
        refused(check_drain_node(&DrainNodeRequest::default()), invalid, "node_id");
        refused(check_decommission_node(&DecommissionNodeRequest::default()), invalid, "node_id");
        refused(check_announce_restart(&AnnounceRestartRequest::default()), invalid, "node_id");
        refused(check_set_failover(&SetFailoverRequest::default()), invalid, "order");
        refused(check_cancel_procedure(&CancelProcedureRequest::default()), invalid, "id");
    }

    #[test]
    fn times_that_are_too_short_or_too_long_are_refused_and_zero_ends_what_is() {
        let restart = |for_ms| AnnounceRestartRequest { node_id: 1, for_ms, ..Default::default() };
        for for_ms in [0, 1_000, 3_600_000] {
            assert!(check_announce_restart(&restart(for_ms)).is_ok(), "{for_ms}");
        }
        for for_ms in [1, 999, 3_600_001, u64::MAX] {
            refused(check_announce_restart(&restart(for_ms)), Code::InvalidArgument, "for_ms");
        }
        let order = |order| SetFailoverRequest { order: Some(order), ..Default::default() };
        for fine in [Order::PauseMs(1_000), Order::ResumeMs(0), Order::ResumeMs(1_000)] {
            assert!(check_set_failover(&order(fine)).is_ok(), "{fine:?}");
        }
        refused(check_set_failover(&order(Order::PauseMs(0))), Code::InvalidArgument, "pause_ms");
        refused(check_set_failover(&order(Order::ResumeMs(10))), Code::InvalidArgument, "resume_ms");
    }

    #[test]
    fn a_reason_that_is_too_long_is_refused_wherever_there_is_one() {
        let reason = "x".repeat(1_025);
        let too_long = Code::ResourceExhausted;
        refused(
            check_set_maintenance(&SetMaintenanceRequest { reason: reason.clone(), on: true }),
            too_long,
            "reason",
        );
        refused(
            check_rebalance(&RebalanceRequest { reason: reason.clone(), ..Default::default() }),
            too_long,
            "reason",
        );
        let cordon = CordonNodeRequest { node_id: 1, reason: reason.clone(), ..Default::default() };
        refused(check_cordon_node(&cordon), too_long, "reason");
        let migrate = MigrateRegionRequest { region_id: 1, to_node: None, reason };
        refused(check_migrate_region(&migrate), too_long, "reason");
        let to_nobody = MigrateRegionRequest { region_id: 1, to_node: Some(0), reason: String::new() };
        refused(check_migrate_region(&to_nobody), Code::InvalidArgument, "to_node");
    }
}
