//! Runs work on regions. Each piece of work has its own task, so that a hung region does not delay others.
//!
//! - Work on one region runs sequentially, in the order of submission.
//! - A request that equals queued or running work is not started again. Both callers receive the same result.
//! - Concurrency is limited. Slow work moves to a second pool of permits, which frees its permit for another
//!   region. That pool is limited too, so that work cannot pile up on a hung storage.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use metasrv_core::id::RegionId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::region_server::RegionError;

/// Run time after which work counts as slow and moves to the second pool of permits.
const SLOW_WORK_THRESHOLD: Duration = Duration::from_secs(1);

/// Maximum number of regions with queued or running work: two instructions of the largest size.
const MAX_BUSY_REGIONS: usize = 20_000;

/// Maximum number of distinct pieces of work queued for one region. metasrv sends them one at a time, but
/// moves on after a timeout.
const MAX_WORK_PER_REGION: usize = 16;

/// Longest part of a panic's message that a reply quotes. One reply can carry a thousand errors.
const MAX_PANIC_CHARS: usize = 512;

/// The result of work on a region: a log position, or 0 if there is none.
pub(crate) type WorkResult = Result<u64, RegionError>;

/// Runs a call into the region server, and converts a panic to an error with the panic's message.
pub(crate) async fn catch_panic<T>(
    work: impl Future<Output = Result<T, RegionError>>,
) -> Result<T, RegionError> {
    let ended = AssertUnwindSafe(work).catch_unwind().await;
    ended.map_err(|panic| {
        RegionError::new(format!("the region server panicked: {}", panic_message(&*panic)))
    })?
}

/// Returns the start of a panic's message.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("see the datanode's log");
    text.chars().take(MAX_PANIC_CHARS).collect()
}

/// Limits the number of regions that are worked on concurrently, with separate permits for slow work.
#[derive(Clone)]
pub(crate) struct WorkLimiter {
    quick: Arc<Semaphore>,
    long: Arc<Semaphore>,
}

impl WorkLimiter {
    /// Creates a limiter with `quick` permits for new work, and `long` additional permits for slow work.
    pub(crate) fn new(quick: usize, long: usize) -> WorkLimiter {
        WorkLimiter { quick: Arc::new(Semaphore::new(quick)), long: Arc::new(Semaphore::new(long)) }
    }

    /// Runs `work` once a permit is free.
    pub(crate) async fn run_limited<T>(&self, work: impl Future<Output = T>) -> T {
        // Acquiring cannot fail, because neither semaphore is ever closed.
        let place = self.quick.acquire().await;
        let mut work = pin!(work);
        if let Ok(done) = tokio::time::timeout(SLOW_WORK_THRESHOLD, &mut work).await {
            return done;
        }
        let mut long = pin!(self.long.acquire());
        let _long = tokio::select! {
            biased;
            done = &mut work => return done,
            long = &mut long => long,
        };
        drop(place);
        work.await
    }
}

/// The per-region queues of work, and their tasks. Work with an equal key `K` is deduplicated.
pub(crate) struct RegionWorkQueues<K> {
    state: Arc<Mutex<WorkQueueState<K>>>,
    tasks: Mutex<JoinSet<()>>,
}

struct WorkQueueState<K> {
    /// Each region's work in order of submission. Only the first entry can be running.
    regions: HashMap<RegionId, Vec<QueuedWork<K>>>,
    last_number: u64,
}

struct QueuedWork<K> {
    /// Unique sequence number of this work.
    number: u64,
    key: K,
    handle: WorkHandle,
}

/// A handle to wait for the result of submitted work.
#[derive(Clone, Debug)]
pub(crate) struct WorkHandle {
    submitted_at: Instant,
    done: watch::Receiver<Option<WorkResult>>,
}

impl WorkHandle {
    /// Waits for the result. Returns `None` if the work has not finished by `deadline`.
    pub(crate) async fn wait_until(&self, deadline: Instant) -> Option<WorkResult> {
        let mut done = self.done.clone();
        match tokio::time::timeout_at(deadline, done.wait_for(Option::is_some)).await {
            Ok(Ok(done)) => done.clone(),
            Ok(Err(_)) => {
                Some(Err(RegionError::new("the operation was aborted. The datanode's log has the cause")))
            }
            Err(_) => None,
        }
    }

    /// Returns the time since the work was first submitted.
    pub(crate) fn age(&self) -> Duration {
        self.submitted_at.elapsed()
    }
}

