//! Sends a request to the node that owns its key, over any protocol.

use std::cell::Cell;
use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use metasrv_client::{CallError, ClientError, MISDIRECTED_HEADER, MetaClient, Route, RouteCache, Router};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use super::error::{RETRY, UNKNOWN, has_outcome};
use super::kind::{KeyspaceKind, missing_keyspace};
use super::metrics::{Metrics, Operation};
use super::server::Server;
use super::{Error, Node, Shard};
use crate::Misdirected;

/// Interval at which a node checks whether its keyspace has been created.
const KEYSPACE_POLL: Duration = Duration::from_millis(500);

/// Interval at which a forwarded request checks that its target still owns the key. The attempt is abandoned
/// after two failed checks, because a paused process accepts connections but never responds.
const OWNER_POLL: Duration = Duration::from_millis(500);

/// Interval between those checks while no route changes.
const IDLE_OWNER_POLL: Duration = Duration::from_secs(10);

/// Longest wait for requests in progress at the end of a stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const DRAIN_POLL: Duration = Duration::from_millis(10);

tokio::task_local! {
    /// Number of commits and forwarded requests of the current request that may have taken effect.
    static POSSIBLE_WRITES: Cell<usize>;

    /// Whether the current request is being repeated as a read, after an attempt with an unknown outcome.
    pub(super) static IS_REPEATED_READ: bool;
}

/// Fails in a request that was repeated as a read. It writes after all, so its earlier attempt may have written too.
pub(super) fn refuse_repeated_write() -> Result<(), Error> {
    match IS_REPEATED_READ.try_with(|is_repeated| *is_repeated) {
        Ok(true) => Err(Error::Unknown("an earlier attempt of this request may have written".to_owned())),
        _ => Ok(()),
    }
}

/// Counts against the current request from before a write is sent, because the caller may not wait for its outcome.
pub(super) struct PossibleWrite(());

impl PossibleWrite {
    pub fn begin() -> PossibleWrite {
        let _ = POSSIBLE_WRITES.try_with(|count| count.set(count.get() + 1));
        PossibleWrite(())
    }

    pub fn had_no_effect(self) {
        let _ = POSSIBLE_WRITES.try_with(|count| count.set(count.get().saturating_sub(1)));
    }
}

/// Finds the kind of keyspace to recommend if the keyspace does not exist.
type FindKind = Box<dyn Fn() -> BoxFuture<'static, Option<KeyspaceKind>> + Send + Sync>;

/// Forwards the requests of one keyspace.
pub struct Forwarder {
    /// The client for metasrv.
    pub client: MetaClient,
    pub(super) keyspace: String,
    find_kind: FindKind,
    metrics: Arc<Metrics>,
    /// Time limit of a request, with all its attempts.
    pub limit: Duration,
    /// The routes of the cluster.
    pub routes: RouteCache,
    router: OnceCell<Router>,
    /// Counts the requests in progress: each holds a clone of this `Arc`.
    requests: Arc<()>,
    /// Whether the node is shutting down.
    pub is_stopping: AtomicBool,
}

impl Forwarder {
    /// Creates a forwarder, which fetches no route until it is used.
    pub fn new(
        client: MetaClient,
        keyspace: &str,
        limit: Duration,
        metrics: Arc<Metrics>,
        find_kind: FindKind,
    ) -> Forwarder {
        let (routes, keyspace) = (client.route_cache(client.config().cluster_id), keyspace.to_owned());
        let (router, requests, is_stopping) = Default::default();
        Forwarder { client, keyspace, find_kind, metrics, limit, routes, router, requests, is_stopping }
    }

    pub(super) fn for_shard<S: Shard>(client: MetaClient, server: Arc<Server<S>>) -> Forwarder {
        let (limit, metrics) = (server.options.forward_timeout, Arc::clone(&server.metrics));
        let find_kind = move || {
            let server = Arc::clone(&server);
            async move { if S::KIND.is_some() { S::KIND } else { server.stored_kind().await.ok().flatten() } }
                .boxed()
        };
        Forwarder::new(client, S::KEYSPACE, limit, metrics, Box::new(find_kind))
    }

    /// Counts as a request in progress until it is dropped.
    pub fn track_request(&self) -> Arc<()> {
        Arc::clone(&self.requests)
    }

    /// Creates the router as soon as the keyspace exists, because the first request may arrive while metasrv
    /// is down.
    pub async fn prefetch_routes(self: Arc<Self>) {
        while self.create_router().await.is_err() {
            sleep(KEYSPACE_POLL).await;
        }
    }

    async fn create_router(&self) -> Result<&Router, ClientError> {
        self.router
            .get_or_try_init(|| self.client.keyspace_on(&self.keyspace, &self.routes, self.limit))
            .await
    }

