//! Keeps a local cache of a key range current, by listing the range at one revision and watching from the
//! next.
//!
//! One list and its watch form a round. A round ends on any sign of trouble, and the caller then starts
//! another.
//!
//! | restart reason | cause | etcd member for the next round |
//! | --- | --- | --- |
//! | `list` | the list failed | next |
//! | `watch` | the watch could not be opened, or ended | next |
//! | `compacted` | etcd has compacted the revision at which the watch would start | same |
//! | `silent` | the watch sent nothing for three seconds despite a progress request every second, and a linearizable read showed a later revision or failed | next |
//! | `behind` | the member responds, but has not reached the revision of a linearizable read within three seconds | next |
//! | `quiet` | the store's revision has been ahead for ten seconds, and the watch has delivered no event. Not in an overload | same |
//! | `order` | an event is out of order | next |
//! | `set_back` | the store's revision is below the cached one, because it was restored from a backup | same |
//! | `taken` | the cache is gone, because a new leader has taken the mirror's state | same |
//!
//! A progress notification only shows that the watch is alive, because old etcd releases let it overtake
//! events (etcd issue 15220). Silence alone is not a fault: etcd releases differ in whether they answer
//! progress requests on an idle store. `quiet` is expected if other applications write to the same etcd. The
//! new list then shows that nothing was missed.

use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::backoff::Backoff;
use metasrv_core::time::BootTime;

use super::{PageVisitor, Record, StoreError};

/// Interval between linearizable reads of the store's revision.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time without any message after which a watch is abandoned, unless the store is known to be idle. A
/// progress notification is requested every second.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum time that a watch gets to report a revision seen by a linearizable read, however long it was
/// silent before.
const DELIVERY_GRACE: Duration = Duration::from_secs(1);

/// Time after which the range is listed again if the store's revision advances but the watch delivers no
/// event. The leases of connected nodes change every few seconds, so this is rare in an active cluster.
const RELIST_AFTER: Duration = Duration::from_secs(10);

/// Timeout for opening a watch, including its connection.
const WATCH_OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Backoff before the range is listed again, so that repeated lists do not overload a struggling store.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// A change to one key, delivered by a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A record was written. Its mod revision is the revision of the change.
    Put(Record),
    /// A key was deleted.
    Deleted {
        /// The deleted key.
        key: String,
        /// Revision of the deletion.
        revision: i64,
    },
}

impl Event {
    /// Returns the revision of the change.
    pub fn revision(&self) -> i64 {
        match self {
            Event::Put(record) => record.mod_revision,
            Event::Deleted { revision, .. } => *revision,
        }
    }
}

/// Error for a watch event that is not newer than the cached state. Applying such events could lose a change
/// permanently.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an event of revision {event} does not follow revision {held}")]
pub struct OutOfOrder {
    /// Revision of the cached state.
    pub held: i64,
    /// Revision of the rejected event.
    pub event: i64,
}

/// The content of one watch response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchBatch {
    /// Current revision of the etcd member that responded. The watch may not have delivered all events up to
    /// it.
    pub member_revision: i64,
    /// The events of complete revisions, in order. Empty for a progress notification.
    pub events: Vec<Event>,
}

/// The reason why a watch ended.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WatchEnd {
    /// The next events are no longer available, because the store has compacted them.
    #[error("the store has compacted the next changes")]
    Compacted,
    /// The watch failed with a store error.
    #[error(transparent)]
    Broken(#[from] StoreError),
}

/// A watch on a range of keys.
#[async_trait]
pub trait Watch: Send {
    /// Waits for the next watch response. This method is cancel safe.
    async fn next(&mut self) -> Result<WatchBatch, WatchEnd>;
}

/// A key range of the store that can be listed and watched. Feeds the standby's mirror and the route table.
#[async_trait]
pub trait ReflectorSource: Send + Sync + 'static {
    /// Passes all records of the range to `visit`, and returns the one revision that they are from. The read is
    /// linearizable, and each page has its own deadline.
    async fn list(&self, visit: PageVisitor<'_>) -> Result<i64, StoreError>;

    /// Opens a watch for all changes in the range after the revision `after`.
    async fn watch(&self, after: i64) -> Result<Box<dyn Watch>, StoreError>;

    /// Returns the store's current revision. The read is linearizable and has its own deadline.
    async fn revision(&self) -> Result<i64, StoreError>;

    /// Switches to another member of the store for later watches.
    fn rotate_endpoint(&self);
}

/// A list that is being decoded into a cache. It is dropped if the list fails.
///
/// The result may depend on no earlier content, because a store that was restored from a backup can have
/// different values at the same revisions. A load also must not take as much memory again as the cache does.
pub trait Load: Send {
    /// Decodes one page.
    fn add(&mut self, records: &[Record]);

    /// Completes the cache. The list began at `as_of`, and returned `revision`.
    fn finish(self: Box<Self>, revision: i64, as_of: BootTime);
}

/// A local cache that [`list_and_watch`] keeps current.
pub trait ReflectorTarget: Send + Sync {
    /// Returns the name of the cache, for logs.
    fn name(&self) -> &'static str;

