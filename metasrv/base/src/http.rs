//! The HTTP/1 listener, which serves `/livez`, `/readyz`, `/metrics` and the web console.
//!
//! `/livez` reports whether the process is making progress. An orchestrator restarts the process if not, so
//! liveness must not depend on anything external. `/readyz` reports whether the replica should receive
//! requests. A [`HealthSource`] decides both.
//!
//! The listener limits the size of headers, the time to send them, and the number of connections.

use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use metasrv_core::time::Clock as _;
use metasrv_tls::{Clients, Identity, ServerTls};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use crate::clock::SystemClock;
use crate::conditions::Kind;
use crate::faults::Faults;
use crate::metrics::Metrics;

/// Maximum number of concurrent connections: 64 for probes and scrapers, and 48 for the console. Further ones
/// wait in the accept queue.
const MAX_CONNECTIONS: usize = 112;

/// Maximum size of the request line and headers together, in bytes. hyper requires at least 8 KiB.
const MAX_HEADER_BYTES: usize = 16 * 1024;

/// Maximum number of headers in a request. A browser sends about twenty.
const MAX_HEADERS: usize = 64;

/// Time within which a request's headers must arrive, counted from the start of the connection or the last
/// response.
const HEADER_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum lifetime of a connection, so that a client that never reads cannot hold a connection slot forever.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(600);

/// Time that responses in flight get to finish at shutdown. Responses are small, so a short time suffices.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Pause after `accept` fails, which usually means that the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Size of a connection's kernel send buffer. The default grows to megabytes, which would hide a stalled
/// reader of a stream for an hour.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

/// The state of an HTTP connection. Each request carries it as an `Arc<Connection>` extension.
pub struct Connection {
    /// The identity in the client's certificate, if the client presented one.
    pub identity: Option<Identity>,
    /// A permit that a handler can attach, and that is released when the connection closes.
    pub permit: OnceLock<OwnedSemaphorePermit>,
    close_timeout: watch::Sender<Duration>,
}

impl Connection {
    /// Closes the connection after the given time, unless this method is called again before then.
    pub fn end_after(&self, patience: Duration) {
        self.close_timeout.send_replace(patience);
    }

    async fn wait_for_timeout(&self) {
        let mut patience = self.close_timeout.subscribe();
        loop {
            let left = *patience.borrow_and_update();
            if tokio::time::timeout(left, patience.changed()).await.is_err() {
                return;
            }
        }
    }
}

/// The result of one readiness check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadinessCheck {
    /// Name of the check, as shown by `/readyz`.
    pub name: &'static str,
    /// A description of the healthy state, or of the failure.
    pub outcome: Result<String, String>,
}

/// Provides the liveness and readiness of a replica.
pub trait HealthSource: Send + Sync {
    /// Checks that the process is making progress. The result must not depend on anything outside the
    /// process.
    ///
    /// # Errors
    /// A description of the stalled component.
    fn live(&self) -> Result<(), String>;

    /// Runs all readiness checks. The replica is ready if every check passes.
    fn checks(&self) -> Vec<ReadinessCheck>;
}

/// A bound HTTP port and its TLS settings.
pub struct HttpPort {
    /// The socket on which connections are accepted.
    pub listener: TcpListener,
    /// The TLS configuration, and whether clients need a certificate. `None` serves plaintext.
    pub tls: Option<(ServerTls, Clients)>,
}

struct HttpState {
    source: Arc<dyn HealthSource>,
    metrics: Arc<Metrics>,
}

/// Serves the health, metrics and console routes until `shutdown` resolves, then lets responses in flight
/// finish.
pub async fn serve<S: HealthSource + 'static>(
    port: HttpPort,
    source: Arc<S>,
    metrics: Arc<Metrics>,
    faults: Option<Faults>,
    console: Router,
    shutdown: impl Future<Output = ()>,
) {
    let mut router = router(source, Arc::clone(&metrics)).merge(console);
    if let Some(faults) = faults {
        router = router.merge(faults_router(faults));
    }
    let exhausted =
        |why: &str| metrics.found.raise(Kind::ConnectionsExhausted, "HTTP port", why, SystemClock.now());
    serve_routes(port, router, exhausted, shutdown).await;
}

