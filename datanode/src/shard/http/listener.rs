//! [`Listener`] and [`serve`]: a node's HTTP port, in plaintext or with the cluster's TLS.

use std::io;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::serve::{IncomingStream, ListenerExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected as _;

use super::client::PROTOCOL;
use crate::shard::{Error, Result};
use crate::tls::incoming::{Incoming, ListenerOptions, Peer, Unserved, UnservedCallback, incoming};
use crate::tls::{Clients, ServerTls, TlsFiles};

/// A port for [`serve`]. `Process` creates one from the standard settings.
pub struct Listener {
    pub(crate) tcp: TcpListener,
    pub(crate) tls: Option<ServerTls>,
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").field("tcp", &self.tcp).field("has_tls", &self.has_tls()).finish()
    }
}

impl Listener {
    /// Returns a port without TLS.
    pub fn plain(tcp: TcpListener) -> Listener {
        Listener { tcp, tls: None }
    }

    /// Returns a port with TLS 1.3, which reloads `files` when they change. Set `info.port_has_tls` in the node's
    /// [options](crate::shard::NodeOptions), or other nodes forward to it in plaintext.
    ///
    /// # Errors
    /// The files cannot be read, or include no certificate of this node.
    pub fn with_tls(tcp: TcpListener, files: TlsFiles, clients: Clients) -> Result<Listener> {
        Ok(Listener { tcp, tls: Some(ServerTls::new(files, clients, PROTOCOL).map_err(Error::failed)?) })
    }

    /// Like [`Listener::with_tls`], but also offers HTTP/2.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub fn with_tls_and_http2(tcp: TcpListener, files: TlsFiles, clients: Clients) -> Result<Listener> {
        let tls = ServerTls::with_protocols(files, clients, vec![super::client::HTTP2_PROTOCOL, PROTOCOL]);
        Ok(Listener { tcp, tls: Some(tls.map_err(Error::failed)?) })
    }

    /// Returns whether the port expects TLS.
    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }
}

/// Serves `app` until the future is dropped. Handlers can extract `ConnectInfo<SocketAddr>`.
///
/// A client whose only identity is `viewer` gets status 403, except for `GET /metrics`.
///
/// # Errors
/// As for `axum::serve`.
pub async fn serve(listener: Listener, app: axum::Router) -> io::Result<()> {
    let Listener { tcp, tls } = listener;
    if tls.is_none() {
        let service = app.into_make_service_with_connect_info::<SocketAddr>();
        // Setting the option fails only on a connection that is already closed.
        return axum::serve(tcp.tap_io(|stream| _ = stream.set_nodelay(true)), service).await;
    }
    let addr = tcp.local_addr()?;
    let (connections, accept) =
        incoming(tcp, ListenerOptions { tls, highest: RawFd::MAX, told: log_refusals() });
    let mut task = JoinSet::new();
    task.spawn(accept);
    let service = app.layer(from_fn(authorize)).into_make_service_with_connect_info::<Caller>();
    axum::serve(TlsListener { connections, addr }, service).await
}

/// Returns a callback that logs refused connections, at a falling rate.
pub fn log_refusals() -> UnservedCallback {
    let refusals = AtomicU64::new(0);
    Arc::new(move |why: Unserved, peer: &str, error: &str| {
        // The leader's probes end in the handshake, and spare connections stay silent.
        if !matches!(why, Unserved::Silent | Unserved::Handshake("handshake")) {
            let count = refusals.fetch_add(1, Ordering::Relaxed) + 1;
            if count.is_power_of_two() {
                tracing::warn!(peer, error, count, "refused a connection to the node's port");
            }
        }
    })
}

/// Returns the response to a viewer, who may only scrape the metrics.
pub fn refuse_viewer(peer: &Peer, request: &Request) -> Option<Response> {
    let is_scrape = request.method() == Method::GET && request.uri().path() == "/metrics";
    let refusal = peer.require_data_access().err().filter(|_| !is_scrape)?;
    Some((StatusCode::FORBIDDEN, format!("{}\n", refusal.message())).into_response())
}

/// The client of a TLS connection.
#[derive(Clone)]
struct Caller {
    addr: SocketAddr,
    peer: Peer,
}

impl Connected<IncomingStream<'_, TlsListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, TlsListener>) -> Caller {
        Caller { addr: *stream.remote_addr(), peer: stream.io().connect_info() }
    }
}

/// Refuses a viewer, and gives the handlers the client's address.
async fn authorize(ConnectInfo(caller): ConnectInfo<Caller>, mut request: Request, next: Next) -> Response {
    if let Some(refusal) = refuse_viewer(&caller.peer, &request) {
        return refusal;
    }
    request.extensions_mut().insert(ConnectInfo(caller.addr));
    next.run(request).await
}

struct TlsListener {
    connections: ReceiverStream<io::Result<Incoming>>,
    addr: SocketAddr,
}

impl axum::serve::Listener for TlsListener {
    type Io = Incoming;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Incoming, SocketAddr) {
        while let Some(connection) = self.connections.next().await {
            if let Ok((addr, connection)) = connection.and_then(|it| Ok((it.peer_addr()?, it))) {
                return (connection, addr);
            }
        }
        std::future::pending().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }
}
