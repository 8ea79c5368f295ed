//! One region in this process.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use datanode::{DurableState, Epoch, RegionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::bucket::Bucket;
use crate::engine::{Engine, Head};
use crate::error::Error;
use crate::queue::Queue;
use crate::record::Record;
use crate::records::{self, MAX_CONFLICTS, Swap, Versioned};
use crate::schedule::Schedule;

/// The time for which an open or a close waits for a running commit before it aborts that commit.
const COMMIT_GRACE: Duration = Duration::from_secs(1);

pub(crate) struct Region {
    pub id: RegionId,
    /// Held for each commit, and for each change of the epoch, the range or the engine.
    pub turn: tokio::sync::Mutex<()>,
    /// Aborts the running commit or recovery.
    pub abort: Notify,
    state: Mutex<State>,
    pub queue: Mutex<Queue>,
    pub schedule: Mutex<Schedule>,
    pub reads: AtomicI64,
    pub writes: AtomicI64,
    /// The estimated bytes in the region's tables.
    pub table_bytes: AtomicU64,
}

#[derive(Default)]
pub(crate) struct State {
    /// The epoch of the last successful open for writing.
    pub epoch: Option<Epoch>,
    /// Whether writes under `epoch` are accepted.
    pub is_writable: bool,
    /// Whether the region has had a lease under `epoch`.
    pub has_served: bool,
    /// The highest epoch that was seen in the record.
    pub newest_epoch: Epoch,
    pub claim: Option<Arc<Claim>>,
    /// The state that this process has made durable under `epoch`. Its position is the number of a log object.
    pub served: Option<DurableState>,
    /// The record and the database's head, which a migration's target prefetches in that order.
    pub prepared: Option<(Versioned, Option<Head>)>,
    /// When `prepared` was read. Set exactly while the region is open as a candidate or follower.
    pub prepared_at: Option<Instant>,
}

/// A record with this process's claim, and the database that it names.
pub(crate) struct Claim {
    pub stored: Versioned,
    /// `None` if the region has no database yet.
    pub engine: Option<Arc<Engine>>,
}

impl Claim {
    pub fn record(&self) -> &Record {
        &self.stored.record
    }

    pub fn is_open(&self) -> bool {
        self.engine.as_ref().is_none_or(|engine| engine.is_open())
    }

    /// Whether the record names this engine's database. It may not, after a swap whose answer was lost.
    pub fn is_current(&self) -> bool {
        self.record().database.as_ref() == self.engine.as_ref().map(|engine| &engine.path)
    }

    /// Fails the engine's running requests, so that nothing keeps it alive.
    pub fn cancel(&self) {
        self.engine.iter().for_each(|engine| engine.bucket().cancel());
    }
}

impl Region {
    pub fn new(id: RegionId) -> Region {
        Region {
            id,
            turn: tokio::sync::Mutex::default(),
            abort: Notify::new(),
            state: Mutex::default(),
            queue: Mutex::default(),
            schedule: Mutex::default(),
            reads: AtomicI64::new(0),
            writes: AtomicI64::new(0),
            table_bytes: AtomicU64::new(0),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn claim(&self) -> Option<Arc<Claim>> {
        self.state().claim.clone()
    }

    pub fn engine(&self) -> Option<Arc<Engine>> {
        self.state().claim.as_ref()?.engine.clone()
    }

    /// Takes the turn. A commit that hangs on the bucket is aborted.
    pub async fn take_turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let mut turn = std::pin::pin!(self.turn.lock());
        loop {
            match tokio::time::timeout(COMMIT_GRACE, &mut turn).await {
                Ok(turn) => return turn,
                Err(_) => self.abort.notify_waiters(),
            }
        }
    }

    /// Installs a claim. Reads use it at once.
    pub fn set_claim(&self, claim: Arc<Claim>) {
        let engine = claim.engine.clone();
        let old = self.state().claim.replace(claim);
        let old = old.and_then(|old| old.engine.clone());
        if old.as_ref().map(Arc::as_ptr) != engine.as_ref().map(Arc::as_ptr) {
            old.iter().for_each(|old| old.bucket().cancel());
            *self.schedule.lock() = Schedule::default();
        }
    }

    /// Closes the engine, and accepts no reads or writes until the next open.
    pub fn reset(&self) {
        let mut state = self.state();
        let fresh = State { newest_epoch: state.newest_epoch, ..State::default() };
        std::mem::replace(&mut *state, fresh).claim.iter().for_each(|claim| claim.cancel());
    }

    /// Notes a record that was read. A higher epoch ends the writes, so that a busy writer cannot outrun its successor's fence.
    pub fn observe(&self, record: &Record) {
        let mut state = self.state();
        state.newest_epoch = state.newest_epoch.max(Epoch(record.epoch));
        if state.epoch.is_some_and(|own| own.0 < record.epoch) {
            state.is_writable = false;
        }
    }

    /// The refusal for a writer that was replaced.
    pub fn fenced(&self) -> Error {
        Error::Fenced { region: self.id, stored: self.state().newest_epoch }
    }

    /// Changes the record while it still has the claim of `stored`. Returns the newer record as a conflict if the claim is gone.
    pub async fn update(
        &self,
        bucket: &Bucket,
        stored: &Versioned,
        edit: impl Fn(&mut Record),
    ) -> Result<Swap, Error> {
        let mut current = stored.clone();
        for _ in 0..MAX_CONFLICTS {
            let mut record = current.record.clone();
            edit(&mut record);
            match records::swap(bucket, self.id, &current, record).await? {
                // A taker has released a hand-off meanwhile.
                Swap::Conflict(found) if found.record.claim == stored.record.claim => current = found,
                swap => return Ok(swap),
            }
        }
        Err(self.contended())
    }

    pub fn contended(&self) -> Error {
        Error::Unavailable(format!("other processes keep changing the record of region {}", self.id))
    }
}
