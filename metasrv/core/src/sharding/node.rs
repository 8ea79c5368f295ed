//! Computes the measured loads of datanodes, by which regions count as hot or idle.
//!
//! A datanode's *level* is its load in millionths of its fair share, which is proportional to its weight.
//! Each storage has its own mean, because regions never move between storages.

use std::collections::{BTreeMap, BTreeSet};

use super::view::Datanode;
use crate::balance::{LOAD_SCALE, MIN_MEAN_LOAD, OVERLOAD_LEVEL};
use crate::id::NodeId;
use crate::share::{MILLION, scaled};

/// A datanode with its load. Loads are weighted, in hundredths of a unit per second.
pub struct Node {
    /// Id of the datanode.
    pub id: NodeId,
    /// The datanode's current load.
    pub heat: u64,
    /// The datanode's fair share: its load if loads were proportional to weights.
    pub fair: u64,
    /// The mean load of the datanodes on the same storage.
    pub mean: u64,
    /// Whether no datanode on the same storage is overloaded.
    pub is_even: bool,
}

impl Node {
    /// Returns whether the storage has too little load for splits by load and for merges.
    pub fn is_quiet(&self) -> bool {
        self.mean / LOAD_SCALE < MIN_MEAN_LOAD
    }

    /// Returns whether the datanode is overloaded, so that regions should move away.
    pub fn is_overloaded(&self) -> bool {
        scaled(MILLION, self.heat, self.fair) > OVERLOAD_LEVEL
    }
}

/// Computes each datanode's load and fair share. `regions` yields the datanode index and the load of each
/// region.
pub fn compute_node_loads(
    datanodes: &[Datanode<'_>],
    regions: impl Iterator<Item = (usize, u64)>,
) -> Vec<Node> {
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
    let node = |(datanode, heat): (&Datanode<'_>, u64)| {
        let (sum, weight, nodes) = storages.get(datanode.storage).copied().unwrap_or_default();
        Node {
            id: datanode.node,
            heat,
            fair: scaled(sum, u64::from(datanode.weight), weight),
            mean: scaled(sum, 1, nodes),
            is_even: true,
        }
    };
    let mut nodes: Vec<Node> = datanodes.iter().zip(heats).map(node).collect();
    let uneven: BTreeSet<&str> = datanodes
        .iter()
        .zip(&nodes)
        .filter(|(_, node)| node.is_overloaded())
        .map(|(it, _)| it.storage)
        .collect();
    datanodes.iter().zip(&mut nodes).for_each(|(it, node)| node.is_even = !uneven.contains(it.storage));
    nodes
}
