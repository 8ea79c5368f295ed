//! [`App`]: the HTTP client for the application, and the pings that show whether it responds.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::uri::{Authority, PathAndQuery, Scheme};
use axum::http::{HeaderValue, Method, Response, StatusCode, Uri};
use futures_util::StreamExt as _;
use futures_util::future::{Fuse, FusedFuture as _, FutureExt as _};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use metasrv_client::root_cause;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};

/// Time for which an idle connection is reused. An application that closes one looks like a lost response, and common
/// servers do so after two seconds or more.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

const PING_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between pings until the first response.
const START_POLL: Duration = Duration::from_millis(20);

/// Time without a first response after which the log says what the sidecar waits for.
const START_NOTICE: Duration = Duration::from_secs(5);

/// Maximum size of a hook's response body.
pub(super) const MAX_HOOK_BYTES: usize = 64 << 10;

/// The reason why a call has no complete response.
#[derive(Debug)]
pub(super) enum CallError {
    /// The application has not received the request.
    NotSent(String),
    /// The application may still be handling the request.
    Broken(String),
    /// The body of the response, which had this status, exceeds the limit.
    TooLarge(StatusCode),
}

pub(super) struct App {
    pub addr: SocketAddr,
    authority: Authority,
    client: Client<HttpConnector, Body>,
    /// Number of responses so far. Each shows that the application runs, so a busy one need not answer pings in time.
    responses: AtomicU64,
}

impl App {
    pub fn new(addr: SocketAddr) -> Result<App, String> {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(connector);
        let authority = addr.to_string().parse().map_err(|error| format!("{addr}: {error}"))?;
        Ok(App { addr, authority, client, responses: AtomicU64::new(0) })
    }

    /// Sends a request, and reads a response of at most `max_bytes`.
    pub async fn send(&self, mut request: Request, max_bytes: usize) -> Result<Response<Bytes>, CallError> {
        let mut target = std::mem::take(request.uri_mut()).into_parts();
        (target.scheme, target.authority) = (Some(Scheme::HTTP), Some(self.authority.clone()));
        *request.uri_mut() =
            Uri::from_parts(target).map_err(|error| CallError::NotSent(error.to_string()))?;
        let response = self.client.request(request).await.map_err(|error| match error.is_connect() {
            true => CallError::NotSent(root_cause(&error)),
            false => CallError::Broken(root_cause(&error)),
        })?;
        self.responses.fetch_add(1, Ordering::Relaxed);
        let (parts, body) = response.into_parts();
        let (mut chunks, mut body) = (Body::new(body).into_data_stream(), Vec::new());
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|error| CallError::Broken(root_cause(&error)))?;
            if body.len() + chunk.len() > max_bytes {
                return Err(CallError::TooLarge(parts.status));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(Response::from_parts(parts, body.into()))
    }

    /// Posts JSON to a hook's path.
    pub async fn post(&self, path: &'static str, json: Bytes) -> Result<Response<Bytes>, CallError> {
        let mut request = Request::new(Body::from(json));
        (*request.method_mut(), *request.uri_mut()) = (Method::POST, PathAndQuery::from_static(path).into());
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.send(request, MAX_HOOK_BYTES).await
    }

    async fn ping(&self) -> Result<(), String> {
        match self.post("/metasrv/v1/ping", Bytes::from_static(b"{}")).await {
            Ok(_) | Err(CallError::TooLarge(_)) => Ok(()),
            Err(CallError::NotSent(_)) => Err(format!(
                "it does not listen on {}. It must serve HTTP on 127.0.0.1, at the port in the variable PORT. For a \
                 fixed port, pass --app-port",
                self.addr
            )),
            Err(CallError::Broken(why)) => {
                Err(format!("its port {} does not speak HTTP/1: {why}", self.addr))
            }
        }
    }

    /// Waits for the first response. The error says why there was none within `limit`.
    pub async fn first_response(&self, limit: Duration) -> Result<(), String> {
        let (began, mut notice) = (Instant::now(), Some(START_NOTICE));
        loop {
            let why = match timeout_at(began + limit + PING_INTERVAL, self.ping()).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(why)) => why,
                Err(_) => format!(
                    "it accepts connections on {}, but does not respond to POST /metasrv/v1/ping",
                    self.addr
                ),
            };
            if began.elapsed() >= limit {
                return Err(why);
            }
            if notice.take_if(|after| began.elapsed() >= *after).is_some() {
                tracing::warn!("waiting for the application: {why}");
            }
            sleep(START_POLL).await;
        }
    }

    /// Resolves when the application has not responded for `limit`. Counts intervals and not time, so that a pause of
    /// this process does not count.
    pub async fn hangs(&self, limit: Duration) {
        let mut ticks = interval(PING_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut ping, mut seen, mut silence) = (std::pin::pin!(Fuse::terminated()), 0, Duration::ZERO);
        while silence < limit {
            tokio::select! {
                biased;
                _ = &mut ping => continue,
                _ = ticks.tick() => {}
            }
            let responses = self.responses.load(Ordering::Relaxed);
            silence = if responses == seen { silence + PING_INTERVAL } else { Duration::ZERO };
            seen = responses;
            if ping.is_terminated() {
                ping.set(self.ping().fuse());
            }
        }
    }
}
