//! Sends etcd requests with deadlines and failover, over one connection per endpoint.
//!
//! A connection can die silently, for example when a firewall drops its state, or a host behind a shared
//! address disappears. A connection is therefore discarded as soon as a call on it times out, and the next
//! call opens a new one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use etcd_client::{Client, Error};
use metasrv_base::clock::SystemClock;
use metasrv_base::conditions::Kind;
use metasrv_base::lag::place_on;
use metasrv_base::metrics::Metrics;
use metasrv_core::time::Clock as _;
use metasrv_tls::Dialer;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tonic::transport::Endpoint;

use super::cluster::Cluster;
use super::error::classify;
use super::link::Link;
use super::login::{self, Login};
use crate::store::StoreError;

/// Timeout for establishing a connection to an etcd endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between HTTP/2 pings. etcd closes connections that ping more often than every five seconds, or
/// while no request is active.
const PING_INTERVAL: Duration = Duration::from_secs(6);
/// Time without a ping response after which a connection counts as dead.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Deadline of a read or a write, over all endpoints that are tried.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which a read without a response is retried on the next endpoint.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(700);
/// Pause between two attempts, so that endpoints that refuse at once are not called in a tight loop.
const RETRY_DELAY: Duration = Duration::from_millis(25);
/// Maximum size of a response. A page of a list can exceed gRPC's default limit of 4 MiB.
const DECODE_LIMIT: usize = 64 << 20;

/// Connections to the members of one etcd cluster.
pub struct EtcdConnection {
    endpoints: Vec<Endpoint>,
    members: Members,
    links: Vec<Mutex<Option<Arc<Link>>>>,
    /// Index of the endpoint for the next call. Changes only when that endpoint fails.
    current: AtomicUsize,
    /// Operations for which a `store_refuses` condition was raised, because etcd denied them.
    refused: Mutex<BTreeSet<&'static str>>,
    /// The runtime of all links. A gRPC handler that opens one must not place it behind the heartbeats.
    runtime: Option<Handle>,
}

impl EtcdConnection {
    /// Creates the connections lazily, so an unreachable endpoint is detected only on first use.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] if an endpoint is not a URL, or there are no endpoints.
    pub fn new(members: &Members) -> Result<EtcdConnection, StoreError> {
        let endpoints = members.parse_endpoints()?;
        let links = endpoints.iter().map(|_| Mutex::default()).collect();
        // Start at a random endpoint, so that the replicas do not all depend on the same etcd member.
        let current = AtomicUsize::new(rand::random_range(0..endpoints.len()));
        let (refused, runtime) = (Mutex::default(), Handle::try_current().ok());
        Ok(EtcdConnection { endpoints, members: members.clone(), links, current, refused, runtime })
    }

