//! How others are reached: over TCP, plain or with certificates, and in the simulation over whatever is put in its place.
//!
//! Everything that a replica opens (to etcd, to other replicas, to its own listener) and everything that a client opens is
//! opened here, so that a simulated network sees all of it.

use std::borrow::Cow;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use async_trait::async_trait;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio_rustls::rustls::pki_types::DnsName;
use tonic::codegen::{BoxFuture, Service, StdError};
use tonic::transport::{Channel, Endpoint, Error, Uri};

use crate::client::{ClientTls, Connector as TlsConnector};
use crate::hangup::DeferredClose;

/// The bytes of a connection, in both directions.
pub trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

/// An open connection.
pub type Connection = Box<dyn Wire>;

/// What stands in for TCP.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Opens a connection to `host:port`.
    ///
    /// # Errors
    /// As TCP has them: [`io::ErrorKind::ConnectionRefused`] where nobody listens. What is swallowed has no answer.
    async fn connect(&self, addr: &str) -> io::Result<Connection>;

    /// What stands in for UDP to `host:port`.
    ///
    /// # Errors
    /// By default there is nothing.
    async fn datagrams(&self, _addr: &str) -> io::Result<Box<dyn Datagrams>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Datagrams to and from one peer. Errors are those of a connected UDP socket.
#[async_trait]
pub trait Datagrams: Send {
    /// Sends one.
    async fn send(&mut self, datagram: &[u8]) -> io::Result<usize>;

    /// Receives one, and returns its length. Dropping the future loses none.
    async fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize>;
}

#[async_trait]
impl Datagrams for UdpSocket {
    async fn send(&mut self, datagram: &[u8]) -> io::Result<usize> {
        UdpSocket::send(self, datagram).await
    }

    async fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.recv(buffer).await
    }
}

/// Opens connections. Clones open them in the same way; the default is TCP without certificates.
#[derive(Clone, Default)]
pub struct Dialer {
    network: Option<Arc<dyn Network>>,
    tls: Option<ClientTls>,
}

impl Dialer {
    /// Over this network instead of TCP.
    pub fn over(network: Arc<dyn Network>) -> Dialer {
        Dialer { network: Some(network), tls: None }
    }

    /// The same with these certificates, or without. What stands in for TCP is plain.
    pub fn secured(&self, tls: Option<ClientTls>) -> Dialer {
        Dialer { network: self.network.clone(), tls }
    }

    /// How hands are shaken; `None`: connections are plain.
    pub fn tls(&self) -> Option<&ClientTls> {
        self.tls.as_ref()
    }

    /// The scheme of addresses.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// A channel that connects when it is used. `rest`: when the ends of its connections are told.
    pub fn channel(&self, endpoint: &Endpoint, rest: &DeferredClose) -> Channel {
        let endpoint = &addressed(endpoint);
        match (&self.network, &self.tls) {
            (None, None) => endpoint.connect_with_connector_lazy(rest.above(tcp(endpoint))),
            (None, Some(tls)) => endpoint.connect_with_connector_lazy(rest.above(TlsConnector(tls.clone()))),
            (Some(network), _) => {
                endpoint.connect_with_connector_lazy(rest.above(Connector(Arc::clone(network))))
            }
        }
    }

    /// A channel that connects when it is used, and never reconnects. After its connection has ended, every call fails without being sent.
    ///
    /// Use it where the peer is checked once: a second connection to the same address could reach another server.
    pub fn single_connection(&self, endpoint: &Endpoint) -> Channel {
        let (endpoint, close) = (&addressed(endpoint), DeferredClose::default());
        match (&self.network, &self.tls) {
            (None, None) => endpoint.connect_with_connector_lazy(Once::new(close.above(tcp(endpoint)))),
            (None, Some(tls)) => {
                endpoint.connect_with_connector_lazy(Once::new(close.above(TlsConnector(tls.clone()))))
            }
            (Some(network), _) => {
                endpoint.connect_with_connector_lazy(Once::new(close.above(Connector(Arc::clone(network)))))
            }
        }
    }

