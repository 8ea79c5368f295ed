//! The wrapper for every body that a node passes on. A [`Source`] reads the received body, and a reader sends it.
//!
//! A reader keeps the length, the trailers and the end of its source. It sends no empty chunk, because HTTP/2 servers
//! close a connection after some of those. A body that was cut never ends as if it were complete.

// Only the sidecar reads ahead, and sends a body again.
#![cfg_attr(not(feature = "internal"), allow(dead_code))]

use std::any::Any;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use axum::Error;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, Version};
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::buffer::Buffer;
pub use super::buffer::MAX_BUFFERED_BYTES;
use super::meter::{BlockCharge, Pacer, SMALL_BYTES, UploadMeter};
use super::stream::{Direction, ENDED, Gate};

/// Reads or changes the trailers of a body, when they arrive.
type OnTrailers = Box<dyn FnOnce(&mut HeaderMap) + Send>;

/// The unread part of a body.
enum Rest {
    Open(Body),
    /// The sender has ended the body, possibly with trailers.
    Ended(Option<HeaderMap>),
    /// The body has failed. The first reader takes the error.
    Broken(Option<Error>),
    /// This node has ended the body.
    Cut,
}

/// A received body.
pub struct Source {
    /// The bytes that were read so far. `None` once they are no longer kept.
    kept: Option<Buffer>,
    rest: Rest,
    /// The declared length.
    length: Option<u64>,
    is_http2: bool,
    on_trailers: Option<OnTrailers>,
    /// Set while a client's request is open.
    sender: Option<UploadMeter>,
}

impl Source {
    /// Wraps the body of a message that was received in this version of HTTP.
    pub fn new(body: Body, version: Version) -> Source {
        let (length, rest) = match body.is_end_stream() {
            true => (Some(0), Rest::Ended(None)),
            false => (body.size_hint().exact(), Rest::Open(body)),
        };
        Source {
            kept: Some(Buffer::default()),
            rest,
            length,
            is_http2: version == Version::HTTP_2,
            on_trailers: None,
            sender: None,
        }
    }

    /// Counts the bytes in memory against a budget. If that is low, no more than [`SMALL_BYTES`] are kept.
    pub fn charge_to(&mut self, charge: impl BlockCharge + 'static) {
        if let Some(kept) = self.kept.as_mut().filter(|_| matches!(self.rest, Rest::Open(_))) {
            kept.charge = Some(Box::new(charge));
        }
    }

    /// Reports each poll of a client's request to `meter`.
    pub(super) fn watch_sender(&mut self, meter: UploadMeter) {
        self.sender = Some(meter);
    }

    /// Calls `inspect` with the trailers, before a reader gets them.
    pub fn on_trailers(&mut self, inspect: impl FnOnce(&mut HeaderMap) + Send + 'static) {
        self.on_trailers = Some(Box::new(inspect));
    }

    /// Returns whether the sender has ended the body.
    pub fn has_ended(&self) -> bool {
        matches!(self.rest, Rest::Ended(_))
    }

    /// Returns the error with which [`Source::read_ahead`] has failed.
    pub fn error(&self) -> Option<&Error> {
        if let Rest::Broken(error) = &self.rest { error.as_ref() } else { None }
    }

    /// Returns whether the body goes on, and may fit into memory.
    pub fn can_read_ahead(&self) -> bool {
        matches!(self.rest, Rest::Open(_))
            && self.length.is_none_or(|length| length <= MAX_BUFFERED_BYTES as u64)
            && self.kept.as_ref().is_some_and(|kept| !kept.is_full)
    }

    /// Reads one frame into memory. Dropping the future loses nothing.
    pub async fn read_ahead(&mut self) {
        let chunk = poll_fn(|cx| self.poll_chunk(cx)).await;
        if let Some((kept, chunk)) = self.kept.as_mut().zip(chunk) {
            kept.push(&chunk);
        }
        if let Some(kept) = self.kept.as_ref().filter(|_| self.is_whole()) {
            self.length = Some(kept.length as u64);
        }
    }

