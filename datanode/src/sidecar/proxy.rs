//! [`Proxy`]: passes each client's request to the application of its key's owner, or to the local application.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::Status;

use super::Rule;
use super::app::CallError;
use super::hooks::hex;
use super::path::{Target, classify};
use super::regions::{Host, Overrun};
use crate::shard::error::record_outcome;
use crate::shard::http::relay::{Relay, from_status};
use crate::shard::http::{headers, read_body};
use crate::shard::metrics::Operation;
use crate::shard::node::ADMIT_WAIT;
use crate::shard::{Error, Result};
use crate::{RequestKind, Route, WriteGuard};

/// Maximum number of running and waiting requests.
const MAX_REQUESTS: usize = 1_024;

/// Maximum size of a response body. [`read_body`] has the same limit for a request.
const MAX_BODY_BYTES: usize = 2 << 20;

/// Maximum length of a chain of requests that applications send while they handle one.
const MAX_DEPTH: u64 = 8;

const REGION: HeaderName = HeaderName::from_static("metasrv-region");
const EPOCH: HeaderName = HeaderName::from_static("metasrv-epoch");
const PLACE: HeaderName = HeaderName::from_static("metasrv-place");
const DEPTH: HeaderName = HeaderName::from_static("metasrv-depth");

/// The keyspace of the sidecar that has forwarded a request. Its target's address may belong to another one by now.
const KEYSPACE: HeaderName = HeaderName::from_static("metasrv-keyspace");

/// The port on which a request has arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    /// The advertised port.
    Public,
    /// The loopback port in `METASRV_SIDECAR`.
    App,
}

/// A request that has passed all checks. It counts against [`MAX_REQUESTS`] until it is dropped.
struct Admitted {
    /// The key of a routed request.
    key: Option<String>,
    parts: Parts,
    body: Bytes,
    depth: u64,
    _counted: (OwnedSemaphorePermit, Arc<()>),
}

impl Admitted {
    /// Returns the request without the sidecar's headers.
    fn request(&self) -> Request {
        Request::from_parts(self.parts.clone(), Body::from(self.body.clone()))
    }

    fn depth_header(&self) -> Option<(HeaderName, HeaderValue)> {
        (self.depth > 0).then(|| (DEPTH, self.depth.into()))
    }
}

pub(super) struct Proxy {
    host: Arc<Host>,
    relay: Relay,
    slots: Arc<Semaphore>,
    /// The value of [`KEYSPACE`].
    keyspace: Option<HeaderValue>,
}

