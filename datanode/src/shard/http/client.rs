//! [`Client`]: sends requests to a sidecar's application or to other nodes, and tells whether a failed one has arrived.

use std::error::Error;
use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::OnceLock;
use std::task::{Context, Poll};

use axum::BoxError;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use axum::http::uri::{PathAndQuery, Scheme};
use axum::http::{HeaderValue, Uri};
use axum::response::Response;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use metasrv_client::root_cause;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tonic::Code;
use tonic::codegen::Service;

use super::connection::socket::Outgoing;
use super::connection::{
    self, APP_CONNECT_TIMEOUT, Allowance, HTTP2_PROTOCOL, PEER_CONNECT_TIMEOUT, PROTOCOL, Receiver,
    TLS_CONNECT_TIMEOUT,
};
use crate::shard;
use crate::tls::resolve::Resolver;
use crate::tls::{self, ClientTls};

/// The reason why a request has no complete response.
#[derive(Debug)]
pub enum CallError {
    /// The server has not processed the request.
    NotSent(String),
    /// The server may still be handling the request.
    Broken(String),
    /// The server has reset the request's HTTP/2 stream, as a gRPC server does for other requests. The code is the
    /// status that gRPC maps the reset to.
    Reset(String, #[cfg_attr(not(feature = "internal"), allow(dead_code))] Code),
}

/// Returns the error with which an HTTP/2 server has ended a stream.
fn remote_cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a h2::Error> {
    let mut causes = std::iter::successors(Some(error), |&cause| cause.source());
    causes.find_map(|cause| cause.downcast_ref::<h2::Error>()).filter(|cause| cause.is_remote())
}

impl CallError {
    /// Classifies the failure of a request that the server may have processed.
    pub fn broken(error: &(dyn Error + 'static)) -> CallError {
        let code = match remote_cause(error).filter(|cause| cause.is_reset()).and_then(h2::Error::reason) {
            None => return CallError::Broken(root_cause(error)),
            Some(h2::Reason::CANCEL) => Code::Cancelled,
            Some(h2::Reason::ENHANCE_YOUR_CALM) => Code::ResourceExhausted,
            Some(h2::Reason::INADEQUATE_SECURITY) => Code::PermissionDenied,
            Some(_) => Code::Internal,
        };
        CallError::Reset(root_cause(error), code)
    }

    fn without_response(error: &legacy::Error) -> CallError {
        // Section 8.7 of RFC 9113: the server has not processed a stream that it refuses, or that its GOAWAY excludes.
        let is_refused = |cause: &h2::Error| {
            let refusal = if cause.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
            cause.reason() == Some(refusal)
        };
        match error.is_connect() || remote_cause(error).is_some_and(is_refused) {
            true => CallError::NotSent(root_cause(error)),
            false => CallError::broken(error),
        }
    }
}

#[derive(Clone)]
struct Connector {
    server: Server,
    highest: RawFd,
}

#[derive(Clone)]
enum Server {
    /// Connects to the application, whatever host a request names.
    #[cfg_attr(not(feature = "internal"), allow(dead_code))]
    App(std::net::SocketAddr),
    Peer(HttpConnector<Resolver>),
    SecurePeer(tls::client::Connector),
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Outgoing>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Connector { server, highest } = self.clone();
        let connect = async move {
            // The connection gets the descriptor that this socket frees.
            if highest < RawFd::MAX && TcpSocket::new_v4()?.as_raw_fd() > highest {
                return Err("too many connections are open; raise `ulimit -n`".into());
            }
            Ok(TokioIo::new(match server {
                Server::App(addr) => {
                    let stream = timeout(APP_CONNECT_TIMEOUT, TcpStream::connect(addr)).await;
                    Outgoing::to_app(stream.map_err(io::Error::from)??)
                }
                Server::Peer(mut tcp) => Outgoing::to_peer(tcp.call(uri).await?.into_inner(), |tcp| tcp),
                Server::SecurePeer(mut tls) => {
                    let stream = timeout(TLS_CONNECT_TIMEOUT, tls.call(uri)).await;
                    Outgoing::to_peer(stream.map_err(io::Error::from)??.into_inner(), |tls| tls.get_ref().0)
                }
            }))
        };
        connect.boxed()
    }
}

/// An HTTP client with a pool of connections.
pub struct Client {
    pool: legacy::Client<Connector, Body>,
    is_http2: bool,
}

impl Client {
    /// Returns a client for a sidecar's application. Without idle connections, it opens one for each request.
    #[cfg(feature = "internal")]
    pub fn for_app(addr: std::net::SocketAddr, is_http2: bool, allowance: Allowance) -> Client {
        Client::new(Server::App(addr), is_http2, allowance)
    }

    fn new(server: Server, is_http2: bool, Allowance { idle, highest }: Allowance) -> Client {
        let receiver = if matches!(server, Server::App(_)) { Receiver::App } else { Receiver::Peer };
        let mut builder = connection::client(receiver, is_http2);
        Client { pool: builder.pool_max_idle_per_host(idle).build(Connector { server, highest }), is_http2 }
    }

