//! [`Outgoing`] and [`Accepted`]: the sockets below hyper, which decide how a connection ends.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd as _};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::task::AtomicWaker;
use hyper_util::client::legacy::connect::{Connected, Connection};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::super::meter::{ConnectionMeter, SMALL_BYTES};
use super::watchdog::Watchdog;
use super::{LINGER_SILENCE, LINGER_TIMEOUT, Silence, UNSENT_BYTES};
use crate::tls::dial::Wire;

/// Reads at most [`SMALL_BYTES`]. hyper enlarges its buffer after each read that fills it, up to 400 kB.
fn poll_read_little(
    stream: impl AsyncRead + Unpin,
    cx: &mut Context<'_>,
    buffer: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    Pin::new(&mut stream.take(SMALL_BYTES as u64)).poll_read(cx, buffer)
}

/// Closes the sending half of a connection to the application, which then sees that its client has left.
#[derive(Clone, Default)]
pub struct HangUp(Arc<(AtomicBool, AtomicWaker)>);

impl HangUp {
    /// Closes the sending half.
    #[cfg(feature = "internal")]
    pub fn request(&self) {
        self.0.0.store(true, Ordering::Relaxed);
        self.0.1.wake();
    }

    fn take_request(&self, cx: &Context<'_>) -> bool {
        self.0.1.register(cx.waker());
        self.0.0.swap(false, Ordering::Relaxed)
    }
}

/// The number of concurrent streams that an application allows on one HTTP/2 connection. Each response has it as an
/// extension. hyper's pool hides the number, and lets further calls wait.
#[derive(Clone, Default)]
pub struct StreamLimit(Arc<OnceLock<Option<u32>>>);

impl StreamLimit {
    /// Returns the limit, or `None` if the connection did not begin with a whole `SETTINGS` frame.
    #[cfg(any(test, feature = "internal"))]
    pub fn get(&self) -> Option<u32> {
        self.0.get().copied().flatten()
    }

    /// Reads `SETTINGS_MAX_CONCURRENT_STREAMS` from the first bytes of a server (RFC 9113, sections 3.4 and 6.5).
    fn parse(bytes: &[u8]) -> Option<u32> {
        let [0, high, low, 4, 0, 0, 0, 0, 0, rest @ ..] = bytes else { return None };
        let (settings, _) = rest.get(..u16::from_be_bytes([*high, *low]).into())?.as_chunks();
        let limit = settings.iter().rev().find_map(|setting| match setting {
            [0, 3, a, b, c, d] => Some(u32::from_be_bytes([*a, *b, *c, *d])),
            _ => None,
        });
        limit.or(Some(u32::MAX))
    }
}

/// A connection to a server. It stays readable after the server has closed it, because a server may respond
/// without reading the request, and hyper stops at the first failed write.
pub struct Outgoing {
    stream: Box<dyn Wire>,
    /// Set for another node.
    watchdog: Option<Watchdog>,
    /// Set for the application.
    app: Option<(HangUp, StreamLimit)>,
    /// The error of a write after the server had closed the connection. Later writes are discarded.
    closed: Option<ErrorKind>,
}

impl Outgoing {
    pub fn to_app(stream: TcpStream) -> Outgoing {
        // Setting the option fails only on a connection that is already closed.
        let _ = stream.set_nodelay(true);
        Outgoing { stream: Box::new(stream), watchdog: None, app: Some(Default::default()), closed: None }
    }

    /// Wraps a connection to another node. `tcp` returns its socket.
    pub fn to_peer<S: Wire + 'static>(stream: S, tcp: impl FnOnce(&S) -> &TcpStream) -> Outgoing {
        let tcp = tcp(&stream);
        Silence::PEER.apply(tcp);
        let watchdog = Some(Watchdog::new(tcp.as_raw_fd(), Silence::PEER));
        Outgoing { stream: Box::new(stream), watchdog, app: None, closed: None }
    }

    /// Runs a write or a flush. Returns `discarded` once the server has closed the connection.
    fn run_write<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut dyn Wire>, &mut Context<'_>) -> Poll<io::Result<T>>,
        discarded: impl FnOnce() -> T,
    ) -> Poll<io::Result<T>> {
        if self.closed.is_none() {
            match ready!(write(Pin::new(&mut *self.stream), cx)) {
                Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
                    self.closed = Some(error.kind())
                }
                written => return Poll::Ready(written),
            }
        }
        Poll::Ready(Ok(discarded()))
    }

    fn watch_write<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match &mut self.watchdog {
            Some(watchdog) => watchdog.watch_write(cx, polled),
            None => polled,
        }
    }
}

impl Connection for Outgoing {
    fn connected(&self) -> Connected {
        self.app
            .clone()
            .map_or_else(Connected::new, |(hang_up, limit)| Connected::new().extra(hang_up).extra(limit))
    }
}

