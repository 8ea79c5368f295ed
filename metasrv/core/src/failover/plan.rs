//! Plans failovers: chooses a new node for each region of a lost node, or gives the reason the region must
//! stay.
//!
//! The failover brake, planned restarts, the concurrency limit and placement govern availability. [`release`]
//! governs safety. Silence alone causes a failover only after a full lease in the current term
//! (`SilenceOfThisTerm`).
//!
//! | first matching condition | result |
//! | --- | --- |
//! | the node is neither lost nor reaped, and can serve the region (see [`Unserved`]) | [`BlockReason::NotLost`] |
//! | the node is in a planned restart | [`BlockReason::Restarting`] |
//! | the failover brake is engaged | [`BlockReason::Paused`] |
//! | the node may still write to the region | [`BlockReason::MayBeWritten`] |
//! | the limit of concurrent failovers is reached | [`BlockReason::AtMost`] |
//! | the region's epoch cannot be raised | [`BlockReason::EpochsSpent`] |
//! | no reachable node has the region's data | [`BlockReason::NoData`] |
//! | no node is eligible | [`BlockReason::NoNode`] |
//! | otherwise | the region moves under the next epoch |

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Evidence, ExitProof, Proof, Release, ReleaseReason, Tenure, Wait, proof_of_end, release};
use crate::detector::Health;
use crate::failover_brake::{BrakeDecision, PauseReason};
use crate::follower::Successors;
use crate::guard::{Rule, carried};
use crate::id::{Epoch, Incarnation, NodeId, RegionId};
use crate::placement::{Candidate, Group, Needs, Placer, Reach};
use crate::time::BootTime;

/// A node whose regions may need a failover.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct LostNode<'a> {
    /// Id of the node whose regions may move.
    pub node: NodeId,
    /// Health of the node according to the failure detector.
    pub health: Health,
    /// The node's recorded process, which is the only one that was granted leases.
    pub holder: Option<Incarnation>,
    /// Proof that a process of the node has exited, if there is any.
    pub certificate: Option<ExitProof>,
    /// The node's regions, excluding those already being moved.
    pub regions: &'a [AssignedRegion<'a>],
}

/// A region routed to a node, with the facts needed to plan its failover.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AssignedRegion<'a> {
    /// Id of the routed region.
    pub region: RegionId,
    /// Epoch of the region's route.
    pub epoch: Epoch,
    /// Label of the region's placement group, whose regions are spread across zones and nodes.
    pub group: Option<&'a str>,
    /// Time of this term's last lease on the region. Passed on as [`Evidence::last_grant`].
    pub last_grant: Option<BootTime>,
    /// The holder's confirmation that it stopped writing. Passed on as [`Evidence::stopped`].
    pub stopped: Option<Tenure>,
    /// An earlier term's record that the holder is fenced. Passed on as [`Evidence::fenced`].
    pub fenced: Option<Tenure>,
    /// Id of the storage that holds the region's data. Empty if unknown, or if the region has no data yet.
    pub storage: &'a str,
    /// Whether the region belongs to a keyspace.
    pub range: bool,
    /// Zones allowed by the region's keyspace. An empty list allows any zone.
    pub zones: &'a [String],
    /// The reason the node cannot serve the region despite being alive, or `None` if it can.
    pub unserved: Option<Unserved>,
}

/// The reason a live node cannot serve a region that is routed to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unserved {
    /// The node uses a different storage from the one that holds the region's data.
    NoData,
    /// The node has repeatedly failed to open the region.
    NotOpened,
    /// The node gave up the region and no longer writes to it.
    GivenUp,
    /// The node's storage checks fail, or its port is dead. See [`crate::impairment`].
    Impaired,
}

