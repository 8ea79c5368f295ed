//! One direction of a connection: the bytes in flight, the bytes that have arrived but are unread, and
//! whether it has ended.

use std::collections::VecDeque;
use std::task::Waker;

/// Maximum number of bytes that are in flight or unread in one direction, like the size of a socket's
/// buffers.
const WINDOW: usize = 256 << 10;

/// How a direction ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// The sender has closed the pipe. Bytes that it sent earlier still arrive.
    Closed,
    /// The connection was reset. Further reads and writes fail.
    Reset,
}

pub struct Pipe {
    pub id: u64,
    pub from: String,
    pub to: String,
    /// The chunks in flight, each with its arrival time. The times never decrease.
    under_way: VecDeque<(u64, Vec<u8>)>,
    arrived: VecDeque<u8>,
    unread: usize,
    closed_at: Option<u64>,
    end: Option<End>,
    /// Whether a cut blocks the delivery.
    held: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
    reader_gone: bool,
}

impl Pipe {
    pub fn new(id: u64, from: &str, to: &str) -> Pipe {
        Pipe {
            id,
            from: from.to_owned(),
            to: to.to_owned(),
            under_way: VecDeque::new(),
            arrived: VecDeque::new(),
            unread: 0,
            closed_at: None,
            end: None,
            held: false,
            reader: None,
            writer: None,
            reader_gone: false,
        }
    }

    /// Returns the number of bytes that can be sent now. If the window is full, returns `None`, and wakes
    /// `waker` once there is room.
    pub fn room(&mut self, waker: &Waker) -> Option<usize> {
        let room = WINDOW.saturating_sub(self.unread);
        if room == 0 {
            self.writer = Some(waker.clone());
        }
        (room > 0).then_some(room)
    }

    /// Returns whether writes fail, because the pipe was reset or its reader is gone.
    pub fn is_broken(&self) -> bool {
        self.end == Some(End::Reset) || self.reader_gone
    }

    /// Queues bytes to arrive at `at`, but not before those that were sent earlier. Returns the arrival time.
    pub fn send(&mut self, at: u64, bytes: &[u8]) -> u64 {
        let at = self.under_way.back().map_or(at, |(last, _)| at.max(*last));
        self.unread += bytes.len();
        self.under_way.push_back((at, bytes.to_vec()));
        at
    }

    /// Closes the sending side. Returns the time at which the reader sees the end of the stream.
    pub fn close(&mut self, at: u64) -> u64 {
        let at = self.under_way.back().map_or(at, |(last, _)| at.max(*last));
        self.closed_at.get_or_insert(at);
        at
    }

    /// Marks the reader as gone, and discards its unread bytes. Later writes fail, as after a reset.
    pub fn abandon(&mut self) {
        self.reader_gone = true;
        self.arrived.clear();
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    pub fn end_now(&mut self, end: End, wakers: &mut Vec<Waker>) {
        self.end = Some(end);
        wakers.extend(self.reader.take());
        wakers.extend(self.writer.take());
    }

    pub fn hold(&mut self) {
        self.held = true;
    }

    pub fn is_held(&self) -> bool {
        self.held
    }

    pub fn release(&mut self) {
        self.held = false;
    }

    /// Makes the chunks that are due at `now` readable, and returns them for the trace.
    pub fn arrive(&mut self, now: u64, wakers: &mut Vec<Waker>) -> Vec<Vec<u8>> {
        let mut chunks = Vec::new();
        while let Some((_, chunk)) = self.under_way.pop_front_if(|(at, _)| *at <= now) {
            if self.reader_gone {
                self.unread = self.unread.saturating_sub(chunk.len());
            } else {
                self.arrived.extend(&chunk);
            }
            chunks.push(chunk);
        }
        if self.under_way.is_empty() && self.closed_at.is_some_and(|at| at <= now) {
            self.end.get_or_insert(End::Closed);
        }
        if !chunks.is_empty() || self.end.is_some() {
            wakers.extend(self.reader.take());
        }
        chunks
    }

    /// Returns whether the pipe can be removed, because both ends are closed and nothing is in flight.
    pub fn is_over(&self) -> bool {
        self.reader_gone && self.closed_at.is_some() && self.under_way.is_empty()
    }

    /// Reads up to `most` bytes. Returns `None` if the reader must wait, and an empty vector at the end of
    /// the stream.
    pub fn read(&mut self, most: usize, waker: &Waker) -> Option<Result<Vec<u8>, End>> {
        if self.end == Some(End::Reset) {
            return Some(Err(End::Reset));
        }
        if self.arrived.is_empty() {
            if self.end == Some(End::Closed) {
                return Some(Ok(Vec::new()));
            }
            self.reader = Some(waker.clone());
            return None;
        }
        let take = most.min(self.arrived.len());
        let bytes: Vec<u8> = self.arrived.drain(..take).collect();
        self.unread = self.unread.saturating_sub(bytes.len());
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
        Some(Ok(bytes))
    }
}