    /// Returns whether the body has ended without trailers.
    pub fn is_whole(&self) -> bool {
        matches!(self.rest, Rest::Ended(None))
    }

    /// Takes the bytes of a whole body of at most [`SMALL_BYTES`].
    pub fn take_small(&mut self) -> Option<Bytes> {
        if self.is_whole() { self.kept.as_mut()?.take_small() } else { None }
    }

    /// Returns the next chunk, which is not empty, or `None` once `rest` is no longer open.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let polled = self.poll_rest(cx);
        match (&mut self.sender, &polled) {
            _ if !matches!(self.rest, Rest::Open(_)) => self.sender = None,
            (Some(sender), Poll::Ready(chunk)) => sender(Poll::Ready(chunk.as_ref().map_or(0, Bytes::len))),
            (Some(sender), Poll::Pending) => sender(Poll::Pending),
            (None, _) => {}
        }
        polled
    }

    fn poll_rest(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        while let Rest::Open(body) = &mut self.rest {
            let frame = ready!(Pin::new(&mut *body).poll_frame(cx));
            let is_last = body.is_end_stream();
            self.rest = match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(chunk))) => {
                    if is_last {
                        self.rest = Rest::Ended(None);
                    }
                    if chunk.is_empty() {
                        continue;
                    }
                    return Poll::Ready(Some(chunk));
                }
                Some(Ok(Err(frame))) => {
                    let mut trailers = frame.into_trailers().unwrap_or_default();
                    self.on_trailers.take().into_iter().for_each(|inspect| inspect(&mut trailers));
                    Rest::Ended(Some(trailers).filter(|trailers| !trailers.is_empty()))
                }
                Some(Err(error)) => Rest::Broken(Some(error)),
                // hyper takes a reset or a GOAWAY with the code NO_ERROR for the end of the body.
                None if self.is_http2 && !is_last => {
                    Rest::Broken(Some(Error::new("the sender has reset the stream before its end")))
                }
                None => Rest::Ended(None),
            };
        }
        Poll::Ready(None)
    }

    /// Returns the handle through which readers and others share this source.
    pub fn share(self) -> Pipe {
        let (last_chunk_at, awaits_sender, reader) = (Instant::now(), false, (0, None));
        Pipe(Arc::new(Mutex::new(Shared { source: self, last_chunk_at, awaits_sender, reader })))
    }
}

struct Shared {
    source: Source,
    last_chunk_at: Instant,
    /// Whether the last read found no chunk.
    awaits_sender: bool,
    /// Number of the only reader that may read, and its waker.
    reader: (u64, Option<Waker>),
}

/// The end of a body that this node cuts.
#[derive(Default)]
pub enum WhenCut {
    /// The receiver sees a failure.
    #[default]
    Fail,
    /// The body ends normally.
    End,
    /// The body ends with these trailers, which report the failure.
    Trailers(fn() -> HeaderMap),
}

/// The settings of a reader.
#[derive(Default)]
pub struct Reading {
    /// Checks each frame. A closed gate cuts the body.
    pub gate: Option<(Gate, Direction)>,
    /// The end of the body if it is cut.
    pub when_cut: WhenCut,
    /// Limits and counts the bytes that the receiver has not taken yet.
    pub flow: Option<Arc<dyn Pacer>>,
    /// A value that is dropped with the reader.
    pub kept: Option<Box<dyn Any + Send>>,
}

/// A shared [`Source`].
#[derive(Clone)]
pub struct Pipe(Arc<Mutex<Shared>>);

impl Pipe {
    /// Returns the body for its only receiver.
    pub fn read_once(&self, reading: Reading) -> Body {
        let shared = &mut *self.0.lock();
        let start = shared.source.kept.take().unwrap_or_default().share();
        self.reader(shared, start, reading)
    }