    async fn await_router(&self) -> Result<&Router, Error> {
        let why = match timeout(self.limit, self.create_router()).await {
            Ok(Ok(router)) => return Ok(router),
            Ok(Err(ClientError::NotFound(_))) => missing_keyspace(&self.keyspace, (self.find_kind)().await),
            Ok(Err(error)) => format!("{error}. {}", error.advice()),
            Err(_) => format!("metasrv sent no routes within {:?}; see `metactl status`", self.limit),
        };
        Err(Error::Retry(why))
    }

    /// Calls `send` with the route of the key's owner, and retries within `limit` where that is safe.
    pub async fn forward<T, F: Future<Output = Result<T, Status>>>(
        &self,
        key: &[u8],
        is_idempotent: bool,
        limit: Duration,
        send: impl FnMut(Route) -> F,
    ) -> Result<T, Status> {
        let _in_progress = self.track_request();
        // An idempotent request counts too: a handler that runs again may give it another request id.
        let (write, began) = (PossibleWrite::begin(), Instant::now());
        let reply = self.send_until_final(key, is_idempotent, limit, send).await;
        let error = reply.as_ref().err().and_then(Error::from_marked);
        self.metrics.observe(Operation::Forward, began, error.as_ref());
        if matches!(error, Some(Error::Retry(_))) {
            write.had_no_effect();
        }
        reply
    }

    async fn send_until_final<T, F: Future<Output = Result<T, Status>>>(
        &self,
        key: &[u8],
        is_idempotent: bool,
        limit: Duration,
        mut send: impl FnMut(Route) -> F,
    ) -> Result<T, Status> {
        let router = match self.router.get() {
            Some(router) => router,
            // The future is large, and would enlarge that of every request.
            None => Box::pin(self.await_router()).await?,
        };
        let was_unknown = &AtomicBool::new(false);
        let attempt = |route: Route| {
            let (node_id, reply) = (route.node_id, send(route));
            async move {
                let reply = tokio::select! {
                    biased;
                    reply = reply => classify(reply),
                    () = self.owner_changed(key, node_id) => {
                        Err(Error::Unknown(format!("datanode {node_id} lost the key before it replied")).into())
                    }
                };
                reply.inspect_err(|status| {
                    _ = was_unknown.fetch_or(has_outcome(status, UNKNOWN), Ordering::Relaxed)
                })
            }
        };
        let forwarded = match is_idempotent {
            true => router.call_idempotent(key, limit, attempt).await,
            false => router.call(key, limit, attempt).await,
        };
        let reply = forwarded.map_err(|error| match error {
            CallError::Failed(status) if has_outcome(&status, UNKNOWN) => status,
            CallError::Failed(status) => Error::Unknown(status.message().to_owned()).into(),
            not_sent => Error::Retry(not_sent.to_string()).into(),
        })?;
        reply.map_err(|status| match has_outcome(&status, RETRY) && was_unknown.load(Ordering::Relaxed) {
            true => {
                Error::Unknown(format!("an earlier attempt got no reply. Then: {}", status.message())).into()
            }
            false => status,
        })
    }

    /// Returns the id of a key's region, if its route is known.
    #[cfg(feature = "internal")]
    pub fn region_of(&self, key: &[u8]) -> Option<u64> {
        Some(self.router.get()?.locate(key)?.region_id)
    }

    /// Resolves when the key has been routed to a node other than `node_id` at two checks in a row.
    pub async fn owner_changed(&self, key: &[u8], node_id: u64) {
        let is_elsewhere = || {
            self.router
                .get()
                .and_then(|router| router.locate(key))
                .is_some_and(|route| route.node_id != node_id)
        };
        let mut was_elsewhere = false;
        loop {
            sleep(OWNER_POLL).await;
            if !is_elsewhere() {
                let next = self.routes.revision().saturating_add(1);
                // The future is large, and would enlarge that of every request.
                let _ = Box::pin(self.routes.wait_for_revision(next, IDLE_OWNER_POLL)).await;
            } else if was_elsewhere {
                return;
            }
            was_elsewhere = is_elsewhere();
        }
    }

    /// Marks the node as shutting down.
    pub fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Waits for the requests in progress, for at most [`DRAIN_TIMEOUT`].
    pub async fn drain(&self) {
        let is_idle = || Arc::strong_count(&self.requests) == 1;
        let drained = async {
            // Require idleness before and after a sleep, so that the server has time to write its last
            // replies.
            loop {
                let was_idle = is_idle();
                sleep(DRAIN_POLL).await;
                if was_idle && is_idle() {
                    return;
                }
            }
        };
        let _ = timeout(DRAIN_TIMEOUT, drained).await;
    }
}

