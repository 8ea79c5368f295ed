//! [`Listener`] and [`serve`]: a node's HTTP port, in plaintext or with the cluster's TLS.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, RawFd};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::extract::{ConnectInfo, FromRequestParts as _, RawPathParams, Request};
use axum::http::header::{CONNECTION, EXPECT};
use axum::http::{HeaderValue, Method, StatusCode, Version};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto::Builder;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;
use tonic::codegen::Service as _;
use tonic::transport::server::Connected as _;

use super::body::{Reading, Source};
use super::connection::socket::{Accepted, Stream};
use super::connection::{self, Callers, LINGER_TIMEOUT, PROTOCOL, STREAM_END, Streams};
use super::meter::{Admission, ExchangeMeter, Farewell, Place};
use super::relay::marked_response;
use super::stream::declared_length;
use crate::shard::error::RETRY;
use crate::shard::{Error, Result};
use crate::tls::incoming::{ListenerOptions, Peer, Unserved, UnservedCallback, incoming};
use crate::tls::{Clients, ServerTls, TlsFiles};

/// Pause after a failure to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Size of a request body that is skipped after an early response. A larger one ends its connection.
const SKIPPED_BYTES: u64 = 64 << 10;

/// Time for which a connection without room stays open, so that its client can read the refusal.
const REFUSAL_TIME: Duration = Duration::from_millis(500);

/// The responses on a connection that is ended before its request had any effect.
const UNAVAILABLE: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\n\
    metasrv-outcome: retry\r\ncontent-length: 0\r\n\r\n";
const TIMEOUT: &[u8] = b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

/// A port for [`serve`]. `Process` creates one from the standard settings.
pub struct Listener {
    tcp: TcpListener,
    tls: Option<ServerTls>,
    /// The cluster and the keyspace whose sidecars may use the port.
    keyspace: Option<(u64, String)>,
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").field("tcp", &self.tcp).field("has_tls", &self.has_tls()).finish()
    }
}

impl Listener {
    /// Returns a port without TLS.
    pub fn plain(tcp: TcpListener) -> Listener {
        Listener { tcp, tls: None, keyspace: None }
    }

    /// Returns a port with TLS 1.3, which reloads `files` when they change. Set `info.port_has_tls` in the node's
    /// [options](crate::shard::NodeOptions), or other nodes forward to it in plaintext.
    ///
    /// # Errors
    /// The files cannot be read, or include no certificate of this node.
    pub fn with_tls(tcp: TcpListener, files: TlsFiles, clients: Clients) -> Result<Listener> {
        let tls = ServerTls::new(files, clients, PROTOCOL).map_err(Error::failed)?;
        Ok(Listener { tls: Some(tls), ..Listener::plain(tcp) })
    }

    /// Like [`Listener::with_tls`], but also offers HTTP/2.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub fn with_tls_and_http2(tcp: TcpListener, files: TlsFiles, clients: Clients) -> Result<Listener> {
        let tls = ServerTls::with_protocols(files, clients, vec![connection::HTTP2_PROTOCOL, PROTOCOL]);
        Ok(Listener { tls: Some(tls.map_err(Error::failed)?), ..Listener::plain(tcp) })
    }

    /// Names the keyspace that the port serves, and so admits the certificate of that keyspace's sidecars.
    #[must_use]
    pub fn with_keyspace(self, cluster: u64, keyspace: &str) -> Listener {
        Listener { keyspace: Some((cluster, keyspace.to_owned())), ..self }
    }

    /// Returns whether the port expects TLS.
    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }
}

/// Serves `app` until the future is dropped. Handlers can extract `ConnectInfo<SocketAddr>`.
///
/// If the port asks for certificates, a client without [data access](Peer::require_keyspace_access) gets status 403,
/// except for `GET /metrics`.
///
/// # Errors
/// None. After a failure to accept a connection, it pauses and goes on.
pub async fn serve(listener: Listener, app: axum::Router) -> io::Result<()> {
    let routes = Routes::new(app);
    serve_port(listener, Callers::Service, None, move |request| routes.respond(request)).await;
    Ok(())
}

/// A service's routes, and a copy for the scrapes of clients without data access.
#[derive(Clone)]
struct Routes {
    app: axum::Router,
    scrapes: axum::Router,
}

impl Routes {
    fn new(app: axum::Router) -> Routes {
        // `with_state` prepares the routes once, instead of for each request.
        Routes {
            scrapes: app.clone().layer(from_fn(refuse_parameters)).with_state(()),
            app: app.with_state(()),
        }
    }

    fn respond(&self, request: Request) -> impl Future<Output = Response> + Send + use<> {
        let routes = if request.extensions().get::<Refusal>().is_some() { &self.scrapes } else { &self.app };
        routes.clone().call(request).map(|Ok::<_, Infallible>(response)| response)
    }
}

