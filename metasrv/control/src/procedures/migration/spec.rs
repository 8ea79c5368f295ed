//! The request for a migration, and the preconditions that it must meet.
//!
//! A migration that would be rolled back at once is refused:
//!
//! | refused if | because |
//! | --- | --- |
//! | the region has no route | there is nothing to move |
//! | the region was split or merged, and is not writable yet | a report that it stopped would not cover the region that had its keys before |
//! | a failover or a procedure has claimed the region | each would decide from what the other is about to change |
//! | its datanode is lost, cannot lead it, or is being evacuated | failover moves it |
//! | a datanode does not support instructions | it could not be stopped |
//! | placement excludes the target, or the region is there already | |
//! | the target keeps dying while it loads the region | the copy is quarantined |
//! | no higher epoch is left | the target needs one |
//! | the limits are reached | each migration costs its datanodes an open, a flush and a catch-up |

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::id::{Incarnation, NodeId, NodeKey, RegionId};
use metasrv_core::placement::{describe_exclusions, may_share_storage};
use metasrv_core::procedure::migrate::{Migration, State};
use metasrv_core::procedure::{Kind, ProcedureId};
use metasrv_core::time::BootTime;
use metasrv_store::schema::procedure_record::StoredMigration;

use super::MigrationRun;
use super::targets::TargetChooser;
use crate::context::Context;
use crate::context::view::{self, RegionSnapshot};
use crate::procedures::{Action, Procedure};
use metasrv_leader::{ControlError, Leader};

/// A request to move a region to another datanode.
#[derive(Clone, Debug)]
pub struct MigrationSpec {
    pub region: RegionId,
    /// The target datanode. `None` lets placement choose.
    pub to: Option<NodeId>,
    /// The reason to record in the history.
    pub reason: String,
    /// The drain that this migration belongs to, and that drain's number of regions.
    pub drain: Option<(ProcedureId, usize)>,
    /// Whether an operator named the target, so that the region is pinned there.
    pub pins: bool,
}

impl Action for MigrationSpec {
    fn prepare(self: Box<Self>, cx: &Context, now: BootTime) -> Result<Box<dyn Procedure>, ControlError> {
        let (leader, region) = (&cx.leader, self.region);
        let (from, epoch) = leader.nodes().require_route(region)?;
        if cx.claims.has(Kind::Failover, region) || cx.impairment.is_evacuating(&from, region) {
            return Err(ControlError::Refused(format!(
                "region {region} is failing over. Retry in a few seconds"
            )));
        }
        if let Some(why) = leader.nodes().get(&from).and_then(|entry| entry.regions.unserved_reason(region)) {
            return Err(ControlError::Refused(format!(
                "region {region} cannot be migrated, because {from:#} does not serve it: {why}"
            )));
        }
        if leader.nodes().find_route(region).is_some_and(|(_, route)| route.awaits_recovery()) {
            return Err(ControlError::Refused(format!(
                "region {region} was restored and is not open yet. Run `metactl why region {region}` for \
                 the cause"
            )));
        }
        if leader.nodes().get(&from).is_some_and(|entry| entry.regions.has_pending_take_over(region)) {
            return Err(ControlError::Refused(format!(
                "region {region} was just split or merged, and is not writable yet. Retry in a few \
                 seconds"
            )));
        }
        if epoch.next() <= epoch {
            return Err(ControlError::Refused(format!(
                "region {region} cannot move, because its epoch has reached the maximum"
            )));
        }
        let process = instructable_process(&cx.leader, &from, now)?;
        let to = resolve_target(cx, &from, region, self.to, now)?;
        instructable_process(&cx.leader, &NodeKey { id: to, ..from }, now)?;
        if leader.quarantine().is_copy_quarantined(&NodeKey { id: to, ..from }, region) {
            return Err(ControlError::Refused(format!(
                "datanode {to} keeps dying while it loads region {region}. To try again, run `metactl region retry {region}`"
            )));
        }
        let migration = Migration {
            id: ProcedureId(leader.writer().new_id()),
            region,
            from: from.id,
            leader: process,
            to,
            candidate: None,
            epoch,
            state: State::Preparing,
            reason: self.reason,
        };
        let (drain, drain_size) = self.drain.unzip();
        let stored = StoredMigration {
            cluster: from.cluster,
            started_ms: wall_clock_ms(),
            drain,
            pins: self.pins,
            migration,
        };
        Ok(Box::new(MigrationRun::new(stored, drain_size.unwrap_or(1), now)))
    }
}

/// Returns the current process of a datanode. Fails if the datanode cannot receive instructions.
fn instructable_process(leader: &Leader, node: &NodeKey, now: BootTime) -> Result<Incarnation, ControlError> {
    let view = leader.nodes().node_view(node, RegionId(0), now);
    match view.process {
        _ if view.is_lost() => Err(ControlError::Refused(format!(
            "{node:#} is lost, so it cannot take part in a migration. Failover moves its regions"
        ))),
        None => Err(ControlError::Refused(format!("{node:#} has never completed a handshake with a leader"))),
        Some(process) if process.nonce == 0 => Err(ControlError::Refused(format!(
            "{node:#} does not support instructions, so it cannot take part in a migration"
        ))),
        Some(process) => Ok(process),
    }
}

fn resolve_target(
    cx: &Context,
    from: &NodeKey,
    region: RegionId,
    to: Option<NodeId>,
    now: BootTime,
) -> Result<NodeId, ControlError> {
    let candidates = view::candidates(cx, from.cluster, now);
    let Some(to) = to else {
        return TargetChooser::new(cx, *from, &candidates).choose(region).map_err(ControlError::Exhausted);
    };
    if to == from.id {
        return Err(ControlError::Refused(format!("region {region} is already on datanode {to}")));
    }
    let candidate = candidates.iter().find(|candidate| candidate.node == to);
    let target = NodeKey { id: to, ..*from };
    let candidate =
        candidate.ok_or_else(|| ControlError::NotFound(cx.leader.nodes().datanode_not_found(&target)))?;
    let snapshot = RegionSnapshot::lookup(&cx.leader, from, region);
    let needs = snapshot.needs();
    match candidate.exclusion_for(None, needs) {
        Some(_) if may_share_storage(std::slice::from_ref(candidate), None, needs) => {
            let why = describe_exclusions(std::slice::from_ref(candidate), None, needs);
            Err(ControlError::Refused(format!("cannot move region {region}: {why}")))
        }
        Some(why) => Err(ControlError::Refused(format!("datanode {to} cannot take region {region}: {why}"))),
        None => Ok(to),
    }
}
