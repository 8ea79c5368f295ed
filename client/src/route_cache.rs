//! [`RouteCache`], a local copy of the routes of all regions that a background task keeps current.

use std::sync::Arc;
use std::time::Duration;

use metasrv_proto::admin::WatchRoutesResponse;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use tokio::sync::{broadcast, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::client::MetaClient;
use crate::copies::CopyHealth;
use crate::error::ClientError;
use crate::retry::WaitingCalls;
use crate::route_table::{Route, RouteChange, RouteTable, RouteUpdateError};
use crate::route_watcher::RouteCacheWatcher;

/// Number of changes buffered for a subscriber of [`RouteCache::watch`]. A subscriber that falls further
/// behind receives [`RouteChange::Replaced`].
const CHANGE_QUEUE_CAPACITY: usize = 4_096;

/// A local cache of which datanode owns each region. Create one with [`MetaClient::route_cache`].
///
/// A background task watches the routes on one replica, which need not be the leader. If the stream ends or
/// goes silent, the task resumes on another replica at the revision it has reached. A leader change therefore
/// affects the cache only if it was watching that replica.
///
/// A cached route can be stale. A datanode rejects requests for regions that it does not lead, and
/// [`RouteCache::ask`] then retries them.
///
/// Clones are cheap and share the cache. The watch stops when the last clone is dropped.
#[derive(Clone)]
pub struct RouteCache {
    shared: Arc<SharedRoutes>,
    pub(crate) waiting: WaitingCalls,
    /// The caller's zone, in which reads prefer a copy.
    zone: Option<Arc<str>>,
    _task: Arc<WatcherHandle>,
}

/// Counters of a [`RouteCache`], for metrics and diagnostics.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RouteCacheCounts {
    /// Number of watch streams that delivered at least one message.
    pub streams: u64,
    /// Number of full snapshots that were loaded.
    pub snapshots: u64,
    /// Number of messages that were rejected, mostly because they would have lowered a revision or an epoch.
    pub refused: u64,
    /// Number of times that metasrv's store was found to be rolled back, as after a restore from a backup.
    pub set_backs: u64,
}

/// A subscription to the changes of a route cache, created by [`RouteCache::watch`].
pub struct RouteChanges(broadcast::Receiver<RouteChange>);

impl RouteChanges {
    /// Waits for the next change. Returns [`RouteChange::Replaced`] if the subscriber fell behind and missed
    /// changes, and `None` once the cache has been dropped.
    pub async fn next(&mut self) -> Option<RouteChange> {
        match self.0.recv().await {
            Ok(change) => Some(change),
            Err(broadcast::error::RecvError::Lagged(_)) => Some(RouteChange::Replaced),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    }
}

struct WatcherHandle(AbortHandle);

impl Drop for WatcherHandle {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// State shared between a route cache and its background watcher.
pub(crate) struct SharedRoutes {
    pub(crate) state: RwLock<RouteCacheState>,
    /// Broadcasts route changes. Senders hold the lock on `state`, which keeps the changes in order.
    pub(crate) changes: broadcast::Sender<RouteChange>,
    /// Wakes waiters after `state` has changed.
    pub(crate) updated: watch::Sender<()>,
    copy_health: Mutex<CopyHealth>,
}

impl SharedRoutes {
    fn new() -> Arc<SharedRoutes> {
        Arc::new(SharedRoutes {
            state: RwLock::default(),
            changes: broadcast::channel(CHANGE_QUEUE_CAPACITY).0,
            updated: watch::channel(()).0,
            copy_health: Mutex::default(),
        })
    }

