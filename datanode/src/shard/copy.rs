//! [`RegionCopy`]: the read-only state of a follower or a migration's candidate, and how it tails the log.
//!
//! A copy applies an entry only if the entry begins at the copy's position. So every kind of gap has the same
//! effect: the state is discarded, and loaded again.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::served::DurableState;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::blocking::free_state;
use super::error::within;
use super::region::Region;
use super::server::load_state;
use super::{ChangeLog, Error, KeyRange, LogEntry, LogPosition, Result, Shard, Store};

/// Time for which a log stays tailed after a renewal.
const TAIL_TIME: Duration = Duration::from_secs(60);

/// Interval between renewals of a log's tailing. Two in a row may fail.
const RENEW_INTERVAL: Duration = Duration::from_secs(15);

/// Time limit of a call to the log.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Log<'a, S> = dyn ChangeLog<<<S as Shard>::Store as Store>::Tx> + 'a;

/// The writes that a state contains.
#[derive(Clone, Copy)]
enum Cursor {
    At(LogPosition),
    /// All writes up to the end of this epoch, under which this node owned the region. The last had this serial.
    EndOf(Epoch, u64),
}

struct Loaded<S> {
    state: S,
    range: KeyRange,
    cursor: Cursor,
    /// The epoch under which the state last reached the end of the log. Reads under other epochs are refused.
    confirmed: Option<Epoch>,
}

/// The result of [`RegionCopy::catch_up`].
pub(super) enum Progress {
    /// The state has every write that was committed before the call.
    Current,
    OtherEpoch(Epoch),
    /// The region's owner does not log its changes.
    NoLog,
    /// The state was discarded, because the store lacks commits that this copy has seen.
    Rewound,
    /// The copy has no state.
    Empty,
    /// The state was discarded, because the region's range has changed.
    OtherRange,
    /// The state was discarded for this reason.
    Gap(String),
}

/// A load in the background. Dropping it aborts the load.
struct Load<S> {
    task: JoinSet<Result<Option<Loaded<S>>>>,
    /// Whether `Shard::load` was called. Until then the load waits for a connection.
    has_begun: Arc<AtomicBool>,
}

pub(super) struct RegionCopy<S: Shard> {
    region: RegionId,
    loaded: RwLock<Option<Loaded<S>>>,
    load: Mutex<Option<Load<S>>>,
    renewed_at: Mutex<Option<Instant>>,
    /// The newest state that the store has shown. It outlasts the loads, so that none brings back an older one.
    newest: Mutex<DurableState>,
}

impl<S: Shard> Drop for RegionCopy<S> {
    fn drop(&mut self) {
        free_state(self.take_state());
    }
}

impl<S: Shard> RegionCopy<S> {
    pub fn empty(region: RegionId) -> RegionCopy<S> {
        let (loaded, load, renewed_at, newest) = Default::default();
        RegionCopy { region, loaded, load, renewed_at, newest }
    }

    /// Creates the copy of a former owner. `state` must have all writes of its epoch, and no write may follow.
    pub fn from_owner(owned: &Region<S>, state: S) -> RegionCopy<S> {
        let cursor = Cursor::EndOf(owned.claim.epoch, owned.serial());
        let loaded = Loaded { state, range: owned.range.clone(), cursor, confirmed: None };
        let mut copy = RegionCopy::empty(owned.claim.region);
        *copy.newest.get_mut() = owned.served();
        *copy.write() = Some(loaded);
        copy
    }

    fn read(&self) -> RwLockReadGuard<'_, Option<Loaded<S>>> {
        self.loaded.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Option<Loaded<S>>> {
        self.loaded.write()
    }

    pub fn has_state(&self) -> bool {
        self.read().is_some()
    }

    /// Returns whether the state was loaded from a snapshot, and has not reached the end of the log since.
    pub fn is_freshly_loaded(&self) -> bool {
        self.read().as_ref().is_some_and(|it| it.confirmed.is_none() && matches!(it.cursor, Cursor::At(_)))
    }

