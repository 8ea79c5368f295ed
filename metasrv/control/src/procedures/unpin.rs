//! Clears the flag that keeps automatic moves by count away from regions. One transaction rewrites the routes
//! under their current epochs, so no write pauses.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::FutureExt as _;
use metasrv_core::id::RegionId;
use metasrv_core::procedure::{Kind, ProcedureId};
use metasrv_core::time::BootTime;
use metasrv_store::schema::event;

use super::{Action, Procedure, Receipt, Step};
use crate::context::claims::Claim;
use crate::context::{Context, view};
use metasrv_leader::{ControlError, RouteEdit};

/// A request to unpin regions.
#[derive(Clone, Debug)]
pub struct UnpinSpec {
    pub regions: BTreeSet<RegionId>,
    /// The reason to record in the history.
    pub reason: String,
}

impl Action for UnpinSpec {
    fn prepare(self: Box<Self>, cx: &Context, _: BootTime) -> Result<Box<dyn Procedure>, ControlError> {
        let mut edits = Vec::new();
        for region in self.regions {
            view::unclaimed_route(cx, region)?;
            let Some((node, route)) = cx.leader.nodes().find_route(region) else { continue };
            let unpinned =
                route.with_attributes(cx.leader.routes().with_pin(Arc::clone(&route.attributes), false));
            edits.push(RouteEdit { node, region, revision: route.revision, route: Some(unpinned) });
        }
        Ok(Box::new(UnpinRun { id: ProcedureId(cx.leader.writer().new_id()), edits, reason: self.reason }))
    }
}

struct UnpinRun {
    id: ProcedureId,
    edits: Vec<RouteEdit>,
    reason: String,
}

impl Procedure for UnpinRun {
    fn id(&self) -> ProcedureId {
        self.id
    }

    fn claims(&self) -> Vec<Claim> {
        self.edits.iter().map(|edit| Claim::route(edit.node.cluster, Kind::Range, edit.region)).collect()
    }

    fn step(&mut self, cx: &mut Context, _: BootTime) -> Step {
        let (id, leader, edits) = (self.id, Arc::clone(&cx.leader), self.edits.clone());
        let unpinned = |edit: &RouteEdit| {
            Some(event::region_unpinned(&edit.node, edit.region, edit.route.as_ref()?.epoch, &self.reason))
        };
        let events = edits.iter().filter_map(unpinned).collect();
        let run = async move {
            leader.routes().edit_routes(&edits, events).await?;
            Ok(Receipt { id, ..Receipt::default() })
        };
        Step::Run(run.boxed())
    }

    fn finish(&mut self, cx: &mut Context, _: BootTime) -> Result<(), String> {
        cx.claims.bump_capacity_version();
        Ok(())
    }
}
