//! The `Operations` service: what an operator decides about nodes, regions and failovers, and what the leader says of its own
//! decisions.
//!
//! A request is checked, handed to the leader's control loop, and answered with what that says. From the moment
//! that the loop has it, it is carried out whether the caller waits for the answer or went away: what is written is written by
//! tasks of the loop.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_proto::admin::operations_server::Operations;
use metasrv_proto::admin::set_failover_request::Order;
use metasrv_proto::admin::{
    AcceptLossRequest, AcceptLossResponse, AnnounceRestartRequest, AnnounceRestartResponse,
    CancelProcedureRequest, CancelProcedureResponse, CheckStoreRequest, CheckStoreResponse,
    ConfirmRestoreRequest, ConfirmRestoreResponse, CordonNodeRequest, CordonNodeResponse,
    DecommissionNodeRequest, DecommissionNodeResponse, DrainNodeRequest, DrainNodeResponse,
    DropRegionRequest, DropRegionResponse, ExplainRegionRequest, ExplainRegionResponse, FencingRequest,
    FencingResponse, GetFailoverRequest, GetFailoverResponse, ListEventsRequest, ListEventsResponse,
    ListProceduresRequest, ListProceduresResponse, MigrateRegionRequest, MigrateRegionResponse,
    RebalanceRequest, RebalanceResponse, SetFailoverRequest, SetMaintenanceRequest, StatsRecord,
};
use tonic::{Request, Response, Status};

use super::{history, status};
use crate::control::operator_settings::LONGEST_RESTART;
use crate::heartbeat::service::Shared;
use crate::leader::{Command, Reply};
use crate::limits::SHORTEST_MS;
use crate::schema::keys::Keys;
use crate::schema::record;
use crate::snapshot::check;
use crate::store::Store;

/// Events that an explanation brings along: what happened to the region lately.
const EVENTS: u32 = 10;

/// The service.
pub struct OperationsService {
    shared: Arc<Shared>,
    store: Arc<dyn Store>,
    keys: Keys,
}

impl OperationsService {
    /// Over what the heartbeat streams share.
    pub fn new(shared: Arc<Shared>, store: Arc<dyn Store>, keys: Keys) -> OperationsService {
        OperationsService { shared, store, keys }
    }

    async fn ask<R, T>(
        &self,
        request: R,
        check: fn(&R) -> Result<(), Status>,
        command: fn(R, Reply<T>) -> Command,
    ) -> Result<T, Status> {
        check(&request)?;
        let leader = status::leader(&self.shared)?;
        leader.control().ask(|reply| command(request, reply)).await.map_err(status::of_control)
    }

    async fn command<R, T>(
        &self,
        method: &str,
        request: Request<R>,
        check: fn(&R) -> Result<(), Status>,
        command: fn(R, Reply<T>) -> Command,
    ) -> Result<Response<T>, Status> {
        let result = self.ask(request.into_inner(), check, command).await;
        status::counted(&self.shared, method, result)
    }

    /// With the sizes that nodes said last, as far as the store has them.
    async fn sized(&self, mut response: AcceptLossResponse) -> AcceptLossResponse {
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
        let mut explained = self.ask(request, check_explain_region, Command::ExplainRegion).await?;
        let asked = ListEventsRequest { region_id, limit: EVENTS, ..ListEventsRequest::default() };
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
        self.command("migrate_region", request, check_migrate_region, Command::MigrateRegion).await
    }

    async fn drop_region(
        &self,
        request: Request<DropRegionRequest>,
    ) -> Result<Response<DropRegionResponse>, Status> {
        self.command("drop_region", request, check_drop_region, Command::DropRegion).await
    }

    async fn accept_loss(
        &self,
        request: Request<AcceptLossRequest>,
    ) -> Result<Response<AcceptLossResponse>, Status> {
        let result = self.ask(request.into_inner(), check_accept_loss, Command::AcceptLoss).await;
        let sized = match result {
            Ok(response) => Ok(self.sized(response).await),
            Err(status) => Err(status),
        };
        status::counted(&self.shared, "accept_loss", sized)
    }

