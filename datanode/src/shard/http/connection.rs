//! The settings of every HTTP connection of a node: limits for heads, windows, and the timers that find dead connections.
//!
//! One HTTP/2 connection carries the calls of many clients. Its limits are therefore set so that no single call ends it.

pub(crate) mod socket;
mod watchdog;

use std::os::fd::{AsFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use hyper::rt::Executor;
use hyper_util::client::legacy::{Builder as ClientBuilder, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto::Builder as ServerBuilder;
use socket2::{SockRef, TcpKeepalive};
use tokio::sync::Notify;

/// The protocol that nodes offer each other through ALPN.
pub(super) const PROTOCOL: &[u8] = b"http/1.1";

/// The protocol of nodes that also speak HTTP/2.
pub(super) const HTTP2_PROTOCOL: &[u8] = b"h2";

/// Maximum size of a head: its target, and the names and values of its headers.
const MAX_HEAD_BYTES: usize = 64 << 10;

/// Maximum number of headers in a head.
const MAX_HEADERS: usize = 256;

/// The limits of the parsers. They leave room for the headers that nodes add, and for the 32 bytes that HTTP/2 adds to each.
const PARSED_HEAD_BYTES: u32 = 2 * MAX_HEAD_BYTES as u32;
const PARSED_HEADERS: usize = MAX_HEADERS + 32;

/// Size of a head that every common HTTP/2 server accepts. Some close the connection after a larger one.
#[cfg(feature = "internal")]
const HARMLESS_HEAD_BYTES: usize = 8_000;

/// Number of unread bytes that one HTTP/2 stream may hold.
pub const STREAM_WINDOW: u32 = 128 << 10;

/// The same for a connection. It is large, so that streams with stalled readers do not block the others.
const CONNECTION_WINDOW: u32 = 1 << 30;

/// Number of bytes that the kernel queues for a sidecar's client, beyond those in flight. Without a limit it queues
/// megabytes, and a slow reader looks like one that has stopped.
const UNSENT_BYTES: u32 = 128 << 10;

/// Number of cancelled calls that may wait in a connection, as they do while this process stalls.
const MAX_CANCELLED_CALLS: usize = 65_536;

/// Number of invalid or late frames after which a port for end users closes an HTTP/2 connection.
const MAX_STREAM_ERRORS: usize = 65_536;

pub(super) const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const APP_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for connecting, together with the TLS handshake.
pub(super) const TLS_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which an idle connection to another node is reused.
const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for which an idle connection to the application is reused. An application that closes one looks like a lost
/// response, and common servers do so after two seconds or more.
const APP_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which a client may keep an upgraded connection open after the server has closed it.
pub(super) const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(20);

/// After its last response, a closed connection is read for at most this time, and until a silence of [`LINGER_SILENCE`].
pub(super) const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
const LINGER_SILENCE: Duration = Duration::from_secs(5);

/// Time without a sign of life after which a connection counts as dead. Probes begin after half of it.
#[derive(Clone, Copy)]
struct Silence(Duration);

impl Silence {
    /// For a connection to another node.
    const PEER: Silence = Silence(Duration::from_secs(10));
    /// For an accepted connection.
    const CLIENT: Silence = Silence(Duration::from_secs(120));

    /// Number of keepalive probes.
    const PROBES: u32 = 5;

    fn before_probes(self) -> Duration {
        self.0 / 2
    }

    fn between_probes(self) -> Duration {
        self.before_probes() / Silence::PROBES
    }

    /// Makes the kernel probe the socket while it is idle.
    fn apply(self, socket: &impl AsFd) {
        let probes = TcpKeepalive::new()
            .with_time(self.before_probes())
            .with_interval(self.between_probes())
            .with_retries(Silence::PROBES);
        let socket = SockRef::from(socket);
        // Setting an option fails only on a connection that is already closed.
        let _ = socket.set_tcp_nodelay(true).and_then(|()| socket.set_tcp_keepalive(&probes));
    }
}

/// The receiver of a client's requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Receiver {
    /// Another node.
    Peer,
    /// A sidecar's application.
    App,
}

/// The descriptors that a client may use.
#[derive(Clone, Copy)]
pub struct Allowance {
    /// Number of idle connections to one server.
    pub idle: usize,
    /// Highest descriptor of a connection.
    pub highest: RawFd,
}

impl Allowance {
    /// The allowance in a process that does not divide its descriptors.
    pub const ANY: Allowance = Allowance { idle: 256, highest: RawFd::MAX };
}

/// Returns the settings of an HTTP client.
pub(super) fn client(receiver: Receiver, is_http2: bool) -> ClientBuilder {
    let mut builder = Client::builder(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .pool_timer(TokioTimer::new())
        .http1_max_headers(PARSED_HEADERS)
        .http2_only(is_http2)
        .http2_max_header_list_size(PARSED_HEAD_BYTES)
        .http2_initial_stream_window_size(STREAM_WINDOW)
        .http2_initial_connection_window_size(CONNECTION_WINDOW)
        // Each frame that was in flight when its call was cancelled may count as an error, for the connection's whole life.
        .http2_max_local_error_reset_streams(None);
    match receiver {
        Receiver::Peer => builder
            .pool_idle_timeout(PEER_IDLE_TIMEOUT)
            .http2_keep_alive_while_idle(true)
            .http2_keep_alive_interval(Silence::PEER.before_probes())
            .http2_keep_alive_timeout(Silence::PEER.before_probes()),
        // gRPC servers close a connection that sends pings.
        Receiver::App => builder.pool_idle_timeout(APP_IDLE_TIMEOUT),
    };
    builder
}

/// The clients of a port.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "internal"), allow(dead_code))]
pub enum Callers {
    /// End users, and no other node.
    Public,
    /// Also other sidecars, or the sidecar's application.
    Sidecars,
    /// Other nodes of the shard layer, and the clients of a service's own routes.
    Service,
}

tokio::task_local! {
    /// Ends the task of the current HTTP/2 stream, which resets the stream.
    pub(super) static STREAM_END: Arc<Notify>;
}

/// Runs each HTTP/2 stream in a task that can be ended. hyper does not poll a body while the client's window is closed.
#[derive(Clone)]
pub(super) struct Streams;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let end = Arc::new(Notify::new());
        tokio::spawn(STREAM_END.scope(Arc::clone(&end), async move {
            tokio::select! {
                biased;
                () = stream => {}
                () = end.notified() => {}
            }
        }));
    }
}