    fn cached_link(&self, index: usize) -> MutexGuard<'_, Option<Arc<Link>>> {
        self.links[index].lock()
    }

    /// Discards the connection to an endpoint, so that the next call opens a new one. Calls in flight
    /// continue.
    fn discard_link(&self, index: usize) {
        *self.cached_link(index) = None;
    }

    /// Makes later calls avoid the connection to an endpoint that has not responded in time.
    pub(super) fn abandon_endpoint(&self, index: usize) {
        self.discard_link(index);
        self.rotate(index);
    }

    async fn connect(&self, operation: &'static str, index: usize) -> Result<Arc<Link>, StoreError> {
        let runtime = self.runtime.clone().unwrap_or_else(Handle::current);
        let link =
            place_on(&runtime, Box::pin(Link::new(&self.members, index, &self.endpoints[index]))).await;
        link.map(Arc::new).map_err(|error| classify(operation, &error))
    }

    /// Returns the index of the endpoint for the next call. Skips endpoints of other etcd clusters.
    pub(super) fn endpoint(&self) -> usize {
        for _ in 0..self.endpoints.len() {
            let index = self.current.load(Ordering::Relaxed);
            if !self.members.cluster.is_foreign(index) {
                return index;
            }
            self.rotate(index);
        }
        self.current.load(Ordering::Relaxed)
    }

    /// Makes one call to one endpoint, on a verified connection.
    ///
    /// Callers box this future. It holds several copies of the large etcd client, and unoptimized builds would overflow their stacks.
    async fn attempt<T, F>(
        &self,
        operation: &'static str,
        index: usize,
        call: impl Fn(Client) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.cached_link(index).take_if(|link| link.is_outdated());
        let kept = self.cached_link(index).clone();
        if let Some(link) = kept {
            match self.attempt_on(operation, index, &link, &call).await {
                // The cached connection was closed and nothing was sent, so retry on a new one.
                Err(error) if error.is_unavailable() => {}
                result => return result,
            }
        }
        let link = self.connect(operation, index).await?;
        let link = Arc::clone(self.cached_link(index).get_or_insert(link));
        self.attempt_on(operation, index, &link, &call).await
    }

    async fn attempt_on<T, F>(
        &self,
        operation: &'static str,
        index: usize,
        link: &Arc<Link>,
        call: impl Fn(Client) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let result = match link.verified(&self.members, operation).await {
            Ok(client) => Box::pin(self.call_with_auth(index, client, call))
                .await
                .map_err(|error| classify(operation, &error)),
            Err(error) => Err(error),
        };
        if result.as_ref().is_err_and(StoreError::is_unavailable) {
            self.cached_link(index).take_if(|kept| Arc::ptr_eq(kept, link));
        }
        result
    }

    /// Runs `call` on `client`, authenticating first if etcd requires it.
    pub(super) async fn call_with_auth<T, F>(
        &self,
        endpoint: usize,
        client: Client,
        call: impl Fn(Client) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        login::call_with_auth(self.members.login.as_ref(), endpoint, client, call).await
    }

    /// Returns whether etcd credentials are configured.
    pub(super) fn has_credentials(&self) -> bool {
        self.members.login.is_some()
    }

    /// Returns each member's endpoint and status, which includes its version and database size. Omits members
    /// that do not respond.
    pub(super) async fn statuses(&self) -> Vec<(String, etcd_client::StatusResponse)> {
        let mut statuses = Vec::new();
        if self.members.cluster_id().await.is_err() {
            return statuses;
        }
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            if self.members.cluster.is_foreign(index) {
                continue;
            }
            let status = |client: Client| async move { client.maintenance_client().status().await };
            match tokio::time::timeout(CALL_TIMEOUT, Box::pin(self.attempt("status", index, status))).await {
                Ok(Ok(status)) => statuses.push((endpoint.uri().to_string(), status)),
                Ok(Err(error)) => tracing::debug!(%error, "failed to read the status of an etcd member"),
                Err(_) => self.discard_link(index),
            }
        }
        statuses
    }

    /// Sends a request once, to the member at `endpoint` as [`EtcdConnection::statuses`] returns it.
    pub(super) async fn call_member<T, F>(
        &self,
        operation: &'static str,
        endpoint: &str,
        deadline: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let index = self.endpoints.iter().position(|known| known.uri() == endpoint);
        let index = index
            .ok_or_else(|| StoreError::Invalid { why: format!("{endpoint} is not an etcd endpoint") })?;
        let result = tokio::time::timeout(deadline, Box::pin(self.attempt(operation, index, call))).await;
        let why = || format!("{endpoint}: no response within {deadline:?}");
        result.unwrap_or_else(|_| Err(StoreError::Unknown { operation, why: why() }))
    }

    /// Opens a separate connection to the current endpoint, for a call that may block indefinitely. Returns
    /// the endpoint's index and the client.
    ///
    /// # Errors
    /// Fails if the endpoint could not be verified. The next call then uses another endpoint.
    pub async fn dedicated_client(&self, operation: &'static str) -> Result<(usize, Client), StoreError> {
        self.members.cluster_id().await?;
        let index = self.endpoint();
        let link = self.connect(operation, index).await?;
        let verified =
            tokio::time::timeout(CALL_TIMEOUT, Box::pin(link.verified(&self.members, operation))).await;
        let why = || login::timeout_reason(self.members.login.as_ref(), CALL_TIMEOUT);
        let verified = verified.unwrap_or_else(|_| Err(StoreError::TimedOut { operation, why: why() }));
        Ok((index, verified.inspect_err(|_| self.rotate(index))?))
    }

    /// Switches from the endpoint `from` to the next one, unless another caller has already switched.
    pub fn rotate(&self, from: usize) {
        let next = from.wrapping_add(1).checked_rem(self.endpoints.len()).unwrap_or(0);
        let moved = self.current.compare_exchange(from, next, Ordering::Relaxed, Ordering::Relaxed);
        if moved.is_ok() && next != from {
            tracing::debug!(from = %self.endpoints[from].uri(), to = %self.endpoints[next].uri(), "switching to the next etcd endpoint");
        }
    }

    /// Awaits `request`, and records its outcome and its duration over all attempts in the metrics.
    async fn with_metrics<T>(
        &self,
        operation: &'static str,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let started = SystemClock.now();
        let result = request.await;
        if let Some(metrics) = &self.members.metrics {
            let label = operation.replace(' ', "_");
            let outcome = match &result {
                Ok(_) => "ok",
                Err(error) if error.is_unavailable() => "unavailable",
                Err(StoreError::Unknown { .. }) => "unknown",
                Err(_) => "refused",
            };
            metrics.etcd_requests.with_label_values(&[label.as_str(), outcome]).inc();
            let took = SystemClock.now().since(started).as_secs_f64();
            metrics.etcd_request_duration.with_label_values(&[label.as_str()]).observe(took);
            self.report_refusal(metrics, operation, result.as_ref().err());
        }
        result
    }

    /// Raises a condition when etcd denies an operation, and clears it when the operation succeeds.
    fn report_refusal(&self, metrics: &Metrics, operation: &'static str, error: Option<&StoreError>) {
        let mut refused = self.refused.lock();
        match error {
            Some(StoreError::Refused { why, .. }) => {
                refused.insert(operation);
                metrics.found.raise(Kind::StoreRefuses, operation, why, SystemClock.now());
            }
            None if refused.remove(operation) => metrics.found.clear(Kind::StoreRefuses, operation),
            _ => {}
        }
    }

    /// Sends an idempotent request, retrying on one endpoint after another until the deadline.
    ///
    /// # Errors
    /// Returns the last attempt's error. Never returns [`StoreError::Unknown`], because the request is safe
    /// to repeat.
    pub async fn call_with_retry<T, F>(
        &self,
        operation: &'static str,
        deadline: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let limited = async {
            let mut last = StoreError::Unavailable { operation, why: "no response in time".to_owned() };
            let attempts = async {
                loop {
                    if let Err(error) = self.members.cluster_id().await {
                        last = match error {
                            StoreError::Unavailable { why, .. } => StoreError::Unavailable { operation, why },
                            StoreError::TimedOut { why, .. } => StoreError::TimedOut { operation, why },
                            certain => return Err(certain),
                        };
                        tokio::time::sleep(RETRY_DELAY).await;
                        continue;
                    }
                    let index = self.endpoint();
                    let attempt = Box::pin(self.attempt(operation, index, &call));
                    let error = match tokio::time::timeout(ATTEMPT_TIMEOUT, attempt).await {
                        Ok(Ok(value)) => return Ok(value),
                        Ok(Err(error)) => error,
                        Err(_) => {
                            self.discard_link(index);
                            let why = login::timeout_reason(self.members.login.as_ref(), ATTEMPT_TIMEOUT);
                            StoreError::TimedOut { operation, why }
                        }
                    };
                    let uri = self.endpoints[index].uri();
                    last = match error {
                        StoreError::Unknown { why, .. } | StoreError::Unavailable { why, .. } => {
                            StoreError::Unavailable { operation, why: format!("{uri}: {why}") }
                        }
                        StoreError::TimedOut { why, .. } => {
                            StoreError::TimedOut { operation, why: format!("{uri}: {why}") }
                        }
                        certain => return Err(certain),
                    };
                    self.rotate(index);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            };
            match tokio::time::timeout(deadline, attempts).await {
                Ok(result) => result,
                Err(_) => Err(last),
            }
        };
        self.with_metrics(operation, Box::pin(limited)).await
    }

    /// Sends a non-idempotent request at most once. Tries the next endpoint only if the previous one was
    /// certainly not reached.
    ///
    /// # Errors
    /// [`StoreError::Unknown`] if the request may have been applied.
    pub async fn call_once<T, F>(
        &self,
        operation: &'static str,
        deadline: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let attempts = async {
            let mut last = StoreError::Unavailable { operation, why: "no endpoint".to_owned() };
            for _ in 0..self.endpoints.len() {
                let index = self.endpoint();
                let error = match Box::pin(self.attempt(operation, index, &call)).await {
                    Ok(value) => return Ok(value),
                    Err(error) => error,
                };
                if error.is_unanswered() {
                    self.rotate(index);
                }
                last = error;
                if !last.is_unavailable() {
                    break;
                }
            }
            Err(last)
        };
        let limited = async {
            self.members.cluster_id().await?;
            let asked = self.endpoint();
            match tokio::time::timeout(deadline, attempts).await {
                Ok(result) => result,
                Err(_) => {
                    self.abandon_endpoint(asked);
                    Err(StoreError::Unknown {
                        operation,
                        why: login::timeout_reason(self.members.login.as_ref(), deadline),
                    })
                }
            }
        };
        self.with_metrics(operation, Box::pin(limited)).await
    }
}

