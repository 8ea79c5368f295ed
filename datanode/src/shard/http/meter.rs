//! The traits through which a proxy observes and limits what its clients hold. The shard layer's own ports use none.

#![cfg_attr(not(feature = "internal"), allow(dead_code))]

use std::any::Any;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use async_trait::async_trait;
use axum::body::Bytes;
use axum::http::Extensions;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Size of a body that always passes, and of the chunks of any other. It is just below a power of two, at which hyper
/// would enlarge its buffers.
pub const SMALL_BYTES: usize = 16_000;

/// Decides which connections a port serves.
#[async_trait]
pub trait Admission: Send + Sync {
    /// Returns the highest descriptor of a connection that is served.
    fn highest_descriptor(&self) -> RawFd;

    /// Finds a place for a new connection. `full_since` is the port's state between calls.
    async fn admit(&self, descriptor: RawFd, is_public: bool, full_since: &mut Option<Instant>) -> Place;
}

/// The place of one connection.
pub struct Place {
    /// Observes the connection.
    pub meter: Arc<dyn ConnectionMeter>,
    /// Whether each request must get status 503.
    pub is_refused: bool,
    /// A value that is dropped with the connection.
    pub kept: Box<dyn Any + Send + Sync>,
}

/// The response with which an HTTP/1 connection is ended, if its request had no effect.
#[derive(Clone, Copy)]
pub enum Farewell {
    /// Status 503.
    Unavailable,
    /// Status 408.
    Timeout,
}

/// Observes an accepted connection, and may end it.
pub trait ConnectionMeter: Send + Sync {
    /// Begins an exchange. In HTTP/2, `stream` ends the exchange's task.
    fn begin_exchange(self: Arc<Self>, stream: Option<Arc<Notify>>) -> Arc<dyn ExchangeMeter>;

    /// Records the bytes that the socket has read. Returns false if they are a head for which there is no room.
    fn record_read(&self, bytes: &[u8]) -> bool;

    /// Records whether the socket has refused a write. Returns false once the connection is ended.
    fn record_write(&self, waiting: Option<&Waker>) -> bool;

    /// Records that the connection has sent its last response.
    fn record_close(&self);

    /// Returns the signal that makes the connection's task end.
    fn end_signal(&self) -> &Notify;

    /// Returns the response for the client of an ended connection.
    fn farewell(&self) -> Option<Farewell>;
}

/// Records each poll of a request's body, with the number of bytes that it has returned.
pub type UploadMeter = Box<dyn FnMut(Poll<usize>) + Send>;

/// Observes a request and its response, until it is dropped.
pub trait ExchangeMeter: Send + Sync {
    /// Makes this meter available to the request's handler.
    fn attach(self: Arc<Self>, extensions: &mut Extensions);

    /// Begins to observe the request's body.
    fn begin_upload(self: Arc<Self>) -> UploadMeter;

    /// Records the head of the response.
    fn record_response(&self, is_success: bool);
}

/// Passes a body on no faster than its receiver takes it.
pub trait Pacer: Send + Sync {
    /// Returns `Ready` once the receiver may get another chunk.
    fn poll_ready(&self, cx: &Context<'_>) -> Poll<()>;

    /// Returns a chunk that counts as unread until it is dropped.
    fn send(self: Arc<Self>, bytes: Bytes) -> Bytes;
}

/// Pays for a body that is kept in memory, in blocks of [`SMALL_BYTES`]. The first block is free.
pub trait BlockCharge: Send {
    /// Charges for a new block after `length` bytes. Returns whether the body may grow further.
    fn begin_block(&mut self, length: usize) -> bool;

    /// Returns the finished block, whose charge lasts until it is dropped.
    fn finish_block(&mut self, block: Vec<u8>) -> Bytes;
}
