//! Generates certificate authorities and certificates, for `metactl init` and for `metactl cert dev`.
//!
//! The authority's name is derived from its key. So the key alone suffices to issue more certificates in a
//! later run, and two authorities have different names.
//!
//! For development, [`write()`] creates these files:
//!
//! | file | used by | identity and names |
//! | --- | --- | --- |
//! | `ca.pem`, `ca.key` | all programs trust `ca.pem`; `ca.key` signs | |
//! | `replica.pem`, `.key` | `metasrv serve` | `replica`, and the hosts |
//! | `admin.pem`, `.key` | metactl | `admin` |
//! | `frontend.pem`, `.key` | frontends | `frontend` |
//! | `datanode-N.pem`, `.key` | `datanode run --node-id N` | `datanode/CLUSTER/N`, and the hosts |
//! | `etcd.pem`, `.key` | etcd | the hosts |
//!
//! If `ca.key` already exists, the authority is reused and all other certificates are reissued. This allows
//! testing certificate rotation.

use std::io::Write as _;
use std::net::IpAddr;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use metasrv_tls::Identity;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};

/// Prefixes of an authority's common name, which is followed by a few bytes of its public key.
const DEVELOPMENT_NAME: &str = "metasrv development authority";
const CLUSTER_NAME: &str = "metasrv cluster authority";

/// The error of issuing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// A host name or URI contains characters that a certificate does not allow.
    #[error("{0:?} is not a valid name for a certificate")]
    Name(String),
    /// A key is invalid, or key generation or signing failed.
    #[error("cannot generate a key or certificate: {0}")]
    Signing(#[from] rcgen::Error),
}

/// A certificate and its private key, in PEM.
#[derive(Clone, Debug)]
pub struct IssuedCertificate {
    /// The certificate, in PEM format.
    pub certificate: String,
    /// The private key, in PEM format. Must be kept secret.
    pub key: String,
}

/// A certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
}

/// The contents of a certificate to issue.
#[derive(Clone, Debug)]
pub struct CertificateSpec<'a> {
    /// The certificate's common name, which is only informational.
    pub name: &'a str,
    /// Host names and IP addresses at which the holder is reached.
    pub hosts: &'a [String],
    /// URIs that identify the holder for authorization. See `docs/deploy/security.md`.
    pub uris: &'a [String],
    /// The period in which the certificate is valid.
    pub valid: Range<SystemTime>,
}

impl Authority {
    /// Creates a development authority that is valid in the given period. Returns it with its self-signed certificate
    /// and key.
    ///
    /// # Errors
    /// Key generation fails because no randomness is available.
    pub fn new(valid: Range<SystemTime>) -> Result<(Authority, IssuedCertificate), CertificateError> {
        let key = KeyPair::generate()?;
        let parameters = authority_params(DEVELOPMENT_NAME, &key, valid);
        let made = parameters.self_signed(&key)?;
        let issued = IssuedCertificate { certificate: made.pem(), key: key.serialize_pem() };
        Ok((Authority { issuer: Issuer::new(parameters, key) }, issued))
    }

    /// Restores a development authority from its private key in PEM format.
    ///
    /// # Errors
    /// The key does not parse.
    pub fn from_key(key: &str) -> Result<Authority, CertificateError> {
        Authority::named(DEVELOPMENT_NAME, key)
    }

    /// Creates a cluster's authority that is valid in the given period. Returns its certificate and key.
    ///
    /// # Errors
    /// As for [`Authority::new`].
    pub fn create_for_cluster(valid: Range<SystemTime>) -> Result<IssuedCertificate, CertificateError> {
        let key = KeyPair::generate()?;
        let made = authority_params(CLUSTER_NAME, &key, valid).self_signed(&key)?;
        Ok(IssuedCertificate { certificate: made.pem(), key: key.serialize_pem() })
    }

    /// Restores a cluster's authority from its private key in PEM format.
    ///
    /// # Errors
    /// The key does not parse.
    pub fn of_cluster(key: &str) -> Result<Authority, CertificateError> {
        Authority::named(CLUSTER_NAME, key)
    }

    fn named(name: &str, key: &str) -> Result<Authority, CertificateError> {
        let now = SystemTime::now();
        let key = KeyPair::from_pem(key)?;
        // Signing uses only the authority's name and key, so the validity period is irrelevant.
        Ok(Authority { issuer: Issuer::new(authority_params(name, &key, now..now), key) })
    }

    /// Returns whether a certificate in DER format contains this authority's name and public key.
    pub fn is_subject_of(&self, certificate: &[u8]) -> bool {
        let parts = [CLUSTER_NAME.as_bytes(), rcgen::PublicKeyData::der_bytes(self.issuer.key())];
        parts.iter().all(|part| certificate.windows(part.len()).any(|window| window == *part))
    }

    /// Generates a key, and issues a certificate for it.
    ///
    /// # Errors
    /// A host name or URI is not allowed in a certificate.
    pub fn issue(&self, wanted: &CertificateSpec<'_>) -> Result<IssuedCertificate, CertificateError> {
        let key = generate_key()?;
        Ok(IssuedCertificate { certificate: self.certify(wanted, &key)?, key })
    }

