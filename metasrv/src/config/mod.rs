//! The configuration of a replica: where it comes from, what it must be, what it is.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | [`Config`], as the server takes it |
//! | `setting.rs` | the list of settings: name, default, meaning |
//! | `source.rs` | flag, environment, file, default: the first that speaks decides |
//! | `file.rs` | the settings file |
//! | `tls.rs` | the settings of TLS |
//! | `console.rs` | the settings of the web console |
//! | `login.rs` | user and password for etcd |
//! | `check.rs` | from text to values, with everything that is wrong reported at once |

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

use check::Checked;
use setting::Flags;
use source::{Resolved, Settings};

pub use check::{loopback_of, wrong_level};
pub use console::{ConsoleConfig, ConsoleMode};
pub use login::EtcdLogin;

/// What a replica is told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// Its name among the replicas, for people.
    pub name: String,
    /// Where it listens for gRPC.
    pub grpc_addr: SocketAddr,
    /// Where it listens for HTTP.
    pub http_addr: SocketAddr,
    /// host:port of its gRPC service as nodes and other replicas reach it.
    pub advertise_addr: String,
    /// What keeps its state.
    pub store: StoreConfig,
    /// Every key begins with it; several installations share an etcd by different prefixes.
    pub prefix: String,
    /// Leases and intervals.
    pub timing: Timing,
    /// Time between two looks at the loads of regions. No setting: tests that cannot wait have a shorter one.
    pub sharding_round: Duration,
    /// Whether leases are also renewed by UDP.
    pub renewal_lane: bool,
    /// The web console.
    pub console: ConsoleConfig,
    /// TLS of its ports and of its way to other replicas. `None`: they are plain.
    pub tls: Option<TlsConfig>,
    /// TLS of its way to etcd.
    pub etcd_tls: Option<TlsFiles>,
    /// Its user of etcd. `None`: etcd asks for none.
    pub etcd_login: Option<EtcdLogin>,
    /// What is logged, and how.
    pub log: LogConfig,
    /// The collector that spans are exported to; `None`: none are.
    pub otlp_endpoint: Option<String>,
}

/// TLS of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsConfig {
    /// Its certificate, and the authorities of others.
    pub files: TlsFiles,
    /// What is wanted of who connects.
    pub clients: Clients,
    /// Whether the HTTP port takes TLS as well.
    pub http: bool,
}

/// What keeps a replica's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreConfig {
    /// etcd; replicas elect a leader.
    Etcd {
        /// `http://host:port` of each member, or `https://host:port`.
        endpoints: Vec<String>,
    },
    /// A local file; there is one replica, which leads.
    Embedded {
        /// Its directory; made where it is missing.
        dir: PathBuf,
    },
}

/// What is logged, and how.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogConfig {
    /// A level, or levels by module: `info`, `warn,metasrv=debug`.
    pub level: String,
    /// How a line looks.
    pub format: LogFormat,
}

/// How a log line looks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

/// Everything that is wrong with the configuration; never empty.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}", .0.iter().map(Problem::to_string).collect::<Vec<_>>().join("\n"))]
pub struct Problems(pub Vec<Problem>);

/// The settings with their sources, completed by what follows from them, and the configuration they make.
pub struct Loaded {
    /// Every setting and where its value came from.
    pub settings: Settings,
    /// The configuration, or everything that is wrong with it.
    pub config: Result<Config, Problems>,
    /// What works, or may work, and is probably not what was meant.
    pub warnings: Vec<Problem>,
    /// What others will refuse. A replica starts all the same: a certificate, for one, may be renewed while it runs.
    pub unfit: Vec<Problem>,
}

/// What the configuration is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// To run a replica, or to write to its store.
    Serve,
    /// To read what is stored, also where no replica may run any more.
    Read,
}

/// Reads flags, environment, file and defaults, in this order of precedence, and checks the result.
pub fn load(flags: &Flags, environment: impl IntoIterator<Item = (OsString, OsString)>) -> Loaded {
    load_for(Purpose::Serve, flags, environment)
}

/// The same for another purpose.
pub fn load_for(
    purpose: Purpose,
    flags: &Flags,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Loaded {
    let Resolved { mut settings, problems, warnings: ignored, is_whole } =
        source::resolve(flags, environment);
    let found = problems.clone();
    let Checked { config, mut warnings, unfit } = check::check(&mut settings, problems, purpose);
    if !is_whole {
        // What a file says that cannot be read is not missing.
        return Loaded { settings, config: Err(Problems(found)), warnings: ignored, unfit: Vec::new() };
    }
    warnings.extend(ignored);
    Loaded { settings, config, warnings, unfit }
}
