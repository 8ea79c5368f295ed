//! [`Proxy`]: admits each client's request, finds its key, and sends it to the key's owner or to the local application.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::{ConnectInfo, Request};
use axum::http::header::{ACCEPT, CONNECTION, FORWARDED, HOST, TRANSFER_ENCODING, UPGRADE};
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, Version};
use axum::response::Response;
use datanode::Route;
use datanode::internal::body::{MAX_BUFFERED_BYTES, Pipe, Reading, Source};
use datanode::internal::stream::{self, Gate, Kept};
use datanode::internal::{RETRY, Relay, check_head, has_outcome, headers, lock, overloaded};
use datanode::shard::Error;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;
use tonic::Status;

use crate::Rule;
use crate::key::{self, is_reserved, rewrites_path};
use crate::path::{Target, classify};
use crate::refusal::Refusal;
use crate::region::MAX_DEPTH;
use crate::regions::Host;
use crate::upload::Upload;

/// Maximum number of running and waiting requests.
const MAX_REQUESTS: usize = 1_024;

/// Time limit for forwarding an upload that is never silent, or a quiet gRPC call.
const MAX_CALL_TIME: Duration = Duration::from_secs(365 * 86_400);

/// Time after which a gRPC call without a response counts as a stream, if no more than [`QUIET_BYTES`] of it are kept.
const QUIET_TIME: Duration = Duration::from_secs(1);
const QUIET_BYTES: usize = 16 << 10;

const DEPTH: HeaderName = HeaderName::from_static("metasrv-depth");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The keyspace of the sidecar that has forwarded a request. Its target's address may belong to another one by now.
const KEYSPACE: HeaderName = HeaderName::from_static("metasrv-keyspace");

/// The port on which a request has arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    /// `--addr`, for other sidecars and for clients.
    Advertised,
    /// `--public-addr`, for clients only.
    Public,
    /// The loopback port in `METASRV_SIDECAR`.
    App,
}

/// A request that has passed all checks. It holds a slot until it is dropped.
pub(crate) struct Admitted {
    /// The key of a routed request.
    pub key: Option<String>,
    pub parts: Parts,
    pub upload: Upload,
    pub depth: usize,
    /// Whether this is a gRPC call that may be a quiet stream. Once the application has it, only its client limits it.
    pub may_be_quiet: bool,
    /// Set when nobody waits for the local application's response any more.
    has_left: AtomicBool,
    slot: Mutex<Arc<OwnedSemaphorePermit>>,
    _in_progress: Arc<()>,
}

impl Admitted {
    /// Returns the request for one attempt. `gate` checks the chunks of a streamed body.
    pub fn request(&self, gate: impl FnOnce() -> Option<Gate>) -> Result<Request, Error> {
        let body = self.upload.body(gate).ok_or_else(too_large)?;
        let mut request = Request::from_parts(self.parts.clone(), body);
        request.headers_mut().extend((self.depth > 0).then(|| (DEPTH, self.depth.into())));
        Ok(request)
    }

    pub fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }

    /// Resolves when the client has left. Use it only in [`Proxy::run_locally`], which is polled once that is so.
    pub async fn left(&self) {
        std::future::poll_fn(|_| if self.has_left() { Poll::Ready(()) } else { Poll::Pending }).await
    }
}

/// A call of the local application. A handler may outlive its client, so an unfinished call goes on in a task of its own.
struct LocalCall<'a> {
    request: &'a Admitted,
    /// `None` once it has ended.
    future: Option<BoxFuture<'static, Result<Response, Error>>>,
}

impl Drop for LocalCall<'_> {
    fn drop(&mut self) {
        if let Some(future) = self.future.take() {
            self.request.has_left.store(true, Ordering::Relaxed);
            tokio::spawn(future.map(drop));
        }
    }
}

fn too_large() -> Error {
    Error::Retry("a sidecar has refused the request, which is too large to send it again".to_owned())
}

pub(crate) struct Proxy {
    pub host: Arc<Host>,
    pub relay: Relay,
    slots: Arc<Semaphore>,
    stream_slots: Arc<Semaphore>,
    max_streams: usize,
    /// The value of [`KEYSPACE`].
    keyspace: Option<HeaderValue>,
}

/// Removes the headers that only a sidecar may set.
pub(crate) fn remove_reserved(headers: &mut HeaderMap) {
    remove_if(headers, is_reserved);
}

/// Removes the fields with which a client could pose as a sidecar, or change the path that the application sees.
fn remove_forged(fields: &mut HeaderMap) {
    remove_if(fields, |name| is_reserved(name) || rewrites_path(name));
}

