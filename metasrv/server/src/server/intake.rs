//! Limits the memory used by large incoming gRPC messages, across all peers.
//!
//! A message stays in memory from its first byte until it has been handled. Messages can be 16 MiB, and a
//! hundred peers may send one at once. Large messages beyond [`BUDGET_BYTES`] therefore wait, and HTTP/2 flow
//! control holds them at the sender. Small messages never wait.
//!
//! The wait is bounded, because a peer that announces a large message and sends it slowly would block all
//! others. A call that sends no first message times out.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Bytes, Frame, SizeHint};
use metasrv_proto::weight::MAX_UNCHECKED_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use tower_layer::Layer;

use crate::heartbeat::framing::PREFIX_BYTES;

/// Total bytes of large messages admitted at a time. Fits two of the maximum size, or 300 nodes that list
/// 2,500 regions each.
const BUDGET_BYTES: usize = 32 << 20;

/// Bytes per semaphore permit.
const PERMIT_BYTES: usize = 1 << 10;

/// Maximum wait for memory budget. After that a message is admitted over budget, because its sender's regions
/// need a response.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for the first message of a call. Clients send that message as they open the call.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// A tower layer that limits how many bytes of large messages a server receives at a time.
#[derive(Clone, Debug)]
pub struct IntakeLayer(Arc<Semaphore>);

impl Default for IntakeLayer {
    fn default() -> IntakeLayer {
        IntakeLayer(Arc::new(Semaphore::new(BUDGET_BYTES / PERMIT_BYTES)))
    }
}

impl<S> Layer<S> for IntakeLayer {
    type Service = IntakeService<S>;

    fn layer(&self, service: S) -> IntakeService<S> {
        IntakeService { service, intake: self.clone() }
    }
}

/// A service wrapped by [`IntakeLayer`].
#[derive(Clone, Debug)]
pub struct IntakeService<S> {
    service: S,
    intake: IntakeLayer,
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for IntakeService<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> S::Future {
        let room = Arc::clone(&self.intake.0);
        self.service.call(request.map(|body| Body::new(MeteredBody::new(body, room))))
    }
}

type IntakePermit = Option<OwnedSemaphorePermit>;

/// Enforces the timeout for the first message of a call.
enum FirstMessageTimer {
    /// The timer has not started, because the body has not had to wait yet.
    New,
    /// No data has arrived, and the timer is running.
    Running(Pin<Box<Sleep>>),
    /// Data has arrived, or the timer has fired.
    Stopped,
}

/// A pending acquisition of memory budget.
type PermitFuture = Pin<Box<dyn Future<Output = IntakePermit> + Send>>;

/// A request body that acquires memory budget before it yields a large message.
struct MeteredBody {
    body: Body,
    budget: Arc<Semaphore>,
    /// The bytes of the next message's prefix received so far. `prefixed` is their count.
    prefix: u64,
    prefixed: usize,
    /// Bytes of the current message that have not arrived yet.
    remaining: usize,
    /// Budget held for a large message. Released at the first poll after the message ends, when it has been
    /// handled.
    permit: IntakePermit,
    timer: FirstMessageTimer,
    /// The first frame of a large message, held back until the budget is acquired.
    waiting: Option<(Frame<Bytes>, PermitFuture)>,
}

impl MeteredBody {
    fn new(body: Body, room: Arc<Semaphore>) -> MeteredBody {
        let silence = FirstMessageTimer::New;
        MeteredBody {
            body,
            budget: room,
            prefix: 0,
            prefixed: 0,
            remaining: 0,
            permit: None,
            timer: silence,
            waiting: None,
        }
    }

    /// Tracks message boundaries in `bytes`. Returns the length of a large message that starts in them, if
    /// any.
    fn scan_messages(&mut self, mut bytes: &[u8]) -> Option<usize> {
        let mut large = None;
        while let Some((first, rest)) = bytes.split_first() {
            if self.remaining > 0 {
                let (_, rest) = bytes.split_at(self.remaining.min(bytes.len()));
                self.remaining -= bytes.len() - rest.len();
                bytes = rest;
                continue;
            }
            (self.prefix, self.prefixed) = (self.prefix << 8 | u64::from(*first), self.prefixed + 1);
            bytes = rest;
            if self.prefixed == PREFIX_BYTES {
                self.remaining = usize::try_from(self.prefix & u64::from(u32::MAX)).unwrap_or(usize::MAX);
                (self.prefix, self.prefixed) = (0, 0);
                large = (self.remaining > MAX_UNCHECKED_BYTES).then_some(self.remaining).or(large);
            }
        }
        large
    }

    /// Acquires budget for a message of `bytes` bytes. The future yields `None` after [`ACQUIRE_TIMEOUT`].
    fn acquire(&self, bytes: usize) -> PermitFuture {
        let room = Arc::clone(&self.budget);
        let units = u32::try_from(bytes.min(BUDGET_BYTES) / PERMIT_BYTES).unwrap_or(u32::MAX);
        Box::pin(async move { timeout(ACQUIRE_TIMEOUT, room.acquire_many_owned(units)).await.ok()?.ok() })
    }
}

