//! [`Listener`] and [`serve`]: a node's HTTP port, in plaintext or with the cluster's TLS.

use std::convert::Infallible;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::extract::{ConnectInfo, Request};
use axum::http::header::{CONNECTION, EXPECT};
use axum::http::{HeaderValue, Method, StatusCode, Version};
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;
use tonic::codegen::Service as _;
use tonic::transport::server::Connected as _;

use super::body::{Reading, Source};
use super::connection::socket::{Accepted, Stream};
use super::connection::{self, Callers, LINGER_TIMEOUT, PROTOCOL};
use super::stream::declared_length;
use crate::shard::{Error, Result};
use crate::tls::incoming::{ListenerOptions, Peer, Unserved, UnservedCallback, incoming};
use crate::tls::{Clients, ServerTls, TlsFiles};

/// Pause after a failure to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Size of a request body that is skipped after an early response. A larger one ends its connection.
const SKIPPED_BYTES: u64 = 64 << 10;

/// The response to a connection for which there is no descriptor.
const EXHAUSTED: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\ncontent-length: 0\r\n\r\n";

/// A port for [`serve`]. `Process` creates one from the standard settings.
pub struct Listener {
    tcp: TcpListener,
    tls: Option<ServerTls>,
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
        let tls = ServerTls::with_protocols(files, clients, vec![connection::HTTP2_PROTOCOL, PROTOCOL]);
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
/// None. After a failure to accept a connection, it pauses and goes on.
pub async fn serve(listener: Listener, app: axum::Router) -> io::Result<()> {
    // This prepares the routes once, instead of for each request.
    let app: axum::Router = app.with_state(());
    let respond =
        move |request: Request| app.clone().call(request).map(|Ok::<_, Infallible>(response)| response);
    serve_port(listener, Callers::Service, RawFd::MAX, respond).await;
    Ok(())
}

/// Serves a port until the future is dropped. Its connections then close once they are idle. A connection whose
/// descriptor is above `highest` is refused.
pub async fn serve_port<F: Future<Output = Response> + Send + 'static>(
    Listener { tcp, tls }: Listener,
    callers: Callers,
    highest: RawFd,
    respond: impl Fn(Request) -> F + Clone + Send + 'static,
) {
    let (settings, told) = (Arc::new(connection::server(callers)), log_refusals());
    let is_open = watch::Sender::new(());
    let spawn = move |stream, peer, addr| {
        let caller = Caller { addr, peer };
        tokio::spawn(caller.serve(stream, Arc::clone(&settings), is_open.subscribe(), respond.clone()));
    };
    if tls.is_some() {
        let (mut connections, accept) = incoming(tcp, ListenerOptions { tls, highest, told });
        let serve = async move {
            while let Some(connection) = connections.next().await {
                if let Ok((addr, connection)) = connection.and_then(|it| Ok((it.peer_addr()?, it))) {
                    let peer = connection.connect_info();
                    spawn(Box::new(connection) as Box<dyn Stream>, peer, addr);
                }
            }
        };
        tokio::join!(accept, serve);
        return;
    }
    loop {
        match tcp.accept().await {
            Ok((stream, addr)) if stream.as_raw_fd() > highest => {
                told(
                    Unserved::Exhausted,
                    &addr.to_string(),
                    "too many connections are open; raise `ulimit -n`",
                );
                let _ = stream.into_std().and_then(|mut stream| stream.write(EXHAUSTED));
            }
            Ok((stream, addr)) => spawn(Box::new(stream), Peer::default(), addr),
            Err(error) => {
                told(Unserved::Exhausted, "", &error.to_string());
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// The client of a connection.
struct Caller {
    addr: SocketAddr,
    peer: Peer,
}

impl Caller {
    async fn serve<F: Future<Output = Response> + Send + 'static>(
        self,
        stream: Box<dyn Stream>,
        settings: Arc<Builder<TokioExecutor>>,
        mut is_open: watch::Receiver<()>,
        respond: impl Fn(Request) -> F + Clone + Send + 'static,
    ) {
        let (socket, closer) = Accepted::new(stream);
        let ends_response = Arc::clone(&socket.ends_response);
        let service = service_fn(move |request: Request<Incoming>| {
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(ConnectInfo(self.addr));
            let (refusal, respond) = (refuse_viewer(&self.peer, &request), respond.clone());
            let ends_response = (request.version() == Version::HTTP_10).then(|| Arc::clone(&ends_response));
            // An unboxed future would enlarge the task of each idle connection.
            Box::pin(async move {
                Ok::<_, Infallible>(match refusal {
                    Some(refusal) => refusal,
                    None => exchange(request, respond, ends_response).await,
                })
            })
        });
        // The box is freed at an upgrade, while this task waits for the connection's end.
        let mut connection = Box::pin(settings.serve_connection_with_upgrades(TokioIo::new(socket), service));
        let ended = tokio::select! {
            biased;
            ended = &mut connection => ended,
            _ = is_open.changed() => {
                connection.as_mut().graceful_shutdown();
                connection.as_mut().await
            }
        };
        drop(connection);
        // The client sees any failure as the end of its connection.
        closer.close(ended.is_err()).await;
    }
}

/// Responds to a request, and prepares the end of its connection. `ends_response` is that of an HTTP/1.0 connection.
async fn exchange<F: Future<Output = Response>>(
    mut request: Request,
    respond: impl FnOnce(Request) -> F,
    ends_response: Option<Arc<AtomicBool>>,
) -> Response {
    let (version, waits_for_100) = (request.version(), request.headers().contains_key(EXPECT));
    let body = request.body_mut();
    let can_be_skipped = !waits_for_100 && body.size_hint().exact().is_some_and(|it| it <= SKIPPED_BYTES);
    let upload = (!body.is_end_stream()).then(|| {
        let (pipe, (is_read, dropped)) =
            (Source::new(std::mem::take(body), version).share(), oneshot::channel::<()>());
        *body = pipe.read_once(Reading { kept: Some(Box::new(is_read)), ..Reading::default() });
        (pipe, dropped)
    });
    let upload = upload.filter(|_| version != Version::HTTP_2);
    let mut response = respond(request).await;
    // hyper closes a connection with an unread body, on which the client might already send its next request.
    match upload.filter(|(pipe, _)| !pipe.has_ended() && response.status() != StatusCode::SWITCHING_PROTOCOLS)
    {
        Some((pipe, dropped)) if can_be_skipped => {
            tokio::spawn(async move {
                let _ = dropped.await;
                let _ =
                    timeout(LINGER_TIMEOUT, to_bytes(pipe.read_once(Reading::default()), usize::MAX)).await;
            });
        }
        Some(_) => _ = response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close")),
        None => {}
    }
    if let Some(ends_response) = ends_response {
        ends_response.store(declared_length(&response).is_none(), Ordering::Relaxed);
    }
    response
}

/// Returns a callback that logs refused connections, at a falling rate.
fn log_refusals() -> UnservedCallback {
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
fn refuse_viewer(peer: &Peer, request: &Request) -> Option<Response> {
    let is_scrape = request.method() == Method::GET && request.uri().path() == "/metrics";
    let refusal = peer.require_data_access().err().filter(|_| !is_scrape)?;
    Some((StatusCode::FORBIDDEN, format!("{}\n", refusal.message())).into_response())
}
