//! The side that connects: it checks the other one's certificate, by its name, and shows its own where it has one.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;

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
use crate::files::{Material, TlsError, TlsFiles, in_full};
use crate::reload::Reloading;

static AMONG_US: [&SupportedProtocolVersion; 1] = [&TLS13];
static TO_ETCD: [&SupportedProtocolVersion; 2] = [&TLS13, &TLS12];

/// See the module. Clones share what was read.
#[derive(Clone)]
pub struct ClientTls {
    reloading: Arc<Reloading<ClientConfig>>,
    files: TlsFiles,
    /// Protocols that are offered; those of HTTP/2 below gRPC.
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
    /// For gRPC: HTTP/2 is offered.
    ///
    /// # Errors
    /// The files cannot be used.
    pub fn new(files: TlsFiles) -> Result<ClientTls, TlsError> {
        ClientTls::with_protocol(files, b"h2")
    }

    /// For gRPC to etcd, which speaks TLS 1.2 alone up to 3.5.1, or where it is told to.
    ///
    /// # Errors
    /// The files cannot be used.
    pub fn to_etcd(files: TlsFiles) -> Result<ClientTls, TlsError> {
        ClientTls::with_versions(files, b"h2", &TO_ETCD)
    }

    /// For this protocol.
    ///
    /// # Errors
    /// The files cannot be used.
    pub fn with_protocol(files: TlsFiles, protocol: &'static [u8]) -> Result<ClientTls, TlsError> {
        ClientTls::with_versions(files, protocol, &AMONG_US)
    }

    fn with_versions(
        files: TlsFiles,
        protocol: &'static [u8],
        versions: &'static [&'static SupportedProtocolVersion],
    ) -> Result<ClientTls, TlsError> {
        let settings = move |material| settings(material, protocol, versions);
        let reloading = Reloading::new(files.clone(), settings)?;
        Ok(ClientTls { reloading: Arc::new(reloading), files, name: None })
    }

    /// The same, expecting this name in the certificate instead of the host that is connected to: for whoever goes to
    /// itself by way of the loopback address.
    pub fn expecting(&self, name: &str) -> ClientTls {
        ClientTls { name: Some(name.to_owned()), ..self.clone() }
    }

    /// Until when one's own certificate is valid; `None` where there is none.
    pub fn ends(&self) -> Option<SystemTime> {
        self.reloading.current().1
    }

    /// Shakes hands on a connection to this host, without a port. Of `NAME@IP`, the name is checked.
    ///
    /// # Errors
    /// The other side is not who it has to be, or the connection fails. That the other side refuses *our* certificate is
    /// heard with the first read after it.
    pub async fn connect<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        io: IO,
    ) -> io::Result<TlsStream<IO>> {
        let name = self.name.as_deref().unwrap_or(host);
        let name = name.split_once('@').map_or(name, |(name, _)| name).trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(name.clone()).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("{name:?} is no name of a host"))
        })?;
        let (settings, _) = self.reloading.current();
        TlsConnector::from(settings).connect(name, io).await
    }

    /// Connects to a port and shakes hands.
    ///
    /// # Errors
    /// As those of [`ClientTls::connect`], and those of TCP.
    pub async fn open(&self, host: &str, port: u16) -> io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect((dialed(host).trim_matches(['[', ']']), port)).await?;
        stream.set_nodelay(true)?;
        self.connect(host, stream).await
    }
}

fn settings(
    material: Material,
    protocol: &[u8],
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ClientConfig, TlsError> {
    let unfit = |error: &dyn std::error::Error| TlsError::Unfit(in_full(error));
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

/// Below a gRPC channel: what makes its connections.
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

    /// Goal: an etcd that speaks TLS 1.2 alone is spoken to, and nobody else who does. Method: a server of that kind, and both kinds of clients.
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
