//! [`Watchdog`]: finds a dead TCP connection while it has data to send. The kernel's keepalive probes only an idle one.
//!
//! `TCP_USER_TIMEOUT` cannot do this, because it also ends a connection whose receiver is alive but has stopped reading.

use std::io;
use std::os::fd::RawFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::Silence;

pub(super) struct Watchdog {
    socket: RawFd,
    silence: Silence,
    /// The time of the next check, from a write until all data is acknowledged.
    timer: Option<Pin<Box<Sleep>>>,
    /// Whether the previous check has found a packet without an answer.
    was_unanswered: bool,
    is_dead: bool,
}

impl Watchdog {
    /// Watches a socket that outlives the result.
    pub fn new(socket: RawFd, silence: Silence) -> Watchdog {
        Watchdog { socket, silence, timer: None, was_unanswered: false, is_dead: false }
    }

    /// Like [`Watchdog::watch`] for the result of a write.
    pub fn watch_write<T>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.timer.is_none() {
            // The first poll registers the task.
            let _ = self.timer.insert(Box::pin(sleep(self.silence.between_probes()))).as_mut().poll(cx);
        }
        self.watch(cx, polled)
    }

    /// Turns a wait for a dead connection into an error.
    pub fn watch<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        while let Some(timer) = self.timer.as_mut().filter(|_| !self.is_dead) {
            std::task::ready!(timer.as_mut().poll(cx));
            timer.as_mut().reset(Instant::now() + self.silence.between_probes());
            self.check(TcpState::read(self.socket));
        }
        if !self.is_dead {
            return Poll::Pending;
        }
        let why = format!("the other end has acknowledged nothing for {:?}", self.silence.0);
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, why)))
    }

    fn check(&mut self, state: TcpState) {
        // At one check, an answer may still be on its way.
        self.is_dead = self.was_unanswered && state.is_unanswered && state.silent_for >= self.silence.0;
        self.was_unanswered = state.is_unanswered;
        if !state.has_data {
            self.timer = None;
        }
    }
}

/// The kernel's view of a connection.
#[derive(Default)]
struct TcpState {
    /// Whether any data is unsent or unacknowledged.
    has_data: bool,
    /// Whether the latest data, or two probes of a closed window, got no answer.
    is_unanswered: bool,
    /// Time since the other end has last sent data or an acknowledgement.
    silent_for: Duration,
}

impl TcpState {
    /// Offsets in Linux's `struct tcp_info`, which only grows. Its times are ages in milliseconds.
    const PROBES: usize = 3;
    const UNACKED: usize = 24;
    const LAST_DATA_SENT: usize = 44;
    const LAST_DATA_RECV: usize = 52;
    const LAST_ACK_RECV: usize = 56;
    const NOTSENT_BYTES: usize = 144;

    /// Returns the state of an idle connection if the kernel does not report it.
    fn read(socket: RawFd) -> TcpState {
        let mut info = [0_u8; TcpState::NOTSENT_BYTES + 4];
        let mut length = info.len() as libc::socklen_t;
        // Neither socket2 nor rustix wraps this option.
        #[allow(unsafe_code)]
        // SAFETY: The kernel writes at most `length` bytes to `info`, and any bytes are valid there.
        let status = unsafe {
            libc::getsockopt(
                socket,
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                info.as_mut_ptr().cast(),
                &raw mut length,
            )
        };
        if status != 0 {
            return TcpState::default();
        }
        let field = |at: usize| u32::from_ne_bytes([info[at], info[at + 1], info[at + 2], info[at + 3]]);
        let silent_ms = field(TcpState::LAST_ACK_RECV).min(field(TcpState::LAST_DATA_RECV));
        let is_in_flight = field(TcpState::UNACKED) > 0;
        TcpState {
            has_data: is_in_flight || field(TcpState::NOTSENT_BYTES) > 0,
            is_unanswered: (is_in_flight && field(TcpState::LAST_DATA_SENT) < silent_ms)
                || info[TcpState::PROBES] >= 2,
            silent_for: Duration::from_millis(silent_ms.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::os::fd::AsRawFd as _;

    use socket2::{SockFilter, SockRef};
    use tokio::io::AsyncWrite as _;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;

    use super::*;

    const SILENCE: Silence = Silence(Duration::from_millis(500));

    /// Writes to a receiver that never reads, for at most `limit`. With `is_gone`, its kernel drops all packets.
    async fn write_for(limit: Duration, is_gone: bool) -> Option<io::Error> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (receiver, _) = listener.accept().await.unwrap();
        if is_gone {
            SockRef::from(&receiver)
                .attach_filter(&[SockFilter::new(libc::BPF_RET as u16, 0, 0, 0)])
                .unwrap();
        }
        let mut watchdog = Watchdog::new(sender.as_raw_fd(), SILENCE);
        let write = poll_fn(|cx| {
            loop {
                let polled = Pin::new(&mut sender).poll_write(cx, &[0; 1 << 14]);
                if let Err(error) = std::task::ready!(watchdog.watch_write(cx, polled)) {
                    return Poll::Ready(error);
                }
            }
        });
        timeout(limit, write).await.ok()
    }

    #[tokio::test]
    async fn a_receiver_that_is_gone_is_dead_and_one_that_does_not_read_is_not() {
        let (gone, stalled) = tokio::join!(write_for(SILENCE.0 * 120, true), write_for(SILENCE.0 * 6, false));
        assert_eq!(gone.map(|error| error.kind()), Some(io::ErrorKind::TimedOut));
        assert!(stalled.is_none(), "{stalled:?}");
    }
}
