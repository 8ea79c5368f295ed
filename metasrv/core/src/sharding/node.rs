//! Computes the loads of datanodes, and ranks them.
//!
//! A datanode's *level* is its load in millionths of its fair share, which is proportional to its weight.
//! Each storage has its own mean, because regions never move between storages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::share::{MILLION, scaled};
use super::view::Datanode;
use crate::id::NodeId;

/// Load, in millionths of the fair share, above which regions are moved off a datanode.
const OVERLOAD_LEVEL: u64 = 1_150_000;

/// Factor between a load in units per second and a weighted load. Equals the default keyspace weight.
pub const LOAD_SCALE: u64 = 100;

/// A datanode with its load. Loads are weighted, in hundredths of a unit per second.
pub struct Node<'a> {
    /// Id of the datanode.
    pub id: NodeId,
    /// Id of the datanode's storage. Regions move only between datanodes with the same storage.
    pub storage: &'a str,
    /// Zone label of the datanode.
    pub zone: &'a str,
    takes_regions: bool,
    /// The datanode's current load.
    pub heat: u64,
    /// The datanode's fair share: its load if loads were proportional to weights.
    pub fair: u64,
    /// The mean load of the datanodes on the same storage.
    pub mean: u64,
}

impl Node<'_> {
    /// Returns `heat` in millionths of this datanode's fair share.
    pub fn level(&self, heat: u64) -> u64 {
        scaled(MILLION, heat, self.fair)
    }

    /// Returns whether the datanode is overloaded, so that regions should move away.
    pub fn is_overloaded(&self) -> bool {
        self.level(self.heat) > OVERLOAD_LEVEL
    }
}

/// Indexes of datanodes, ordered by load relative to their fair share.
#[derive(Default)]
pub struct NodeRanking<'a> {
    /// The overloaded datanodes, the most loaded last.
    pub high: BTreeSet<(u64, Reverse<usize>)>,
    /// For each storage, the datanodes that accept regions, the least loaded first.
    pub open: BTreeMap<&'a str, BTreeSet<(u64, usize)>>,
}

impl<'a> NodeRanking<'a> {
    /// Ranks the datanode with index `at` by its current load.
    pub fn insert(&mut self, at: usize, node: &Node<'a>) {
        let level = node.level(node.heat);
        if node.is_overloaded() {
            self.high.insert((level, Reverse(at)));
        }
        if node.takes_regions && node.fair > 0 {
            self.open.entry(node.storage).or_default().insert((level, at));
        }
    }

    /// Removes a datanode from the ranking. Must be called before its load changes.
    pub fn remove(&mut self, at: usize, node: &Node<'a>) {
        let level = node.level(node.heat);
        self.high.remove(&(level, Reverse(at)));
        if let Some(open) = self.open.get_mut(node.storage) {
            open.remove(&(level, at));
        }
    }
}

/// Computes each datanode's load and fair share. `regions` yields the datanode index and the load of each
/// region.
pub fn compute_node_loads<'a>(
    datanodes: &[Datanode<'a>],
    regions: impl Iterator<Item = (usize, u64)>,
) -> Vec<Node<'a>> {
    let mut heats: Vec<u64> = datanodes.iter().map(|it| it.other_load.saturating_mul(LOAD_SCALE)).collect();
    for (node, region) in regions {
        if let Some(heat) = heats.get_mut(node) {
            *heat = heat.saturating_add(region);
        }
    }
    // For each storage: total load, total weight, and number of datanodes with a nonzero weight.
    let mut storages: BTreeMap<&str, (u64, u64, u64)> = BTreeMap::new();
    for (datanode, heat) in datanodes.iter().zip(&heats) {
        let (sum, weight, nodes) = storages.entry(datanode.storage).or_default();
        *sum = sum.saturating_add(*heat);
        *weight = weight.saturating_add(u64::from(datanode.weight));
        *nodes = nodes.saturating_add(u64::from(datanode.weight > 0));
    }
    let node = |(datanode, heat): (&Datanode<'a>, u64)| {
        let (sum, weight, nodes) = storages.get(datanode.storage).copied().unwrap_or_default();
        Node {
            id: datanode.node,
            storage: datanode.storage,
            zone: datanode.zone,
            takes_regions: datanode.takes_regions,
            heat,
            fair: scaled(sum, u64::from(datanode.weight), weight),
            mean: scaled(sum, 1, nodes),
        }
    };
    datanodes.iter().zip(heats).map(node).collect()
}
