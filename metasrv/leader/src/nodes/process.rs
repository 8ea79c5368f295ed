//! The process of a node: which one is recorded, what it can do, and whether it has exited.

use std::time::Duration;

use metasrv_core::failover::{ExitProof, Proof};
use metasrv_core::id::{Incarnation, RegionId};
use metasrv_core::incarnation::{AdmissionStatus, Directory, Holder, Holds};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{DirectoryLock, NodeRecord};

use super::lease_key::LeaseKey;

/// The abilities that a process declares in its handshake.
#[derive(Clone, Copy, Default, Debug)]
pub struct Abilities {
    /// Whether the process's storage rejects writes with an older epoch.
    pub fences: bool,
    /// Whether the process checks the key of each write against the region's range.
    pub supports_ranges: bool,
    /// Whether the process can decline a split or merge.
    pub checks_take_overs: bool,
    /// Whether the process can list the regions in its storage.
    pub lists_stored_regions: bool,
    /// Whether the process supports followers.
    pub takes_followers: bool,
}

/// The state of a process while the leader [holds back leases](metasrv_core::roll_call).
#[derive(Default)]
pub(crate) struct HoldState {
    /// Whether the handshake had a stamp.
    pub has_stamp: bool,
    /// Whether the process has answered the roll call.
    pub has_answered: bool,
    /// The regions without a valid lease, as of the current heartbeat. `None` if it does not tell.
    pub lapsed: Option<Vec<RegionId>>,
    /// Whether the last response has left out a lease or an open.
    pub is_held_back: bool,
}

/// Decides which process of a node may hold leases.
#[derive(Default)]
pub struct Process {
    holder: Holder,
    exit_proof: Option<Box<ExitProof>>,
    is_recording: bool,
    is_leaving: bool,
    writes_past_lease: bool,
    fences: Option<bool>,
    abilities: Abilities,
    /// Whether a process of the node has connected in this term.
    has_declared: bool,
    directory_lock: Option<Box<DirectoryLock>>,
    record_revision: i64,
    rare: Option<Box<RareState>>,
}

/// The state that most nodes never have.
#[derive(Default)]
struct RareState {
    /// The last process that was rejected because another one was serving under this node id.
    rejected: Option<Incarnation>,
    hold: HoldState,
}

impl Process {
    readers! {
        /// The recorded process, its successor, and the time of its last grant.
        holder: &Holder,
        /// Whether the registrar is recording a process or raising epochs. No lease is granted meanwhile.
        is_recording: bool,
        /// Whether the recorded process has announced that it is shutting down.
        is_leaving: bool,
        /// Whether the process reports that it keeps writing after its leases expire.
        writes_past_lease: bool,
        /// Whether the process [fences](metasrv_core::storage_kind). `None` if its record does not tell, until it connects.
        fences: Option<bool>,
        /// The abilities of the process.
        abilities: Abilities,
        /// The mod revision of the node's [`NodeRecord`]. 0 if there is no record.
        record_revision: i64,
    }

    /// Returns the recorded process.
    pub fn current(&self) -> Option<Incarnation> {
        self.holder.current()
    }

    /// Returns whether `process` is the recorded one.
    pub fn is(&self, process: Incarnation) -> bool {
        self.current() == Some(process)
    }

    /// Returns whether the process supports followers. `None` until it has connected in this term.
    pub fn takes_followers(&self) -> Option<bool> {
        self.has_declared.then_some(self.abilities.takes_followers)
    }

    /// Returns whether a newer process waits to be recorded. The node's heartbeats are then those of that process.
    pub fn has_successor(&self) -> bool {
        self.holder.newest() != self.current()
    }

    /// Returns whether `process` may be granted leases now, leadership apart.
    pub(crate) fn is_eligible(&self, process: Incarnation) -> bool {
        !self.is_recording && self.holder.may_be_granted(process)
    }

    /// Returns the proof that a process of this node has exited.
    pub fn exit_proof(&self) -> Option<ExitProof> {
        self.exit_proof.as_deref().copied()
    }

    /// Returns the lock that the recorded process holds on its data directory.
    pub(crate) fn directory_lock(&self) -> Option<&DirectoryLock> {
        self.directory_lock.as_deref()
    }

    /// Returns whether `lock` equals the lock of the recorded process: the same data directory on the same
    /// machine, with no reboot in between.
    pub(crate) fn compare_directory(&self, lock: Option<&DirectoryLock>) -> Directory {
        let is_valid = lock.is_some_and(|lock| lock.directory_id != 0 && !lock.boot_id.is_empty());
        if is_valid && self.directory_lock() == lock { Directory::Same } else { Directory::Other }
    }

    /// Loads the process that an earlier term has recorded.
    pub(super) fn inherit(&mut self, record: &NodeRecord, revision: i64) -> Incarnation {
        let process = Incarnation { epoch: record.node_epoch, nonce: record.incarnation_nonce };
        self.adopt_record(revision, Some(Holder::recorded(process)));
        self.directory_lock = record.directory_lock.clone().map(Box::new);
        self.fences = if record.storage.is_empty() { Some(false) } else { record.fences };
        if !record.ended.is_empty() {
            self.holder.certify_end(process);
            self.record_exit(process, revision);
        }
        process
    }

