//! [`Router`]: a request goes to the datanode that leads the region of its key.
//!
//! What the router knows is a hint, kept current by a watch of routes. The datanode has the last word: it refuses what it does not lead.
//!
//! | the datanode's answer | [`Router::call`], [`Router::call_many`] | [`Router::call_idempotent`], [`Router::call_many_idempotent`], [`Router::scan`] |
//! | --- | --- | --- |
//! | `FAILED_PRECONDITION`: it does not lead the region, or the region does not have the key; nothing was done | sent again, where the key is by then | the same |
//! | `UNAVAILABLE`, `UNKNOWN`, a broken connection: it may have been done | returned | sent again |
//! | anything else | returned | returned |
//!
//! A datanode that refuses a key may name the region of its own that has it: then the request goes there at once, and so does every later one, also while
//! the watch does not know of that region. Of two routes of a key the one with the higher epoch counts, whoever told it. Without a better route a request
//! is sent again as soon as the watch has one, and else after pauses of 5 to 100 ms. At most 256 requests wait for one region; one more is told so at once,
//! and those for other regions do not wait for it.
//!
//! A router follows the name of its keyspace. If the keyspace is dropped and created again, calls go to the new one, also those in flight. While there is
//! none, calls fail with [`CallError::TimedOut`] after 200 ms at most.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::RegionId;
use metasrv_proto::key::{place, route_in};
use tokio::time::Instant;
use tonic::Status;

use crate::attempts::{Again, Attempts, Target, WAITING};
use crate::client::MetaClient;
use crate::error::ClientError;
use crate::hints::Hints;
use crate::route_table::{Keyspace, Route, RouteTable};
use crate::routes::RouteCache;

/// Finds the region of each key of one keyspace. Clones are cheap and share what is known.
#[derive(Clone)]
pub struct Router {
    name: Arc<str>,
    /// The keyspace that had the name when the router was created.
    pub(crate) first: Keyspace,
    pub(crate) routes: RouteCache,
    hints: Arc<Hints>,
}

/// What a request is routed by.
#[derive(Clone, Copy)]
pub(crate) enum Position<'a> {
    /// A key.
    Key(&'a [u8]),
    /// A place in one keyspace: see [`place`].
    Place(Keyspace, &'a [u8]),
}

/// Why a call did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// What the datanode said, or what became of the connection to it.
    #[error("{}", .0.message())]
    Failed(Status),
    /// The time was over before any datanode had taken it, or the keyspace does not exist. Nothing was done; the last refusal, if there was one.
    #[error("no datanode took it within {limit:?}: {why}")]
    TimedOut {
        /// How long it was tried.
        limit: Duration,
        /// Why not.
        why: String,
    },
    /// Too many calls wait for this region already. Nothing was done.
    #[error(
        "{WAITING} calls wait for region {region_id} already; back off, and see `metactl why region {region_id}`"
    )]
    Busy {
        /// The region.
        region_id: u64,
    },
}

impl From<CallError> for Status {
    /// For a frontend that passes the outcome on: the datanode's own status, or `ABORTED` or `RESOURCE_EXHAUSTED` if nothing was done.
    fn from(error: CallError) -> Status {
        match error {
            CallError::Failed(status) => status,
            CallError::TimedOut { .. } => Status::aborted(error.to_string()),
            CallError::Busy { .. } => Status::resource_exhausted(error.to_string()),
        }
    }
}

impl RouteCache {
    /// [`Router::call`] for a region that is named by its id: waits out refusals and moves, for `limit` at most.
    ///
    /// # Errors
    /// [`CallError`]. Only [`CallError::Failed`] leaves open whether something was done.
    pub async fn ask<T, A: Future<Output = Result<T, Status>>>(
        &self,
        region: impl Into<RegionId>,
        limit: Duration,
        call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        self.ask_until(region.into(), Attempts::new(limit, Again::IfNothingWasDone), call).await
    }

    /// [`Router::call_idempotent`] for a region that is named by its id.
    ///
    /// # Errors
    /// As of [`RouteCache::ask`].
    pub async fn ask_idempotent<T, A: Future<Output = Result<T, Status>>>(
        &self,
        region: impl Into<RegionId>,
        limit: Duration,
        call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        self.ask_until(region.into(), Attempts::new(limit, Again::IfPassing), call).await
    }

    async fn ask_until<T, A: Future<Output = Result<T, Status>>>(
        &self,
        RegionId(id): RegionId,
        mut attempts: Attempts,
        mut call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        loop {
            let route = self.get(id);
            let answer = route.clone().map(&mut call);
            if let Some(done) = attempts.ask(Target::Region(self, id), route.as_ref(), answer).await? {
                return Ok(done);
            }
        }
    }
}

impl MetaClient {
    /// A router of this keyspace, with a watch of its own. Ready when all routes are known.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] where there is no such keyspace; otherwise the last failure within `limit`.
    pub async fn keyspace(&self, name: &str, limit: Duration) -> Result<Router, ClientError> {
        let routes = self.route_cache(self.config().cluster_id);
        self.keyspace_on(name, &routes, limit).await
    }

