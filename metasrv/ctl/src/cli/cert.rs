//! Subcommands and flags of `metactl cert`, which issues and renews certificates.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::setup::{DirectoryArg, IssueArgs};

/// The subcommands of `metactl cert`.
#[derive(Subcommand)]
pub enum CertCommand {
    /// Write a bundle for a person, a client or a service
    Issue(IssueArgs),
    /// Write new certificates into all bundles
    ///
    /// The keys stay the same. Install the bundles afterwards, which restarts no process.
    Renew(DirectoryArg),
    /// Create a private CA and a set of certificates, for testing only
    Dev(DevCertArgs),
}

/// The arguments of `metactl cert dev`.
#[derive(Args)]
pub struct DevCertArgs {
    /// The output directory. If it already holds a CA, the command reuses that CA and recreates all other
    /// files
    #[arg(long, value_name = "DIR", value_parser = super::value::path_parser())]
    pub directory: PathBuf,
    /// Host names and addresses of replicas, etcd and datanodes
    #[arg(long, value_name = "HOST,…", value_delimiter = ',', default_value = "localhost,127.0.0.1")]
    pub hosts: Vec<String>,
    /// Ids of the datanodes that get a certificate
    #[arg(long, value_name = "ID,…", value_delimiter = ',', default_value = "1,2,3")]
    #[arg(value_parser = super::value::parse_node_id)]
    pub nodes: Vec<u64>,
    /// Id of the cluster (namespace) of the datanodes
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub cluster: u64,
    /// The domain in the names of certificates: spiffe://DOMAIN/metasrv/…
    #[arg(long, value_name = "DOMAIN", default_value = "metasrv.example")]
    pub domain: String,
    /// Validity period of the certificates, from now
    #[arg(long, value_name = "DURATION", default_value = "90d", value_parser = metasrv_settings::value::duration)]
    pub valid_for: Duration,
}