    /// Notes that the stored record has this revision, and names `holder` if that is known.
    pub(crate) fn adopt_record(&mut self, revision: i64, holder: Option<Holder>) {
        self.record_revision = revision;
        if let Some(holder) = holder {
            self.holder = holder;
        }
    }

    /// Decides the admission of a process that has sent a heartbeat. `waits` has the two times of [`Holder::offer`].
    pub(crate) fn offer(
        &mut self,
        process: Incarnation,
        holds: Holds,
        waits: (BootTime, Duration),
        now: BootTime,
    ) -> AdmissionStatus {
        self.holder.offer(process, holds, waits.0, waits.1, now)
    }

    /// Suspends all grants until the registrar has handled a request for this node.
    pub(crate) fn begin_recording(&mut self) {
        self.is_recording = true;
    }

    /// Ends that suspension.
    pub(crate) fn end_recording(&mut self) {
        self.is_recording = false;
    }

    /// Makes `process` the recorded one, after the store has committed it at `revision`.
    pub(super) fn admit(&mut self, process: Incarnation, record: &NodeRecord, revision: i64) {
        let lock = record.directory_lock.clone();
        self.holder.record(process);
        self.end_hold();
        (self.record_revision, self.exit_proof, self.directory_lock) = (revision, None, lock.map(Box::new));
        (self.is_recording, self.is_leaving, self.writes_past_lease) = (false, false, false);
        (self.abilities.fences, self.fences) = (false, record.fences);
    }

    /// Records the handshake of the recorded process.
    pub(crate) fn declare(&mut self, abilities: Abilities, fences: bool) {
        (self.abilities, self.has_declared) = (abilities, true);
        // The next leader judges the process by its record, so it never gains what that denies.
        self.fences = Some(fences && self.fences != Some(false));
    }

    /// Records that `process` was refused as a duplicate. Returns whether that is its first refusal.
    pub(crate) fn reject(&mut self, process: Incarnation) -> bool {
        self.rare.get_or_insert_default().rejected.replace(process) != Some(process)
    }

    /// Records that the process with this nonce is shutting down, if it is the recorded one.
    pub(crate) fn announce_leave(&mut self, nonce: u64) {
        self.is_leaving |= self.current().is_some_and(|it| it.nonce == nonce);
    }

    /// Ends all grants to the process with this nonce, and returns it, if it is the recorded one. The epoch is
    /// ignored, because after a backward clock step a process has another one than its supervisor assigned.
    pub(crate) fn certify_end(&mut self, nonce: u64) -> Option<Incarnation> {
        let ended = self.current().filter(|recorded| nonce != 0 && recorded.nonce == nonce)?;
        self.holder.certify_end(ended);
        Some(ended)
    }

    /// Records that the store has committed the exit of `ended` at `revision`.
    pub(crate) fn record_exit(&mut self, ended: Incarnation, revision: i64) {
        self.record_revision = revision;
        self.exit_proof = Some(Box::new(ExitProof { ended, proof: Proof::Reaped }));
    }

    /// Records that `by` holds the directory lock of the recorded process. Returns that process if its exit was unknown.
    pub(crate) fn record_lock_taken(&mut self, by: Incarnation) -> Option<Incarnation> {
        let ended = self.current()?;
        self.holder.certify_end(ended);
        let known = self.exit_proof.replace(Box::new(ExitProof { ended, proof: Proof::LockTaken { by } }));
        known.is_none_or(|known| known.ended != ended).then_some(ended)
    }

    /// Returns whether the last response has left out a lease or an open, because the store may have been rolled back.
    pub fn is_held_back(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.hold.is_held_back)
    }

    /// Returns whether the process has declared that its storage rejects older writers, and that it needs no leases there.
    pub(crate) fn declares_fencing(&self) -> bool {
        self.abilities.fences && self.fences == Some(true)
    }

    /// Returns the state of the process during a hold.
    pub(crate) fn hold_state(&mut self, _: &LeaseKey) -> &mut HoldState {
        &mut self.rare.get_or_insert_default().hold
    }

    /// Forgets that state, because the hold has ended.
    pub(crate) fn end_hold(&mut self) {
        self.rare.take_if(|rare| {
            rare.hold = HoldState::default();
            rare.rejected.is_none()
        });
    }

    /// Records that the recorded process was granted a lease.
    pub(crate) fn record_grant(&mut self, _: &LeaseKey, now: BootTime) {
        self.holder.granted(now);
    }

    /// Records whether a heartbeat of the recorded process says that it writes past its leases.
    pub(crate) fn report_past_lease(&mut self, writes_past_lease: bool) {
        self.writes_past_lease = writes_past_lease;
    }
}