    async fn confirm_restore(
        &self,
        request: Request<ConfirmRestoreRequest>,
    ) -> Result<Response<ConfirmRestoreResponse>, Status> {
        let check = |request: &ConfirmRestoreRequest| status::reason(&request.reason);
        self.command("confirm_restore", request, check, Command::ConfirmRestore).await
    }

    async fn explain_region(
        &self,
        request: Request<ExplainRegionRequest>,
    ) -> Result<Response<ExplainRegionResponse>, Status> {
        let result = self.explain(request.into_inner()).await;
        status::counted(&self.shared, "explain_region", result)
    }

    async fn cordon_node(
        &self,
        request: Request<CordonNodeRequest>,
    ) -> Result<Response<CordonNodeResponse>, Status> {
        self.command("cordon_node", request, check_cordon_node, Command::CordonNode).await
    }

    async fn drain_node(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<DrainNodeResponse>, Status> {
        self.command("drain_node", request, check_drain_node, Command::DrainNode).await
    }

    async fn decommission_node(
        &self,
        request: Request<DecommissionNodeRequest>,
    ) -> Result<Response<DecommissionNodeResponse>, Status> {
        self.command("decommission_node", request, check_decommission_node, Command::DecommissionNode).await
    }

    async fn announce_restart(
        &self,
        request: Request<AnnounceRestartRequest>,
    ) -> Result<Response<AnnounceRestartResponse>, Status> {
        self.command("announce_restart", request, check_announce_restart, Command::AnnounceRestart).await
    }

    async fn get_failover(
        &self,
        request: Request<GetFailoverRequest>,
    ) -> Result<Response<GetFailoverResponse>, Status> {
        self.command("get_failover", request, check_get_failover, Command::GetFailover).await
    }

    async fn set_failover(
        &self,
        request: Request<SetFailoverRequest>,
    ) -> Result<Response<GetFailoverResponse>, Status> {
        self.command("set_failover", request, check_set_failover, Command::SetFailover).await
    }

    async fn set_maintenance(
        &self,
        request: Request<SetMaintenanceRequest>,
    ) -> Result<Response<GetFailoverResponse>, Status> {
        self.command("set_maintenance", request, check_set_maintenance, Command::SetMaintenance).await
    }

    async fn rebalance(
        &self,
        request: Request<RebalanceRequest>,
    ) -> Result<Response<RebalanceResponse>, Status> {
        self.command("rebalance", request, check_rebalance, Command::Rebalance).await
    }

    async fn list_procedures(
        &self,
        request: Request<ListProceduresRequest>,
    ) -> Result<Response<ListProceduresResponse>, Status> {
        self.command("list_procedures", request, check_list_procedures, Command::ListProcedures).await
    }

    async fn cancel_procedure(
        &self,
        request: Request<CancelProcedureRequest>,
    ) -> Result<Response<CancelProcedureResponse>, Status> {
        self.command("cancel_procedure", request, check_cancel_procedure, Command::CancelProcedure).await
    }

    async fn list_events(
        &self,
        request: Request<ListEventsRequest>,
    ) -> Result<Response<ListEventsResponse>, Status> {
        let result = history::list_events(self.store.as_ref(), &self.keys, request.get_ref()).await;
        status::counted(&self.shared, "list_events", result)
    }

    async fn fencing(&self, request: Request<FencingRequest>) -> Result<Response<FencingResponse>, Status> {
        if request.get_ref().on == Some(true) {
            let known =
                status::all_know(&self.shared, |member| member.knows_fencing, "would lead without it");
            if let Err(refusal) = known {
                return status::counted(&self.shared, "fencing", Err(refusal));
            }
        }
        self.command("fencing", request, check_fencing, Command::Fencing).await
    }

    async fn check_store(
        &self,
        _: Request<CheckStoreRequest>,
    ) -> Result<Response<CheckStoreResponse>, Status> {
        let result = check::check_store(self.store.as_ref(), &self.keys).await;
        status::counted(&self.shared, "check_store", result)
    }
}

fn invalid(field: &str, rule: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{field}: {rule}"))
}

/// 0 is nobody's id: an empty message names it.
fn id(field: &str, kind: &str, value: u64) -> Result<(), Status> {
    if value == 0 { Err(invalid(field, format!("0 is no {kind}"))) } else { Ok(()) }
}

fn node(node_id: u64, reason: &str) -> Result<(), Status> {
    id("node_id", "node", node_id)?;
    status::reason(reason)
}

fn check_migrate_region(request: &MigrateRegionRequest) -> Result<(), Status> {
    id("region_id", "region", request.region_id)?;
    request.to_node.map_or(Ok(()), |to| id("to_node", "node", to))?;
    status::reason(&request.reason)
}

fn check_drop_region(request: &DropRegionRequest) -> Result<(), Status> {
    id("region_id", "region", request.region_id)?;
    status::reason(&request.reason)
}

/// Regions that one call may give up.
const MOST_LOST: usize = 1_000;

fn check_accept_loss(request: &AcceptLossRequest) -> Result<(), Status> {
    if request.region_ids.is_empty() || request.region_ids.len() > MOST_LOST {
        return Err(invalid(
            "region_ids",
            format!("1 to {MOST_LOST} are accepted, not {}", request.region_ids.len()),
        ));
    }
    let distinct: std::collections::BTreeSet<&u64> = request.region_ids.iter().collect();
    if distinct.len() < request.region_ids.len() {
        return Err(invalid("region_ids", "names a region twice"));
    }
    if request.reason.trim().is_empty() && !request.dry_run {
        return Err(invalid("reason", "must say why: what was written is given up for good"));
    }
    request.region_ids.iter().try_for_each(|region| id("region_ids", "region", *region))?;
    status::reason(&request.reason)
}

fn check_explain_region(request: &ExplainRegionRequest) -> Result<(), Status> {
    id("region_id", "region", request.region_id)
}

fn check_cordon_node(request: &CordonNodeRequest) -> Result<(), Status> {
    node(request.node_id, &request.reason)
}

fn check_drain_node(request: &DrainNodeRequest) -> Result<(), Status> {
    node(request.node_id, &request.reason)
}

fn check_decommission_node(request: &DecommissionNodeRequest) -> Result<(), Status> {
    node(request.node_id, &request.reason)
}

fn check_announce_restart(request: &AnnounceRestartRequest) -> Result<(), Status> {
    node(request.node_id, &request.reason)?;
    let longest = u64::try_from(LONGEST_RESTART.as_millis()).unwrap_or(u64::MAX);
    match request.for_ms {
        0 => Ok(()),
        for_ms if (SHORTEST_MS..=longest).contains(&for_ms) => Ok(()),
        for_ms => Err(invalid("for_ms", format!("{for_ms} is neither 0 nor in {SHORTEST_MS}..={longest}"))),
    }
}

fn check_get_failover(_: &GetFailoverRequest) -> Result<(), Status> {
    Ok(())
}

/// How long a pause may last at most is a safety check, which the leader makes.
fn check_set_failover(request: &SetFailoverRequest) -> Result<(), Status> {
    status::reason(&request.reason)?;
    let short = |field, ms| Err(invalid(field, format!("{ms} is less than {SHORTEST_MS}")));
    match request.order {
        None => Err(invalid("order", "pause_ms or resume_ms must be set")),
        Some(Order::PauseMs(ms)) if ms < SHORTEST_MS => short("pause_ms", ms),
        Some(Order::ResumeMs(ms)) if ms != 0 && ms < SHORTEST_MS => short("resume_ms", ms),
        Some(_) => Ok(()),
    }
}

fn check_set_maintenance(request: &SetMaintenanceRequest) -> Result<(), Status> {
    status::reason(&request.reason)
}

fn check_fencing(request: &FencingRequest) -> Result<(), Status> {
    status::reason(&request.reason)
}

fn check_rebalance(request: &RebalanceRequest) -> Result<(), Status> {
    status::reason(&request.reason)
}

fn check_list_procedures(_: &ListProceduresRequest) -> Result<(), Status> {
    Ok(())
}

fn check_cancel_procedure(request: &CancelProcedureRequest) -> Result<(), Status> {
    id("id", "procedure", request.id)?;
    status::reason(&request.reason)
}

#[cfg(test)]
mod fields_tests {
    use super::*;
    use tonic::Code;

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