/// Returns the settings of a port.
pub(super) fn server(callers: Callers) -> ServerBuilder<Streams> {
    let mut builder = ServerBuilder::new(Streams);
    builder.http1().max_headers(PARSED_HEADERS).max_buf_size(PARSED_HEAD_BYTES as usize);
    let mut http2 = builder.http2();
    http2
        .timer(TokioTimer::new())
        .keep_alive_interval(Silence::CLIENT.before_probes())
        .keep_alive_timeout(Silence::CLIENT.before_probes())
        .max_header_list_size(PARSED_HEAD_BYTES)
        .max_pending_accept_reset_streams(MAX_CANCELLED_CALLS)
        .max_local_error_reset_streams((callers != Callers::Sidecars).then_some(MAX_STREAM_ERRORS))
        .initial_stream_window_size(STREAM_WINDOW);
    match callers {
        // A service's own routes may accept WebSockets over HTTP/2.
        Callers::Service => http2.enable_connect_protocol(),
        // A sidecar limits the number of calls itself.
        _ => http2.max_concurrent_streams(None).initial_connection_window_size(CONNECTION_WINDOW),
    };
    builder
}

/// Returns the size of a head, as its limit counts it.
pub fn head_bytes(target: &str, headers: &HeaderMap) -> usize {
    headers.iter().fold(target.len(), |sum, (name, value)| sum + name.as_str().len() + value.len())
}

/// Checks a head against the limits. The node that receives it first does so, before it adds any header.
pub fn check_head(target: &str, headers: &HeaderMap) -> Result<(), String> {
    match (headers.len(), head_bytes(target, headers)) {
        (count, _) if count > MAX_HEADERS => {
            Err(format!("has {count} headers, and the limit is {MAX_HEADERS}"))
        }
        (_, bytes) if bytes > MAX_HEAD_BYTES => {
            Err(format!("has a head of {bytes} bytes, and the limit is {MAX_HEAD_BYTES}"))
        }
        _ => Ok(()),
    }
}

/// Returns whether a request may share an HTTP/2 connection to a server whose limit for heads is unknown.
#[cfg(feature = "internal")]
pub fn is_harmless_head(target: &str, headers: &HeaderMap) -> bool {
    // HTTP/2 counts 32 bytes for each header, and has four more for the request line.
    head_bytes(target, headers) + 32 * (headers.len() + 4) <= HARMLESS_HEAD_BYTES
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::body::Body;
    use axum::response::Response;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::time::{Instant, timeout};

    use super::*;

    /// Serves a connection, and returns the time after which it has ended, up to an hour.
    async fn life_of(connection: DuplexStream) -> Option<Duration> {
        let (began, builder) = (Instant::now(), server(Callers::Public));
        let service = service_fn(|_| async { Ok::<_, Infallible>(Response::new(Body::empty())) });
        let serve = builder.serve_connection(TokioIo::new(connection), service);
        timeout(Duration::from_secs(3_600), serve).await.ok().map(|_| began.elapsed())
    }

    /// The preface of an HTTP/2 client, with empty settings.
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

    #[tokio::test(start_paused = true)]
    async fn trailers_that_cross_an_early_response_end_no_connection() {
        let frames = |flags: u8, block: &[u8]| -> Vec<u8> {
            let frame =
                |id: u32| [&[0, 0, block.len() as u8, 1, flags], &id.to_be_bytes()[..], block].concat();
            (1..1_000).step_by(2).flat_map(frame).collect()
        };
        let (mut client, connection) = duplex(1 << 20);
        let life = tokio::spawn(life_of(connection));
        // The heads of `POST http://a/`, and later the trailer `b: c`.
        client.write_all(&[PREFACE, &frames(4, b"\x83\x86\x84\x01\x01a")].concat()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
        client.write_all(&frames(5, b"\0\x01b\x01c")).await.unwrap();
        assert!(life.await.unwrap() >= Some(Silence::CLIENT.0));
    }

    #[tokio::test(start_paused = true)]
    async fn an_http2_client_stays_only_while_it_answers_pings() {
        let (mut paused, connection) = duplex(1 << 16);
        paused.write_all(PREFACE).await.unwrap();
        assert_eq!(life_of(connection).await, Some(Silence::CLIENT.0));

        let (quiet, connection) = duplex(1 << 16);
        let (_sender, driver) = h2::client::handshake(quiet).await.unwrap();
        tokio::spawn(driver);
        assert_eq!(life_of(connection).await, None);
    }
}
