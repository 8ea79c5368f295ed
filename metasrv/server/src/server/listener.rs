//! Opens a replica's listeners, and tunes HTTP/2 for many connections that each send about 100 bytes per
//! second.
//!
//! When a process dies, Linux closes its file descriptors from the highest down. A listener is opened first,
//! so it would be closed last, after the connections of thousands of nodes. Until the port refuses
//! connections, a standby cannot distinguish a dead leader from a busy one (`crate::election::standby`).
//! Listeners are therefore moved to a descriptor above all connections.

use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use rustix::io::fcntl_dupfd_cloexec;
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpListener;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tower_layer::{Identity, Stack};

use super::error::ServeError;
use super::intake::IntakeLayer;

/// Upper limit for a listener's file descriptor. The kernel's table takes 8 bytes per descriptor up to the
/// highest one.
const MAX_LISTENER_FD: u64 = 65_536;

/// Number of file descriptors that gRPC connections may not use, capped at a third of the limit. They are
/// kept for health probes (`metasrv_base::http` accepts 112 connections at a time), the store and other
/// replicas.
const RESERVED_FDS: u64 = 256;

/// Returns the highest file descriptor that a connection to the gRPC port may use.
pub(super) fn max_connection_fd() -> RawFd {
    let allowed = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    RawFd::try_from(allowed - RESERVED_FDS.min(allowed / 3)).unwrap_or(RawFd::MAX)
}

/// Binds a listener to `addr` and moves it to a high file descriptor. `flag` names the setting in errors.
///
/// # Errors
/// Returns [`ServeError::Listen`] if the address cannot be bound.
pub(super) async fn listen(flag: &'static str, addr: SocketAddr) -> Result<TcpListener, ServeError> {
    let listening = metasrv_tls::listen(addr).await.and_then(move_to_high_fd);
    listening.map_err(|source| ServeError::Listen { flag, addr, source })
}

fn move_to_high_fd(listener: TcpListener) -> std::io::Result<TcpListener> {
    let allowed = getrlimit(Resource::Nofile).current.unwrap_or(MAX_LISTENER_FD).min(MAX_LISTENER_FD);
    let from = i32::try_from(allowed.saturating_sub(8)).unwrap_or(0);
    match fcntl_dupfd_cloexec(&listener, from) {
        Ok(high) => TcpListener::from_std(std::net::TcpListener::from(high)),
        // The listener also works with its original descriptor.
        Err(_) => Ok(listener),
    }
}

/// Number of connections that the server takes before it waits for the runtime's queue to drain.
const CONNECTIONS_PER_TURN: usize = 32;

/// Yields the connections of `incoming` no faster than the runtime serves them. The others wait in the kernel's backlog.
///
/// Without this, a fleet that connects at once queues seconds of work before the heartbeats of connected nodes.
/// `report_wait` is told after each connection whether further ones are waiting.
pub(super) fn paced<T>(mut incoming: ReceiverStream<T>, report_wait: impl Fn(bool)) -> impl Stream<Item = T> {
    let incoming = futures_util::stream::poll_fn(move |context| {
        incoming.poll_next_unpin(context).map(|connection| {
            report_wait(!incoming.as_ref().is_empty());
            connection
        })
    });
    incoming.enumerate().then(|(taken, connection)| async move {
        if taken.is_multiple_of(CONNECTIONS_PER_TURN) {
            // A connection's work begins only when the sockets are polled. A task that yields resumes after such a poll,
            // which a thread makes when it has run out of work. The task fails only if the runtime shuts down.
            let _ = tokio::spawn(tokio::task::yield_now()).await;
        }
        connection
    })
}

/// Interval and timeout of the HTTP/2 pings that detect dead peers.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(5));

/// HTTP/2 flow control window per stream, in bytes.
///
/// A steady-state heartbeat has about 100 bytes. A list of 100,000 regions takes 50 round trips, once per
/// stream. Ten thousand nodes can buffer at most 1.3 GB with this window, against 10 GB with the default of 1
/// MB.
const STREAM_WINDOW: u32 = 128 << 10;
/// HTTP/2 flow control window per connection, in bytes. A node uses one stream, and a client that acts for
/// many nodes uses several.
const CONNECTION_WINDOW: u32 = 512 << 10;