impl FirstMessageTimer {
    /// Starts the timer if needed, and returns `DEADLINE_EXCEEDED` when it fires.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        if let FirstMessageTimer::New = self {
            *self = FirstMessageTimer::Running(Box::pin(sleep(FIRST_MESSAGE_TIMEOUT)));
        }
        let FirstMessageTimer::Running(end) = self else { return Poll::Pending };
        ready!(end.as_mut().poll(context));
        *self = FirstMessageTimer::Stopped;
        Poll::Ready(Status::deadline_exceeded(format!(
            "the client sent no message within {FIRST_MESSAGE_TIMEOUT:?}"
        )))
    }
}

impl hyper::body::Body for MeteredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let inflow = &mut *self;
        if inflow.waiting.is_none() {
            if inflow.remaining == 0 {
                inflow.permit = None;
            }
            let Poll::Ready(frame) = Pin::new(&mut inflow.body).poll_frame(context) else {
                return inflow.timer.poll(context).map(|status| Some(Err(status)));
            };
            inflow.timer = FirstMessageTimer::Stopped;
            let Some(Ok(frame)) = frame else { return Poll::Ready(frame) };
            let Some(bytes) = frame.data_ref().and_then(|data| inflow.scan_messages(data)) else {
                return Poll::Ready(Some(Ok(frame)));
            };
            inflow.permit = None;
            inflow.waiting = Some((frame, inflow.acquire(bytes)));
        }
        let Some((_, place)) = &mut inflow.waiting else { return Poll::Ready(None) };
        inflow.permit = ready!(place.as_mut().poll(context));
        Poll::Ready(inflow.waiting.take().map(|(frame, _)| Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.waiting.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::sync::mpsc;
    use tokio::time::Instant;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    /// Returns a request body, and the sender that feeds it.
    fn call(room: &Arc<Semaphore>) -> (mpsc::Sender<Vec<u8>>, MeteredBody) {
        use tokio_stream::StreamExt as _;
        let (sender, bytes) = mpsc::channel::<Vec<u8>>(8);
        let frames = ReceiverStream::new(bytes).map(|bytes| Ok::<_, Status>(Frame::data(Bytes::from(bytes))));
        let (body, room) = (Body::new(StreamBody::new(frames)), Arc::clone(room));
        (sender, MeteredBody::new(body, room))
    }

    /// Checks that a call without a first message times out, while a call that has sent one may stay idle.
    #[tokio::test(start_paused = true)]
    async fn a_call_without_a_message_ends() {
        let room = IntakeLayer::default().0;
        let (_silent, mut silent_body) = call(&room);
        let began = Instant::now();
        let ended = silent_body.frame().await.unwrap().expect_err("nothing came");
        assert_eq!((ended.code(), began.elapsed()), (tonic::Code::DeadlineExceeded, FIRST_MESSAGE_TIMEOUT));
        let (quiet, mut quiet_body) = call(&room);
        quiet.send(message(1)).await.unwrap();
        quiet_body.frame().await.unwrap().unwrap();
        assert!(timeout(FIRST_MESSAGE_TIMEOUT * 10, quiet_body.frame()).await.is_err());
    }

    fn message(length: u32) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend(length.to_be_bytes());
        bytes.resize(PREFIX_BYTES + length as usize, 0);
        bytes
    }

    /// Checks that a large message waits for budget no longer than the timeout, and that small messages never
    /// wait. One of the messages that fill the budget sends its prefix byte by byte.
    #[tokio::test(start_paused = true)]
    async fn large_messages_take_turns() {
        let room = IntakeLayer::default().0;
        let largest = u32::try_from(BUDGET_BYTES / 2).unwrap();
        let (first, mut first_body) = call(&room);
        for byte in &message(largest)[..PREFIX_BYTES] {
            first.send(vec![*byte]).await.unwrap();
            first_body.frame().await.unwrap().unwrap();
        }
        first.send(vec![0; BUDGET_BYTES / 2]).await.unwrap();
        first_body.frame().await.unwrap().unwrap();
        let (second, mut second_body) = call(&room);
        second.send(message(largest)).await.unwrap();
        second_body.frame().await.unwrap().unwrap();
        assert_eq!(room.available_permits(), 0);

        let began = Instant::now();
        let (small, mut small_body) = call(&room);
        small.send([message(100), message(1_000)].concat()).await.unwrap();
        small_body.frame().await.unwrap().unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO, "a small one waited");

        let (third, mut third_body) = call(&room);
        third.send(message(largest)).await.unwrap();
        third_body.frame().await.unwrap().unwrap();
        assert_eq!(began.elapsed(), ACQUIRE_TIMEOUT, "nobody made room for it");

        // Polling for the next message releases the budget of the previous one.
        first.send(message(100)).await.unwrap();
        first_body.frame().await.unwrap().unwrap();
        assert_eq!(room.available_permits(), BUDGET_BYTES / 2 / PERMIT_BYTES);
        drop(second_body);
        assert_eq!(room.available_permits(), BUDGET_BYTES / PERMIT_BYTES);
    }
}
