//! Opens outgoing connections: plaintext TCP, TLS, or connections over a simulated network.
//!
//! Replicas and clients open every connection through this module (to etcd, to replicas, and to their own
//! listener), so that a simulated network sees all traffic.

use std::borrow::Cow;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::{fmt, io};

use async_trait::async_trait;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UdpSocket};
use tokio_rustls::rustls::pki_types::DnsName;
use tonic::codegen::{BoxFuture, Service, StdError};
use tonic::transport::{Channel, Endpoint, Error, Uri};

use crate::client::{ClientTls, Connector as TlsConnector};
use crate::deferred_close::DeferredClose;
use crate::resolve::{self, Resolver};

/// A bidirectional byte stream.
pub trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

/// An open connection over TCP or over a custom [`Network`].
pub type Connection = Box<dyn Wire>;

/// A replacement for the operating system's TCP and UDP, such as a simulated network.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Opens a connection to `host:port`.
    ///
    /// # Errors
    /// Errors match those of TCP: [`io::ErrorKind::ConnectionRefused`] if the port has no listener. If the
    /// network drops the attempt, the future never completes.
    async fn connect(&self, addr: &str) -> io::Result<Connection>;

    /// Opens the equivalent of a UDP socket that is connected to `host:port`.
    ///
    /// # Errors
    /// The default implementation always returns [`io::ErrorKind::Unsupported`].
    async fn datagrams(&self, _addr: &str) -> io::Result<Box<dyn Datagrams>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A datagram socket that is connected to one peer. Its errors match those of a connected UDP socket.
#[async_trait]
pub trait Datagrams: Send {
    /// Sends one datagram, and returns the number of bytes sent.
    async fn send(&mut self, datagram: &[u8]) -> io::Result<usize>;

    /// Receives one datagram into `buffer`, and returns its length. Dropping the future does not lose a
    /// datagram.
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

/// Opens outgoing connections and gRPC channels. The default dialer uses plaintext TCP.
#[derive(Clone, Default)]
pub struct Dialer {
    network: Option<Arc<dyn Network>>,
    tls: Option<ClientTls>,
}

impl Dialer {
    /// Creates a dialer that uses `network` instead of TCP.
    pub fn over(network: Arc<dyn Network>) -> Dialer {
        Dialer { network: Some(network), tls: None }
    }

    /// Returns a copy of this dialer that uses `tls`, or plaintext for `None`. Connections over a custom
    /// [`Network`] are always plaintext.
    pub fn secured(&self, tls: Option<ClientTls>) -> Dialer {
        Dialer { network: self.network.clone(), tls }
    }

    /// Returns the TLS configuration, or `None` if connections are plaintext.
    pub fn tls(&self) -> Option<&ClientTls> {
        self.tls.as_ref()
    }

    /// Returns the URI scheme for this dialer's endpoints: `https` with TLS, otherwise `http`.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Returns a channel that connects on first use. `rest` controls when the channel learns that a
    /// connection has closed.
    pub fn channel(&self, endpoint: &Endpoint, rest: &DeferredClose) -> Channel {
        let endpoint = &without_name_prefix(endpoint);
        match (&self.network, &self.tls) {
            (None, None) => endpoint.connect_with_connector_lazy(rest.wrap(tcp_connector(endpoint))),
            (None, Some(tls)) => endpoint.connect_with_connector_lazy(rest.wrap(TlsConnector(tls.clone()))),
            (Some(network), _) => {
                endpoint.connect_with_connector_lazy(rest.wrap(NetworkConnector(Arc::clone(network))))
            }
        }
    }

    /// A channel that connects when it is used, and never reconnects. After its connection has ended, every call fails without being sent.
    ///
    /// Use it where the peer is checked once: a second connection to the same address could reach another server.
    pub fn single_connection(&self, endpoint: &Endpoint) -> Channel {
        let (endpoint, close) = (&without_name_prefix(endpoint), DeferredClose::default());
        match (&self.network, &self.tls) {
            (None, None) => endpoint
                .connect_with_connector_lazy(SingleUseConnector::new(close.wrap(tcp_connector(endpoint)))),
            (None, Some(tls)) => endpoint
                .connect_with_connector_lazy(SingleUseConnector::new(close.wrap(TlsConnector(tls.clone())))),
            (Some(network), _) => endpoint.connect_with_connector_lazy(SingleUseConnector::new(
                close.wrap(NetworkConnector(Arc::clone(network))),
            )),
        }
    }

    /// Connects to `endpoint` and returns the channel. `rest` controls when the channel learns that a
    /// connection has closed.
    ///
    /// # Errors
    /// The connection or the TLS handshake fails.
    pub async fn connected(&self, endpoint: &Endpoint, rest: &DeferredClose) -> Result<Channel, Error> {
        self.connect_boxed(&without_name_prefix(endpoint), rest).await
    }