    /// The same over a watch that is there already.
    ///
    /// # Errors
    /// As of [`MetaClient::keyspace`].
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
            // Any route names its keyspace. All of them would be a large message, and come by the watch anyway.
            match self.keyspaces().with_deadline(left()).locate(name, vec![Vec::new()]).await {
                // Replicas may be starting.
                Err(ClientError::NobodyReachable { .. } | ClientError::Failed(_)) if wait * 2 < left() => {
                    tokio::time::sleep(wait).await;
                }
                located => break located?,
            }
        };
        let range = located.routes.into_iter().next().and_then(|route| route.range);
        let (revision, id, hashed) = match range {
            Some(range) => (located.revision, range.keyspace_id, range.hashed),
            // It is being created, or dropped.
            None => {
                let found = self.keyspaces().with_deadline(left()).show(name).await?;
                let Some(keyspace) = found.keyspaces.into_iter().next() else {
                    return Err(ClientError::NotFound(format!("there is no keyspace {name}")));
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
        let first = Keyspace { id, hashed };
        Router { name: Arc::from(name), first, routes: routes.clone(), hints: Arc::default() }
    }

    /// The keyspace's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Who leads the region of a key, as far as is known; `None`: nobody is, or the keyspace was dropped.
    pub fn locate(&self, key: &[u8]) -> Option<Route> {
        self.find(Position::Key(key))
    }

    /// Lets `call` send a request to the datanode of a key, again where that was refused because another one leads by then.
    ///
    /// `call` returns a future each time. An `async` closure does, as long as it changes nothing that it captures.
    ///
    /// # Errors
    /// [`CallError`]. Only [`CallError::Failed`] leaves open whether something was done.
    pub async fn call<T, A: Future<Output = Result<T, Status>>>(
        &self,
        key: &[u8],
        limit: Duration,
        call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        self.ask_until(key, Attempts::new(limit, Again::IfNothingWasDone), call).await
    }

    /// The same for what may be done twice: also tried again where it is not known whether it was done.
    ///
    /// # Errors
    /// [`CallError`]. Only [`CallError::Failed`] leaves open whether something was done.
    pub async fn call_idempotent<T, A: Future<Output = Result<T, Status>>>(
        &self,
        key: &[u8],
        limit: Duration,
        call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        self.ask_until(key, Attempts::new(limit, Again::IfPassing), call).await
    }

    /// Sends a request to the region of a key until it succeeds or fails for good.
    async fn ask_until<T, A: Future<Output = Result<T, Status>>>(
        &self,
        key: &[u8],
        mut attempts: Attempts,
        mut call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        let at = [Position::Key(key)];
        loop {
            let route = self.locate(key);
            let answer = route.clone().map(&mut call);
            if let Some(done) = attempts.ask(Target::Keys(self, &at), route.as_ref(), answer).await? {
                return Ok(done);
            }
        }
    }

    /// The keyspace that has the router's name now; `None` if none of its regions is known.
    pub(crate) fn keyspace(&self) -> Option<Keyspace> {
        self.routes.look(|table| {
            if table.has_keyspace(self.first.id) { Some(self.first) } else { table.keyspace(&self.name) }
        })
    }

    /// The route of the region at this position.
    pub(crate) fn find(&self, position: Position<'_>) -> Option<Route> {
        self.routes.look(|table| match position {
            Position::Place(keyspace, place) => self.find_in(table, keyspace, place),
            Position::Key(key) => {
                let find = |keyspace: Keyspace| self.find_in(table, keyspace, &place(key, keyspace.hashed));
                // Trying the first keyspace spares nearly every lookup the hash of the name.
                find(self.first).or_else(|| find(table.keyspace(&self.name)?))
            }
        })
    }

    fn find_in(&self, table: &RouteTable, keyspace: Keyspace, place: &[u8]) -> Option<Route> {
        let told = table.find(keyspace.id, place)?;
        Some(self.hints.newer(place, told, table).unwrap_or_else(|| told.clone()))
    }

    /// Whether this is still the route of the position, as far as is known.
    pub(crate) fn is_at(&self, position: Position<'_>, route: Option<&Route>) -> bool {
        if let Position::Place(keyspace, _) = position
            && self.keyspace().is_some_and(|now| now != keyspace)
        {
            return false;
        }
        let epoch = |route: &Route| (route.region_id, route.epoch);
        self.find(position).as_ref().map(epoch) == route.map(epoch)
    }

    /// The datanode of this route refused a key. It may have said which region has it.
    pub(crate) fn hear(&self, asked: &Route, refused: &Status) {
        let Some(named) = route_in(refused).filter(|named| named.epoch > asked.epoch) else { return };
        let id = self.keyspace().map(|keyspace| keyspace.id);
        let Some(range) = named.range.filter(|range| Some(range.keyspace_id) == id) else { return };
        let mut route =
            Route { region_id: named.region_id, epoch: named.epoch, followers: Vec::new(), ..asked.clone() };
        if !named.node_addr.is_empty() {
            (route.node_id, route.node_addr) = (named.node_id, Arc::from(named.node_addr));
        }
        self.routes.look(|table| self.hints.hear(&range, &route, table));
        self.routes.wake();
    }
}
