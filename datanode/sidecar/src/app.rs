//! [`App`]: the HTTP client for the application.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, HOST};
use axum::http::uri::{Authority, PathAndQuery, Scheme};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::Response;
use datanode::internal::{accept_trailers, builder, lock};
use futures_util::StreamExt as _;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{HttpConnector, capture_connection};
use metasrv_client::root_cause;
use tokio::time::Instant;
use tonic::codegen::Service;

use crate::liveness::Liveness;

/// Time for which an idle connection is reused. An application that closes one looks like a lost response, and common
/// servers do so after two seconds or more.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which no connection is reused after the application has closed one without a response.
const DISTRUST: Duration = Duration::from_secs(60);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of a hook's response body.
pub(crate) const MAX_HOOK_BYTES: usize = 64 << 10;

/// The reason why a call has no complete response.
#[derive(Debug)]
pub(crate) enum CallError {
    /// The application has not received the request.
    NotSent(String),
    /// The application may still be handling the request.
    Broken(String),
    /// The application has reset the request's HTTP/2 stream, as a gRPC server does for other requests.
    Reset(String),
}

impl CallError {
    pub fn broken(error: &(dyn Error + 'static)) -> CallError {
        let mut causes = std::iter::successors(Some(error), |&cause| cause.source());
        let is_reset = |error: &h2::Error| error.is_reset() && error.is_remote();
        match causes.any(|cause| cause.downcast_ref().is_some_and(is_reset)) {
            true => CallError::Reset(root_cause(error)),
            false => CallError::Broken(root_cause(error)),
        }
    }
}

/// Connects to the application, whatever host a request names.
#[derive(Clone)]
struct Connector(HttpConnector, Uri);

impl Service<Uri> for Connector {
    type Response = <HttpConnector as Service<Uri>>::Response;
    type Error = <HttpConnector as Service<Uri>>::Error;
    type Future = <HttpConnector as Service<Uri>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        self.0.call(self.1.clone())
    }
}

pub(crate) struct App {
    pub addr: SocketAddr,
    pub is_http2: bool,
    pub liveness: Arc<Liveness>,
    authority: Authority,
    /// The client for clients' requests.
    pooled: Client<Connector, Body>,
    /// Opens a connection for each call, so that no other call can break it.
    unpooled: Client<Connector, Body>,
    /// Like `unpooled`, and always speaks HTTP/1.1.
    upgrades: Client<Connector, Body>,
    distrusted_until: Mutex<Option<Instant>>,
}

impl App {
    pub fn new(addr: SocketAddr, is_http2: bool) -> Result<App, String> {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let invalid = |error| format!("{addr}: {error}");
        let connector = Connector(connector, format!("http://{addr}").parse().map_err(invalid)?);
        let unpooled = |is_http2| builder(is_http2).pool_max_idle_per_host(0).build(connector.clone());
        Ok(App {
            addr,
            is_http2,
            liveness: Arc::default(),
            authority: addr.to_string().parse().map_err(invalid)?,
            pooled: builder(is_http2).pool_idle_timeout(IDLE_TIMEOUT).build(connector.clone()),
            unpooled: unpooled(is_http2),
            upgrades: unpooled(false),
            distrusted_until: Mutex::default(),
        })
    }

    /// Sends a client's request, and returns once the response's head has arrived.
    pub async fn send(&self, mut request: Request, is_upgrade: bool) -> Result<Response, CallError> {
        if is_upgrade {
            return self.send_with(&self.upgrades, None, request).await;
        }
        if self.is_http2 {
            accept_trailers(&mut request);
            let host = request.headers_mut().remove(HOST).and_then(|host| host.as_bytes().try_into().ok());
            return self.send_with(&self.pooled, host, request).await;
        }
        if lock(&self.distrusted_until).is_some_and(|until| Instant::now() < until) {
            return self.send_with(&self.unpooled, None, request).await;
        }
        // A streamed body also breaks if its client leaves.
        let is_whole = request.body().size_hint().exact().is_some();
        let connection = capture_connection(&mut request);
        let response = self.send_with(&self.pooled, None, request).await;
        match &response {
            // After an exception, uvicorn sends a response that allows keep-alive, and then closes the connection.
            Ok(response) if response.status().is_server_error() => {
                connection.connection_metadata().iter().for_each(|connection| connection.poison());
            }
            Err(CallError::Broken(_)) if is_whole => {
                *lock(&self.distrusted_until) = Some(Instant::now() + DISTRUST)
            }
            _ => {}
        }
        response
    }

    async fn send_with(
        &self,
        client: &Client<Connector, Body>,
        host: Option<Authority>,
        mut request: Request,
    ) -> Result<Response, CallError> {
        let mut target = std::mem::take(request.uri_mut()).into_parts();
        (target.scheme, target.authority) =
            (Some(Scheme::HTTP), host.or_else(|| Some(self.authority.clone())));
        *request.uri_mut() =
            Uri::from_parts(target).map_err(|error| CallError::NotSent(error.to_string()))?;
        let response = client.request(request).await.map_err(|error| match error.is_connect() {
            true => CallError::NotSent(root_cause(&error)),
            false => CallError::broken(&error),
        })?;
        self.liveness.record_progress();
        Ok(response.map(Body::new))
    }

    /// Sends a request of the sidecar's own, and returns once the response's head has arrived. With `json`, it is a POST.
    pub async fn call(&self, path: &'static str, json: Option<Bytes>) -> Result<Response, CallError> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = PathAndQuery::from_static(path).into();
        if let Some(json) = json {
            (*request.method_mut(), *request.body_mut()) = (Method::POST, json.into());
            request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        self.send_with(&self.unpooled, None, request).await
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