/// Serves `router` with this module's limits on connections and headers. Calls `exhausted` with the error
/// whenever `accept` fails.
pub async fn serve_routes(
    port: HttpPort,
    router: Router,
    exhausted: impl Fn(&str),
    shutdown: impl Future<Output = ()>,
) {
    let HttpPort { listener, tls } = port;
    let places = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut connections = JoinSet::new();
    tokio::pin!(shutdown);
    loop {
        let accepted = async {
            let place = Arc::clone(&places).acquire_owned().await;
            (place, listener.accept().await)
        };
        tokio::select! {
            biased;
            () = &mut shutdown => break,
            Some(_) = connections.join_next() => {}
            (place, accepted) = accepted => match (place, accepted) {
                (Ok(place), Ok((stream, _))) => {
                    // Ignore a failure, because the connection also works with the default buffer size.
                    let _ = socket2::SockRef::from(&stream).set_send_buffer_size(SEND_BUFFER_BYTES);
                    let (router, tls) = (router.clone(), tls.clone());
                    connections.spawn(async move {
                        match tls {
                            None => serve_connection(stream, None, router).await,
                            Some((tls, clients)) => serve_tls_connection(&tls, clients, stream, router).await,
                        }
                        drop(place);
                    });
                }
                (_, Err(error)) => {
                    exhausted(&error.to_string());
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
                // Unreachable, because the semaphore is never closed.
                (Err(_), Ok(_)) => break,
            },
        }
    }
    drop(listener);
    let drained = async { while connections.join_next().await.is_some() {} };
    // Connections that remain after the timeout are idle or stalled. Dropping the set aborts them.
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, drained).await;
}

fn router<S: HealthSource + 'static>(source: Arc<S>, metrics: Arc<Metrics>) -> Router {
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(render_metrics))
        .fallback(not_found)
        .with_state(Arc::new(HttpState { source, metrics }))
}

/// Returns the fault injection routes, which are served only with `--fault-injection`.
fn faults_router(faults: Faults) -> Router {
    Router::new().route("/faults/{fault}", post(inject_fault)).with_state(faults)
}

async fn inject_fault(
    State(faults): State<Faults>,
    Path(fault): Path<String>,
    query: Query<HashMap<String, String>>,
) -> Response {
    let Some(Ok(millis)) = query.get("ms").map(|millis| millis.parse::<u64>()) else {
        return text_response(
            StatusCode::BAD_REQUEST,
            "the parameter ms is required: the duration of the fault in milliseconds\n".to_owned(),
        );
    };
    match faults.inject(&fault, Duration::from_millis(millis), SystemClock.now()) {
        Ok(()) => text_response(StatusCode::OK, "ok\n".to_owned()),
        Err(why) => text_response(StatusCode::NOT_FOUND, why + "\n"),
    }
}

/// Serves a connection over TLS. If client certificates are required, a client without one can reach only
/// `/livez` and `/readyz`.
async fn serve_tls_connection(tls: &ServerTls, clients: Clients, stream: TcpStream, router: Router) {
    let (stream, identity) = match tokio::time::timeout(HEADER_TIMEOUT, tls.accept(stream)).await {
        Ok(Ok(shaken)) => shaken,
        Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed on the HTTP port"),
        Err(_) => return tracing::debug!("TLS handshake timed out on the HTTP port"),
    };
    let is_known = clients == Clients::None || identity.is_some();
    serve_connection(stream, identity, if is_known { router } else { router.layer(from_fn(only_probes)) })
        .await;
}

async fn only_probes(request: Request, next: Next) -> Response {
    match request.uri().path() {
        "/livez" | "/readyz" => next.run(request).await,
        _ => text_response(
            StatusCode::FORBIDDEN,
            "this port requires a client certificate. To open the console without a certificate in the browser, run `metactl console`\n"
                .to_owned(),
        ),
    }
}

