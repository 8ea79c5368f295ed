//! Plans the failovers of an impaired datanode's regions. A migration would not work, because the source cannot
//! flush.
//!
//! Unlike a lost datanode, an impaired one still renews its leases. A region's lease is therefore withheld
//! first, and only if the region has a target. [`release`](super::release) then decides as for any failover.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::{AssignedRegion, BlockReason, KnownUnserved, LostNode, check_region, node_block_reason};
use super::{Reassignment, Situation};
use crate::follower::Successors;
use crate::guard::{Rule, carried};
use crate::id::{NodeId, RegionId};
use crate::impairment::{Decision, Fitness, Guards};
use crate::placement::{Candidate, Group, Needs, Placer};
use crate::time::BootTime;

/// The result of [`plan_evacuation`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct EvacuationPlan {
    /// Regions to reassign now.
    pub takeovers: Vec<Reassignment>,
    /// Regions that have a target, but whose lease must expire first. The caller stops renewing their leases.
    pub withheld: Vec<RegionId>,
    /// Regions that no guard holds, but that no datanode can take.
    pub stranded: Vec<RegionId>,
}

/// Plans the evacuation of `source`, which is impaired. `situation.gone` is not used. The failover brake and an
/// announced restart hold an evacuation as they hold any failover.
pub fn plan_evacuation(
    situation: &Situation<'_>,
    source: &LostNode<'_>,
    successors: &Successors,
    guards: &Guards,
    decision: &Decision,
    now: BootTime,
) -> EvacuationPlan {
    let mut plan = EvacuationPlan::default();
    if node_block_reason(situation, source, KnownUnserved::Yes, now).is_some() {
        return plan;
    }
    // A region may go back to a datanode on probation, so `Chooser` applies the probation itself.
    let lifted = |candidate: &Candidate| match candidate.fitness {
        Fitness::Probation => Candidate { fitness: Fitness::Sound, ..candidate.clone() },
        _ => candidate.clone(),
    };
    let candidates: Vec<Candidate> = situation.candidates.iter().map(lifted).collect();
    let mut chooser = Chooser::new(situation, successors, &candidates, source.node, decision);
    for held in source.regions {
        let to = match (guards.way_back(held.region, source.node, now), decision.hold) {
            (_, None) => chooser.choose(held),
            (Some(former), Some(_)) => chooser.place(held, |it| it.node == former),
            (None, Some(_)) => continue,
        };
        let Some(to) = to else {
            plan.stranded.extend(decision.hold.is_none().then_some(held.region));
            continue;
        };
        match check_region(situation, source, held, plan.takeovers.len(), now) {
            Ok(by) => {
                let epoch = held.epoch.next();
                plan.takeovers.push(Reassignment { region: held.region, from: source.node, to, epoch, by });
            }
            // If the limit of concurrent failovers delays the region, its lease must not be renewed meanwhile.
            Err(BlockReason::MayBeWritten { .. } | BlockReason::AtMost) => plan.withheld.push(held.region),
            Err(_) => {}
        }
    }
    plan
}

/// Chooses targets for the regions of one impaired datanode.
struct Chooser<'a> {
    situation: &'a Situation<'a>,
    successors: &'a Successors,
    placer: Placer<'a>,
    from: NodeId,
    zone: &'a str,
    /// The datanodes that do not share the fault.
    passing: &'a BTreeSet<NodeId>,
    on_probation: BTreeSet<NodeId>,
    groups: BTreeMap<&'a str, Group>,
    /// The requirements that no datanode meets, as (storage, group, range). Each search scans all datanodes.
    hopeless: BTreeSet<(&'a str, Option<&'a str>, bool)>,
}

impl<'a> Chooser<'a> {
    fn new(
        situation: &'a Situation<'a>,
        successors: &'a Successors,
        lifted: &'a [Candidate],
        from: NodeId,
        decision: &'a Decision,
    ) -> Chooser<'a> {
        let all = || situation.candidates.iter();
        Chooser {
            situation,
            successors,
            placer: Placer::new(lifted),
            from,
            zone: all().find(|it| it.node == from).map_or("", |it| &it.zone),
            passing: &decision.targets,
            on_probation: all().filter(|it| it.fitness == Fitness::Probation).map(|it| it.node).collect(),
            groups: BTreeMap::new(),
            hopeless: BTreeSet::new(),
        }
    }

    /// Chooses a datanode that is not on probation, in another zone if possible.
    fn choose(&mut self, held: &AssignedRegion<'a>) -> Option<NodeId> {
        let class = (held.storage, held.group, held.range);
        if self.hopeless.contains(&class) {
            return None;
        }
        let (zone, on_probation) = (self.zone, std::mem::take(&mut self.on_probation));
        let is_sound = |it: &Candidate| !on_probation.contains(&it.node);
        let is_elsewhere = |it: &Candidate| carried(Rule::EvacuationLeavesZone, it.zone != zone, || true);
        let to =
            self.place(held, |it| is_sound(it) && is_elsewhere(it)).or_else(|| self.place(held, is_sound));
        self.on_probation = on_probation;
        self.hopeless.extend(to.is_none().then_some(class));
        to
    }

    /// Places a region on a datanode that does not share the fault, and for which `is_wanted` returns true.
    fn place(&mut self, held: &AssignedRegion<'a>, is_wanted: impl Fn(&Candidate) -> bool) -> Option<NodeId> {
        let mut ungrouped = Group::new();
        let group = match held.group {
            Some(label) => {
                let known = || self.situation.groups.get(label).cloned().unwrap_or_default();
                self.groups.entry(label).or_insert_with(known)
            }
            None => &mut ungrouped,
        };
        // All regions of the source are about to leave, so they do not count for the group's spread.
        group.remove(&self.from);
        let needs = Needs::new(held.storage, held.group.unwrap_or_default(), held.range, held.zones);
        let is_target = |it: &Candidate| self.passing.contains(&it.node) && is_wanted(it);
        let follower =
            self.successors.place(&mut self.placer, group, (held.region, self.from), needs, is_target);
        follower.or_else(|| self.placer.place_among(group, Some(self.from), needs, is_target))
    }
}
