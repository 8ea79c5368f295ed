//! Tells which storages fence. [`metasrv_core::storage_kind`] has the rules.
//!
//! | storage | a datanode may write | a region of a lost datanode moves |
//! | --- | --- | --- |
//! | uses leases | until its lease expires | after every lease that the datanode may hold has expired |
//! | fences | until the storage rejects the write | at once: the new owner raises the epoch at the storage |
//!
//! On a storage that fences, an outage of metasrv or etcd stops no writer. That is safe because a datanode that would not
//! raise the epoch is admitted only after all such writers have ended.

mod absentees;
mod changes;
mod rosters;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use metasrv_core::guard::Rule;
use metasrv_core::time::BootTime;
use metasrv_store::schema::storage_kinds::StorageKinds;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

use crate::nodes::{Node, NodeTable, original_storage};
use crate::recovery::Recovery;
use crate::term::TermHandles;
use absentees::Absentees;

/// The reason why a datanode that does not fence is kept out.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotAdmitted {
    /// Other datanodes of this storage may write past their leases.
    #[error(
        "storage {0} fences, but this datanode does not. Start it like the other datanodes of that storage (a sidecar: \
         with --allow-overlap). To return the storage to leases, stop those datanodes. If one of them has ended without \
         a report, run `metactl fencing release STORAGE`"
    )]
    StorageFences(String),
    /// The storage's record is being changed.
    #[error("this datanode does not fence, and its storage is changing its kind. Retrying")]
    NotYet,
}

/// The stored kinds, and the changes in flight.
#[derive(Default)]
struct State {
    kinds: StorageKinds,
    /// The storages whose kind is about to change. They admit only datanodes that fence, and keep the lease rules.
    changing: HashSet<String>,
    /// While the switch of release 0.1.4 is being replaced: the storages that get a record. No other allows such writes.
    inherited: Option<HashSet<String>>,
    /// The storages that wait for a change, and which the periodic review therefore covers.
    pending: HashSet<String>,
    absentees: Absentees,
    /// Whether changes wait because a replica of release 0.1.4 may still lead.
    awaits_upgrade: bool,
}

/// The requests for the next review.
#[derive(Default)]
struct Requests {
    /// Number of reviews that have begun.
    begun: u64,
    /// The storages that a datanode which does not fence wants to join.
    wanted: BTreeSet<String>,
}

/// The kinds of the storages.
pub struct Fencing {
    state: RwLock<State>,
    /// Held from the check of a change until the end of its write.
    writing: tokio::sync::Mutex<()>,
    requests: Mutex<Requests>,
    requested: Notify,
    /// The number of the last review that has succeeded.
    reviewed: watch::Sender<u64>,
    term: TermHandles,
    nodes: Arc<NodeTable>,
    recovery: Arc<Recovery>,
    /// Returns whether this replica has seen one of release 0.1.4 that has not been upgraded or replaced since.
    has_seen_older: std::sync::OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
}

impl Fencing {
    /// Begins with the kinds that earlier terms have stored.
    pub(crate) fn new(
        term: &TermHandles,
        nodes: &Arc<NodeTable>,
        recovery: &Arc<Recovery>,
        kinds: StorageKinds,
    ) -> Fencing {
        let absentees = Absentees::new(nodes, &kinds, term.leadership.hold(), term.now());
        Fencing {
            state: RwLock::new(State { kinds, absentees, ..State::default() }),
            writing: tokio::sync::Mutex::default(),
            requests: Mutex::default(),
            requested: Notify::new(),
            reviewed: watch::Sender::new(0),
            term: term.clone(),
            nodes: Arc::clone(nodes),
            recovery: Arc::clone(recovery),
            has_seen_older: std::sync::OnceLock::new(),
        }
    }

    /// Sets the source that tells of replicas of release 0.1.4, also of those that are down and may return.
    pub fn watch_older_replicas(&self, has_older: impl Fn() -> bool + Send + Sync + 'static) {
        self.has_seen_older.get_or_init(|| Box::new(has_older));
    }

    /// Returns whether any storage fences.
    pub fn has_any(&self) -> bool {
        self.state.read().kinds.has_any()
    }

    /// Returns whether no storage fences, or is about to.
    pub(crate) fn admits_all(&self) -> bool {
        let state = self.state.read();
        !state.kinds.has_any() && state.changing.is_empty()
    }

    /// Returns whether the node's storage rejects its writes as soon as another process opens the region. While a storage
    /// returns to leases, that process may be one that does not fence.
    pub fn is_storage_fenced(&self, node: &Node) -> bool {
        let (state, storage) = (self.state.read(), original_storage(node.storage.id()));
        state.kinds.is_fenced(storage, node.process.fences()) && !state.changing.contains(storage)
    }

    /// Returns whether no running process of the storages that `is_wanted` selects depends on its lease. Walks the datanodes.
    pub fn needs_no_leases(&self, is_wanted: impl Fn(&str) -> bool) -> bool {
        self.has_any()
            && self
                .nodes
                .datanodes()
                .all(|node| !is_wanted(node.storage.id()) || node.is_dead() || self.is_storage_fenced(&node))
    }

    /// Returns whether the node's process may write past its leases.
    pub fn allows_writes_past_lease(&self, node: &Node) -> bool {
        let (state, storage) = (self.state.read(), original_storage(node.storage.id()));
        node.process.fences() == Some(true)
            && state.kinds.get(storage).is_some()
            && !state.changing.contains(storage)
            && state.inherited.as_ref().is_none_or(|inherited| inherited.contains(storage))
    }

    /// Checks that a storage admits a process that does not fence. `raises_epochs` tells whether the process still rejects
    /// older writers: release 0.1.4 has admitted those, and they keep the lease rules.
    ///
    /// # Errors
    /// The process must be refused.
    pub fn check_unfenced(&self, storage: &str, raises_epochs: bool) -> Result<(), NotAdmitted> {
        let (state, storage) = (self.state.read(), original_storage(storage));
        match state.kinds.get(storage) {
            Some(stored) if stored.is_inherited && raises_epochs => Ok(()),
            _ if state.changing.contains(storage) => Err(NotAdmitted::NotYet),
            Some(_) => Err(NotAdmitted::StorageFences(storage.to_owned())),
            None => Ok(()),
        }
    }

    /// Returns whether a node gets only the leases that are still valid, because another process may hold its keys under
    /// routes that the store has lost.
    pub fn is_on_hold(&self, node: &Node, now: BootTime) -> bool {
        let is_held = self.term.leadership.hold().holds(node.storage.id(), now)
            || self.state.read().absentees.contains(original_storage(node.storage.id()));
        is_held
            && (!self.can_fence(node) || self.recovery.may_have_lost_writers(node))
            && Rule::LostTermsHoldGrants.is_enabled()
    }

    /// Returns whether an open on this node shuts out earlier writers, even if its storage uses leases.
    pub fn can_fence(&self, node: &Node) -> bool {
        self.is_storage_fenced(node) || node.process.declares_fencing()
    }

    /// Returns whether a writer of the node's regions may outlast the leases that the leader knows of. That is so on a
    /// storage that fences, and during a hold that spares the node. A node that has not reconnected may be such a one.
    pub(crate) fn must_fence_drops(&self, node: &Node, now: BootTime) -> bool {
        let may_fence = self.can_fence(node) || !node.liveness.is_seen();
        let is_stored =
            self.state.read().kinds.is_fenced(original_storage(node.storage.id()), node.process.fences());
        is_stored || (may_fence && self.term.leadership.hold().is_open(now))
    }
}