/// Maximum number of concurrent calls per connection. A node needs one stream and an occasional unary call,
/// but a client that acts for many nodes needs more.
const MAX_CONCURRENT_STREAMS: u32 = 4_096;

/// Returns a gRPC server builder with the replica's HTTP/2 settings and no services.
pub fn transport() -> Server<Stack<IntakeLayer, Identity>> {
    Server::builder()
        .layer(IntakeLayer::default())
        .http2_keepalive_interval(Some(KEEPALIVE.0))
        .http2_keepalive_timeout(Some(KEEPALIVE.1))
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
}

/// Returns the gRPC reflection service for all services of a replica.
pub fn reflection()
-> tonic_reflection::server::v1::ServerReflectionServer<impl tonic_reflection::server::v1::ServerReflection> {
    let built = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(metasrv_proto::DESCRIPTOR)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1();
    match built {
        Ok(service) => service,
        Err(error) => unreachable!("our own descriptor does not decode: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::net::{TcpStream, UnixStream};
    use tokio::runtime::Builder;

    use super::*;

    #[tokio::test]
    async fn a_listener_stands_above_the_connections_that_it_takes() {
        let listener = listen("--grpc-addr", SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
        let _here = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (there, _) = listener.accept().await.unwrap();
        assert!(listener.as_raw_fd() > there.as_raw_fd());
    }

    #[tokio::test]
    async fn a_burst_of_connections_does_not_fill_the_run_queue() {
        let queued = Arc::new(AtomicUsize::new(0));
        let serve = |_| {
            let queued = Arc::clone(&queued);
            let ahead = queued.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move { queued.fetch_sub(1, Ordering::Relaxed) });
            ahead
        };
        let (sender, incoming) = tokio::sync::mpsc::channel(10_000);
        (0..10_000).for_each(move |connection| sender.try_send(connection).unwrap());
        let waits = AtomicUsize::new(0);
        let report_wait = |is_waiting: bool| _ = waits.fetch_add(is_waiting.into(), Ordering::Relaxed);
        let ahead: Vec<usize> = paced(incoming.into(), report_wait).map(serve).collect().await;
        assert_eq!((ahead.len(), waits.into_inner()), (10_000, 9_999));
        assert_eq!(ahead.iter().max(), Some(&(CONNECTIONS_PER_TURN - 1)));
    }

    /// Checks that a message of a connected peer waits for two turns at most, wherever in a burst it arrives. The runtime
    /// polls the sockets only when it has no other work.
    #[test]
    fn a_burst_of_connections_does_not_starve_a_connected_peer() {
        const BURST: usize = 500;
        let runtime = Builder::new_current_thread().event_interval(u32::MAX).enable_io().build().unwrap();
        let overtakers = async |sent_at: usize| {
            let (near, far) = UnixStream::pair().unwrap();
            near.writable().await.unwrap();
            let (sender, incoming) = tokio::sync::mpsc::channel(BURST);
            (0..BURST).for_each(move |connection| sender.try_send(connection).unwrap());
            let taken = Arc::new(AtomicUsize::new(0));
            let counter = Arc::clone(&taken);
            let reader = tokio::spawn(async move {
                far.readable().await.unwrap();
                counter.load(Ordering::Relaxed)
            });
            let mut connections = std::pin::pin!(paced(incoming.into(), |_| {}));
            while let Some(connection) = connections.next().await {
                taken.store(connection, Ordering::Relaxed);
                if connection == sent_at {
                    near.try_write(b"heartbeat").unwrap();
                }
            }
            reader.await.unwrap() - sent_at
        };
        for sent_at in 0..3 * CONNECTIONS_PER_TURN {
            let overtakers = runtime.block_on(runtime.spawn(overtakers(sent_at))).unwrap();
            assert!(
                overtakers <= 2 * CONNECTIONS_PER_TURN,
                "{overtakers} connections after number {sent_at}"
            );
        }
    }
}
