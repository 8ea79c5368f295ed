//! Connection pool with one HTTP/2 connection per replica address. Callers evict a connection after a
//! transport error, instead of relying on it to recover.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_tls::{DeferredClose, Dialer};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::config::{KeepAlive, Timeouts, parse_address};
use crate::error::{ClientError, TransportFailure, describe, sent_by_peer};
use crate::lag::ObservedLag;
use crate::probe::{ConnectionFault, PROBE_TIMEOUT};

/// Maximum number of cached connections. A cluster has only a few replicas, so more addresses can come only
/// from bad leader hints.
const MAX_POOLED_CHANNELS: usize = 64;

/// Time for which the result of a probe is reused, so that retries do not each open a second connection.
const PROBE_LIFETIME: Duration = Duration::from_secs(2);

/// A pool of connections to metasrv replicas, keyed by address.
pub(crate) struct ChannelPool {
    connect_timeout: Duration,
    lag: Arc<ObservedLag>,
    keep_alive: KeepAlive,
    dialer: Dialer,
    cached: Mutex<ChannelMap>,
    /// The results of the probes within [`PROBE_LIFETIME`], by address.
    faults: Mutex<HashMap<String, (Instant, Option<ConnectionFault>)>>,
}

#[derive(Default)]
struct ChannelMap {
    next_serial: u64,
    by_address: HashMap<String, PooledChannel>,
}

/// A handle to a pooled connection. The serial number distinguishes it from a later connection to the same
/// address.
#[derive(Clone)]
pub(crate) struct PooledChannel {
    pub(crate) channel: Channel,
    /// Controls how long the report of this connection's close is delayed.
    pub(crate) deferred_close: DeferredClose,
    addr: String,
    serial: u64,
}

impl ChannelPool {
    pub(crate) fn new(
        timeouts: Timeouts,
        lag: Arc<ObservedLag>,
        keep_alive: KeepAlive,
        dialer: Dialer,
    ) -> ChannelPool {
        let (cached, faults) = (Mutex::default(), Mutex::default());
        ChannelPool { connect_timeout: timeouts.connect, lag, keep_alive, dialer, cached, faults }
    }

    /// Returns the timeout for a new connection. It includes the TLS handshake, which a busy replica delays.
    fn connect_timeout(&self) -> Duration {
        self.connect_timeout + self.lag.allowance()
    }

    /// Describes why a call to `addr` failed. Probes the address if the status shows only a symptom.
    pub(crate) async fn diagnose(&self, addr: &str, status: &Status) -> String {
        if sent_by_peer(status) {
            return describe(status);
        }
        self.find_cause(addr, TransportFailure::from_error(status)).await
    }

    async fn find_cause(&self, addr: &str, failure: TransportFailure) -> String {
        let symptom = match failure {
            TransportFailure::Cause(cause) => return cause,
            TransportFailure::Symptom(symptom) => symptom,
        };
        {
            let mut faults = self.faults.lock();
            faults.retain(|_, (probed_at, _)| probed_at.elapsed() < PROBE_LIFETIME);
            if let Some((_, fault)) = faults.get(addr) {
                return fault.as_ref().map_or(symptom, ConnectionFault::with_advice);
            }
        }
        let started = Instant::now();
        let fault = ConnectionFault::probe(&self.dialer, addr).await;
        // A refusal or a timeout is not reused: the replica may be starting, and then fail for another cause.
        let is_reusable = fault != Some(ConnectionFault::Refused) && started.elapsed() < PROBE_TIMEOUT;
        let mut faults = self.faults.lock();
        if is_reusable && faults.len() < MAX_POOLED_CHANNELS {
            faults.insert(addr.to_owned(), (Instant::now(), fault.clone()));
        }
        fault.as_ref().map_or(symptom, ConnectionFault::with_advice)
    }

    /// Returns whether the pool has a connection to `addr`.
    pub(crate) fn contains(&self, addr: &str) -> bool {
        self.cached.lock().by_address.contains_key(addr)
    }

