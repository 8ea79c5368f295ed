//! Moves a region for the planner. If the region has followers, the target first becomes one of them, so that
//! the migration's time limit does not apply to the load.
//!
//! The wait has no record and no claim. Anything else may take the region meanwhile, which ends the wait. After
//! a change of leader, the planner proposes the move again.

use std::time::Duration;

use futures_util::FutureExt as _;
use metasrv_core::follower::FollowerState;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{Epoch, NodeId, NodeKey, RegionId};
use metasrv_core::placement::SchedulingState;
use metasrv_core::procedure::ProcedureId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::AutoSharding;

use super::migration::MigrationSpec;
use super::{Action, Event, Procedure, Receipt, Step};
use crate::context::claims::Claim;
use crate::context::followers::Preload;
use crate::context::{Context, TICK_INTERVAL, view};
use metasrv_leader::ControlError;

/// Time limit for the target to load the region.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Time limit for the target to appear in the region's placement.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// A move that a scheduler proposes.
pub struct PlannedMove {
    pub region: RegionId,
    pub to: NodeId,
    /// The reason to record in the history.
    pub reason: String,
    /// Whether the keyspace's `auto` setting allows the move, and not the balancing mode.
    pub is_by_load: bool,
}

impl Action for PlannedMove {
    fn prepare(self: Box<Self>, cx: &Context, now: BootTime) -> Result<Box<dyn Procedure>, ControlError> {
        let PlannedMove { region, to, reason, is_by_load } = *self;
        let spec = Box::new(MigrationSpec { region, to: Some(to), reason, drain: None, pins: false });
        let migration = spec.clone().prepare(cx, now)?;
        let route =
            cx.leader.followers().placements().contains(region).then(|| cx.leader.nodes().route_of(region));
        let Some((from, epoch)) = route.flatten() else { return Ok(migration) };
        let target = NodeKey { id: to, ..from };
        let supports =
            |node| cx.leader.nodes().get(node).is_some_and(|it| it.process.abilities().takes_followers);
        if !supports(&target) && supports(&from) {
            return Err(ControlError::Refused(format!(
                "region {region} has followers, which {target:#} does not support"
            )));
        }
        if !supports(&target)
            || cx.leader.followers().follower_state(region, &target) == Some(FollowerState::Warm)
        {
            return Ok(migration);
        }
        if cx.followers.preloads.contains_key(&region) {
            return Err(ControlError::Refused(format!("region {region} is being loaded for another move")));
        }
        let id = ProcedureId(cx.leader.writer().new_id());
        Ok(Box::new(PreloadRun {
            id,
            region,
            from,
            epoch,
            target,
            is_by_load,
            started_at: now,
            spec: Some(spec),
            result: None,
        }))
    }
}

/// A move that waits for its target's copy, and then runs the migration.
struct PreloadRun {
    id: ProcedureId,
    region: RegionId,
    from: NodeKey,
    epoch: Epoch,
    target: NodeKey,
    is_by_load: bool,
    started_at: BootTime,
    /// The migration, until it is started.
    spec: Option<Box<MigrationSpec>>,
    result: Option<Result<(), String>>,
}

impl PreloadRun {
    /// Returns whether the setting that allowed the move is still on.
    fn is_still_automatic(&self, cx: &Context) -> bool {
        if !self.is_by_load {
            return cx.leader.nodes().is_balanced();
        }
        let node = cx.leader.nodes().get(&self.from);
        let keyspace = node.and_then(|node| Some(node.regions.get(&self.region)?.range()?.keyspace_id()));
        let keyspaces = cx.leader.keyspaces().ready_keyspaces();
        keyspace.and_then(|id| keyspaces.get(&id)).is_some_and(|it| it.settings.auto() == AutoSharding::On)
    }

    /// Returns whether the migration can start, or the reason to give up.
    fn is_ready(&self, cx: &Context, now: BootTime) -> Result<bool, String> {
        let PreloadRun { region, from, target, .. } = self;
        let (leader, waited) = (&cx.leader, now.since(self.started_at));
        let epoch = leader.nodes().get(from).and_then(|entry| Some(entry.regions.get(region)?.epoch));
        if epoch != Some(self.epoch)
            || cx.claims.is_draining(from)
            || !leader.followers().placements().contains(*region)
        {
            return Err(format!("region {region} changed while {target:#} was loading it"));
        }
        let is_heard =
            leader.nodes().get(target).is_some_and(|it| leader.nodes().contact(&it, now) == Contact::Heard);
        if !is_heard || view::scheduling(cx, target, now).state != SchedulingState::Schedulable {
            return Err(format!("{target:#} no longer accepts regions"));
        }
        if !self.is_still_automatic(cx) {
            return Err("automatic moves were switched off".to_owned());
        }
        match leader.followers().follower_state(*region, target) {
            Some(FollowerState::Warm) if !view::is_paused(cx, from, now) => Ok(true),
            Some(FollowerState::Failed) => Err(format!("{target:#} failed to load region {region}")),
            None if waited >= PLACEMENT_TIMEOUT => Err(format!("{target:#} cannot follow region {region}")),
            _ if waited >= LOAD_TIMEOUT => {
                Err(format!("region {region} did not move within {LOAD_TIMEOUT:?}"))
            }
            _ => Ok(false),
        }
    }
}

impl Procedure for PreloadRun {
    fn id(&self) -> ProcedureId {
        self.id
    }

    fn claims(&self) -> Vec<Claim> {
        Vec::new()
    }

    fn step(&mut self, cx: &mut Context, now: BootTime) -> Step {
        if self.result.is_none() && self.spec.is_some() {
            match self.is_ready(cx, now) {
                Ok(false) => {
                    cx.followers
                        .preloads
                        .insert(self.region, Preload { from: self.from, to: self.target.id });
                }
                Ok(true) => {
                    cx.followers.preloads.remove(&self.region);
                    let migration = self.spec.take().map(|spec| spec as Box<dyn Action>);
                    return Step::Start(migration.into_iter().collect(), now);
                }
                Err(why) => self.result = Some(Err(why)),
            }
        }
        let receipt = self.receipt();
        match self.result.take() {
            Some(result) => {
                Step::Run(async move { result.map(|()| receipt).map_err(ControlError::Refused) }.boxed())
            }
            None => Step::Wait(now + TICK_INTERVAL),
        }
    }

    fn on_event(&mut self, _: &mut Context, event: Event<'_>, _: BootTime) {
        match event {
            Event::ChildRefused { error, .. } => self.result = Some(Err(error.to_string())),
            Event::ChildEnded(outcome) => self.result = Some(outcome.result.clone()),
            _ => {}
        }
    }

    fn receipt(&self) -> Receipt {
        Receipt {
            id: self.id,
            region: self.region,
            from: self.from.id,
            to: self.target.id,
            ..Receipt::default()
        }
    }

    fn finish(&mut self, cx: &mut Context, _: BootTime) -> Result<(), String> {
        if self.spec.is_some() {
            cx.followers.preloads.remove(&self.region);
        }
        Ok(())
    }
}
