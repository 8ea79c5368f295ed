//! TLS with the meaning that libpq gives to `sslmode`, `sslrootcert`, `sslcert` and `sslkey`.

mod verifier;

use std::error::Error as _;
use std::fmt::Display;
use std::net::IpAddr;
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
use tokio_rustls::rustls::{self, CertificateError, ClientConfig, RootCertStore, SupportedProtocolVersion};

use self::verifier::{Trust, Verifier};
use crate::config::Parameters;

/// The value of `sslrootcert` that selects the system's authorities.
const SYSTEM: &str = "system";

const TRUST_CURE: &str = "set sslrootcert=FILE to the certificate of the authority that signed the server's";
const PLAINTEXT_CURE: &str = "set sslmode=disable if the network is trusted";

static SYSTEM_ROOTS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| rustls_native_certs::load_native_certs().certs);

/// The TLS parameters of a connection string.
pub(crate) struct TlsSettings {
    /// The mode that the user has chosen. Without one, [`TlsSettings::mode_for`] decides by the server's address.
    pub mode: Option<&'static str>,
    pub root_cert: Option<String>,
    /// `~/.postgresql/root.crt`, if it exists.
    default_root_cert: Option<String>,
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
        let root_cert = parameters.take("sslrootcert");
        let is_required = parameters.take_one_of("requiressl", &["0", "1"])? == Some("1");
        let modes = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];
        let mode = parameters.take_one_of("sslmode", &modes)?.or(match root_cert.as_deref() {
            Some(SYSTEM) => Some("verify-full"),
            _ => is_required.then_some("require"),
        });
        let default_root_cert = default_file("root.crt");
        if mode == Some("verify-ca") && root_cert.is_none() && default_root_cert.is_none() {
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
        let client = client.filter(|_| sends_certificate);
        Ok(TlsSettings { mode, root_cert, default_root_cert, client, versions })
    }

    /// Returns the `sslmode` for one address, which is `None` for a Unix socket. A host's name does not count, because any name may
    /// resolve to another machine.
    pub fn mode_for(&self, address: Option<IpAddr>) -> &'static str {
        let is_local = address.is_none_or(|address| address.to_canonical().is_loopback());
        self.mode.unwrap_or(if is_local { "prefer" } else { "verify-full" })
    }

    /// Reads the certificate files. The connector sets `is_used` when a server presents its certificate.
    pub fn connector(&self, mode: &str, is_used: Arc<AtomicBool>) -> Result<MakeRustlsConnect> {
        #[allow(deprecated, reason = "the workspace's Cargo.toml says why the provider is ring")]
        let provider = Arc::new(crypto::ring::default_provider());
        let is_enabled = mode != "disable";
        let trust = if is_enabled { self.trust(mode)? } else { None };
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
    fn trust(&self, mode: &str) -> Result<Option<Trust>> {
        let default = self.default_root_cert.as_deref().filter(|_| ssl_mode(mode) == SslMode::Require);
        let (source, found) = match (self.root_cert.as_deref().or(default), mode) {
            (Some(SYSTEM), _) | (None, "verify-full") => (SYSTEM, SYSTEM_ROOTS.clone()),
            (Some(path), _) => (path, certificates("sslrootcert", path)?),
            (None, _) => return Ok(None),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(found.iter().cloned());
        if roots.is_empty() && source == SYSTEM {
            return Err(Error::Failed(format!(
                "this host trusts no certificate authority; {TRUST_CURE}, or {PLAINTEXT_CURE}"
            )));
        } else if roots.is_empty() {
            return Err(unusable("sslrootcert", source, "the file contains no valid certificate"));
        }
        // Anyone can get a certificate from a public authority, so only its name proves anything.
        let is_public = source == SYSTEM;
        let private_roots = if is_public { Vec::new() } else { found };
        Ok(Some(Trust { roots, private_roots, checks_name: is_public || mode == "verify-full" }))
    }
}

/// Returns the driver's equivalent of an `sslmode`.
pub(crate) fn ssl_mode(mode: &str) -> SslMode {
    match mode {
        "disable" => SslMode::Disable,
        "allow" | "prefer" => SslMode::Prefer,
        _ => SslMode::Require,
    }
}

/// Returns the cure for a connection that has failed because of the server's TLS.
pub(crate) fn cure(error: &tokio_postgres::Error) -> Option<String> {
    let cause = error.source()?;
    // The driver has no other sign of this case.
    if cause.to_string() == "server does not support TLS" {
        return Some(format!("switch on `ssl` in the server, or {PLAINTEXT_CURE}"));
    }
    let cause = cause.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref();
    let Some(rustls::Error::InvalidCertificate(fault)) = cause else { return None };
    Some(String::from(match fault {
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "set host to a name that the certificate has, and hostaddr if that name does not lead to the server"
        }
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. } => {
            "check this host's clock, or renew the server's certificate"
        }
        _ => TRUST_CURE,
    }))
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