/// Serves one connection until it closes. Errors affect only that client, so they are logged at debug level.
async fn serve_connection<IO: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: IO,
    identity: Option<Identity>,
    router: Router,
) {
    let patience = watch::Sender::new(CONNECTION_LIFETIME);
    let shared = Arc::new(Connection { identity, permit: OnceLock::new(), close_timeout: patience });
    let router = tower::Layer::layer(&Extension(Arc::clone(&shared)), router);
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES)
        .max_headers(MAX_HEADERS)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    let ended = tokio::select! {
        ended = tokio::time::timeout(CONNECTION_LIFETIME, connection) => ended,
        () = shared.wait_for_timeout() => return tracing::debug!("closed an HTTP connection whose client stopped reading"),
    };
    match ended {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "HTTP connection failed"),
        Err(_) => tracing::debug!("closed an HTTP connection that reached its maximum lifetime"),
    }
}

async fn livez(State(shared): State<Arc<HttpState>>) -> Response {
    match shared.source.live() {
        Ok(()) => text_response(StatusCode::OK, "ok\n".to_owned()),
        Err(why) => text_response(StatusCode::SERVICE_UNAVAILABLE, format!("not live: {why}\n")),
    }
}

async fn readyz(
    State(shared): State<Arc<HttpState>>,
    Query(query): Query<HashMap<String, String>>,
) -> Response {
    let checks = shared.source.checks();
    let ready = checks.iter().all(|check| check.outcome.is_ok());
    let code = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let verbose = query.get("verbose").is_some_and(|value| value != "false" && value != "0");
    let mut body = String::new();
    for check in &checks {
        match &check.outcome {
            Ok(found) if verbose => body.push_str(&format!("[ok]     {}: {found}\n", check.name)),
            Ok(_) => {}
            Err(wrong) if verbose => body.push_str(&format!("[failed] {}: {wrong}\n", check.name)),
            Err(wrong) => body.push_str(&format!("not ready: {}: {wrong}\n", check.name)),
        }
    }
    if ready || verbose {
        body.push_str(if ready { "ok\n" } else { "not ready\n" });
    }
    text_response(code, body)
}

async fn render_metrics(State(shared): State<Arc<HttpState>>) -> Response {
    match shared.metrics.render() {
        Ok(body) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], body).into_response(),
        Err(error) => {
            tracing::error!(%error, "failed to render metrics");
            text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("failed to render metrics: {error}\n"))
        }
    }
}

async fn not_found(uri: Uri) -> Response {
    let message = format!(
        "{} was not found. This port serves /livez, /readyz, /readyz?verbose and /metrics, and the console at / \
         unless it is off.\nA proxy that serves the console under a path must remove that path. In nginx, end both \
         `location` and `proxy_pass` with a slash.\n",
        uri.path()
    );
    text_response(StatusCode::NOT_FOUND, message)
}

