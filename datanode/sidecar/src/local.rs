//! Passes a client's request to the local application, and ties a streamed response to the epoch of its key.

use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::Response;
use datanode::internal::stream::{self, Direction, Ending, Gate, Upgrade};
use datanode::internal::{ADMIT_WAIT, Operation, admit, find_region, headers, is_stopped, record_outcome};
use datanode::shard::{Error, Result};
use datanode::{RegionAliveKeeper, RegionLeaseHandle, RequestKind, WriteGuard};
use futures_util::FutureExt as _;
use hyper::body::Frame;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::Rule;
use crate::app::CallError;
use crate::hooks::hex;
use crate::liveness::Busy;
use crate::proxy::{Admitted, Proxy, remove_reserved};
use crate::region::{Call, Region};
use crate::regions::Overrun;
use crate::upload::{MAX_BUFFERED_BYTES, Upload, append};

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
            if self.host.config.runs_while_owner && !*self.host.has_responded.borrow() {
                return Err(Error::Retry(
                    "the request has no key, and this sidecar runs no application".to_owned(),
                ));
            }
            return self.call(request, None).await;
        };
        let keeper = self.host.keeper().ok_or_else(not_owner)?;
        let kind = if request.parts.method.is_safe() { RequestKind::Read } else { RequestKind::Write };
        let owned = self.admit(&keeper, kind, key.as_bytes(), request.depth).await?;
        let region = &owned.call.region;
        (if kind == RequestKind::Read { &region.reads } else { &region.writes })
            .fetch_add(1, Ordering::Relaxed);
        let (id, began) = (region.id, Instant::now());
        let tracked = keeper.track_request(id, kind);
        let response = self.call(request, Some((key, owned))).await;
        let has_stopped = || keeper.region(id).is_none_or(|lease| is_stopped(&lease));
        let error = match response.as_ref().map(Response::status) {
            Ok(status) if status.is_client_error() || status == StatusCode::NOT_IMPLEMENTED => {
                Some(Error::rejected(""))
            }
            Ok(status) if status.is_server_error() => {
                Some(Error::Failed(format!("a request got status {status}")))
            }
            Ok(_) => None,
            // An upload that its client abandons, or that a move cuts off, is no fault of the region.
            Err(_) if request.upload.is_abandoned(self.host.config.call_timeout) => Some(Error::rejected("")),
            Err(_) if !request.upload.has_ended() && has_stopped() => Some(Error::rejected("")),
            Err(error) => Some(error.clone()),
        };
        self.host.metrics.observe(Operation::Request, began, error.as_ref());
        record_outcome(tracked, error.as_ref());
        response
    }

    async fn admit(
        &self,
        keeper: &RegionAliveKeeper,
        kind: RequestKind,
        key: &[u8],
        depth: usize,
    ) -> Result<Owned> {
        let id = find_region(keeper, key).ok_or_else(not_owner)?;
        if !*self.host.has_responded.borrow() {
            let mut has_responded = self.host.has_responded.subscribe();
            let _ = timeout(ADMIT_WAIT, has_responded.wait_for(|it| *it)).await;
            return Err(Error::Retry("the application is starting".to_owned()));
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
        let guard = admit(keeper, kind, id, key).await.map_err(|error| Error::Retry(error.to_string()))?;
        let region = self.host.region(id).filter(|region| region.epoch == guard.epoch());
        let call = region.and_then(|region| region.enter(Some(&guard), depth)).ok_or_else(not_owner)?;
        Ok(Owned { call, guard, lease })
    }

    /// Sends a request, and returns the response if the guard is still valid when it begins.
    async fn call(&self, request: &Admitted, mut owned: Option<(&str, Owned)>) -> Result<Response> {
        let (host, limit) = (&self.host, self.host.config.call_timeout);
        let mut outgoing =
            request.request(|| Some(self.gate(owned.as_ref().map(|(_, it)| it), !host.app.is_http2)))?;
        let upgrade = Upgrade::take(&mut outgoing);
        headers::prepare_request(&mut outgoing, &self.relay.gateway, upgrade.is_some());
        if let Some((key, Owned { call: Call { region, .. }, .. })) = &owned {
            let place = HeaderValue::try_from(hex(&region.range.place(key.as_bytes())));
            let place = place.map_err(|error| Error::Retry(error.to_string()))?;
            outgoing.headers_mut().extend([
                (REGION, region.id.0.into()),
                (EPOCH, region.epoch.0.into()),
                (PLACE, place),
            ]);
        }
        let busy = host.app.liveness.begin_call();
        let late = || Error::Unknown(format!("the application did not respond within {limit:?}"));
        let sent = {
            let (epoch, guard) =
                owned.as_mut().map(|(_, it)| ((&*it.call.region, &it.lease), &mut it.guard)).unzip();
            let is_upgrade = upgrade.is_some();
            let call = pin!(async {
                let send = async { hold(host.app.send(outgoing, is_upgrade).await?).await };
                tokio::select! {
                    biased;
                    sent = send => sent.map_err(explain),
                    () = request.upload.silence(limit) => Err(late()),
                    () = interrupted(&request.upload, epoch) => Err(Error::Unknown(stream::ENDED.to_owned())),
                }
            });
            let limit = if matches!(request.upload, Upload::Whole(_)) { limit } else { Duration::MAX };
            host.supervise(call, guard, Duration::ZERO, limit).await
        };
        let (mut response, is_whole) = match sent {
            Ok(sent) => sent?,
            Err(Overrun::Lease) => {
                return Err(Error::Unknown("the request outlasted its region's lease".to_owned()));
            }
            Err(Overrun::CallTimeout) => return Err(late()),
        };
        if let Some((_, Owned { guard, .. })) = owned.as_mut().filter(|(_, it)| it.guard.check().is_err()) {
            host.renew(guard);
            guard.check().map_err(|error| Error::Unknown(error.to_string()))?;
        }
        // An application that passes on the response of a nested request must not have its own request repeated.
        remove_reserved(response.headers_mut());
        let has_switched = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        headers::prepare_response(&mut response, &self.relay.gateway, has_switched);
        if !has_switched && !is_whole {
            let is_endless = stream::is_events(response.headers());
            return Ok(stream::end_with(response, self.ending(owned, Some(busy), is_endless)));
        }
        busy.answered();
        if is_whole {
            return Ok(response);
        }
        let client =
            upgrade.ok_or_else(|| Error::Unknown("the application switched protocols unasked".to_owned()))?;
        let app = hyper::upgrade::on(&mut response).await;
        let app = app.map_err(|error| Error::Unknown(format!("the upgrade failed: {error}")))?;
        tokio::spawn(stream::relay(client, TokioIo::new(app), self.ending(owned, None, true)));
        Ok(response)
    }

    /// Returns the check of each chunk. With `is_upload`, a chunk that the application takes also shows that it runs.
    fn gate(&self, owned: Option<&Owned>, is_upload: bool) -> Gate {
        let owned = owned.filter(|_| self.host.config.has(Rule::StreamsEndWithEpoch));
        let epoch = owned.map(|owned| (Arc::clone(&owned.call.region), owned.lease.clone()));
        let liveness = Arc::clone(&self.host.app.liveness);
        Arc::new(move |direction| {
            if direction == Direction::ToClient || is_upload {
                liveness.record_progress();
            }
            epoch.as_ref().is_none_or(|(region, lease)| region.is_served(lease))
        })
    }

    /// Ends a stream with its epoch, or with the application if it has no key.
    fn ending(&self, owned: Option<(&str, Owned)>, busy: Option<Busy>, is_endless: bool) -> Ending {
        let gate = Some(self.gate(owned.as_ref().map(|(_, it)| it), false));
        let Some((key, Owned { call, guard, lease })) =
            owned.filter(|_| self.host.config.has(Rule::StreamsEndWithEpoch))
        else {
            let mut is_ending = self.host.is_ending.subscribe();
            let ended = async move {
                let _busy = busy;
                let _ = is_ending.wait_for(|is_ending| *is_ending).await;
            };
            return Ending { ended: ended.boxed(), gate };
        };
        let (region, open) = (Arc::clone(&call.region), call.region.begin_stream(key));
        let grace = (!is_endless).then_some((call, guard));
        let ended = async move {
            let _held = (busy, open);
            if let Some(_call) = grace {
                sleep(BODY_GRACE).await;
            }
            region.stopped(&lease).await;
        };
        Ending { ended: ended.boxed(), gate }
    }
}

