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
pub(crate) mod budget;
mod buffer;
pub(crate) mod client;
pub(crate) mod connection;
pub(crate) mod headers;
pub(crate) mod listener;
pub(crate) mod relay;
pub(crate) mod stream;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::{FromRequest as _, FromRequestParts, RawPathParams, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri, Version};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use futures_util::future::OptionFuture;
use tokio::time::timeout;
use tonic::Status;

use self::body::Source;
use self::connection::Allowance;
pub use self::listener::{Listener, serve};
use self::relay::{Relay, check_outcome, from_status, marked_response};
use self::stream::{Asked, Ending, Upgrade};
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
/// A request is sent again if it certainly had no effect. After an unknown outcome, only methods that HTTP
/// defines as idempotent are repeated, such as GET, PUT and DELETE. The body is buffered, up to the
/// `DefaultBodyLimit` of an outer layer, or 2 MiB.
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
    let proxy = Arc::new(Proxy {
        node: node.clone(),
        relay: Relay::new(Arc::clone(&node.forwarder), Allowance::ANY),
        key_parameter,
    });
    routes.route_layer(from_fn(move |request: Request, next: Next| {
        let proxy = Arc::clone(&proxy);
        async move { proxy.relay.close_if_stopping(proxy.serve(request, next).await) }
    }))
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

struct Proxy<S: Shard> {
    node: Node<S>,
    relay: Relay,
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
        if headers::is_forwarded(&parts.headers) {
            return self.run_as_owner(key, request, next).await.unwrap_or_else(|status| from_status(&status));
        }
        let target = parts.uri.path_and_query().map_or("", |target| target.as_str());
        if let Err(why) = connection::check_head(target, &parts.headers) {
            return (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, format!("the request {why}\n"))
                .into_response();
        }
        let forwarder = &self.node.forwarder;
        let body = match read_body(request, forwarder.limit).await {
            Ok(body) => body,
            Err(response) => return *response,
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
                let request = Request::from_parts(parts, body);
                match route.node_id == self.node.id() {
                    true => self.run_as_owner(key, request, next).await,
                    false => self.send_to_owner(key, &route, request).await,
                }
            }
        };
        forwarder
            .forward(key.as_bytes(), is_idempotent, forwarder.limit, send)
            .await
            .unwrap_or_else(|status| from_status(&status))
    }

    async fn send_to_owner(
        &self,
        key: &str,
        route: &Route,
        mut request: Request,
    ) -> Result<Response, Status> {
        if !headers::count_hop(&mut request) {
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        let (mut parts, body) = request.into_parts();
        // The client's `Connection` must not remove the entry of this node.
        let is_upgrade = headers::wants_upgrade(&parts.headers);
        headers::remove_hop_by_hop(&mut parts.headers, is_upgrade);
        headers::append_forwarded(&mut parts.headers, &parts.extensions);
        self.relay.send(key.as_bytes(), route, Request::from_parts(parts, body)).await
    }

    async fn run_locally(&self, request: Request, next: Next) -> Result<Response, Status> {
        self.node.handle(async { check_outcome(next.run(request).await).await }).await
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