    /// Applies a watch message. Readers see all of its changes atomically.
    pub(crate) fn apply(&self, message: WatchRoutesResponse) -> Result<(), RouteUpdateError> {
        let (complete, age) = (message.complete, Duration::from_millis(message.age_ms));
        let mut taken = Ok(());
        self.update(|known| match known.table.apply(message) {
            Ok(changes) => {
                for change in changes {
                    // Sending fails only if there are no subscribers.
                    let _ = self.changes.send(change);
                }
                if complete {
                    known.current_at = known.current_at.max(Instant::now().checked_sub(age));
                }
            }
            Err(refusal) => {
                known.refused = known.refused.saturating_add(1);
                taken = Err(refusal);
            }
        });
        taken
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut RouteCacheState)) {
        change(&mut self.state.write());
        self.updated.send_replace(());
    }
}

/// The cached routes, and the status of the watch that maintains them.
#[derive(Default)]
pub(crate) struct RouteCacheState {
    pub(crate) table: RouteTable,
    /// When the routes were last known to be current.
    pub(crate) current_at: Option<Instant>,
    /// A time at which the store still had the history of these routes.
    pub(crate) confirmed_at: Option<Instant>,
    /// The error that keeps the client from choosing a cluster, if waiting does not cure it.
    pub(crate) refusal: Option<ClientError>,
    /// The last stream came from a replica that was cut off from the store.
    pub(crate) got_stale: bool,
    /// Address of the replica that is being watched.
    pub(crate) replica: Option<String>,
    pub(crate) streams: u64,
    pub(crate) refused: u64,
    /// The reason why the last stream ended or could not be opened.
    pub(crate) last_stream_end: String,
}

impl MetaClient {
    /// Creates a route cache for the cluster `cluster_id`, and starts watching in the background. The cache
    /// is empty at first: see [`RouteCache::ready`].
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    pub fn route_cache(&self, cluster_id: u64) -> RouteCache {
        let shared = SharedRoutes::new();
        let follower = RouteCacheWatcher::new(self.clone(), cluster_id, Arc::clone(&shared));
        let task = tokio::spawn(follower.run()).abort_handle();
        RouteCache {
            shared,
            waiting: WaitingCalls::default(),
            zone: None,
            _task: Arc::new(WatcherHandle(task)),
        }
    }
}

impl RouteCache {
    /// Creates a cache without a watcher. The test applies messages through the returned state.
    #[cfg(test)]
    pub(crate) fn for_test() -> (RouteCache, Arc<SharedRoutes>) {
        let shared = SharedRoutes::new();
        let task = Arc::new(WatcherHandle(tokio::spawn(async {}).abort_handle()));
        (
            RouteCache {
                shared: Arc::clone(&shared),
                waiting: WaitingCalls::default(),
                zone: None,
                _task: task,
            },
            shared,
        )
    }

    /// Returns the cached route of a region, or `None` if the region does not exist or is not known yet.
    pub fn get(&self, region_id: u64) -> Option<Route> {
        self.read_state().table.get(region_id).cloned()
    }

    /// Returns a handle to this cache whose [reads](RouteCache::read) prefer the copies in `zone`, the
    /// caller's own zone. An empty name removes the preference. A router that is created on the handle has the
    /// same zone.
    #[must_use]
    pub fn in_zone(&self, zone: &str) -> RouteCache {
        RouteCache { zone: Some(Arc::from(zone)), ..self.clone() }
    }

    /// Returns the caller's zone, or an empty string if none is set.
    pub(crate) fn zone(&self) -> &str {
        self.zone.as_deref().unwrap_or_default()
    }

    /// Locks the record of how copies have responded to reads.
    pub(crate) fn copy_health(&self) -> MutexGuard<'_, CopyHealth> {
        self.shared.copy_health.lock()
    }

    /// Runs a closure on the route table while holding the read lock.
    pub(crate) fn with_table<T>(&self, look: impl FnOnce(&RouteTable) -> T) -> T {
        look(&self.read_state().table)
    }

    /// Wakes all waiters, so that they check their conditions again.
    pub(crate) fn wake_waiters(&self) {
        self.shared.updated.send_replace(());
    }

    /// Returns all cached routes, ordered by region id.
    pub fn all(&self) -> Vec<Route> {
        let mut routes: Vec<Route> = self.read_state().table.routes().cloned().collect();
        routes.sort_unstable_by_key(|route| route.region_id);
        routes
    }

    /// Returns the number of cached routes.
    pub fn len(&self) -> usize {
        self.read_state().table.len()
    }

    /// Returns whether the cache has no routes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the store revision up to which the cache has all changes, or 0 before the first snapshot.
    pub fn revision(&self) -> u64 {
        self.read_state().table.revision()
    }

