//! Large messages are taken in a few at a time, whoever sends them.
//!
//! A message is in memory from its first bytes until it was dealt with. One of 16 MiB is allowed, and a hundred peers may send one at
//! the same moment: so those beyond [`ROOM`] wait, and HTTP/2 leaves them with their senders meanwhile. Small ones never wait.
//! Nor does anybody for long: whoever announces much and sends it slowly would hold up all others. A call on which no message comes
//! ends.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Bytes, Frame, SizeHint};
use metasrv_proto::weight::LIGHT;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use tower_layer::Layer;

use crate::heartbeat::framing::PREFIX;

/// Bytes of large messages that are taken in at a time: two of the largest, or three hundred nodes of 2,500 listed regions.
const ROOM: usize = 32 << 20;

/// Room is counted in these.
const UNIT: usize = 1 << 10;

/// Whoever has waited so long is taken in beyond the room: his regions wait for an answer.
const PATIENCE: Duration = Duration::from_secs(3);

/// Whoever begins a call sends its first message with it.
const FIRST: Duration = Duration::from_secs(10);

/// Lets a server take in large messages a few at a time.
#[derive(Clone, Debug)]
pub struct Intake(Arc<Semaphore>);

impl Default for Intake {
    fn default() -> Intake {
        Intake(Arc::new(Semaphore::new(ROOM / UNIT)))
    }
}

impl<S> Layer<S> for Intake {
    type Service = Taking<S>;

    fn layer(&self, service: S) -> Taking<S> {
        Taking { service, intake: self.clone() }
    }
}

/// The services below it.
#[derive(Clone, Debug)]
pub struct Taking<S> {
    service: S,
    intake: Intake,
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for Taking<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> S::Future {
        let room = Arc::clone(&self.intake.0);
        self.service.call(request.map(|body| Body::new(Inflow::new(body, room))))
    }
}

type Place = Option<OwnedSemaphorePermit>;

/// Whether anything was said yet in a call.
enum Silence {
    /// Nobody has waited for it yet.
    New,
    /// Nothing, and there is an end to that.
    Until(Pin<Box<Sleep>>),
    /// Something.
    Over,
}

/// The wait for a place.
type Wait = Pin<Box<dyn Future<Output = Place> + Send>>;

/// The messages of one call.
struct Inflow {
    body: Body,
    room: Arc<Semaphore>,
    /// What has come of the next message's prefix, and how many bytes that is.
    prefix: u64,
    prefixed: usize,
    /// Bytes of the present message that are still to come.
    left: usize,
    /// Of a large message, until somebody asks for what comes after it: then it was dealt with.
    place: Place,
    silence: Silence,
    /// The first bytes of a large message, and the wait for its place.
    waiting: Option<(Frame<Bytes>, Wait)>,
}

impl Inflow {
    fn new(body: Body, room: Arc<Semaphore>) -> Inflow {
        let silence = Silence::New;
        Inflow { body, room, prefix: 0, prefixed: 0, left: 0, place: None, silence, waiting: None }
    }

    /// Follows the messages in these bytes. Says how long a large one is that begins in them.
    fn follow(&mut self, mut bytes: &[u8]) -> Option<usize> {
        let mut large = None;
        while let Some((first, rest)) = bytes.split_first() {
            if self.left > 0 {
                let (_, rest) = bytes.split_at(self.left.min(bytes.len()));
                self.left -= bytes.len() - rest.len();
                bytes = rest;
                continue;
            }
            (self.prefix, self.prefixed) = (self.prefix << 8 | u64::from(*first), self.prefixed + 1);
            bytes = rest;
            if self.prefixed == PREFIX {
                self.left = usize::try_from(self.prefix & u64::from(u32::MAX)).unwrap_or(usize::MAX);
                (self.prefix, self.prefixed) = (0, 0);
                large = (self.left > LIGHT).then_some(self.left).or(large);
            }
        }
        large
    }

