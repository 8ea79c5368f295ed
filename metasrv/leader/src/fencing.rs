//! The fencing state: whether metasrv relies on storage to reject writes with an older epoch.
//!
//! | state | a datanode may write | a region of a lost datanode moves |
//! | --- | --- | --- |
//! | off | until its lease expires | after every lease that the datanode may hold has expired |
//! | begins | until its lease expires | as when off, but datanodes that do not fence are no longer admitted |
//! | on | until its storage rejects the write | immediately: the new owner raises the epoch at the storage |
//! | ends | until its lease expires, once it has been notified | immediately, while any datanode may not have been notified |
//!
//! With fencing on, an outage of metasrv or etcd stops no writer. This is safe because every datanode of a
//! storage fences. No other datanode is admitted to it from before the first one is allowed to write past its
//! lease until the last one has confirmed that it stopped.
//!
//! For an [exempt](metasrv_core::exemption) storage, every state is like `off`.

mod exemptions;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, Ordering};

use metasrv_core::exemption;
use metasrv_core::guard::Rule;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::FencingRecord;
use metasrv_store::schema::record::Versioned;
use parking_lot::RwLock;

use crate::nodes::{Node, NodeTable, original_storage};
use crate::recovery::Recovery;
use crate::term::TermHandles;

pub use exemptions::{FencingPlan, NotAdmitted};

/// Whether leases or storage fencing protect regions from a second writer, including the transitions between
/// the two.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FencingMode {
    /// Fencing is off, and only leases protect regions.
    Off,
    /// Fencing is being enabled, but the fencing record is not stored yet.
    Enabling,
    /// Fencing is on, and the storage rejects writes with an older epoch.
    On,
    /// Fencing is being disabled, but is still relied on until every datanode obeys its leases again.
    Disabling,
}

impl FencingMode {
    const ALL: [FencingMode; 4] =
        [FencingMode::Off, FencingMode::Enabling, FencingMode::On, FencingMode::Disabling];

    /// Returns the name of the state, as used in API responses.
    pub fn name(self) -> &'static str {
        match self {
            FencingMode::Off => "off",
            FencingMode::Enabling => "begins",
            FencingMode::On => "on",
            FencingMode::Disabling => "ends",
        }
    }
}

/// The current fencing state and the revision of its stored record.
pub struct Fencing {
    state: AtomicU8,
    /// Mod revision of the fencing record. 0 if there is none.
    revision: AtomicI64,
    /// Whether a write of the fencing record is in flight.
    changing: AtomicBool,
    /// The stored record. Its exempt storages are sorted.
    record: RwLock<FencingRecord>,
    /// The storage whose exemption is about to end. It admits no datanode that does not fence.
    closing: RwLock<Option<String>>,
    term: TermHandles,
    nodes: Arc<NodeTable>,
    recovery: Arc<Recovery>,
}

impl Fencing {
    /// Restores the fencing state from the record that an earlier term stored.
    pub(crate) fn new(
        term: &TermHandles,
        nodes: &Arc<NodeTable>,
        recovery: &Arc<Recovery>,
        record: Option<&Versioned<FencingRecord>>,
    ) -> Fencing {
        let fencing = Fencing {
            state: AtomicU8::default(),
            revision: AtomicI64::default(),
            changing: AtomicBool::default(),
            record: RwLock::default(),
            closing: RwLock::default(),
            term: term.clone(),
            nodes: Arc::clone(nodes),
            recovery: Arc::clone(recovery),
        };
        if let Some(Versioned { value, revision }) = record {
            fencing.set_stored(Some(value.clone()), *revision);
        }
        fencing
    }

    /// Returns the current fencing state.
    pub fn state(&self) -> FencingMode {
        let at = usize::from(self.state.load(Ordering::Acquire));
        FencingMode::ALL.get(at).copied().unwrap_or(FencingMode::Off)
    }

