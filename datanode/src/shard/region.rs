//! The state of one region under one epoch.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex as StdMutex, MutexGuard, RwLock};
use tokio::sync::{Mutex, watch};

use super::blocking::free_state;
use super::metrics::ReloadCause;
use super::queue::WriteQueue;
use super::{Claim, Error, KeyRange, Result, Serial, Shard};
use crate::lease::write_guard::WriteTicket;
use crate::{DurableState, RegionStat};

/// A region that this node has opened for writing. Each epoch gets a new instance, so a state carries over
/// only through the change log.
pub(super) struct Region<S: Shard> {
    pub claim: Claim,
    pub range: KeyRange,
    /// Serializes writes and reloads. A write holds the lock until its change is applied.
    pub write_lock: Arc<Mutex<()>>,
    pub queue: WriteQueue,
    pub reads: AtomicU64,
    pub writes: AtomicU64,
    /// The in-memory state, or `None` while it may differ from the store. Only the holder of `write_lock`
    /// clones the `Arc`.
    state: RwLock<Option<Arc<S>>>,
    /// The serial of the last commit that is known to have succeeded. 0 if the store has no serials.
    serial: AtomicU64,
    /// Increases whenever the state is discarded, and when the region is closed.
    generation: watch::Sender<u64>,
    reload: StdMutex<PendingReload>,
    bytes: AtomicU64,
    is_given_up: AtomicBool,
    is_closed: watch::Sender<bool>,
}

#[derive(Default)]
struct PendingReload {
    cause: Option<ReloadCause>,
    /// Makes a slow reload show as stuck writes.
    stall: Option<WriteTicket>,
}

impl<S: Shard> Drop for Region<S> {
    fn drop(&mut self) {
        free_state(self.take_state());
    }
}

impl<S: Shard> Region<S> {
    pub fn new(claim: Claim, range: KeyRange, serial: u64, max_queued_writes: usize) -> Region<S> {
        Region {
            claim,
            range,
            write_lock: Arc::default(),
            queue: WriteQueue::new(max_queued_writes),
            reads: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            state: RwLock::new(None),
            serial: AtomicU64::new(serial),
            generation: watch::Sender::new(0),
            reload: StdMutex::default(),
            bytes: AtomicU64::new(0),
            is_given_up: AtomicBool::new(false),
            is_closed: watch::Sender::new(false),
        }
    }

    /// Returns the state. The caller must hold `write_lock`, and drop the result before it calls
    /// [`Region::apply`].
    pub fn state(&self) -> Option<Arc<S>> {
        self.state.read().clone()
    }

    /// Calls `view` with the state, or with `None` if the state must be loaded first.
    pub fn with_state<T>(&self, view: impl FnOnce(Option<&S>) -> T) -> T {
        view(self.state.read().as_deref())
    }

    pub fn has_state(&self) -> bool {
        self.with_state(|state| state.is_some())
    }

    /// Installs a loaded state. The region must have none.
    pub fn set_state(&self, state: S) {
        if let Ok(bytes) = catch_unwind(AssertUnwindSafe(|| state.approximate_bytes())) {
            self.bytes.store(bytes, Ordering::Relaxed);
        }
        *self.state.write() = Some(Arc::new(state));
        self.pending_reload().stall = None;
    }

    /// Drops the state, so that it is loaded before the next request. Needs no write lock: a running write has
    /// checked the store itself, and its change is then not applied.
    pub fn discard_state(&self, cause: ReloadCause) {
        let mut slot = self.state.write();
        let Some(state) = slot.take() else { return };
        self.note_discard(cause);
        drop(slot);
        free_state(Some(state));
    }

    fn note_discard(&self, cause: ReloadCause) {
        tracing::info!(region = %self.claim.region, cause = cause.name(), "discarding the region's state");
        self.set_reload_cause(cause);
        self.generation.send_modify(|generation| *generation += 1);
    }

