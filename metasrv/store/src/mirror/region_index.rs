//! An index from each region to the node that it is routed to.

use std::collections::HashMap;

use metasrv_core::id::{NodeKey, RegionId};

use crate::dense_map::DenseMap;

/// Maps each region to its node, in five bytes per region. Nodes are stored as numbers, which are never freed.
#[derive(Clone, Default, Debug)]
pub struct RegionIndex {
    regions: DenseMap<u32>,
    nodes: Vec<NodeKey>,
    numbers: HashMap<NodeKey, u32>,
}

impl RegionIndex {
    /// Returns the node of a region.
    pub fn get(&self, region: RegionId) -> Option<NodeKey> {
        self.node(self.regions.get(region.0)?)
    }

    /// Assigns a region to a node.
    pub fn insert(&mut self, region: RegionId, node: NodeKey) {
        let next = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        let number = *self.numbers.entry(node).or_insert(next);
        if number == next {
            self.nodes.push(node);
        }
        self.regions.insert(region.0, number);
    }

    /// Removes a region, and returns the node that it was assigned to.
    pub fn remove(&mut self, region: RegionId) -> Option<NodeKey> {
        self.regions.remove(region.0).and_then(|number| self.node(number))
    }

    /// Returns the number of regions in the index.
    pub(super) fn len(&self) -> usize {
        self.regions.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (RegionId, Option<NodeKey>)> {
        self.regions.after(None).map(|(region, number)| (RegionId(region), self.node(number)))
    }

    fn node(&self, number: u32) -> Option<NodeKey> {
        self.nodes.get(usize::try_from(number).ok()?).copied()
    }
}

/// Compares the assignments of regions to nodes, ignoring how the nodes are numbered.
impl PartialEq for RegionIndex {
    fn eq(&self, other: &RegionIndex) -> bool {
        self.iter().eq(other.iter())
    }
}
