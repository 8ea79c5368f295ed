//! Tracks the processes that fence on a storage with leases, until they answer a new leader's roll call.
//!
//! If the roll call fails, the store may have been rolled back without a trace. The storage may then have fenced in the
//! lost history, and such a process may write past its lease. No wait ends that, so the storage must fence again.

use std::collections::HashMap;
use std::time::Duration;

use metasrv_core::guard::Rule;
use metasrv_core::id::NodeKey;
use metasrv_core::time::BootTime;
use metasrv_store::schema::storage_kinds::StorageKinds;

use crate::nodes::{NodeTable, original_storage};
use crate::term::Hold;

/// Time before the end of the hold at which the roll call counts as failed. A successor inherits the doubt only until that end.
const MARGIN: Duration = Duration::from_secs(2);

/// The absent processes that fence, by storage.
#[derive(Default)]
pub(super) struct Absentees {
    by_storage: HashMap<String, Vec<NodeKey>>,
    /// The time at which the hold ends without witnesses.
    deadline: BootTime,
}

impl Absentees {
    /// Finds the absentees at the start of a term.
    pub fn new(nodes: &NodeTable, kinds: &StorageKinds, hold: &Hold, now: BootTime) -> Absentees {
        let mut absentees = Absentees { deadline: now + hold.remaining(now), ..Absentees::default() };
        if hold.is_open(now) && Rule::RestoreAssumesFencing.is_enabled() {
            for node in nodes.datanodes().filter(|node| node.process.fences() == Some(true)) {
                let storage = original_storage(node.storage.id());
                if kinds.get(storage).is_none() && hold.awaits(node.key(), now) {
                    absentees.by_storage.entry(storage.to_owned()).or_default().push(*node.key());
                }
            }
        }
        absentees
    }

    /// Forgets the processes that have returned or exited, and the storages whose roll call has succeeded.
    pub fn update(&mut self, hold: &Hold, now: BootTime) {
        // After the deadline, the hold no longer tells a success from a timeout.
        if now < self.deadline {
            self.by_storage.retain(|_, nodes| {
                nodes.retain(|node| hold.awaits(node, now));
                !nodes.is_empty()
            });
        }
    }

    /// Forgets a storage that fences now, or for which an operator has vouched.
    pub fn remove(&mut self, storage: &str) {
        self.by_storage.remove(storage);
    }

    pub fn is_empty(&self) -> bool {
        self.by_storage.is_empty()
    }

    /// Returns whether a storage has an absentee.
    pub fn contains(&self, storage: &str) -> bool {
        self.by_storage.contains_key(storage)
    }

    /// Returns whether a storage has an absentee, and its roll call has failed.
    pub fn is_overdue(&self, storage: &str, now: BootTime) -> bool {
        self.contains(storage) && now + MARGIN >= self.deadline
    }
}