    /// Returns the time since the routes were last known to be current, or `None` before the first snapshot.
    ///
    /// The age is normally at most about a second. If a replica served routes while it was cut off from etcd,
    /// their age is included.
    pub fn age(&self) -> Option<Duration> {
        self.read_state().current_at.map(|at| at.elapsed())
    }

    /// Returns the address of the replica that is being watched, or `None` while there is no stream.
    pub fn replica(&self) -> Option<String> {
        self.read_state().replica.clone()
    }

    /// Returns the cache's counters of streams, snapshots, rejected messages and rollbacks.
    pub fn counts(&self) -> RouteCacheCounts {
        let known = self.read_state();
        RouteCacheCounts {
            streams: known.streams,
            snapshots: known.table.snapshots(),
            refused: known.refused,
            set_backs: known.table.set_backs(),
        }
    }

    /// Subscribes to all route changes from now on.
    pub fn watch(&self) -> RouteChanges {
        RouteChanges(self.shared.changes.subscribe())
    }

    /// Waits until the cache has loaded its first snapshot.
    ///
    /// # Errors
    /// [`ClientError::TimedOut`] after `limit`, or [`ClientError::SeveralClusters`].
    pub async fn ready(&self, limit: Duration) -> Result<(), ClientError> {
        self.wait_for_table(limit, |table| (table.revision() > 0).then_some(())).await
    }

    /// Waits until the cache has all changes up to the store revision `revision`.
    ///
    /// # Errors
    /// [`ClientError::TimedOut`] after `limit`.
    pub async fn wait_for_revision(&self, revision: u64, limit: Duration) -> Result<(), ClientError> {
        self.wait_for_table(limit, |table| (table.revision() >= revision).then_some(())).await
    }

    /// Waits until a region's route satisfies `wanted`, and returns that route. The route is `None` if the
    /// region is not in the cache.
    ///
    /// To retry a rejected request, use [`RouteCache::ask`] instead. A region's new datanode rejects requests
    /// for a moment even after the route has changed.
    ///
    /// # Errors
    /// [`ClientError::TimedOut`] after `limit`.
    pub async fn wait_for(
        &self,
        region_id: u64,
        limit: Duration,
        wanted: impl Fn(Option<&Route>) -> bool,
    ) -> Result<Option<Route>, ClientError> {
        self.wait_for_table(limit, |table| {
            let route = table.get(region_id);
            wanted(route).then(|| route.cloned())
        })
        .await
    }

    /// Waits until a condition holds, for at most `limit`. The condition is checked after each update of the
    /// cache.
    pub(crate) async fn wait_until(&self, limit: Duration, is_so: impl Fn() -> bool) {
        let mut moved = self.shared.updated.subscribe();
        let looking = async { while !is_so() && moved.changed().await.is_ok() {} };
        // A timeout is not an error, because the caller checks the condition again.
        let _ = tokio::time::timeout(limit, looking).await;
    }

    async fn wait_for_table<T>(
        &self,
        limit: Duration,
        look: impl Fn(&RouteTable) -> Option<T>,
    ) -> Result<T, ClientError> {
        let mut moved = self.shared.updated.subscribe();
        let looking = async {
            loop {
                moved.borrow_and_update();
                if let Some(found) = look(&self.read_state().table) {
                    return Ok(found);
                }
                let refusal = self.read_state().refusal.clone();
                refusal.map_or(Ok(()), Err)?;
                if moved.changed().await.is_err() {
                    // Unreachable, because `self` keeps the sender alive.
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::time::timeout(limit, looking).await.map_err(|_| ClientError::TimedOut {
            what: "watch routes",
            after: limit,
            why: self.describe_state(),
        })?
    }

    /// Describes the cache's revision and watch status, for error messages.
    pub(crate) fn describe_state(&self) -> String {
        let known = self.read_state();
        let revision = known.table.revision();
        match &known.replica {
            Some(replica) => format!("the routes are at revision {revision}, from {replica}"),
            None if known.last_stream_end.is_empty() => "no replica has sent routes yet".to_owned(),
            None => format!(
                "the routes are at revision {revision}; the last watch failed: {}",
                known.last_stream_end
            ),
        }
    }

    fn read_state(&self) -> RwLockReadGuard<'_, RouteCacheState> {
        self.shared.state.read()
    }
}
