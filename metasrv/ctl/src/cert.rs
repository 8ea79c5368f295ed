//! `metactl cert`. The subcommand `dev` creates a private CA and a set of certificates for testing TLS, which
//! `metasrv_base::certificates` writes. [`kubernetes`] prints Secrets, and the others work on the bundles of
//! [`crate::setup`].

mod kubernetes;

use std::time::UNIX_EPOCH;

use metasrv_base::certificates::{CertificateSet, CertificateSetError, write_apart};
use metasrv_report::text::Timestamp;

use crate::cli::{CertCommand, DevCertArgs};
use crate::exit::{Exit, Failure};
use crate::node::lifecycle::millis;
use crate::output::print_stderr;
use crate::setup;

/// Runs a `cert` subcommand.
pub fn run(command: &CertCommand) -> Result<(), Failure> {
    match command {
        CertCommand::Issue(args) => setup::issue(args),
        CertCommand::Renew(cluster) => setup::renew(&cluster.directory),
        CertCommand::Kubernetes { command } => kubernetes::run(command),
        CertCommand::Dev(dev) => create_dev_certificates(dev),
    }
}

/// Writes the test CA and certificates, and prints a summary on stderr.
fn create_dev_certificates(dev: &DevCertArgs) -> Result<(), Failure> {
    let set = CertificateSet {
        hosts: &dev.hosts,
        nodes: &dev.nodes,
        cluster: dev.cluster,
        domain: &dev.domain,
        valid_for: dev.valid_for,
    };
    let written = write_apart(&dev.directory, dev.datanode_directory.as_deref(), &set);
    let written = written.map_err(|error| match error {
        CertificateSetError::Foreign(_) => Failure::new(Exit::Refused, error.to_string()),
        CertificateSetError::TooLong => Failure::new(Exit::Usage, format!("--valid-for: {error}")),
        other => Failure::new(Exit::Failed, other.to_string()),
    })?;
    print_stderr(&format!(
        "wrote a test CA and {} certificates to {}, valid until {}",
        written.count,
        dev.directory.display(),
        Timestamp(written.until.duration_since(UNIX_EPOCH).map_or(0, millis)).format_local()
    ));
    print_stderr("Use them only for testing: anyone who can read ca.key can issue any certificate.");
    Ok(())
}
