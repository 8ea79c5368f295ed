//! Certificates for `--tls`, issued to all playground processes by a throwaway certificate authority.

use std::path::{Path, PathBuf};
use std::time::Duration;

use metasrv_base::certificates::{CertificateSet, write};
use metasrv_tls::{ClientTls, OwnCertificate, TlsFiles};

/// Validity period of the certificates. No playground is expected to run longer.
const VALIDITY_PERIOD: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// A directory that holds the certificates and keys of a playground.
#[derive(Clone, Debug)]
pub struct Certificates {
    directory: PathBuf,
}

impl Certificates {
    /// Generates certificates in a subdirectory of `data`, including one for each datanode id up to
    /// `datanodes`.
    ///
    /// # Errors
    /// Fails if the certificates cannot be generated or written.
    pub fn generate(data: &Path, datanodes: u16) -> Result<Certificates, String> {
        let directory = data.join("certificates");
        let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let nodes: Vec<u64> = (1..=u64::from(datanodes)).collect();
        let set = CertificateSet {
            hosts: &hosts,
            nodes: &nodes,
            cluster: 0,
            domain: "playground",
            valid_for: VALIDITY_PERIOD,
        };
        write(&directory, &set)
            .map_err(|error| format!("cannot create certificates in {}: {error}", directory.display()))?;
        Ok(Certificates { directory })
    }

    /// Refers to existing certificates in `directory`.
    pub fn from_directory(directory: &Path) -> Certificates {
        Certificates { directory: directory.to_owned() }
    }

    /// Returns the directory that holds the certificates.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the flags `--tls-ca`, `--tls-certificate` and `--tls-key` for the certificate called `name`.
    /// `between` is inserted after the dashes, as in `--etcd-tls-ca`.
    pub fn flags(&self, between: &str, name: &str) -> Vec<String> {
        let path = |file: String| self.directory.join(file).display().to_string();
        vec![
            format!("--{between}tls-ca"),
            path("ca.pem".to_owned()),
            format!("--{between}tls-certificate"),
            path(format!("{name}.pem")),
            format!("--{between}tls-key"),
            path(format!("{name}.key")),
        ]
    }

    /// Returns the flags that make etcd serve TLS and require client certificates.
    pub fn etcd_flags(&self) -> Vec<String> {
        let path = |file: &str| self.directory.join(file).display().to_string();
        vec![
            format!("--trusted-ca-file={}", path("ca.pem")),
            format!("--cert-file={}", path("etcd.pem")),
            format!("--key-file={}", path("etcd.key")),
            "--client-cert-auth".to_owned(),
        ]
    }

    /// Returns a client TLS configuration with the certificate called `name`.
    ///
    /// # Errors
    /// Fails if the certificate files cannot be read.
    pub fn client(&self, name: &str) -> Result<ClientTls, String> {
        let path = |file: &str| self.directory.join(file);
        let own =
            OwnCertificate { certificate: path(&format!("{name}.pem")), key: path(&format!("{name}.key")) };
        ClientTls::new(TlsFiles { ca: path("ca.pem"), own: Some(own) }).map_err(|error| error.to_string())
    }
}
