//! Accepts the connections of a sidecar's ports, within its budget of file descriptors.

use std::convert::Infallible;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, RawFd};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use datanode::internal::{CONNECTION_WINDOW, STREAM_WINDOW, listener_parts, log_refusals, refuse_viewer};
use datanode::shard::http::Listener;
use datanode::tls::incoming::{ListenerOptions, Peer, Unserved, incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_stream::StreamExt as _;
use tonic::transport::server::Connected as _;

use crate::proxy::{Port, Proxy};

/// Maximum number of streams. Each needs one of the 28,000 local ports that Linux has for one destination.
const MAX_STREAMS: u64 = 20_000;

/// The limit of descriptors that the sidecar and its application get, if the hard limit allows it.
const WANTED_DESCRIPTORS: u64 = 65_536;

/// Number of descriptors that streams leave to requests, hooks and heartbeats, up to half of all.
const RESERVE: u64 = 4_096;

/// Pause after a failure to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The response to a connection for which there is no descriptor.
const EXHAUSTED: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\ncontent-length: 0\r\n\r\n";

/// The division of a process's file descriptors.
#[derive(Clone, Copy)]
pub(crate) struct Descriptors {
    /// Maximum number of streams. Each takes two descriptors.
    pub streams: usize,
    /// Highest descriptor of a client's connection. The kernel assigns the lowest free one.
    highest: RawFd,
}

impl Descriptors {
    /// Raises the limit of this process. Call it before the application starts, which needs a descriptor for each stream too.
    pub fn raise() -> Descriptors {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let wanted = maximum.unwrap_or(u64::MAX).min(WANTED_DESCRIPTORS);
        if current.is_some_and(|current| current < wanted) {
            // A failure keeps the limit.
            let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
        }
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let reserve = RESERVE.min(limit / 2);
        Descriptors {
            streams: usize::try_from(MAX_STREAMS.min((limit - reserve) / 2)).unwrap_or(usize::MAX),
            highest: RawFd::try_from(limit - reserve / 4).unwrap_or(RawFd::MAX),
        }
    }
}

/// Serves a port until the future is dropped. Its connections then close once they are idle.
pub(crate) async fn serve(listener: Listener, port: Port, proxy: Arc<Proxy>, descriptors: Descriptors) {
    let ((tcp, tls), highest, told) = (listener_parts(listener), descriptors.highest, log_refusals());
    let server = Server { port, proxy, is_open: watch::Sender::new(()) };
    if tls.is_some() {
        let (mut connections, accept) = incoming(tcp, ListenerOptions { tls, highest, told });
        let serve = async {
            while let Some(connection) = connections.next().await {
                if let Ok((addr, connection)) = connection.and_then(|it| Ok((it.peer_addr()?, it))) {
                    server.spawn(connection.connect_info(), addr, connection);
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
            Ok((stream, addr)) => {
                // Setting the option fails only on a connection that is already closed.
                let _ = stream.set_nodelay(true);
                server.spawn(Peer::default(), addr, stream);
            }
            Err(error) => {
                told(Unserved::Exhausted, "", &error.to_string());
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

struct Server {
    port: Port,
    proxy: Arc<Proxy>,
    /// Dropped when the port closes.
    is_open: watch::Sender<()>,
}

impl Server {
    fn spawn(&self, peer: Peer, addr: SocketAddr, io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let (port, proxy, mut is_open) = (self.port, Arc::clone(&self.proxy), self.is_open.subscribe());
        let service = service_fn(move |request: Request<hyper::body::Incoming>| {
            let (proxy, mut request) = (Arc::clone(&proxy), request.map(Body::new));
            request.extensions_mut().insert(ConnectInfo(addr));
            let refusal = refuse_viewer(&peer, &request);
            // An unboxed future would enlarge the task of each idle connection.
            Box::pin(async move {
                Ok::<_, Infallible>(match refusal {
                    Some(refusal) => refusal,
                    None => proxy.respond(request, port).await,
                })
            })
        });
        tokio::spawn(async move {
            let mut builder = Builder::new(TokioExecutor::new());
            // One connection carries all calls of another sidecar. The proxy limits their number.
            builder
                .http2()
                .max_concurrent_streams(None)
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(CONNECTION_WINDOW);
            let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(io), service));
            // The client sees any failure as the end of its connection.
            tokio::select! {
                biased;
                _ = &mut connection => return,
                _ = is_open.changed() => connection.as_mut().graceful_shutdown(),
            }
            let _ = connection.await;
        });
    }
}