impl<K> Default for RegionWorkQueues<K> {
    fn default() -> RegionWorkQueues<K> {
        let state = WorkQueueState { regions: HashMap::new(), last_number: 0 };
        RegionWorkQueues { state: Arc::new(Mutex::new(state)), tasks: Mutex::default() }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl<K: PartialEq + Send + 'static> RegionWorkQueues<K> {
    /// Queues work for a region. If work with an equal key is queued or running, returns its handle instead.
    ///
    /// # Errors
    /// Fails if too much work is queued for this region, or too many regions have work.
    pub(crate) fn submit<F>(
        &self,
        region: RegionId,
        what: K,
        places: &WorkLimiter,
        work: impl FnOnce() -> F,
    ) -> Result<WorkHandle, RegionError>
    where
        F: Future<Output = WorkResult> + Send + 'static,
    {
        let mut state = locked(&self.state);
        let regions = state.regions.len();
        let waiting = state.regions.get(&region).map_or(&[][..], |waiting| waiting);
        if let Some(same) = waiting.iter().find(|work| work.key == what) {
            return Ok(same.handle.clone());
        }
        if waiting.len() >= MAX_WORK_PER_REGION || (waiting.is_empty() && regions >= MAX_BUSY_REGIONS) {
            return Err(RegionError::new("too many region operations are queued on this datanode"));
        }
        let previous = waiting.last().map(|work| work.handle.clone());
        state.last_number = state.last_number.saturating_add(1);
        let number = state.last_number;
        let (sender, done) = watch::channel(None);
        let asked = WorkHandle { submitted_at: Instant::now(), done };
        state.regions.entry(region).or_default().push(QueuedWork {
            number,
            key: what,
            handle: asked.clone(),
        });
        drop(state);
        // The guard removes the queue entry even if the task panics or is aborted.
        let leaving = DequeueOnDrop { state: Arc::clone(&self.state), region, number };
        let (places, work) = (places.clone(), work());
        let task = async move {
            if let Some(previous) = previous {
                // Wait for the region's previous work, whether it succeeds or fails.
                let _ = previous.done.clone().wait_for(Option::is_some).await;
            }
            let done = places.run_limited(catch_panic(work)).await;
            drop(leaving);
            sender.send_replace(Some(done));
        };
        let mut tasks = locked(&self.tasks);
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task.in_current_span());
        Ok(asked)
    }

    /// Aborts all queued and running work.
    pub(crate) fn abort(&self) {
        locked(&self.tasks).abort_all();
    }
}

/// Removes a piece of work from its region's queue when dropped.
struct DequeueOnDrop<K> {
    state: Arc<Mutex<WorkQueueState<K>>>,
    region: RegionId,
    number: u64,
}

impl<K> Drop for DequeueOnDrop<K> {
    fn drop(&mut self) {
        let mut state = locked(&self.state);
        if let Some(waiting) = state.regions.get_mut(&self.region) {
            waiting.retain(|work| work.number != self.number);
            if waiting.is_empty() {
                state.regions.remove(&self.region);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    async fn poll_result(asked: &WorkHandle) -> Option<WorkResult> {
        asked.wait_until(Instant::now() + Duration::from_millis(1)).await
    }

    /// Checks that hung work delays only its own region, is not started twice, and keeps later work for that
    /// region in order.
    #[tokio::test(start_paused = true)]
    async fn what_hangs_holds_up_its_own_region_alone() {
        let (works, places) = (RegionWorkQueues::default(), WorkLimiter::new(2, 2));
        let gate = Arc::new(Semaphore::new(0));
        let begun = Arc::new(AtomicU64::new(0));
        let hang = |region: u64, what: &'static str| {
            let (gate, begun) = (Arc::clone(&gate), Arc::clone(&begun));
            let work = || async move {
                let order = begun.fetch_add(1, Ordering::SeqCst);
                gate.acquire().await.unwrap().forget();
                Ok(order)
            };
            works.submit(RegionId(region), what, &places, work).unwrap()
        };
        let first = hang(1, "open");
        let (again, behind) = (hang(1, "open"), hang(1, "close"));
        let _others = [hang(2, "open"), hang(3, "open")];
        let quick = works.submit(RegionId(4), "open", &places, || async { Ok(42) }).unwrap();
        assert_eq!(poll_result(&quick).await, None, "there is no place yet");
        let limit = Instant::now() + 2 * SLOW_WORK_THRESHOLD;
        assert_eq!(quick.wait_until(limit).await, Some(Ok(42)), "those that hang made room");
        assert_eq!((poll_result(&first).await, poll_result(&behind).await), (None, None));
        assert!(again.age() >= SLOW_WORK_THRESHOLD);
        assert_eq!(begun.load(Ordering::SeqCst), 3);
        gate.add_permits(4);
        let limit = Instant::now() + 2 * SLOW_WORK_THRESHOLD;
        assert_eq!(first.wait_until(limit).await, again.wait_until(limit).await);
        assert_eq!(behind.wait_until(limit).await, Some(Ok(3)), "it was begun last");
        assert!(locked(&works.state).regions.is_empty());
    }

    /// Checks that a panic fails only its own piece of work, and that the region's next work still runs.
    #[tokio::test(start_paused = true)]
    async fn work_that_breaks_off_is_an_error_of_its_region() {
        let (works, places) = (RegionWorkQueues::default(), WorkLimiter::new(1, 1));
        let broken = works.submit(RegionId(1), 1, &places, || async { panic!("a mistake of an embedder") });
        let next = works.submit(RegionId(1), 2, &places, || async { Ok(7) }).unwrap();
        let limit = Instant::now() + SLOW_WORK_THRESHOLD;
        assert!(broken.unwrap().wait_until(limit).await.unwrap().is_err());
        assert_eq!(next.wait_until(limit).await, Some(Ok(7)));
    }
}