/// The inputs of failover planning.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// Nodes whose regions are considered for failover, in priority order.
    pub gone: &'a [LostNode<'a>],
    /// Maximum validity of a lease granted in this term. Passed on as [`Evidence::grant_wait`].
    pub grant_wait: Duration,
    /// Time by which all leases of earlier terms have expired. Passed on as
    /// [`Evidence::old_leases_expired_at`].
    pub old_leases_expired_at: BootTime,
    /// Whether every storage rejects writers with an older epoch. Sets [`Evidence::storage_refuses`] for
    /// regions whose storage is known.
    pub storages_refuse: bool,
    /// Current decision of the failover brake.
    pub verdict: &'a BrakeDecision,
    /// For each node in a planned restart, the time until which its regions stay in place.
    pub restarting: &'a BTreeMap<NodeId, BootTime>,
    /// Possible target nodes, including ineligible ones with the facts that exclude them.
    pub candidates: &'a [Candidate],
    /// Current distribution of each placement group's regions over the nodes, by group label.
    pub groups: &'a BTreeMap<String, Group>,
}

/// The result of failover planning. Each input region appears in exactly one list.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Plan<'a> {
    /// Regions to reassign to another node now.
    pub takeovers: Vec<Reassignment>,
    /// Regions that stay on their node, each with the reason.
    pub stays: Vec<BlockedFailover<'a>>,
}

/// A planned failover of one region to another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reassignment {
    /// Id of the region to reassign.
    pub region: RegionId,
    /// The node that loses the region.
    pub from: NodeId,
    /// The node that receives the region.
    pub to: NodeId,
    /// The region's new epoch. No node may be instructed to write under this epoch before it is committed.
    pub epoch: Epoch,
    /// The reason that the reassignment is safe.
    pub by: ReleaseReason,
}

/// A region that cannot be failed over now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockedFailover<'a> {
    /// Id of the region that stays in place.
    pub region: RegionId,
    /// The node to which the region remains routed.
    pub node: NodeId,
    /// The reason the failover is blocked.
    pub why: BlockReason<'a>,
}

/// The reason a region cannot be failed over now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockReason<'a> {
    /// The node has not been silent for a full lease in this term, and its process was not reaped.
    NotLost,
    /// The node is in a planned restart.
    Restarting {
        /// Time until which the node's regions stay in place.
        until: BootTime,
    },
    /// The failover brake has paused automatic failovers.
    Paused {
        /// The reason failovers are paused.
        why: &'a PauseReason,
    },
    /// The node may still hold a valid lease on the region.
    MayBeWritten {
        /// Time at which the lease expires. Proof that the node cannot write ends the wait earlier.
        until: BootTime,
        /// The lease that must expire first.
        why: Wait,
    },
    /// The limit of concurrent failovers is reached.
    AtMost,
    /// The region's epoch is at its maximum and cannot be raised.
    EpochsSpent,
    /// No other reachable node has the region's data.
    NoData {
        /// Id of the storage that holds the region's data.
        storage: &'a str,
    },
    /// Every other node is ineligible. [`crate::placement::explain`] gives the reasons.
    NoNode,
}

/// Returns a reassignment for each region that can be failed over at `now`, and the blocking reason for every
/// other region.
///
/// A region goes to one of its followers if one is eligible. Followers change only the target of a failover, never its time.
pub fn plan<'a>(situation: &Situation<'a>, successors: &Successors, now: BootTime) -> Plan<'a> {
    let mut plan = Plan::default();
    let mut placer = Placer::new(situation.candidates);
    let mut groups: BTreeMap<&str, Group> = BTreeMap::new();
    for gone in situation.gone {
        let if_silent = node_block_reason(situation, gone, KnownUnserved::No, now);
        let if_unserved = node_block_reason(situation, gone, KnownUnserved::Yes, now);
        for held in gone.regions {
            let begun = plan.takeovers.len();
            let refusal = if held.unserved.is_some() { if_unserved } else { if_silent };
            let decision = match refusal {
                Some(why) => Err(why),
                None => check_region(situation, gone, held, begun, now),
            };
            let placed = decision.and_then(|by| {
                let group = held.group.map(|label| {
                    let known = || situation.groups.get(label).cloned().unwrap_or_default();
                    groups.entry(label).or_insert_with(known)
                });
                let to = choose_target(&mut placer, successors, group, gone.node, held);
                to.map(|to| (to, by)).ok_or_else(|| no_target_reason(situation, gone.node, held.storage))
            });
            let region = held.region;
            match placed {
                Ok((to, by)) => {
                    let epoch = carried(Rule::MoveRaisesEpoch, held.epoch.next(), || held.epoch);
                    plan.takeovers.push(Reassignment { region, from: gone.node, to, epoch, by });
                }
                Err(why) => plan.stays.push(BlockedFailover { region, node: gone.node, why }),
            }
        }
    }
    plan
}