    /// Returns the current time.
    fn now(&self) -> BootTime;

    /// Starts replacing the whole cache with the result of a list.
    fn load(&self) -> Box<dyn Load + '_>;

    /// Applies watch events to the cache. Returns `Ok(false)` if the cached state is gone.
    ///
    /// # Errors
    /// [`OutOfOrder`] if the events do not follow the cached revision.
    fn apply(&self, events: &[Event]) -> Result<bool, OutOfOrder>;

    /// Returns the revision of the cached state, or `None` if there is no state.
    fn revision(&self) -> Option<i64>;

    /// Records that a read started at `asked_at` returned `revision`. Events arrive in order, so a cache that
    /// has reached this revision was current at that time.
    fn confirm(&self, revision: i64, asked_at: BootTime);

    /// Updates the cache's gauges.
    fn report(&self);

    /// Returns whether the cluster is overloaded. Its leader then writes little, and a list would add to the load.
    fn is_overloaded(&self) -> bool {
        false
    }
}

/// The reason why a list-and-watch round ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestartReason {
    /// The list failed.
    List,
    /// The watch could not be opened, or ended.
    Watch,
    /// The store has compacted the events that the watch needs.
    Compacted,
    /// The watch sent nothing for too long, while the store advanced or was unreachable.
    Silent,
    /// The etcd member responds, but lags behind the revision of a linearizable read.
    Behind,
    /// The store's revision advanced, but the watch delivered no event for ten seconds.
    Quiet,
    /// The watch delivered an event out of order.
    Order,
    /// The store's revision is below the cached one, because the store was restored from a backup.
    SetBack,
    /// A new leader has taken the cached state out of the mirror.
    Taken,
}

impl RestartReason {
    /// Returns the name of the reason in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            RestartReason::List => "list",
            RestartReason::Watch => "watch",
            RestartReason::Compacted => "compacted",
            RestartReason::Silent => "silent",
            RestartReason::Behind => "behind",
            RestartReason::Quiet => "quiet",
            RestartReason::Order => "order",
            RestartReason::SetBack => "set_back",
            RestartReason::Taken => "taken",
        }
    }

    /// Returns whether the next round should use another member of the store.
    pub fn should_rotate_endpoint(self) -> bool {
        matches!(
            self,
            RestartReason::List
                | RestartReason::Watch
                | RestartReason::Silent
                | RestartReason::Behind
                | RestartReason::Order
        )
    }
}

/// Backoff between list-and-watch rounds.
pub struct RestartBackoff(Duration);

impl RestartBackoff {
    /// Creates a backoff at its shortest delay.
    pub fn new() -> RestartBackoff {
        RestartBackoff(BACKOFF.delay(0))
    }

    /// Returns the jittered delay after a round that ran for `lasted`. A long round resets the backoff.
    pub fn next_delay(&mut self, lasted: Duration) -> Duration {
        let long = lasted >= SILENCE_TIMEOUT;
        self.0 = if long { BACKOFF.delay(0) } else { BACKOFF.after(self.0) };
        self.0.mul_f64(rand::random_range(0.5..1.0))
    }
}

impl Default for RestartBackoff {
    fn default() -> RestartBackoff {
        RestartBackoff::new()
    }
}

/// Lists `source` into the cache and applies watch events until the round must restart. Returns the reason.
/// Dropping the future cancels the watch.
pub async fn list_and_watch(keeper: &dyn ReflectorTarget, source: &dyn ReflectorSource) -> RestartReason {
    let now = keeper.now();
    WatchRound {
        target: keeper,
        source,
        last_response_at: now,
        checked_at: now,
        last_progress_at: now,
        awaited_revision: None,
        unconfirmed: None,
    }
    .run()
    .await
}

/// The state of one list and its watch.
struct WatchRound<'a> {
    target: &'a dyn ReflectorTarget,
    source: &'a dyn ReflectorSource,
    /// Time of the last watch response.
    last_response_at: BootTime,
    /// Time of the last successful linearizable read of the revision.
    checked_at: BootTime,
    /// Time of the last list or event, or of the last check that found the cache current.
    last_progress_at: BootTime,
    /// A revision that the watched member has yet to reach, and the time at which a read returned it.
    awaited_revision: Option<(i64, BootTime)>,
    /// The latest revision read from the store, and the start time of that read. The first event at or above
    /// this revision confirms the cache as current at that time.
    unconfirmed: Option<(i64, BootTime)>,
}

