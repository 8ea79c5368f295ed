//! Generates certificate authorities and certificates, for `metactl init` and `metactl cert`.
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
//! If the directory already has a development authority, that is reused and all other certificates are reissued.
//! This allows testing certificate rotation. A file that the authority did not issue is never replaced.

use std::io::{ErrorKind, Write as _};
use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use metasrv_tls::{Identity, pem};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData as _, SanType,
};
use tempfile::NamedTempFile;

use crate::durable;

/// Prefixes of an authority's common name, which is followed by a few bytes of its public key.
const DEVELOPMENT_NAME: &str = "metasrv development authority";
const CLUSTER_NAME: &str = "metasrv cluster authority";

/// A thousand years. A certificate cannot name a date after the year 9999.
const MAX_DEVELOPMENT_VALIDITY: Duration = Duration::from_secs(1_000 * 365 * 24 * 60 * 60);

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
    /// The common name, which every certificate from this authority contains.
    name: String,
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
        let name = authority_name(DEVELOPMENT_NAME, &key);
        let parameters = authority_params(&name, valid);
        let made = parameters.self_signed(&key)?;
        let issued = IssuedCertificate { certificate: made.pem(), key: key.serialize_pem() };
        Ok((Authority { issuer: Issuer::new(parameters, key), name }, issued))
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
        let made = authority_params(&authority_name(CLUSTER_NAME, &key), valid).self_signed(&key)?;
        Ok(IssuedCertificate { certificate: made.pem(), key: key.serialize_pem() })
    }

    /// Restores a cluster's authority from its private key in PEM format.
    ///
    /// # Errors
    /// The key does not parse.
    pub fn of_cluster(key: &str) -> Result<Authority, CertificateError> {
        Authority::named(CLUSTER_NAME, key)
    }

    fn named(prefix: &str, key: &str) -> Result<Authority, CertificateError> {
        let now = SystemTime::now();
        let key = KeyPair::from_pem(key)?;
        let name = authority_name(prefix, &key);
        // Signing uses only the authority's name and key, so the validity period is irrelevant.
        Ok(Authority { issuer: Issuer::new(authority_params(&name, now..now), key), name })
    }

    /// Returns whether a certificate in DER format contains this authority's name and public key.
    pub fn is_subject_of(&self, certificate: &[u8]) -> bool {
        contains(certificate, self.name.as_bytes()) && contains(certificate, self.issuer.key().der_bytes())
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

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn authority_name(prefix: &str, key: &KeyPair) -> String {
    let part = const_hex::encode(Vec::from_iter(key.der_bytes().iter().rev().take(4).copied()));
    format!("{prefix} {part}")
}

fn authority_params(name: &str, valid: Range<SystemTime>) -> CertificateParams {
    let mut parameters = base_params(name, valid);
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
    /// The validity period exceeds a thousand years.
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
    /// A file would be replaced that is not known to come from the directory's development authority.
    #[error(
        "{} does not belong to a complete test CA, so nothing was changed. Move it away, or choose an empty directory",
        .0.display()
    )]
    Foreign(PathBuf),
    /// A certificate could not be issued.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
}

/// Writes a set of development certificates and their keys to `directory`.
///
/// # Errors
/// As for [`write_apart`].
pub fn write(directory: &Path, set: &CertificateSet<'_>) -> Result<WrittenCertificates, CertificateSetError> {
    write_apart(directory, None, set)
}

/// Like [`write()`], but writes the datanodes' files and a copy of `ca.pem` to `for_datanodes`, if that is set.
///
/// # Errors
/// [`CertificateSetError`]. Only after [`CertificateSetError::File`] may some files have been written.
pub fn write_apart(
    directory: &Path,
    for_datanodes: Option<&Path>,
    set: &CertificateSet<'_>,
) -> Result<WrittenCertificates, CertificateSetError> {
    let now = SystemTime::now();
    let start = now.checked_sub(CLOCK_SKEW_MARGIN).unwrap_or(now);
    let until = now.checked_add(set.valid_for).filter(|_| set.valid_for <= MAX_DEVELOPMENT_VALIDITY);
    let until = until.ok_or(CertificateSetError::TooLong)?;
    let ca = Pair::new(directory, "ca");
    let (authority, new_ca) = match ca.read_authority()? {
        Some(authority) => (authority, None),
        None => Authority::new(start..until).map(|(authority, issued)| (authority, Some(issued)))?,
    };
    let domain = set.domain;
    let mut holders = vec![
        (directory, "replica".to_owned(), true, vec![Identity::uri(domain, "replica")]),
        (directory, "etcd".to_owned(), true, Vec::new()),
        (directory, "admin".to_owned(), false, vec![Identity::uri(domain, "admin")]),
        (directory, "frontend".to_owned(), false, vec![Identity::uri(domain, "frontend")]),
    ];
    for id in set.nodes {
        let uri = Identity::uri_of_node(domain, "datanode", set.cluster, *id);
        holders.push((for_datanodes.unwrap_or(directory), format!("datanode-{id}"), true, vec![uri]));
    }
    let mut pairs = Vec::from_iter(new_ca.map(|issued| (ca.clone(), issued)));
    for (directory, name, is_reached, uris) in &holders {
        let pair = Pair::new(directory, name);
        pair.require_issued_by(&authority)?;
        let hosts = if *is_reached { set.hosts } else { &[] };
        pairs.push((pair, authority.issue(&CertificateSpec { name, hosts, uris, valid: start..until })?));
    }
    let copy = for_datanodes.map(|directory| directory.join("ca.pem"));
    if let Some(copy) = &copy {
        read_own(copy, |path| has_certificate_of(path, &authority).then_some(()))?;
    }

    let directories = || for_datanodes.into_iter().chain([directory]);
    directories().try_for_each(|it| durable::create_dir_all(it).map_err(|error| file_error(it, &error)))?;
    pairs.iter().try_for_each(|(pair, issued)| pair.write(issued))?;
    if let Some(copy) = &copy {
        let trusted = std::fs::read(&ca.certificate).map_err(|error| file_error(&ca.certificate, &error))?;
        replace_file(copy, &trusted)?;
    }
    directories().try_for_each(|it| durable::sync_dir(it).map_err(|error| file_error(it, &error)))?;
    Ok(WrittenCertificates { count: holders.len(), until })
}

