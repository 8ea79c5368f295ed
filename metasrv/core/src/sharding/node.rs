//! Datanodes by their load.
//!
//! A datanode's *level* is its load in millionths of what it would have if loads were even by weight. Each storage has a mean of its own,
//! since regions do not leave it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::view::Datanode;
use super::{WHOLE, scaled};
use crate::id::NodeId;

/// Above this level, a datanode gives regions away.
const HIGH: u64 = 1_150_000;

/// Hundredths of a unit in one: what a load has by its keyspace's usual weight.
pub const UNIT: u64 = 100;

/// A datanode. Loads are in hundredths of a unit a second, weighed.
pub struct Node<'a> {
    /// Its id.
    pub id: NodeId,
    /// Its regions move only to datanodes with the same.
    pub storage: &'a str,
    /// The label of its zone.
    pub zone: &'a str,
    takes_regions: bool,
    /// Its load.
    pub heat: u64,
    /// What it would have if loads were even.
    pub fair: u64,
    /// What a datanode of its storage has on average.
    pub mean: u64,
}

impl Node<'_> {
    /// The level that this load would be.
    pub fn level(&self, heat: u64) -> u64 {
        scaled(WHOLE, heat, self.fair)
    }

    /// Whether it gives regions away.
    pub fn is_high(&self) -> bool {
        self.level(self.heat) > HIGH
    }
}

/// Datanodes by their levels.
#[derive(Default)]
pub struct Ranks<'a> {
    /// Those that give regions away, the hottest last.
    pub high: BTreeSet<(u64, Reverse<usize>)>,
    /// Those that may get some, of each storage, the coolest first.
    pub open: BTreeMap<&'a str, BTreeSet<(u64, usize)>>,
}

impl<'a> Ranks<'a> {
    /// Ranks a datanode by what it has now.
    pub fn insert(&mut self, at: usize, node: &Node<'a>) {
        let level = node.level(node.heat);
        if node.is_high() {
            self.high.insert((level, Reverse(at)));
        }
        if node.takes_regions && node.fair > 0 {
            self.open.entry(node.storage).or_default().insert((level, at));
        }
    }

    /// Takes it out, before what it has changes.
    pub fn remove(&mut self, at: usize, node: &Node<'a>) {
        let level = node.level(node.heat);
        self.high.remove(&(level, Reverse(at)));
        if let Some(open) = self.open.get_mut(node.storage) {
            open.remove(&(level, at));
        }
    }
}

/// What each datanode has with these regions, given by its place and their load, and what it would have if loads were even.
pub fn weigh<'a>(datanodes: &[Datanode<'a>], regions: impl Iterator<Item = (usize, u64)>) -> Vec<Node<'a>> {
    let mut heats: Vec<u64> = datanodes.iter().map(|it| it.other_load.saturating_mul(UNIT)).collect();
    for (node, region) in regions {
        if let Some(heat) = heats.get_mut(node) {
            *heat = heat.saturating_add(region);
        }
    }
    // Of each storage: its load, the weight of its datanodes, their number.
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
