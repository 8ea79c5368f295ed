//! Flags of `metactl init`, `install`, `host` and `cert issue`, which write and install bundles.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::value;
use crate::setup::{Role, Service};

/// The flag that names the directory of `metactl init`.
#[derive(Args)]
pub struct DirectoryArg {
    /// The cluster's directory, with its description, its CA keys and its bundles
    #[arg(long, value_name = "DIR", default_value = "cluster", value_parser = value::path_parser())]
    pub directory: PathBuf,
}

/// The arguments of `metactl init`.
#[derive(Args)]
pub struct InitArgs {
    /// Names or IP addresses of the machines. Each runs an etcd member, a replica and, with --storage, a datanode
    #[arg(long, value_name = "HOST,…", required = true, num_args = 1..)]
    pub hosts: Vec<String>,
    /// The datanodes' bucket: s3://BUCKET/PREFIX. Its keys are taken from AWS_ACCESS_KEY_ID and
    /// AWS_SECRET_ACCESS_KEY [default: no datanodes]
    #[arg(long, value_name = "URL")]
    pub storage: Option<String>,
    /// URL of the S3 server, if it is not AWS [default: AWS_ENDPOINT_URL]
    #[arg(long, value_name = "URL", requires = "storage")]
    pub storage_endpoint: Option<String>,
    /// The bucket's AWS region [default: AWS_REGION, or us-east-1]
    #[arg(long, value_name = "NAME", requires = "storage")]
    pub storage_region: Option<String>,
    /// Use this existing etcd, and run no members on the hosts
    #[arg(long, value_name = "URL,…", num_args = 1..)]
    pub etcd_endpoints: Vec<String>,
    /// CA certificates for verifying the existing etcd (PEM)
    #[arg(long, value_name = "FILE", requires = "etcd_endpoints", value_parser = value::path_parser())]
    pub etcd_tls_ca: Option<PathBuf>,
    /// Client certificate for the existing etcd (PEM)
    #[arg(long, value_name = "FILE", requires = "etcd_endpoints", value_parser = value::path_parser())]
    pub etcd_tls_certificate: Option<PathBuf>,
    /// Private key of that client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "etcd_endpoints", value_parser = value::path_parser())]
    pub etcd_tls_key: Option<PathBuf>,
    /// User name, if the existing etcd requires a password
    #[arg(long, value_name = "USER", requires = "etcd_endpoints")]
    pub etcd_user: Option<String>,
    /// File that contains only the password of --etcd-user
    #[arg(long, value_name = "FILE", requires = "etcd_endpoints", value_parser = value::path_parser())]
    pub etcd_password_file: Option<PathBuf>,
    /// Prefix of every key in etcd [default: /metasrv]
    #[arg(long, value_name = "/PREFIX")]
    pub prefix: Option<String>,
    /// Validity period of the certificates, at most 3650d
    #[arg(long, value_name = "DURATION", default_value = "365d")]
    pub valid_for: String,
    /// The directory to create.
    #[command(flatten)]
    pub cluster: DirectoryArg,
}

/// The arguments of `metactl install`.
#[derive(Args)]
pub struct InstallArgs {
    /// The directory of a host's or a client's bundle
    #[arg(value_name = "BUNDLE", value_parser = value::path_parser())]
    pub source: PathBuf,
    /// The etcd server program to install [default: the installed one, or else `etcd` on the PATH]
    #[arg(long, value_name = "FILE", value_parser = value::path_parser())]
    pub etcd: Option<PathBuf>,
    /// Accept a version of etcd that has known bugs
    #[arg(long)]
    pub allow_old_etcd: bool,
    /// Let a host that was added or replaced form a new etcd cluster, because the old one is lost
    #[arg(long)]
    pub new_etcd: bool,
    /// Accept that the bundle's host is not an address of this machine, as behind NAT
    #[arg(long)]
    pub any_host: bool,
    /// Replace the settings and keys of another cluster or host. The old files get the suffix .old
    #[arg(long)]
    pub replace: bool,
    /// Write the files, but start nothing. Needs no systemd
    #[arg(long)]
    pub no_start: bool,
}

/// The subcommands of `metactl host`.
#[derive(Subcommand)]
pub enum HostCommand {
    /// Write bundles for new hosts, or add services to existing ones
    Add(HostsArgs),
    /// Write the bundle for a machine that takes the place of a lost one
    Replace {
        /// The lost host
        #[arg(value_name = "HOST")]
        host: String,
        /// Name or IP address of the new machine [default: that of the lost host]
        #[arg(long, value_name = "HOST")]
        with: Option<String>,
        /// The cluster's directory.
        #[command(flatten)]
        cluster: DirectoryArg,
    },
    /// Remove hosts, or some of their services, from the bundles
    Remove(HostsArgs),
    /// Write all bundles again, after you have edited cluster.toml
    Update(DirectoryArg),
}

/// The arguments of `metactl host add` and `metactl host remove`.
#[derive(Args)]
pub struct HostsArgs {
    /// Names or IP addresses of the machines
    #[arg(value_name = "HOST", required = true)]
    pub hosts: Vec<String>,
    /// The services [default: `add` adds a datanode, or a replica if the cluster has no storage; `remove` removes
    /// all]
    #[arg(long, value_enum, value_name = "SERVICE,…", value_delimiter = ',')]
    pub services: Vec<Service>,
    /// The cluster's directory.
    #[command(flatten)]
    pub cluster: DirectoryArg,
}

/// The arguments of `metactl cert issue`.
#[derive(Args)]
pub struct IssueArgs {
    /// Name of the bundle. The event log records an operator's changes under this name
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The role of the certificate, which determines its permissions
    #[arg(long, value_enum)]
    pub role: Role,
    /// For a datanode or sidecar: the names or IP addresses at which its clients reach it
    #[arg(long, value_name = "HOST,…", num_args = 1..)]
    pub hosts: Vec<String>,
    /// For a datanode: its id [default: the next unused one]
    #[arg(long, value_name = "N", value_parser = value::parse_node_id)]
    pub node_id: Option<u64>,
    /// For a sidecar: its keyspace
    #[arg(long, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// Validity period of the certificate [default: as for the hosts]
    #[arg(long, value_name = "DURATION")]
    pub valid_for: Option<String>,
    /// The cluster's directory.
    #[command(flatten)]
    pub cluster: DirectoryArg,
}