    /// Each crate that awaits an `async fn` compiles its body again. The box keeps tonic's connection code in this crate.
    #[inline(never)]
    fn connect_boxed<'a>(
        &self,
        endpoint: &'a Endpoint,
        rest: &DeferredClose,
    ) -> Pin<Box<dyn Future<Output = Result<Channel, Error>> + Send + 'a>> {
        match (&self.network, &self.tls) {
            (None, None) => Box::pin(endpoint.connect_with_connector(rest.wrap(tcp_connector(endpoint)))),
            (None, Some(tls)) => {
                Box::pin(endpoint.connect_with_connector(rest.wrap(TlsConnector(tls.clone()))))
            }
            (Some(network), _) => {
                Box::pin(endpoint.connect_with_connector(rest.wrap(NetworkConnector(Arc::clone(network)))))
            }
        }
    }

    /// Opens a datagram socket that is connected to `host:port`. If the host resolves to several addresses,
    /// `attempt` selects one in round-robin order.
    ///
    /// # Errors
    /// The host does not resolve, or the socket cannot be created.
    pub async fn datagrams(&self, addr: &str, attempt: usize) -> io::Result<Box<dyn Datagrams>> {
        if let Some(network) = &self.network {
            return network.datagrams(addr).await;
        }
        let found = resolve::address(dialed(addr)).await?;
        let peer = found.get(attempt % found.len().max(1)).ok_or(io::ErrorKind::NotFound)?;
        let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
        socket.connect(peer).await?;
        Ok(Box::new(socket))
    }

    /// Opens a raw connection to `host:port`, without a TLS handshake and without sending anything.
    ///
    /// # Errors
    /// The TCP connection fails.
    pub async fn connect(&self, addr: &str) -> io::Result<Connection> {
        match &self.network {
            None => Ok(Box::new(TcpStream::connect(&*resolve::address(dialed(addr)).await?).await?)),
            Some(network) => network.connect(addr).await,
        }
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.network.is_some() { "Dialer(another network)" } else { "Dialer(TCP)" })
    }
}

/// Returns the address to dial: `IP:PORT` for `NAME@IP:PORT`, and any other address unchanged.
///
/// With `NAME@IP:PORT`, the server's certificate must be valid for `NAME`. This form makes a new pod
/// reachable at once: DNS caches still point to the old pod, and no certificate contains the new IP address.
pub fn dialed(addr: &str) -> &str {
    let is_name = |name: &str| DnsName::try_from(name).is_ok();
    let is_ip =
        |at: &str| at.parse::<SocketAddr>().is_ok() || at.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    addr.split_once('@').filter(|(name, at)| is_name(name) && is_ip(at)).map_or(addr, |(_, at)| at)
}

/// Removes `NAME@` from the origin of the endpoint's requests. HTTP/2 allows no `@` in a request's authority.
fn without_name_prefix(endpoint: &Endpoint) -> Cow<'_, Endpoint> {
    let origin = |uri: &Uri| {
        let (_, at) = uri.authority()?.as_str().split_once('@')?;
        format!("{}://{at}", uri.scheme()?).parse().ok()
    };
    origin(endpoint.uri())
        .map_or(Cow::Borrowed(endpoint), |origin| Cow::Owned(endpoint.clone().origin(origin)))
}

/// Returns hyper's TCP connector, which resolves the host name and tries each address in turn.
fn tcp_connector(endpoint: &Endpoint) -> HttpConnector<Resolver> {
    let mut connector = HttpConnector::new_with_resolver(Resolver);
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(endpoint.get_connect_timeout());
    connector
}

/// A connector that fails after its first successful connection.
struct SingleUseConnector<C> {
    connector: C,
    has_connected: Arc<AtomicBool>,
}

impl<C> SingleUseConnector<C> {
    fn new(connector: C) -> SingleUseConnector<C> {
        SingleUseConnector { connector, has_connected: Arc::default() }
    }
}

impl<C: Service<Uri, Error: Into<StdError>, Future: Send + 'static>> Service<Uri> for SingleUseConnector<C> {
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
            let Some(connecting) = connecting else { return Err("the connection is closed".into()) };
            let connection = connecting.await.map_err(Into::into)?;
            has_connected.store(true, Ordering::Release);
            Ok(connection)
        })
    }
}

/// Adapts a [`Network`] to the connector interface of tonic's transport.
#[derive(Clone)]
struct NetworkConnector(Arc<dyn Network>);

impl Service<Uri> for NetworkConnector {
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
