//! [`Proxy`]: admits each client's request, finds its key, and sends it to the key's owner or to the local application.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::header::{ACCEPT, CONNECTION};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, StatusCode, Version};
use axum::response::Response;
use datanode::Route;
use datanode::internal::body::{MAX_BUFFERED_BYTES, Pipe, Reading, Source};
use datanode::internal::stream::{self, Direction, Gate, Kept};
use datanode::internal::{RETRY, Relay, has_outcome, headers};
use datanode::shard::Error;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::address::{append_client, is_from_sidecar};
use crate::admission::{Admission, Claim, Claimant, EXCHANGE_BYTES, backlog};
use crate::budget::{BufferCharge, Exchange, Flow, Required, SMALL_BYTES};
use crate::head::{check_request, normalize, remove_forged, remove_forged_trailers};
use crate::key::Key;
use crate::refusal::Refusal;
use crate::region::MAX_DEPTH;
use crate::regions::Host;
use crate::slots::Slot;
use crate::upload::Upload;
use crate::{Config, Rule};

/// Time limit for forwarding an upload that is never silent, or a quiet gRPC call.
const MAX_CALL_TIME: Duration = Duration::from_secs(365 * 86_400);

/// Time after which a gRPC call without a response counts as a stream, if no more than [`QUIET_BYTES`] of it are kept.
const QUIET_TIME: Duration = Duration::from_secs(1);
const QUIET_BYTES: usize = 16 << 10;

/// The key of a singleton's requests that have no other.
const SINGLETON_KEY: &str = "/";

const DEPTH: HeaderName = HeaderName::from_static("metasrv-depth");

/// The keyspace of the sidecar that has forwarded a request. Its target's address may belong to another one by now.
const KEYSPACE: HeaderName = HeaderName::from_static("metasrv-keyspace");

/// Marks a forwarded request whose client is a [newcomer](Claimant::is_newcomer).
const NEWCOMER: HeaderName = HeaderName::from_static("metasrv-newcomer");

/// A response extension that marks a body which is in memory as a whole.
#[derive(Clone)]
pub(crate) struct Buffered;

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
    pub key: Option<Key>,
    pub parts: Parts,
    pub upload: Upload,
    pub depth: usize,
    /// Whether this is a gRPC call that may be a quiet stream. Once the application has it, only its client limits it.
    pub may_be_quiet: bool,
    /// Set when nobody waits for the local application's response any more.
    has_left: AtomicBool,
    pub claimant: Claimant,
    slot: Mutex<Arc<Slot>>,
    /// Whether `_charges` include the backlog of the upload, which is known to be large.
    is_backlog_charged: bool,
    _charges: [Option<Required>; 2],
    _in_progress: Arc<()>,
}

impl Admitted {
    /// Returns the request for one attempt. `gate` checks the chunks of a streamed body.
    pub fn request(&self, gate: impl FnOnce() -> Option<Gate>) -> Result<Request, Error> {
        let reading = || {
            let backlog =
                if self.is_backlog_charged { 0 } else { backlog(self.parts.version == Version::HTTP_2) };
            let flow = Some(Flow::new(&self.claimant.exchange, Direction::ToServer, backlog) as _);
            Reading { gate: gate().map(|gate| (gate, Direction::ToServer)), flow, ..Reading::default() }
        };
        let body = self.upload.body(reading).ok_or_else(too_large)?;
        let mut request = Request::from_parts(self.parts.clone(), body);
        request.headers_mut().extend((self.depth > 0).then(|| (DEPTH, self.depth.into())));
        Ok(request)
    }

    fn claim(&self) -> Claim<'_> {
        Claim { claimant: &self.claimant, key: self.key.as_ref(), path: self.parts.uri.path() }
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
    pub admission: Admission,
    /// The value of [`KEYSPACE`].
    keyspace: Option<HeaderValue>,
    /// The time of the last log line about a failure on the public port.
    logged_at: Mutex<Option<Instant>>,
}

impl Proxy {
    pub fn new(host: Arc<Host>, mut relay: Relay, admission: Admission) -> Proxy {
        relay.ends_above = MAX_BUFFERED_BYTES as u64;
        if host.app.is_http2 {
            relay.use_http2();
        }
        let keyspace = HeaderValue::from_str(&host.config.keyspace).ok();
        Proxy { host, relay, admission, keyspace, logged_at: Mutex::default() }
    }

