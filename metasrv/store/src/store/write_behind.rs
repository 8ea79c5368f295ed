//! Writes node leases and stats in the background, so that heartbeats do not wait for the store.
//!
//! Writes are batched, coalesced, fenced, and ordered per key. `metasrv_core::backlog` forms the batches, and
//! the task in this module commits them one at a time.
//!
//! Every write compares the mod revision that it replaces. The task learns these revisions from the initially
//! loaded state, from its own commits, and from the records returned with a conflict.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::metrics::Metrics;
use metasrv_core::backlog::{Backlog, Item, Limits, Refused};
use metasrv_core::time::Clock;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::fenced::MAX_WRITES;
use super::fenced::{CommitError, FencedStore, Write};
use super::{Change, MAX_BYTES, StoreError};

/// Time that a queued write waits for others to join its batch.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// Minimum time between the starts of two batches. This allows 50 batches or 6,000 keys per second, twice the
/// load of 10,000 nodes. Values offered faster are replaced by newer ones before they are written.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// Delay between retries while the store rejects writes.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Limits of the write queue: two keys for each of 32,768 nodes. 64 MiB hold a lease of 200 bytes and stats
/// of 1.8 kB per node. Beyond the limits, new keys are rejected and offered again with a later heartbeat.
const LIMITS: Limits =
    Limits { keys: 65_536, bytes: 64 << 20, batch_changes: MAX_WRITES, batch_bytes: MAX_BYTES };

/// Error for a drain that ended before the write queue was empty. Holds the number of unwritten values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("unwritten values: {0}")]
pub struct NotDrained(pub usize);

struct WriteBehindState {
    backlog: Backlog,
    in_flight: usize,
    draining: bool,
    /// Whether new writes are rejected, ahead of the final drain.
    sealed: bool,
    closed: bool,
}

struct WriteBehindInner {
    state: Mutex<WriteBehindState>,
    /// Wakes the writer task when a write is queued, a drain starts, or the queue is closed.
    wake: Notify,
    /// Counter that is incremented after each batch.
    progress: watch::Sender<u64>,
    metrics: Arc<Metrics>,
    clock: Arc<dyn Clock>,
}

impl WriteBehindInner {
    fn lock(&self) -> MutexGuard<'_, WriteBehindState> {
        self.state.lock()
    }

    fn update_gauges(&self, state: &WriteBehindState) {
        let (keys, bytes) = (state.backlog.len(), state.backlog.bytes());
        self.metrics.write_behind_keys.set(i64::try_from(keys).unwrap_or(i64::MAX));
        self.metrics.write_behind_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}

/// A queue that accepts writes without blocking, and commits them in batches in the background.
#[derive(Clone)]
pub struct WriteBehind {
    shared: Arc<WriteBehindInner>,
}

impl WriteBehind {
    /// Returns the queue and its writer task, which the caller must spawn. The task ends when leadership ends
    /// or the queue is closed.
    ///
    /// `revisions` yields the known mod revisions of existing keys. The task consumes the iterator.
    pub fn new(
        fenced: FencedStore,
        revisions: impl Iterator<Item = (String, i64)> + Send + 'static,
        metrics: Arc<Metrics>,
        clock: Arc<dyn Clock>,
    ) -> (WriteBehind, impl Future<Output = ()> + Send + 'static) {
        let state = WriteBehindState {
            backlog: Backlog::new(LIMITS),
            in_flight: 0,
            draining: false,
            sealed: false,
            closed: false,
        };
        let shared = Arc::new(WriteBehindInner {
            state: Mutex::new(state),
            wake: Notify::new(),
            progress: watch::channel(0).0,
            metrics,
            clock,
        });
        let work = run_writer(Arc::clone(&shared), fenced, revisions);
        (WriteBehind { shared }, work)
    }

    /// Queues a put without blocking. Replaces any queued write of the same key.
    ///
    /// # Errors
    /// [`Refused`] if the queue has no room. Offer the value again with the next heartbeat.
    pub fn offer(&self, key: String, value: Vec<u8>) -> Result<(), Refused> {
        self.enqueue(key, Some(value))
    }

    /// Queues a delete without blocking. Replaces any queued write of the same key.
    ///
    /// # Errors
    /// [`Refused`] if the queue has no room.
    pub fn remove(&self, key: String) -> Result<(), Refused> {
        self.enqueue(key, None)
    }

    fn enqueue(&self, key: String, value: Option<Vec<u8>>) -> Result<(), Refused> {
        let mut state = self.shared.lock();
        if state.closed || state.sealed {
            return Err(Refused::Full);
        }
        let result = state.backlog.offer(key, value, self.shared.clock.now());
        self.shared.update_gauges(&state);
        drop(state);
        match result {
            Ok(()) => self.shared.wake.notify_one(),
            Err(_) => self.shared.metrics.write_behind_refused.inc(),
        }
        result
    }

    /// Rejects all further writes, so that a final drain can finish while heartbeats keep arriving. Rejected
    /// values are offered to the next leader.
    pub fn stop_accepting(&self) {
        self.shared.lock().sealed = true;
    }

