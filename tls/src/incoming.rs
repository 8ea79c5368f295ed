//! Accepts connections for a gRPC server. TLS handshakes run concurrently before the server sees a
//! connection, so a slow or rejected client delays no other.
//!
//! A connection that sends nothing is closed after a timeout, with or without TLS. The last file descriptors
//! are kept in reserve, so that the process can answer health probes and reach its store however many clients
//! connect.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use crate::identity::Identity;
use crate::server::{Clients, ServerTls, Stream, reason};

/// Maximum number of concurrent TLS handshakes; further ones wait. A handshake takes at most a millisecond of
/// CPU time.
const MAX_CONCURRENT_HANDSHAKES: usize = 256;

/// Capacity of the queue of accepted connections. The server normally takes each one at once.
const ACCEPT_QUEUE_CAPACITY: usize = 64;

/// Time limit for the TLS handshake, and for the HTTP/2 preface. A standby keeps an idle connection to detect
/// the leader's exit, and stays within this limit by reconnecting every three seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Length in bytes of the HTTP/2 client connection preface.
const PREFACE_BYTES: usize = 24;

/// Pause before the next accept after file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The identity of a connection's client. Available in the extensions of each request.
///
/// `None` means that the port asks for no certificate, so that every client has all rights. On any other port, a client
/// that proves no identity has an empty one.
#[derive(Clone, Default, Debug)]
pub struct Peer(pub Option<Arc<Identity>>);

impl Peer {
    fn after_handshake(clients: Clients, identity: Option<Identity>) -> Peer {
        Peer((clients != Clients::None).then(|| Arc::new(identity.unwrap_or_default())))
    }

    /// Checks that the client may read and change the data of every keyspace.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` unless the client is a frontend, an operator, a datanode or a flownode.
    pub fn require_data_access(&self) -> Result<(), tonic::Status> {
        match self.0.as_deref() {
            Some(identity) if !identity.has_data_access() => Err(data_refusal(identity, "data")),
            _ => Ok(()),
        }
    }

    /// Like [`Peer::require_data_access`], but for the data of one keyspace, which its sidecars may use too.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for any other client.
    pub fn require_keyspace_access(&self, cluster: u64, keyspace: &str) -> Result<(), tonic::Status> {
        let Some(identity) = self.0.as_deref() else { return Ok(()) };
        if identity.has_data_access() || identity.sidecar_keyspaces(cluster).any(|own| own == keyspace) {
            return Ok(());
        }
        Err(data_refusal(identity, &format!("data of keyspace {keyspace}")))
    }
}

fn data_refusal(identity: &Identity, data: &str) -> tonic::Status {
    let holder = match identity.to_string().as_str() {
        _ if *identity == Identity::default() => "a client without an identity".to_owned(),
        "viewer" => "a viewer's certificate".to_owned(),
        names => format!("the certificate of {names}"),
    };
    tonic::Status::permission_denied(format!(
        "{holder} may not read or change {data}. Use a certificate with the URI name \
         spiffe://DOMAIN/metasrv/frontend, as from: metactl cert issue NAME --role client"
    ))
}

/// The reason for which an incoming connection was dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unserved {
    /// The TLS handshake failed. The value is the label from [`reason`].
    Handshake(&'static str),
    /// The client did not complete the TLS handshake or the HTTP/2 preface in time.
    Silent,
    /// The process has no file descriptor to spare for the connection.
    Exhausted,
}

/// A callback for each dropped connection. The arguments are the reason, the peer's address (empty if
/// unknown) and a detailed message.
pub type UnservedCallback = Arc<dyn Fn(Unserved, &str, &str) + Send + Sync>;

/// Options for accepting the connections of a gRPC port.
#[derive(Clone)]
pub struct ListenerOptions {
    /// The server's TLS configuration. `None` accepts plaintext connections.
    pub tls: Option<ServerTls>,
    /// Highest file descriptor that a connection may have; above it, the connection is closed. The kernel
    /// assigns the lowest free descriptor, so this limits the number in use.
    pub highest: RawFd,
    /// Callback that is invoked for each dropped connection.
    pub told: UnservedCallback,
}

/// An accepted connection, with the identity from the client's certificate.
pub struct Incoming {
    line: AcceptedStream,
    peer: Peer,
    /// `Some` until the whole HTTP/2 preface has arrived.
    awaited: Option<PendingPreface>,
}

enum AcceptedStream {
    Plain(TcpStream),
    Secured(Box<Stream<TcpStream>>),
}

struct PendingPreface {
    bytes: usize,
    until: Pin<Box<Sleep>>,
    from: SocketAddr,
    on_unserved: UnservedCallback,
}

/// Returns a stream of accepted connections for the server, and the accept loop that feeds it. The caller
/// must run the loop, which ends when the stream is dropped.
pub fn incoming(
    listener: TcpListener,
    door: ListenerOptions,
) -> (ReceiverStream<io::Result<Incoming>>, impl Future<Output = ()> + Send) {
    let (sender, ready) = mpsc::channel(ACCEPT_QUEUE_CAPACITY);
    (ReceiverStream::new(ready), accept(listener, door, sender))
}

