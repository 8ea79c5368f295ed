//! The server side of TLS: presents the server's certificate, and optionally verifies client certificates.

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{CertificateError, Error, ServerConfig};
pub use tokio_rustls::server::TlsStream as Stream;

use crate::files::{TlsError, TlsFiles, TlsMaterial, format_error_chain};
use crate::identity::Identity;
use crate::reload::Reloading;

/// A TLS server's policy for client certificates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Clients {
    /// Every client must present a certificate from a trusted authority.
    Required,
    /// A client may omit its certificate. A certificate that is presented must come from a trusted authority.
    /// A client without one has no identity, and so no access to data.
    Optional,
    /// The server does not request client certificates.
    None,
}

/// A TLS server configuration that reloads its certificate files when they change. Clones share the loaded
/// certificates.
#[derive(Clone)]
pub struct ServerTls {
    reloading: Arc<Reloading<ServerConfig>>,
    pub(crate) clients: Clients,
}

impl ServerTls {
    /// Creates a TLS 1.3 server that offers `protocol`, such as `h2`, through ALPN.
    ///
    /// # Errors
    /// The files cannot be read, are invalid, or include no server certificate.
    pub fn new(files: TlsFiles, clients: Clients, protocol: &'static [u8]) -> Result<ServerTls, TlsError> {
        ServerTls::with_protocols(files, clients, vec![protocol])
    }

    /// Like [`ServerTls::new`], with several protocols in the order of preference.
    #[doc(hidden)]
    pub fn with_protocols(
        files: TlsFiles,
        clients: Clients,
        protocols: Vec<&'static [u8]>,
    ) -> Result<ServerTls, TlsError> {
        let reloading =
            Reloading::new(files, move |material| build_server_config(material, clients, &protocols))?;
        Ok(ServerTls { reloading: Arc::new(reloading), clients })
    }

    /// Keeps the present certificate if a reload finds one that is not valid for `host`.
    #[doc(hidden)]
    pub fn require_host(&self, host: &str) {
        self.reloading.require_host(host);
    }

    /// Returns the expiry time of the server's certificate.
    pub fn expires_at(&self) -> Option<SystemTime> {
        self.reloading.current().1
    }

    /// Performs the TLS handshake on `io`. Returns the stream and the client's identity, which is `None` if
    /// the client presented no certificate.
    ///
    /// # Errors
    /// Either side rejects the handshake, or the connection fails.
    pub async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: IO,
    ) -> io::Result<(Stream<IO>, Option<Identity>)> {
        let (settings, _) = self.reloading.current();
        let stream = TlsAcceptor::from(settings).accept(io).await?;
        let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let identity = shown.map(Identity::from_certificate);
        Ok((stream, identity))
    }
}

fn build_server_config(
    material: TlsMaterial,
    clients: Clients,
    protocols: &[&[u8]],
) -> Result<ServerConfig, TlsError> {
    let unfit = |error: &dyn std::error::Error| TlsError::Unfit(format_error_chain(error));
    let Some((chain, key)) = material.own else {
        return Err(TlsError::Unfit("a TLS server needs its own certificate".to_owned()));
    };
    let builder = ServerConfig::builder_with_provider(crate::provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| unfit(&error))?;
    let verifier = || {
        let roots = Arc::new(material.roots.clone());
        WebPkiClientVerifier::builder_with_provider(roots, crate::provider())
    };
    let builder = match clients {
        Clients::None => builder.with_no_client_auth(),
        Clients::Optional => builder.with_client_cert_verifier(
            verifier().allow_unauthenticated().build().map_err(|error| unfit(&error))?,
        ),
        Clients::Required => {
            builder.with_client_cert_verifier(verifier().build().map_err(|error| unfit(&error))?)
        }
    };
    let mut settings = builder.with_single_cert(chain, key).map_err(|error| unfit(&error))?;
    settings.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    settings.session_storage = Arc::new(NoServerSessionStorage {});
    settings.send_tls13_tickets = 0;
    Ok(settings)
}

/// Returns a short label for the cause of a failed handshake, such as `expired`. Returns `None` for a plain
/// I/O error, as when the peer closes without starting a handshake.
pub fn reason(error: &io::Error) -> Option<&'static str> {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    Some(match inner {
        Some(Error::NoCertificatesPresented) => "no_certificate",
        Some(Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => "expired",
        Some(Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        )) => "not_valid_yet",
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            "unknown_issuer"
        }
        Some(Error::InvalidCertificate(_)) => "invalid_certificate",
        Some(Error::AlertReceived(_)) => "refused_by_peer",
        Some(Error::InvalidMessage(_)) => "not_tls",
        Some(_) => "handshake",
        None => return None,
    })
}