/// Returns the key-value client of a connection, configured to accept large responses.
pub fn kv(client: &Client) -> etcd_client::KvClient {
    client.kv_client().max_decoding_message_size(DECODE_LIMIT)
}

/// The endpoints of an etcd cluster, and the settings for connecting to them.
#[derive(Clone, Default)]
pub struct Members {
    /// URLs of the etcd members, such as `http://10.0.0.1:2379`.
    pub endpoints: Vec<String>,
    /// Opens the connections, with TLS for `https://` endpoints.
    pub dialer: Dialer,
    /// Metrics in which etcd requests are recorded.
    pub metrics: Option<Arc<Metrics>>,
    /// Credentials for an etcd that requires authentication.
    pub login: Option<Arc<Login>>,
    /// The choice of etcd cluster, shared by all clones.
    pub cluster: Arc<Cluster>,
}

impl Members {
    /// Parses the endpoint URLs, and applies the timeout and keep-alive settings.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] if an endpoint is not a URL, or there are no endpoints.
    pub(super) fn parse_endpoints(&self) -> Result<Vec<Endpoint>, StoreError> {
        let parsed: Result<Vec<Endpoint>, StoreError> = self
            .endpoints
            .iter()
            .map(|url| {
                // The URL may contain a password, so the error must not repeat it.
                if url.contains('@') {
                    let why =
                        "an etcd endpoint must not contain credentials. Pass them in --etcd-user and --etcd-password-file";
                    return Err(StoreError::Invalid { why: why.to_owned() });
                }
                let endpoint = Endpoint::from_shared(url.clone()).map_err(|error| StoreError::Invalid {
                    why: format!("etcd endpoint {url:?}: {error}"),
                })?;
                Ok(endpoint
                    .connect_timeout(CONNECT_TIMEOUT)
                    .tcp_nodelay(true)
                    .http2_keep_alive_interval(PING_INTERVAL)
                    .keep_alive_timeout(PING_TIMEOUT)
                    .keep_alive_while_idle(false))
            })
            .collect();
        let endpoints = parsed?;
        if endpoints.is_empty() {
            return Err(StoreError::Invalid { why: "there is no etcd endpoint".to_owned() });
        }
        Ok(endpoints)
    }
}

impl From<&Vec<String>> for Members {
    fn from(endpoints: &Vec<String>) -> Members {
        Members { endpoints: endpoints.clone(), ..Members::default() }
    }
}

impl From<&Members> for Members {
    fn from(members: &Members) -> Members {
        members.clone()
    }
}
