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

pub(crate) mod body;
mod buffer;
pub(crate) mod client;
pub(crate) mod connection;
pub(crate) mod headers;
pub(crate) mod listener;
pub(crate) mod meter;
pub(crate) mod relay;
pub(crate) mod stream;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::{FromRequest as _, FromRequestParts, RawPathParams, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, Uri, Version};
use axum::middleware::{Next, from_fn, map_request};
use axum::response::{IntoResponse, Response};
use futures_util::future::OptionFuture;
use tokio::time::timeout;
use tonic::Status;

use self::body::Source;
use self::connection::Allowance;
pub use self::listener::{Listener, serve};
use self::relay::{Relay, check_outcome, from_status, marked_response};
use self::stream::{Asked, Ending, Upgrade};
use super::error::{RETRY, UNKNOWN, has_outcome};
use super::forward::IS_REPEATED_READ;
use super::{Error, Node, Shard};
use crate::Route;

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

/// A handler for a readiness probe. Returns status 200 once [`Node::is_warmed_up`] and there is no
/// [`Node::readiness_obstacle`], and 503 before that and during a shutdown.
pub async fn ready<S: Shard>(State(node): State<Node<S>>) -> (StatusCode, &'static str) {
    if node.forwarder.is_stopping.load(Ordering::Relaxed) {
        (StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n")
    } else if !node.is_warmed_up() {
        (StatusCode::SERVICE_UNAVAILABLE, "followers are loading\n")
    } else if let Some(why) = node.readiness_obstacle() {
        tracing::info!(why, "the node is not ready");
        (
            StatusCode::SERVICE_UNAVAILABLE,
            "the node has not shown that it can serve; its log has the reason\n",
        )
    } else {
        (StatusCode::OK, "ready\n")
    }
}

/// A handler that serves [`Node::metrics`] to Prometheus.
pub async fn metrics<S: Shard>(State(node): State<Node<S>>) -> Response {
    ([(CONTENT_TYPE, prometheus::TEXT_FORMAT)], node.metrics()).into_response()
}

/// Runs each route of `routes` on the node that owns the key in the path parameter `key_parameter`. Routes
/// without that parameter run locally. Handlers must pass the same key to `read` and `write`, and return
/// [`Error`] for their failures.
///
/// A request is sent again if it certainly had no effect. After an unknown outcome, a write gets status 504; see
/// [`forward_idempotent`]. A request with a safe method, such as GET, is repeated, but gets 504 if its handler then
/// tries to write. The body is buffered, up to the `DefaultBodyLimit` of an outer layer, or 2 MiB.
///
/// The last entry of the header `Forwarded` has the client's address, if the server provides it, as [`serve`] does.
///
/// A request that a node of another installation has forwarded gets status 503, and reaches no handler.
///
/// Nodes talk HTTP/1.1, with the TLS settings of their [`MetaClient`](crate::MetaClient) if the owner has announced
/// TLS; see [`Listener`]. A WebSocket, or a response of unknown length, ends when the key's owner changes or
/// discards the region's state.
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
    Proxy::new(node, key_parameter, false).wrap(routes)
}

/// Like [`forward`], but also repeats a write whose outcome is unknown. Use it for routes whose handlers skip a
/// write that they have done before, as a request id allows. Storing a value is not enough: the second attempt could
/// overwrite the write of another client. Combine both kinds of routes with `Router::merge`.
///
/// # Panics
/// If `routes` has no route yet.
pub fn forward_idempotent<S: Shard, AppState: Clone + Send + Sync + 'static>(
    routes: axum::Router<AppState>,
    node: &Node<S>,
    key_parameter: &'static str,
) -> axum::Router<AppState> {
    Proxy::new(node, key_parameter, true).wrap(routes)
}

/// Reads a request's body within `limit`, up to the `DefaultBodyLimit` of an outer layer, or 2 MiB.
async fn read_body(request: Request, limit: Duration) -> Result<Bytes, Box<Response>> {
    if request.body().is_end_stream() {
        return Ok(Bytes::new());
    }
    match timeout(limit, Bytes::from_request(request, &())).await {
        Ok(body) => body.map_err(|rejection| Box::new(rejection.into_response())),
        Err(_) => Err(Box::new(
            (StatusCode::REQUEST_TIMEOUT, "the request body did not arrive in time\n").into_response(),
        )),
    }
}

