//! The leader's copy of the placement records, which list the datanodes that keep a copy of each region with
//! followers.
//!
//! The table's lock is a leaf: code may take it while it holds a node's lock, but not the reverse.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_proto::admin::PlacementRecord;
use parking_lot::RwLock;

/// Number of placements that a walk copies while it holds the lock.
const PAGE_SIZE: usize = 4_096;

/// The stored list of one region's copies.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Placement {
    /// The cluster of the region's route.
    pub cluster: ClusterId,
    /// The datanodes with a copy, normally including the region's writer.
    pub nodes: Vec<NodeId>,
    /// The wanted number of followers of a region outside any keyspace.
    pub followers: u32,
    /// Mod revision of the record. 0 if there is no record.
    pub revision: i64,
}

impl Placement {
    /// Creates a placement from its stored record.
    pub fn from_record(cluster: ClusterId, record: &PlacementRecord, revision: i64) -> Placement {
        let nodes = record.node_ids.iter().copied().map(NodeId).collect();
        Placement { cluster, nodes, followers: record.followers, revision }
    }

    /// Returns the listed datanodes.
    pub fn keys(&self) -> impl Iterator<Item = NodeKey> + '_ {
        self.nodes.iter().map(|node| NodeKey::datanode(self.cluster, *node))
    }
}

/// All placements, by region and by datanode.
#[derive(Default)]
pub struct PlacementTable {
    inner: RwLock<Indexes>,
    /// The regions whose followers cannot load, because their leader is down.
    writerless: RwLock<Arc<BTreeSet<RegionId>>>,
    /// Held from reading a placement's revision until its change is applied.
    pub(crate) writing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Indexes {
    by_region: BTreeMap<RegionId, Placement>,
    by_node: BTreeMap<NodeKey, BTreeSet<RegionId>>,
    version: u64,
}

impl PlacementTable {
    /// Returns whether no region has a placement.
    pub fn is_empty(&self) -> bool {
        self.inner.read().by_region.is_empty()
    }

    /// Returns a number that changes whenever a placement does.
    pub fn version(&self) -> u64 {
        self.inner.read().version
    }

    /// Returns a copy of a region's placement.
    pub fn get(&self, region: RegionId) -> Option<Placement> {
        self.inner.read().by_region.get(&region).cloned()
    }

    /// Returns whether a region has a placement.
    pub fn contains(&self, region: RegionId) -> bool {
        self.inner.read().by_region.contains_key(&region)
    }

    /// Returns whether a region's placement lists this datanode.
    pub fn lists(&self, region: RegionId, node: &NodeKey) -> bool {
        self.inner.read().by_node.get(node).is_some_and(|regions| regions.contains(&region))
    }

    /// Returns the sorted ids of the regions whose placements list this datanode, including those that it leads.
    pub fn regions_on(&self, node: &NodeKey) -> Vec<RegionId> {
        self.inner.read().by_node.get(node).into_iter().flatten().copied().collect()
    }

    /// Returns a copy of all placements. The copy is taken in pages, so it need not be of one moment.
    pub fn to_map(&self) -> BTreeMap<RegionId, Placement> {
        let mut all: BTreeMap<RegionId, Placement> = BTreeMap::new();
        loop {
            let after = all.last_key_value().map_or(Bound::Unbounded, |(last, _)| Bound::Excluded(*last));
            let (inner, before) = (self.inner.read(), all.len());
            let page = inner.by_region.range((after, Bound::Unbounded)).take(PAGE_SIZE);
            all.extend(page.map(|(region, placement)| (*region, placement.clone())));
            if all.len() < before + PAGE_SIZE {
                return all;
            }
        }
    }

    /// Replaces or removes a region's placement.
    pub(crate) fn set(&self, region: RegionId, placement: Option<Placement>) {
        let mut inner = self.inner.write();
        let Indexes { by_region, by_node, version } = &mut *inner;
        for node in by_region.remove(&region).iter().flat_map(Placement::keys) {
            if by_node.get_mut(&node).is_some_and(|regions| regions.remove(&region) && regions.is_empty()) {
                by_node.remove(&node);
            }
        }
        if let Some(placement) = placement {
            for node in placement.keys() {
                by_node.entry(node).or_default().insert(region);
            }
            by_region.insert(region, placement);
        }
        *version = version.wrapping_add(1);
    }

    /// Sets the regions whose followers cannot load, because their leader is down. No datanode's readiness waits
    /// for them: the leader's datanode may in turn be waiting for that readiness.
    pub fn set_writerless(&self, regions: BTreeSet<RegionId>) {
        *self.writerless.write() = Arc::new(regions);
    }

    pub(super) fn writerless(&self) -> Arc<BTreeSet<RegionId>> {
        Arc::clone(&self.writerless.read())
    }
}
