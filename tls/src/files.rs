//! Locates and loads the PEM files that hold certificates and private keys.

use std::fmt::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::{pem, validity};

/// An error in loading certificates or keys.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read, or has invalid contents.
    #[error("{}: {why}", path.display())]
    File {
        /// Path of the unusable file.
        path: PathBuf,
        /// Description of the problem with the file.
        why: String,
    },
    /// The certificates and the key do not form a valid TLS configuration, for example because the key does
    /// not match.
    #[error("{0}")]
    Unfit(String),
}

/// Paths of the PEM files that configure one side of a TLS connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    /// File with the certificate authorities that are trusted to sign the peer's certificate.
    pub ca: PathBuf,
    /// This side's certificate and key. `None` means that this side presents no certificate.
    pub own: Option<OwnCertificate>,
}

/// Paths of the certificate that a process presents to its peers, and of its private key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnCertificate {
    /// File with the certificate, followed by any intermediate certificates in order towards the root.
    pub certificate: PathBuf,
    /// File with the certificate's private key.
    pub key: PathBuf,
}

impl TlsFiles {
    /// Combines three optional path settings. Returns `Ok(None)` if none is set, which means that TLS is off.
    ///
    /// # Errors
    /// Returns the index of a setting that is required but missing: 0 for `ca`, 1 for `certificate`, 2 for
    /// `key`.
    pub fn from_paths(
        ca: Option<PathBuf>,
        certificate: Option<PathBuf>,
        key: Option<PathBuf>,
    ) -> Result<Option<TlsFiles>, usize> {
        match (ca, certificate, key) {
            (None, None, None) => Ok(None),
            (None, ..) => Err(0),
            (Some(_), None, Some(_)) => Err(1),
            (Some(_), Some(_), None) => Err(2),
            (Some(ca), None, None) => Ok(Some(TlsFiles { ca, own: None })),
            (Some(ca), Some(certificate), Some(key)) => {
                Ok(Some(TlsFiles { ca, own: Some(OwnCertificate { certificate, key }) }))
            }
        }
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        let own = self.own.iter().flat_map(|own| [own.certificate.as_path(), own.key.as_path()]);
        std::iter::once(self.ca.as_path()).chain(own)
    }

    /// Returns each file's modification time, size and inode, to detect changes. The inode catches a symlink
    /// that now points to another file, which is how Kubernetes updates a mounted secret.
    pub(crate) fn stamps(&self) -> FileStamps {
        let stamp = |path: &Path| {
            let found = std::fs::metadata(path).ok()?;
            Some((found.modified().ok()?, found.len(), found.ino()))
        };
        self.paths().map(stamp).collect()
    }

    /// Reads and parses the CA file, the certificate chain and the private key.
    pub(crate) fn load(&self) -> Result<TlsMaterial, TlsError> {
        let mut roots = RootCertStore::empty();
        for authority in pem::certificates(&self.ca)? {
            let wrong = |error: tokio_rustls::rustls::Error| TlsError::File {
                path: self.ca.clone(),
                why: error.to_string(),
            };
            roots.add(authority).map_err(wrong)?;
        }
        let Some(own) = &self.own else { return Ok(TlsMaterial { roots, own: None, expires_at: None }) };
        let chain = pem::certificates(&own.certificate)?;
        let ends = chain.first().and_then(|first| validity::expiry_time(first));
        let key = pem::key(&own.key)?;
        Ok(TlsMaterial { roots, own: Some((chain, key)), expires_at: ends })
    }
}

pub(crate) type FileStamps = Vec<Option<(SystemTime, u64, u64)>>;

/// The parsed contents of [`TlsFiles`].
pub(crate) struct TlsMaterial {
    pub(crate) roots: RootCertStore,
    pub(crate) own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    /// Expiry time of this side's certificate.
    pub(crate) expires_at: Option<SystemTime>,
}

/// Formats an error and its chain of causes as one line, without repeating any cause.
pub(crate) fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        if !text.contains(&cause.to_string()) {
            // Writing to a `String` cannot fail.
            let _ = write!(text, ": {cause}");
        }
        next = cause.source();
    }
    text
}
