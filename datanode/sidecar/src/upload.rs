//! [`Upload`]: the body of a client's request, which can be sent again while no more than 2 MiB of it were read.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::StatusCode;
use datanode::internal::lock;
use datanode::internal::stream::{Direction, ENDED, Gate};
use hyper::body::Frame;
use tokio::time::{Instant, sleep_until, timeout};

use crate::refusal::Refusal;

/// Maximum number of bytes of one body that a sidecar keeps in memory.
pub(crate) const MAX_BUFFERED_BYTES: usize = 2 << 20;

pub(crate) enum Upload {
    Whole(Bytes),
    /// The client may still be sending.
    Streamed(Arc<Mutex<Progress>>),
}

pub(crate) struct Progress {
    /// The bytes that were read so far. `None` once they are no longer kept.
    kept: Option<Vec<u8>>,
    /// `None` once the body has ended.
    rest: Option<Body>,
    last_chunk_at: Instant,
    /// Whether the last read of `rest` found no chunk.
    awaits_client: bool,
    /// Whether a read of `rest` has failed.
    is_broken: bool,
    /// Number of the only reader that may read `rest`, and its waker.
    reader: (u64, Option<Waker>),
}

/// Appends a chunk, without a copy if it is the first.
pub(crate) fn append(buffer: &mut Vec<u8>, chunk: Bytes) {
    if buffer.is_empty() { *buffer = chunk.into() } else { buffer.extend_from_slice(&chunk) }
}

impl Upload {
    /// With `reads_ahead`, reads a body that may be small. `silence` limits the wait for each chunk.
    pub async fn new(mut body: Body, reads_ahead: bool, silence: Duration) -> Result<Upload, Refusal> {
        let mut kept = Vec::new();
        let reads_ahead = reads_ahead && body.size_hint().lower() <= MAX_BUFFERED_BYTES as u64;
        while reads_ahead && !body.is_end_stream() && kept.len() <= MAX_BUFFERED_BYTES {
            match timeout(silence, poll_fn(|cx| Pin::new(&mut body).poll_frame(cx))).await {
                Ok(Some(Ok(frame))) => append(&mut kept, frame.into_data().unwrap_or_default()),
                Ok(Some(Err(error))) => {
                    return Err(Refusal::new(
                        StatusCode::BAD_REQUEST,
                        format!("the request body is broken: {error}"),
                    ));
                }
                Ok(None) => body = Body::empty(),
                Err(_) => {
                    return Err(Refusal::new(
                        StatusCode::REQUEST_TIMEOUT,
                        "the request body did not arrive in time",
                    ));
                }
            }
        }
        if body.is_end_stream() {
            return Ok(Upload::Whole(kept.into()));
        }
        let (kept, rest, last_chunk_at) = (Some(kept), Some(body), Instant::now());
        let progress =
            Progress { kept, rest, last_chunk_at, awaits_client: false, is_broken: false, reader: (0, None) };
        Ok(Upload::Streamed(Arc::new(Mutex::new(progress))))
    }

    /// Returns the body for one attempt, and ends that of the previous attempt. Returns `None` if too much was read.
    pub fn body(&self, gate: impl FnOnce() -> Option<Gate>) -> Option<Body> {
        let shared = match self {
            Upload::Whole(bytes) => return Some(Body::from(bytes.clone())),
            Upload::Streamed(shared) => shared,
        };
        let mut progress = lock(shared);
        let number = progress.reader.0 + 1;
        std::mem::replace(&mut progress.reader, (number, None)).1.into_iter().for_each(Waker::wake);
        let start = Bytes::copy_from_slice(progress.kept.as_ref()?);
        Some(Body::new(Reader { progress: Arc::clone(shared), number, start, gate: gate() }))
    }

    /// Returns whether [`Upload::body`] would return a body.
    pub fn can_be_sent(&self) -> bool {
        !matches!(self, Upload::Streamed(progress) if lock(progress).kept.is_none())
    }

    /// Frees the memory for further attempts.
    pub fn commit(&self) {
        if let Upload::Streamed(progress) = self {
            lock(progress).kept = None;
        }
    }

    /// Returns whether the client has sent the whole body.
    pub fn has_ended(&self) -> bool {
        match self {
            Upload::Whole(_) => true,
            Upload::Streamed(progress) => lock(progress).rest.is_none(),
        }
    }

    /// Returns whether the client has broken the body off, or has let a reader wait for `limit`.
    pub fn is_abandoned(&self, limit: Duration) -> bool {
        let Upload::Streamed(progress) = self else { return false };
        let progress = lock(progress);
        progress.is_broken || (progress.awaits_client && progress.last_chunk_at.elapsed() >= limit)
    }