    pub async fn respond(self: Arc<Self>, mut request: Request, port: Port) -> Response {
        let Some(exchange) = request.extensions_mut().remove::<Arc<Exchange>>() else {
            return Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "the port has no budget").into_http();
        };
        let (headers, is_http2) = (request.headers(), request.version() == Version::HTTP_2);
        if let Some(refusal) = self.relay.refuse_misdirected(self.host.keeper().as_deref(), headers) {
            return refusal;
        }
        let is_forwarded =
            port != Port::Public && headers.contains_key(KEYSPACE) && headers::is_forwarded(headers);
        let is_grpc = self.host.app.is_http2 && !is_forwarded && stream::is_grpc(headers);
        let is_newcomer = match is_forwarded {
            true => headers.contains_key(NEWCOMER),
            false => exchange.is_newcomer && port != Port::App,
        };
        if is_forwarded {
            exchange.record_peer(is_newcomer);
        }
        let claimant = Claimant { exchange, is_newcomer, is_public: port == Port::Public, is_forwarded };
        let response = self.serve(request, port, claimant).await.unwrap_or_else(|refusal| {
            // The connections of a crowd would stay, and each takes memory and a descriptor.
            let closes = refusal.is_overloaded() && is_newcomer && !is_forwarded && !is_http2;
            let refusal = if port == Port::Public { refusal.for_end_user(&self.logged_at) } else { refusal };
            let mut response = if is_grpc { refusal.into_grpc() } else { refusal.into_http() };
            response.headers_mut().extend(closes.then(|| (CONNECTION, HeaderValue::from_static("close"))));
            response
        });
        self.relay.close_if_stopping(response)
    }

    fn find_key(&self, parts: &Parts, is_forwarded: bool) -> Result<Option<Key>, Refusal> {
        let Host { config, agreement, has_one_region, .. } = &*self.host;
        let is_singleton = config.runs_while_owner && has_one_region.load(Ordering::Relaxed);
        let key = agreement.find_key(parts, is_forwarded)?;
        Ok(key.or_else(|| is_singleton.then(|| Key::public(SINGLETON_KEY.to_owned()))))
    }

    /// Checks and normalizes a request's head. Returns its key, its depth, and whether it asks for an upgrade.
    fn inspect(
        &self,
        parts: &mut Parts,
        port: Port,
        is_forwarded: bool,
    ) -> Result<(Option<Key>, usize, bool), Refusal> {
        let config = &self.host.config;
        if !is_forwarded {
            check_request(parts)?;
        }
        let is_upgrade = normalize(parts, is_forwarded);
        let key = self.find_key(parts, is_forwarded)?;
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
        Ok((key, depth, is_upgrade))
    }

    async fn serve(
        self: &Arc<Self>,
        request: Request,
        port: Port,
        claimant: Claimant,
    ) -> Result<Response, Refusal> {
        let (admission, is_forwarded, (mut parts, body)) =
            (&self.admission, claimant.is_forwarded, request.into_parts());
        if !self.host.agreement.is_known() {
            let has_regions = !self.host.region_ids().is_empty();
            Box::pin(self.host.agreement.wait(&parts, has_regions, self.host.config.call_timeout)).await?;
        }
        let (key, depth, is_upgrade) = self.inspect(&mut parts, port, is_forwarded)?;
        let is_grpc = self.host.app.is_http2 && stream::is_grpc(&parts.headers);
        self.rewrite_headers(&mut parts, port, is_forwarded, is_grpc);
        let _in_progress = self.relay.forwarder.track_request();
        // A client that sends slowly holds memory, but no slot yet.
        let (length, head) = (body.size_hint().exact(), admission.charge_head(&claimant, &parts).await?);
        let has_body = !body.is_end_stream() || parts.version == Version::HTTP_2;
        let arrival = admission.require(&claimant, has_body.then_some(EXCHANGE_BYTES)).await?;
        let upload = self.read_upload(body, &claimant).await?;
        let is_backlog_charged = !upload.has_ended()
            && length.or(upload.kept_bytes().map(|it| it as u64)).is_some_and(|it| it > SMALL_BYTES as u64);
        drop(arrival);
        let backlog = is_backlog_charged.then(|| backlog(parts.version == Version::HTTP_2));
        let _charges = [head, admission.require(&claimant, backlog).await?];
        let claim = Claim { claimant: &claimant, key: key.as_ref(), path: parts.uri.path() };
        let wants_events =
            || headers::members(&parts.headers, ACCEPT).any(|it| it.starts_with("text/event-stream"));
        let stream_slot =
            if is_upgrade || wants_events() { Some(admission.stream_slot(claim).await?) } else { None };
        let slot = admission.request_slot(claim).await?.into();
        if let Some(slot) = stream_slot.clone().filter(|_| is_upgrade) {
            parts.extensions.insert(Kept(Arc::new((slot, Arc::clone(&claimant.exchange)))));
        }
        claimant.exchange.record_sent(is_grpc);
        let (may_be_quiet, has_left) = (is_grpc && !self.host.config.limits_grpc, false.into());
        let request = Arc::new(Admitted {
            key,
            parts,
            upload,
            depth,
            may_be_quiet,
            has_left,
            claimant,
            slot,
            is_backlog_charged,
            _charges,
            _in_progress,
        });
        let response = async {
            match &request.key {
                Some(key) if !is_forwarded => self.forward(&key.text, &request).await,
                _ => self.call_locally(&request).await,
            }
        };
        let response = tokio::select! {
            biased;
            response = response => response?,
            never = self.count_as_stream(&request), if may_be_quiet => match never {},
        };
        request.upload.pipe().into_iter().for_each(Pipe::commit);
        Ok(self.pass_on(response, &request, stream_slot).await?)
    }

    /// Makes a response's body hold a slot and memory, until its client has read it.
    async fn pass_on(
        &self,
        response: Response,
        request: &Admitted,
        slot: Option<Arc<Slot>>,
    ) -> Result<Response, Error> {
        let (admission, length) = (&self.admission, stream::declared_length(&response));
        let is_small = length.is_some_and(|length| length <= SMALL_BYTES as u64);
        // An HTTP/1 connection has one response at a time, and hyper takes a small one at once.
        if length == Some(0) || (is_small && request.parts.version != Version::HTTP_2) {
            return Ok(response);
        }
        let (claim, mut backlog) = (request.claim(), backlog(self.host.app.is_http2));
        let (slot, charge) = if response.extensions().get::<Buffered>().is_some() {
            backlog = 0;
            (None, None)
        } else {
            // Any other request has had its effect, and so goes on in its own slot and beyond the budget.
            let can_refuse = request.parts.method.is_safe() && !is_small;
            let is_stream = length.is_none_or(|length| length > MAX_BUFFERED_BYTES as u64);
            let slot = match slot {
                None if can_refuse && is_stream => Some(admission.stream_slot(claim).await?),
                slot => slot.or_else(|| admission.spare_stream_slot(claim)),
            };
            let charge = admission.require(claim.claimant, can_refuse.then_some(backlog)).await?;
            // A stream of unknown length may be quiet, and is charged only while it waits.
            let charge = charge.filter(|_| length.is_some());
            backlog = if charge.is_some() || is_small { 0 } else { backlog };
            (slot.or_else(|| Some(Arc::clone(&request.slot.lock()))), charge)
        };
        let flow = Some(Flow::new(&request.claimant.exchange, Direction::ToClient, backlog) as _);
        let reading = Reading { flow, kept: Some(Box::new((slot, charge))), ..Reading::default() };
        Ok(response.map(|body| Source::new(body, Version::HTTP_11).share().read_once(reading)))
    }

    fn rewrite_headers(&self, parts: &mut Parts, port: Port, is_forwarded: bool, is_grpc: bool) {
        let config @ Config { client, keyspace, keys, .. } = &self.host.config;
        // Any client can send the headers of a forwarded request. The application may speak for its own client.
        let is_trusted = port == Port::App
            || (is_forwarded && is_from_sidecar(parts, client.config().cluster_id, keyspace));
        if config.has(Rule::HeadersAreRemoved) {
            remove_forged(&mut parts.headers, keys);
        }
        if !is_trusted {
            append_client(parts);
        }
        // A gRPC server demands this header, and a proxy in front of the sidecar may have removed it.
        if is_grpc {
            headers::accept_trailers(&mut parts.headers);
        }
    }

    async fn read_upload(&self, body: Body, claimant: &Claimant) -> Result<Upload, Refusal> {
        let (config, is_forwarded) = (&self.host.config, claimant.is_forwarded);
        // A gRPC client may wait for a response before it ends its request. A sidecar declares the length of a small body.
        let reads_ahead = !self.host.app.is_http2 && (!is_forwarded || body.size_hint().exact().is_some());
        // The port has already applied the rules of HTTP/2.
        let mut source = Source::new(body, Version::HTTP_11);
        source.charge_to(BufferCharge::new(&claimant.exchange, !claimant.is_newcomer && !is_forwarded));
        if config.has(Rule::HeadersAreRemoved) {
            source.on_trailers(remove_forged_trailers);
        }
        Upload::new(source, reads_ahead, config.call_timeout).await
    }

    /// Moves a quiet call to the slot of a stream, so that such calls cannot take all slots of requests.
    async fn count_as_stream(&self, request: &Admitted) -> Infallible {
        sleep(QUIET_TIME).await;
        if request.upload.kept_bytes().is_none_or(|bytes| bytes <= QUIET_BYTES)
            && let Some(slot) = self.admission.spare_stream_slot(request.claim())
        {
            *request.slot.lock() = slot;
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
                    if request.claimant.is_newcomer {
                        outgoing.headers_mut().insert(NEWCOMER, HeaderValue::from_static("1"));
                    }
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
        let is_whole = request.upload.pipe().is_none();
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