    /// Waits up to `deadline` until all queued writes are committed.
    ///
    /// # Errors
    /// [`NotDrained`] with the number of values that were not written.
    pub async fn drain(&self, deadline: Duration) -> Result<(), NotDrained> {
        let mut progress = self.shared.progress.subscribe();
        self.shared.lock().draining = true;
        self.shared.wake.notify_one();
        let left = || {
            let state = self.shared.lock();
            let left = state.backlog.len().saturating_add(state.in_flight);
            (left, state.closed)
        };
        let drained = async {
            loop {
                let (left, closed) = left();
                if left == 0 || closed || progress.changed().await.is_err() {
                    return;
                }
            }
        };
        // The result depends only on the number of unwritten values, so a timeout needs no handling.
        let _ = tokio::time::timeout(deadline, drained).await;
        match left() {
            (0, _) => Ok(()),
            (left, _) => Err(NotDrained(left)),
        }
    }

    /// Stops the writer task and rejects further writes. Queued writes are not committed.
    pub fn close(&self) {
        self.shared.lock().closed = true;
        self.shared.wake.notify_one();
    }
}

/// The next step of the writer task.
enum WriterAction {
    Write(Vec<Item>),
    /// Sleep to let more writes join the batch, or to keep the minimum interval between batches.
    Linger(Duration),
    Wait,
    End,
}

async fn run_writer(
    shared: Arc<WriteBehindInner>,
    fenced: FencedStore,
    revisions: impl Iterator<Item = (String, i64)>,
) {
    let mut revisions: HashMap<String, i64> = revisions.collect();
    let mut lingered = false;
    let mut may_begin_at = Instant::now();
    loop {
        let next = {
            let mut state = shared.lock();
            let now = Instant::now();
            if state.closed {
                WriterAction::End
            } else if state.backlog.is_empty() {
                WriterAction::Wait
            } else if !lingered && !state.draining && !state.backlog.fills_a_batch() {
                WriterAction::Linger(BATCH_DELAY)
            } else if !state.draining && now < may_begin_at {
                WriterAction::Linger(may_begin_at.saturating_duration_since(now))
            } else {
                may_begin_at = now + MIN_BATCH_INTERVAL;
                let mut batch = state.backlog.next_batch();
                state.backlog.put_back(batch.split_off(fenced.max_changes().min(batch.len())));
                state.in_flight = batch.len();
                WriterAction::Write(batch)
            }
        };
        match next {
            WriterAction::End => return,
            WriterAction::Wait => {
                shared.wake.notified().await;
                lingered = false;
            }
            WriterAction::Linger(pause) => {
                tokio::time::sleep(pause).await;
                lingered = true;
            }
            WriterAction::Write(batch) => {
                lingered = false;
                write_batch(&shared, &fenced, &mut revisions, batch).await;
                shared.progress.send_modify(|batches| *batches = batches.wrapping_add(1));
            }
        }
    }
}

async fn write_batch(
    shared: &WriteBehindInner,
    fenced: &FencedStore,
    revisions: &mut HashMap<String, i64>,
    batch: Vec<Item>,
) {
    let writes = batch
        .iter()
        .map(|item| Write {
            change: match &item.value {
                Some(value) => Change::Put { key: item.key.clone(), value: value.clone() },
                None => Change::Delete { key: item.key.clone() },
            },
            expected_mod_revision: revisions.get(&item.key).copied().unwrap_or(0),
        })
        .collect();
    let result = fenced.commit(writes).await;
    let pause = handle_result(shared, revisions, (batch, fenced.max_changes()), result);
    if !pause.is_zero() {
        tokio::time::sleep(pause).await;
    }
}

/// Records the result of a batch, and requeues the batch if needed. Returns the delay before the next batch.
fn handle_result(
    shared: &WriteBehindInner,
    revisions: &mut HashMap<String, i64>,
    (batch, max_changes): (Vec<Item>, usize),
    result: Result<i64, CommitError>,
) -> Duration {
    let count = |outcome: &str| shared.metrics.write_behind_transactions.with_label_values(&[outcome]).inc();
    let mut state = shared.lock();
    state.in_flight = 0;
    let pause = match result {
        Ok(revision) => {
            count("done");
            shared.metrics.store_out_of_space.set(0);
            if let Some(oldest) = batch.iter().map(|item| item.since).min() {
                shared
                    .metrics
                    .write_behind_lag_seconds
                    .observe(shared.clock.now().since(oldest).as_secs_f64());
            }
            for item in batch {
                match item.value {
                    Some(_) => revisions.insert(item.key, revision),
                    None => revisions.remove(&item.key),
                };
            }
            Duration::ZERO
        }
        Err(CommitError::Conflict { found }) => {
            count("conflict");
            for (item, found) in batch.iter().zip(found) {
                revisions.insert(item.key.clone(), found.map_or(0, |found| found.mod_revision));
            }
            state.backlog.put_back(batch);
            Duration::ZERO
        }
        Err(CommitError::Refused(error)) if error.is_retryable() || batch.len() > max_changes => {
            count("refused");
            if error == StoreError::OutOfSpace {
                shared.metrics.store_out_of_space.set(1);
            }
            tracing::warn!(%error, waiting = state.backlog.len(), "the store refused queued node records; retrying, while heartbeats continue");
            state.backlog.put_back(batch);
            RETRY_DELAY
        }
        Err(CommitError::Refused(error)) => {
            count("dropped");
            let keys: Vec<&str> = batch.iter().map(|item| item.key.as_str()).collect();
            tracing::error!(%error, ?keys, "dropping queued node records that the store will never accept");
            Duration::ZERO
        }
        Err(error @ (CommitError::TermOver | CommitError::LeadershipEnded)) => {
            count("ended");
            tracing::info!(%error, "stopped writing queued node records, because the term has ended");
            state.backlog.put_back(batch);
            state.closed = true;
            Duration::ZERO
        }
    };
    shared.update_gauges(&state);
    pause
}

#[cfg(test)]
mod tests;