    /// Calls `view` if the state has reached the end of the log under `epoch`, and contains `key`.
    pub fn view<T>(&self, epoch: Epoch, key: &[u8], view: impl FnOnce(&S) -> T) -> Option<T> {
        let loaded = self.read();
        let loaded = loaded.as_ref().filter(|it| it.confirmed == Some(epoch) && it.range.has_key(key))?;
        Some(view(&loaded.state))
    }

    pub fn take_state(&self) -> Option<S> {
        self.write().take().map(|loaded| loaded.state)
    }

    /// Keeps the log tailed. After a failure, the next call tries again.
    pub async fn renew(&self, log: &Log<'_, S>) {
        let mut renewed_at = self.renewed_at.lock().await;
        if renewed_at.is_none_or(|at| at.elapsed() >= RENEW_INTERVAL)
            && tail::<S>(log, self.region).await.is_ok()
        {
            *renewed_at = Some(Instant::now());
        }
    }

    /// Starts to load the region under `epoch`, unless a load is running.
    pub async fn start_load(&self, store: &Arc<S::Store>, epoch: Epoch, limit: Duration) {
        self.load.lock().await.get_or_insert_with(|| {
            let (mut task, has_begun) = (JoinSet::new(), Arc::<AtomicBool>::default());
            task.spawn(load::<S>(Arc::clone(store), self.region, epoch, limit, Arc::clone(&has_begun)));
            Load { task, has_begun }
        });
    }

    /// Waits up to `limit` for a running load, and adopts its state. Returns false if the load still runs.
    pub async fn finish_load(&self, limit: Duration) -> Result<bool> {
        let mut running = self.load.lock().await;
        let Some(load) = running.as_mut() else { return Ok(true) };
        let Ok(ended) = timeout(limit, load.task.join_next()).await else { return Ok(false) };
        *running = None;
        *self.write() = ended.transpose().map_err(Error::failed)?.transpose()?.flatten();
        Ok(true)
    }

    /// Aborts a load that still waits for a connection.
    pub async fn abort_queued_load(&self) {
        self.load.lock().await.take_if(|load| !load.has_begun.load(Ordering::Relaxed));
    }

    /// Applies the log up to its end, if the store is at `epoch`. With a `range`, the state must have that one.
    ///
    /// Each page comes from one snapshot together with the epoch, so no change of another epoch's range becomes
    /// visible. The future can be dropped between pages.
    pub async fn catch_up(
        &self,
        log: &Log<'_, S>,
        epoch: Epoch,
        range: Option<&KeyRange>,
    ) -> Result<Progress> {
        // The end of the log in the first page. Later ends would be a moving target.
        let mut target = None;
        loop {
            let held = self.read().as_ref().map(|it| (it.cursor, it.range.clone()));
            let after = match held {
                Some((Cursor::At(position), _)) => Some(position.index),
                _ => None,
            };
            let seen = *self.newest.lock().await;
            let page =
                within(LOG_TIMEOUT, "reading the change log", log.read_log(self.region, after)).await?;
            if let Some(stored) = page.stored_state {
                if seen.is_missing_from(stored) {
                    return Ok(self.discard(Progress::Rewound));
                }
                let mut newest = self.newest.lock().await;
                *newest = stored.max(*newest);
            }
            if page.epoch != epoch {
                return Ok(Progress::OtherEpoch(page.epoch));
            }
            let Some(head) = page.head else { return Ok(self.discard(Progress::NoLog)) };
            let Some((cursor, held_range)) = held else { return Ok(Progress::Empty) };
            if head.range != held_range || range.is_some_and(|range| *range != held_range) {
                return Ok(self.discard(Progress::OtherRange));
            }
            let Some(end) = head.end else { return Ok(self.gap("the log is not tailed")) };
            let position = match (cursor, head.inherited) {
                (Cursor::At(position), _) => position,
                (Cursor::EndOf(owned, serial), Some((previous, position))) if owned == previous => {
                    if serial != head.inherited_serial {
                        return Ok(
                            self.gap("the store was rewound or repaired while this node owned the region")
                        );
                    }
                    position
                }
                (Cursor::EndOf(..), _) => return Ok(self.gap("the region had another owner in between")),
            };
            if after.is_some() && page.entries.is_empty() && position != end {
                return Ok(self.gap(MISSING_CHANGES));
            }
            let reached = match self.apply(position, &page.entries) {
                Ok(reached) => reached,
                Err(error) => return Ok(self.gap(&error.to_string())),
            };
            // Without entries, only an equal stamp proves that the state is at the end.
            let target = *target.get_or_insert(end.index);
            if reached == end || (!page.entries.is_empty() && reached.index >= target) {
                self.write().iter_mut().for_each(|loaded| loaded.confirmed = Some(epoch));
                return Ok(Progress::Current);
            }
        }
    }