fn remove_if(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    for name in headers.keys().filter(|name| is_removed(name)).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Returns whether a message has a transfer coding that hyper does not decode. The next hop would lose the header.
pub(crate) fn has_unknown_coding(headers: &HeaderMap) -> bool {
    headers::members(headers, TRANSFER_ENCODING)
        .any(|coding| !coding.eq_ignore_ascii_case("chunked") && !coding.eq_ignore_ascii_case("identity"))
}

/// Checks a request that comes from a client, and not from another sidecar.
fn check_request(parts: &Parts) -> Result<(), Refusal> {
    check_head(parts.uri.path_and_query().map_or("", PathAndQuery::as_str), &parts.headers).map_err(
        |why| Refusal::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, format!("the request {why}")),
    )?;
    match has_unknown_coding(&parts.headers) {
        true => {
            Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, "the only supported transfer coding is chunked"))
        }
        false => Ok(()),
    }
}

/// Brings a request into the form in which the key's owner will see it, so that both find the same key. Returns whether it
/// asks for an upgrade.
fn normalize(parts: &mut Parts, is_forwarded: bool) -> bool {
    // After an upgrade to another version of HTTP, further requests would reach any key and any hook.
    let carries_http =
        |protocol: &str| ["h2", "http", "tls"].iter().any(|it| protocol.to_ascii_lowercase().starts_with(it));
    let is_upgrade = headers::wants_upgrade(&parts.headers)
        && !headers::members(&parts.headers, UPGRADE).any(carries_http);
    if parts.headers.contains_key(CONNECTION) {
        headers::remove_hop_by_hop(&mut parts.headers, is_upgrade);
    }
    if let Some(authority) = parts.uri.authority() {
        // Between sidecars, HTTP/2 names the receiver as the authority.
        if !is_forwarded && let Ok(host) = HeaderValue::from_str(authority.as_str()) {
            parts.headers.insert(HOST, host);
        }
        parts.uri = parts.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    }
    is_upgrade
}

/// Appends the client's address to `X-Forwarded-For`, in one line.
fn append_client(parts: &mut Parts) {
    let Some(ConnectInfo(client)) = parts.extensions.get::<ConnectInfo<SocketAddr>>() else { return };
    let client = client.ip().to_canonical().to_string();
    let earlier = headers::members(&parts.headers, FORWARDED_FOR).filter(|hop| !hop.is_empty());
    let hops = HeaderValue::try_from(earlier.chain([client.as_str()]).collect::<Vec<_>>().join(", "));
    if let Ok(hops) = hops {
        parts.headers.insert(FORWARDED_FOR, hops);
    }
}

impl Proxy {
    pub fn new(host: Arc<Host>, mut relay: Relay, max_streams: usize) -> Proxy {
        relay.ends_above = MAX_BUFFERED_BYTES as u64;
        if host.app.is_http2 {
            relay.use_http2();
        }
        let keyspace = HeaderValue::from_str(&host.config.keyspace).ok();
        let [slots, stream_slots] = [MAX_REQUESTS, max_streams].map(|slots| Arc::new(Semaphore::new(slots)));
        Proxy { host, relay, slots, stream_slots, max_streams, keyspace }
    }

    /// Returns the number of running and waiting requests.
    pub fn requests(&self) -> usize {
        MAX_REQUESTS - self.slots.available_permits()
    }

    /// Returns the number of open streams.
    pub fn streams(&self) -> usize {
        self.max_streams - self.stream_slots.available_permits()
    }

    pub async fn respond(self: Arc<Self>, request: Request, port: Port) -> Response {
        let headers = request.headers();
        let is_forwarded =
            port != Port::Public && headers.contains_key(KEYSPACE) && headers::is_forwarded(headers);
        let is_grpc = self.host.app.is_http2 && !is_forwarded && stream::is_grpc(headers);
        let response = self.serve(request, port, is_forwarded).await;
        self.relay.close_if_stopping(response.unwrap_or_else(if is_grpc {
            Refusal::into_grpc
        } else {
            Refusal::into_http
        }))
    }

    fn find_key(&self, parts: &Parts) -> Result<Option<String>, Refusal> {
        let config = &self.host.config;
        match classify(&config.routes, parts.uri.path()) {
            Target::Owner(key) => Ok(Some(key)),
            Target::Hook if config.has(Rule::HooksAreHidden) => {
                Err(Refusal::new(StatusCode::NOT_FOUND, "paths below /metasrv are reserved for the sidecar"))
            }
            Target::Local | Target::Hook => key::find(&config.keys, &parts.uri, &parts.headers)
                .map_err(|why| Refusal::new(StatusCode::BAD_REQUEST, why)),
            Target::Invalid(why) => Err(Refusal::new(StatusCode::BAD_REQUEST, why)),
        }
    }

    fn stream_slot(&self) -> Result<Arc<OwnedSemaphorePermit>, Error> {
        let slot = Arc::clone(&self.stream_slots).try_acquire_owned();
        slot.map(Arc::new).map_err(|_| overloaded(&format!("{} streams are open", self.max_streams)))
    }