    /// Returns the body for one attempt, and cuts that of the previous attempt. Returns `None` if too much was read.
    pub fn read_again(&self, reading: Reading) -> Option<Body> {
        let shared = &mut *self.0.lock();
        let start = shared.source.kept.as_mut()?.share();
        Some(self.reader(shared, start, reading))
    }

    fn reader(&self, shared: &mut Shared, start: VecDeque<Bytes>, reading: Reading) -> Body {
        let number = shared.reader.0 + 1;
        std::mem::replace(&mut shared.reader, (number, None)).1.into_iter().for_each(Waker::wake);
        let is_done = start.is_empty() && matches!(shared.source.rest, Rest::Ended(None));
        let left = if is_done { Some(0) } else { shared.source.length };
        Body::new(Reader { pipe: self.clone(), number, start, left, is_done, error: None, reading })
    }

    /// Returns the number of bytes that are kept for [`Pipe::read_again`], or `None` if that would fail.
    pub fn kept_bytes(&self) -> Option<usize> {
        self.0.lock().source.kept.as_ref().map(|kept| kept.length)
    }

    /// Frees the memory for further attempts.
    pub fn commit(&self) {
        self.0.lock().source.kept = None;
    }

    /// Returns whether the sender has ended the body.
    pub fn has_ended(&self) -> bool {
        self.0.lock().source.has_ended()
    }

    /// Returns whether a read has failed.
    pub fn is_broken(&self) -> bool {
        matches!(self.0.lock().source.rest, Rest::Broken(_))
    }

    /// Returns the time of the last chunk, and whether the reader waits for the sender.
    pub fn progress(&self) -> (Instant, bool) {
        let shared = self.0.lock();
        (shared.last_chunk_at, shared.awaits_sender)
    }

    /// Returns a function that cuts the body. That drops the received body, also if the reader has stalled.
    pub fn cutter(&self) -> impl FnOnce() + Send + use<> {
        let shared = Arc::downgrade(&self.0);
        move || {
            let Some(shared) = shared.upgrade() else { return };
            let shared = &mut *shared.lock();
            if !shared.source.has_ended() {
                shared.source.rest = Rest::Cut;
                shared.reader.1.take().into_iter().for_each(Waker::wake);
            }
        }
    }
}

struct Reader {
    pipe: Pipe,
    number: u64,
    /// The bytes that were read from the source, and are not sent yet.
    start: VecDeque<Bytes>,
    /// The unsent part of the declared length.
    left: Option<u64>,
    /// Whether the last frame was returned.
    is_done: bool,
    /// The error for the next poll.
    error: Option<Error>,
    reading: Reading,
}

/// The next frame, and whether it is the last.
type Next = (Option<Frame<Bytes>>, bool);

impl Reader {
    /// The error is `None` if the body was cut.
    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<Result<Next, Option<Error>>> {
        let Shared { source, last_chunk_at, awaits_sender, reader } = &mut *self.pipe.0.lock();
        if reader.0 != self.number || matches!(source.rest, Rest::Cut) {
            return Poll::Ready(Err(None));
        }
        let mut chunk = self.start.pop_front();
        if chunk.is_none() && matches!(source.rest, Rest::Open(_)) {
            let polled = source.poll_chunk(cx);
            *awaits_sender = polled.is_pending();
            if polled.is_pending() {
                reader.1 = Some(cx.waker().clone());
            }
            (chunk, *last_chunk_at) = (ready!(polled), Instant::now());
            if let Some((kept, chunk)) = source.kept.as_mut().zip(chunk.as_ref()) {
                if !kept.is_full {
                    kept.push(chunk);
                }
                source.kept.take_if(|kept| kept.is_full);
            }
        }
        if let Some(flow) = &self.reading.flow
            && let Some(mut bytes) = chunk.take()
        {
            if bytes.len() > SMALL_BYTES {
                self.start.push_front(bytes.split_off(SMALL_BYTES));
            }
            chunk = Some(Arc::clone(flow).send(bytes));
        }
        Poll::Ready(match (chunk, &mut source.rest) {
            (Some(chunk), rest) => {
                Ok((Some(Frame::data(chunk)), self.start.is_empty() && matches!(rest, Rest::Ended(None))))
            }
            (None, Rest::Ended(trailers)) => Ok((trailers.clone().map(Frame::trailers), true)),
            (None, Rest::Broken(error)) => {
                Err(Some(error.take().unwrap_or_else(|| Error::new("the body is broken"))))
            }
            (None, _) => Err(None),
        })
    }
}