impl AsyncRead for Outgoing {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buffer.filled().len());
        let mut polled = poll_read_little(&mut this.stream, cx, buffer);
        if let Some(watchdog) = &mut this.watchdog {
            polled = watchdog.watch(cx, polled);
        } else if polled.is_pending() && this.app.as_ref().is_some_and(|(it, _)| it.take_request(cx)) {
            // The shutdown of a TCP socket does not wait, and fails only if the connection has ended.
            let _ = Pin::new(&mut this.stream).poll_shutdown(cx);
        }
        ready!(polled)?;
        if let Some((_, limit)) = &this.app {
            limit.0.get_or_init(|| StreamLimit::parse(&buffer.filled()[before..]));
        }
        // The kernel reports a reset only once. Without it, a body that ends with its connection would seem complete.
        let was_reset = buffer.filled().len() == before && this.closed == Some(ErrorKind::ConnectionReset);
        Poll::Ready(if was_reset { Err(ErrorKind::ConnectionReset.into()) } else { Ok(()) })
    }
}

impl AsyncWrite for Outgoing {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = self.run_write(cx, |stream, cx| stream.poll_write(cx, bytes), || bytes.len());
        self.watch_write(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = || slices.iter().map(|slice| slice.len()).sum();
        let polled = self.run_write(cx, |stream, cx| stream.poll_write_vectored(cx, slices), length);
        self.watch_write(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.run_write(cx, |stream, cx| stream.poll_flush(cx), || ());
        // TLS writes its buffer in a flush.
        if polled.is_ready() { polled } else { self.watch_write(cx, polled) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A connection that has ended needs no shutdown, and may still have data to read.
        let polled = Pin::new(&mut self.stream).poll_shutdown(cx).map(|_| Ok(()));
        if polled.is_ready() { polled } else { self.watch_write(cx, polled) }
    }
}

/// A client's connection, in plaintext or with TLS.
pub trait Stream: Wire + AsFd {}

impl<T: Wire + AsFd> Stream for T {}

/// An accepted connection. Dropping it passes the socket to its [`Closer`].
pub struct Accepted {
    /// `None` only while this is dropped.
    stream: Option<(Box<dyn Stream>, oneshot::Sender<Dropped>)>,
    watchdog: Watchdog,
    /// Set before a response whose end is the end of the connection. Any but an orderly close is then a reset, even if
    /// this process is killed.
    pub ends_response: Arc<AtomicBool>,
    resets_on_close: bool,
    is_shut_down: bool,
    meter: Option<Arc<dyn ConnectionMeter>>,
    /// Whether the last write had to wait.
    is_blocked: bool,
}

struct Dropped {
    stream: Box<dyn Stream>,
    is_blocked: bool,
    is_shut_down: bool,
}

/// Closes an [`Accepted`] connection.
pub struct Closer(oneshot::Receiver<Dropped>);

impl Closer {
    /// Waits until the connection is dropped. Unless it has failed, reads until the client closes too: a close with unread
    /// data is a reset, with which the client could lose its last response.
    pub async fn close(self, has_failed: bool) {
        let Ok(Dropped { mut stream, is_shut_down, .. }) = self.0.await else { return };
        if has_failed && !is_shut_down {
            return;
        }
        let linger = async move {
            SockRef::from(&stream).set_linger(None)?;
            // hyper omits this if any request has asked for an upgrade.
            if !is_shut_down {
                stream.shutdown().await?;
            }
            let mut discard = |cx: &mut Context<'_>| {
                let mut space = [MaybeUninit::uninit(); SMALL_BYTES];
                let mut buffer = ReadBuf::uninit(&mut space);
                Pin::new(&mut stream).poll_read(cx, &mut buffer).map_ok(|()| buffer.filled().len())
            };
            while timeout(LINGER_SILENCE, poll_fn(&mut discard)).await?? > 0 {}
            io::Result::Ok(())
        };
        // The socket is closed in any case.
        let _ = timeout(LINGER_TIMEOUT, linger).await;
    }

    /// Closes a dropped connection at once. It first sends `response`, unless an earlier one is unfinished.
    pub fn close_with(mut self, response: &[u8]) {
        if let Ok(Dropped { mut stream, is_blocked: false, is_shut_down: false }) = self.0.try_recv() {
            // The client sees the close in any case.
            let _ = async { stream.write_all(response).await.and(stream.shutdown().await) }.now_or_never();
        }
    }
}

impl Accepted {
    pub fn new(stream: Box<dyn Stream>, meter: Option<Arc<dyn ConnectionMeter>>) -> (Accepted, Closer) {
        Silence::CLIENT.apply(&stream);
        if meter.is_some() {
            // Setting the option fails only on a connection that is already closed.
            let _ = SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES);
        }
        let watchdog = Watchdog::new(stream.as_fd().as_raw_fd(), Silence::CLIENT);
        let ((closer, dropped), (ends_response, resets_on_close, is_shut_down, is_blocked)) =
            (oneshot::channel(), Default::default());
        let stream = Some((stream, closer));
        (
            Accepted { stream, watchdog, ends_response, resets_on_close, is_shut_down, meter, is_blocked },
            Closer(dropped),
        )
    }