fn text_response(code: StatusCode, body: String) -> Response {
    (code, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], body).into_response()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::oneshot;

    use super::*;

    /// A health source whose readiness a test can toggle.
    #[derive(Default)]
    struct Switch {
        ready: AtomicBool,
    }

    impl HealthSource for Switch {
        fn live(&self) -> Result<(), String> {
            Ok(())
        }

        fn checks(&self) -> Vec<ReadinessCheck> {
            let store = if self.ready.load(Ordering::Relaxed) {
                Ok("answers".to_owned())
            } else {
                Err("silent".to_owned())
            };
            vec![
                ReadinessCheck { name: "store", outcome: store },
                ReadinessCheck { name: "leaving", outcome: Ok("no".to_owned()) },
            ]
        }
    }

    struct Server {
        addr: SocketAddr,
        source: Arc<Switch>,
        _stop: oneshot::Sender<()>,
    }

    async fn server() -> Server {
        server_with(None).await
    }

    async fn server_with(faults: Option<Faults>) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let source = Arc::new(Switch::default());
        let (stop, stopped) = oneshot::channel::<()>();
        let port = HttpPort { listener, tls: None };
        tokio::spawn(serve(
            port,
            Arc::clone(&source),
            Arc::new(Metrics::new()),
            faults,
            Router::new(),
            async {
                let _ = stopped.await;
            },
        ));
        Server { addr, source, _stop: stop }
    }

    async fn exchange(addr: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        // The server may reset the connection before it has read the whole request.
        let _ = stream.read_to_end(&mut response).await;
        String::from_utf8(response).unwrap()
    }

    async fn get(addr: SocketAddr, path: &str) -> String {
        exchange(addr, &format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")).await
    }

    #[tokio::test]
    async fn readiness_follows_its_checks_and_liveness_does_not() {
        let server = server().await;
        let answer = get(server.addr, "/readyz").await;
        assert!(
            answer.starts_with("HTTP/1.1 503 ") && answer.ends_with("not ready: store: silent\n"),
            "{answer}"
        );
        assert!(get(server.addr, "/livez").await.starts_with("HTTP/1.1 200 "));
        let verbose = get(server.addr, "/readyz?verbose").await;
        assert!(verbose.ends_with("[failed] store: silent\n[ok]     leaving: no\nnot ready\n"), "{verbose}");
        server.source.ready.store(true, Ordering::Relaxed);
        let answer = get(server.addr, "/readyz").await;
        assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("\r\n\r\nok\n"), "{answer}");
    }

    #[tokio::test]
    async fn metrics_are_served_in_the_text_format() {
        let server = server().await;
        let answer = get(server.addr, "/metrics").await;
        assert!(answer.contains("text/plain; version=0.0.4"), "{answer}");
        assert!(answer.contains("\nmetasrv_build_info{commit=\"\",version=\""), "{answer}");
        assert!(get(server.addr, "/").await.starts_with("HTTP/1.1 404 "));
    }

    #[tokio::test]
    async fn faults_are_offered_only_by_a_replica_that_was_started_for_them() {
        let ask = |query: &str| {
            format!("POST /faults/block-loop{query} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
        };
        let usual = server().await;
        assert!(exchange(usual.addr, &ask("?ms=5")).await.starts_with("HTTP/1.1 404 "));
        let faulty = server_with(Some(Faults::default())).await;
        assert!(exchange(faulty.addr, &ask("?ms=5")).await.starts_with("HTTP/1.1 200 "));
        assert!(exchange(faulty.addr, &ask("?ms=x")).await.starts_with("HTTP/1.1 400 "));
        assert!(get(faulty.addr, "/livez").await.starts_with("HTTP/1.1 200 "));
    }

    #[tokio::test]
    async fn too_many_or_too_large_headers_are_refused() {
        let server = server().await;
        let many: String = (0..100).map(|i| format!("x-{i}: 1\r\n")).collect();
        let answer = exchange(server.addr, &format!("GET /livez HTTP/1.1\r\nhost: x\r\n{many}\r\n")).await;
        assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
        let large = "x".repeat(2 * MAX_HEADER_BYTES);
        let answer = exchange(server.addr, &format!("GET /livez HTTP/1.1\r\nhost: {large}\r\n\r\n")).await;
        assert!(!answer.starts_with("HTTP/1.1 2"), "{answer}");
    }

    #[tokio::test]
    async fn shutdown_ends_the_server_though_a_connection_is_idle() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let serving = tokio::spawn(serve(
            HttpPort { listener, tls: None },
            Arc::new(Switch::default()),
            Arc::new(Metrics::new()),
            None,
            Router::new(),
            async {
                let _ = stopped.await;
            },
        ));
        let _idle = TcpStream::connect(addr).await.unwrap();
        assert!(get(addr, "/livez").await.starts_with("HTTP/1.1 200 "));
        stop.send(()).unwrap();
        tokio::time::timeout(Duration::from_secs(5), serving).await.unwrap().unwrap();
    }

    /// Checks that `end_after` closes the connection of a client that does not read its response.
    #[tokio::test(start_paused = true)]
    async fn a_connection_that_nobody_reads_is_cut_off_when_its_route_says_so() {
        const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
        let large = async |Extension(connection): Extension<Arc<Connection>>| {
            connection.end_after(CLOSE_TIMEOUT);
            "x".repeat(1 << 20)
        };
        let ((mut client, server), began) = (tokio::io::duplex(1024), tokio::time::Instant::now());
        client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        serve_connection(server, None, Router::new().route("/", axum::routing::get(large))).await;
        assert_eq!(began.elapsed(), CLOSE_TIMEOUT);
    }
}
