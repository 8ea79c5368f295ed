//! Forwarding for services built on axum. Needs the feature `http`.
//!
//! ```
//! # use axum::extract::{Path, State};
//! # use datanode::shard::{Node, Result, Shard, http};
//! # fn app<S: Shard>(node: Node<S>) -> axum::Router {
//! async fn exists<S: Shard>(State(node): State<Node<S>>, Path(name): Path<String>) -> Result<String> {
//!     node.read(&name, |_| "yes".to_owned()).await
//! }
//!
//! let routes = axum::Router::new().route("/accounts/{name}", axum::routing::get(exists::<S>));
//! http::forward(routes, &node, "name").with_state(node)
//! # }
//! ```

use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{FromRequest as _, FromRequestParts, OriginalUri, RawPathParams, Request, State};
use axum::http::header::{CONNECTION, RETRY_AFTER};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, Version};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::time::timeout;
use tonic::Status;

use super::error::{OUTCOME, RETRY, UNKNOWN, has_outcome, status_with_outcome};
use super::{Error, Node, Shard};
use crate::Route;

/// Header that marks a request as forwarded by another node. Such a request is never forwarded again.
const FORWARDED: &str = "metasrv-forwarded";

/// Headers that describe one connection, and are not passed on.
const HOP_BY_HOP: [&str; 7] =
    ["connection", "expect", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_CONNECTIONS_PER_NODE: usize = 256;

/// Maximum size of an error message that is read from another node.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// The query parameter that allows a follower to serve a request.
const MAX_AGE_PARAMETER: &str = "max_age_ms";

/// Extracts the query parameter `max_age_ms`, for [`Node::read_within`]. An invalid value is rejected with
/// status 400.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct MaxAge {
    /// The accepted staleness, or `None` if the request has no such parameter.
    pub age: Option<Duration>,
}

impl MaxAge {
    fn from_uri(uri: &Uri) -> Result<MaxAge, std::num::ParseIntError> {
        let mut pairs =
            uri.query().unwrap_or_default().split('&').map(|it| it.split_once('=').unwrap_or((it, "")));
        let value = pairs.find(|(name, _)| *name == MAX_AGE_PARAMETER);
        Ok(MaxAge { age: value.map(|(_, ms)| ms.parse().map(Duration::from_millis)).transpose()? })
    }
}

impl<AppState: Sync> FromRequestParts<AppState> for MaxAge {
    type Rejection = (StatusCode, &'static str);

    async fn from_request_parts(parts: &mut Parts, _: &AppState) -> Result<MaxAge, Self::Rejection> {
        let invalid = (StatusCode::BAD_REQUEST, "max_age_ms must be a whole number of milliseconds\n");
        MaxAge::from_uri(&parts.uri).map_err(|_| invalid)
    }
}

/// A handler for a readiness probe. Returns status 200 once [`Node::is_warmed_up`], and 503 until then.
pub async fn ready<S: Shard>(State(node): State<Node<S>>) -> (StatusCode, &'static str) {
    match node.is_warmed_up() {
        true => (StatusCode::OK, "ready\n"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "followers are loading\n"),
    }
}

/// Runs each route of `routes` on the node that owns the key in the path parameter `key_parameter`. Routes
/// without that parameter run locally. Handlers must pass the same key to `read` and `write`, and return
/// [`Error`] for their failures.
///
/// A request is sent again if it certainly had no effect. After an unknown outcome, only methods that HTTP
/// defines as idempotent are repeated, such as GET, PUT and DELETE. Nodes talk plain HTTP/1.1. The body is
/// buffered, up to the `DefaultBodyLimit` of an outer layer, or 2 MiB.
///
/// A GET or HEAD request with [`MaxAge`] runs locally if this node follows the key's region. If its handler then
/// returns [`Error::Retry`], the request goes to the owner.
///
/// # Panics
/// If `routes` has no route yet.
pub fn forward<S: Shard, AppState: Clone + Send + Sync + 'static>(
    routes: axum::Router<AppState>,
    node: &Node<S>,
    key_parameter: &'static str,
) -> axum::Router<AppState> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let client = Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS_PER_NODE)
        .build(connector);
    let proxy = std::sync::Arc::new(Proxy { node: node.clone(), client, key_parameter });
    routes.route_layer(from_fn(move |request: Request, next: Next| {
        let proxy = std::sync::Arc::clone(&proxy);
        async move {
            let mut response = proxy.serve(request, next).await;
            if proxy.node.forwarder.is_stopping.load(Ordering::Relaxed) {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response
        }
    }))
}

struct Proxy<S: Shard> {
    node: Node<S>,
    client: Client<HttpConnector, Body>,
    key_parameter: &'static str,
}

