//! Subcommands and flags of `metactl cert`, which issues and renews certificates.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::setup::{DirectoryArg, IssueArgs};
use crate::setup::Role;

/// The subcommands of `metactl cert`.
#[derive(Subcommand)]
pub enum CertCommand {
    /// Write a bundle for a person, a client or a service
    Issue(IssueArgs),
    /// Write new certificates into all bundles
    ///
    /// The keys stay the same. Install the bundles afterwards, which restarts no process.
    Renew(DirectoryArg),
    /// Print the TLS Secrets of an installation on Kubernetes
    Kubernetes {
        /// The `cert kubernetes` subcommand to run.
        #[command(subcommand)]
        command: KubernetesCommand,
    },
    /// Create a private CA and a set of certificates, for testing only
    Dev(DevCertArgs),
}

/// The subcommands of `metactl cert kubernetes`.
#[derive(Subcommand)]
pub enum KubernetesCommand {
    /// Create the CAs of a new installation, and print its Secrets
    ///
    /// The CAs' keys stay in the directory. Pipe the output to `kubectl create --save-config -f -`.
    Init {
        /// The namespace of the installation
        #[arg(long, value_name = "NAME", default_value = "metasrv")]
        namespace: String,
        /// The highest id of the key-value store's datanodes that gets a certificate
        #[arg(long, value_name = "N", default_value_t = 32)]
        datanodes: u64,
        /// Validity period of the certificates, at most 3650d
        #[arg(long, value_name = "DURATION", default_value = "365d")]
        valid_for: String,
        /// The directory to create.
        #[command(flatten)]
        ca: CaDirectoryArg,
    },
    /// Print the Secret NAME-tls for a person, a client or a service
    Issue(SecretArgs),
    /// Print all Secrets again, with new certificates and keys
    ///
    /// Pipe the output to `kubectl apply -f -`, and then restart the key-value store's datanodes.
    Renew {
        /// The highest id of the key-value store's datanodes that gets a certificate [default: as before]
        #[arg(long, value_name = "N")]
        datanodes: Option<u64>,
        /// The installation's directory.
        #[command(flatten)]
        ca: CaDirectoryArg,
    },
}

/// The flag that names the directory of `metactl cert kubernetes`.
#[derive(Args)]
pub struct CaDirectoryArg {
    /// The directory with the CAs' keys and the list of Secrets
    #[arg(long, value_name = "DIR", default_value = "metasrv-ca", value_parser = super::value::path_parser())]
    pub directory: PathBuf,
}

/// The arguments of `metactl cert kubernetes issue`.
#[derive(Args)]
pub struct SecretArgs {
    /// Name of the holder. The event log records an operator's changes under this name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The role of the certificate, which determines its permissions
    #[arg(long, value_enum)]
    pub role: Role,
    /// The namespace of the Secret [default: that of the installation]
    #[arg(long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// For datanodes: their ids. The Secret holds ID.crt and ID.key for each
    #[arg(long, value_name = "ID,…", value_delimiter = ',', value_parser = super::value::parse_node_id)]
    pub nodes: Vec<u64>,
    /// For datanodes or sidecars: the names or IP addresses at which their clients reach them
    #[arg(long, value_name = "HOST,…", num_args = 1..)]
    pub hosts: Vec<String>,
    /// For sidecars: their keyspace
    #[arg(long, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// The installation's directory.
    #[command(flatten)]
    pub ca: CaDirectoryArg,
}

/// The arguments of `metactl cert dev`.
#[derive(Args)]
pub struct DevCertArgs {
    /// The output directory. If it already holds a test CA, the command reuses that CA and recreates the files
    /// that the CA has issued
    #[arg(long, value_name = "DIR", value_parser = super::value::path_parser())]
    pub directory: PathBuf,
    /// A separate directory for the datanodes' files and a copy of ca.pem, so that datanodes cannot read ca.key
    #[arg(long, value_name = "DIR", value_parser = super::value::path_parser())]
    pub datanode_directory: Option<PathBuf>,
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