/// Whether a node is known not to serve a region, regardless of its heartbeats.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KnownUnserved {
    Yes,
    No,
}

/// Returns the reason that placement found no target node for a region.
fn no_target_reason<'a>(situation: &Situation<'_>, from: NodeId, storage: &'a str) -> BlockReason<'a> {
    let has_it = |it: &Candidate| it.node != from && it.reach == Reach::Heard && it.storage == storage;
    if storage.is_empty() || situation.candidates.iter().any(has_it) {
        return BlockReason::NoNode;
    }
    BlockReason::NoData { storage }
}

/// Returns the node-level reason that blocks a failover, if any. `unserved` selects whether the result is for
/// the regions that the node cannot serve, or for the others.
pub(super) fn node_block_reason<'a>(
    situation: &Situation<'a>,
    gone: &LostNode<'_>,
    unserved: KnownUnserved,
    now: BootTime,
) -> Option<BlockReason<'a>> {
    // Only a reaped process shows that the node is down. A directory lock that changed hands means that a
    // successor is running.
    let reaped = gone
        .holder
        .is_some_and(|holder| matches!(proof_of_end(holder, gone.certificate), Some(Proof::Reaped)));
    let evident = reaped || unserved == KnownUnserved::Yes;
    if !evident && !matches!(gone.health, Health::Lost { .. }) {
        return Some(BlockReason::NotLost);
    }
    if let Some(&until) = situation.restarting.get(&gone.node).filter(|until| now < **until) {
        return Some(BlockReason::Restarting { until });
    }
    match situation.verdict {
        BrakeDecision::Paused { why } => Some(BlockReason::Paused { why }),
        BrakeDecision::ReapedOnly { why, .. } if !evident => Some(BlockReason::Paused { why }),
        BrakeDecision::ReapedOnly { .. } | BrakeDecision::Proceed { .. } => None,
    }
}

/// Checks that a region is safe to reassign, fits the concurrency limit and has an epoch left. `begun` is the
/// number of reassignments already planned.
pub(super) fn check_region<'a>(
    situation: &Situation<'a>,
    gone: &LostNode<'_>,
    held: &AssignedRegion<'_>,
    begun: usize,
    now: BootTime,
) -> Result<ReleaseReason, BlockReason<'a>> {
    let evidence = Evidence {
        last_grant: held.last_grant,
        grant_wait: situation.grant_wait,
        old_leases_expired_at: situation.old_leases_expired_at,
        certificate: gone.certificate,
        stopped: held.stopped,
        fenced: held.fenced,
        storage_refuses: situation.storages_refuse && !held.storage.is_empty(),
    };
    let by = match release(gone.holder, held.region, held.epoch, &evidence, now) {
        Release::Allowed { by } => by,
        Release::NotBefore { at, why } => return Err(BlockReason::MayBeWritten { until: at, why }),
    };
    match situation.verdict {
        BrakeDecision::Proceed { at_most } | BrakeDecision::ReapedOnly { at_most, .. }
            if begun < *at_most => {}
        _ => return Err(BlockReason::AtMost),
    }
    if held.epoch.next() > held.epoch { Ok(by) } else { Err(BlockReason::EpochsSpent) }
}

/// Chooses a node for a region, and moves the region there in the counts of its group.
fn choose_target(
    placer: &mut Placer<'_>,
    successors: &Successors,
    group: Option<&mut Group>,
    from: NodeId,
    held: &AssignedRegion<'_>,
) -> Option<NodeId> {
    let needs = Needs::new(held.storage, held.group.unwrap_or_default(), held.range, held.zones);
    let Some(group) = group else {
        let follower = successors.place(placer, &mut Group::new(), (held.region, from), needs, |_| true);
        return follower.or_else(|| placer.place(Some(from), held.storage));
    };
    if let Some(held) = group.get_mut(&from) {
        *held = held.saturating_sub(1);
    }
    let follower = successors.place(placer, group, (held.region, from), needs, |_| true);
    follower.or_else(|| placer.place_in_group(group, Some(from), needs))
}

#[cfg(test)]
mod tests;
