//! The datanode's own port, plain or with TLS.

use std::os::fd::RawFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use metasrv_tls::ServerTls;
use metasrv_tls::incoming::{Door, Told, Unserved, incoming};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::server::Router;

/// HTTP/2 pings find a peer that fell silent.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// Want of file descriptors is told no more often than this.
const TOLD: Duration = Duration::from_secs(10);

/// What services are added to.
pub fn builder() -> tonic::transport::Server {
    tonic::transport::Server::builder()
        .tcp_nodelay(true)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
}

/// Serves on this port until `told`.
pub fn serve(
    router: Router,
    listener: TcpListener,
    tls: Option<ServerTls>,
    told: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
    // Ends when the server takes no more connections.
    let (incoming, accepting) = incoming(listener, Door { tls, highest: RawFd::MAX, told: unserved() });
    Box::pin(async move {
        let (served, ()) = tokio::join!(router.serve_with_incoming_shutdown(incoming, told), accepting);
        served
    })
}

/// Logs why connections are not served: want of file descriptors comes ten times a second, and is told once.
fn unserved() -> Told {
    let last = Mutex::new(None::<Instant>);
    Arc::new(move |unserved, peer, why| match unserved {
        Unserved::Handshake(reason) => tracing::warn!(peer, reason, why, "refused by its certificate"),
        Unserved::Silent => tracing::debug!(peer, why, "a connection is not served"),
        Unserved::Exhausted => {
            let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
            if last.is_none_or(|last| last.elapsed() >= TOLD) {
                *last = Some(Instant::now());
                tracing::error!(why, "no more connections can be accepted: raise the limit of open files");
            }
        }
    })
}

/// Returns when the port is to be closed.
pub async fn told(mut closed: watch::Receiver<bool>) {
    // The sender is gone only when the process ends.
    let _ = closed.wait_for(|closed| *closed).await.map(|closed| *closed);
}
