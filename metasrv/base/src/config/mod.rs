//! A replica's configuration. [`load`] merges flags, environment variables, the settings file and defaults,
//! and validates them into a [`Config`].

mod check;
mod console;
mod file;
mod login;
pub mod setting;
pub mod source;
mod tls;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use metasrv_core::timing::Timing;
pub use metasrv_settings::Problem;
use metasrv_tls::{Clients, TlsFiles};

use check::CheckedConfig;
use setting::Flags;
use source::{ResolvedSettings, Settings};

pub use check::{local_address, log_filter_error};
pub use console::{ConsoleConfig, ConsoleMode};
pub use login::EtcdLogin;

/// The validated configuration of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// The replica's name, as shown to operators.
    pub name: String,
    /// Listen address of the gRPC port.
    pub grpc_addr: SocketAddr,
    /// Listen address of the HTTP port.
    pub http_addr: SocketAddr,
    /// The `host:port` at which nodes and other replicas reach this replica's gRPC service.
    pub advertise_addr: String,
    /// The store that holds metasrv's state.
    pub store: StoreConfig,
    /// Prefix of every key in the store. Installations can share an etcd cluster by using different prefixes.
    pub prefix: String,
    /// The installation that the store must hold, or that this replica creates. `None` admits any.
    pub installation: Option<metasrv_core::identity::InstallationPin>,
    /// Lease durations and the heartbeat interval.
    pub timing: Timing,
    /// Interval between evaluations of region load. This is not a user setting: only tests shorten it.
    pub sharding_round: Duration,
    /// Time after a datanode's start before it takes part in balancing. `None` means two rounds.
    pub balance_delay: Option<Duration>,
    /// Time after which the followers on an absent datanode are replaced. `None` means five minutes.
    pub follower_replace_after: Option<Duration>,
    /// Whether leases are also renewed by UDP.
    pub renewal_lane: bool,
    /// Whether the leader compacts etcd.
    pub etcd_compaction: bool,
    /// Whether the leader may lengthen region leases under load.
    pub adaptive_lease: bool,
    /// Id of the storage that all datanodes share which report none. `None` if each has its own.
    pub unnamed_storage: Option<String>,
    /// Settings of the web console.
    pub console: ConsoleConfig,
    /// TLS settings for the replica's ports and its connections to other replicas. `None` means plaintext.
    pub tls: Option<TlsConfig>,
    /// TLS files for connections to etcd. `None` means plaintext.
    pub etcd_tls: Option<TlsFiles>,
    /// Credentials for etcd, or `None` if etcd requires no login.
    pub etcd_login: Option<EtcdLogin>,
    /// The log filter and format.
    pub log: LogConfig,
    /// Address of the OTLP collector for spans. `None` disables the export.
    pub otlp_endpoint: Option<String>,
}

/// The TLS settings of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsConfig {
    /// The replica's certificate and key, and the trusted authorities.
    pub files: TlsFiles,
    /// Whether clients must present a certificate.
    pub clients: Clients,
    /// Whether the HTTP port uses TLS too.
    pub http: bool,
}

/// The store that holds metasrv's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreConfig {
    /// An etcd cluster, through which the replicas elect a leader.
    Etcd {
        /// URL of each etcd member, as `http://host:port` or `https://host:port`.
        endpoints: Vec<String>,
    },
    /// A local file. There is a single replica, which always leads.
    Embedded {
        /// Directory of the store's file. Created if it does not exist.
        dir: PathBuf,
    },
}

/// The logging settings of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogConfig {
    /// The log filter: one level, or levels by module. Examples: `info`, `warn,metasrv=debug`.
    pub level: String,
    /// The format of log lines.
    pub format: LogFormat,
}

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// All errors in a configuration. The list is never empty.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}", .0.iter().map(Problem::to_string).collect::<Vec<_>>().join("\n"))]
pub struct ConfigErrors(pub Vec<Problem>);

/// The result of loading a configuration: the raw settings, the validated configuration, and any warnings.
pub struct LoadedConfig {
    /// The value and source of every setting, including derived values.
    pub settings: Settings,
    /// The validated configuration, or all of its errors.
    pub config: Result<Config, ConfigErrors>,
    /// Settings that may work, but are probably mistakes.
    pub warnings: Vec<Problem>,
    /// Certificate problems that will make peers reject this replica. The replica still starts, because a
    /// certificate can be renewed while it runs.
    pub certificate_problems: Vec<Problem>,
}

/// The use of a configuration, which decides how strictly it is validated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigPurpose {
    /// Running a replica.
    Serve,
    /// Writing to the store. This opens no port, so any listen address is accepted.
    Write,
    /// Reading the store. Unlike `Write`, this also accepts a prefix under which a replica may no longer run.
    Read,
}

/// Reads flags, environment, file and defaults, in this order of precedence, and checks the result.
pub fn load(flags: &Flags, environment: impl IntoIterator<Item = (OsString, OsString)>) -> LoadedConfig {
    load_for(ConfigPurpose::Serve, flags, environment)
}

/// Like [`load`], but validates the configuration for the given purpose.
pub fn load_for(
    purpose: ConfigPurpose,
    flags: &Flags,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> LoadedConfig {
    let ResolvedSettings { mut settings, problems, warnings: ignored, is_complete: is_whole } =
        source::resolve(flags, environment);
    let found = problems.clone();
    let CheckedConfig { config, mut warnings, certificate_problems: unfit } =
        check::check(&mut settings, problems, purpose);
    if !is_whole {
        // The settings file is unreadable, so skip validation errors. They may be about settings that the
        // file contains.
        return LoadedConfig {
            settings,
            config: Err(ConfigErrors(found)),
            warnings: ignored,
            certificate_problems: Vec::new(),
        };
    }
    warnings.extend(ignored);
    LoadedConfig { settings, config, warnings, certificate_problems: unfit }
}
