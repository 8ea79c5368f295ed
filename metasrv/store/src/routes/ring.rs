//! A ring buffer of recent route changes, from which a client can resume its watch on any replica.
//!
//! Each change has a sequence number that is never reused, and the store revision at which it was made. Each
//! client keeps the number of its next change, so the ring needs no per-client state.

use std::collections::VecDeque;

use super::addresses::NodeNumber;
use super::labels::Label;

/// Number of route changes that the ring retains: 2.6 MB at 40 bytes each. A drain of 100 nodes with 600
/// regions each fits without forcing a snapshot.
pub const RING_CAPACITY: usize = 65_536;

/// A change to one region's route, as retained for watching clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RouteDelta {
    /// Store revision of the change.
    pub revision: i64,
    /// Id of the changed region.
    pub region: u64,
    /// The region's epoch after the change.
    pub epoch: u64,
    /// The region's datanode after the change. For a dropped region, its last datanode.
    pub node: NodeNumber,
    /// The region's group label.
    pub label: Label,
    /// Whether the region was dropped.
    pub dropped: bool,
}

/// A bounded buffer of the most recent route changes, in revision order.
pub struct ChangeRing {
    changes: VecDeque<RouteDelta>,
    /// Sequence number of the oldest retained change.
    first: u64,
    /// Lowest revision from which a client can resume without missing a change.
    floor: i64,
    capacity: usize,
}

impl ChangeRing {
    /// Creates an empty ring that retains up to `kept` changes.
    pub fn new(kept: usize) -> ChangeRing {
        ChangeRing { changes: VecDeque::new(), first: 0, floor: i64::MAX, capacity: kept }
    }

    /// Appends a change, and evicts the oldest one if the ring is full. Revisions must not decrease.
    pub fn push(&mut self, change: RouteDelta) {
        self.evict_before(self.head().saturating_add(1).saturating_sub(self.capacity.max(1) as u64));
        self.changes.push_back(change);
    }

    /// Evicts the changes whose sequence numbers are below `number`.
    pub fn evict_before(&mut self, number: u64) {
        while self.first < number
            && let Some(gone) = self.changes.pop_front()
        {
            self.first = self.first.saturating_add(1);
            self.floor = self.floor.max(gone.revision);
        }
    }

    /// Sets the lowest revision from which a client can resume. Called after a list, because the ring may
    /// lack earlier changes.
    pub fn raise_floor(&mut self, revision: i64) {
        self.floor = revision;
    }

    /// Removes all changes. Their sequence numbers are not reused.
    pub fn clear(&mut self) {
        self.first = self.head();
        self.changes.clear();
    }

    /// Returns the sequence number of the oldest retained change.
    pub fn first(&self) -> u64 {
        self.first
    }

    /// Returns the sequence number that the next change will get.
    pub fn head(&self) -> u64 {
        self.first.saturating_add(u64::try_from(self.changes.len()).unwrap_or(u64::MAX))
    }

    /// Returns the sequence number of the first change after `revision`, or `None` if the ring may lack some
    /// of the later changes.
    pub fn after(&self, revision: i64) -> Option<u64> {
        if revision < self.floor {
            return None;
        }
        let known = self.changes.partition_point(|change| change.revision <= revision);
        Some(self.first.saturating_add(u64::try_from(known).unwrap_or(u64::MAX)))
    }

    /// Returns the change with this sequence number, if it is retained.
    pub fn get(&self, number: u64) -> Option<&RouteDelta> {
        let index = number.checked_sub(self.first)?;
        self.changes.get(usize::try_from(index).ok()?)
    }

    /// Returns the changes from sequence number `number` on, with their numbers. Returns `None` if that
    /// change was evicted.
    pub fn from(&self, number: u64) -> Option<impl Iterator<Item = (u64, &RouteDelta)>> {
        let index = usize::try_from(number.checked_sub(self.first)?).ok()?;
        Some((number..).zip(self.changes.iter().skip(index)))
    }
}

#[cfg(test)]
mod tests {
    use metasrv_core::id::{ClusterId, NodeId, NodeKey};

    use super::super::addresses::DatanodeIndex;
    use super::*;

    fn change(revision: i64) -> RouteDelta {
        let node = DatanodeIndex::default().number(NodeKey::datanode(ClusterId(0), NodeId(1)));
        RouteDelta { revision, region: 1, epoch: 1, node, label: Label::NONE, dropped: false }
    }

    #[test]
    fn numbers_go_on_when_the_oldest_changes_go() {
        let mut ring = ChangeRing::new(3);
        ring.raise_floor(10);
        for revision in 11..=15 {
            ring.push(change(revision));
        }
        assert_eq!((ring.first(), ring.head()), (2, 5));
        assert_eq!(ring.get(2).map(|change| change.revision), Some(13));
        assert_eq!(ring.get(1), None);
        assert!(ring.from(1).is_none() && ring.from(5).is_some_and(|mut rest| rest.next().is_none()));
    }

    #[test]
    fn whoever_knows_less_than_is_kept_cannot_go_on() {
        let mut ring = ChangeRing::new(3);
        assert_eq!(ring.after(100), None, "nothing was read yet");
        ring.raise_floor(10);
        assert_eq!((ring.after(9), ring.after(10), ring.after(11)), (None, Some(0), Some(0)));
        for revision in [11, 11, 12, 14, 14] {
            ring.push(change(revision));
        }
        assert_eq!(ring.after(10), None, "both changes of 11 are gone");
        assert_eq!(
            (ring.after(11), ring.after(12), ring.after(13), ring.after(14)),
            (Some(2), Some(3), Some(3), Some(5))
        );
    }

    /// Checks that a client cannot resume from before a transaction whose changes were partly evicted.
    #[test]
    fn a_revision_of_which_one_change_is_gone_is_gone() {
        let mut ring = ChangeRing::new(3);
        ring.raise_floor(10);
        for revision in [12, 12, 12, 13] {
            ring.push(change(revision));
        }
        assert_eq!(ring.after(11), None, "one change of 12 is gone");
        assert_eq!(ring.after(12), Some(3));
    }

    #[test]
    fn what_was_listed_again_is_no_row_of_changes() {
        let mut ring = ChangeRing::new(9);
        ring.raise_floor(10);
        ring.push(change(11));
        ring.clear();
        ring.raise_floor(5);
        assert_eq!((ring.first(), ring.head()), (1, 1), "numbers do not come back");
        assert_eq!((ring.after(4), ring.after(5)), (None, Some(1)));
    }
}
