//! Merges a region of a keyspace into its left neighbour. A merge is one transaction, so it has no record.

use std::sync::Arc;

use futures_util::FutureExt as _;
use metasrv_core::procedure::{Kind, ProcedureId};
use metasrv_core::time::BootTime;

use super::ranges::{check_ready, check_take_over, notify_node};
use super::{Action, Event, Procedure, Receipt, Step};
use crate::context::Context;
use crate::context::claims::Claim;
use metasrv_leader::{ControlError, RangeRegion};

/// A request to give the keys of `right` to its neighbour `left`. The receipt names `left` and its new epoch.
#[derive(Clone, Debug)]
pub struct MergeSpec {
    pub left: RangeRegion,
    pub right: RangeRegion,
    /// The reason to record in the history.
    pub reason: String,
}

impl Action for MergeSpec {
    fn prepare(self: Box<Self>, cx: &Context, now: BootTime) -> Result<Box<dyn Procedure>, ControlError> {
        check_pair(cx, &self.left, &self.right, now)?;
        Ok(Box::new(MergeRun { id: ProcedureId(cx.leader.writer().new_id()), spec: *self }))
    }
}

struct MergeRun {
    id: ProcedureId,
    spec: MergeSpec,
}

impl Procedure for MergeRun {
    fn id(&self) -> ProcedureId {
        self.id
    }

    fn claims(&self) -> Vec<Claim> {
        [&self.spec.left, &self.spec.right]
            .map(|piece| Claim::route(piece.node.cluster, Kind::Range, piece.region))
            .into()
    }

    fn step(&mut self, cx: &mut Context, _: BootTime) -> Step {
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        let (id, MergeSpec { left, right, reason }) = (self.id, self.spec.clone());
        let run = async move {
            check_take_over(&leader, &mailbox, &right, Some(left.region)).await?;
            let epoch = leader.routes().merge_regions(&left, &right, &reason).await?;
            notify_node(&leader, &mailbox, &left, &[left.region], epoch);
            Ok(Receipt { id, region: left.region, epoch, ..Receipt::default() })
        };
        Step::Run(run.boxed())
    }

    fn on_event(&mut self, cx: &mut Context, event: Event<'_>, _: BootTime) {
        if let Event::Completed(Ok(receipt)) = event {
            cx.take_overs.record_stored(receipt.region, receipt.epoch);
        }
    }
}

fn check_pair(
    cx: &Context,
    left: &RangeRegion,
    right: &RangeRegion,
    now: BootTime,
) -> Result<(), ControlError> {
    check_ready(cx, left, now)?;
    check_ready(cx, right, now)?;
    if left.node != right.node {
        return Err(ControlError::Refused(format!(
            "regions {} and {} are on {:#} and {:#}, but a merge needs both on one datanode. Run \
             `metactl region migrate {} --to {}`",
            left.region, right.region, left.node, right.node, right.region, left.node.id
        )));
    }
    Ok(())
}