/// Removes the headers that only a sidecar may set. Some servers treat an underscore as a hyphen.
fn remove_reserved(headers: &mut HeaderMap) {
    let is_reserved = |name: &&HeaderName| {
        name.as_str().strip_prefix("metasrv").is_some_and(|it| it.starts_with(['-', '_']))
    };
    for name in headers.keys().filter(is_reserved).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

fn refusal(status: StatusCode, why: &str) -> Response {
    (status, format!("{why}\n")).into_response()
}

impl Proxy {
    pub fn new(host: Arc<Host>, relay: Relay) -> Proxy {
        let keyspace = HeaderValue::from_str(&host.config.keyspace).ok();
        Proxy { host, relay, slots: Arc::new(Semaphore::new(MAX_REQUESTS)), keyspace }
    }

    /// Returns the service for one port.
    pub fn router(self: &Arc<Self>, port: Port) -> axum::Router {
        let proxy = Arc::clone(self);
        axum::Router::new().fallback(move |request: Request| {
            let proxy = Arc::clone(&proxy);
            async move { proxy.relay.close_if_stopping(proxy.serve(request, port).await) }
        })
    }

    /// Returns the number of running and waiting requests.
    pub fn requests(&self) -> usize {
        MAX_REQUESTS - self.slots.available_permits()
    }

    async fn serve(self: &Arc<Self>, request: Request, port: Port) -> Response {
        let (config, forwarder) = (&self.host.config, &self.relay.forwarder);
        let key = match classify(&config.routes, request.uri().path()) {
            Target::Owner(key) => Some(key),
            Target::Hook if config.has(Rule::HooksAreHidden) => {
                return refusal(StatusCode::NOT_FOUND, "paths below /metasrv are reserved for the sidecar");
            }
            Target::Local | Target::Hook => None,
            Target::Invalid(why) => return refusal(StatusCode::BAD_REQUEST, why),
        };
        let sender = request.headers().get(KEYSPACE).filter(|_| headers::is_forwarded(request.headers()));
        if sender.is_some_and(|keyspace| key.is_none() || *keyspace != *config.keyspace) {
            let why = format!(
                "the sidecar at {} has no such route for that keyspace. Compare its --route",
                config.addr
            );
            return Error::Retry(why).into_response();
        }
        let is_forwarded = sender.is_some();
        let depth =
            request.headers().get(DEPTH).and_then(|depth| depth.to_str().ok()?.parse().ok()).unwrap_or(0_u64);
        let depth = match port {
            Port::App => depth.saturating_add(1),
            Port::Public if is_forwarded => depth,
            Port::Public => 0,
        };
        if depth > MAX_DEPTH {
            return refusal(
                StatusCode::LOOP_DETECTED,
                &format!("requests are nested more than {MAX_DEPTH} deep"),
            );
        }
        let Ok(slot) = Arc::clone(&self.slots).try_acquire_owned() else {
            return Error::overloaded(&format!("{MAX_REQUESTS} requests are in progress")).into_response();
        };
        let counted = (slot, forwarder.track_request());
        let (mut parts, body) = request.into_parts();
        if config.has(Rule::HeadersAreRemoved) {
            remove_reserved(&mut parts.headers);
        }
        let request = match read_body(Request::new(body), config.call_timeout).await {
            Ok(body) => Arc::new(Admitted { key, parts, body, depth, _counted: counted }),
            Err(response) => return *response,
        };
        let response = match &request.key {
            Some(key) if !is_forwarded => self.forward(key, &request).await,
            _ => self.run_in_task(&request).await,
        };
        response.unwrap_or_else(|status| from_status(&status))
    }

    async fn forward(self: &Arc<Self>, key: &str, request: &Arc<Admitted>) -> Result<Response, Status> {
        let attempt = |route: Route| async move {
            if route.node_id == self.relay.node_id {
                return self.run_in_task(request).await;
            }
            let mut outgoing = request.request();
            let keyspace = self.keyspace.clone().map(|name| (KEYSPACE, name));
            outgoing.headers_mut().extend(keyspace.into_iter().chain(request.depth_header()));
            self.relay.send(key.as_bytes(), &route, outgoing).await
        };
        // Each layer of the forwarder would copy the large future.
        let send = |route| Box::pin(attempt(route));
        // A request whose response is lost may have crashed the application, and would crash the next one too.
        let is_repeatable = !self.host.config.has(Rule::LostResponseIsFinal);
        self.relay.forwarder.forward(key.as_bytes(), is_repeatable, send).await
    }

    /// Calls the local application. A handler goes on if its client disconnects, so the call has a task of its own.
    async fn run_in_task(self: &Arc<Self>, request: &Arc<Admitted>) -> Result<Response, Status> {
        let (proxy, request) = (Arc::clone(self), Arc::clone(request));
        let task = tokio::spawn(async move {
            match &request.key {
                Some(key) => proxy.run_as_owner(key.as_bytes(), &request).await,
                None => proxy.call(&request, None, None).await,
            }
        });
        Ok(task.await.map_err(|error| Error::Unknown(error.to_string()))??)
    }

    async fn run_as_owner(&self, key: &[u8], request: &Admitted) -> Result<Response> {
        let not_owner = || Error::Retry("this sidecar does not own the key".to_owned());
        let keeper = self.host.keeper().ok_or_else(not_owner)?;
        let id = keeper.open_regions().find(key).ok_or_else(not_owner)?;
        let admitted = keeper.admit(id, key, ADMIT_WAIT).await;
        let mut guard = admitted.map_err(|error| Error::Retry(error.to_string()))?;
        let region =
            self.host.region(id).filter(|region| region.epoch == guard.epoch()).ok_or_else(not_owner)?;
        let _call = region.enter().ok_or_else(not_owner)?;
        let (kind, units) = match request.parts.method.is_safe() {
            true => (RequestKind::Read, &region.reads),
            false => (RequestKind::Write, &region.writes),
        };
        units.fetch_add(1, Ordering::Relaxed);
        let place = HeaderValue::try_from(hex(&region.range.place(key)))
            .map_err(|it| Error::Retry(it.to_string()))?;
        let own = [(REGION, id.0.into()), (EPOCH, region.epoch.0.into()), (PLACE, place)];
        let (began, tracked) = (Instant::now(), keeper.track_request(id, kind));
        let response = self.call(request, Some(own), Some(&mut guard)).await;
        let error = match response.as_ref().map(Response::status) {
            Ok(status) if status.is_client_error() || status == StatusCode::NOT_IMPLEMENTED => {
                Some(Error::rejected(""))
            }
            Ok(status) if status.is_server_error() => {
                Some(Error::Failed(format!("a request got status {status}")))
            }
            Ok(_) => None,
            Err(error) => Some(error.clone()),
        };
        self.host.metrics.observe(Operation::Request, began, error.as_ref());
        record_outcome(tracked, error.as_ref());
        response
    }

    /// Sends a request with the sidecar's `own` headers, and returns the whole response if the guard is still valid.
    async fn call(
        &self,
        request: &Admitted,
        own: Option<[(HeaderName, HeaderValue); 3]>,
        mut guard: Option<&mut WriteGuard>,
    ) -> Result<Response> {
        let (host, mut outgoing) = (&self.host, request.request());
        headers::prepare_request(&mut outgoing, &self.relay.gateway, false);
        outgoing.headers_mut().extend(own.into_iter().flatten().chain(request.depth_header()));
        let call = pin!(host.app.send(outgoing, MAX_BODY_BYTES));
        let sent = host.supervise(call, guard.as_deref_mut(), Duration::ZERO).await;
        let mut response = match sent {
            Ok(Ok(response)) => response.map(Body::from),
            Ok(Err(CallError::TooLarge(status))) => {
                let why =
                    format!("the application responded with status {status} and over {MAX_BODY_BYTES} bytes");
                return Ok(refusal(StatusCode::BAD_GATEWAY, &why));
            }
            Ok(Err(CallError::NotSent(why))) => {
                return Err(Error::Retry(format!("cannot connect to the application: {why}")));
            }
            Ok(Err(CallError::Broken(why))) => {
                return Err(Error::Unknown(format!("the application sent no complete response: {why}")));
            }
            Err(Overrun::Lease) => {
                return Err(Error::Unknown("the request outlasted its region's lease".to_owned()));
            }
            Err(Overrun::CallTimeout) => {
                return Err(Error::Unknown(format!(
                    "the application did not respond within {:?}",
                    host.config.call_timeout
                )));
            }
        };
        if let Some(guard) = guard.filter(|guard| guard.check().is_err()) {
            host.renew(guard);
            guard.check().map_err(|error| Error::Unknown(error.to_string()))?;
        }
        // An application that passes on the response of a nested request must not have its own request repeated.
        remove_reserved(response.headers_mut());
        headers::prepare_response(&mut response, &self.relay.gateway, false);
        Ok(response)
    }
}
