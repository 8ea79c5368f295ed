//! One connection per endpoint, each with its own health; calls with deadlines.
//!
//! A connection on which nothing comes back may be dead without anybody having said so: a firewall that forgot it, a host that
//! is gone behind an address that others serve. So it is left as soon as a call has no answer in time, and the next call opens another one.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use etcd_client::{Client, Error};
use metasrv_core::time::Clock as _;
use metasrv_tls::Dialer;
use tonic::transport::Endpoint;

use super::cluster::Cluster;
use super::error::classify;
use super::link::Link;
use super::login::{self, Login};
use crate::clock::SystemClock;
use crate::conditions::Kind;
use crate::metrics::Metrics;
use crate::store::StoreError;

/// A connection that is not made within this time is not made.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// etcd drops connections that ping more often than every five seconds, or while nothing is asked on them.
const PING_INTERVAL: Duration = Duration::from_secs(6);
/// A ping without answer for so long means that the connection is dead.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Deadline of a read or a write, over all endpoints that are tried.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// A read that has no answer from one endpoint after this time is sent to the next.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(700);
/// Pause between two attempts, so that endpoints that refuse at once are not called in a tight loop.
const RETRY_DELAY: Duration = Duration::from_millis(25);
/// Pages of a list are larger than gRPC's usual limit of 4 MiB.
const DECODE_LIMIT: usize = 64 << 20;

/// Connections to the members of one etcd cluster.
pub struct EtcdConnection {
    endpoints: Vec<Endpoint>,
    members: Members,
    links: Vec<Mutex<Option<Arc<Link>>>>,
    /// The endpoint that answered last.
    current: AtomicUsize,
    /// What etcd has refused to do, as a condition says.
    refused: Mutex<BTreeSet<&'static str>>,
}

impl EtcdConnection {
    /// Connects lazily: an endpoint that is down now is found when it is needed.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] where an endpoint is no URL, or there is none.
    pub fn new(members: &Members) -> Result<EtcdConnection, StoreError> {
        let endpoints = members.parsed()?;
        let links = endpoints.iter().map(|_| Mutex::default()).collect();
        // Replicas begin with different members, so that they do not all hang on one.
        let current = AtomicUsize::new(rand::random_range(0..endpoints.len()));
        Ok(EtcdConnection { endpoints, members: members.clone(), links, current, refused: Mutex::default() })
    }

    fn kept(&self, index: usize) -> MutexGuard<'_, Option<Arc<Link>>> {
        self.links[index].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next call opens another connection. Calls that wait on this one go on.
    fn leave(&self, index: usize) {
        *self.kept(index) = None;
    }

    async fn connect(&self, operation: &'static str, index: usize) -> Result<Arc<Link>, StoreError> {
        let link = Box::pin(Link::new(&self.members, index, &self.endpoints[index])).await;
        link.map(Arc::new).map_err(|error| classify(operation, &error))
    }