    /// Sends a request with an absolute URI, and returns once the response's head has arrived.
    pub async fn send(&self, mut request: Request) -> Result<Response, CallError> {
        // hyper would drop the body of a GET if its length is unknown.
        if !self.is_http2
            && request.body().size_hint().exact().is_none()
            && !request.headers().contains_key(CONTENT_LENGTH)
        {
            request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let response =
            self.pool.request(request).await.map_err(|error| CallError::without_response(&error))?;
        Ok(response.map(Body::new))
    }
}

/// Sends requests to other nodes, in plaintext or with the cluster's mutual TLS.
pub(super) struct PeerClient {
    plain: Client,
    /// The TLS settings with which the node connects to metasrv.
    tls: Option<ClientTls>,
    /// Created at the first request to a node with TLS, so that unreadable files fail only that request.
    secure: OnceLock<Client>,
    pub allowance: Allowance,
}

impl PeerClient {
    pub fn new(tls: Option<&ClientTls>, is_http2: bool, allowance: Allowance) -> PeerClient {
        let mut connector = HttpConnector::new_with_resolver(Resolver::default());
        connector.set_connect_timeout(Some(PEER_CONNECT_TIMEOUT));
        let plain = Client::new(Server::Peer(connector), is_http2, allowance);
        PeerClient { plain, tls: tls.cloned(), secure: OnceLock::new(), allowance }
    }

    fn secure(&self, addr: &str) -> shard::Result<&Client> {
        if let Some(client) = self.secure.get() {
            return Ok(client);
        }
        let unusable = |why: &str| shard::Error::Retry(format!("the node at {addr} expects TLS, but {why}"));
        let tls = self.tls.as_ref().ok_or_else(|| unusable("this node has no TLS settings"))?;
        let is_http2 = self.plain.is_http2;
        let tls = tls
            .offering(if is_http2 { HTTP2_PROTOCOL } else { PROTOCOL })
            .map_err(|error| unusable(&error.to_string()))?;
        Ok(self.secure.get_or_init(|| {
            Client::new(Server::SecurePeer(tls::client::Connector(tls)), is_http2, self.allowance)
        }))
    }

    /// Sends a request to `addr`. The error is `Retry` only if the node has not processed the request.
    pub async fn send(&self, addr: &str, has_tls: bool, mut request: Request) -> shard::Result<Response> {
        let path = std::mem::take(request.uri_mut()).into_parts().path_and_query;
        let target =
            Uri::builder().scheme(if has_tls { Scheme::HTTPS } else { Scheme::HTTP }).authority(addr);
        *request.uri_mut() = target
            .path_and_query(path.unwrap_or(PathAndQuery::from_static("/")))
            .build()
            .map_err(|error| shard::Error::Retry(format!("{addr} is not a valid HTTP address: {error}")))?;
        let client = if has_tls { self.secure(addr)? } else { &self.plain };
        let failed = |why| format!("the request to {addr} failed: {why}");
        client.send(request).await.map_err(|error| match error {
            CallError::NotSent(why) => shard::Error::Retry(failed(why)),
            CallError::Broken(why) | CallError::Reset(why, _) => shard::Error::Unknown(failed(why)),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::net::TcpListener;

    use super::*;

    /// Sends a request over HTTP/2, and returns its error, if there is one within an hour. `serve` gets the connection.
    async fn error_of<F: Future>(serve: impl FnOnce(TcpStream) -> F) -> Option<shard::Error> {
        let (listener, client) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), PeerClient::new(None, true, Allowance::ANY));
        let addr = listener.local_addr().unwrap().to_string();
        let serve = async { serve(listener.accept().await.unwrap().0).await };
        tokio::select! {
            sent = client.send(&addr, false, Request::default()) => sent.err(),
            _ = timeout(Duration::from_secs(3_600), serve) => None,
        }
    }

    #[tokio::test]
    async fn a_peer_that_answers_no_ping_is_dead() {
        let error = error_of(async |socket| {
            let mut connection = h2::server::handshake(socket).await.unwrap();
            let _call = connection.accept().await;
            tokio::time::pause();
            std::future::pending::<()>().await
        });
        assert!(matches!(error.await, Some(shard::Error::Unknown(_))));
    }

    #[tokio::test]
    async fn only_a_refused_stream_had_no_effect() {
        for (reason, is_retry) in [(h2::Reason::REFUSED_STREAM, true), (h2::Reason::NO_ERROR, false)] {
            let error = error_of(async |socket| {
                let mut connection = h2::server::handshake(socket).await.unwrap();
                connection.accept().await.unwrap().unwrap().1.send_reset(reason);
                connection.accept().await;
                std::future::pending::<()>().await
            });
            assert_eq!(matches!(error.await.unwrap(), shard::Error::Retry(_)), is_retry, "{reason:?}");
        }
    }
}
