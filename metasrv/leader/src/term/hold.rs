//! Keeps the term's [hold](metasrv_core::roll_call) for leases that the store may not record, and stores it for the successor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_base::clock::millis;
use metasrv_core::id::{Incarnation, NodeKey};
use metasrv_core::older_leases::unrecorded_wait;
use metasrv_core::roll_call::{Doubt, RollCall};
use metasrv_core::stamp::{Ledger, Stamp};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{CandidateRecord, TermRecord};
use metasrv_store::schema::record;
use metasrv_store::store::fenced::CommitError;
use metasrv_store::store::{ListPosition, MAX_PREFIX_RECORDS, StoreError};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::writer::{OwnTermRecord, TermWriter};

/// The hold of one term. Its pools are the storages.
pub struct Hold {
    /// The time from which the waits count.
    since: BootTime,
    ledger: Ledger,
    roll: Mutex<RollCall<Arc<str>>>,
    /// Whether no pool is held, so that a heartbeat needs no lock. Changes only under the lock of `roll`.
    is_closed: AtomicBool,
    has_proof: AtomicBool,
    reopened: Notify,
}

impl Hold {
    pub(crate) fn new(since: BootTime, ledger: Ledger, roll: RollCall<Arc<str>>) -> Hold {
        let is_closed = AtomicBool::new(!roll.is_open(Duration::ZERO));
        let (roll, has_proof) = (Mutex::new(roll), AtomicBool::new(false));
        Hold { since, ledger, roll, is_closed, has_proof, reopened: Notify::new() }
    }

    /// Calls `read` with the roll call and the age of the term, unless the hold has ended.
    fn with<T>(&self, now: BootTime, read: impl FnOnce(&mut RollCall<Arc<str>>, Duration) -> T) -> Option<T> {
        if self.is_closed.load(Ordering::Acquire) {
            return None;
        }
        let (mut roll, elapsed) = (self.roll.lock(), now.since(self.since));
        if !roll.is_open(elapsed) {
            self.is_closed.store(true, Ordering::Release);
            return None;
        }
        Some(read(&mut roll, elapsed))
    }

    /// Returns whether any storage is held.
    pub fn is_open(&self, now: BootTime) -> bool {
        self.with(now, |_, _| ()).is_some()
    }

    /// Returns whether the leases are held back because of a rollback, and not just for a roll call.
    pub fn is_for_rollback(&self, now: BootTime) -> bool {
        self.with(now, |roll, _| roll.doubt() == Doubt::RolledBack).unwrap_or_default()
    }

    /// Returns whether a datanode of `storage` gets only the leases that are still valid, unless it fences.
    pub(crate) fn holds(&self, storage: &Arc<str>, now: BootTime) -> bool {
        self.with(now, |roll, elapsed| roll.holds(storage, elapsed)).unwrap_or_default()
    }

    /// Returns the time until which a region of `storage` may have a lease that the store does not record.
    pub(crate) fn leased_until(&self, storage: &Arc<str>, now: BootTime) -> BootTime {
        let until = |roll: &mut RollCall<_>, elapsed| {
            (roll.holds(storage, elapsed) && !roll.fences(storage)).then(|| self.since + roll.wait())
        };
        self.with(now, until).flatten().unwrap_or(BootTime::ZERO)
    }

    /// Returns the longest time for which the hold can last.
    pub fn remaining(&self, now: BootTime) -> Duration {
        self.with(now, |roll, elapsed| roll.wait().saturating_sub(elapsed)).unwrap_or_default()
    }

    /// Returns up to `limit` recorded datanodes of `storage` for which the roll call waits.
    pub fn absentees(&self, storage: &Arc<str>, limit: usize, now: BootTime) -> Vec<NodeKey> {
        self.with(now, |roll, _| roll.absentees(storage).take(limit).collect()).unwrap_or_default()
    }

    /// Returns whether the roll call still waits for the recorded process of a datanode.
    pub(crate) fn awaits(&self, node: &NodeKey, now: BootTime) -> bool {
        self.with(now, |roll, elapsed| roll.awaits(node, elapsed)).unwrap_or_default()
    }

