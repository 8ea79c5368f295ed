//! Detects a storage that was replaced by an older copy.
//!
//! A region's writer reports the state that it has made durable. metasrv keeps the newest report, and passes it to the
//! next datanode that opens the region. That datanode compares it with the storage before it changes anything there.

use crate::id::Epoch;

/// The beginning of a storage instance that is a database server. Unlike a disk, a server can be replaced by its
/// replica while datanodes that still name it keep running.
pub const SERVER_INSTANCE_PREFIX: &str = "server/";

/// A durable state of a region. States are ordered by epoch, and then by position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
#[non_exhaustive]
pub struct DurableState {
    /// The epoch under which the region was opened for writing.
    pub epoch: Epoch,
    /// The position of the last acknowledged write, in a unit that the storage chooses. It never falls within an
    /// epoch. 0 if the storage has no positions.
    pub position: u64,
}

impl DurableState {
    /// Creates a state.
    pub const fn new(epoch: Epoch, position: u64) -> DurableState {
        DurableState { epoch, position }
    }

    /// Returns whether a storage in the state `stored` lacks this state.
    pub fn is_missing_from(self, stored: DurableState) -> bool {
        stored < self
    }
}

/// Returns the state that the next opener must find. `routed` is the state in the route, which is from an earlier
/// epoch than the route's `epoch`.
///
/// A report of another epoch does not count: an operator may have given up that state since.
pub fn required(
    epoch: Epoch,
    routed: Option<DurableState>,
    reported: Option<DurableState>,
) -> Option<DurableState> {
    reported.filter(|reported| reported.epoch == epoch).or(routed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(epoch: u64, position: u64) -> DurableState {
        DurableState::new(Epoch(epoch), position)
    }

    #[test]
    fn a_position_counts_only_within_its_epoch() {
        assert!(state(3, 5).is_missing_from(state(3, 4)) && state(3, 0).is_missing_from(state(2, 9)));
        assert!(!state(3, 5).is_missing_from(state(3, 5)) && !state(3, 5).is_missing_from(state(4, 0)));
    }

    #[test]
    fn only_a_report_of_the_routes_epoch_replaces_the_routes_state() {
        assert_eq!(required(Epoch(4), Some(state(3, 5)), Some(state(4, 0))), Some(state(4, 0)));
        assert_eq!(required(Epoch(4), Some(state(3, 5)), None), Some(state(3, 5)));
        assert_eq!(required(Epoch(4), None, Some(state(3, 5))), None);
    }
}