    fn stream(&mut self) -> io::Result<Pin<&mut Box<dyn Stream>>> {
        self.stream.as_mut().map(|(stream, _)| Pin::new(stream)).ok_or(ErrorKind::NotConnected.into())
    }

    fn run_write(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut Box<dyn Stream>>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if self.ends_response.load(Ordering::Relaxed) && !std::mem::replace(&mut self.resets_on_close, true) {
            SockRef::from(&*self.stream()?).set_linger(Some(Duration::ZERO))?;
        }
        let polled = write(self.stream()?, cx);
        if let Some(meter) = self.meter.as_ref().filter(|_| self.is_blocked || polled.is_pending())
            && !meter.record_write(polled.is_pending().then(|| cx.waker()))
        {
            self.is_blocked = true;
            return Poll::Ready(Err(ErrorKind::ConnectionAborted.into()));
        }
        self.is_blocked = polled.is_pending();
        self.watchdog.watch_write(cx, polled)
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = poll_read_little(self.stream()?, cx, buffer);
        if polled.is_ready()
            && self.meter.as_ref().is_some_and(|it| !it.record_read(&buffer.filled()[before..]))
        {
            buffer.set_filled(before);
            return Poll::Ready(Err(ErrorKind::OutOfMemory.into()));
        }
        self.watchdog.watch(cx, polled)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.run_write(cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.run_write(cx, |stream, cx| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.as_ref().is_some_and(|(stream, _)| stream.is_write_vectored())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream()?.poll_flush(cx);
        self.watchdog.watch(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream()?.poll_shutdown(cx);
        ready!(self.watchdog.watch(cx, polled))?;
        self.is_shut_down = true;
        Poll::Ready(Ok(()))
    }
}

impl Drop for Accepted {
    fn drop(&mut self) {
        if let Some((stream, closer)) = self.stream.take() {
            let _ =
                closer.send(Dropped { stream, is_blocked: self.is_blocked, is_shut_down: self.is_shut_down });
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the two ends of a connection.
    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    /// Returns the silence after which the kernel ends an idle connection.
    fn keepalive_of(socket: &impl AsFd) -> Option<Duration> {
        let socket = SockRef::from(socket);
        let probes = socket.tcp_keepalive_interval().ok()? * socket.tcp_keepalive_retries().ok()?;
        socket.keepalive().ok()?.then_some(socket.tcp_keepalive_time().ok()? + probes)
    }

    #[tokio::test]
    async fn the_stream_limit_is_read_from_the_first_frame() {
        for (first, expected) in [
            (&b"\0\0\x0c\x04\0\0\0\0\0\0\x04\0\0\xff\xff\0\x03\0\0\0\xfa\0\0"[..], Some(250)),
            (b"\0\0\0\x04\0\0\0\0\0", Some(u32::MAX)),
            (b"\0\0\x06\x04\0\0\0\0\0\0\x03", None),
            (b"HTTP/1.1 200 OK\r\n", None),
        ] {
            let (client, mut server) = connection().await;
            let mut client = Outgoing::to_app(client);
            server.write_all(first).await.unwrap();
            client.read_exact(&mut vec![0; first.len()]).await.unwrap();
            assert_eq!(client.app.unwrap().1.get(), expected, "{first:?}");
        }
    }

    #[tokio::test]
    async fn the_kernel_probes_both_kinds_of_connection() {
        let (client, server) = connection().await;
        let copies = [&client, &server].map(|socket| socket.as_fd().try_clone_to_owned().unwrap());
        let _wrapped = (Outgoing::to_peer(client, |tcp| tcp), Accepted::new(Box::new(server), None));
        assert_eq!(copies.map(|it| keepalive_of(&it)), [10, 120].map(|it| Some(Duration::from_secs(it))));
    }

    #[tokio::test]
    async fn an_early_response_is_read_after_the_upload_has_failed() {
        let (client, mut server) = connection().await;
        let mut client = Outgoing::to_app(client);
        client.write_all(b"head").await.unwrap();
        server.readable().await.unwrap();
        server.write_all(b"413").await.unwrap();
        drop(server);
        client.write_all(&vec![0; 32 << 20]).await.unwrap();
        let mut response = [0; 3];
        client.read_exact(&mut response).await.unwrap();
        assert_eq!(&response, b"413");
    }

    #[tokio::test]
    async fn a_client_can_finish_its_upload_after_an_early_response() {
        let (mut client, server) = connection().await;
        let (mut server, closer) = Accepted::new(Box::new(server), None);
        server.write_all(b"413").await.unwrap();
        drop(server);
        tokio::spawn(closer.close(false));
        client.write_all(&vec![0; 32 << 20]).await.unwrap();
        let mut response = Vec::new();
        client.read_to_end(&mut response).await.unwrap();
        assert_eq!(response, b"413");
    }
}