impl HttpBody for Reader {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = self.get_mut();
        if this.is_done || this.error.is_some() {
            return Poll::Ready(this.error.take().map(Err));
        }
        if let Some(flow) = &this.reading.flow {
            ready!(flow.poll_ready(cx));
        }
        let polled = ready!(this.poll_source(cx));
        let passes = || this.reading.gate.as_ref().is_none_or(|(gate, direction)| gate(*direction));
        let polled = polled.and_then(|frame| if passes() { Ok(frame) } else { Err(None) });
        let frame;
        (frame, this.is_done) = match (polled, &this.reading.when_cut) {
            (Ok(next), _) => next,
            (Err(None), WhenCut::End) => (None, true),
            (Err(None), WhenCut::Trailers(trailers)) => (Some(Frame::trailers(trailers())), true),
            (Err(error), _) => {
                // At an error, hyper discards what it has not sent yet. The delay lets it send the head and the last chunks.
                this.error = Some(error.unwrap_or_else(|| Error::new(ENDED)));
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        };
        let sent = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        this.left = this.left.map(|left| left.saturating_sub(sent as u64));
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.is_done
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use futures_util::{StreamExt as _, stream};

    use super::*;

    /// Returns a body of `chunks` chunks of 1 MiB, each filled with its number and followed by an empty one.
    fn source(chunks: u8) -> Source {
        let chunks = (0..chunks).flat_map(|number| [vec![number; 1 << 20], Vec::new()]);
        Source::new(Body::from_stream(stream::iter(chunks).map(Ok::<_, String>)), Version::HTTP_11)
    }

    #[tokio::test]
    async fn a_body_is_sent_again_until_too_much_was_read() {
        for (chunks, reads_ahead) in [(2, true), (5, true), (5, false)] {
            let mut source = source(chunks);
            while reads_ahead && source.can_read_ahead() {
                source.read_ahead().await;
            }
            if source.is_whole() {
                let whole = source.share().read_once(Reading::default());
                assert_eq!((chunks, whole.size_hint().exact()), (2, Some(2 << 20)));
                continue;
            }
            let pipe = source.share();
            let mut first = pipe.read_again(Reading::default()).unwrap().into_data_stream();
            first.next().await.unwrap().unwrap();
            let second = pipe.read_again(Reading::default()).unwrap();
            assert!(first.next().await.unwrap().is_err());
            let bytes = to_bytes(second, usize::MAX).await.unwrap();
            assert_eq!(bytes.iter().step_by(1 << 20).collect::<Vec<_>>(), [&0, &1, &2, &3, &4]);
            assert!(pipe.has_ended() && pipe.read_again(Reading::default()).is_none());
        }
    }

    #[tokio::test]
    async fn no_empty_chunk_passes_and_none_passes_a_closed_gate() {
        let chunks = source(3).share().read_once(Reading::default()).into_data_stream();
        assert_eq!(chunks.map(|chunk| chunk.unwrap().len()).collect::<Vec<_>>().await, [1 << 20; 3]);
        let reading =
            Reading { gate: Some((Arc::new(|_| false), Direction::ToServer)), ..Reading::default() };
        assert!(source(1).share().read_once(reading).into_data_stream().next().await.unwrap().is_err());
    }
}
