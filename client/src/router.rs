//! [`Router`], which sends each request to the datanode that owns its key, and [`CallError`]. The retry logic
//! is in the `retry` module.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::RegionId;
use metasrv_proto::key::{place, route_in};
use tokio::time::Instant;
use tonic::Status;

use crate::client::MetaClient;
use crate::error::ClientError;
use crate::retry::{CallTarget, MAX_WAITING_CALLS, RetryPolicy, RetryState};
use crate::route_cache::RouteCache;
use crate::route_hints::RouteHints;
use crate::route_table::{KeyspaceIdentity, Route, RouteTable};
use crate::write_tracker::WriteTracker;

/// Routes requests to the datanodes that own the keys of one keyspace. Create one with
/// [`MetaClient::keyspace`].
///
/// The router does not talk to datanodes itself. It passes a [`Route`] to your closure, which sends the
/// request. Routes are cached and kept current by a watch, so they can be briefly stale. A datanode must
/// therefore reject requests for regions or keys that it does not own, with `FAILED_PRECONDITION`.
///
/// Clones are cheap and share the cached routes.
///
/// # Retries
///
/// | response | executed? | [`call`](Router::call), [`call_many`](Router::call_many) | [`call_idempotent`](Router::call_idempotent), [`call_many_idempotent`](Router::call_many_idempotent), [`scan`](Router::scan) |
/// | --- | --- | --- | --- |
/// | `FAILED_PRECONDITION` | no | retried on the current route | retried on the current route |
/// | `UNAVAILABLE`, `UNKNOWN`, broken connection | maybe | returned | retried |
/// | any other error | maybe | returned | returned |
///
/// A datanode that rejects a key may name another of its regions as the owner. The request is then retried
/// there at once, and later requests go there too, even before the watch reports that region. Of two routes
/// for a key, the one with the higher epoch wins.
///
/// Without a newer route, a request is retried when the watch delivers one, or else after a backoff of 5 to
/// 100 ms. At most 256 requests can wait for one region. Further ones fail at once with [`CallError::Busy`].
/// Requests for other regions are not affected.
///
/// # Dropped keyspaces
///
/// A router is bound to the name of its keyspace. If the keyspace is dropped and created again, calls go to
/// the new keyspace, including calls in flight. While no keyspace has the name, calls fail with
/// [`CallError::TimedOut`] within 200 ms.
#[derive(Clone)]
pub struct Router {
    name: Arc<str>,
    /// The keyspace that had the name when the router was created.
    pub(crate) initial_keyspace: KeyspaceIdentity,
    pub(crate) routes: RouteCache,
    hints: Arc<RouteHints>,
    pub(crate) writes: WriteTracker,
}

/// The value by which a request is routed.
#[derive(Clone, Copy)]
pub(crate) enum KeyPosition<'a> {
    /// A key, which is hashed first in a hash keyspace.
    Key(&'a [u8]),
    /// A position in a specific keyspace, as computed by [`place`].
    Place(KeyspaceIdentity, &'a [u8]),
}

/// The error of a request that was routed to a datanode.
///
/// After [`CallError::Failed`], the request may have been executed. After any other variant, it certainly was
/// not.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The datanode returned an error, the connection failed, or the deadline passed during an attempt. The
    /// request may have been executed.
    #[error("{}", .0.message())]
    Failed(Status),
    /// No datanode accepted the request before the deadline, or the keyspace does not exist. The request was
    /// not executed.
    #[error("no datanode accepted the request within {:?}: {why}", crate::error::rounded(*limit))]
    TimedOut {
        /// Time for which the request was retried.
        limit: Duration,
        /// The last rejection by a datanode, or the reason why there was no route.
        why: String,
    },
    /// Too many calls are already waiting to retry for the region. The request was not executed. Back off
    /// before retrying.
    #[error(
        "{MAX_WAITING_CALLS} requests are already waiting for region {region_id}. Retry later, or run \
         `metactl why region {region_id}` to find the cause"
    )]
    Busy {
        /// Id of the region that the calls are waiting for.
        region_id: u64,
    },
}

impl From<CallError> for Status {
    /// Converts the error to a status that a frontend can return to its own client. `Failed` keeps its
    /// status, `TimedOut` becomes `ABORTED`, and `Busy` becomes `RESOURCE_EXHAUSTED`.
    fn from(error: CallError) -> Status {
        match error {
            CallError::Failed(status) => status,
            CallError::TimedOut { .. } => Status::aborted(error.to_string()),
            CallError::Busy { .. } => Status::resource_exhausted(error.to_string()),
        }
    }
}

impl RouteCache {
    /// Sends a request to the datanode that owns `region`, by passing its route to `call`. Retries rejected
    /// requests for at most `limit`, like [`Router::call`].
    ///
    /// # Errors
    /// [`CallError`]. The request may have been executed only if the error is [`CallError::Failed`].
    pub async fn ask<T, A: Future<Output = Result<T, Status>>>(
        &self,
        region: impl Into<RegionId>,
        limit: Duration,
        call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        self.call_with_retries(region.into(), RetryState::new(limit, RetryPolicy::IfNotExecuted), call).await
    }