/// Returns the request of a client for a local handler, with the client's address at the end of `Forwarded`.
fn from_client(mut parts: Parts, body: Body) -> Request {
    headers::append_forwarded(&mut parts.headers, &parts.extensions);
    Request::from_parts(parts, body)
}

struct Proxy<S: Shard> {
    node: Node<S>,
    relay: Relay,
    key_parameter: &'static str,
    /// Whether the service has declared that its writes may be repeated.
    is_idempotent: bool,
}

impl<S: Shard> Proxy<S> {
    fn new(node: &Node<S>, key_parameter: &'static str, is_idempotent: bool) -> Proxy<S> {
        let relay = Relay::new(Arc::clone(&node.forwarder), Allowance::ANY);
        Proxy { node: node.clone(), relay, key_parameter, is_idempotent }
    }

    fn wrap<AppState: Clone + Send + Sync + 'static>(
        self,
        routes: axum::Router<AppState>,
    ) -> axum::Router<AppState> {
        let proxy = Arc::new(self);
        let guard = Arc::clone(&proxy);
        let routes = routes.route_layer(from_fn(move |request: Request, next: Next| {
            let proxy = Arc::clone(&proxy);
            async move { proxy.relay.close_if_stopping(proxy.serve(request, next).await) }
        }));
        // This layer also covers the fallback, whose 404 another service's client would take for its answer.
        routes.layer(map_request(move |request: Request| {
            let refusal = guard.relay.refuse_misdirected(Some(&guard.node.shared.keeper), request.headers());
            std::future::ready(refusal.map_or(Ok(request), Err))
        }))
    }

    async fn serve(&self, request: Request, next: Next) -> Response {
        let (mut parts, body) = request.into_parts();
        // The outer layer has verified the value.
        let is_from_peer = parts.headers.remove(headers::INSTALLATION).is_some();
        parts.headers.remove(headers::SERVICE);
        let is_repeated = parts.headers.remove(headers::REPEATED_READ).is_some();
        let parameters = match RawPathParams::from_request_parts(&mut parts, &()).await {
            Ok(parameters) => parameters,
            Err(rejection) => return rejection.into_response(),
        };
        let Some((_, key)) = parameters.iter().find(|(name, _)| *name == self.key_parameter) else {
            let response = self.run_locally(from_client(parts, body), next).await;
            return response.unwrap_or_else(|status| from_status(&status));
        };
        if headers::is_forwarded(&parts.headers) {
            let request =
                if is_from_peer { Request::from_parts(parts, body) } else { from_client(parts, body) };
            let response = self.run_attempt(key, request, next, is_repeated).await;
            return response.unwrap_or_else(|status| from_status(&status));
        }
        let target = parts.uri.path_and_query().map_or("", |target| target.as_str());
        if let Err(why) = connection::check_head(target, &parts.headers) {
            return (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, format!("the request {why}\n"))
                .into_response();
        }
        match read_body(Request::from_parts(parts.clone(), body), self.node.forwarder.limit).await {
            Ok(body) => {
                self.route(key, parts, body, next).await.unwrap_or_else(|status| from_status(&status))
            }
            Err(response) => *response,
        }
    }

    /// Runs a client's request on a local follower or on the key's owner, and repeats it where that is safe.
    async fn route(&self, key: &str, parts: Parts, body: Bytes, next: Next) -> Result<Response, Status> {
        let has_max_age = MaxAge::from_uri(&parts.uri).is_ok_and(|max_age| max_age.age.is_some());
        if has_max_age && parts.method.is_safe() && self.node.follows(key) {
            match self.run_locally(from_client(parts.clone(), Body::from(body.clone())), next.clone()).await {
                Err(status) if has_outcome(&status, RETRY) => {}
                response => return response,
            }
        }
        let may_have_run = &AtomicBool::new(false);
        let send = |route: Route| {
            let (parts, body, next) = (parts.clone(), Body::from(body.clone()), next.clone());
            async move {
                // An attempt counts from its start, because the forwarder may abandon it.
                let had_run = may_have_run.swap(true, Ordering::Relaxed);
                let is_repeated = had_run && !self.is_idempotent;
                let response = match route.node_id == self.node.id() {
                    true => self.run_attempt(key, from_client(parts, body), next, is_repeated).await,
                    false => {
                        self.send_to_owner(key, &route, Request::from_parts(parts, body), is_repeated).await
                    }
                };
                if response.as_ref().is_err_and(|status| has_outcome(status, RETRY)) {
                    may_have_run.store(had_run, Ordering::Relaxed);
                }
                response
            }
        };
        let (forwarder, is_repeatable) = (&self.node.forwarder, self.is_idempotent || parts.method.is_safe());
        forwarder.forward(key.as_bytes(), is_repeatable, forwarder.limit, send).await
    }

    async fn send_to_owner(
        &self,
        key: &str,
        route: &Route,
        mut request: Request,
        is_repeated: bool,
    ) -> Result<Response, Status> {
        if !headers::count_hop(&mut request) {
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        let (mut parts, body) = request.into_parts();
        // The client's `Connection` must not remove the entry of this node.
        let is_upgrade = headers::wants_upgrade(&parts.headers);
        headers::remove_hop_by_hop(&mut parts.headers, is_upgrade);
        headers::append_forwarded(&mut parts.headers, &parts.extensions);
        parts.headers.extend(is_repeated.then(|| (headers::REPEATED_READ, HeaderValue::from_static("1"))));
        self.relay.send(key.as_bytes(), route, Request::from_parts(parts, body)).await
    }

    async fn run_locally(&self, request: Request, next: Next) -> Result<Response, Status> {
        self.node.handle(async { check_outcome(next.run(request).await).await }).await
    }

    /// Runs the handler as the key's owner. If the request `is_repeated` as a read, the handler cannot write.
    async fn run_attempt(
        &self,
        key: &str,
        request: Request,
        next: Next,
        is_repeated: bool,
    ) -> Result<Response, Status> {
        match IS_REPEATED_READ.scope(is_repeated, self.run_as_owner(key, request, next)).await {
            // A further attempt would end in the same way, so the response has no mark.
            Err(status) if is_repeated && has_outcome(&status, UNKNOWN) => {
                Ok((StatusCode::GATEWAY_TIMEOUT, format!("{}\n", status.message())).into_response())
            }
            response => response,
        }
    }

    /// Runs the handler, and ends its stream together with the state that the handler saw.
    async fn run_as_owner(&self, key: &str, mut request: Request, next: Next) -> Result<Response, Status> {
        let region = self.node.shared.locate(key.as_bytes()).ok().and_then(|(_, region)| region);
        let state_ended = OptionFuture::from(region.map(|region| region.state_ended()));
        let (asked, mut upgrade) = (Asked::new(request.method(), request.version()), None);
        if let Some(client) = Upgrade::take(&mut request) {
            // The handler gets one end of a pipe instead of the client's connection, which could not be taken back.
            let (for_handler, pipe) = stream::upgrade_pipe().await.map_err(Error::Retry)?;
            request.extensions_mut().insert(for_handler);
            upgrade = Some((client, pipe));
        }
        let response = self.run_locally(request, next).await?;
        let ended = || {
            let owner_changed = self.relay.owner_changed(key.as_bytes(), self.node.id());
            Ending::at(async move {
                tokio::select! {
                    Some(()) = state_ended => {}
                    () = owner_changed => {}
                }
            })
        };
        Ok(match upgrade.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
            Some((client, pipe)) => {
                tokio::spawn(stream::relay(client, pipe, ended()));
                response
            }
            None if stream::declared_length(&response).is_some() => response,
            None => {
                stream::end_with(response.map(|body| Source::new(body, Version::HTTP_11)), asked, ended())
            }
        })
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let code = match (self.outcome(), &self) {
            (Some(outcome), _) => return marked_response(outcome, &self.into_response_text()),
            (None, Error::Rejected(_)) => StatusCode::UNPROCESSABLE_ENTITY,
            (None, _) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (code, format!("{}\n", self.into_response_text())).into_response()
    }
}
