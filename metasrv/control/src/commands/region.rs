//! Commands on regions: migrate, retry, drop and explain.

use std::sync::Arc;

use metasrv_core::id::{NodeId, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    DropRegionRequest, DropRegionResponse, ExplainRegionRequest, ExplainRegionResponse, MigrateRegionRequest,
    MigrateRegionResponse, RetryRegionsRequest, RetryRegionsResponse,
};
use metasrv_store::schema::event;

use super::background::reply_from_task;
use super::diagnosis::explain;
use super::queue::Command;
use crate::context::view;
use crate::procedures::migration::MigrationSpec;
use crate::procedures::runner::Origin;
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
            pins: self.to_node.is_some(),
        };
        let caller = Origin::reply(reply, |receipt| MigrateRegionResponse {
            procedure_id: receipt.id.0,
            from_node: receipt.from.0,
            to_node: receipt.to.0,
        });
        let _ = state.procedures.submit(&mut state.cx, Box::new(spec), caller, now);
    }
}

/// Ends the back-off of quarantined regions.
impl Command for RetryRegionsRequest {
    type Response = RetryRegionsResponse;

    fn run(self, state: &mut ControlState, reply: Reply<RetryRegionsResponse>, _: BootTime) {
        let leader = &state.cx.leader;
        let find = |id: &u64| {
            let (node, _) = leader.nodes().require_route(RegionId(*id))?;
            Ok((node, RegionId(*id)))
        };
        let mut regions: Vec<_> = match self.region_ids.iter().map(find).collect() {
            Ok(regions) => regions,
            Err(error) => return answer(reply, Err(error)),
        };
        regions.retain(|(node, region)| leader.quarantine().retry_region(node, *region));
        for (node, region) in &regions {
            leader.writer().record_event(event::region_retried(node, *region, &self.reason));
        }
        state.failover.replan();
        answer(
            reply,
            Ok(RetryRegionsResponse { region_ids: regions.iter().map(|(_, region)| region.0).collect() }),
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
                "region {region} has keys of keyspace {name}, and cannot be dropped alone. To drop the \
                 whole keyspace, run `metactl keyspace drop {name}`"
            );
            return answer(reply, Err(ControlError::Refused(why)));
        }
        let leader = Arc::clone(&cx.leader);
        reply_from_task(state, reply, async move {
            leader.routes().drop_regions(&[(node, region, epoch)], &self.reason).await?;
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
