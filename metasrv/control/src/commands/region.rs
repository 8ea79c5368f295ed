//! Commands on regions: migrate, rebalance, drop and explain.

use std::sync::Arc;

use metasrv_core::id::{ClusterId, NodeId, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    DropRegionRequest, DropRegionResponse, ExplainRegionRequest, ExplainRegionResponse, MigrateRegionRequest,
    MigrateRegionResponse, RebalanceRequest, RebalanceResponse,
};

use super::background::reply_from_task;
use super::diagnosis::explain;
use super::queue::Command;
use crate::context::view;
use crate::procedures::migration::MigrationSpec;
use crate::procedures::runner::Origin;
use crate::schedulers::balance::BalanceScheduler;
use crate::schedulers::runner::{RequestedRun, SchedulerRunner};
use crate::state::ControlState;
use metasrv_leader::{ControlError, Reply, answer};

/// Starts a migration. Replies when its first record is stored.
impl Command for MigrateRegionRequest {
    type Response = MigrateRegionResponse;

    fn run(self, state: &mut ControlState, reply: Reply<MigrateRegionResponse>, now: BootTime) {
        let spec = MigrationSpec {
            region: RegionId(self.region_id),
            to: self.to_node.map(NodeId),
            reason: self.reason,
            drain: None,
        };
        let caller = Origin::reply(reply, |receipt| MigrateRegionResponse {
            procedure_id: receipt.id.0,
            from_node: receipt.from.0,
            to_node: receipt.to.0,
        });
        let _ = state.procedures.submit(&mut state.cx, Box::new(spec), caller, now);
    }
}

/// Starts the migrations that even out the number of regions per datanode, or previews them.
impl Command for RebalanceRequest {
    type Response = RebalanceResponse;

    fn run(self, state: &mut ControlState, reply: Reply<RebalanceResponse>, now: BootTime) {
        let cx = &mut state.cx;
        if cx.settings.maintenance() && !self.dry_run {
            let why = "maintenance is on: nothing is moved to even loads out".to_owned();
            return answer(reply, Err(ControlError::Refused(why)));
        }
        let mut balance = BalanceScheduler::new(ClusterId(self.cluster_id), self.reason);
        let RequestedRun { proposals, mut left_out } =
            SchedulerRunner::run_on_request(cx, &mut state.procedures, &mut balance, self.dry_run, now);
        let (mut moves, mut refusal) = (Vec::new(), None);
        for (token, result) in proposals {
            let Some(planned) = balance.planned_move(token) else { continue };
            match result {
                Ok(()) => moves.push(planned),
                Err(why) => {
                    left_out.push(format!("region {} does not move now: {why}", planned.region_id));
                    refusal.get_or_insert(why);
                }
            }
        }
        // The next call moves what the limits leave out. If they leave out everything, the call fails.
        answer(
            reply,
            refusal.filter(|_| moves.is_empty()).map_or(Ok(RebalanceResponse { moves, left_out }), Err),
        );
    }
}

/// Deletes a region's route. Refuses a region of a keyspace.
impl Command for DropRegionRequest {
    type Response = DropRegionResponse;

    fn run(self, state: &mut ControlState, reply: Reply<DropRegionResponse>, _: BootTime) {
        let cx = &mut state.cx;
        let region = RegionId(self.region_id);
        let (node, epoch) = match view::unclaimed_route(cx, region) {
            Ok(found) => found,
            Err(error) => return answer(reply, Err(error)),
        };
        let of_keyspace = cx.leader.nodes().get(&node).and_then(|entry| {
            let known = entry.regions.get(&region)?;
            known.range().and(known.group()).map(|name| (**name).to_owned())
        });
        if let Some(name) = of_keyspace {
            let why = format!(
                "region {region} has keys of keyspace {name}, which would have no region then. `metactl keyspace drop {name}` drops all of it"
            );
            return answer(reply, Err(ControlError::Refused(why)));
        }
        let leader = Arc::clone(&cx.leader);
        reply_from_task(state, reply, async move {
            leader.drop_regions(&[(node, region, epoch)], &self.reason).await?;
            Ok(DropRegionResponse { epoch: epoch.0 })
        });
    }
}

/// Explains where a region is, and what it waits for.
impl Command for ExplainRegionRequest {
    type Response = ExplainRegionResponse;

    fn run(self, state: &mut ControlState, reply: Reply<ExplainRegionResponse>, now: BootTime) {
        answer(reply, explain::region(&state.cx, &state.procedures, &self, now));
    }
}
