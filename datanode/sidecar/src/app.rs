//! [`App`]: the HTTP client for the application.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, HOST};
use axum::http::uri::{Authority, PathAndQuery, Scheme};
use axum::http::{Extensions, HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::response::Response;
use datanode::internal::body::MAX_BUFFERED_BYTES;
use datanode::internal::{Allowance, CallError, Client, HangUp, is_harmless_head};
use futures_util::StreamExt as _;
use http_body_util::BodyExt as _;
use hyper_util::client::legacy::connect::{Connected, capture_connection};
use parking_lot::Mutex;
use ring::rand::{SystemRandom, generate};
use tokio::time::Instant;

use crate::connections::Connections;
use crate::liveness::Liveness;

/// Time for which no connection is reused after the application has closed one without a response.
const DISTRUST: Duration = Duration::from_secs(60);

/// Maximum size of a hook's response body.
pub(crate) const MAX_HOOK_BYTES: usize = 64 << 10;

/// The header that carries [`App::hook_token`].
const HOOK: HeaderName = HeaderName::from_static("metasrv-hook");

/// The result of a client's request.
pub(crate) enum Sent<T> {
    Response(T),
    /// The client has left first.
    Cancelled {
        /// Whether the application has got the request, and has not begun a response.
        may_still_run: bool,
    },
}

pub(crate) struct App {
    pub addr: SocketAddr,
    pub is_http2: bool,
    pub liveness: Arc<Liveness>,
    /// The secret that marks the sidecar's own calls. A client could smuggle a fixed mark in a body that its server ignores.
    pub hook_token: String,
    authority: Authority,
    /// The client for clients' requests in HTTP/1.
    pooled: Client,
    /// The clients for those in HTTP/2.
    shared: Connections,
    /// Opens a connection for each call, so that no other call can break it.
    unpooled: Client,
    /// Like `unpooled`, and always speaks HTTP/1.1.
    upgrades: Client,
    /// Like `unpooled`, and may use the descriptors that clients cannot.
    hooks: Client,
    distrusted_until: Mutex<Option<Instant>>,
}

/// Closes the sending half of an HTTP/1 connection.
fn hang_up(connection: &Connected) {
    let mut extras = Extensions::new();
    connection.poison();
    connection.get_extras(&mut extras);
    extras.get::<HangUp>().into_iter().for_each(HangUp::request);
}

impl App {
    pub fn new(addr: SocketAddr, is_http2: bool, allowance: Allowance) -> Result<App, String> {
        let token =
            generate::<[u8; 16]>(&SystemRandom::new()).map_err(|_| "the system has no random numbers")?;
        Ok(App {
            hook_token: const_hex::encode(token.expose()),
            addr,
            is_http2,
            liveness: Arc::default(),
            authority: addr.to_string().parse().map_err(|error| format!("{addr}: {error}"))?,
            pooled: Client::for_app(addr, false, allowance),
            shared: Connections::new(addr, allowance),
            unpooled: Client::for_app(addr, is_http2, Allowance { idle: 0, ..allowance }),
            upgrades: Client::for_app(addr, false, Allowance { idle: 0, ..allowance }),
            hooks: Client::for_app(addr, is_http2, Allowance { idle: 0, ..Allowance::ANY }),
            distrusted_until: Mutex::default(),
        })
    }

    /// Sends a client's request, and returns once the response's head has arrived.
    ///
    /// When `left` resolves, the application learns that the client has left. In HTTP/1 it can still respond, and
    /// so show that its handler has ended.
    pub async fn send(
        &self,
        mut request: Request,
        is_upgrade: bool,
        left: impl Future<Output = ()>,
    ) -> Result<Sent<Response>, CallError> {
        let is_http2 = self.is_http2 && !is_upgrade;
        let is_pooled = match is_http2 {
            true => is_harmless_head(
                request.uri().path_and_query().map_or("", PathAndQuery::as_str),
                request.headers(),
            ),
            false => !is_upgrade && self.distrusted_until.lock().is_none_or(|until| until <= Instant::now()),
        };
        let shared = (is_http2 && is_pooled).then(|| self.shared.take());
        let client = match &shared {
            Some(shared) => shared,
            None if is_upgrade => &self.upgrades,
            None if is_pooled => &self.pooled,
            None => &self.unpooled,
        };
        let host = is_http2.then(|| request.headers_mut().remove(HOST)?.as_bytes().try_into().ok()).flatten();
        // A large body also breaks if its client leaves, or if the application refuses it.
        let is_whole = request.body().size_hint().exact().is_some_and(|it| it <= MAX_BUFFERED_BYTES as u64);
        let connection = capture_connection(&mut request);
        let mut send = pin!(self.send_with(client, host, request));
        let response = tokio::select! {
            biased;
            response = &mut send => response,
            () = left => {
                let was_sent = connection.connection_metadata().is_some();
                if is_http2 || !was_sent {
                    return Ok(Sent::Cancelled { may_still_run: was_sent });
                }
                connection.connection_metadata().iter().for_each(hang_up);
                return Ok(Sent::Cancelled { may_still_run: send.await.is_err() });
            }
        };
        match &response {
            _ if is_http2 || !is_pooled => {}
            // After an exception, uvicorn sends a response that allows keep-alive, and then closes the connection.
            Ok(response) if response.status().is_server_error() => {
                connection.connection_metadata().iter().for_each(Connected::poison);
            }
            Err(CallError::Broken(_)) if is_whole => {
                *self.distrusted_until.lock() = Some(Instant::now() + DISTRUST)
            }
            _ => {}
        }
        Ok(Sent::Response(match shared.clone() {
            // The call counts against its connection until the body is dropped.
            Some(shared) => response?.map(|body| {
                Body::new(body.map_err(move |error| {
                    let _held = &shared;
                    error
                }))
            }),
            None => response?,
        }))
    }

    async fn send_with(
        &self,
        client: &Client,
        host: Option<Authority>,
        mut request: Request,
    ) -> Result<Response, CallError> {
        let mut target = std::mem::take(request.uri_mut()).into_parts();
        (target.scheme, target.authority) =
            (Some(Scheme::HTTP), host.or_else(|| Some(self.authority.clone())));
        *request.uri_mut() =
            Uri::from_parts(target).map_err(|error| CallError::NotSent(error.to_string()))?;
        let response = client.send(request).await?;
        self.liveness.record_progress();
        if self.is_http2 {
            self.shared.learn(&response);
        }
        Ok(response)
    }

    /// Sends a request of the sidecar's own, and returns once the response's head has arrived. With `json`, it is a POST.
    pub async fn call(&self, path: &'static str, json: Option<Bytes>) -> Result<Response, CallError> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = PathAndQuery::from_static(path).into();
        request.headers_mut().extend(HeaderValue::from_str(&self.hook_token).ok().map(|token| (HOOK, token)));
        if let Some(json) = json {
            (*request.method_mut(), *request.body_mut()) = (Method::POST, json.into());
            request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        self.send_with(&self.hooks, None, request).await
    }

    /// Requests a path of the application's own. It gets no token.
    pub async fn get(&self, path: PathAndQuery) -> Result<Response, CallError> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = path.into();
        self.send_with(&self.hooks, None, request).await
    }

    /// Like [`App::call`], and reads the response. Its body is `None` if it exceeds [`MAX_HOOK_BYTES`].
    pub async fn call_hook(
        &self,
        path: &'static str,
        json: Bytes,
    ) -> Result<(StatusCode, Option<Bytes>), CallError> {
        let response = self.call(path, Some(json)).await?;
        let (status, mut chunks, mut body) =
            (response.status(), response.into_body().into_data_stream(), Vec::new());
        while let Some(chunk) = chunks.next().await {
            body.extend_from_slice(&chunk.map_err(|error| CallError::broken(&error))?);
            if body.len() > MAX_HOOK_BYTES {
                return Ok((status, None));
            }
        }
        Ok((status, Some(body.into())))
    }
}