impl<S: Shard> Proxy<S> {
    async fn serve(&self, request: Request, next: Next) -> Response {
        let (mut parts, body) = request.into_parts();
        let parameters = match RawPathParams::from_request_parts(&mut parts, &()).await {
            Ok(parameters) => parameters,
            Err(rejection) => return rejection.into_response(),
        };
        let request = Request::from_parts(parts.clone(), body);
        let Some((_, key)) = parameters.iter().find(|(name, _)| *name == self.key_parameter) else {
            return next.run(request).await;
        };
        if parts.headers.contains_key(FORWARDED) {
            return self.run_locally(request, next).await.unwrap_or_else(|status| from_status(&status));
        }
        let forwarder = &self.node.forwarder;
        let body = match timeout(forwarder.limit, Bytes::from_request(request, &())).await {
            Ok(Ok(body)) => body,
            Ok(Err(rejection)) => return rejection.into_response(),
            Err(_) => {
                return (StatusCode::REQUEST_TIMEOUT, "the request body did not arrive in time\n")
                    .into_response();
            }
        };
        let has_max_age = MaxAge::from_uri(&parts.uri).is_ok_and(|max_age| max_age.age.is_some());
        if has_max_age && parts.method.is_safe() && self.node.follows(key) {
            let request = Request::from_parts(parts.clone(), Body::from(body.clone()));
            if let Ok(response) = self.run_locally(request, next.clone()).await {
                return response;
            }
        }
        let is_idempotent = parts.method.is_idempotent();
        let send = |route: Route| {
            let (parts, body, next) = (parts.clone(), Body::from(body.clone()), next.clone());
            async move {
                match route.node_id == self.node.id() {
                    true => self.run_locally(Request::from_parts(parts, body), next).await,
                    false => self.send(&route.node_addr, parts, body).await,
                }
            }
        };
        forwarder
            .forward(key.as_bytes(), is_idempotent, send)
            .await
            .unwrap_or_else(|status| from_status(&status))
    }

    async fn run_locally(&self, request: Request, next: Next) -> Result<Response, Status> {
        self.node.handle(async { check_outcome(next.run(request).await).await }).await
    }

    async fn send(&self, addr: &str, mut parts: Parts, body: Body) -> Result<Response, Status> {
        // A nested router has removed its prefix from `parts.uri`.
        let uri = parts.extensions.get::<OriginalUri>().map_or(&parts.uri, |original| &original.0);
        let target = format!("http://{addr}{}", uri.path_and_query().map_or("/", |path| path.as_str()));
        parts.uri = target
            .parse()
            .map_err(|error| Error::Retry(format!("{addr} is not a valid HTTP address: {error}")))?;
        parts.version = Version::HTTP_11;
        parts.extensions.clear();
        remove_hop_by_hop(&mut parts.headers);
        parts.headers.insert(FORWARDED, HeaderValue::from(self.node.id()));
        let sent = self.client.request(Request::from_parts(parts, body)).await;
        let mut response = sent.map_err(|error| {
            let causes =
                std::iter::successors(Some(&error as &dyn std::error::Error), |&cause| cause.source());
            let why = format!("the request to {addr} failed: {}", causes.last().unwrap_or(&error));
            if error.is_connect() { Error::Retry(why) } else { Error::Unknown(why) }
        })?;
        remove_hop_by_hop(response.headers_mut());
        check_outcome(response.map(Body::new)).await
    }
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Turns a response that is marked as [`RETRY`] or [`UNKNOWN`] into an error. Every other response is final.
async fn check_outcome(response: Response) -> Result<Response, Status> {
    let mark = response.headers().get(OUTCOME);
    let Some(outcome) = [RETRY, UNKNOWN].into_iter().find(|outcome| mark.is_some_and(|mark| mark == outcome))
    else {
        return Ok(response);
    };
    let message = to_bytes(response.into_body(), MAX_MESSAGE_BYTES).await.unwrap_or_default();
    Err(status_with_outcome(Some(outcome), String::from_utf8_lossy(&message).trim_end().to_owned()))
}

fn from_status(status: &Status) -> Response {
    marked_response(if has_outcome(status, RETRY) { RETRY } else { UNKNOWN }, status.message())
}

fn marked_response(outcome: &'static str, message: &str) -> Response {
    let code = if outcome == RETRY { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::GATEWAY_TIMEOUT };
    let retry_after = (outcome == RETRY).then_some([(RETRY_AFTER, "1")]);
    (code, retry_after, [(OUTCOME, outcome)], format!("{message}\n")).into_response()
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        match (self.outcome(), &self) {
            (Some(outcome), _) => marked_response(outcome, &self.to_string()),
            (None, Error::Rejected(_)) => {
                (StatusCode::UNPROCESSABLE_ENTITY, format!("{self}\n")).into_response()
            }
            (None, _) => {
                tracing::error!(error = %self, "a request failed");
                (StatusCode::INTERNAL_SERVER_ERROR, format!("{self}\n")).into_response()
            }
        }
    }
}