    /// Like [`RouteCache::ask`], but also retries after `UNAVAILABLE`, `UNKNOWN` or a broken connection. Use
    /// it only for requests that are safe to execute twice.
    ///
    /// # Errors
    /// As for [`RouteCache::ask`].
    pub async fn ask_idempotent<T, A: Future<Output = Result<T, Status>>>(
        &self,
        region: impl Into<RegionId>,
        limit: Duration,
        call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        self.call_with_retries(region.into(), RetryState::new(limit, RetryPolicy::IfTransient), call).await
    }

    /// Returns whether the datanode of `route` has announced that its port expects the cluster's mutual TLS.
    /// Nodes of the shard layer announce that. A datanode that announces nothing may still expect TLS.
    pub fn has_tls(&self, route: &Route) -> bool {
        self.with_table(|table| table.has_tls(route.node_id))
    }

    async fn call_with_retries<T, A: Future<Output = Result<T, Status>>>(
        &self,
        RegionId(id): RegionId,
        mut attempts: RetryState,
        mut call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        loop {
            let route = self.get(id);
            let answer = route.clone().map(&mut call);
            if let Some(done) = attempts.attempt(CallTarget::Region(self, id), route.as_ref(), answer).await?
            {
                return Ok(done);
            }
        }
    }
}

impl MetaClient {
    /// Creates a [`Router`] for the keyspace `name`, with its own route watch. Returns once all routes are
    /// loaded.
    ///
    /// To share one watch between several keyspaces, use [`MetaClient::keyspace_on`].
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the keyspace does not exist. Otherwise the last error that occurred
    /// within `limit`.
    pub async fn keyspace(&self, name: &str, limit: Duration) -> Result<Router, ClientError> {
        let routes = self.route_cache(self.config().cluster_id);
        self.keyspace_on(name, &routes, limit).await
    }

    /// Creates a [`Router`] for the keyspace `name` that uses an existing route cache. Returns once the cache
    /// has the keyspace's routes.
    ///
    /// # Errors
    /// As for [`MetaClient::keyspace`].
    pub async fn keyspace_on(
        &self,
        name: &str,
        routes: &RouteCache,
        limit: Duration,
    ) -> Result<Router, ClientError> {
        let ends = Instant::now() + limit;
        let left = || ends.saturating_duration_since(Instant::now());
        let mut waits = self.config().back_off.start();
        let located = loop {
            let wait = waits.next_wait();
            // Any one route identifies the keyspace. Listing all routes would be a large message, and the
            // watch delivers them anyway.
            match self.keyspaces().with_deadline(left()).locate(name, vec![Vec::new()]).await {
                // The replicas may still be starting, so retry.
                Err(ClientError::NobodyReachable { .. } | ClientError::Failed(_)) if wait * 2 < left() => {
                    tokio::time::sleep(wait).await;
                }
                located => break located?,
            }
        };
        let range = located.routes.into_iter().next().and_then(|route| route.range);
        let (revision, id, hashed) = match range {
            Some(range) => (located.revision, range.keyspace_id, range.hashed),
            // The keyspace has no route because it is being created or dropped.
            None => {
                let found = self.keyspaces().with_deadline(left()).show(name).await?;
                let Some(keyspace) = found.keyspaces.into_iter().next() else {
                    return Err(ClientError::NotFound(format!("keyspace {name} does not exist")));
                };
                (found.revision, keyspace.id, keyspace.hashed)
            }
        };
        routes.wait_for_revision(revision, left()).await?;
        Ok(Router::new(name, id, hashed, routes))
    }
}

impl Router {
    pub(crate) fn new(name: &str, id: u64, hashed: bool, routes: &RouteCache) -> Router {
        let first = KeyspaceIdentity { id, hashed };
        Router {
            name: Arc::from(name),
            initial_keyspace: first,
            routes: routes.clone(),
            hints: Arc::default(),
            writes: WriteTracker::default(),
        }
    }

    /// Returns a router whose [reads](Router::read) prefer the copies in `zone`, the caller's own zone. An
    /// empty name removes the preference. Both routers share their routes.
    #[must_use]
    pub fn in_zone(&self, zone: &str) -> Router {
        Router { routes: self.routes.in_zone(zone), ..self.clone() }
    }

    /// Returns a router whose [reads](Router::read) include its own writes, even at a follower. Create one
    /// for each session that needs this. Clones share the time of the last write, whereas each call of this
    /// method starts without any.
    ///
    /// Each [`call`](Router::call) and [`call_many`](Router::call_many), and their idempotent forms, counts as
    /// a write at the moment it ends. A later read of any key uses at most 98 % of the time since then as its
    /// `max_age`. This holds across failovers, splits and merges.
    ///
    /// A call that fails or is cancelled counts too, so reads include it if it was complete by then. The
    /// datanode may still complete it later. Reads then include it only after `max_age`.
    #[must_use]
    pub fn tracking_writes(&self) -> Router {
        Router { writes: WriteTracker::enabled(), ..self.clone() }
    }

