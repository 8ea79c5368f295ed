//! The state of one region under one epoch.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use tokio::sync::{Mutex, Semaphore, watch};

use super::blocking::free_state;
use super::{Claim, Error, KeyRange, Shard};
use crate::RegionStat;

/// A region that this node has opened for writing. Each epoch gets a new instance, so a state carries over
/// only through the change log.
pub(super) struct Region<S: Shard> {
    pub claim: Claim,
    pub range: KeyRange,
    /// Serializes writes and reloads. A write holds the lock until its change is applied.
    pub write_lock: Arc<Mutex<()>>,
    /// Bounds the region's write queue: each running or waiting write holds one permit.
    pub queue: Arc<Semaphore>,
    pub reads: AtomicU64,
    pub writes: AtomicU64,
    /// The in-memory state, or `None` while it may differ from the store. Only the holder of `write_lock`
    /// clones the `Arc`.
    state: RwLock<Option<Arc<S>>>,
    bytes: AtomicU64,
    is_given_up: AtomicBool,
    is_closed: watch::Sender<bool>,
}

impl<S: Shard> Drop for Region<S> {
    fn drop(&mut self) {
        free_state(self.take_state());
    }
}

impl<S: Shard> Region<S> {
    pub fn new(claim: Claim, range: KeyRange, max_queued_writes: usize) -> Region<S> {
        Region {
            claim,
            range,
            write_lock: Arc::default(),
            queue: Arc::new(Semaphore::new(max_queued_writes)),
            reads: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            state: RwLock::new(None),
            bytes: AtomicU64::new(0),
            is_given_up: AtomicBool::new(false),
            is_closed: watch::Sender::new(false),
        }
    }

    /// Returns the state. The caller must hold `write_lock`, and drop the result before it calls
    /// [`Region::apply`].
    pub fn state(&self) -> Option<Arc<S>> {
        self.state.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Calls `view` with the state, or with `None` if the state must be loaded first.
    pub fn with_state<T>(&self, view: impl FnOnce(Option<&S>) -> T) -> T {
        view(self.state.read().unwrap_or_else(PoisonError::into_inner).as_deref())
    }

    pub fn set_state(&self, state: Option<S>) {
        if let Some(Ok(bytes)) =
            state.as_ref().map(|it| catch_unwind(AssertUnwindSafe(|| it.approximate_bytes())))
        {
            self.bytes.store(bytes, Ordering::Relaxed);
        }
        let state = state.map(Arc::new);
        // Freeing a large state takes time, so it happens after the lock is released.
        let previous =
            std::mem::replace(&mut *self.state.write().unwrap_or_else(PoisonError::into_inner), state);
        free_state(previous);
    }

    /// Removes the state and returns it. The caller must hold `write_lock`.
    pub fn take_state(&self) -> Option<S> {
        let state = self.state.write().unwrap_or_else(PoisonError::into_inner).take();
        state.and_then(Arc::into_inner)
    }

    /// Applies a committed change. A panic may leave half a change, so it discards the state.
    pub fn apply(&self, change: S::Change) {
        let mut slot = self.state.write().unwrap_or_else(PoisonError::into_inner);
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
                tracing::error!(region = %self.claim.region, %error, "discarding the region's state");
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
    }

    /// Resolves when the region is closed, or replaced by a higher epoch.
    pub async fn closed(&self) {
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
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
