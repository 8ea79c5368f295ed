//! What is being done with regions. Each piece of work is a task of its own, so that one that hangs holds up no other region.
//!
//! - For one region, one thing is done after another, in the order in which it was asked for.
//! - What is asked for again while it waits or goes on is not begun a second time: whoever asks hears of the same end.
//! - So many regions at a time have a place. Work that takes long gives its place to another region and goes on, as long as not too
//!   many do so: where a storage hangs, its regions must not pile up.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use metasrv_core::id::RegionId;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::region_server::RegionError;

/// Work that takes longer gives its place away.
const QUICK: Duration = Duration::from_secs(1);

/// Regions for which something waits or goes on: those of two instructions of the largest size.
const MOST_REGIONS: usize = 20_000;

/// Different things that wait for one region. metasrv asks for one after the other, and gives up what takes too long.
const MOST_FOR_ONE: usize = 16;

/// Longest part of a panic's message that a reply quotes. One reply can carry a thousand errors.
const PANIC_CHARS: usize = 512;

/// How a piece of work has ended: with a position, where there is one.
pub(crate) type Done = Result<u64, RegionError>;

/// Runs a call into the embedder, and turns a panic into an error with the panic's message.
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
    text.chars().take(PANIC_CHARS).collect()
}

/// How many regions are worked on at a time.
#[derive(Clone)]
pub(crate) struct Places {
    quick: Arc<Semaphore>,
    long: Arc<Semaphore>,
}

impl Places {
    /// So many at once, and so many more whose work takes long.
    pub(crate) fn new(quick: usize, long: usize) -> Places {
        Places { quick: Arc::new(Semaphore::new(quick)), long: Arc::new(Semaphore::new(long)) }
    }

