//! An index from each region to the node that it is routed to.

use std::collections::HashMap;

use metasrv_core::id::{NodeKey, RegionId};

use crate::dense_map::DenseMap;

/// Maps each region to its node, in five bytes per region. Nodes are stored as numbers, and the number of a node
/// without regions is reused.
#[derive(Clone, Default, Debug)]
pub struct RegionIndex {
    regions: DenseMap<u32>,
    /// The node of each number, and the count of its regions.
    nodes: Vec<(NodeKey, usize)>,
    numbers: HashMap<NodeKey, u32>,
    free: Vec<u32>,
}

impl RegionIndex {
    /// Returns the node of a region.
    pub fn get(&self, region: RegionId) -> Option<NodeKey> {
        self.node(self.regions.get(region.0)?)
    }

    /// Assigns a region to a node.
    pub fn insert(&mut self, region: RegionId, node: NodeKey) {
        let number = *self.numbers.entry(node).or_insert_with(|| {
            self.free.pop().unwrap_or_else(|| u32::try_from(self.nodes.len()).unwrap_or(u32::MAX))
        });
        match self.nodes.get_mut(number as usize) {
            Some(slot) => *slot = (node, slot.1 + 1),
            None => self.nodes.push((node, 1)),
        }
        let before = self.regions.get(region.0);
        self.regions.insert(region.0, number);
        before.and_then(|before| self.release(before));
    }

    /// Removes a region, and returns the node that it was assigned to.
    pub fn remove(&mut self, region: RegionId) -> Option<NodeKey> {
        self.regions.remove(region.0).and_then(|number| self.release(number))
    }

    /// Counts one region fewer for a number, and frees it with its last region. Returns its node.
    fn release(&mut self, number: u32) -> Option<NodeKey> {
        let (node, regions) = self.nodes.get_mut(number as usize)?;
        *regions = regions.saturating_sub(1);
        if *regions == 0 {
            self.free.extend(self.numbers.remove(node));
        }
        Some(*node)
    }

    /// Returns how many numbers exist, in use or free.
    #[cfg(test)]
    pub(crate) fn slots(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the number of regions in the index.
    pub(super) fn len(&self) -> usize {
        self.regions.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (RegionId, Option<NodeKey>)> {
        self.regions.after(None).map(|(region, number)| (RegionId(region), self.node(number)))
    }

    fn node(&self, number: u32) -> Option<NodeKey> {
        self.nodes.get(number as usize).map(|(node, _)| *node)
    }
}

/// Compares the assignments of regions to nodes, ignoring how the nodes are numbered.
impl PartialEq for RegionIndex {
    fn eq(&self, other: &RegionIndex) -> bool {
        self.iter().eq(other.iter())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use metasrv_core::id::{ClusterId, NodeId};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_index_equals_a_map(steps in proptest::collection::vec((0..6_u64, proptest::option::of(0..20_u64)), 0..200)) {
            let (mut index, mut map) = (RegionIndex::default(), BTreeMap::new());
            for (region, node) in steps {
                match node.map(|id| NodeKey::datanode(ClusterId(0), NodeId(id))) {
                    Some(node) => {
                        index.insert(RegionId(region), node);
                        map.insert(RegionId(region), Some(node));
                    }
                    None => prop_assert_eq!(index.remove(RegionId(region)), map.remove(&RegionId(region)).flatten()),
                }
                prop_assert_eq!(&index.iter().collect::<BTreeMap<_, _>>(), &map);
                prop_assert!(index.slots() <= 7);
            }
        }
    }
}
