//! The facts about followers that the follower monitor and the procedures exchange.

use std::collections::BTreeMap;

use metasrv_core::id::{NodeId, NodeKey, RegionId};

/// The state that connects the placement of followers with migrations and drains.
#[derive(Default)]
pub struct FollowerWork {
    /// The planned moves whose target is loading the region as a follower. They claim nothing, so that no failover,
    /// drain or operator waits for a load.
    pub preloads: BTreeMap<RegionId, Preload>,
    /// For each drained datanode, the number of its copies that no other datanode can take.
    pub stranded: BTreeMap<NodeKey, usize>,
}

/// A planned move whose target is loading the region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Preload {
    pub from: NodeKey,
    pub to: NodeId,
}
