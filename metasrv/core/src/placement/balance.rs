//! The released function [`rebalance`], which knows only region counts. It calls [`crate::balance::plan`].

use super::Candidate;
use crate::balance::{Class, Fleet, Measure, Mobility, Node, Options, Region, plan};
use crate::id::{NodeId, RegionId};

/// Limits on one call of [`rebalance`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of moves.
    pub at_most: usize,
    /// Deviation from a node's share, in percent, above which moves begin.
    pub tolerance_percent: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { at_most: 10, tolerance_percent: 10 }
    }
}

/// A planned move of any one region between two nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Move {
    /// The node that gives up a region.
    pub from: NodeId,
    /// The node that receives the region.
    pub to: NodeId,
}

/// Returns moves that even out the region counts of `candidates` within each storage.
pub fn rebalance(candidates: &[Candidate], limits: &Limits) -> Vec<Move> {
    let nodes: Vec<Node<'_>> = candidates.iter().map(Node::from_candidate).collect();
    let mut regions = Vec::new();
    for (index, candidate) in candidates.iter().enumerate() {
        let staying = candidate.regions.saturating_sub(candidate.outgoing);
        for number in 0..candidate.expected_regions() {
            let mobility = if number < staying { Mobility::Free } else { Mobility::Fixed };
            regions.push(Region { mobility, ..Region::new(RegionId(regions.len() as u64), index, 0) });
        }
    }
    let Limits { at_most: max_moves, tolerance_percent } = *limits;
    let options = Options { max_moves, tolerance_percent, is_requested: true, ..Options::default() };
    let classes = [Class::new(None, Measure::Count, &[])];
    let moves = plan(&Fleet::new(&nodes, &classes, &regions, &|_, _| true), &options).moves;
    moves.into_iter().map(|planned| Move { from: planned.from, to: planned.to }).collect()
}
