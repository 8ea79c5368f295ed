//! The flags that every command accepts.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use metasrv_report::table::Format;

use super::value;

/// Flags that every command accepts, before or after the command's name.
#[derive(Args)]
#[command(next_help_heading = "Flags of every command")]
pub struct GlobalArgs {
    /// Replicas of metasrv, each HOST:PORT. A subset is enough: the leader is found automatically
    #[arg(long, global = true, env = "METACTL_METASRV", value_name = "ADDR,…", value_delimiter = ',')]
    #[arg(default_value = "127.0.0.1:3002")]
    pub metasrv: Vec<String>,
    /// The TLS settings for connections to metasrv.
    #[command(flatten)]
    pub tls: TlsFlags,
    /// Take the addresses and certificates from this bundle, and not from variables [default: the bundle that
    /// `metactl install` has installed]
    #[arg(long, global = true, value_name = "DIR", value_parser = value::path_parser())]
    pub bundle: Option<PathBuf>,
    /// Format of the data on stdout
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
    pub output: Format,
    /// Time limit for the whole command, including waits [default: 15s; 2m for `install`; 24h for
    /// `node drain --wait` and `rebalance --wait`]
    #[arg(long, global = true, value_name = "DURATION", value_parser = value::parse_timeout)]
    pub timeout: Option<Duration>,
}

/// The TLS settings for connections to metasrv. Without them, connections are unencrypted.
#[derive(Args, Clone, Default)]
#[command(next_help_heading = "Flags of every command")]
pub struct TlsFlags {
    /// CA certificates for verifying metasrv (PEM). Enables TLS
    #[arg(long, global = true, env = "METACTL_TLS_CA", value_name = "FILE", value_parser = value::path_parser())]
    pub tls_ca: Option<PathBuf>,
    /// The operator's client certificate (PEM)
    #[arg(long, global = true, env = "METACTL_TLS_CERTIFICATE", value_name = "FILE", value_parser = value::path_parser())]
    pub tls_certificate: Option<PathBuf>,
    /// Private key of the client certificate (PEM)
    #[arg(long, global = true, env = "METACTL_TLS_KEY", value_name = "FILE", value_parser = value::path_parser())]
    pub tls_key: Option<PathBuf>,
}