    fn pending_reload(&self) -> MutexGuard<'_, PendingReload> {
        self.reload.lock()
    }

    pub fn set_reload_cause(&self, cause: ReloadCause) {
        self.pending_reload().cause = Some(cause);
    }

    pub fn take_reload_cause(&self) -> Option<ReloadCause> {
        self.pending_reload().cause.take()
    }

    /// Keeps the ticket that `stall` returns until the region has a state again, or is closed.
    pub fn begin_stall(&self, stall: impl FnOnce() -> WriteTicket) {
        let mut reload = self.pending_reload();
        if !*self.is_closed.borrow() {
            reload.stall.get_or_insert_with(stall);
        }
    }

    pub fn serial(&self) -> u64 {
        self.serial.load(Ordering::Acquire)
    }

    /// Returns the state that the store must have from now on.
    pub fn served(&self) -> DurableState {
        DurableState::new(self.claim.epoch, self.serial())
    }

    /// Records the serial of a successful commit, and returns the previous one. The caller must hold `write_lock`.
    pub fn replace_serial(&self, serial: u64) -> u64 {
        self.serial.swap(serial, Ordering::AcqRel)
    }

    /// Discards the state unless the store still has it. `stored` must have been read after `expected`, which is
    /// a result of [`Region::serial`].
    pub fn check_serial(&self, expected: u64, stored: Serial) -> Result<()> {
        let (cause, why) = match stored {
            Serial { number, .. } if number < expected => (ReloadCause::Rewind, "the store has lost commits"),
            Serial { is_stale: true, .. } => (ReloadCause::Request, "an operator has requested that"),
            _ => return Ok(()),
        };
        // After a later commit or reload, this result is outdated.
        if self.serial() == expected {
            self.discard_state(cause);
        }
        Err(Error::Retry(format!("region {} is being reloaded, because {why}", self.claim.region)))
    }

    pub fn generation(&self) -> u64 {
        *self.generation.borrow()
    }

    /// Returns a future that resolves when the state is next discarded, or the region is closed.
    #[cfg(feature = "http")]
    pub fn state_ended(&self) -> impl Future<Output = ()> + Send + use<S> {
        let mut generation = self.generation.subscribe();
        async move { drop(generation.changed().await) }
    }

    /// Removes the state and returns it. The caller must hold `write_lock`.
    pub fn take_state(&self) -> Option<S> {
        let state = self.state.write().take();
        state.and_then(Arc::into_inner)
    }

    /// Applies a committed change. A panic may leave half a change, so it discards the state.
    pub fn apply(&self, change: S::Change) {
        let mut slot = self.state.write();
        let Some(mut shared) = slot.take() else { return };
        let Some(state) = Arc::get_mut(&mut shared) else { return };
        let applied = catch_unwind(AssertUnwindSafe(|| {
            state.apply(change);
            state.approximate_bytes()
        }));
        match applied {
            Ok(bytes) => {
                self.bytes.store(bytes, Ordering::Relaxed);
                *slot = Some(shared);
            }
            Err(panic) => {
                let error = Error::from_panic("Shard::apply", &*panic);
                tracing::error!(region = %self.claim.region, %error, "could not apply a change");
                self.note_discard(ReloadCause::Panic);
            }
        }
    }

    /// Marks the region as given up, so that it refuses further requests. Returns whether it was marked
    /// already.
    pub fn mark_given_up(&self) -> bool {
        self.is_given_up.swap(true, Ordering::AcqRel)
    }

    pub fn is_given_up(&self) -> bool {
        self.is_given_up.load(Ordering::Acquire)
    }

    pub fn close(&self) {
        self.is_closed.send_replace(true);
        self.generation.send_modify(|generation| *generation += 1);
        self.pending_reload().stall = None;
    }

    /// Returns a future that resolves when the region is closed, or replaced by a higher epoch.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<S> {
        let mut is_closed = self.is_closed.subscribe();
        async move { drop(is_closed.wait_for(|is_closed| *is_closed).await) }
    }

    /// Returns the region's size, and its request counts since the last call.
    pub fn take_stat(&self) -> RegionStat {
        let signed = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        RegionStat {
            region: self.claim.region,
            rcus: signed(self.reads.swap(0, Ordering::Relaxed)),
            wcus: signed(self.writes.swap(0, Ordering::Relaxed)),
            approximate_bytes: signed(self.bytes.load(Ordering::Relaxed)),
            engine: "shard".to_owned(),
        }
    }
}
