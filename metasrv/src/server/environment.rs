//! What a replica finds around it: the machine's clock, its ports and its network, or what a simulation makes of them.

use std::sync::Arc;

use metasrv_core::time::Clock;
use metasrv_tls::Dialer;
use metasrv_tls::incoming::{Door, Told, Unserved, incoming};
use tokio::sync::watch;

use super::listener::{highest_connection, listen};
use super::process::Process;
use super::tls::Secure;
use super::{ServeError, serve_in};
use crate::clock::SystemClock;
use crate::conditions::Kind;
use crate::config::Config;
use crate::faults::Faults;
use crate::heartbeat::{lane, udp};
use crate::http::Port;
use crate::metrics::Metrics;
use crate::store::Store;
use crate::store::reflector::Source;

/// What a replica sees its etcd through: nothing, but in a benchmark that shows it more routes than it would put into one.
pub trait StoreWrapper: Send + Sync {
    /// The store as it is seen.
    fn store(&self, store: Arc<dyn Store>) -> Arc<dyn Store>;

    /// A range of its keys as it is seen.
    fn source(&self, source: Arc<dyn Source>) -> Arc<dyn Source>;
}

/// Everything is seen as it is.
pub struct Plain;

impl StoreWrapper for Plain {
    fn store(&self, store: Arc<dyn Store>) -> Arc<dyn Store> {
        store
    }

    fn source(&self, source: Arc<dyn Source>) -> Arc<dyn Source> {
        source
    }
}

/// See the module.
pub struct Environment<I> {
    /// Counts also the time in which the process does not run.
    pub clock: Arc<dyn Clock>,
    /// Where everything is counted.
    pub metrics: Arc<Metrics>,
    /// How others are reached; 127.0.0.1 is the replica itself.
    pub dialer: Dialer,
    /// What is known of certificates.
    pub secure: Secure,
    /// The connections of its gRPC listener.
    pub incoming: I,
    /// The sockets of its renewal lane, if it has one.
    pub lanes: Vec<lane::Port>,
    /// Its HTTP port, where it has one.
    pub http: Option<Port>,
    /// What the process knows of itself.
    pub process: Process,
    /// What its etcd is seen through.
    pub lens: Arc<dyn StoreWrapper>,
}

impl<I> Environment<I> {
    /// Without certificates and without HTTP.
    pub fn plain(clock: Arc<dyn Clock>, dialer: Dialer, incoming: I) -> Environment<I> {
        let metrics = Arc::new(Metrics::new());
        let secure = Secure::plain(&clock, &metrics);
        let (process, lens) = (Process::default(), Arc::new(Plain));
        Environment { clock, metrics, dialer, secure, incoming, lanes: Vec::new(), http: None, process, lens }
    }
}

/// Runs a replica on this machine until `shutdown` turns true.
///
/// # Errors
/// [`ServeError`].
pub async fn serve(
    config: Config,
    faults: Option<Faults>,
    process: Process,
    shutdown: watch::Receiver<bool>,
) -> Result<(), ServeError> {
    serve_through(Arc::new(Plain), config, faults, process, shutdown).await
}

/// The same through a lens.
///
/// # Errors
/// [`ServeError`].
pub async fn serve_through(
    lens: Arc<dyn StoreWrapper>,
    config: Config,
    faults: Option<Faults>,
    process: Process,
    shutdown: watch::Receiver<bool>,
) -> Result<(), ServeError> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let metrics = Arc::new(Metrics::new());
    let mut secure = Secure::of(&config, &clock, &metrics)?;
    let grpc = listen("grpc-addr", config.grpc_addr).await?;
    let http = listen("http-addr", config.http_addr).await?;
    let http = Some(Port { listener: http, tls: secure.http.take() });
    let lanes = if config.renewal_lane { grpc.local_addr().and_then(udp::bind) } else { Ok(Vec::new()) };
    let lanes = lanes.unwrap_or_else(|error| {
tracing::warn!(addr = %config.grpc_addr, %error, "no renewal lane: free this UDP port, or set --renewal-lane off");
Vec::new()
});
    let dialer = Dialer::default();
    let door = Door {
        tls: secure.grpc.clone(),
        highest: highest_connection(),
        told: told(&secure, &clock, &metrics),
    };
    // Ends when the server takes no more connections.
    let (incoming, accepting) = incoming(grpc, door);
    let here = Environment { clock, metrics, dialer, secure, incoming, lanes, http, process, lens };
    let (served, ()) = tokio::join!(serve_in(here, config, faults, shutdown), accepting);
    served
}

/// Counts the connections that are not served. Where that is for want of file descriptors, it is a condition.
fn told(secure: &Secure, clock: &Arc<dyn Clock>, metrics: &Arc<Metrics>) -> Told {
    let (refusals, clock, metrics) = (Arc::clone(&secure.refusals), Arc::clone(clock), Arc::clone(metrics));
    Arc::new(move |unserved, whom, why| {
        let reason = match unserved {
            Unserved::Handshake(reason) => return refusals.refused(reason, whom, why),
            Unserved::Silent => "silent",
            Unserved::Exhausted => "exhausted",
        };
        metrics.connections_ended.with_label_values(&[reason]).inc();
        if unserved == Unserved::Exhausted {
            metrics.found.raise(Kind::ConnectionsExhausted, "gRPC port", why, clock.now());
        } else {
            tracing::debug!(peer = whom, why, "a gRPC connection is not served");
        }
    })
}