    async fn serve(
        self: &Arc<Self>,
        request: Request,
        port: Port,
        is_forwarded: bool,
    ) -> Result<Response, Refusal> {
        let (config, (mut parts, body)) = (&self.host.config, request.into_parts());
        if !is_forwarded {
            check_request(&parts)?;
        }
        let is_upgrade = normalize(&mut parts, is_forwarded);
        let key = self.find_key(&parts)?;
        if is_forwarded && (key.is_none() || parts.headers.get(KEYSPACE) != self.keyspace.as_ref()) {
            let addr = &config.addr;
            let why = format!(
                "the sidecar at {addr} has no such route for that keyspace. Compare its --route and --key"
            );
            return Err(Error::Retry(why).into());
        }
        let depth = || {
            parts.headers.get(DEPTH).and_then(|depth| depth.to_str().ok()?.parse().ok()).unwrap_or(0_usize)
        };
        let depth = match port {
            Port::App => depth().saturating_add(1),
            _ if is_forwarded => depth(),
            _ => 0,
        };
        if depth > MAX_DEPTH {
            return Err(Refusal::new(
                StatusCode::LOOP_DETECTED,
                format!("requests are nested more than {MAX_DEPTH} deep"),
            ));
        }
        let slot = Arc::clone(&self.slots).try_acquire_owned();
        let slot = slot.map_err(|_| overloaded(&format!("{MAX_REQUESTS} requests are in progress")))?;
        let wants_events =
            || headers::members(&parts.headers, ACCEPT).any(|it| it.starts_with("text/event-stream"));
        let stream_slot = (is_upgrade || wants_events()).then(|| self.stream_slot()).transpose()?;
        if let Some(slot) = stream_slot.clone().filter(|_| is_upgrade) {
            parts.extensions.insert(Kept(slot));
        }
        let is_grpc = self.host.app.is_http2 && stream::is_grpc(&parts.headers);
        self.rewrite_headers(&mut parts, port, is_forwarded, is_grpc);
        let _in_progress = self.relay.forwarder.track_request();
        let upload = self.read_upload(body, is_forwarded).await?;
        let (may_be_quiet, has_left, slot) =
            (is_grpc && !config.limits_grpc, false.into(), Arc::new(slot).into());
        let request =
            Arc::new(Admitted { key, parts, upload, depth, may_be_quiet, has_left, slot, _in_progress });
        let response = async {
            match &request.key {
                Some(key) if !is_forwarded => self.forward(key, &request).await,
                _ => self.call_locally(&request).await,
            }
        };
        let response = tokio::select! {
            biased;
            response = response => response?,
            never = self.count_as_stream(&request), if may_be_quiet => match never {},
        };
        request.upload.pipe().into_iter().for_each(Pipe::commit);
        if stream::declared_length(&response).is_some_and(|length| length <= MAX_BUFFERED_BYTES as u64) {
            return Ok(response);
        }
        let slot = match stream_slot.map_or_else(|| self.stream_slot(), Ok) {
            Ok(slot) => slot,
            Err(error) if request.parts.method.is_safe() => return Err(error.into()),
            // The request has had its effect, so it goes on in its own slot.
            Err(_) => Arc::clone(&lock(&request.slot)),
        };
        let reading = Reading { kept: Some(Box::new(slot)), ..Reading::default() };
        Ok(response.map(|body| Source::new(body, Version::HTTP_11).share().read_once(reading)))
    }

    fn rewrite_headers(&self, parts: &mut Parts, port: Port, is_forwarded: bool, is_grpc: bool) {
        if self.host.config.has(Rule::HeadersAreRemoved) {
            remove_forged(&mut parts.headers);
        }
        if port == Port::Public {
            append_client(parts);
        }
        // Some frameworks ignore an ingress's `X-Forwarded-` headers if a request has `Forwarded`.
        if !is_forwarded && parts.headers.contains_key(FORWARDED) {
            headers::append_forwarded(&mut parts.headers, &parts.extensions);
        }
        // A gRPC server demands this header, and a proxy in front of the sidecar may have removed it.
        if is_grpc {
            headers::accept_trailers(&mut parts.headers);
        }
    }

    async fn read_upload(&self, body: Body, is_forwarded: bool) -> Result<Upload, Refusal> {
        let config = &self.host.config;
        // A gRPC client may wait for a response before it ends its request. A sidecar declares the length of a small body.
        let reads_ahead = !self.host.app.is_http2 && (!is_forwarded || body.size_hint().exact().is_some());
        // The port has already applied the rules of HTTP/2.
        let mut source = Source::new(body, Version::HTTP_11);
        if config.has(Rule::HeadersAreRemoved) {
            source.on_trailers(remove_forged);
        }
        Upload::new(source, reads_ahead, config.call_timeout).await
    }