impl WatchRound<'_> {
    fn now(&self) -> BootTime {
        self.target.now()
    }

    async fn run(mut self) -> RestartReason {
        let mut watch = match self.begin().await {
            Ok(watch) => watch,
            Err(end) => return end,
        };
        let now = self.now();
        (self.last_response_at, self.checked_at, self.last_progress_at) = (now, now, now);
        let mut check = Box::pin(check(self.target, self.source));
        loop {
            let silence = self.silence_deadline().since(self.now());
            let end = tokio::select! {
                biased;
                heard = watch.next() => match heard {
                    Ok(heard) => self.handle_batch(&heard),
                    Err(WatchEnd::Compacted) => Some(RestartReason::Compacted),
                    Err(WatchEnd::Broken(error)) => {
                        tracing::debug!(what = self.target.name(), %error, "a watch ended");
                        Some(RestartReason::Watch)
                    }
                },
                checked = &mut check => {
                    check = Box::pin(self::check(self.target, self.source));
                    self.compare(checked)
                }
                () = tokio::time::sleep(silence) => Some(RestartReason::Silent),
            };
            if let Some(end) = end {
                return end;
            }
        }
    }

    /// Returns the time at which the watch is abandoned if it stays silent.
    fn silence_deadline(&self) -> BootTime {
        let unchecked = self.checked_at + SILENCE_TIMEOUT;
        let untold = self.awaited_revision.map_or(BootTime::MAX, |(_, since)| since + DELIVERY_GRACE);
        unchecked.min(untold).max(self.last_response_at + SILENCE_TIMEOUT)
    }

    async fn begin(&mut self) -> Result<Box<dyn Watch>, RestartReason> {
        let (asked_at, what) = (self.now(), self.target.name());
        let mut load = self.target.load();
        let revision = self.source.list(&mut |records| load.add(&records)).await.map_err(|error| {
            tracing::debug!(what, %error, "failed to list the store");
            RestartReason::List
        })?;
        load.finish(revision, asked_at);
        let opened = tokio::time::timeout(WATCH_OPEN_TIMEOUT, self.source.watch(revision)).await;
        opened.map_err(|_| RestartReason::Watch)?.map_err(|error| {
            tracing::debug!(what, %error, "failed to open a watch");
            RestartReason::Watch
        })
    }

    fn handle_batch(&mut self, heard: &WatchBatch) -> Option<RestartReason> {
        let now = self.now();
        self.last_response_at = now;
        self.awaited_revision = self.awaited_revision.filter(|(owed, _)| *owed > heard.member_revision);
        if heard.events.is_empty() {
            return self.check_lag(now);
        }
        self.last_progress_at = now;
        match self.target.apply(&heard.events) {
            Ok(true) => {
                if let Some((revision, asked_at)) = self.unconfirmed {
                    self.target.confirm(revision, asked_at);
                }
                None
            }
            Ok(false) => Some(RestartReason::Taken),
            Err(error) => {
                tracing::warn!(what = self.target.name(), %error, "a watch delivered events out of order; reloading from the store");
                Some(RestartReason::Order)
            }
        }
    }

    /// Compares the cached revision with the result of a linearizable read. Returns a reason if the round
    /// must end.
    fn compare(&mut self, checked: Option<RevisionCheck>) -> Option<RestartReason> {
        self.target.report();
        let Some(held) = self.target.revision() else { return Some(RestartReason::Taken) };
        // A failed read alone does not end the round. The watch's silence timeout covers that case.
        let checked = checked?;
        self.checked_at = self.now();
        if checked.revision < checked.held_before {
            tracing::warn!(
                what = self.target.name(),
                revision = checked.revision,
                held = checked.held_before,
                "the store's revision went backwards, as after a restore from a backup; reloading from \
                 the store"
            );
            return Some(RestartReason::SetBack);
        }
        let now = self.now();
        self.unconfirmed = Some((checked.revision, checked.asked_at));
        self.target.confirm(checked.revision, checked.asked_at);
        if checked.revision <= held {
            // The cache is current, so the watch has missed nothing.
            self.last_progress_at = now;
            return None;
        }
        self.awaited_revision = self.awaited_revision.or(Some((checked.revision, now)));
        if now.since(self.last_progress_at) >= RELIST_AFTER && !self.target.is_overloaded() {
            return Some(RestartReason::Quiet);
        }
        self.check_lag(now)
    }

    fn check_lag(&self, now: BootTime) -> Option<RestartReason> {
        let (_, since) = self.awaited_revision?;
        (now.since(since) >= SILENCE_TIMEOUT).then_some(RestartReason::Behind)
    }
}

/// The result of a linearizable read of the store's revision.
struct RevisionCheck {
    revision: i64,
    held_before: i64,
    asked_at: BootTime,
}

/// Sleeps for one check interval, then reads the store's revision. Returns `None` if the read fails or the
/// cached state is gone.
async fn check(keeper: &dyn ReflectorTarget, source: &dyn ReflectorSource) -> Option<RevisionCheck> {
    tokio::time::sleep(CHECK_INTERVAL).await;
    let (asked_at, held_before) = (keeper.now(), keeper.revision()?);
    let revision = source.revision().await.ok()?;
    Some(RevisionCheck { revision, held_before, asked_at })
}

#[cfg(test)]
pub(crate) mod testing {
    use super::ReflectorSource;
    use crate::store::Page;

    /// Returns the whole range of a source.
    pub async fn list_whole(source: &dyn ReflectorSource) -> Page {
        let mut records = Vec::new();
        let revision = source.list(&mut |page| records.extend(page)).await.unwrap();
        Page { records, revision }
    }
}
