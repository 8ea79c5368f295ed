//! The ports that a replica listens on, and HTTP/2 as it is served there: for many quiet connections, each of which says a hundred bytes a
//! second.
//!
//! When a process dies, Linux closes what it had open from the highest descriptor down. A listener is opened first, so it would
//! be closed last, after the connections of thousands of nodes; and until its port refuses, a standby cannot know that the
//! process is gone and not just busy (`crate::election::standby`). With a descriptor above all connections it refuses at once.

use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::time::Duration;

use rustix::io::fcntl_dupfd_cloexec;
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpListener;
use tonic::transport::Server;
use tower_layer::{Identity, Stack};

use super::ServeError;
use super::intake::Intake;

/// The kernel keeps a table up to the highest descriptor, of 8 bytes each: it shall stay small.
const HIGHEST: u64 = 65_536;

/// File descriptors that connections to the gRPC port leave to others: to probes (`crate::http` takes 112 connections at a time), the store,
/// and other replicas. Where few are allowed, a third of them.
const RESERVE: u64 = 256;

/// The highest file descriptor that a connection to the gRPC port may have.
pub(super) fn highest_connection() -> RawFd {
    let allowed = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    RawFd::try_from(allowed - RESERVE.min(allowed / 3)).unwrap_or(RawFd::MAX)
}

/// Listens on the address that was given by this flag.
///
/// # Errors
/// [`ServeError::Listen`] where the system refuses.
pub(super) async fn listen(flag: &'static str, addr: SocketAddr) -> Result<TcpListener, ServeError> {
    let listening = metasrv_tls::listen(addr).await.and_then(raised);
    listening.map_err(|source| ServeError::Listen { flag, addr, source })
}

fn raised(listener: TcpListener) -> std::io::Result<TcpListener> {
    let allowed = getrlimit(Resource::Nofile).current.unwrap_or(HIGHEST).min(HIGHEST);
    let from = i32::try_from(allowed.saturating_sub(8)).unwrap_or(0);
    match fcntl_dupfd_cloexec(&listener, from) {
        Ok(high) => TcpListener::from_std(std::net::TcpListener::from(high)),
        // It serves as well with the one it has.
        Err(_) => Ok(listener),
    }
}

/// HTTP/2 pings find a peer that fell silent.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(5));

/// Bytes that a peer may send on one stream before they are taken up. A steady heartbeat has a hundred; a list of 100,000 regions
/// takes fifty round trips of these, once in a stream's life. What ten thousand nodes can pile up here at most is 1.3 GB
/// with it, and 10 GB with the megabyte that is usual.
const STREAM_WINDOW: u32 = 128 << 10;
/// The same for all streams of a connection: a node has one, whoever watches over many nodes has some.
const CONNECTION_WINDOW: u32 = 512 << 10;

/// Calls that are open on a connection at a time. A node has a stream and a question now and then; whoever speaks for many has some more.
const CALLS: u32 = 4_096;

/// A server without services.
pub fn transport() -> Server<Stack<Intake, Identity>> {
    Server::builder()
        .layer(Intake::default())
        .http2_keepalive_interval(Some(KEEPALIVE.0))
        .http2_keepalive_timeout(Some(KEEPALIVE.1))
        .max_concurrent_streams(CALLS)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
}

/// gRPC reflection of every service of a replica.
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

    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_listener_stands_above_the_connections_that_it_takes() {
        let listener = listen("--grpc-addr", SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
        let _here = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (there, _) = listener.accept().await.unwrap();
        assert!(listener.as_raw_fd() > there.as_raw_fd());
    }
}