    /// Resolves when no chunk of a streamed body has passed for `limit`.
    pub async fn silence(&self, limit: Duration) {
        let Upload::Streamed(progress) = self else { return std::future::pending().await };
        let deadline = || lock(progress).last_chunk_at + limit;
        while Instant::now() < deadline() {
            sleep_until(deadline()).await;
        }
    }
}

struct Reader {
    progress: Arc<Mutex<Progress>>,
    number: u64,
    /// The bytes that were read before this reader began.
    start: Bytes,
    gate: Option<Gate>,
}

impl Progress {
    fn poll_rest(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.reader.1 = Some(cx.waker().clone());
        let Some(rest) = &mut self.rest else { return Poll::Ready(None) };
        let polled = Pin::new(&mut *rest).poll_frame(cx);
        self.awaits_client = polled.is_pending();
        let frame = ready!(polled);
        self.is_broken |= matches!(frame, Some(Err(_)));
        if frame.is_none() || rest.is_end_stream() {
            self.rest = None;
        }
        self.last_chunk_at = Instant::now();
        if let Some(frame) = &frame {
            let chunk = frame.as_ref().ok().and_then(Frame::data_ref);
            match self.kept.as_mut().zip(chunk) {
                Some((kept, chunk)) if kept.len() + chunk.len() <= MAX_BUFFERED_BYTES => {
                    kept.extend_from_slice(chunk)
                }
                _ => self.kept = None,
            }
        }
        Poll::Ready(frame)
    }
}

impl HttpBody for Reader {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let ended = || Some(Err(axum::Error::new(ENDED)));
        let frame = match std::mem::take(&mut self.start) {
            start if !start.is_empty() => Some(Ok(Frame::data(start))),
            _ => match &mut *lock(&self.progress) {
                progress if progress.reader.0 == self.number => ready!(progress.poll_rest(cx)),
                _ => ended(),
            },
        };
        let passes = self.gate.as_ref().is_none_or(|gate| gate(Direction::ToServer));
        Poll::Ready(if passes { frame } else { ended() })
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use futures_util::{StreamExt as _, stream};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(30);

    /// Returns an upload of `chunks` chunks of 1 MiB, each filled with its number.
    async fn upload(chunks: u8, reads_ahead: bool) -> Upload {
        let chunks = stream::iter(0..chunks).map(|number| Ok::<_, String>(vec![number; 1 << 20]));
        Upload::new(Body::from_stream(chunks), reads_ahead, LIMIT).await.ok().unwrap()
    }

    #[tokio::test]
    async fn a_body_is_sent_again_until_too_much_was_read() {
        assert!(matches!(upload(2, true).await, Upload::Whole(bytes) if bytes.len() == 2 << 20));
        for reads_ahead in [false, true] {
            let upload = upload(5, reads_ahead).await;
            let mut first = upload.body(|| None).unwrap().into_data_stream();
            first.next().await.unwrap().unwrap();
            let second = upload.body(|| None).unwrap();
            assert!(first.next().await.unwrap().is_err());
            let bytes = to_bytes(second, usize::MAX).await.unwrap();
            assert_eq!(bytes.iter().step_by(1 << 20).collect::<Vec<_>>(), [&0, &1, &2, &3, &4]);
            assert!(upload.has_ended() && upload.body(|| None).is_none());
        }
    }

    #[tokio::test]
    async fn no_chunk_passes_a_closed_gate() {
        let body = upload(1, false).await.body(|| Some(Arc::new(|_| false))).unwrap();
        assert!(body.into_data_stream().next().await.unwrap().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_silence_ends_a_slow_upload() {
        let slowly = |_| async {
            tokio::time::sleep(LIMIT / 2).await;
            Ok::<_, String>("x")
        };
        let body = Body::from_stream(stream::iter(0..10).then(slowly).chain(stream::pending()));
        let (upload, began) = (Upload::new(body, false, LIMIT).await.ok().unwrap(), Instant::now());
        tokio::spawn(to_bytes(upload.body(|| None).unwrap(), usize::MAX));
        upload.silence(LIMIT).await;
        assert_eq!(began.elapsed(), LIMIT * 6);
        assert!(upload.is_abandoned(LIMIT));
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_that_the_application_does_not_read_is_not_abandoned() {
        let chunks = stream::iter([Ok("x"), Err("reset")]);
        let upload = Upload::new(Body::from_stream(chunks), false, LIMIT).await.ok().unwrap();
        let mut body = upload.body(|| None).unwrap().into_data_stream();
        body.next().await.unwrap().unwrap();
        upload.silence(LIMIT).await;
        assert!(!upload.is_abandoned(LIMIT));
        assert!(body.next().await.unwrap().is_err());
        assert!(upload.is_abandoned(LIMIT));
    }
}
