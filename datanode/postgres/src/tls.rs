//! TLS with the meaning that libpq gives to `sslmode`, `sslrootcert`, `sslcert` and `sslkey`.

mod verifier;

use std::fmt::Display;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock};

use datanode::shard::{Error, Result};
use metasrv_tls::{TlsError, pem};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::crypto::{self, CryptoProvider};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore, SupportedProtocolVersion};

use self::verifier::{Trust, Verifier};
use crate::config::Parameters;

/// The value of `sslrootcert` that selects the system's authorities.
const SYSTEM: &str = "system";

static SYSTEM_ROOTS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| rustls_native_certs::load_native_certs().certs);

/// The TLS parameters of a connection string.
pub(crate) struct TlsSettings {
    pub mode: &'static str,
    pub root_cert: Option<String>,
    /// The client's certificate and its key.
    client: Option<(String, String)>,
    versions: Vec<&'static SupportedProtocolVersion>,
}

impl TlsSettings {
    /// Takes the parameters of TLS. As in libpq, files in `.postgresql` below `home` are the defaults.
    pub fn take_from(parameters: &mut Parameters, home: Option<&Path>) -> Result<TlsSettings> {
        let default_file = |name: &str| {
            let path = home.map(|home| home.join(".postgresql").join(name));
            path.filter(|path| path.exists()).map(|path| path.display().to_string())
        };
        let mut root_cert = parameters.take("sslrootcert");
        let is_required = parameters.take_one_of("requiressl", &["0", "1"])? == Some("1");
        let modes = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];
        let mode = parameters.take_one_of("sslmode", &modes)?.unwrap_or(match root_cert.as_deref() {
            Some(SYSTEM) => "verify-full",
            _ if is_required => "require",
            _ => "prefer",
        });
        if !["disable", "allow", "prefer"].contains(&mode) {
            root_cert = root_cert.or_else(|| default_file("root.crt"));
        }
        if mode == "verify-ca" && root_cert.is_none() {
            return Err(Error::failed("sslmode=verify-ca needs sslrootcert=FILE"));
        }
        let client = match (parameters.take("sslcert"), parameters.take("sslkey")) {
            (None, None) => default_file("postgresql.crt").zip(default_file("postgresql.key")),
            (cert, key) => {
                let files = cert
                    .or_else(|| default_file("postgresql.crt"))
                    .zip(key.or_else(|| default_file("postgresql.key")));
                Some(files.ok_or_else(|| Error::failed("set both sslcert and sslkey, or neither"))?)
            }
        };
        let sends_certificate =
            parameters.take_one_of("sslcertmode", &["allow", "disable"])? != Some("disable");
        let min = parameters
            .take_one_of("ssl_min_protocol_version", &["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"])?;
        let max = parameters.take_one_of("ssl_max_protocol_version", &["TLSv1.2", "TLSv1.3"])?;
        let versions =
            [(max != Some("TLSv1.2")).then_some(&TLS13), (min != Some("TLSv1.3")).then_some(&TLS12)];
        let versions: Vec<_> = versions.into_iter().flatten().collect();
        if versions.is_empty() {
            return Err(Error::failed("ssl_min_protocol_version is above ssl_max_protocol_version"));
        }
        Ok(TlsSettings { mode, root_cert, client: client.filter(|_| sends_certificate), versions })
    }

    pub fn ssl_mode(&self) -> SslMode {
        match self.mode {
            "disable" => SslMode::Disable,
            "allow" | "prefer" => SslMode::Prefer,
            _ => SslMode::Require,
        }
    }

    /// Reads the certificate files. The connector sets `is_used` when a server presents its certificate.
    pub fn connector(&self, is_used: Arc<AtomicBool>) -> Result<MakeRustlsConnect> {
        #[allow(deprecated, reason = "the workspace's Cargo.toml says why the provider is ring")]
        let provider = Arc::new(crypto::ring::default_provider());
        let is_enabled = self.mode != "disable";
        let trust = if is_enabled { self.trust()? } else { None };
        let verifier = Verifier { trust, algorithms: provider.signature_verification_algorithms, is_used };
        let builder =
            ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&self.versions);
        let builder =
            builder.map_err(Error::failed)?.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match self.client.as_ref().filter(|_| is_enabled) {
            Some((cert, key)) => {
                builder.with_client_cert_resolver(Arc::new(client_certificate(cert, key, &provider)?))
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(MakeRustlsConnect::new(config))
    }

    /// Returns the trusted authorities, or `None` if the server is not authenticated.
    fn trust(&self) -> Result<Option<Trust>> {
        let (source, found) = match (self.root_cert.as_deref(), self.mode) {
            (Some(SYSTEM), _) | (None, "verify-full") => (SYSTEM, SYSTEM_ROOTS.clone()),
            (Some(path), _) => (path, certificates("sslrootcert", path)?),
            (None, _) => return Ok(None),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(found.iter().cloned());
        if roots.is_empty() {
            return Err(unusable("sslrootcert", source, "the file contains no valid certificate"));
        }
        // Anyone can get a certificate from a public authority, so only its name proves anything.
        let is_public = source == SYSTEM;
        let private_roots = if is_public { Vec::new() } else { found };
        Ok(Some(Trust { roots, private_roots, checks_name: is_public || self.mode == "verify-full" }))
    }
}

fn client_certificate(cert: &str, key: &str, provider: &CryptoProvider) -> Result<SingleCertAndKey> {
    let private = pem::key(key.as_ref()).map_err(|error| unreadable("sslkey", &error))?;
    let signer =
        provider.key_provider.load_private_key(private).map_err(|error| unusable("sslkey", key, error))?;
    let certified = CertifiedKey::new(certificates("sslcert", cert)?, signer);
    match certified.keys_match() {
        Err(error @ rustls::Error::InconsistentKeys(_)) => Err(unusable("sslkey", key, error)),
        // rustls cannot parse a certificate of X.509 version 1, which the server may still accept.
        _ => Ok(certified.into()),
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
