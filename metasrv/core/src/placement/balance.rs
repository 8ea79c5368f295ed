//! Plans moves that even out the region counts of nodes.
//!
//! Regions move one at a time from the most loaded node to the node that would be least loaded after the
//! move, while the difference exceeds the tolerance. Each move lowers a potential: the sum, over all regions,
//! of the node's load at the region's arrival. Planning therefore terminates and never reverses a move. A
//! second run, with these moves completed or in progress, finds no further move.
//!
//! Not every region may go to every node. A node with no movable region is skipped, so that it does not block
//! the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{Candidate, Load, Reach, SchedulingState};
use crate::id::NodeId;

/// Limits on one rebalancing run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of moves.
    pub at_most: usize,
    /// Load differences up to this percentage of the mean load are tolerated. A difference of one region
    /// always is.
    pub tolerance_percent: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            // Each move briefly interrupts writes, so only a few are planned at once.
            at_most: 10,
            // A 10 % imbalance is not noticeable. Without a tolerance, every new region would cause a move.
            tolerance_percent: 10,
        }
    }
}

/// A planned move of one region between two nodes. The caller picks the region, since all regions count
/// equally.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Move {
    /// The more loaded node, which gives up a region.
    pub from: NodeId,
    /// The less loaded node, which receives the region.
    pub to: NodeId,
}

/// A node that stays well below the most loaded node after all planned moves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shortfall {
    /// Id of the underloaded node.
    pub node: NodeId,
    /// Number of regions on the underloaded node after all moves.
    pub holds: usize,
    /// The most loaded node on the same storage, or of all storages if that storage is balanced.
    pub fullest: NodeId,
    /// Number of regions on the most loaded node after all moves.
    pub fullest_holds: usize,
}

/// The result of [`rebalance_with`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Rebalanced {
    /// The planned moves.
    pub moves: Vec<Move>,
    /// The nodes that remain underloaded. Empty if the moves balance all loads.
    pub shortfalls: Vec<Shortfall>,
}

/// A node with its region count during rebalancing.
struct NodeTally<'a> {
    candidate: &'a Candidate,
    /// Number of regions on the node after all running and planned moves.
    holds: usize,
    /// Number of regions that are on the node and not already moving away.
    movable: usize,
}

impl NodeTally<'_> {
    fn load(&self) -> Load {
        Load::from_regions(self.holds, u64::from(self.candidate.weight))
    }

    fn load_with_one_more(&self) -> Load {
        Load::from_regions(self.holds.saturating_add(1), u64::from(self.candidate.weight))
    }

    /// Returns whether rebalancing may take a region from this node. Failover handles silent nodes, and a
    /// drain handles draining ones.
    fn may_give(&self) -> bool {
        self.movable > 0
            && self.candidate.reach == Reach::Heard
            && self.candidate.scheduling != SchedulingState::Draining
    }
}

/// Returns moves that even out the loads of `candidates`. Each storage is balanced separately, because a
/// region must stay with its data.
pub fn rebalance(candidates: &[Candidate], limits: &Limits) -> Vec<Move> {
    rebalance_with(candidates, limits, |_, _| true).moves
}

/// Like [`rebalance`], for regions with placement constraints.
///
/// `take(from, to)` reserves a region of `from` that `to` may receive, and returns false if there is none. Of
/// the fields of `to`, the result may depend only on `zone`, `keyspaces` and `takes_ranges`.
pub fn rebalance_with(
    candidates: &[Candidate],
    limits: &Limits,
    mut take: impl FnMut(NodeId, &Candidate) -> bool,
) -> Rebalanced {
    let mut storages: BTreeMap<&str, Vec<NodeTally<'_>>> = BTreeMap::new();
    for candidate in candidates {
        let movable = candidate.regions.saturating_sub(candidate.outgoing);
        storages.entry(&candidate.storage).or_default().push(NodeTally {
            candidate,
            holds: candidate.expected_regions(),
            movable,
        });
    }
    let mut done = Rebalanced::default();
    for pans in storages.values_mut() {
        let room = Limits { at_most: limits.at_most.saturating_sub(done.moves.len()), ..*limits };
        done.moves.extend(rebalance_storage(pans, &room, &mut take));
        done.shortfalls.extend(shortfalls(pans, limits));
    }
    let uneven: BTreeSet<NodeId> = done.shortfalls.iter().map(|short| short.node).collect();
    let all: Vec<NodeTally<'_>> = storages.into_values().flatten().collect();
    done.shortfalls
        .extend(shortfalls(&all, limits).into_iter().filter(|short| !uneven.contains(&short.node)));
    done
}