    /// Applies entries to the state, which is at `position`. Returns the new position.
    fn apply(&self, mut position: LogPosition, entries: &[LogEntry]) -> Result<LogPosition> {
        let mut changes = Vec::with_capacity(entries.len());
        for entry in entries {
            if entry.previous != position || entry.position.index <= position.index {
                return Err(Error::failed(MISSING_CHANGES));
            }
            let undecodable = |error: Error| {
                // The cause may quote the change, and metasrv gets the reason for a gap.
                tracing::warn!(region = %self.region, %error, "a change cannot be decoded");
                Error::failed("a change cannot be decoded; the node's log has the cause")
            };
            changes.push(S::CODEC.decode(&entry.change).map_err(undecodable)?);
            position = entry.position;
        }
        let mut slot = self.write();
        // The state is out of its slot meanwhile, so that no read sees half a change after a panic.
        let mut loaded = slot.take().ok_or_else(|| Error::failed("the copy was closed"))?;
        catch_unwind(AssertUnwindSafe(|| changes.into_iter().for_each(|change| loaded.state.apply(change))))
            .map_err(|panic| Error::from_panic("Shard::apply", &*panic))?;
        *slot = Some(Loaded { cursor: Cursor::At(position), ..loaded });
        Ok(position)
    }

    fn gap(&self, why: &str) -> Progress {
        tracing::info!(region = %self.region, why, "discarding the copy of a region");
        self.discard(Progress::Gap(why.to_owned()))
    }

    fn discard(&self, progress: Progress) -> Progress {
        free_state(self.take_state());
        progress
    }
}

const MISSING_CHANGES: &str = "the log lacks changes, because they were trimmed or not logged";

async fn tail<S: Shard>(log: &Log<'_, S>, region: RegionId) -> Result<()> {
    within(LOG_TIMEOUT, "tailing the change log", log.tail(region, TAIL_TIME)).await
}

/// Loads a region from a snapshot. Returns `None` if the store has no tailed log under `epoch`.
async fn load<S: Shard>(
    store: Arc<S::Store>,
    region: RegionId,
    epoch: Epoch,
    limit: Duration,
    has_begun: Arc<AtomicBool>,
) -> Result<Option<Loaded<S>>> {
    let Some(log) = store.change_log() else { return Ok(None) };
    tail::<S>(log, region).await?;
    let read = async {
        let (tx, page) = within(limit, "beginning a snapshot", log.begin_snapshot(region)).await?;
        let head = page.head.filter(|_| page.epoch == epoch);
        let Some((end, range)) = head.and_then(|head| Some((head.end?, head.range))) else { return Ok(None) };
        has_begun.store(true, Ordering::Relaxed);
        let state =
            within(limit, "Shard::load", Box::pin(load_state(&tx, region, epoch, &range, "copy"))).await?;
        within(LOG_TIMEOUT, "checking the snapshot", store.check_snapshot(&tx)).await?;
        Ok(Some(Loaded { state, range, cursor: Cursor::At(end), confirmed: None }))
    };
    let renew = async {
        loop {
            sleep(RENEW_INTERVAL).await;
            // If the tailing expires, the copy finds a gap.
            let _ = tail::<S>(log, region).await;
        }
    };
    tokio::select! {
        biased;
        loaded = read => loaded,
        never = renew => never,
    }
}
