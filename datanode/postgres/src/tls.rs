//! TLS with the meaning that libpq gives to `sslmode`, `sslrootcert`, `sslcert` and `sslkey`.

use std::fmt::Display;
use std::sync::Arc;

use datanode::shard::{Error, Result};
use metasrv_tls::{TlsError, pem};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

/// The value of `sslrootcert` that selects the system's authorities.
const SYSTEM: &str = "system";

/// The TLS parameters of a connection string.
#[derive(Default)]
pub(crate) struct TlsSettings {
    mode: Option<String>,
    pub root_cert: Option<String>,
    cert: Option<String>,
    key: Option<String>,
}

impl TlsSettings {
    /// Stores a parameter if it is one of TLS, and returns whether it is.
    pub fn take(&mut self, name: &str, value: &str) -> bool {
        let field = match name {
            "sslmode" => &mut self.mode,
            "sslrootcert" => &mut self.root_cert,
            "sslcert" => &mut self.cert,
            "sslkey" => &mut self.key,
            _ => return false,
        };
        *field = Some(value.to_owned());
        true
    }

    fn mode(&self) -> &str {
        let default = if self.root_cert.as_deref() == Some(SYSTEM) { "verify-full" } else { "prefer" };
        self.mode.as_deref().unwrap_or(default)
    }

    pub fn ssl_mode(&self) -> Result<SslMode> {
        match self.mode() {
            "disable" => Ok(SslMode::Disable),
            "allow" | "prefer" => Ok(SslMode::Prefer),
            "require" | "verify-ca" | "verify-full" => Ok(SslMode::Require),
            other => Err(Error::Failed(format!(
                "sslmode must be disable, prefer, require, verify-ca or verify-full, not {other:?}"
            ))),
        }
    }

    /// Reads the certificate files.
    pub fn connector(&self) -> Result<MakeRustlsConnect> {
        let provider = Arc::new(crypto::ring::default_provider());
        let verifier = Verifier {
            roots: self.roots()?,
            // Anyone can get a certificate from a public authority, so only its name proves anything.
            checks_name: self.mode() == "verify-full" || self.root_cert.as_deref() == Some(SYSTEM),
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder =
            builder.map_err(Error::failed)?.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match (&self.cert, &self.key) {
            (None, None) => builder.with_no_client_auth(),
            (Some(cert), Some(key)) => {
                let private = pem::key(key.as_ref()).map_err(|error| unreadable("sslkey", &error))?;
                let config = builder.with_client_auth_cert(certificates("sslcert", cert)?, private);
                config.map_err(|error| unusable("sslkey", key, error))?
            }
            _ => return Err(Error::failed("set both sslcert and sslkey, or neither")),
        };
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(MakeRustlsConnect::new(config))
    }

    /// Returns the trusted authorities, or `None` if the server is not authenticated.
    fn roots(&self) -> Result<Option<RootCertStore>> {
        let (source, found) = match (self.root_cert.as_deref(), self.mode()) {
            (Some(SYSTEM), _) | (None, "verify-full") => {
                (SYSTEM, rustls_native_certs::load_native_certs().certs)
            }
            (Some(path), _) => (path, certificates("sslrootcert", path)?),
            (None, "verify-ca") => return Err(Error::failed("sslmode=verify-ca needs sslrootcert=FILE")),
            (None, _) => return Ok(None),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(found);
        if roots.is_empty() {
            Err(unusable("sslrootcert", source, "the file contains no valid certificate"))
        } else {
            Ok(Some(roots))
        }
    }
}

fn certificates(parameter: &str, path: &str) -> Result<Vec<CertificateDer<'static>>> {
    pem::certificates(path.as_ref()).map_err(|error| unreadable(parameter, &error))
}

/// `error` begins with the file's path.
fn unreadable(parameter: &str, error: &TlsError) -> Error {
    Error::Failed(format!("cannot use {parameter}={error}"))
}

fn unusable(parameter: &str, path: &str, why: impl Display) -> Error {
    Error::Failed(format!("cannot use {parameter}={path}: {why}"))
}

#[derive(Debug)]
struct Verifier {
    roots: Option<RootCertStore>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(roots) = &self.roots {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
            if self.checks_name {
                verify_server_name(&parsed, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