/// Serves a port until the future is dropped. Its connections then close once they are idle.
pub async fn serve_port<F: Future<Output = Response> + Send + 'static>(
    Listener { tcp, tls, keyspace }: Listener,
    callers: Callers,
    room: Option<Arc<dyn Admission>>,
    respond: impl Fn(Request) -> F + Clone + Send + 'static,
) {
    let (settings, told) = (Arc::new(connection::server(callers)), log_refusals());
    let highest = room.as_ref().map_or(RawFd::MAX, |room| room.highest_descriptor());
    let (is_open, mut full_since) = (watch::Sender::new(()), None);
    let mut spawn = async move |stream: Box<dyn Stream>, peer: Peer, addr| {
        let place = match &room {
            Some(room) => Some(
                room.admit(stream.as_fd().as_raw_fd(), callers == Callers::Public, &mut full_since).await,
            ),
            None => None,
        };
        let access = match &keyspace {
            Some((cluster, keyspace)) => peer.require_keyspace_access(*cluster, keyspace),
            None => peer.require_data_access(),
        };
        let refusal = access.err().map(|status| Refusal(status.message().into()));
        // A sidecar would pass /metrics on to its application, like any other path.
        let caller = Caller { addr, peer, refusal, may_scrape: callers == Callers::Service };
        tokio::spawn(caller.serve(
            stream,
            place,
            Arc::clone(&settings),
            is_open.subscribe(),
            respond.clone(),
        ));
    };
    if tls.is_some() {
        let (mut connections, accept) = incoming(tcp, ListenerOptions { tls, highest, told });
        let serve = async move {
            while let Some(connection) = connections.next().await {
                if let Ok((addr, connection)) = connection.and_then(|it| Ok((it.peer_addr()?, it))) {
                    let peer = connection.connect_info();
                    spawn(Box::new(connection), peer, addr).await;
                }
            }
        };
        tokio::join!(accept, serve);
        return;
    }
    loop {
        match tcp.accept().await {
            Ok((stream, addr)) => spawn(Box::new(stream), Peer::default(), addr).await,
            Err(error) => {
                told(Unserved::Exhausted, "", &error.to_string());
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// A response extension that closes the connection once its requests have ended. HTTP/2 has no header for that.
#[derive(Clone)]
pub(super) struct EndsConnection;

/// The client of a connection.
struct Caller {
    addr: SocketAddr,
    peer: Peer,
    refusal: Option<Refusal>,
    /// Whether `GET /metrics` is exempt from the refusal.
    may_scrape: bool,
}

/// The reason why a client has no access to the port's data.
#[derive(Clone)]
struct Refusal(Arc<str>);

impl Refusal {
    fn response(&self) -> Response {
        (StatusCode::FORBIDDEN, format!("{}\n", self.0)).into_response()
    }
}

/// Resolves when a connection must give up its place.
async fn displaced(place: Option<&Place>) {
    match place {
        Some(place) if place.is_refused => sleep(REFUSAL_TIME).await,
        Some(place) => place.meter.end_signal().notified().await,
        None => std::future::pending().await,
    }
}

impl Caller {
    /// Returns the response to a client without data access. A scrape passes, with the refusal as an extension.
    fn refuse(&self, request: &mut Request) -> Option<Response> {
        let refusal = self.refusal.as_ref()?;
        if self.may_scrape && request.method() == Method::GET && request.uri().path() == "/metrics" {
            request.extensions_mut().insert(refusal.clone());
            return None;
        }
        Some(refusal.response())
    }

    async fn serve<F: Future<Output = Response> + Send + 'static>(
        self,
        stream: Box<dyn Stream>,
        place: Option<Place>,
        settings: Arc<Builder<Streams>>,
        mut is_open: watch::Receiver<()>,
        respond: impl Fn(Request) -> F + Clone + Send + 'static,
    ) {
        let meter = place.as_ref().map(|place| Arc::clone(&place.meter));
        let (socket, closer) = Accepted::new(stream, meter.clone());
        let (ends_response, is_refused) =
            (Arc::clone(&socket.ends_response), place.as_ref().is_some_and(|place| place.is_refused));
        let should_end = Arc::new(Notify::new());
        let end = Arc::clone(&should_end);
        let service = service_fn(move |request: Request<Incoming>| {
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(ConnectInfo(self.addr));
            if self.peer.0.is_some() {
                request.extensions_mut().insert(self.peer.clone());
            }
            let refusal = is_refused.then(refuse_connection).or_else(|| self.refuse(&mut request));
            let ends_response = (request.version() == Version::HTTP_10).then(|| Arc::clone(&ends_response));
            let end = (request.version() == Version::HTTP_2).then(|| Arc::clone(&end));
            let (respond, meter) = (respond.clone(), meter.clone());
            // hyper reads on before it polls the future. In HTTP/2, only that future knows its stream.
            let begun = meter
                .clone()
                .filter(|_| request.version() != Version::HTTP_2)
                .map(|it| it.begin_exchange(None));
            // An unboxed future would enlarge the task of each idle connection.
            Box::pin(async move {
                let metered =
                    begun.or_else(|| Some(meter?.begin_exchange(STREAM_END.try_with(Arc::clone).ok())));
                let response = match refusal {
                    Some(refusal) => refusal,
                    None => exchange(request, respond, metered.as_ref(), ends_response).await,
                };
                metered.into_iter().for_each(|it| it.record_response(!response.status().is_server_error()));
                if let Some(end) = end.filter(|_| response.extensions().get::<EndsConnection>().is_some()) {
                    end.notify_one();
                }
                Ok::<_, Infallible>(response)
            })
        });
        // The box is freed at an upgrade, while this task waits for the connection's end.
        let mut connection = Box::pin(settings.serve_connection_with_upgrades(TokioIo::new(socket), service));
        let served = async {
            tokio::select! {
                biased;
                ended = &mut connection => return ended,
                _ = is_open.changed() => {}
                () = should_end.notified() => {}
            }
            connection.as_mut().graceful_shutdown();
            connection.as_mut().await
        };
        let mut displaced = pin!(displaced(place.as_ref()));
        let has_failed = tokio::select! {
            biased;
            ended = served => Some(ended.is_err()),
            () = &mut displaced => None,
        };
        let meter = place.as_ref().map(|place| &place.meter);
        let farewell = meter.and_then(|meter| meter.farewell());
        drop(connection);
        match (farewell, has_failed) {
            (Some(Farewell::Unavailable), _) => closer.close_with(UNAVAILABLE),
            (Some(Farewell::Timeout), _) => closer.close_with(TIMEOUT),
            (None, None) => {}
            (None, Some(has_failed)) => {
                meter.into_iter().for_each(|meter| meter.record_close());
                // The client sees any failure as the end of its connection.
                tokio::select! {
                    () = closer.close(has_failed) => {}
                    () = displaced => {}
                }
            }
        }
    }
}

/// Responds to a request, and prepares the end of its connection. `ends_response` is that of an HTTP/1.0 connection.
async fn exchange<F: Future<Output = Response>>(
    mut request: Request,
    respond: impl FnOnce(Request) -> F,
    metered: Option<&Arc<dyn ExchangeMeter>>,
    ends_response: Option<Arc<AtomicBool>>,
) -> Response {
    metered.into_iter().for_each(|it| Arc::clone(it).attach(request.extensions_mut()));
    let (version, waits_for_100) = (request.version(), request.headers().contains_key(EXPECT));
    let body = request.body_mut();
    let can_be_skipped = !waits_for_100 && body.size_hint().exact().is_some_and(|it| it <= SKIPPED_BYTES);
    let upload = (!body.is_end_stream()).then(|| {
        let mut source = Source::new(std::mem::take(body), version);
        metered.into_iter().for_each(|it| source.watch_sender(Arc::clone(it).begin_upload()));
        let (pipe, (is_read, dropped)) = (source.share(), oneshot::channel::<()>());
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

/// Returns the response on a connection for which there is no room.
fn refuse_connection() -> Response {
    let response = marked_response(RETRY, "too many connections are open; raise `ulimit -n`");
    ([(CONNECTION, "close")], response).into_response()
}

/// Refuses a scrape that has matched a route such as `/{key}`, for which `metrics` is a key.
async fn refuse_parameters(request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    let parameters = RawPathParams::from_request_parts(&mut parts, &()).await;
    let has_key = parameters.is_ok_and(|parameters| parameters.iter().next().is_some());
    match parts.extensions.get::<Refusal>().filter(|_| has_key) {
        Some(refusal) => refusal.response(),
        None => next.run(Request::from_parts(parts, body)).await,
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::any;

    use super::*;

    #[tokio::test]
    async fn a_client_without_data_access_reaches_only_the_route_for_metrics() {
        let refusal = Some(Refusal("no identity".into()));
        let caller =
            Caller { addr: ([127, 0, 0, 1], 1).into(), peer: Peer::default(), refusal, may_scrape: true };
        for (route, method, path, status) in [
            ("/metrics", "GET", "/metrics", 200),
            ("/metrics", "PUT", "/metrics", 403),
            ("/{key}", "GET", "/metrics", 403),
            ("/{*rest}", "GET", "/metrics", 403),
            ("/ready", "GET", "/ready", 403),
        ] {
            let routes = Routes::new(axum::Router::new().route(route, any(async || "data")));
            let mut request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
            let response = match caller.refuse(&mut request) {
                Some(response) => response,
                None => routes.respond(request).await,
            };
            assert_eq!(response.status(), status, "{method} {path} on {route}");
        }
    }
}
