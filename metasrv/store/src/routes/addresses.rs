//! The route table's index of datanodes: their addresses and zones, their regions, and whether their
//! processes have exited.
//!
//! Datanodes are numbered, so that a route needs only four bytes to name one. Each datanode's regions are
//! kept in a compressed bitmap, because a change to the datanode changes all their routes. Without it, a
//! power failure that gives every datanode a new address would cost one scan of all routes per datanode.
//!
//! Two records carry a datanode's address, and the more recently written one wins. The node record is written
//! before the process gets its first lease. The lease record is written in the background. It also covers a
//! node that moved without a restart, and a public peer that has no process record. Only the lease record
//! carries the zone, and whether the port has TLS.
//!
//! A datanode has *departed* when no record, route or migration names it. Its number is reused after many more have
//! departed. The ring then evicts the changes that name it, so that a lagging client cannot receive a wrong address.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use metasrv_core::id::{NodeKey, RegionId};
use roaring::RoaringTreemap;

/// Number of departed datanodes that keep their entries, so that a client can resume from before their departure.
pub const KEPT_DEPARTED: usize = 256;

/// A compact id for a datanode, valid only within one route table.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct NodeNumber(pub(super) u32);

/// The two records that the store has of a datanode.
#[derive(Clone, Copy)]
pub enum RecordKind {
    /// The record of its process.
    Node,
    /// The record of its latest heartbeat.
    Lease,
}

struct DatanodeEntry {
    node: NodeKey,
    /// The datanode's address, or an empty string if it is not known yet.
    addr: Arc<str>,
    /// Mod revision of the record that supplied the address.
    at: i64,
    /// The datanode's zone, or an empty string if it reports none.
    zone: Box<str>,
    /// Whether the datanode has announced that its port expects TLS.
    has_tls: bool,
    /// Whether the datanode's current process has exited.
    ended: bool,
    /// Ids of the regions routed to the datanode.
    regions: RoaringTreemap,
    /// Whether the store has the record of each [`RecordKind`].
    is_stored: [bool; 2],
    /// Sequence number of the first route change after the datanode last lost a region.
    named_until: u64,
}

impl DatanodeEntry {
    fn new(node: NodeKey) -> DatanodeEntry {
        DatanodeEntry {
            node,
            addr: Arc::default(),
            at: 0,
            zone: Box::default(),
            has_tls: false,
            ended: false,
            regions: RoaringTreemap::new(),
            is_stored: [false; 2],
            named_until: 0,
        }
    }
}

/// The address, process state and regions of each datanode in the route table.
#[derive(Default)]
pub struct DatanodeIndex {
    entries: Vec<DatanodeEntry>,
    numbers: HashMap<NodeKey, u32>,
    /// The numbers that can be reused.
    free: Vec<u32>,
    /// Number of datanodes that the last sweep has left.
    swept_to: usize,
}

impl DatanodeIndex {
    /// Returns the number of a datanode, and assigns one if the datanode is new.
    pub fn number(&mut self, node: NodeKey) -> NodeNumber {
        if let Some(number) = self.find(node) {
            return number;
        }
        let number = self.free.pop().unwrap_or_else(|| u32::try_from(self.entries.len()).unwrap_or(u32::MAX));
        match self.entries.get_mut(index(NodeNumber(number))) {
            Some(entry) => *entry = DatanodeEntry::new(node),
            None => self.entries.push(DatanodeEntry::new(node)),
        }
        self.numbers.insert(node, number);
        NodeNumber(number)
    }

    /// Records whether the store has one of a datanode's records.
    pub fn set_stored(&mut self, node: NodeKey, kind: RecordKind, is_stored: bool) {
        let number = if is_stored { Some(self.number(node)) } else { self.find(node) };
        if let Some(known) = number.and_then(|number| self.entries.get_mut(index(number))) {
            known.is_stored[kind as usize] = is_stored;
        }
    }

