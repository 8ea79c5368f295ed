//! The flags that every command accepts.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use metasrv_client::InstallationPin;
use metasrv_report::table::Format;
use metasrv_settings::clean;

use super::value;
use crate::exit::{Exit, Failure};

/// Flags that every command accepts, before or after the command's name.
#[derive(Args)]
#[command(next_help_heading = "Flags of every command")]
pub struct GlobalArgs {
    /// Replicas of metasrv, each HOST:PORT. A subset is enough: the leader is found automatically
    #[arg(long, global = true, env = "METACTL_METASRV", value_name = "ADDR,…", value_delimiter = ',')]
    #[arg(default_value = "127.0.0.1:3002")]
    pub metasrv: Vec<String>,
    /// Use only replicas of this installation: its id, or the first 8 digits. For `init`, the existing installation that the
    /// bundles are for [default: the bundle's]
    #[arg(long, global = true, env = "METACTL_INSTALLATION", value_name = "ID")]
    pub installation: Option<String>,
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

impl GlobalArgs {
    /// Returns the expected installation. An empty variable counts as unset.
    pub fn pin(&self) -> Result<Option<InstallationPin>, Failure> {
        let text = self.installation.as_deref().map(clean).filter(|text| !text.is_empty());
        let pin = text.map(str::parse).transpose();
        pin.map_err(|why| {
            Failure::new(Exit::Usage, format!("--installation (or METACTL_INSTALLATION): {why}"))
        })
    }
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
