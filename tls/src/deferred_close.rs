//! Delays the moment at which a gRPC channel learns that its connection has closed.
//!
//! When the leader dies, the connections of all nodes close at once. HTTP/2 tears each one down immediately:
//! it notifies every stream, writes a last frame and shuts down its half. With a thousand nodes on one
//! machine, this takes CPU time from the next leader and from the nodes whose heartbeat is due. Two rules
//! avoid that:
//!
//! - A caller that does not need the connection for a while sets a delay with [`DeferredClose`]. HTTP/2 sees
//!   the close only after that delay. A write during the delay fails at once, so no request waits for it.
//! - Once HTTP/2 has seen the close, its writes are discarded.

use std::fmt;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tower_service::Service;

/// Returns how long to delay the report of a closed connection.
type DelayFn = Arc<dyn Fn() -> Duration + Send + Sync>;

/// Controls how long a gRPC channel's discovery of a closed connection is delayed. The default is no delay.
/// Clones control the same channel.
#[derive(Clone, Default)]
pub struct DeferredClose(Arc<Mutex<Option<DelayFn>>>);

impl DeferredClose {
    /// Sets the function that computes the delay when the connection closes. Replaces any earlier function.
    pub fn set_delay(&self, wait: impl Fn() -> Duration + Send + Sync + 'static) {
        *self.0.lock() = Some(Arc::new(wait));
    }

    fn delay(&self) -> Duration {
        let wait = self.0.lock().clone();
        wait.map_or(Duration::ZERO, |wait| wait())
    }

    /// Wraps a connector so that its connections use this delay.
    pub(crate) fn wrap<C>(&self, connector: C) -> DeferredCloseConnector<C> {
        DeferredCloseConnector { connector, rest: self.clone() }
    }
}

impl fmt::Debug for DeferredClose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DeferredClose").field(&self.delay()).finish()
    }
}

/// A stream that delays reporting its close, as set by a [`DeferredClose`].
pub struct DeferredCloseIo<S> {
    stream: S,
    rest: DeferredClose,
    end: CloseState,
}

enum CloseState {
    /// The connection is open.
    Open,
    /// The connection has closed, and the report waits for this timer.
    Deferred(Pin<Box<Sleep>>),
    /// The close has been reported to HTTP/2.
    Reported,
}

impl<S> DeferredCloseIo<S> {
    /// Returns the result of a write on a closed connection, or `None` if the connection is still open.
    fn write_after_close(&self, length: usize) -> Option<Poll<io::Result<usize>>> {
        match self.end {
            CloseState::Open => None,
            CloseState::Deferred(_) => Some(Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))),
            CloseState::Reported => Some(Poll::Ready(Ok(length))),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for DeferredCloseIo<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let line = &mut *self;
        if matches!(line.end, CloseState::Open) {
            let (room, before) = (buffer.remaining(), buffer.filled().len());
            let read = ready!(Pin::new(&mut line.stream).poll_read(cx, buffer));
            if read.is_ok() && (room == 0 || buffer.filled().len() > before) {
                return Poll::Ready(read);
            }
            let wait = line.rest.delay();
            if wait.is_zero() {
                line.end = CloseState::Reported;
                return Poll::Ready(read);
            }
            line.end = CloseState::Deferred(Box::pin(sleep(wait)));
        }
        if let CloseState::Deferred(held) = &mut line.end {
            ready!(held.as_mut().poll(cx));
            line.end = CloseState::Reported;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for DeferredCloseIo<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write_after_close(bytes.len())
            .unwrap_or_else(|| Pin::new(&mut self.stream).poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.end {
            CloseState::Open => Pin::new(&mut self.stream).poll_flush(cx),
            CloseState::Deferred(_) | CloseState::Reported => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.end {
            CloseState::Open => Pin::new(&mut self.stream).poll_shutdown(cx),
            CloseState::Deferred(_) | CloseState::Reported => Poll::Ready(Ok(())),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = slices.iter().map(|slice| slice.len()).sum();
        self.write_after_close(length)
            .unwrap_or_else(|| Pin::new(&mut self.stream).poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// A connector that wraps each connection of an inner connector in a [`DeferredCloseIo`].
#[derive(Clone, Debug)]
pub(crate) struct DeferredCloseConnector<C> {
    connector: C,
    rest: DeferredClose,
}

impl<C, S> Service<Uri> for DeferredCloseConnector<C>
where
    C: Service<Uri, Response = TokioIo<S>, Future: Send + 'static>,
{
    type Response = TokioIo<DeferredCloseIo<S>>;
    type Error = C::Error;
    type Future = Pin<Box<dyn Future<Output = Result<TokioIo<DeferredCloseIo<S>>, C::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), C::Error>> {
        self.connector.poll_ready(cx)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (connecting, rest) = (self.connector.call(uri), self.rest.clone());
        Box::pin(async move {
            let stream = connecting.await?.into_inner();
            Ok(TokioIo::new(DeferredCloseIo { stream, rest, end: CloseState::Open }))
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
    use tokio::time::Instant;

    use super::*;

    fn line(rest: DeferredClose) -> (DeferredCloseIo<DuplexStream>, DuplexStream) {
        let (stream, there) = tokio::io::duplex(64);
        (DeferredCloseIo { stream, rest, end: CloseState::Open }, there)
    }

    /// Checks that writes are delivered until the peer shuts down its half, and are discarded without an
    /// error afterwards.
    #[tokio::test]
    async fn nothing_is_sent_to_a_side_that_has_ended_the_connection() {
        let (mut here, mut there) = line(DeferredClose::default());
        here.write_all(b"before").await.unwrap();
        there.write_all(b"answer").await.unwrap();
        there.shutdown().await.unwrap();
        let mut answer = Vec::new();
        here.read_to_end(&mut answer).await.unwrap();
        assert_eq!(answer, b"answer");
        here.write_all(b"after").await.unwrap();
        assert_eq!(here.write_vectored(&[IoSlice::new(b"af"), IoSlice::new(b"ter")]).await.unwrap(), 5);
        here.shutdown().await.unwrap();
        drop(here);
        let mut heard = Vec::new();
        there.read_to_end(&mut heard).await.unwrap();
        assert_eq!(heard, b"before");
    }

    /// Checks that a close is reported only after the delay, that earlier data is readable at once, and that
    /// a write during the delay fails.
    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_connection_that_rests_is_told_later() {
        let minute = Duration::from_secs(60);
        let (rest, began) = (DeferredClose::default(), Instant::now());
        rest.set_delay(move || minute);
        let (mut here, mut there) = line(rest.clone());
        there.write_all(b"last").await.unwrap();
        drop(there);
        let mut heard = [0; 4];
        here.read_exact(&mut heard).await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
        assert!(tokio::time::timeout(minute / 2, here.read(&mut heard)).await.is_err(), "it was told early");
        assert_eq!(here.write(b"more").await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        assert_eq!(here.read(&mut heard).await.unwrap(), 0);
        assert!(began.elapsed() >= minute);
        assert_eq!(here.read(&mut heard).await.unwrap(), 0, "it has ended for good");

        rest.set_delay(|| Duration::ZERO);
        let (mut here, there) = line(rest);
        drop(there);
        let began = Instant::now();
        assert_eq!(here.read(&mut heard).await.unwrap(), 0);
        assert_eq!(began.elapsed(), Duration::ZERO, "somebody waits for something");
    }
}