    /// Returns whether a region's old writer is fenced off as soon as another datanode opens the region, unless its
    /// storage is exempt.
    pub fn is_relied_on(&self) -> bool {
        matches!(self.state(), FencingMode::On | FencingMode::Disabling)
    }

    /// Like [`Fencing::is_relied_on`], for one storage.
    pub fn is_relied_on_for(&self, storage: &str) -> bool {
        self.is_relied_on() && exemption::applies(self.is_exempt(storage))
    }

    /// Returns whether the datanodes of a storage may write past their leases.
    pub fn allows_writes_past_lease(&self, storage: &str) -> bool {
        self.state() == FencingMode::On && exemption::applies(self.is_exempt(storage))
    }

    /// Returns whether a storage, or the one that it is a copy of, keeps the lease rules in fencing mode.
    pub fn is_exempt(&self, storage: &str) -> bool {
        let exempt = &self.record.read().exempt_storages;
        !exempt.is_empty() && exempt.binary_search_by_key(&original_storage(storage), String::as_str).is_ok()
    }

    /// Returns the ids of the exempt storages, sorted.
    pub fn exempt_storages(&self) -> Vec<String> {
        self.record.read().exempt_storages.clone()
    }

    /// Returns whether a datanode is admitted only if it fences, or its storage is exempt.
    pub fn is_required(&self) -> bool {
        self.state() != FencingMode::Off
    }

    /// Returns the mod revision of the fencing record, or 0 if there is none.
    pub fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Marks a write of the fencing record as in flight. Returns `false` if one already is.
    pub fn begin_change(&self) -> bool {
        !self.changing.swap(true, Ordering::AcqRel)
    }

    /// Sets the fencing state in memory only. Used before the record is written, or after that write failed.
    pub fn set(&self, state: FencingMode) {
        self.state.store(state as u8, Ordering::Release);
    }

    /// Sets the fencing state after the record was written at `revision`, or deleted.
    pub fn set_stored(&self, record: Option<FencingRecord>, revision: i64) {
        self.revision.store(revision, Ordering::Release);
        // No reader may see the mode in effect without its exemptions.
        let Some(mut record) = record else {
            self.set(FencingMode::Off);
            *self.record.write() = FencingRecord::default();
            return;
        };
        let state = if record.ends { FencingMode::Disabling } else { FencingMode::On };
        record.exempt_storages.sort_unstable();
        *self.record.write() = record;
        self.set(state);
    }

    /// Marks the write of the fencing record as finished, whether or not it succeeded.
    pub fn end_change(&self) {
        self.changing.store(false, Ordering::Release);
    }

    /// Returns whether a node gets only the leases that are still valid, because another process may hold its keys under
    /// routes that the store has lost.
    pub fn is_on_hold(&self, node: &Node, now: BootTime) -> bool {
        self.term.leadership.hold().holds(node.storage.id(), now)
            && (!self.can_fence(node) || self.recovery.may_have_lost_writers(node))
            && Rule::LostTermsHoldGrants.is_enabled()
    }

    /// Returns whether an open on this node shuts out earlier writers, with or without fencing mode.
    pub fn can_fence(&self, node: &Node) -> bool {
        self.is_storage_fenced(node) || node.process.declares_fencing()
    }

    /// Returns whether a writer of the node's regions may outlast the leases that the leader knows of. That is so in fencing
    /// mode, and during a hold from which the storage is exempt. A node that has not reconnected may have such a storage.
    pub(crate) fn must_fence_drops(&self, node: &Node, now: BootTime) -> bool {
        let may_fence = self.can_fence(node) || !node.liveness.is_seen();
        self.is_storage_fenced(node) || (may_fence && self.term.leadership.hold().is_open(now))
    }

    /// Returns whether the node's storage rejects its writes as soon as another process opens the region.
    pub fn is_storage_fenced(&self, node: &Node) -> bool {
        self.is_relied_on_for(node.storage.id()) && !node.storage.reported_id().is_empty()
    }
}