/// Returns `Ok` for a final reply, and `Err` for a failure that the router may repeat. The service's own errors
/// are final. So is a refusal under overload, because repeating it would add to the load.
fn classify<T>(reply: Result<T, Status>) -> Result<Result<T, Status>, Status> {
    match reply {
        Err(status) if Error::from_marked(&status).is_some_and(|error| error.is_overloaded()) => {
            Ok(Err(status))
        }
        Err(status) if has_outcome(&status, RETRY) || has_outcome(&status, UNKNOWN) => Err(status),
        // Only a status that tonic created on this side has a source.
        Err(status) if status.source().is_some() => {
            let mut causes = std::iter::successors(status.source(), |&cause| cause.source());
            let error = match causes.any(|cause| cause.is::<tonic::ConnectError>()) {
                true => Error::Retry(status.message().to_owned()),
                false => Error::Unknown(status.message().to_owned()),
            };
            Err(error.into())
        }
        reply => Ok(reply),
    }
}

/// Returns the status of a refusal, with the mark that makes a forwarding node retry.
fn misdirected_status(error: Misdirected) -> Status {
    if error == Misdirected::Malformed {
        return error.into();
    }
    let mut status = Status::from(Error::Retry(error.to_string()));
    status.metadata_mut().insert(MISDIRECTED_HEADER, MetadataValue::from_static("1"));
    status
}

impl<S: Shard> Node<S> {
    /// Calls `send` with the route of the key's owner, and retries as long as the request certainly had no
    /// effect. For axum, use `http::forward` instead.
    ///
    /// Build the request with [`Route::request`], and check it on the owner with [`Node::check_request`].
    ///
    /// The owner must reply with the [`Status`] that an [`Error`] converts to. Any other status is returned
    /// unchanged, whatever its code. tonic's connection errors are recognized. On another transport, return
    /// [`Error::Retry`] if the request was not sent, and [`Error::Unknown`] if its reply is lost.
    ///
    /// # Errors
    /// The owner's error, or the status of [`Error::Retry`] or [`Error::Unknown`].
    pub async fn forward<T, F: Future<Output = Result<T, Status>>>(
        &self,
        key: impl AsRef<[u8]>,
        send: impl FnMut(Route) -> F,
    ) -> Result<T, Status> {
        refuse_repeated_write()?;
        self.forwarder.forward(key.as_ref(), false, self.forwarder.limit, send).await
    }

    /// Like [`Node::forward`], but also repeats a request whose outcome is unknown. Use it for reads, and for
    /// writes with a request id.
    ///
    /// # Errors
    /// As for [`Node::forward`].
    pub async fn forward_idempotent<T, F: Future<Output = Result<T, Status>>>(
        &self,
        key: impl AsRef<[u8]>,
        send: impl FnMut(Route) -> F,
    ) -> Result<T, Status> {
        self.forwarder.forward(key.as_ref(), true, self.forwarder.limit, send).await
    }

    /// Checks that a gRPC request followed a route of this node's installation. Call it before [`Node::handle`]. A request
    /// that names no installation passes.
    ///
    /// # Errors
    /// The status of [`Error::Retry`], or `INVALID_ARGUMENT` for a malformed header.
    pub fn check_request<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.shared.keeper.check_request(request).map_err(misdirected_status)
    }

    /// Like [`Node::check_request`], for another protocol. `named` is the text of the [route's identity](Route::identity).
    ///
    /// # Errors
    /// As for [`Node::check_request`].
    pub fn check_installation(&self, named: impl AsRef<[u8]>) -> Result<(), Status> {
        self.shared.keeper.check_installation(named).map_err(misdirected_status)
    }

    /// Runs the handler of a forwarded request. A graceful shutdown waits for the handler.
    ///
    /// If the handler has committed a write or forwarded a request, and a later call returns [`Error::Retry`],
    /// repeating the handler could repeat a write. The reply then becomes [`Error::Unknown`]. Calls in spawned
    /// tasks are not tracked.
    ///
    /// # Errors
    /// The handler's error.
    pub async fn handle<T>(&self, handler: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let _in_progress = self.forwarder.track_request();
        // The handler may run within another one.
        let write = PossibleWrite::begin();
        let tracked = async { (handler.await, POSSIBLE_WRITES.with(Cell::get) > 0) };
        let (reply, may_have_written) = POSSIBLE_WRITES.scope(Cell::new(0), tracked).await;
        if !may_have_written {
            write.had_no_effect();
        }
        match (reply, may_have_written) {
            (Err(status), true) if has_outcome(&status, RETRY) => {
                Err(Error::Unknown(format!("the request failed after a commit: {}", status.message())).into())
            }
            (reply, _) => reply,
        }
    }
}
