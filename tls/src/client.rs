//! The client side of TLS: verifies the server's certificate and host name, and presents a client certificate
//! if one is configured.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;
use std::{fmt, io};

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, SupportedProtocolVersion};

use crate::dial::dialed;
use crate::files::{TlsError, TlsFiles, TlsMaterial, format_error_chain};
use crate::reload::Reloading;
use crate::{resolve, validity};

static DEFAULT_TLS_VERSIONS: [&SupportedProtocolVersion; 1] = [&TLS13];
static ETCD_TLS_VERSIONS: [&SupportedProtocolVersion; 2] = [&TLS13, &TLS12];

/// A TLS client configuration that reloads its certificate files when they change. Clones share the loaded
/// certificates.
#[derive(Clone)]
pub struct ClientTls {
    reloading: Arc<Reloading<ClientConfig>>,
    files: TlsFiles,
    /// Name to expect in the server's certificate. `None` expects the dialed host.
    name: Option<String>,
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls")
            .field("files", &self.files)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Creates a TLS 1.3 client for gRPC, which offers HTTP/2 through ALPN.
    ///
    /// # Errors
    /// The files cannot be read, or their contents are invalid.
    pub fn new(files: TlsFiles) -> Result<ClientTls, TlsError> {
        ClientTls::with_protocol(files, b"h2")
    }

    /// Creates a gRPC client for etcd, which also allows TLS 1.2. Up to version 3.5.1 etcd supports nothing
    /// newer, and later versions can be configured that way.
    ///
    /// # Errors
    /// The files cannot be read, or their contents are invalid.
    pub fn to_etcd(files: TlsFiles) -> Result<ClientTls, TlsError> {
        ClientTls::with_versions(files, b"h2", &ETCD_TLS_VERSIONS)
    }

    /// Creates a TLS 1.3 client that offers `protocol` through ALPN.
    ///
    /// # Errors
    /// The files cannot be read, or their contents are invalid.
    pub fn with_protocol(files: TlsFiles, protocol: &'static [u8]) -> Result<ClientTls, TlsError> {
        ClientTls::with_versions(files, protocol, &DEFAULT_TLS_VERSIONS)
    }

    fn with_versions(
        files: TlsFiles,
        protocol: &'static [u8],
        versions: &'static [&'static SupportedProtocolVersion],
    ) -> Result<ClientTls, TlsError> {
        let settings = move |material| build_client_config(material, protocol, versions);
        let reloading = Reloading::new(files.clone(), settings)?;
        Ok(ClientTls { reloading: Arc::new(reloading), files, name: None })
    }

    /// Returns a copy that expects `name` in the server's certificate instead of the dialed host. A process
    /// needs this to connect to itself over the loopback address.
    pub fn expecting(&self, name: &str) -> ClientTls {
        ClientTls { name: Some(name.to_owned()), ..self.clone() }
    }

    /// Returns a TLS 1.3 client with the same files that offers `protocol` through ALPN.
    ///
    /// # Errors
    /// The files cannot be read, or their contents are invalid.
    pub fn offering(&self, protocol: &'static [u8]) -> Result<ClientTls, TlsError> {
        ClientTls::with_protocol(self.files.clone(), protocol)
    }

    /// Returns the expiry time of the client certificate, or `None` if there is no client certificate.
    pub fn expires_at(&self) -> Option<SystemTime> {
        self.reloading.current().1
    }

    /// Returns the time at which the last certificate in the CA file expires.
    #[doc(hidden)]
    pub fn authority_expires_at(&self) -> Option<SystemTime> {
        let authorities = crate::pem::certificates(&self.files.ca).ok()?;
        authorities.iter().filter_map(|der| validity::expiry_time(der)).max()
    }

    /// Performs the TLS handshake on `io`. `host` is the server's name without a port. For `NAME@IP`, the
    /// certificate must be valid for `NAME`.
    ///
    /// # Errors
    /// The server's certificate is rejected, or the connection fails. If the server rejects the client's
    /// certificate, the error appears only on the first read after the handshake.
    pub async fn connect<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        io: IO,
    ) -> io::Result<TlsStream<IO>> {
        TlsConnector::from(self.reloading.current().0).connect(self.server_name(host)?, io).await
    }

    /// Like [`ClientTls::connect`], but demands no protocol. Use it only to verify a server.
    #[doc(hidden)]
    pub async fn probe<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        io: IO,
    ) -> io::Result<TlsStream<IO>> {
        let mut settings = ClientConfig::clone(&self.reloading.current().0);
        settings.alpn_protocols.clear();
        TlsConnector::from(Arc::new(settings)).connect(self.server_name(host)?, io).await
    }

    fn server_name(&self, host: &str) -> io::Result<ServerName<'static>> {
        let name = self.name.as_deref().unwrap_or(host);
        let name = name.split_once('@').map_or(name, |(name, _)| name).trim_matches(['[', ']']).to_owned();
        ServerName::try_from(name.clone()).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("{name:?} is not a valid host name"))
        })
    }

    /// Opens a TCP connection to `host:port` and performs the TLS handshake.
    ///
    /// # Errors
    /// The TCP connection fails, or [`ClientTls::connect`] does.
    pub async fn open(&self, host: &str, port: u16) -> io::Result<TlsStream<TcpStream>> {
        let addresses = resolve::host(dialed(host).trim_matches(['[', ']']), port).await?;
        let stream = TcpStream::connect(&*addresses).await?;
        stream.set_nodelay(true)?;
        self.connect(host, stream).await
    }
}

