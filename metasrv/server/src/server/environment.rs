//! The clock, listeners and network that a replica runs on, either real or simulated.

use std::sync::Arc;

use metasrv_base::clock::SystemClock;
use metasrv_base::conditions::Kind;
use metasrv_base::config::Config;
use metasrv_base::faults::Faults;
use metasrv_base::http::HttpPort;
use metasrv_base::lag::place_on;
use metasrv_base::metrics::Metrics;
use metasrv_core::time::Clock;
use metasrv_tls::Dialer;
use metasrv_tls::incoming::{ListenerOptions, Unserved, UnservedCallback, incoming};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::error::ServeError;
use super::listener::{listen, max_connection_fd, paced};
use super::process::ProcessContext;
use super::serve_in;
use super::store_wrapper::{PassThrough, StoreWrapper};
use super::threads::ConnectionThreads;
use super::tls::TlsContext;
use crate::heartbeat::{udp, udp_renewal};

/// The external resources that a replica runs on, either real or simulated.
pub struct Environment<I> {
    /// A monotonic clock that keeps counting while the process is suspended.
    pub clock: Arc<dyn Clock>,
    /// The replica's metrics.
    pub metrics: Arc<Metrics>,
    /// Opens outgoing connections. 127.0.0.1 must reach the replica itself.
    pub dialer: Dialer,
    /// The TLS contexts and the authorization policy.
    pub secure: TlsContext,
    /// The stream of connections accepted by the gRPC listener.
    pub incoming: I,
    /// The runtime that serves connections and datagrams. With `None`, it is the one that runs the replica.
    pub connections: Option<Handle>,
    /// The UDP renewal socket. `None` if UDP renewal is off.
    pub udp_socket: Option<udp_renewal::RenewalSocket>,
    /// The HTTP listener, if the replica has one.
    pub http: Option<HttpPort>,
    /// The log control, settings and flags of the process.
    pub process: ProcessContext,
    /// The wrapper for the replica's access to etcd.
    pub store_wrapper: Arc<dyn StoreWrapper>,
}

impl<I> Environment<I> {
    /// Creates an environment without TLS, HTTP or UDP renewal.
    pub fn plain(clock: Arc<dyn Clock>, dialer: Dialer, incoming: I) -> Environment<I> {
        let metrics = Arc::new(Metrics::new());
        let secure = TlsContext::plain(&clock, &metrics);
        let (process, lens) = (ProcessContext::default(), Arc::new(PassThrough));
        Environment {
            clock,
            metrics,
            dialer,
            secure,
            incoming,
            connections: None,
            udp_socket: None,
            http: None,
            process,
            store_wrapper: lens,
        }
    }
}

/// Runs a replica with the real clock and network until `shutdown` becomes true.
///
/// # Errors
/// Returns [`ServeError`] if the replica fails to start or stops abnormally.
pub async fn serve(
    config: Config,
    faults: Option<Faults>,
    process: ProcessContext,
    shutdown: watch::Receiver<bool>,
) -> Result<(), ServeError> {
    serve_with_wrapper(Arc::new(PassThrough), config, faults, process, shutdown).await
}

/// Runs a replica like [`serve`], with its access to etcd wrapped by `lens`.
///
/// # Errors
/// Returns [`ServeError`] if the replica fails to start or stops abnormally.
pub async fn serve_with_wrapper(
    lens: Arc<dyn StoreWrapper>,
    config: Config,
    faults: Option<Faults>,
    process: ProcessContext,
    shutdown: watch::Receiver<bool>,
) -> Result<(), ServeError> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let metrics = Arc::new(Metrics::new());
    let mut secure = TlsContext::from_config(&config, &clock, &metrics)?;
    let grpc = listen("grpc-addr", config.grpc_addr).await?;
    let http = listen("http-addr", config.http_addr).await?;
    let http = Some(HttpPort { listener: http, tls: secure.http.take() });
    let udp_socket = config.renewal_lane.then(|| grpc.local_addr().and_then(udp::bind)).transpose();
    let udp_socket = udp_socket.unwrap_or_else(|error| {
        tracing::warn!(addr = %config.grpc_addr, %error, "renewal lane disabled: cannot bind its UDP port; free the port, or set --renewal-lane off");
        None
    });
    let dialer = Dialer::default();
    let door = ListenerOptions {
        tls: secure.grpc.clone(),
        highest: max_connection_fd(),
        told: rejection_callback(&secure, &clock, &metrics),
    };
    // The accept loop ends when the server stops taking connections.
    let (incoming, accepting) = incoming(grpc, door);
    let threads = ConnectionThreads::start().map_err(ServeError::Threads)?;
    let (time, measured) = (Arc::clone(&clock), Arc::clone(&metrics));
    let report_wait = move |is_waiting: bool| {
        measured.lags.update(|lags| {
            lags.connections_wait_since =
                is_waiting.then(|| lags.connections_wait_since.unwrap_or(time.now()));
        });
    };
    let here = Environment {
        clock,
        metrics,
        dialer,
        secure,
        incoming: paced(incoming, report_wait),
        connections: Some(threads.handle.clone()),
        udp_socket,
        http,
        process,
        store_wrapper: lens,
    };
    let (served, ()) =
        tokio::join!(serve_in(here, config, faults, shutdown), place_on(&threads.handle, accepting));
    served
}

/// Returns a callback that counts rejected connections. The callback raises a condition if file descriptors
/// have run out.
fn rejection_callback(
    secure: &TlsContext,
    clock: &Arc<dyn Clock>,
    metrics: &Arc<Metrics>,
) -> UnservedCallback {
    let (refusals, clock, metrics) = (Arc::clone(&secure.refusals), Arc::clone(clock), Arc::clone(metrics));
    Arc::new(move |unserved, whom, why| {
        let reason = match unserved {
            Unserved::Handshake(reason) => return refusals.record(reason, whom, why),
            Unserved::Silent => "silent",
            Unserved::Exhausted => "exhausted",
        };
        metrics.connections_ended.with_label_values(&[reason]).inc();
        if unserved == Unserved::Exhausted {
            metrics.found.raise(Kind::ConnectionsExhausted, "gRPC port", why, clock.now());
        } else {
            tracing::debug!(peer = whom, why, "closed a gRPC connection without serving it");
        }
    })
}