async fn accept(listener: TcpListener, door: ListenerOptions, sender: mpsc::Sender<io::Result<Incoming>>) {
    let places = Arc::new(Semaphore::new(MAX_CONCURRENT_HANDSHAKES));
    let mut handshakes = JoinSet::new();
    loop {
        let (stream, from) = tokio::select! {
            biased;
            () = sender.closed() => return,
            Some(_) = handshakes.join_next() => continue,
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) if stream.as_raw_fd() <= door.highest => (stream, from),
                unserved => {
                    let why = match unserved {
                        Ok((stream, _)) => {
                            let (this, highest) = (stream.as_raw_fd(), door.highest);
                            format!("file descriptor {this} is above {highest}, and the remaining ones are reserved for health probes and the store")
                        }
                        Err(error) => error.to_string(),
                    };
                    (door.told)(Unserved::Exhausted, "", &why);
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            },
        };
        // Setting the option fails only on a connection that is already closed.
        let _ = stream.set_nodelay(true);
        let Some(tls) = door.tls.clone() else {
            let plain = Incoming::new(AcceptedStream::Plain(stream), Peer::default(), from, &door.told);
            // The send fails only if the server has stopped, which happens at process exit.
            let _ = sender.send(Ok(plain)).await;
            continue;
        };
        let (places, told, sender) = (Arc::clone(&places), Arc::clone(&door.told), sender.clone());
        handshakes.spawn(async move {
            match handshake(&tls, &places, stream).await {
                Ok((stream, identity)) => {
                    let peer = Peer::after_handshake(tls.clients, identity);
                    let line = AcceptedStream::Secured(Box::new(stream));
                    // The send fails only if the server has stopped.
                    let _ = sender.send(Ok(Incoming::new(line, peer, from, &told))).await;
                }
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                    told(Unserved::Silent, &from.to_string(), "the TLS handshake timed out");
                }
                Err(error) => match reason(&error) {
                    Some(reason) => {
                        told(Unserved::Handshake(reason), &from.to_string(), &error.to_string());
                    }
                    // The peer began no handshake. It may be a standby that watches this port, or a TCP probe.
                    None => tracing::debug!(peer = %from, %error, "no handshake"),
                },
            }
        });
    }
}

/// Performs the TLS handshake. Takes a permit only after the first bytes arrive, so that idle connections
/// block no handshake.
async fn handshake(
    tls: &ServerTls,
    places: &Semaphore,
    stream: TcpStream,
) -> io::Result<(Stream<TcpStream>, Option<Identity>)> {
    timeout(HANDSHAKE_TIMEOUT, stream.readable()).await.map_err(|_| io::ErrorKind::TimedOut)??;
    // The semaphore is never closed.
    let _place = places.acquire().await.map_err(|_| io::ErrorKind::Other)?;
    timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await.map_err(|_| io::ErrorKind::TimedOut)?
}

impl Incoming {
    /// Returns the address of the client.
    ///
    /// # Errors
    /// The connection is already closed.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match &self.line {
            AcceptedStream::Plain(stream) => stream.peer_addr(),
            AcceptedStream::Secured(stream) => stream.get_ref().0.peer_addr(),
        }
    }

    fn new(line: AcceptedStream, peer: Peer, from: SocketAddr, told: &UnservedCallback) -> Incoming {
        let (until, told) = (Box::pin(sleep(HANDSHAKE_TIMEOUT)), Arc::clone(told));
        Incoming {
            line,
            peer,
            awaited: Some(PendingPreface { bytes: PREFACE_BYTES, until, from, on_unserved: told }),
        }
    }
}

impl AsFd for Incoming {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.line {
            AcceptedStream::Plain(stream) => stream.as_fd(),
            AcceptedStream::Secured(stream) => stream.get_ref().0.as_fd(),
        }
    }
}

impl Connected for Incoming {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

/// Forwards a method call to the plaintext or TLS stream.
macro_rules! on {
    ($line:expr, $call:ident($($argument:expr),*)) => {
        match $line {
            AcceptedStream::Plain(stream) => Pin::new(stream).$call($($argument),*),
            AcceptedStream::Secured(stream) => Pin::new(stream.as_mut()).$call($($argument),*),
        }
    };
}

impl AsyncRead for Incoming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Incoming { line, awaited, .. } = &mut *self;
        let before = buffer.filled().len();
        let read = on!(line, poll_read(cx, buffer));
        let Some(first) = awaited else { return read };
        if read.is_pending() {
            ready!(first.until.as_mut().poll(cx));
            (first.on_unserved)(Unserved::Silent, &first.from.to_string(), "the client sent no data");
            *awaited = None;
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let came = buffer.filled().len().saturating_sub(before);
        first.bytes = first.bytes.saturating_sub(came);
        if came == 0 || first.bytes == 0 {
            *awaited = None;
        }
        read
    }
}

