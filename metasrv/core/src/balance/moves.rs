//! The planner's output: moves with their reasons, and the differences that no move can remove.

use std::fmt;

use super::Progress;
use crate::id::{NodeId, RegionId};

/// The result of [`plan`](super::plan).
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Plan {
    /// The moves, in order. A move may rely on earlier ones to keep its group spread.
    pub moves: Vec<Move>,
    /// Whether a limit on the number of moves or migrations ended the plan early.
    pub is_limited: bool,
    /// A few datanodes per storage that stay well below the fullest one.
    pub shortfalls: Vec<Shortfall>,
    /// The work that the next plan continues.
    pub progress: Progress,
}

/// A planned migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Move {
    /// The region to migrate.
    pub region: RegionId,
    /// The datanode that has the region.
    pub from: NodeId,
    /// The datanode that receives the region.
    pub to: NodeId,
    /// The rule that wants the move, with its figures.
    pub reason: MoveReason,
}

/// The rule that wants a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum MoveReason {
    /// The region's keyspace does not allow the source's zone.
    Zones,
    /// The source has more regions than its limit.
    Capacity {
        /// The source's `max_regions`.
        limit: usize,
    },
    /// The source has more regions than the target, in proportion to their weights.
    Count {
        /// Number of regions that the source balances by count, before the move.
        from_regions: usize,
        /// The same number for the target.
        to_regions: usize,
    },
    /// The source is overloaded, or the target is underloaded. Percentages refer to a datanode's share.
    Load {
        /// The region's load, in units per second.
        load: u64,
        /// The source's load before the move.
        from_percent: u64,
        /// The target's load before the move.
        to_percent: u64,
        /// The higher of the two loads after the move.
        then_percent: u64,
        /// Whether the move fills a new datanode, and so costs no budget.
        is_free: bool,
    },
}

impl MoveReason {
    /// Returns the stable name of the rule.
    pub fn rule(&self) -> &'static str {
        match self {
            MoveReason::Zones => "zones",
            MoveReason::Capacity { .. } => "capacity",
            MoveReason::Count { .. } => "count",
            MoveReason::Load { .. } => "load",
        }
    }
}

/// Formats the figures that justify the move.
impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Move { from, to, .. } = self;
        match self.reason {
            MoveReason::Zones => write!(f, "the keyspace does not allow the zone of datanode {from}"),
            MoveReason::Capacity { limit } => {
                write!(f, "datanode {from} exceeds its limit of {limit} regions")
            }
            MoveReason::Count { from_regions, to_regions } => {
                write!(f, "datanode {from} has {from_regions} regions, and datanode {to} has {to_regions}")
            }
            MoveReason::Load { from_percent, to_percent, .. } => write!(
                f,
                "datanode {from} has {from_percent} % of its share of the load, and datanode {to} has {to_percent} %"
            ),
        }
    }
}

/// A datanode that has too few regions, and can receive none from the fullest datanode of its storage.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Shortfall {
    /// The datanode with too few regions.
    pub node: NodeId,
    /// Number of regions that the datanode balances by count, after all moves.
    pub regions: usize,
    /// The datanode with the most regions in proportion to its weight.
    pub fullest: NodeId,
    /// The same number for the fullest datanode.
    pub fullest_regions: usize,
    /// The reasons why the fullest datanode's regions stay, without repetitions.
    pub obstacles: Vec<Obstacle>,
}

/// The reason why a region does not move to a datanode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Obstacle {
    /// The datanode does not accept regions of the class with this index.
    NotAccepted(usize),
    /// The region is pinned.
    Pinned,
    /// The move would lower the number of zones or hosts that the region's group is in.
    Spread,
    /// The datanode is a sidecar whose application may still have an old state of the region.
    Remembered,
    /// The region cannot move now.
    Fixed,
}