    /// A place for so many bytes; none where that takes too long.
    fn wait(&self, bytes: usize) -> Wait {
        let room = Arc::clone(&self.room);
        let units = u32::try_from(bytes.min(ROOM) / UNIT).unwrap_or(u32::MAX);
        Box::pin(async move { timeout(PATIENCE, room.acquire_many_owned(units)).await.ok()?.ok() })
    }
}

impl Silence {
    /// Resolves when it has lasted too long.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        if let Silence::New = self {
            *self = Silence::Until(Box::pin(sleep(FIRST)));
        }
        let Silence::Until(end) = self else { return Poll::Pending };
        ready!(end.as_mut().poll(context));
        *self = Silence::Over;
        Poll::Ready(Status::deadline_exceeded(format!("no message came within {FIRST:?}")))
    }
}

impl hyper::body::Body for Inflow {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let inflow = &mut *self;
        if inflow.waiting.is_none() {
            if inflow.left == 0 {
                inflow.place = None;
            }
            let Poll::Ready(frame) = Pin::new(&mut inflow.body).poll_frame(context) else {
                return inflow.silence.poll(context).map(|status| Some(Err(status)));
            };
            inflow.silence = Silence::Over;
            let Some(Ok(frame)) = frame else { return Poll::Ready(frame) };
            let Some(bytes) = frame.data_ref().and_then(|data| inflow.follow(data)) else {
                return Poll::Ready(Some(Ok(frame)));
            };
            inflow.place = None;
            inflow.waiting = Some((frame, inflow.wait(bytes)));
        }
        let Some((_, place)) = &mut inflow.waiting else { return Poll::Ready(None) };
        inflow.place = ready!(place.as_mut().poll(context));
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

    /// A call whose bytes come from the sender.
    fn call(room: &Arc<Semaphore>) -> (mpsc::Sender<Vec<u8>>, Inflow) {
        use tokio_stream::StreamExt as _;
        let (sender, bytes) = mpsc::channel::<Vec<u8>>(8);
        let frames = ReceiverStream::new(bytes).map(|bytes| Ok::<_, Status>(Frame::data(Bytes::from(bytes))));
        let (body, room) = (Body::new(StreamBody::new(frames)), Arc::clone(room));
        (sender, Inflow::new(body, room))
    }

    /// Goal: a call on which nothing is said ends, and one that has begun may be silent. Method: one of each; a paused clock.
    #[tokio::test(start_paused = true)]
    async fn a_call_without_a_message_ends() {
        let room = Intake::default().0;
        let (_silent, mut silent_body) = call(&room);
        let began = Instant::now();
        let ended = silent_body.frame().await.unwrap().expect_err("nothing came");
        assert_eq!((ended.code(), began.elapsed()), (tonic::Code::DeadlineExceeded, FIRST));
        let (quiet, mut quiet_body) = call(&room);
        quiet.send(message(1)).await.unwrap();
        quiet_body.frame().await.unwrap().unwrap();
        assert!(timeout(FIRST * 10, quiet_body.frame()).await.is_err());
    }

    fn message(length: u32) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend(length.to_be_bytes());
        bytes.resize(PREFIX + length as usize, 0);
        bytes
    }

    /// Goal: large messages take turns, small ones and streams that go on do not wait for them, and nobody waits for whoever is
    /// slow. Method: two that fill the room, one of them cut into single bytes; a third, and a small one; a paused clock.
    #[tokio::test(start_paused = true)]
    async fn large_messages_take_turns() {
        let room = Intake::default().0;
        let largest = u32::try_from(ROOM / 2).unwrap();
        let (first, mut first_body) = call(&room);
        for byte in &message(largest)[..PREFIX] {
            first.send(vec![*byte]).await.unwrap();
            first_body.frame().await.unwrap().unwrap();
        }
        first.send(vec![0; ROOM / 2]).await.unwrap();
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
        assert_eq!(began.elapsed(), PATIENCE, "nobody made room for it");

        // Whoever asks for more has dealt with what came.
        first.send(message(100)).await.unwrap();
        first_body.frame().await.unwrap().unwrap();
        assert_eq!(room.available_permits(), ROOM / 2 / UNIT);
        drop(second_body);
        assert_eq!(room.available_permits(), ROOM / UNIT);
    }
}