impl AsyncWrite for Incoming {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        on!(&mut self.line, poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        on!(&mut self.line, poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        on!(&mut self.line, poll_shutdown(cx))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        on!(&mut self.line, poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        match &self.line {
            AcceptedStream::Plain(stream) => stream.is_write_vectored(),
            AcceptedStream::Secured(stream) => stream.is_write_vectored(),
        }
    }
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_stream::StreamExt as _;

    use super::*;

    type RecordedReasons = Arc<Mutex<Vec<Unserved>>>;

    async fn door(highest: RawFd) -> (SocketAddr, ReceiverStream<io::Result<Incoming>>, RecordedReasons) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (addr, heard) = (listener.local_addr().unwrap(), RecordedReasons::default());
        let hears = Arc::clone(&heard);
        let told: UnservedCallback = Arc::new(move |why, _, _| hears.lock().push(why));
        let (incoming, accepting) = incoming(listener, ListenerOptions { tls: None, highest, told });
        tokio::spawn(accepting);
        (addr, incoming, heard)
    }

    /// Gives a certificate every pair of URIs. It must have the union of their rights, and no others.
    #[test]
    fn data_access_needs_an_identity_that_grants_it() {
        let everything = "frontend admin operator/ada datanode/0/7 datanode/3/1 flownode/0/7";
        let nothing = "viewer replica prometheus Frontend frontend/ frontends admin/x operator operator/ datanode \
            datanode/ datanode/0 datanode/0/ datanode/x/7 datanode/0/+7 datanode/0/7/8 datanodes/0/7 flownode/7 sidecar \
            sidecar/0 sidecar/0/ sidecar/jobs sidecar/1/jobs sidecar/0/job sidecar/0/jobs2 sidecar/0/jobs/x sidecar/0/*";
        let foreign =
            "spiffe://x/other/frontend spiffe://x/frontend spiffe:///metasrv/admin https://x/metasrv/admin";
        let ours = |names: &'static str| names.split_whitespace().map(|name| Identity::uri("x", name));
        let uris: Vec<(String, bool, bool)> = (ours(everything).map(|uri| (uri, true, true)))
            .chain(ours("sidecar/0/jobs").map(|uri| (uri, false, true)))
            .chain(ours(nothing).chain(foreign.split(' ').map(str::to_owned)).map(|uri| (uri, false, false)))
            .collect();
        for (first, second) in uris.iter().flat_map(|first| uris.iter().map(move |second| (first, second))) {
            let identity = Identity::named([first.0.as_str(), second.0.as_str()].into_iter());
            let peer = Peer::after_handshake(Clients::Required, Some(identity));
            let found = (peer.require_data_access().is_ok(), peer.require_keyspace_access(0, "jobs").is_ok());
            assert_eq!(found, (first.1 || second.1, first.2 || second.2), "{} {}", first.0, second.0);
        }
    }

    #[test]
    fn omitting_an_optional_certificate_gains_no_rights() {
        let refusal = Peer::after_handshake(Clients::Optional, None).require_data_access().unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::PermissionDenied);
        Peer::after_handshake(Clients::None, None).require_data_access().unwrap();
    }

    /// Checks that a connection without a complete HTTP/2 preface is closed after the timeout, while one that
    /// has sent the preface may stay idle. Runs in real time.
    #[tokio::test]
    async fn a_silent_connection_ends_and_one_that_has_begun_does_not() {
        let (addr, mut incoming, heard) = door(RawFd::MAX).await;
        let (mut silent, mut half, mut quiet) = (
            TcpStream::connect(addr).await.unwrap(),
            TcpStream::connect(addr).await.unwrap(),
            TcpStream::connect(addr).await.unwrap(),
        );
        half.write_all(&[b'x'; PREFACE_BYTES - 1]).await.unwrap();
        quiet.write_all(&[b'x'; PREFACE_BYTES]).await.unwrap();
        let mut reading = JoinSet::new();
        for _ in 0..3 {
            let mut taken = incoming.next().await.unwrap().unwrap();
            reading.spawn(async move { taken.read_to_end(&mut Vec::new()).await });
        }
        let ended = async { (silent.read(&mut [0]).await, half.read(&mut [0]).await) };
        let (silent, half) = timeout(HANDSHAKE_TIMEOUT * 3, ended).await.expect("they are sent away");
        assert!(!silent.is_ok_and(|read| read > 0) && !half.is_ok_and(|read| read > 0));
        assert_eq!(*heard.lock(), [Unserved::Silent; 2]);
        assert!(timeout(HANDSHAKE_TIMEOUT / 5, quiet.read(&mut [0])).await.is_err(), "it may be silent");
    }

    /// Checks that a connection whose file descriptor is above the limit is closed and reported.
    #[tokio::test]
    async fn a_connection_beyond_the_room_is_not_kept() {
        let (addr, _incoming, heard) = door(0).await;
        let mut connection = TcpStream::connect(addr).await.unwrap();
        let ended = timeout(HANDSHAKE_TIMEOUT, connection.read(&mut [0])).await.expect("it is closed");
        assert!(!ended.is_ok_and(|read| read > 0));
        assert_eq!(*heard.lock(), [Unserved::Exhausted]);
    }
}