    /// Takes all records for deleted, until a new list of the store shows them.
    pub fn forget_records(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.is_stored = [false; 2]);
    }

    /// Frees the numbers of the datanodes that departed longest ago, if the index has grown enough to pay for the search.
    /// `targets` are those of the running migrations. Returns the sequence number before which the caller must evict
    /// all route changes.
    pub fn sweep(&mut self, targets: impl Iterator<Item = NodeNumber>) -> u64 {
        if self.numbers.len() < self.swept_to + KEPT_DEPARTED.max(self.swept_to / 4) {
            return 0;
        }
        let targets: HashSet<NodeNumber> = targets.collect();
        let departed = self.numbers.iter().filter_map(|(node, number)| {
            let entry = self.entries.get(index(NodeNumber(*number)))?;
            let is_named = entry.is_stored.contains(&true) || !entry.regions.is_empty();
            (!is_named && !targets.contains(&NodeNumber(*number))).then_some((entry.named_until, *node))
        });
        let mut departed: Vec<(u64, NodeKey)> = departed.collect();
        departed.sort_unstable();
        departed.truncate(departed.len().saturating_sub(KEPT_DEPARTED));
        self.free.extend(departed.iter().filter_map(|(_, node)| self.numbers.remove(node)));
        self.swept_to = self.numbers.len();
        departed.last().map_or(0, |(named_until, _)| *named_until)
    }

    /// Returns the number of entries, in use or free.
    #[cfg(test)]
    pub fn slots(&self) -> usize {
        self.entries.len()
    }

    /// Returns the number of a datanode, or `None` if it has none yet.
    pub fn find(&self, node: NodeKey) -> Option<NodeNumber> {
        self.numbers.get(&node).copied().map(NodeNumber)
    }

    /// Records a datanode's address from a record of revision `at`, unless a newer one is known. Returns the
    /// datanode's number if the address changed.
    pub fn update_address(&mut self, node: NodeKey, addr: &str, at: i64) -> Option<NodeNumber> {
        let number = self.number(node);
        let known = self.entries.get_mut(index(number))?;
        if at < known.at || addr.is_empty() {
            return None;
        }
        known.at = at;
        if *known.addr == *addr {
            return None;
        }
        known.addr = Arc::from(addr);
        Some(number)
    }

    /// Records whether a datanode's process has exited. Returns the datanode's number if that changed.
    pub fn set_ended(&mut self, node: NodeKey, ended: bool) -> Option<NodeNumber> {
        let number = self.number(node);
        let known = self.entries.get_mut(index(number))?;
        (std::mem::replace(&mut known.ended, ended) != ended).then_some(number)
    }

    /// Records a datanode's zone. Returns the datanode's number if the zone changed.
    pub fn set_zone(&mut self, node: NodeKey, zone: &str) -> Option<NodeNumber> {
        let number = self.number(node);
        let known = self.entries.get_mut(index(number)).filter(|known| *known.zone != *zone)?;
        known.zone = Box::from(zone);
        Some(number)
    }

    /// Records whether a datanode's port expects TLS. Returns the datanode's number if that changed.
    pub fn set_has_tls(&mut self, node: NodeKey, has_tls: bool) -> Option<NodeNumber> {
        let number = self.number(node);
        let known = self.entries.get_mut(index(number))?;
        (std::mem::replace(&mut known.has_tls, has_tls) != has_tls).then_some(number)
    }

    /// Returns whether the datanode's port expects TLS.
    pub fn has_tls(&self, number: NodeNumber) -> bool {
        self.entries.get(index(number)).is_some_and(|known| known.has_tls)
    }

    /// Adds a region to a datanode.
    pub fn add_region(&mut self, number: NodeNumber, region: RegionId) {
        if let Some(known) = self.entries.get_mut(index(number)) {
            known.regions.insert(region.0);
        }
    }

    /// Removes a region from a datanode. `next` is the sequence number that the next route change will get.
    pub fn remove_region(&mut self, number: NodeNumber, region: RegionId, next: u64) {
        if let Some(known) = self.entries.get_mut(index(number)) {
            known.regions.remove(region.0);
            known.named_until = next;
        }
    }

    /// Returns the regions routed to a datanode, in id order.
    pub fn regions(&self, number: NodeNumber) -> Vec<RegionId> {
        self.entries
            .get(index(number))
            .map_or_else(Vec::new, |known| known.regions.iter().map(RegionId).collect())
    }

    /// Returns whether the datanode's process has exited.
    pub fn has_ended(&self, number: NodeNumber) -> bool {
        self.entries.get(index(number)).is_some_and(|known| known.ended)
    }

    /// Returns the key of the datanode with this number.
    pub fn node(&self, number: NodeNumber) -> Option<NodeKey> {
        self.entries.get(index(number)).map(|known| known.node)
    }

    /// Returns the datanode's address, or an empty string if it is not known.
    pub fn addr(&self, number: NodeNumber) -> &str {
        self.entries.get(index(number)).map_or("", |known| &known.addr)
    }

    /// Returns the datanode's zone, or an empty string if it is not known.
    pub fn zone(&self, number: NodeNumber) -> &str {
        self.entries.get(index(number)).map_or("", |known| &known.zone)
    }
}

fn index(number: NodeNumber) -> usize {
    usize::try_from(number.0).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use metasrv_core::id::{ClusterId, NodeId};

    use super::*;

    #[test]
    fn the_record_that_was_written_last_has_the_address() {
        let mut addresses = DatanodeIndex::default();
        let node = NodeKey::datanode(ClusterId(0), NodeId(7));
        let number = addresses.number(node);
        assert_eq!(addresses.addr(number), "");
        assert_eq!(addresses.update_address(node, "a:1", 5), Some(number));
        assert_eq!(addresses.update_address(node, "a:1", 6), None, "no news");
        assert_eq!(
            addresses.update_address(node, "b:1", 4),
            None,
            "an older record, listed after the newer one"
        );
        assert_eq!(addresses.update_address(node, "b:1", 7), Some(number));
        assert_eq!((addresses.addr(number), addresses.node(number)), ("b:1", Some(node)));
    }
}