fn not_owner() -> Error {
    Error::Retry("this sidecar does not own the key".to_owned())
}

fn explain(error: CallError) -> Error {
    match error {
        CallError::NotSent(why) => Error::Retry(format!("cannot connect to the application: {why}")),
        CallError::Broken(why) | CallError::Reset(why) => {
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

/// Reads a response that may be small. Also returns whether all of it was read.
async fn hold(response: Response) -> Result<(Response, bool), CallError> {
    let length = stream::declared_length(&response);
    let is_stream =
        length.map_or_else(|| stream::is_events(response.headers()), |it| it > MAX_BUFFERED_BYTES as u64);
    if is_stream || response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return Ok((response, false));
    }
    let (parts, mut body) = response.into_parts();
    let (until, mut start, mut trailers) =
        (length.is_none().then(|| Instant::now() + HOLD), Vec::new(), None);
    while !body.is_end_stream() && start.len() <= MAX_BUFFERED_BYTES {
        let next = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx));
        let Ok(frame) = (match until {
            Some(until) => timeout_at(until, next).await,
            None => Ok(next.await),
        }) else {
            break;
        };
        match frame.transpose().map_err(|error| CallError::broken(&error))?.map(Frame::into_data) {
            Some(Ok(chunk)) => append(&mut start, chunk),
            last => {
                (trailers, body) = (last.and_then(|last| last.err()?.into_trailers().ok()), Body::empty())
            }
        }
    }
    let is_whole = body.is_end_stream();
    let body = match is_whole && trailers.is_none() {
        true => Body::from(start),
        false => Body::new(Resumed { start: start.into(), rest: body, trailers }),
    };
    Ok((Response::from_parts(parts, body), is_whole))
}

/// A body of which some frames were read already.
struct Resumed {
    start: Bytes,
    rest: Body,
    trailers: Option<HeaderMap>,
}

impl HttpBody for Resumed {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let start = Some(std::mem::take(&mut self.start)).filter(|start| !start.is_empty());
        match start.map(Frame::data).or_else(|| self.trailers.take().map(Frame::trailers)) {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }
}