/// Returns whether a handshake has failed because the server's certificate is invalid.
#[doc(hidden)]
pub fn is_invalid_certificate(error: &io::Error) -> bool {
    use tokio_rustls::rustls::Error::{self, InvalidCertificate, NoCertificatesPresented};
    matches!(
        error.get_ref().and_then(|it| it.downcast_ref::<Error>()),
        Some(InvalidCertificate(_) | NoCertificatesPresented)
    )
}

/// Returns the expiry time of the certificate that the server has presented.
#[doc(hidden)]
pub fn server_expiry<IO>(stream: &TlsStream<IO>) -> Option<SystemTime> {
    stream.get_ref().1.peer_certificates()?.iter().filter_map(|der| validity::expiry_time(der)).min()
}

fn build_client_config(
    material: TlsMaterial,
    protocol: &[u8],
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ClientConfig, TlsError> {
    let unfit = |error: &dyn std::error::Error| TlsError::Unfit(format_error_chain(error));
    let builder = ClientConfig::builder_with_provider(crate::provider())
        .with_protocol_versions(versions)
        .map_err(|error| unfit(&error))?
        .with_root_certificates(material.roots);
    let mut settings = match material.own {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).map_err(|error| unfit(&error))?,
        None => builder.with_no_client_auth(),
    };
    settings.alpn_protocols = vec![protocol.to_vec()];
    settings.resumption = Resumption::disabled();
    Ok(settings)
}

/// A connector that opens TLS connections for a gRPC channel.
#[derive(Clone, Debug)]
pub struct Connector(pub ClientTls);

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let tls = self.0.clone();
        Box::pin(async move {
            let missing = |what| io::Error::new(io::ErrorKind::InvalidInput, format!("{uri} has no {what}"));
            let port = uri.port_u16().ok_or_else(|| missing("port"))?;
            let split = uri.authority().and_then(|authority| authority.as_str().rsplit_once(':'));
            let (host, _) = split.ok_or_else(|| missing("host"))?;
            Ok(TokioIo::new(tls.open(host, port).await?))
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::ServerConfig;
    use tokio_rustls::rustls::pki_types::PrivateKeyDer;

    use super::*;

    /// Checks that the etcd client connects to a server that supports only TLS 1.2, and that the default
    /// client does not.
    #[tokio::test]
    async fn tls_1_2_is_for_etcd_alone() {
        let directory = tempfile::tempdir().unwrap();
        let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        let files = TlsFiles { ca: directory.path().join("ca.pem"), own: None };
        std::fs::write(&files.ca, made.cert.pem()).unwrap();
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let server = ServerConfig::builder_with_provider(crate::provider())
            .with_protocol_versions(&[&TLS12])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key)
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(server));
        for (client, works) in [(ClientTls::to_etcd(files.clone()), true), (ClientTls::new(files), false)] {
            let (client, (near, far)) = (client.unwrap(), tokio::io::duplex(1 << 14));
            let (_, connected) = tokio::join!(acceptor.accept(far), client.connect("localhost", near));
            assert_eq!(connected.is_ok(), works, "{connected:?}");
        }
    }
}
