//! Passes a client's request to the local application, and ties a streamed response to the epoch of its key.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Version};
use axum::response::Response;
use datanode::internal::body::{MAX_BUFFERED_BYTES, Pipe, Reading, Source};
use datanode::internal::stream::{self, Asked, Direction, Ending, Gate, Upgrade};
use datanode::internal::{
    ADMIT_WAIT, CallError, Operation, admit, check_head, find_region, headers, is_stopped, record_outcome,
};
use datanode::shard::{Error, Result};
use datanode::{RegionAliveKeeper, RegionId, RegionLeaseHandle, RequestKind, WriteGuard};
use futures_util::FutureExt as _;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::app::Sent;
use crate::budget::BufferCharge;
use crate::budget::SMALL_BYTES;
use crate::head::{has_unknown_coding, remove_reserved};
use crate::key::Key;
use crate::liveness::Busy;
use crate::proxy::{Admitted, Buffered, Proxy};
use crate::region::{Call, Region};
use crate::regions::Overrun;
use crate::upload::Upload;
use crate::{Rule, outcome};

const REGION: HeaderName = HeaderName::from_static("metasrv-region");
const EPOCH: HeaderName = HeaderName::from_static("metasrv-epoch");
const PLACE: HeaderName = HeaderName::from_static("metasrv-place");

/// Time for which a response of unknown length is held back, in case it ends.
const HOLD: Duration = Duration::from_millis(50);

/// Time for which a move waits for a streamed body that may be about to end.
const BODY_GRACE: Duration = Duration::from_secs(1);

/// The permission to pass a request for a key to the application.
struct Owned {
    call: Call,
    guard: WriteGuard,
    lease: RegionLeaseHandle,
}

impl Proxy {
    /// Fails with [`Error::Retry`] if this sidecar does not own the request's key.
    pub async fn run_locally(&self, request: &Admitted) -> Result<Response> {
        let Some(key) = &request.key else {
            if !self.host.child.has_started() {
                return Err(Error::Retry(
                    "the request has no key, and this sidecar runs no application".to_owned(),
                ));
            }
            if !*self.host.has_responded.borrow() {
                Box::pin(self.await_start(self.host.config.call_timeout)).await?;
            }
            return self.call(request, None).await;
        };
        let keeper = self.host.keeper().ok_or_else(not_owner)?;
        let kind = kind_of(request);
        let owned = self.admit(&keeper, kind, key, request.depth).await?;
        let region = &owned.call.region;
        (if kind == RequestKind::Read { &region.reads } else { &region.writes })
            .fetch_add(1, Ordering::Relaxed);
        let (id, began) = (region.id, Instant::now());
        let tracked = keeper.track_request(id, kind);
        let response = self.call(request, Some((key, owned))).await;
        let has_stopped = || keeper.region(id).is_none_or(|lease| is_stopped(&lease));
        let mut awaits_status = false;
        let error = match &response {
            Ok(response) if response.status().is_success() && stream::is_grpc(response.headers()) => {
                let outcome = outcome::of_grpc(response.headers());
                awaits_status = outcome.is_none();
                outcome.and_then(Result::err)
            }
            Ok(response) => outcome::of_status(response.status()),
            // An upload that its client abandons, or that a move cuts off, is no fault of the region.
            Err(_) if request.upload.is_abandoned(self.host.config.call_timeout) => Some(Error::rejected("")),
            Err(_) if !request.upload.has_ended() && has_stopped() => Some(Error::rejected("")),
            Err(error) => Some(error.clone()),
        };
        self.host.metrics.observe(Operation::Request, began, error.as_ref());
        // The outcome of such a call is recorded with its trailers.
        if awaits_status {
            tracked.refused()
        } else {
            record_outcome(tracked, error.as_ref())
        }
        response
    }

    /// Waits up to `limit` for the application's first response.
    async fn await_start(&self, limit: Duration) -> Result<()> {
        self.host.is_awaited.notify_one();
        let mut has_responded = self.host.has_responded.subscribe();
        let waited = timeout(limit, has_responded.wait_for(|it| *it)).await;
        waited.map(drop).map_err(|_| Error::Retry("the application is starting".to_owned()))
    }