    /// Issues a certificate for an existing key. Both are in PEM format.
    ///
    /// # Errors
    /// The key does not parse, or a host name or URI is not allowed in a certificate.
    pub fn certify(&self, wanted: &CertificateSpec<'_>, key: &str) -> Result<String, CertificateError> {
        let mut parameters = base_params(wanted.name, wanted.valid.clone());
        // By default, the serial number follows from the key. Browsers reject a renewal that repeats it.
        let nanos = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        parameters.serial_number = Some(u64::try_from(nanos).unwrap_or(u64::MAX).into());
        for host in wanted.hosts {
            parameters.subject_alt_names.push(match host.parse::<IpAddr>() {
                Ok(ip) => SanType::IpAddress(ip),
                Err(_) => SanType::DnsName(to_ia5_string(host)?),
            });
        }
        for uri in wanted.uris {
            parameters.subject_alt_names.push(SanType::URI(to_ia5_string(uri)?));
        }
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Replicas connect to one another, so a certificate must be valid for both server and client use.
        parameters.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        parameters.use_authority_key_identifier_extension = true;
        Ok(parameters.signed_by(&KeyPair::from_pem(key)?, &self.issuer)?.pem())
    }
}

/// Generates a private key in PEM format.
///
/// # Errors
/// No randomness is available.
pub fn generate_key() -> Result<String, CertificateError> {
    Ok(KeyPair::generate()?.serialize_pem())
}

fn to_ia5_string(text: &str) -> Result<rcgen::string::Ia5String, CertificateError> {
    text.try_into().map_err(|_| CertificateError::Name(text.to_owned()))
}

fn authority_params(name: &str, key: &KeyPair, valid: Range<SystemTime>) -> CertificateParams {
    let part: String =
        rcgen::PublicKeyData::der_bytes(key).iter().rev().take(4).map(|byte| format!("{byte:02x}")).collect();
    let mut parameters = base_params(&format!("{name} {part}"), valid);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
}

fn base_params(name: &str, valid: Range<SystemTime>) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before = valid.start.into();
    parameters.not_after = valid.end.into();
    parameters
}

/// Time by which certificates are backdated, to tolerate clock skew between machines.
pub const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(60 * 60);

/// The parameters of a set of development certificates.
#[derive(Clone, Debug)]
pub struct CertificateSet<'a> {
    /// Host names and addresses of replicas, etcd and datanodes.
    pub hosts: &'a [String],
    /// Ids of the datanodes that get a certificate.
    pub nodes: &'a [u64],
    /// Id of the cluster that the datanodes belong to.
    pub cluster: u64,
    /// The trust domain in the certificates' identity URIs.
    pub domain: &'a str,
    /// Validity period of the certificates, counted from now.
    pub valid_for: Duration,
}

/// A summary of the certificates that were written.
#[derive(Clone, Copy, Debug)]
pub struct WrittenCertificates {
    /// Number of certificates written, excluding the authority's.
    pub count: usize,
    /// Time at which the certificates expire.
    pub until: SystemTime,
}

/// The error of writing a set of certificates.
#[derive(Debug, thiserror::Error)]
pub enum CertificateSetError {
    /// The validity period overflows the system time.
    #[error("the validity period is too long")]
    TooLong,
    /// A file cannot be written or read.
    #[error("{}: {why}", path.display())]
    File {
        /// Path of the file or directory that failed.
        path: PathBuf,
        /// Description of the failure.
        why: String,
    },
    /// A certificate could not be issued.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
}

/// Writes a set of development certificates and their keys to `directory`.
///
/// # Errors
/// [`CertificateSetError`]. Some files may already have been written.
pub fn write(directory: &Path, set: &CertificateSet<'_>) -> Result<WrittenCertificates, CertificateSetError> {
    crate::durable::create_dir_all(directory).map_err(|error| file_error(directory, &error))?;
    let now = SystemTime::now();
    let start = now.checked_sub(CLOCK_SKEW_MARGIN).unwrap_or(now);
    let until = now.checked_add(set.valid_for).ok_or(CertificateSetError::TooLong)?;
    let ca_key = directory.join("ca.key");
    let authority = match std::fs::read_to_string(&ca_key) {
        Ok(key) => Authority::from_key(&key).map_err(|error| file_error(&ca_key, &error))?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let (authority, issued) = Authority::new(start..until)?;
            write_pem_files(directory, "ca", &issued)?;
            authority
        }
        Err(error) => return Err(file_error(&ca_key, &error)),
    };
    let domain = set.domain;
    let mut holders = vec![
        ("replica".to_owned(), true, vec![Identity::uri(domain, "replica")]),
        ("etcd".to_owned(), true, Vec::new()),
        ("admin".to_owned(), false, vec![Identity::uri(domain, "admin")]),
        ("frontend".to_owned(), false, vec![Identity::uri(domain, "frontend")]),
    ];
    for id in set.nodes {
        let uri = Identity::uri_of_node(domain, "datanode", set.cluster, *id);
        holders.push((format!("datanode-{id}"), true, vec![uri]));
    }
    for (name, is_reached, uris) in &holders {
        let hosts = if *is_reached { set.hosts } else { &[] };
        let wanted = CertificateSpec { name, hosts, uris, valid: start..until };
        write_pem_files(directory, name, &authority.issue(&wanted)?)?;
    }
    Ok(WrittenCertificates { count: holders.len(), until })
}

fn write_pem_files(
    directory: &Path,
    name: &str,
    issued: &IssuedCertificate,
) -> Result<(), CertificateSetError> {
    for (ending, text, mode) in [("key", &issued.key, 0o600), ("pem", &issued.certificate, 0o644)] {
        let path = directory.join(format!("{name}.{ending}"));
        // Write a temporary file and rename it, so that a concurrent reader never sees a partial file.
        let beside = directory.join(format!(".{name}.{ending}.new"));
        let written = std::fs::OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(mode)
            .open(&beside)
            .and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
            .and_then(|()| std::fs::rename(&beside, &path));
        written.map_err(|error| file_error(&path, &error))?;
    }
    crate::durable::sync_dir(directory).map_err(|error| file_error(directory, &error))
}

fn file_error(path: &Path, error: &dyn std::fmt::Display) -> CertificateSetError {
    CertificateSetError::File { path: path.to_owned(), why: error.to_string() }
}
