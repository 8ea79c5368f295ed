//! [`PeerClient`]: sends requests to other nodes, in plaintext or with the cluster's mutual TLS.

use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::TE;
use axum::http::uri::{PathAndQuery, Scheme};
use axum::http::{HeaderValue, Uri};
use axum::response::Response;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{Connect, Connected, Connection, HttpConnector};
use hyper_util::client::legacy::{Builder, Client};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use metasrv_client::root_cause;
use tokio::time::timeout;
use tonic::codegen::Service;

use crate::shard::{Error, Result};
use crate::tls::resolve::Resolver;
use crate::tls::{self, ClientTls};

/// The protocol that nodes offer each other through ALPN.
pub(super) const PROTOCOL: &[u8] = b"http/1.1";

/// The protocol of nodes that also speak HTTP/2.
pub(super) const HTTP2_PROTOCOL: &[u8] = b"h2";

/// Number of unread bytes that one HTTP/2 stream may hold.
pub const STREAM_WINDOW: u32 = 256 << 10;

/// The same for a connection. It is large, so that streams with stalled readers do not block the others.
pub const CONNECTION_WINDOW: u32 = 1 << 30;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit for connecting, together with the TLS handshake.
const TLS_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_CONNECTIONS_PER_NODE: usize = 256;

pub(super) struct PeerClient {
    plain: Client<HttpConnector<Resolver>, Body>,
    /// The TLS settings with which the node connects to metasrv.
    tls: Option<ClientTls>,
    /// Created at the first request to a node with TLS, so that unreadable files fail only that request.
    secure: OnceLock<Client<TlsConnector, Body>>,
    is_http2: bool,
}

impl PeerClient {
    pub fn new(tls: Option<&ClientTls>, is_http2: bool) -> PeerClient {
        let mut connector = HttpConnector::new_with_resolver(Resolver::default());
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        PeerClient {
            plain: pooled(connector, is_http2),
            tls: tls.cloned(),
            secure: OnceLock::new(),
            is_http2,
        }
    }

    fn secure(&self, addr: &str) -> Result<&Client<TlsConnector, Body>> {
        if let Some(client) = self.secure.get() {
            return Ok(client);
        }
        let unusable = |why: &str| Error::Retry(format!("the node at {addr} expects TLS, but {why}"));
        let tls = self.tls.as_ref().ok_or_else(|| unusable("this node has no TLS settings"))?;
        let tls = tls
            .offering(if self.is_http2 { HTTP2_PROTOCOL } else { PROTOCOL })
            .map_err(|error| unusable(&error.to_string()))?;
        Ok(self.secure.get_or_init(|| pooled(TlsConnector(tls::client::Connector(tls)), self.is_http2)))
    }

    /// Sends a request to `addr`. The error is [`Error::Retry`] only if the request was not sent.
    pub async fn send(&self, addr: &str, has_tls: bool, mut request: Request) -> Result<Response> {
        let path = std::mem::take(request.uri_mut()).into_parts().path_and_query;
        let target =
            Uri::builder().scheme(if has_tls { Scheme::HTTPS } else { Scheme::HTTP }).authority(addr);
        *request.uri_mut() = target
            .path_and_query(path.unwrap_or(PathAndQuery::from_static("/")))
            .build()
            .map_err(|error| Error::Retry(format!("{addr} is not a valid HTTP address: {error}")))?;
        if self.is_http2 {
            accept_trailers(&mut request);
        }
        let sent = if has_tls { self.secure(addr)?.request(request) } else { self.plain.request(request) };
        let response = sent.await.map_err(|error| {
            let why = format!("the request to {addr} failed: {}", root_cause(&error));
            if error.is_connect() { Error::Retry(why) } else { Error::Unknown(why) }
        })?;
        Ok(response.map(Body::new))
    }
}

/// Announces that the response may have trailers, which a gRPC server demands.
pub fn accept_trailers(request: &mut Request) {
    request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
}

/// Returns the settings that all HTTP clients of a node share.
pub fn builder(is_http2: bool) -> Builder {
    let mut builder = Client::builder(TokioExecutor::new());
    builder
        .pool_timer(TokioTimer::new())
        .http2_only(is_http2)
        .http2_initial_stream_window_size(STREAM_WINDOW)
        .http2_initial_connection_window_size(CONNECTION_WINDOW);
    builder
}

fn pooled<C: Connect + Clone>(connector: C, is_http2: bool) -> Client<C, Body> {
    builder(is_http2)
        .pool_idle_timeout(IDLE_TIMEOUT)
        .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS_PER_NODE)
        .build(connector)
}

#[derive(Clone)]
struct TlsConnector(tls::client::Connector);

impl Service<Uri> for TlsConnector {
    type Response = TlsConnection;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TlsConnection>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connect = timeout(TLS_CONNECT_TIMEOUT, self.0.call(uri));
        async { Ok(TlsConnection(TokioIo::new(Box::new(connect.await??.into_inner())))) }.boxed()
    }
}

/// A TLS stream with the trait [`Connection`], which hyper's client requires.
struct TlsConnection(TokioIo<tls::dial::Connection>);

impl Connection for TlsConnection {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Read for TlsConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl Write for TlsConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