    /// A channel that is connected when this returns.
    ///
    /// # Errors
    /// As the transport has them.
    pub async fn connected(&self, endpoint: &Endpoint, rest: &DeferredClose) -> Result<Channel, Error> {
        let endpoint = &addressed(endpoint);
        match (&self.network, &self.tls) {
            (None, None) => endpoint.connect_with_connector(rest.above(tcp(endpoint))).await,
            (None, Some(tls)) => endpoint.connect_with_connector(rest.above(TlsConnector(tls.clone()))).await,
            (Some(network), _) => {
                endpoint.connect_with_connector(rest.above(Connector(Arc::clone(network)))).await
            }
        }
    }

    /// A socket for datagrams to `host:port`. If the host has several addresses, each attempt takes the next.
    ///
    /// # Errors
    /// The name has no address, or there is no socket.
    pub async fn datagrams(&self, addr: &str, attempt: usize) -> io::Result<Box<dyn Datagrams>> {
        if let Some(network) = &self.network {
            return network.datagrams(addr).await;
        }
        let found: Vec<_> = lookup_host(dialed(addr)).await?.collect();
        let peer = found.get(attempt % found.len().max(1)).ok_or(io::ErrorKind::NotFound)?;
        let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
        socket.connect(peer).await?;
        Ok(Box::new(socket))
    }

    /// A connection on which nothing is said yet.
    ///
    /// # Errors
    /// As TCP has them.
    pub async fn connect(&self, addr: &str) -> io::Result<Connection> {
        match &self.network {
            None => Ok(Box::new(TcpStream::connect(dialed(addr)).await?)),
            Some(network) => network.connect(addr).await,
        }
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.network.is_some() { "Dialer(another network)" } else { "Dialer(TCP)" })
    }
}

/// Where a connection to an address goes. `NAME@IP:PORT` is dialed at `IP:PORT`, and its certificate must have `NAME`: a new pod is reached at
/// once by its IP address, which no certificate names, while DNS caches still lead to the old one. Every other address is returned as it is.
pub fn dialed(addr: &str) -> &str {
    let is_name = |name: &str| DnsName::try_from(name).is_ok();
    let is_ip =
        |at: &str| at.parse::<SocketAddr>().is_ok() || at.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    addr.split_once('@').filter(|(name, at)| is_name(name) && is_ip(at)).map_or(addr, |(_, at)| at)
}

/// HTTP/2 allows no `@` in the authority of a request.
fn addressed(endpoint: &Endpoint) -> Cow<'_, Endpoint> {
    let origin = |uri: &Uri| {
        let (_, at) = uri.authority()?.as_str().split_once('@')?;
        format!("{}://{at}", uri.scheme()?).parse().ok()
    };
    origin(endpoint.uri())
        .map_or(Cow::Borrowed(endpoint), |origin| Cow::Owned(endpoint.clone().origin(origin)))
}

/// Name resolution, and one address after the other, are the library's.
fn tcp(endpoint: &Endpoint) -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(endpoint.get_connect_timeout());
    connector
}

/// A connector that fails after its first successful connection.
struct Once<C> {
    connector: C,
    has_connected: Arc<AtomicBool>,
}

impl<C> Once<C> {
    fn new(connector: C) -> Once<C> {
        Once { connector, has_connected: Arc::default() }
    }
}

impl<C: Service<Uri, Error: Into<StdError>, Future: Send + 'static>> Service<Uri> for Once<C> {
    type Response = C::Response;
    type Error = StdError;
    type Future = BoxFuture<C::Response, StdError>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.connector.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let has_connected = Arc::clone(&self.has_connected);
        let connecting = (!has_connected.load(Ordering::Acquire)).then(|| self.connector.call(uri));
        Box::pin(async move {
            let Some(connecting) = connecting else { return Err("the connection has ended".into()) };
            let connection = connecting.await.map_err(Into::into)?;
            has_connected.store(true, Ordering::Release);
            Ok(connection)
        })
    }
}

/// A network as gRPC's transport wants it.
#[derive(Clone)]
struct Connector(Arc<dyn Network>);

impl Service<Uri> for Connector {
    type Response = TokioIo<Connection>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Connection>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let network = Arc::clone(&self.0);
        let addr = uri.authority().map(ToString::to_string).unwrap_or_default();
        Box::pin(async move { network.connect(&addr).await.map(TokioIo::new) })
    }
}