    /// Moves a quiet call to the slot of a stream, so that such calls cannot take all slots of requests.
    async fn count_as_stream(&self, request: &Admitted) -> Infallible {
        sleep(QUIET_TIME).await;
        if request.upload.kept_bytes().is_none_or(|bytes| bytes <= QUIET_BYTES)
            && let Ok(slot) = self.stream_slot()
        {
            *lock(&request.slot) = slot;
        }
        std::future::pending().await
    }

    async fn forward(self: &Arc<Self>, key: &str, request: &Arc<Admitted>) -> Result<Response, Status> {
        let (may_have_effect, attempt_ended) = (&AtomicBool::new(false), &Notify::new());
        let attempt = |route: Route| async move {
            if request.upload.kept_bytes().is_none() {
                return Ok(Err(too_large().into()));
            }
            may_have_effect.store(true, Ordering::Relaxed);
            let response = match route.node_id == self.host.config.client.member_id() {
                true => self.call_locally(request).await,
                false => {
                    let mut outgoing = request.request(|| None)?;
                    outgoing.headers_mut().extend(self.keyspace.clone().map(|name| (KEYSPACE, name)));
                    self.relay.send(key.as_bytes(), &route, outgoing).await
                }
            };
            may_have_effect
                .store(!response.as_ref().is_err_and(|it| has_outcome(it, RETRY)), Ordering::Relaxed);
            if request.may_be_quiet {
                attempt_ended.notify_one();
            }
            response.map(Ok)
        };
        // Each layer of the forwarder would copy the large future.
        let send = |route| Box::pin(attempt(route));
        // A request whose response is lost may have crashed the application, and would crash the next one too.
        let is_repeatable = !self.host.config.has(Rule::LostResponseIsFinal);
        let silence = self.host.config.call_timeout;
        let is_whole = matches!(request.upload, Upload::Whole(_));
        let limit = if is_whole && !request.may_be_quiet { silence } else { MAX_CALL_TIME };
        let stalled = async {
            if !request.may_be_quiet {
                return request.upload.silence(silence).await;
            }
            // The limit applies only to the search for an owner.
            sleep(silence).await;
            while may_have_effect.load(Ordering::Relaxed) {
                attempt_ended.notified().await;
            }
        };
        tokio::select! {
            biased;
            response = self.relay.forwarder.forward(key.as_bytes(), is_repeatable, limit, send) => response?,
            () = stalled => Err(match may_have_effect.load(Ordering::Relaxed) {
                true => Error::Unknown(format!("the request made no progress for {silence:?}")).into(),
                false => Error::Retry(format!("no sidecar accepted the request within {silence:?}")).into(),
            }),
        }
    }

    async fn call_locally(self: &Arc<Self>, request: &Arc<Admitted>) -> Result<Response, Status> {
        let (proxy, admitted) = (Arc::clone(self), Arc::clone(request));
        let mut call = LocalCall { request, future: None };
        let response = call.future.insert(Box::pin(async move { proxy.run_locally(&admitted).await })).await;
        call.future = None;
        Ok(response?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(uri: &str, name: &HeaderName, lines: &[&str]) -> Parts {
        let request =
            lines.iter().fold(Request::builder().uri(uri), |request, line| request.header(name, *line));
        request.body(()).unwrap().into_parts().0
    }

    fn lines(parts: &Parts, name: &HeaderName) -> Vec<HeaderValue> {
        parts.headers.get_all(name).iter().cloned().collect()
    }

    #[test]
    fn the_authority_of_a_client_replaces_its_host_header() {
        for hosts in [&[][..], &["a.example"], &["b.example"]] {
            let mut parts = parts("http://a.example/x", &HOST, hosts);
            normalize(&mut parts, false);
            assert_eq!(lines(&parts, &HOST), ["a.example"], "{hosts:?}");
        }
        let mut forwarded = parts("http://127.0.0.1:4001/x", &HOST, &["a.example"]);
        normalize(&mut forwarded, true);
        assert_eq!(lines(&forwarded, &HOST), ["a.example"]);
    }

    #[test]
    fn each_hop_is_listed_once_in_one_line() {
        for earlier in [&[][..], &["192.0.2.1"], &["192.0.2.1, 192.0.2.2", "192.0.2.3"]] {
            let mut parts = parts("/", &FORWARDED_FOR, earlier);
            parts.extensions.insert(ConnectInfo(SocketAddr::from(([192, 0, 2, 9], 1))));
            append_client(&mut parts);
            assert_eq!(lines(&parts, &FORWARDED_FOR), [[earlier, &["192.0.2.9"]].concat().join(", ")]);
        }
    }
}