    async fn admit(
        &self,
        keeper: &RegionAliveKeeper,
        kind: RequestKind,
        key: &Key,
        depth: usize,
    ) -> Result<Owned> {
        let (sampling, key) = (key.sampling(kind), key.text.as_bytes());
        let id = find_region(keeper, key).ok_or_else(not_owner)?;
        if !*self.host.has_responded.borrow() {
            Box::pin(self.await_start(ADMIT_WAIT)).await?;
        }
        let lease = keeper.region(id).ok_or_else(not_owner)?;
        if depth > 0
            && self.host.config.has(Rule::NestedRequestsPass)
            && is_stopped(&lease)
            && let Some(region) = self.host.region(id).filter(|region| region.range.has_key(key))
            && let Some((call, guard)) = region.enter_nested(depth)
        {
            return Ok(Owned { call, guard, lease });
        }
        let guard =
            admit(keeper, sampling, id, key).await.map_err(|error| Error::Retry(error.to_string()))?;
        let region = self.host.region(id).filter(|region| region.epoch == guard.epoch());
        let call = region.and_then(|region| region.enter(Some(&guard), depth)).ok_or_else(not_owner)?;
        Ok(Owned { call, guard, lease })
    }

    /// Sends a request, and returns the response if the guard is still valid when it begins.
    async fn call(&self, request: &Admitted, mut owned: Option<(&Key, Owned)>) -> Result<Response> {
        if request.has_left() {
            return Err(cancelled());
        }
        let (host, limit) = (&self.host, self.host.config.call_timeout);
        let mut outgoing =
            request.request(|| Some(self.gate(owned.as_ref().map(|(_, it)| it), !host.app.is_http2)))?;
        let upgrade = Upgrade::take(&mut outgoing);
        headers::prepare_request(&mut outgoing, &self.relay.gateway, upgrade.is_some());
        if let Some((key, Owned { call: Call { region, .. }, .. })) = &owned {
            let place = HeaderValue::try_from(const_hex::encode(region.range.place(key.text.as_bytes())));
            let place = place.map_err(|error| Error::Retry(error.to_string()))?;
            outgoing.headers_mut().extend([
                (REGION, region.id.0.into()),
                (EPOCH, region.epoch.0.into()),
                (PLACE, place),
            ]);
        }
        let busy = host.app.liveness.begin_call();
        let _upload =
            request.upload.pipe().map(|_| host.app.liveness.watch(&request.claimant.exchange.account));
        let late = || Error::Unknown(format!("the application did not respond within {limit:?}"));
        let sent = {
            let (epoch, guard) =
                owned.as_mut().map(|(_, it)| ((&*it.call.region, &it.lease), &mut it.guard)).unzip();
            let (is_upgrade, region) = (upgrade.is_some(), epoch.map(|(region, _)| region.id));
            let call = pin!(async {
                let began = Instant::now();
                let send = async {
                    match host.app.send(outgoing, is_upgrade, request.left()).await? {
                        Sent::Response(response) => self.hold(response, request, region).await,
                        Sent::Cancelled { may_still_run } => Ok(Sent::Cancelled { may_still_run }),
                    }
                };
                tokio::select! {
                    biased;
                    sent = send => match sent {
                        Err(CallError::Reset(why, code)) if stream::is_grpc(&request.parts.headers) => {
                            let status = outcome::of_reset(code, why, &request.parts.headers, began.elapsed());
                            let response = status.into_http::<Body>();
                            Ok(Sent::Response(response.map(|body| Source::new(body, Version::HTTP_11))))
                        }
                        sent => sent.map_err(explain),
                    },
                    () = request.upload.silence(limit), if !request.may_be_quiet => Err(late()),
                    () = interrupted(&request.upload, epoch) => Err(Error::Unknown(stream::ENDED.to_owned())),
                }
            });
            let is_limited = request.upload.pipe().is_none() && !request.may_be_quiet;
            host.supervise(call, guard, Duration::ZERO, if is_limited { limit } else { Duration::MAX }).await
        };
        let sent = sent.map_err(|overrun| match overrun {
            Overrun::Lease => Error::Unknown("the request outlasted its region's lease".to_owned()),
            Overrun::CallTimeout => late(),
        });
        let mut response = match sent?? {
            Sent::Response(response) => response,
            Sent::Cancelled { may_still_run } => {
                // A handler that still reads its request ends with it, as that of a stream does.
                if let Some((_, owned)) = owned.filter(|_| may_still_run && request.upload.has_ended()) {
                    self.await_cancelled(owned);
                }
                return Err(cancelled());
            }
        };
        if let Some((_, Owned { guard, .. })) = owned.as_mut().filter(|(_, it)| it.guard.check().is_err()) {
            host.renew(guard);
            guard.check().map_err(|error| Error::Unknown(error.to_string()))?;
        }
        // An application that passes on the response of a nested request must not have its own request repeated.
        remove_reserved(response.headers_mut());
        let has_switched = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        headers::prepare_response(&mut response, &self.relay.gateway, has_switched);
        if !response.body().has_ended() {
            let asked = Asked::new(&request.parts.method, request.parts.version);
            let is_endless = stream::is_events(response.headers());
            return Ok(stream::end_with(
                response,
                asked,
                self.ending(request, owned, Some(busy), is_endless),
            ));
        }
        busy.answered();
        let mut response = response.map(|mut source| {
            source.take_small().map_or_else(|| source.share().read_once(Reading::default()), Body::from)
        });
        if request.parts.version == Version::HTTP_2
            || response.body().size_hint().exact().is_none_or(|length| length > SMALL_BYTES as u64)
        {
            response.extensions_mut().insert(Buffered);
        }
        if has_switched {
            let unasked = || Error::Unknown("the application switched protocols unasked".to_owned());
            let (client, app) = (upgrade.ok_or_else(unasked)?, hyper::upgrade::on(&mut response).await);
            let app = app.map_err(|error| Error::Unknown(format!("the upgrade failed: {error}")))?;
            tokio::spawn(stream::relay(client, TokioIo::new(app), self.ending(request, owned, None, true)));
        }
        Ok(response)
    }