/// The paths of a certificate and its key.
#[derive(Clone)]
struct Pair {
    certificate: PathBuf,
    key: PathBuf,
}

impl Pair {
    fn new(directory: &Path, name: &str) -> Pair {
        let [certificate, key] = ["pem", "key"].map(|ending| directory.join(format!("{name}.{ending}")));
        Pair { certificate, key }
    }

    /// Returns the development authority in these files, or `None` if neither exists.
    fn read_authority(&self) -> Result<Option<Authority>, CertificateSetError> {
        let key = read_own(&self.key, |path| Authority::from_key(&std::fs::read_to_string(path).ok()?).ok())?;
        let is_own = |path: &Path| key.as_ref().is_some_and(|it| has_certificate_of(path, it)).then_some(());
        match (read_own(&self.certificate, is_own)?, key) {
            (None, Some(_)) => Err(CertificateSetError::Foreign(self.key.clone())),
            (_, authority) => Ok(authority),
        }
    }

    /// Fails unless each file is missing, or is a certificate from `authority`, or the key of that certificate.
    fn require_issued_by(&self, authority: &Authority) -> Result<(), CertificateSetError> {
        let certificate = read_own(&self.certificate, |path| {
            let [only] = <[_; 1]>::try_from(pem::certificates(path).ok()?).ok()?;
            contains(&only, authority.name.as_bytes()).then_some(only)
        })?;
        let is_own = |path: &Path| {
            let key = KeyPair::from_pem(&std::fs::read_to_string(path).ok()?).ok()?;
            contains(certificate.as_ref()?, key.der_bytes()).then_some(())
        };
        read_own(&self.key, is_own).map(drop)
    }

    /// Replaces both files. A key never exists without its certificate, so a later run recognizes what a crash leaves.
    fn write(&self, issued: &IssuedCertificate) -> Result<(), CertificateSetError> {
        match std::fs::remove_file(&self.key) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(file_error(&self.key, &error)),
            _ => {}
        }
        replace_file(&self.certificate, issued.certificate.as_bytes())?;
        replace_file(&self.key, issued.key.as_bytes())
    }
}

fn has_certificate_of(path: &Path, authority: &Authority) -> bool {
    pem::certificates(path).is_ok_and(|all| all.iter().any(|it| authority.is_subject_of(it)))
}

/// Returns what `recognize` reads from a regular file, or `None` if nothing has that path. All else is foreign.
fn read_own<T>(
    path: &Path,
    recognize: impl FnOnce(&Path) -> Option<T>,
) -> Result<Option<T>, CertificateSetError> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error(path, &error)),
        Ok(metadata) => match metadata.is_file().then(|| recognize(path)).flatten() {
            None => Err(CertificateSetError::Foreign(path.to_owned())),
            own => Ok(own),
        },
    }
}

/// Writes a file for its owner only. A concurrent reader never sees a partial file.
fn replace_file(path: &Path, content: &[u8]) -> Result<(), CertificateSetError> {
    let written = NamedTempFile::new_in(path.parent().unwrap_or(path)).and_then(|mut file| {
        file.write_all(content)?;
        file.as_file().sync_all()?;
        file.persist(path).map(drop).map_err(Into::into)
    });
    written.map_err(|error| file_error(path, &error))
}

fn file_error(path: &Path, error: &dyn std::fmt::Display) -> CertificateSetError {
    CertificateSetError::File { path: path.to_owned(), why: error.to_string() }
}

#[cfg(test)]
mod tests;
