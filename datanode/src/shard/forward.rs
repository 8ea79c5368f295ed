//! Sends a request to the node that owns its key, over any protocol.

use std::cell::Cell;
use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_client::{CallError, ClientError, MetaClient, Route, RouteCache, Router};
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::error::{RETRY, UNKNOWN, has_outcome};
use super::{Error, Node, Shard};

/// Interval at which a node checks whether its keyspace has been created.
const KEYSPACE_POLL: Duration = Duration::from_millis(500);

/// Interval at which a forwarded request checks that its target still owns the key. The attempt is abandoned
/// after two failed checks, because a paused process accepts connections but never responds.
const OWNER_POLL: Duration = Duration::from_millis(500);

/// Time that a stopping node keeps serving after its regions have left, until other nodes have the new
/// routes.
const LINGER: Duration = Duration::from_millis(250);

/// Longest wait for requests in progress at the end of a stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const DRAIN_POLL: Duration = Duration::from_millis(10);

tokio::task_local! {
    /// Whether the current request has sent a commit.
    static HAS_COMMITTED: Cell<bool>;
}

pub(super) fn note_commit() {
    let _ = HAS_COMMITTED.try_with(|flag| flag.set(true));
}

pub(super) struct Forwarder {
    client: MetaClient,
    keyspace: &'static str,
    pub limit: Duration,
    routes: RouteCache,
    router: OnceCell<Router>,
    /// Counts the requests in progress: each holds a clone of this `Arc`.
    requests: Arc<()>,
    pub is_stopping: AtomicBool,
}

impl Forwarder {
    pub fn new(client: MetaClient, keyspace: &'static str, limit: Duration) -> Forwarder {
        let routes = client.route_cache(client.config().cluster_id);
        let (router, requests, is_stopping) = Default::default();
        Forwarder { client, keyspace, limit, routes, router, requests, is_stopping }
    }

    /// Creates the router as soon as the keyspace exists, because the first request may arrive while metasrv
    /// is down.
    pub async fn prefetch_routes(self: Arc<Self>) {
        while self.router().await.is_err() {
            sleep(KEYSPACE_POLL).await;
        }
    }

    async fn router(&self) -> Result<&Router, Error> {
        let name = self.keyspace;
        let create = self.router.get_or_try_init(|| self.client.keyspace_on(name, &self.routes, self.limit));
        let why = match timeout(self.limit, create).await {
            Ok(Ok(router)) => return Ok(router),
            Ok(Err(ClientError::NotFound(_))) => {
                format!("keyspace {name} does not exist; run `metactl keyspace create {name} --hash --wait`")
            }
            Ok(Err(error)) => format!("{error}. {}", error.advice()),
            Err(_) => format!("metasrv sent no routes within {:?}; see `metactl status`", self.limit),
        };
        Err(Error::Retry(why))
    }

    pub async fn forward<T, F: Future<Output = Result<T, Status>>>(
        &self,
        key: &[u8],
        is_idempotent: bool,
        mut send: impl FnMut(Route) -> F,
    ) -> Result<T, Status> {
        let _in_progress = Arc::clone(&self.requests);
        let router = self.router().await?;
        let attempt = |route: Route| {
            let (node_id, reply) = (route.node_id, send(route));
            async move {
                tokio::select! {
                    biased;
                    reply = reply => classify(reply),
                    () = owner_changed(router, key, node_id) => {
                        Err(Error::Unknown(format!("datanode {node_id} lost the key before it replied")).into())
                    }
                }
            }
        };
        let forwarded = match is_idempotent {
            true => router.call_idempotent(key, self.limit, attempt).await,
            false => router.call(key, self.limit, attempt).await,
        };
        forwarded.map_err(|error| match error {
            CallError::Failed(status) if has_outcome(&status, UNKNOWN) => status,
            CallError::Failed(status) => Error::Unknown(status.message().to_owned()).into(),
            not_sent => Error::Retry(not_sent.to_string()).into(),
        })?
    }

    pub fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub async fn drain(&self) {
        sleep(LINGER).await;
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

/// Returns `Ok` for a final reply, which includes the service's own errors, and `Err` for a failure that the
/// router may repeat.
fn classify<T>(reply: Result<T, Status>) -> Result<Result<T, Status>, Status> {
    match reply {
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

async fn owner_changed(router: &Router, key: &[u8], node_id: u64) {
    let mut failed_checks = 0;
    while failed_checks < 2 {
        sleep(OWNER_POLL).await;
        let has_moved = router.locate(key).is_some_and(|route| route.node_id != node_id);
        failed_checks = if has_moved { failed_checks + 1 } else { 0 };
    }
}

impl<S: Shard> Node<S> {
    /// Calls `send` with the route of the key's owner, and retries as long as the request certainly had no
    /// effect. For axum, use `http::forward` instead.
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
        self.forwarder.forward(key.as_ref(), false, send).await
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
        self.forwarder.forward(key.as_ref(), true, send).await
    }

    /// Runs the handler of a forwarded request. A graceful shutdown waits for the handler.
    ///
    /// If the handler has committed a write and a later call returns [`Error::Retry`], repeating the request
    /// would repeat that write. The reply then becomes [`Error::Unknown`]. Writes in spawned tasks are not
    /// tracked.
    ///
    /// # Errors
    /// The handler's error.
    pub async fn handle<T>(&self, handler: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let _in_progress = Arc::clone(&self.forwarder.requests);
        let tracked = async { (handler.await, HAS_COMMITTED.with(Cell::get)) };
        match HAS_COMMITTED.scope(Cell::new(false), tracked).await {
            (Err(status), true) if has_outcome(&status, RETRY) => {
                Err(Error::Unknown(format!("the request failed after a commit: {}", status.message())).into())
            }
            (reply, _) => reply,
        }
    }
}