    /// Reads a response that may be small. `region` is that of a routed request.
    async fn hold(
        &self,
        response: Response,
        request: &Admitted,
        region: Option<RegionId>,
    ) -> Result<Sent<Response<Source>>, CallError> {
        check_head("", response.headers()).map_err(|why| CallError::Broken(format!("it {why}")))?;
        if has_unknown_coding(response.headers()) {
            return Err(CallError::Broken("its transfer coding is not chunked".to_owned()));
        }
        let (length, version) = (stream::declared_length(&response), response.version());
        let is_stream =
            length.map_or_else(|| stream::is_events(response.headers()), |it| it > MAX_BUFFERED_BYTES as u64);
        let (parts, body) = response.into_parts();
        let mut source = Source::new(body, version);
        source.charge_to(BufferCharge::new(&request.claimant.exchange, false));
        match region.filter(|_| parts.status.is_success() && stream::is_grpc(&parts.headers)) {
            Some(region) => source.on_trailers(self.judge_call(region, kind_of(request))),
            None => source.on_trailers(remove_reserved),
        }
        let until = length.is_none().then(|| Instant::now() + HOLD);
        while !is_stream && source.can_read_ahead() {
            let is_late = async {
                match until {
                    Some(until) => sleep_until(until).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = source.read_ahead() => {}
                () = is_late => break,
                () = request.left() => return Ok(Sent::Cancelled { may_still_run: false }),
            }
        }
        match source.error() {
            // A server that refuses an upload may reset the connection after its response. Its status must pass.
            Some(error) if parts.status.as_u16() < 400 => Err(CallError::broken(error)),
            _ => Ok(Sent::Response(Response::from_parts(parts, source))),
        }
    }

    /// Returns the function that records the outcome of a gRPC call, which is in its trailers.
    fn judge_call(&self, region: RegionId, kind: RequestKind) -> impl FnOnce(&mut HeaderMap) + use<> {
        let host = Arc::clone(&self.host);
        move |trailers| {
            remove_reserved(trailers);
            if let Some((outcome, keeper)) = outcome::of_grpc(trailers).zip(host.keeper()) {
                record_outcome(keeper.track_request(region, kind), outcome.as_ref().err());
                outcome
                    .err()
                    .into_iter()
                    .for_each(|error| host.metrics.count_error(Operation::Request, &error));
            }
        }
    }

    /// Holds a guard for a handler whose end the sidecar cannot see. The handler gets the time of one lease, as it would if
    /// its region began to move now. One task serves all cancelled calls of a region.
    fn await_cancelled(&self, Owned { call, mut guard, .. }: Owned) {
        let host = Arc::clone(&self.host);
        // With `--while-owner`, the application's process holds a guard.
        if host.config.runs_while_owner || !host.config.has(Rule::CancelledCallHoldsGuard) {
            return;
        }
        let until = Instant::now() + host.lease().min(host.config.call_timeout);
        if call.region.cancelled_until.lock().replace(until).is_some() {
            return;
        }
        tokio::spawn(async move {
            let next = || call.region.cancelled_until.lock().filter(|until| Instant::now() < *until);
            let wait = pin!(async {
                while let Some(until) = next() {
                    sleep_until(until).await;
                }
            });
            // The wait also ends with the guard.
            let _ = host.supervise(wait, Some(&mut guard), Duration::ZERO, Duration::MAX).await;
            *call.region.cancelled_until.lock() = None;
        });
    }

    /// Returns the check of each chunk. With `is_upload`, a chunk that the application takes also shows that it runs.
    fn gate(&self, owned: Option<&Owned>, is_upload: bool) -> Gate {
        let owned = owned.filter(|_| self.host.config.has(Rule::StreamsEndWithEpoch));
        let epoch = owned.map(|owned| (Arc::clone(&owned.call.region), owned.lease.clone()));
        let host = Arc::clone(&self.host);
        Arc::new(move |direction| {
            match direction {
                Direction::ToClient => host.app.liveness.record_progress(),
                Direction::ToServer if is_upload => host.app.liveness.record_upload(),
                Direction::ToServer => {}
            }
            // A kill would look like the end of a body that has no length and no chunks.
            host.child.kill_reason().is_none()
                && epoch.as_ref().is_none_or(|(region, lease)| region.is_served(lease))
        })
    }

    /// Ends a stream with its epoch, or with the application if it has no key.
    fn ending(
        &self,
        request: &Admitted,
        owned: Option<(&Key, Owned)>,
        busy: Option<Busy>,
        is_endless: bool,
    ) -> Ending {
        let gate = Some(self.gate(owned.as_ref().map(|(_, it)| it), false));
        let watch = self.host.app.liveness.watch(&request.claimant.exchange.account);
        let cut_upload = request.upload.pipe().map(Pipe::cutter);
        let Some((key, Owned { call, guard, lease })) =
            owned.filter(|_| self.host.config.has(Rule::StreamsEndWithEpoch))
        else {
            let (mut is_ending, mut has_responded) =
                (self.host.is_ending.subscribe(), self.host.has_responded.subscribe());
            let ended = async move {
                let _held = (busy, watch);
                tokio::select! {
                    _ = is_ending.wait_for(|it| *it) => {}
                    _ = has_responded.wait_for(|it| !*it) => {}
                }
                cut_upload.into_iter().for_each(|cut| cut());
            };
            return Ending { ended: ended.boxed(), gate };
        };
        let (region, open) = (Arc::clone(&call.region), call.region.begin_stream(key));
        let grace = (!is_endless).then_some((call, guard));
        let ended = async move {
            let _held = (busy, watch, open);
            if let Some(_call) = grace {
                sleep(BODY_GRACE).await;
            }
            region.stopped(&lease).await;
            cut_upload.into_iter().for_each(|cut| cut());
        };
        Ending { ended: ended.boxed(), gate }
    }
}

fn not_owner() -> Error {
    Error::Retry("this sidecar does not own the key".to_owned())
}

fn cancelled() -> Error {
    Error::rejected("the client has left")
}

fn kind_of(request: &Admitted) -> RequestKind {
    if request.parts.method.is_safe() { RequestKind::Read } else { RequestKind::Write }
}

fn explain(error: CallError) -> Error {
    match error {
        CallError::NotSent(why) => Error::Retry(format!("cannot connect to the application: {why}")),
        CallError::Broken(why) | CallError::Reset(why, _) => {
            Error::Unknown(format!("the application sent no complete response: {why}"))
        }
    }
}

/// Resolves if the region stops, and the client keeps sending. A request that has arrived whole may use the lease.
async fn interrupted(upload: &Upload, epoch: Option<(&Region, &RegionLeaseHandle)>) {
    if let Some((region, lease)) = epoch.filter(|_| !upload.has_ended()) {
        region.stopped(lease).await;
        sleep(BODY_GRACE).await;
        if !upload.has_ended() {
            return;
        }
    }
    pending().await
}