    /// Returns the name of the router's keyspace.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the cached route of the region that contains `key`. Returns `None` if no such region is known,
    /// for example because the keyspace was dropped.
    pub fn locate(&self, key: &[u8]) -> Option<Route> {
        self.find(KeyPosition::Key(key))
    }

    /// Sends a request to the datanode that owns `key`, by passing its route to `call`. If the datanode
    /// responds with `FAILED_PRECONDITION`, retries on the current route. `limit` bounds the total time of
    /// all attempts.
    ///
    /// A request that may have been executed is never retried, so this method is safe for non-idempotent
    /// writes. See the [retry rules](Router#retries).
    ///
    /// `call` is invoked once per attempt. An `async` closure works, as long as it does not mutate its
    /// captures.
    ///
    /// # Errors
    /// [`CallError`]. The request may have been executed only if the error is [`CallError::Failed`].
    pub async fn call<T, A: Future<Output = Result<T, Status>>>(
        &self,
        key: &[u8],
        limit: Duration,
        call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        self.call_with_retries(key, RetryState::new(limit, RetryPolicy::IfNotExecuted), call).await
    }

    /// Like [`Router::call`], but also retries after `UNAVAILABLE`, `UNKNOWN` or a broken connection. Use it
    /// only for requests that are safe to execute twice, such as reads.
    ///
    /// # Errors
    /// [`CallError`]. The request may have been executed only if the error is [`CallError::Failed`].
    pub async fn call_idempotent<T, A: Future<Output = Result<T, Status>>>(
        &self,
        key: &[u8],
        limit: Duration,
        call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        self.call_with_retries(key, RetryState::new(limit, RetryPolicy::IfTransient), call).await
    }

    /// Sends a request to the region of `key` until it succeeds or can no longer be retried.
    async fn call_with_retries<T, A: Future<Output = Result<T, Status>>>(
        &self,
        key: &[u8],
        mut attempts: RetryState,
        mut call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        let _write = self.writes.begin_write();
        let at = [KeyPosition::Key(key)];
        loop {
            let route = self.locate(key);
            let answer = route.clone().map(&mut call);
            if let Some(done) = attempts.attempt(CallTarget::Keys(self, &at), route.as_ref(), answer).await? {
                return Ok(done);
            }
        }
    }

    /// Returns the keyspace that currently has the router's name, or `None` if none of its regions is known.
    pub(crate) fn keyspace(&self) -> Option<KeyspaceIdentity> {
        self.routes.with_table(|table| {
            let initial = || table.has_keyspace(self.initial_keyspace.id).then_some(self.initial_keyspace);
            table.keyspace(&self.name).or_else(initial)
        })
    }

    /// Returns the route of the region that contains `position`.
    pub(crate) fn find(&self, position: KeyPosition<'_>) -> Option<Route> {
        self.routes.with_table(|table| match position {
            KeyPosition::Place(keyspace, place) => self.find_in(table, keyspace, place),
            KeyPosition::Key(key) => {
                let find =
                    |keyspace: KeyspaceIdentity| self.find_in(table, keyspace, &place(key, keyspace.hashed));
                // Try the initial keyspace first. This saves a lookup by name in nearly all cases.
                find(self.initial_keyspace).or_else(|| find(table.keyspace(&self.name)?))
            }
        })
    }

    fn find_in(&self, table: &RouteTable, keyspace: KeyspaceIdentity, place: &[u8]) -> Option<Route> {
        // Ids repeat across installations, so a recovery can give this one to another keyspace.
        let told =
            table.find(keyspace.id, place).filter(|it| it.group.is_empty() || *it.group == *self.name)?;
        Some(self.hints.newer_route(place, told, table).unwrap_or_else(|| told.clone()))
    }

    /// Returns whether `route` is still the cached route for `position`.
    pub(crate) fn is_current_route(&self, position: KeyPosition<'_>, route: Option<&Route>) -> bool {
        if let KeyPosition::Place(keyspace, _) = position
            && self.keyspace().is_some_and(|now| now != keyspace)
        {
            return false;
        }
        let epoch = |route: &Route| (route.region_id, route.epoch);
        self.find(position).as_ref().map(epoch) == route.map(epoch)
    }

    /// Records the route hint in a datanode's rejection, if there is one. Ignores a hint for another
    /// keyspace, or whose epoch is not higher than that of `asked`.
    pub(crate) fn record_hint(&self, asked: &Route, refused: &Status) {
        let Some(named) = route_in(refused).filter(|named| named.epoch > asked.epoch) else { return };
        let id = self.keyspace().map(|keyspace| keyspace.id);
        let Some(range) = named.range.filter(|range| Some(range.keyspace_id) == id) else { return };
        let mut route =
            Route { region_id: named.region_id, epoch: named.epoch, followers: Vec::new(), ..asked.clone() };
        if !named.node_addr.is_empty() {
            (route.node_id, route.node_addr) = (named.node_id, Arc::from(named.node_addr));
        }
        self.routes.with_table(|table| self.hints.insert(&range, &route, table));
        self.routes.wake_waiters();
    }
}