    /// The index of the endpoint for the next call. Skips the endpoints of other clusters.
    fn endpoint(&self) -> usize {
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
        self.kept(index).take_if(|link| link.is_outdated());
        let kept = self.kept(index).clone();
        if let Some(link) = kept {
            match self.attempt_on(operation, index, &link, &call).await {
                // The connection had ended, so nothing was sent.
                Err(StoreError::Unavailable { .. }) => {}
                result => return result,
            }
        }
        let link = self.connect(operation, index).await?;
        let link = Arc::clone(self.kept(index).get_or_insert(link));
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
            Ok(client) => Box::pin(self.ask(client, call)).await.map_err(|error| classify(operation, &error)),
            Err(error) => Err(error),
        };
        if matches!(result, Err(StoreError::Unavailable { .. })) {
            self.kept(index).take_if(|kept| Arc::ptr_eq(kept, link));
        }
        result
    }

    /// Makes a call on this client, with a token if etcd wants one.
    pub(super) async fn ask<T, F>(&self, client: Client, call: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        login::ask(self.members.login.as_ref(), client, call).await
    }

    /// Whether this etcd may want a token.
    pub(super) fn logs_in(&self) -> bool {
        self.members.login.is_some()
    }

    /// What each member says of its release and its size; nothing of those that do not say.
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
                Ok(Err(error)) => tracing::debug!(%error, "a member of etcd does not say its version"),
                Err(_) => self.leave(index),
            }
        }
        statuses
    }

    /// A client of its own on the endpoint that answered last, for a call that may take for ever.
    ///
    /// # Errors
    /// The endpoint could not be verified. The next call goes to another one.
    pub async fn dedicated(&self, operation: &'static str) -> Result<(usize, Client), StoreError> {
        self.members.cluster_id().await?;
        let index = self.endpoint();
        let link = self.connect(operation, index).await?;
        let verified =
            tokio::time::timeout(CALL_TIMEOUT, Box::pin(link.verified(&self.members, operation))).await;
        let why = || format!("no answer within {CALL_TIMEOUT:?}");
        let verified = verified.unwrap_or_else(|_| Err(StoreError::Unavailable { operation, why: why() }));
        Ok((index, verified.inspect_err(|_| self.rotate(index))?))
    }

    /// The next call goes to another endpoint, unless somebody has moved on already.
    pub fn rotate(&self, from: usize) {
        let next = from.wrapping_add(1).checked_rem(self.endpoints.len()).unwrap_or(0);
        let moved = self.current.compare_exchange(from, next, Ordering::Relaxed, Ordering::Relaxed);
        if moved.is_ok() && next != from {
            tracing::debug!(from = %self.endpoints[from].uri(), to = %self.endpoints[next].uri(), "next etcd endpoint");
        }
    }

    /// Counts a request and its time, from the first attempt to its outcome.
    async fn measured<T>(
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
                Err(StoreError::Unavailable { .. }) => "unavailable",
                Err(StoreError::Unknown { .. }) => "unknown",
                Err(_) => "refused",
            };
            metrics.etcd_requests.with_label_values(&[label.as_str(), outcome]).inc();
            let took = SystemClock.now().since(started).as_secs_f64();
            metrics.etcd_request_duration.with_label_values(&[label.as_str()]).observe(took);
            self.tell(metrics, operation, result.as_ref().err());
        }
        result
    }

    /// That etcd refuses something is a condition until it does it.
    fn tell(&self, metrics: &Metrics, operation: &'static str, error: Option<&StoreError>) {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        match error {
            Some(StoreError::Refused { why, .. }) => {
                refused.insert(operation);
                metrics.found.raise(Kind::StoreRefuses, operation, why, SystemClock.now());
            }
            None if refused.remove(operation) => metrics.found.clear(Kind::StoreRefuses, operation),
            _ => {}
        }
    }

    /// A read, or anything that may be repeated: tried on one endpoint after another until the deadline.
    ///
    /// # Errors
    /// Never [`StoreError::Unknown`]: there is nothing to be unsure of.
    pub async fn repeatable<T, F>(
        &self,
        operation: &'static str,
        deadline: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let limited = async {
            let mut last = StoreError::Unavailable { operation, why: "no answer in time".to_owned() };
            let attempts = async {
                loop {
                    match self.members.cluster_id().await {
                        Ok(_) => {}
                        Err(StoreError::Unavailable { why, .. }) => {
                            last = StoreError::Unavailable { operation, why };
                            tokio::time::sleep(RETRY_DELAY).await;
                            continue;
                        }
                        Err(certain) => return Err(certain),
                    }
                    let index = self.endpoint();
                    let attempt = Box::pin(self.attempt(operation, index, &call));
                    let error = match tokio::time::timeout(ATTEMPT_TIMEOUT, attempt).await {
                        Ok(Ok(value)) => return Ok(value),
                        Ok(Err(error)) => error,
                        Err(_) => {
                            self.leave(index);
                            let why = format!("no answer within {ATTEMPT_TIMEOUT:?}");
                            StoreError::Unknown { operation, why }
                        }
                    };
                    last = match error {
                        StoreError::Unknown { why, .. } | StoreError::Unavailable { why, .. } => {
                            let why = format!("{}: {why}", self.endpoints[index].uri());
                            StoreError::Unavailable { operation, why }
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
        self.measured(operation, Box::pin(limited)).await
    }

    /// A write: sent once. Only an endpoint that was certainly not reached is followed by the next.
    ///
    /// # Errors
    /// [`StoreError::Unknown`] where it may have happened.
    pub async fn once<T, F>(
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
                if matches!(error, StoreError::Unknown { .. } | StoreError::Unavailable { .. }) {
                    self.rotate(index);
                }
                last = error;
                if !matches!(last, StoreError::Unavailable { .. }) {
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
                    self.leave(asked);
                    self.rotate(asked);
                    Err(StoreError::Unknown { operation, why: format!("no answer within {deadline:?}") })
                }
            }
        };
        self.measured(operation, Box::pin(limited)).await
    }
}

/// The key-value client of a connection, ready for large pages.
pub fn kv(client: &Client) -> etcd_client::KvClient {
    client.kv_client().max_decoding_message_size(DECODE_LIMIT)
}

/// The members of one etcd cluster.
#[derive(Clone, Default)]
pub struct Members {
    /// Their addresses, such as `http://10.0.0.1:2379`.
    pub endpoints: Vec<String>,
    /// How connections are opened, and secured where the addresses begin with `https://`.
    pub dialer: Dialer,
    /// Where requests are counted.
    pub metrics: Option<Arc<Metrics>>,
    /// Who this process is to an etcd that wants to know.
    pub login: Option<Arc<Login>>,
    /// The cluster to use. Clones share the choice.
    pub cluster: Arc<Cluster>,
}

impl Members {
    /// Parses the endpoints.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] where an endpoint is no URL, or there is none.
    pub(super) fn parsed(&self) -> Result<Vec<Endpoint>, StoreError> {
        let parsed: Result<Vec<Endpoint>, StoreError> = self
            .endpoints
            .iter()
            .map(|url| {
                // The URL may contain a password, so the error must not repeat it.
                if url.contains('@') {
                    let why =
                        "an etcd endpoint names a user: --etcd-user and --etcd-password-file are for that";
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