    /// Judges the stamp of a process. Returns whether it is this term's first proof of a rollback.
    pub(crate) fn judge(&self, stamp: &Stamp, now: BootTime) -> bool {
        if !self.ledger.lacks(stamp) {
            self.with(now, |roll, _| roll.cover(stamp.wait));
            return false;
        }
        self.reopen(stamp.wait);
        !self.has_proof.swap(true, Ordering::AcqRel)
    }

    /// Holds all storages until the longest lease has expired, and for at least `wait`. Both count from the start of the term.
    pub(crate) fn reopen(&self, wait: Duration) {
        let mut roll = self.roll.lock();
        roll.record_rollback();
        roll.cover(wait);
        self.is_closed.store(false, Ordering::Release);
        self.reopened.notify_one();
    }

    /// Resolves after [`Hold::reopen`]. Wakes only one waiter.
    pub(crate) async fn reopened(&self) {
        self.reopened.notified().await;
    }

    /// Counts a process as a witness, if the store records it.
    pub(crate) fn record_return(&self, node: NodeKey, process: Incarnation, now: BootTime) {
        self.with(now, |roll, _| roll.record_return(node, process));
    }

    /// Stops waiting for a process that has exited.
    pub(crate) fn record_exit(&self, node: NodeKey, process: Incarnation, now: BootTime) {
        self.with(now, |roll, _| roll.record_exit(node, process));
    }

    /// Stops waiting for the processes of a storage that fences.
    pub(crate) fn record_fencing(&self, storage: &Arc<str>, now: BootTime) {
        self.with(now, |roll, _| roll.record_fencing(Arc::clone(storage)));
    }

    /// Returns the value of `TermRecord.unrecorded_wait_ms`.
    pub(super) fn recorded_wait_ms(&self, now: BootTime) -> u64 {
        self.with(now, |roll, _| millis(roll.wait())).unwrap_or(0)
    }
}

impl TermWriter {
    /// Returns the stamp of the leader's last change.
    pub fn stamp(&self, now: BootTime) -> Stamp {
        let (leadership, timing) = (&self.leadership, self.leadership.timing);
        let older = Some(leadership.old_leases_expired_at()).filter(|at| *at != BootTime::MAX);
        Stamp {
            term: leadership.term,
            began_at_ms: self.began_at_ms,
            revision: self.last_change(),
            wait: unrecorded_wait(timing.election_ttl, timing.region_lease)
                .max(older.map_or(Duration::ZERO, |at| at.since(now)))
                .max(leadership.hold().remaining(now)),
        }
    }

    /// Returns the revision of the leader's last change, or 0 if there was none.
    pub fn last_change(&self) -> u64 {
        self.fenced.last_change().unsigned_abs()
    }

    /// Makes the hold cover the settings of all running replicas, because any of them may have led a lost term.
    pub(crate) async fn cover_candidates(&self) -> Result<(), StoreError> {
        let election = format!("{}/", self.keys.election());
        let queue = self.reader().list_part(&election, ListPosition::First, MAX_PREFIX_RECORDS).await?;
        for it in queue.iter().filter_map(|stored| record::decode::<CandidateRecord>(stored).ok()) {
            let [ttl, lease] = [it.election_ttl_ms, it.region_lease_ms].map(Duration::from_millis);
            self.leadership.hold().with(self.clock.now(), |roll, _| roll.cover(unrecorded_wait(ttl, lease)));
        }
        Ok(())
    }

    /// Writes the state of the hold to the term's record, if it has changed. Returns whether the record has a hold.
    pub(crate) async fn record_hold(&self) -> Result<bool, CommitError> {
        let mut own = self.term_revision.lock().await;
        let unrecorded_wait_ms = self.leadership.hold().recorded_wait_ms(self.clock.now());
        // A resignation compares the revision of the record.
        if own.record.unrecorded_wait_ms != unrecorded_wait_ms && !self.leadership.is_handing_over() {
            let record = TermRecord { unrecorded_wait_ms, ..own.record.clone() };
            let revision = self.commit(vec![self.term_record_write(&record, own.revision)]).await?;
            *own = OwnTermRecord { record, revision };
        }
        Ok(own.record.unrecorded_wait_ms > 0)
    }
}
