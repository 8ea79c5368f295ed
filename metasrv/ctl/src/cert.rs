//! `metactl cert dev`: creates a private CA and a set of certificates for testing TLS.
//!
//! `metasrv_base::certificates` writes the files.

use metasrv_base::certificates::{CertificateSet, CertificateSetError, write};

use crate::cli::DevCertArgs;
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;

/// Writes the test CA and certificates, and prints a summary on stderr.
pub fn create_dev_certificates(dev: &DevCertArgs) -> Result<(), Failure> {
    let set = CertificateSet {
        hosts: &dev.hosts,
        nodes: &dev.nodes,
        cluster: dev.cluster,
        domain: &dev.domain,
        valid_for: dev.valid_for,
    };
    let written = write(&dev.directory, &set).map_err(|error| match error {
        CertificateSetError::TooLong => Failure::new(Exit::Usage, format!("--valid-for: {error}")),
        other => Failure::new(Exit::Failed, other.to_string()),
    })?;
    print_stderr(&format!(
        "{} certificates of an authority of their own are in {}, valid until {}",
        written.count,
        dev.directory.display(),
        humantime::format_rfc3339_seconds(written.until)
    ));
    print_stderr("to try out with, and for nothing else: whoever reads ca.key can sign for anybody");
    Ok(())
}
