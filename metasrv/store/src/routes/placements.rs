//! The route table's copy of the placement records: the datanodes that keep each region open.
//!
//! A record has no cluster id, and may arrive before its route. So this index keeps plain node ids, and the
//! table resolves them in the route's cluster. A region without a record takes no memory here.

use std::collections::{BTreeMap, HashMap};

use metasrv_core::id::NodeId;
use roaring::RoaringTreemap;

/// Maximum number of datanodes that are kept of one record, which bounds the size of a watch message. A region
/// has at most five copies, and twice as many while all of them are being replaced.
const MAX_COPIES: usize = 16;

/// The datanodes of each region that has a placement record, indexed in both directions.
#[derive(Default)]
pub(super) struct Placements {
    by_region: BTreeMap<u64, Box<[NodeId]>>,
    by_node: HashMap<NodeId, RoaringTreemap>,
}

impl Placements {
    /// Sets the datanodes of a region, without duplicates. An empty list removes the region. Returns whether
    /// the list changed.
    pub fn set(&mut self, region: u64, node_ids: &[u64]) -> bool {
        let mut nodes = Vec::new();
        for node in node_ids.iter().copied().map(NodeId) {
            if nodes.len() < MAX_COPIES && !nodes.contains(&node) {
                nodes.push(node);
            }
        }
        if self.nodes(region) == nodes {
            return false;
        }
        for node in self.by_region.remove(&region).unwrap_or_default() {
            let Some(regions) = self.by_node.get_mut(&node) else { continue };
            regions.remove(region);
            if regions.is_empty() {
                self.by_node.remove(&node);
            }
        }
        for node in &nodes {
            self.by_node.entry(*node).or_default().insert(region);
        }
        if !nodes.is_empty() {
            self.by_region.insert(region, nodes.into());
        }
        true
    }

    /// Returns the datanodes of a region, in the order of its record.
    pub fn nodes(&self, region: u64) -> &[NodeId] {
        self.by_region.get(&region).map_or(&[], |nodes| nodes)
    }

    /// Returns all regions that have a record.
    pub fn regions(&self) -> impl Iterator<Item = u64> {
        self.by_region.keys().copied()
    }

    /// Returns the regions whose records name this node id, in any cluster.
    pub fn regions_on(&self, node: NodeId) -> impl Iterator<Item = u64> {
        self.by_node.get(&node).into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_bounded_and_leaves_nothing_behind() {
        let mut placements = Placements::default();
        assert!(placements.set(5, &Vec::from_iter(1..1_000)));
        assert_eq!((placements.nodes(5).len(), placements.by_node.len()), (MAX_COPIES, MAX_COPIES));
        assert!(placements.set(5, &[2, 1, 2]) && !placements.set(5, &[2, 1]));
        assert_eq!([1, 3].map(|node| placements.regions_on(NodeId(node)).count()), [1, 0]);
        assert!(placements.set(5, &[]));
        assert!(placements.by_region.is_empty() && placements.by_node.is_empty());
    }
}