    async fn give<T>(&self, work: impl Future<Output = T>) -> T {
        // Neither is ever closed.
        let place = self.quick.acquire().await;
        let mut work = pin!(work);
        if let Ok(done) = tokio::time::timeout(QUICK, &mut work).await {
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

/// See the module. `K` says what is done.
pub(crate) struct Works<K> {
    state: Arc<Mutex<State<K>>>,
    tasks: Mutex<JoinSet<()>>,
}

struct State<K> {
    /// In the order in which it was asked for; the first one goes on.
    regions: HashMap<RegionId, Vec<Work<K>>>,
    asked: u64,
}

struct Work<K> {
    /// Its number among all that was ever asked for.
    number: u64,
    what: K,
    asked: Asked,
}

/// Work that was asked for.
#[derive(Clone, Debug)]
pub(crate) struct Asked {
    since: Instant,
    done: watch::Receiver<Option<Done>>,
}

impl Asked {
    /// How it has ended; `None` where it has not by then.
    pub(crate) async fn until(&self, deadline: Instant) -> Option<Done> {
        let mut done = self.done.clone();
        match tokio::time::timeout_at(deadline, done.wait_for(Option::is_some)).await {
            Ok(Ok(done)) => done.clone(),
            Ok(Err(_)) => Some(Err(RegionError::new("the work broke off: the datanode's log says why"))),
            Err(_) => None,
        }
    }

    /// How long ago it was asked for first.
    pub(crate) fn age(&self) -> Duration {
        self.since.elapsed()
    }
}

impl<K> Default for Works<K> {
    fn default() -> Works<K> {
        let state = State { regions: HashMap::new(), asked: 0 };
        Works { state: Arc::new(Mutex::new(state)), tasks: Mutex::default() }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<K: PartialEq + Send + 'static> Works<K> {
    /// Has this done with the region, unless it is being done or waits already.
    ///
    /// # Errors
    /// Too much waits.
    pub(crate) fn ask<F>(
        &self,
        region: RegionId,
        what: K,
        places: &Places,
        work: impl FnOnce() -> F,
    ) -> Result<Asked, RegionError>
    where
        F: Future<Output = Done> + Send + 'static,
    {
        let mut state = locked(&self.state);
        let regions = state.regions.len();
        let waiting = state.regions.get(&region).map_or(&[][..], |waiting| waiting);
        if let Some(same) = waiting.iter().find(|work| work.what == what) {
            return Ok(same.asked.clone());
        }
        if waiting.len() >= MOST_FOR_ONE || (waiting.is_empty() && regions >= MOST_REGIONS) {
            return Err(RegionError::new("too much waits to be done with the regions of this datanode"));
        }
        let previous = waiting.last().map(|work| work.asked.clone());
        state.asked = state.asked.saturating_add(1);
        let number = state.asked;
        let (sender, done) = watch::channel(None);
        let asked = Asked { since: Instant::now(), done };
        state.regions.entry(region).or_default().push(Work { number, what, asked: asked.clone() });
        drop(state);
        // Also where its task panics or is aborted.
        let leaving = Leaving { state: Arc::clone(&self.state), region, number };
        let (places, work) = (places.clone(), work());
        let task = async move {
            if let Some(previous) = previous {
                // Whatever became of it.
                let _ = previous.done.clone().wait_for(Option::is_some).await;
            }
            let done = places.give(catch_panic(work)).await;
            drop(leaving);
            sender.send_replace(Some(done));
        };
        let mut tasks = locked(&self.tasks);
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task.in_current_span());
        Ok(asked)
    }

    /// Ends everything.
    pub(crate) fn abort(&self) {
        locked(&self.tasks).abort_all();
    }
}

/// Takes a piece of work off the list when it is dropped.
struct Leaving<K> {
    state: Arc<Mutex<State<K>>>,
    region: RegionId,
    number: u64,
}

impl<K> Drop for Leaving<K> {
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
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    async fn soon(asked: &Asked) -> Option<Done> {
        asked.until(Instant::now() + Duration::from_millis(1)).await
    }

    /// Goal: work that hangs holds up its own region alone, is begun once, and what waits behind it comes in its order. Method: two
    /// places, three regions that hang, one that does not; virtual time.
    #[tokio::test(start_paused = true)]
    async fn what_hangs_holds_up_its_own_region_alone() {
        let (works, places) = (Works::default(), Places::new(2, 2));
        let gate = Arc::new(Semaphore::new(0));
        let begun = Arc::new(AtomicU64::new(0));
        let hang = |region: u64, what: &'static str| {
            let (gate, begun) = (Arc::clone(&gate), Arc::clone(&begun));
            let work = || async move {
                let order = begun.fetch_add(1, Ordering::SeqCst);
                gate.acquire().await.unwrap().forget();
                Ok(order)
            };
            works.ask(RegionId(region), what, &places, work).unwrap()
        };
        let first = hang(1, "open");
        let (again, behind) = (hang(1, "open"), hang(1, "close"));
        let _others = [hang(2, "open"), hang(3, "open")];
        let quick = works.ask(RegionId(4), "open", &places, || async { Ok(42) }).unwrap();
        assert_eq!(soon(&quick).await, None, "there is no place yet");
        let limit = Instant::now() + 2 * QUICK;
        assert_eq!(quick.until(limit).await, Some(Ok(42)), "those that hang made room");
        assert_eq!((soon(&first).await, soon(&behind).await), (None, None));
        assert!(again.age() >= QUICK);
        assert_eq!(begun.load(Ordering::SeqCst), 3);
        gate.add_permits(4);
        let limit = Instant::now() + 2 * QUICK;
        assert_eq!(first.until(limit).await, again.until(limit).await);
        assert_eq!(behind.until(limit).await, Some(Ok(3)), "it was begun last");
        assert!(locked(&works.state).regions.is_empty());
    }

    /// Goal: what breaks off ends nothing else. Method: work that panics, and the next one for the same region.
    #[tokio::test(start_paused = true)]
    async fn work_that_breaks_off_is_an_error_of_its_region() {
        let (works, places) = (Works::default(), Places::new(1, 1));
        let broken = works.ask(RegionId(1), 1, &places, || async { panic!("a mistake of an embedder") });
        let next = works.ask(RegionId(1), 2, &places, || async { Ok(7) }).unwrap();
        let limit = Instant::now() + QUICK;
        assert!(broken.unwrap().until(limit).await.unwrap().is_err());
        assert_eq!(next.until(limit).await, Some(Ok(7)));
    }
}