    /// Returns the pooled connection to `addr`. A new connection is opened lazily, by the first call on it.
    pub(crate) fn get(&self, addr: &str) -> Result<PooledChannel, ClientError> {
        let mut cache = self.cached.lock();
        if let Some(lent) = cache.by_address.get(addr) {
            return Ok(lent.clone());
        }
        let rest = DeferredClose::default();
        let channel = self.dialer.channel(&self.endpoint(addr)?, &rest);
        Ok(cache.insert(addr, channel, rest))
    }

    /// Connects to `addr`, and replaces the pooled connection. An immediate error means that no process
    /// listens there.
    pub(crate) async fn reopen(&self, addr: &str) -> Result<(), ClientError> {
        let rest = DeferredClose::default();
        let channel = self.open(addr, &rest).await?;
        self.cached.lock().insert(addr, channel, rest);
        Ok(())
    }

    /// Evicts the connections to all addresses except `addresses`. Calls in flight on them continue.
    pub(crate) fn evict_all_except(&self, addresses: &[String]) {
        let mut cache = self.cached.lock();
        cache.by_address.retain(|addr, _| addresses.contains(addr));
    }

    /// Opens a dedicated connection outside the pool. Used by calls that must know whether their request was
    /// sent.
    pub(crate) async fn connect(&self, addr: &str) -> Result<Channel, ClientError> {
        self.open(addr, &DeferredClose::default()).await
    }

    async fn open(&self, addr: &str, rest: &DeferredClose) -> Result<Channel, ClientError> {
        let endpoint = self.endpoint(addr)?;
        let failed = |why: String| ClientError::Transport { addr: addr.to_owned(), why };
        let limit = self.connect_timeout();
        match tokio::time::timeout(limit, self.dialer.connected(&endpoint, rest)).await {
            Ok(Ok(channel)) => Ok(channel),
            Ok(Err(error)) => {
                let failure = TransportFailure::from_error(&error);
                Err(failed(self.find_cause(addr, failure).await))
            }
            Err(_) => Err(failed(format!("the connection timed out after {limit:?}"))),
        }
    }

    /// Removes a connection from the pool, unless it has already been replaced.
    pub(crate) fn evict(&self, lent: &PooledChannel) {
        let mut cache = self.cached.lock();
        if cache.by_address.get(&lent.addr).is_some_and(|present| present.serial == lent.serial) {
            cache.by_address.remove(&lent.addr);
        }
    }

    /// Removes the connection to `addr` from the pool, whichever it is.
    pub(crate) fn evict_address(&self, addr: &str) {
        self.cached.lock().by_address.remove(addr);
    }

    fn endpoint(&self, addr: &str) -> Result<Endpoint, ClientError> {
        let failed = |why: String| ClientError::Transport { addr: addr.to_owned(), why };
        let authority = parse_address(addr).map_err(failed)?;
        let scheme = self.dialer.scheme();
        let endpoint = Endpoint::from_shared(format!("{scheme}://{authority}"))
            .map_err(|error| failed(root_cause(&error)))?;
        Ok(endpoint
            .connect_timeout(self.connect_timeout())
            .tcp_nodelay(true)
            .http2_keep_alive_interval(self.keep_alive.interval)
            .keep_alive_timeout(self.keep_alive.timeout))
    }
}

impl ChannelMap {
    fn insert(&mut self, addr: &str, channel: Channel, rest: DeferredClose) -> PooledChannel {
        if self.by_address.len() >= MAX_POOLED_CHANNELS {
            self.by_address.clear();
        }
        self.next_serial += 1;
        let lent =
            PooledChannel { channel, deferred_close: rest, addr: addr.to_owned(), serial: self.next_serial };
        self.by_address.insert(addr.to_owned(), lent.clone());
        lent
    }
}

/// Returns the message of the innermost cause, such as "connection refused" instead of "transport error".
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(inner) = innermost.source() {
        innermost = inner;
    }
    innermost.to_string()
}
