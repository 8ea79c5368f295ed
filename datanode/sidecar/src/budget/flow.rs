//! [`Flow`]: passes a body on no faster than its receiver takes it, and charges for what waits.
//!
//! hyper would queue hundreds of KiB for each receiver. It drops a chunk once it has written it, which shows the progress.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use axum::body::Bytes;
use datanode::internal::meter::Pacer;
use datanode::internal::stream::Direction;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Charge, Exchange, SMALL_BYTES, SWEEP_INTERVAL};

/// The bytes that each chunk counts beyond its length. A small chunk keeps a larger buffer alive.
const CHUNK_OVERHEAD: usize = 1 << 10;

/// One body on its way to a receiver.
pub struct Flow {
    state: Mutex<State>,
    /// The bytes that pile up between the sender and this flow while it waits.
    backlog: usize,
    _exchange: Arc<Exchange>,
}

struct State {
    /// The bytes that hyper holds.
    unread: usize,
    /// The time at which the receiver last had nothing to take, or took a chunk.
    since: Instant,
    has_backlog: bool,
    charge: Charge,
    reader: Option<Waker>,
}

impl Flow {
    /// Begins a body. `backlog` is charged while the receiver is slower than the sender.
    pub fn new(exchange: &Arc<Exchange>, direction: Direction, backlog: usize) -> Arc<Flow> {
        let (since, charge) = (Instant::now(), exchange.charge());
        let state = State { unread: 0, since, has_backlog: false, charge, reader: None }.into();
        let flow = Arc::new(Flow { state, backlog, _exchange: Arc::clone(exchange) });
        exchange.account.set_flow(direction, &flow);
        flow
    }

    pub(super) fn unread_since(&self) -> Option<Instant> {
        let state = self.state.lock();
        (state.unread > 0).then_some(state.since)
    }

    /// Charges for the backlog behind a small chunk. In HTTP/2, hyper asks for no other while it cannot send that.
    pub(super) fn sweep(&self) {
        self.update(|state| state.has_backlog |= state.since.elapsed() >= SWEEP_INTERVAL);
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let state = &mut *self.state.lock();
        change(state);
        state.has_backlog = state.unread >= SMALL_BYTES || (state.has_backlog && state.unread > 0);
        state.charge.set(state.unread + if state.has_backlog { self.backlog } else { 0 });
    }
}

impl Pacer for Flow {
    fn poll_ready(&self, cx: &Context<'_>) -> Poll<()> {
        let state = &mut *self.state.lock();
        if state.unread < SMALL_BYTES {
            return Poll::Ready(());
        }
        state.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn send(self: Arc<Self>, bytes: Bytes) -> Bytes {
        self.update(|state| {
            if state.unread == 0 {
                state.since = Instant::now();
            }
            state.unread += bytes.len() + CHUNK_OVERHEAD;
        });
        Bytes::from_owner(Chunk { bytes, flow: self })
    }
}

struct Chunk {
    bytes: Bytes,
    flow: Arc<Flow>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let mut reader = None;
        self.flow.update(|state| {
            state.unread -= self.bytes.len() + CHUNK_OVERHEAD;
            (state.since, reader) = (Instant::now(), state.reader.take());
        });
        reader.into_iter().for_each(Waker::wake);
    }
}
