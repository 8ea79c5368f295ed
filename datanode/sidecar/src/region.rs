//! [`Region`]: the calls and streams of a region that the application has opened under one epoch.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use axum::body::Bytes;
use datanode::{Epoch, KeyRange, RegionId, RegionLeaseHandle, RegionRole, WriteGuard};
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, watch};
use tokio::time::Instant;

use crate::hooks;
use crate::key::Key;

/// Maximum length of a chain of requests that applications send while they handle one.
pub(crate) const MAX_DEPTH: usize = 8;

pub(crate) struct Region {
    pub id: RegionId,
    pub epoch: Epoch,
    pub range: KeyRange,
    /// The request body of its hooks.
    pub body: Bytes,
    pub is_closed: watch::Sender<bool>,
    /// Changes each time that the region ceases to be writable.
    stops: watch::Sender<()>,
    activity: Mutex<Activity>,
    /// Notified when a call or a stream ends.
    ended: Notify,
    /// Set once the hook `close` has returned.
    pub forgotten: OnceCell<()>,
    /// The time until which a task holds a guard for the handlers of cancelled calls.
    pub cancelled_until: Mutex<Option<Instant>>,
    /// Whether a work call has returned.
    pub has_worked: AtomicBool,
    /// Whether the application may have state for the region's keys.
    pub has_state: AtomicBool,
    /// The load since the last heartbeat.
    pub reads: AtomicU64,
    pub writes: AtomicU64,
}

#[derive(Default)]
struct Activity {
    /// Number of calls at each depth of nesting.
    calls: [usize; MAX_DEPTH + 1],
    /// A clone of the latest guard of any call, while there is a call.
    guard: Option<WriteGuard>,
    /// Number of streams for each key.
    streams: HashMap<Arc<Key>, u64>,
}

/// A work call or a request. `close` waits until it is dropped.
pub(crate) struct Call {
    pub region: Arc<Region>,
    depth: usize,
}

/// An open stream. `close` waits until it is dropped.
pub(crate) struct Stream(Arc<Region>, Arc<Key>);

impl Region {
    pub fn new(id: RegionId, epoch: Epoch, range: KeyRange) -> Region {
        let body = hooks::request(id, epoch, &range);
        let (is_closed, stops, activity, ended, forgotten, has_worked, reads, writes) = Default::default();
        Region {
            id,
            epoch,
            range,
            body,
            is_closed,
            stops,
            activity,
            ended,
            forgotten,
            cancelled_until: Mutex::default(),
            has_worked,
            has_state: AtomicBool::new(false),
            reads,
            writes,
        }
    }

    /// Begins a call under `guard`. Returns `None` if the region is being closed.
    pub fn enter(self: &Arc<Self>, guard: Option<&WriteGuard>, depth: usize) -> Option<Call> {
        let call = (!*self.is_closed.borrow()).then(|| self.count_call(&mut self.activity.lock(), depth))?;
        guard.into_iter().for_each(|guard| self.share(guard));
        Some(call)
    }

    /// Begins a nested call under the guard of a less deeply nested one, which may be waiting for it. A move waits for both.
    pub fn enter_nested(self: &Arc<Self>, depth: usize) -> Option<(Call, WriteGuard)> {
        let mut activity = self.activity.lock();
        let has_parent = activity.calls.iter().take(depth).any(|calls| *calls > 0);
        let guard = activity.guard.clone().filter(|guard| has_parent && guard.check().is_ok())?;
        Some((self.count_call(&mut activity, depth), guard))
    }

    fn count_call(self: &Arc<Self>, activity: &mut Activity, depth: usize) -> Call {
        self.has_state.store(true, Ordering::Relaxed);
        activity.calls.get_mut(depth).into_iter().for_each(|calls| *calls += 1);
        Call { region: Arc::clone(self), depth }
    }

    /// Records a call's new guard, for nested calls.
    pub fn share(&self, guard: &WriteGuard) {
        let mut activity = self.activity.lock();
        let is_later = activity.guard.as_ref().is_none_or(|shared| shared.until() != guard.until());
        if is_later && guard.epoch() == self.epoch && activity.calls() > 0 {
            activity.guard = Some(guard.clone());
        }
    }

    fn is_writable(&self, lease: &RegionLeaseHandle) -> bool {
        lease.role() == RegionRole::Writer && lease.epoch() == self.epoch && !*self.is_closed.borrow()
    }

    /// Returns whether no other epoch can have begun: the region is writable, or a move waits for one of its calls.
    pub fn is_served(&self, lease: &RegionLeaseHandle) -> bool {
        self.is_writable(lease)
            || self.activity.lock().guard.as_ref().is_some_and(|guard| guard.check().is_ok())
    }

    /// Wakes those who wait in [`Region::stopped`].
    pub fn stop(&self) {
        self.stops.send_replace(());
    }

    /// Resolves when the region is not writable.
    pub async fn stopped(&self, lease: &RegionLeaseHandle) {
        let mut stops = self.stops.subscribe();
        if self.is_writable(lease) {
            // The sender is a field of `self`.
            let _ = stops.changed().await;
        }
    }

    pub fn begin_stream(self: &Arc<Self>, key: &Key) -> Stream {
        let key = Arc::new(key.clone());
        *self.activity.lock().streams.entry(Arc::clone(&key)).or_default() += 1;
        Stream(Arc::clone(self), key)
    }

    /// Returns the keys with open streams, and the number for each.
    pub fn streams(&self) -> Vec<(Arc<Key>, u64)> {
        self.activity.lock().streams.iter().map(|(key, count)| (Arc::clone(key), *count)).collect()
    }

    /// Waits until there is no stream, and at most this many calls.
    pub async fn drained(&self, calls: usize) {
        loop {
            let ended = self.ended.notified();
            if self.activity.lock().is_drained(calls) {
                return;
            }
            ended.await;
        }
    }
}

impl Activity {
    fn calls(&self) -> usize {
        self.calls.iter().sum()
    }

    fn is_drained(&self, calls: usize) -> bool {
        self.calls() <= calls && self.streams.is_empty()
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut activity = self.region.activity.lock();
        activity.calls.get_mut(self.depth).into_iter().for_each(|calls| *calls -= 1);
        if activity.calls() == 0 {
            activity.guard = None;
        }
        self.region.ended.notify_waiters();
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let Stream(region, key) = self;
        let streams = &mut region.activity.lock().streams;
        match streams.get_mut(&**key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(streams.remove(&**key)),
        }
        region.ended.notify_waiters();
    }
}