fn rebalance_storage(
    pans: &mut [NodeTally<'_>],
    limits: &Limits,
    take: &mut impl FnMut(NodeId, &Candidate) -> bool,
) -> Vec<Move> {
    let tolerance = tolerance(pans, limits.tolerance_percent);
    let mut moves = Vec::new();
    let mut stuck = BTreeSet::new();
    while moves.len() < limits.at_most {
        let givers = pans.iter().enumerate().filter(|(index, pan)| pan.may_give() && !stuck.contains(index));
        let mut givers: Vec<_> = givers.map(|(index, pan)| (Reverse(pan.load()), index)).collect();
        givers.sort_unstable();
        let takers = best_targets(pans);
        let found = givers.into_iter().find_map(|(Reverse(high), from)| {
            let mut lower = takers.iter().take_while(|(low, _)| high.0 > low.0.saturating_add(tolerance));
            let to = lower.find(|(_, to)| take(pans[from].candidate.node, pans[*to].candidate));
            if to.is_none() {
                stuck.insert(from);
            }
            to.map(|(_, to)| (from, *to))
        });
        let Some((from, to)) = found else { break };
        moves.push(Move {
            from: transfer(pans, from, MoveDirection::Out),
            to: transfer(pans, to, MoveDirection::In),
        });
    }
    moves
}

/// Returns the least loaded eligible node for each combination of zone, keyspaces and `takes_ranges`, with
/// its load after one more region. Sorted by that load.
fn best_targets(pans: &[NodeTally<'_>]) -> Vec<(Load, usize)> {
    let mut kinds = BTreeMap::new();
    for (index, pan) in pans.iter().enumerate().filter(|(_, pan)| pan.candidate.exclusion(None).is_none()) {
        let Candidate { zone, keyspaces, takes_ranges, .. } = pan.candidate;
        let taker = (pan.load_with_one_more(), index);
        let lowest = kinds.entry((zone, keyspaces, takes_ranges)).or_insert(taker);
        *lowest = taker.min(*lowest);
    }
    let mut takers: Vec<_> = kinds.into_values().collect();
    takers.sort_unstable();
    takers
}

/// Returns the nodes that would receive a region from the most loaded node if no constraint prevented it.
/// Lost nodes are ignored.
fn shortfalls(pans: &[NodeTally<'_>], limits: &Limits) -> Vec<Shortfall> {
    let tolerance = tolerance(pans, limits.tolerance_percent);
    let givers = pans.iter().filter(|pan| pan.may_give());
    let Some(fullest) = givers.max_by_key(|pan| (pan.load(), Reverse(pan.candidate.node))) else {
        return Vec::new();
    };
    let is_short = |pan: &&NodeTally<'_>| {
        pan.candidate.reach != Reach::Lost
            && fullest.load().0 > pan.load_with_one_more().0.saturating_add(tolerance)
    };
    let shortfall = |pan: &NodeTally<'_>| Shortfall {
        node: pan.candidate.node,
        holds: pan.holds,
        fullest: fullest.candidate.node,
        fullest_holds: fullest.holds,
    };
    pans.iter().filter(is_short).map(shortfall).collect()
}

enum MoveDirection {
    Out,
    In,
}

/// Updates the counts of the source or the target of a planned move. Returns that node's id.
fn transfer(pans: &mut [NodeTally<'_>], index: usize, way: MoveDirection) -> NodeId {
    let pan = &mut pans[index];
    match way {
        MoveDirection::Out => {
            pan.holds = pan.holds.saturating_sub(1);
            pan.movable = pan.movable.saturating_sub(1);
        }
        MoveDirection::In => pan.holds = pan.holds.saturating_add(1),
    }
    pan.candidate.node
}

/// Returns the largest load difference that causes no move.
fn tolerance(pans: &[NodeTally<'_>], percent: u32) -> u64 {
    let sharing = || pans.iter().filter(|pan| pan.candidate.reach == Reach::Heard);
    let regions = sharing().fold(0_usize, |sum, pan| sum.saturating_add(pan.holds));
    let weight = sharing().fold(0_u64, |sum, pan| sum.saturating_add(u64::from(pan.candidate.weight)));
    let Load(mean) = Load::from_regions(regions, weight);
    mean.saturating_mul(u64::from(percent)) / 100
}
