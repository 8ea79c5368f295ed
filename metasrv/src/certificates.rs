//! Certificates for trying out: an authority of one's own, and what it signs. `metactl cert dev` writes them; in
//! production they come from whoever signs the others of the house.
//!
//! The authority is its key, of which its name is made: whoever has the key signs on, in the same name, so that a second run adds
//! to the first; and two authorities are told apart.
//!
//! A set of certificates in a directory, to try TLS out with.
//!
//! | file | for | names |
//! | --- | --- | --- |
//! | `ca.pem`, `ca.key` | everybody checks by the first, the second signs | |
//! | `replica.pem`, `.key` | `metasrv serve` | `replica`, and the hosts |
//! | `admin.pem`, `.key` | metactl | `admin` |
//! | `frontend.pem`, `.key` | frontends | `frontend` |
//! | `datanode-N.pem`, `.key` | `datanode run --node-id N` | `datanode/CLUSTER/N`, and the hosts |
//! | `etcd.pem`, `.key` | etcd | the hosts |
//!
//! Where `ca.key` is there already, it signs on, and all others are made anew: that is how a change of certificates is tried.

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

/// The authority's name, and a part of its key follows.
const NAME: &str = "metasrv development authority";

/// Why a certificate is not made.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// A name that is none.
    #[error("{0:?} can stand in no certificate")]
    Name(String),
    /// A key is not one, or nothing can be signed with it.
    #[error("a key or certificate: {0}")]
    Made(#[from] rcgen::Error),
}

/// A certificate and its private key, in PEM.
#[derive(Clone, Debug)]
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// Its key. For its holder alone.
    pub key: String,
}

/// Who signs.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
}

/// What a certificate is to say.
#[derive(Clone, Debug)]
pub struct Wanted<'a> {
    /// Whose it is, for people.
    pub name: &'a str,
    /// Host names and addresses at which its holder is reached.
    pub hosts: &'a [String],
    /// Whom it names: see docs/tls.md.
    pub uris: &'a [String],
    /// From when until when.
    pub valid: Range<SystemTime>,
}

impl Authority {
    /// A new one, valid for this time; with its certificate and key.
    ///
    /// # Errors
    /// There are no random numbers to make a key of.
    pub fn new(valid: Range<SystemTime>) -> Result<(Authority, Issued), CertificateError> {
        let key = KeyPair::generate()?;
        let parameters = authority(&key, valid);
        let made = parameters.self_signed(&key)?;
        let issued = Issued { certificate: made.pem(), key: key.serialize_pem() };
        Ok((Authority { issuer: Issuer::new(parameters, key) }, issued))
    }

    /// The one that this key is of.
    ///
    /// # Errors
    /// It is no key.
    pub fn of_key(key: &str) -> Result<Authority, CertificateError> {
        let now = SystemTime::now();
        let key = KeyPair::from_pem(key)?;
        // Of an authority that signs, its name and its key matter, and nothing else.
        Ok(Authority { issuer: Issuer::new(authority(&key, now..now), key) })
    }

    /// Signs a certificate, for a key that is made with it.
    ///
    /// # Errors
    /// A name that can stand in no certificate.
    pub fn issue(&self, wanted: &Wanted<'_>) -> Result<Issued, CertificateError> {
        let mut parameters = parameters(wanted.name, wanted.valid.clone());
        for host in wanted.hosts {
            parameters.subject_alt_names.push(match host.parse::<IpAddr>() {
                Ok(ip) => SanType::IpAddress(ip),
                Err(_) => SanType::DnsName(text(host)?),
            });
        }
        for uri in wanted.uris {
            parameters.subject_alt_names.push(SanType::URI(text(uri)?));
        }
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Replicas connect to one another, so that each is server and client.
        parameters.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        parameters.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let made = parameters.signed_by(&key, &self.issuer)?;
        Ok(Issued { certificate: made.pem(), key: key.serialize_pem() })
    }
}

fn text(text: &str) -> Result<rcgen::string::Ia5String, CertificateError> {
    text.try_into().map_err(|_| CertificateError::Name(text.to_owned()))
}

fn authority(key: &KeyPair, valid: Range<SystemTime>) -> CertificateParams {
    let part: String =
        rcgen::PublicKeyData::der_bytes(key).iter().rev().take(4).map(|byte| format!("{byte:02x}")).collect();
    let mut parameters = parameters(&format!("{NAME} {part}"), valid);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
}

fn parameters(name: &str, valid: Range<SystemTime>) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before = valid.start.into();
    parameters.not_after = valid.end.into();
    parameters
}

/// Machines' clocks differ.
const EARLIER: Duration = Duration::from_secs(60 * 60);

/// What the set is for.
#[derive(Clone, Debug)]
pub struct Set<'a> {
    /// Host names and addresses of replicas, etcd and datanodes.
    pub hosts: &'a [String],
    /// Ids of datanodes.
    pub nodes: &'a [u64],
    /// The namespace of their ids.
    pub cluster: u64,
    /// The domain in the names of certificates.
    pub domain: &'a str,
    /// How long they are valid, from now.
    pub valid_for: Duration,
}

/// What was written.
#[derive(Clone, Copy, Debug)]
pub struct Written {
    /// So many certificates, the authority's not counted.
    pub count: usize,
    /// Until when they are valid.
    pub until: SystemTime,
}

/// Why there is no set.
#[derive(Debug, thiserror::Error)]
pub enum SetError {
    /// There is no such time.
    #[error("that is longer than there is time")]
    TooLong,
    /// A file cannot be written or read.
    #[error("{}: {why}", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// Why not.
        why: String,
    },
    /// A certificate is not made.
    #[error(transparent)]
    Made(#[from] CertificateError),
}

/// Makes it.
///
/// # Errors
/// [`SetError`]; some of its files may be there then.
pub fn write(directory: &Path, set: &Set<'_>) -> Result<Written, SetError> {
    crate::durable::create_dir_all(directory).map_err(|error| failed(directory, &error))?;
    let now = SystemTime::now();
    let start = now.checked_sub(EARLIER).unwrap_or(now);
    let until = now.checked_add(set.valid_for).ok_or(SetError::TooLong)?;
    let ca_key = directory.join("ca.key");
    let authority = match std::fs::read_to_string(&ca_key) {
        Ok(key) => Authority::of_key(&key).map_err(|error| failed(&ca_key, &error))?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let (authority, issued) = Authority::new(start..until)?;
            put(directory, "ca", &issued)?;
            authority
        }
        Err(error) => return Err(failed(&ca_key, &error)),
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
        let wanted = Wanted { name, hosts, uris, valid: start..until };
        put(directory, name, &authority.issue(&wanted)?)?;
    }
    Ok(Written { count: holders.len(), until })
}

fn put(directory: &Path, name: &str, issued: &Issued) -> Result<(), SetError> {
    for (ending, text, mode) in [("key", &issued.key, 0o600), ("pem", &issued.certificate, 0o644)] {
        let path = directory.join(format!("{name}.{ending}"));
        // Written beside and renamed: whoever reads it meanwhile reads all of the former one.
        let beside = directory.join(format!(".{name}.{ending}.new"));
        let written = std::fs::OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(mode)
            .open(&beside)
            .and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
            .and_then(|()| std::fs::rename(&beside, &path));
        written.map_err(|error| failed(&path, &error))?;
    }
    crate::durable::sync_dir(directory).map_err(|error| failed(directory, &error))
}

fn failed(path: &Path, error: &dyn std::fmt::Display) -> SetError {
    SetError::File { path: path.to_owned(), why: error.to_string() }
}
