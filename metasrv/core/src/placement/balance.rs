//! Which moves make loads more even, where that is worth a move.
//!
//! One region after another, from the node with the highest load to the one that would have the lowest with it, as long as
//! the one would still be lower than the other by more than the tolerance. Each move lowers the sum over all nodes of the
//! loads that their regions found when they came, so it ends, and what it has done it never undoes: asked again, with these
//! moves done or under way, it finds none.
//!
//! Not every region may go to every node. A node none of whose regions can move is passed over, so that it does not hold up the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{Candidate, Load, Reach, SchedulingState};
use crate::id::NodeId;

/// How much rebalancing may do, and what it leaves alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The most moves.
    pub at_most: usize,
    /// Differences of load up to this share (in percent) of the mean load are left alone, as is one region in any case.
    pub tolerance_percent: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            // Each move is a short gap for a writer; a few at once keep it a background affair.
            at_most: 10,
            // Nobody notices a tenth, and every new region would cause a move without it.
            tolerance_percent: 10,
        }
    }
}

/// One region is to leave a node for another. Which of its regions is not decided here: all count the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Move {
    /// The node with more.
    pub from: NodeId,
    /// The node with less.
    pub to: NodeId,
}

/// A node that stays well below the most loaded node after all planned moves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shortfall {
    /// The node with less.
    pub node: NodeId,
    /// The regions that it will hold.
    pub holds: usize,
    /// The most loaded node of its storage; of all storages if its own is even.
    pub fullest: NodeId,
    /// The regions that the most loaded node will hold.
    pub fullest_holds: usize,
}

/// The result of [`rebalance_with`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Rebalanced {
    /// The planned moves.
    pub moves: Vec<Move>,
    /// The differences that remain. Empty: loads are even afterwards.
    pub shortfalls: Vec<Shortfall>,
}

/// A node with what it will hold.
struct Pan<'a> {
    candidate: &'a Candidate,
    /// With all moves that are under way or planned.
    holds: usize,
    /// What may still leave it: regions that are there, and not on their way already.
    movable: usize,
}

impl Pan<'_> {
    fn load(&self) -> Load {
        Load::of(self.holds, u64::from(self.candidate.weight))
    }

    fn load_with_one_more(&self) -> Load {
        Load::of(self.holds.saturating_add(1), u64::from(self.candidate.weight))
    }

    /// Nodes that are silent are the failover's, nodes that drain the drain's.
    fn may_give(&self) -> bool {
        self.movable > 0
            && self.candidate.reach == Reach::Heard
            && self.candidate.scheduling != SchedulingState::Draining
    }
}

/// The moves that make the loads of these nodes more even. Each storage is balanced by itself: a region does not leave its data.
pub fn rebalance(candidates: &[Candidate], limits: &Limits) -> Vec<Move> {
    rebalance_with(candidates, limits, |_, _| true).moves
}

/// Like [`rebalance`], for regions that may not go everywhere. `take(from, to)` reserves a region of `from` that `to` may have, and returns
/// false if there is none. Its result may depend on the zone, keyspaces and `takes_ranges` of `to`, and on nothing else of it.
pub fn rebalance_with(
    candidates: &[Candidate],
    limits: &Limits,
    mut take: impl FnMut(NodeId, &Candidate) -> bool,
) -> Rebalanced {
    let mut storages: BTreeMap<&str, Vec<Pan<'_>>> = BTreeMap::new();
    for candidate in candidates {
        let movable = candidate.regions.saturating_sub(candidate.outgoing);
        storages.entry(&candidate.storage).or_default().push(Pan {
            candidate,
            holds: candidate.expected(),
            movable,
        });
    }
    let mut done = Rebalanced::default();
    for pans in storages.values_mut() {
        let room = Limits { at_most: limits.at_most.saturating_sub(done.moves.len()), ..*limits };
        done.moves.extend(within(pans, &room, &mut take));
        done.shortfalls.extend(shortfalls(pans, limits));
    }
    let uneven: BTreeSet<NodeId> = done.shortfalls.iter().map(|short| short.node).collect();
    let all: Vec<Pan<'_>> = storages.into_values().flatten().collect();
    done.shortfalls
        .extend(shortfalls(&all, limits).into_iter().filter(|short| !uneven.contains(&short.node)));
    done
}

fn within(
    pans: &mut [Pan<'_>],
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
        let takers = takers(pans);
        let found = givers.into_iter().find_map(|(Reverse(high), from)| {
            let mut lower = takers.iter().take_while(|(low, _)| high.0 > low.0.saturating_add(tolerance));
            let to = lower.find(|(_, to)| take(pans[from].candidate.node, pans[*to].candidate));
            if to.is_none() {
                stuck.insert(from);
            }
            to.map(|(_, to)| (from, *to))
        });
        let Some((from, to)) = found else { break };
        moves.push(Move { from: transfer(pans, from, Way::Out), to: transfer(pans, to, Way::In) });
    }
    moves
}

/// Returns the least loaded node of each kind that takes regions, with the load that one more would give it; the lowest first.
fn takers(pans: &[Pan<'_>]) -> Vec<(Load, usize)> {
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

/// Returns the nodes that would get a region of the most loaded one if nothing were in the way. Lost nodes are not part of the fleet.
fn shortfalls(pans: &[Pan<'_>], limits: &Limits) -> Vec<Shortfall> {
    let tolerance = tolerance(pans, limits.tolerance_percent);
    let givers = pans.iter().filter(|pan| pan.may_give());
    let Some(fullest) = givers.max_by_key(|pan| (pan.load(), Reverse(pan.candidate.node))) else {
        return Vec::new();
    };
    let is_short = |pan: &&Pan<'_>| {
        pan.candidate.reach != Reach::Lost
            && fullest.load().0 > pan.load_with_one_more().0.saturating_add(tolerance)
    };
    let shortfall = |pan: &Pan<'_>| Shortfall {
        node: pan.candidate.node,
        holds: pan.holds,
        fullest: fullest.candidate.node,
        fullest_holds: fullest.holds,
    };
    pans.iter().filter(is_short).map(shortfall).collect()
}

enum Way {
    Out,
    In,
}

/// Counts a planned move on one of its sides.
fn transfer(pans: &mut [Pan<'_>], index: usize, way: Way) -> NodeId {
    let pan = &mut pans[index];
    match way {
        Way::Out => {
            pan.holds = pan.holds.saturating_sub(1);
            pan.movable = pan.movable.saturating_sub(1);
        }
        Way::In => pan.holds = pan.holds.saturating_add(1),
    }
    pan.candidate.node
}

/// The difference of loads that is left alone.
fn tolerance(pans: &[Pan<'_>], percent: u32) -> u64 {
    let sharing = || pans.iter().filter(|pan| pan.candidate.reach == Reach::Heard);
    let regions = sharing().fold(0_usize, |sum, pan| sum.saturating_add(pan.holds));
    let weight = sharing().fold(0_u64, |sum, pan| sum.saturating_add(u64::from(pan.candidate.weight)));
    let Load(mean) = Load::of(regions, weight);
    mean.saturating_mul(u64::from(percent)) / 100
}
