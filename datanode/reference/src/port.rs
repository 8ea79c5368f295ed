//! Serves the datanode's gRPC port, with or without TLS.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use metasrv_tls::ServerTls;
use metasrv_tls::incoming::{ListenerOptions, Unserved, UnservedCallback, incoming};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::server::Router;

use super::descriptors::Descriptors;

/// Interval and timeout of the HTTP/2 pings that detect an unresponsive peer.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum time between two log lines about running out of file descriptors.
const EXHAUSTION_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Binds the port of the setting `flag`.
///
/// # Errors
/// A message that explains why `addr` cannot be bound, and how to fix it.
pub async fn listen(addr: SocketAddr, flag: &str) -> Result<TcpListener, String> {
    metasrv_tls::listen(addr).await.map_err(|error| {
        let cure = match error.kind() {
            ErrorKind::AddrInUse => ". Stop the process that uses the port, or choose another port",
            ErrorKind::AddrNotAvailable => ". Choose an address of this machine",
            ErrorKind::PermissionDenied => ". Choose a port above 1023",
            _ => "",
        };
        format!("cannot listen on {addr} ({flag}): {error}{cure}")
    })
}

/// Returns a gRPC server builder with the datanode's TCP and keepalive settings.
pub fn builder() -> tonic::transport::Server {
    tonic::transport::Server::builder()
        .tcp_nodelay(true)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_INTERVAL))
}

/// Serves `router` on `listener` until `shutdown` resolves.
pub fn serve(
    router: Router,
    (listener, descriptors): (TcpListener, Descriptors),
    tls: Option<ServerTls>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
    // `accepting` ends when the server stops taking connections.
    let (incoming, accepting) = incoming(
        listener,
        ListenerOptions { tls, highest: descriptors.highest_connection(), told: unserved_logger() },
    );
    Box::pin(async move {
        let (served, ()) = tokio::join!(router.serve_with_incoming_shutdown(incoming, shutdown), accepting);
        served
    })
}

/// Returns a callback that logs why a connection was not served. Running out of file descriptors recurs ten
/// times a second, so that message is rate-limited.
fn unserved_logger() -> UnservedCallback {
    let last = Mutex::new(None::<Instant>);
    Arc::new(move |unserved, peer, why| match unserved {
        Unserved::Handshake(reason) => {
            tracing::warn!(peer, reason, why, "rejected a connection: the TLS handshake failed")
        }
        Unserved::Silent => tracing::debug!(peer, why, "closed a connection that sent no request"),
        Unserved::Exhausted => {
            let mut last = last.lock();
            if last.is_none_or(|last| last.elapsed() >= EXHAUSTION_LOG_INTERVAL) {
                *last = Some(Instant::now());
                tracing::error!(
                    why,
                    "cannot accept connections: out of file descriptors. Raise the limit with `ulimit -n` \
                     or LimitNOFILE"
                );
            }
        }
    })
}

/// Waits until the gRPC port should close.
pub async fn wait_for_shutdown(mut closed: watch::Receiver<bool>) {
    // The sender is dropped only when the process exits.
    let _ = closed.wait_for(|closed| *closed).await.map(|closed| *closed);
}
