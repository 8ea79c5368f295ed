//! The list of settings. Flags, environment variables, file keys and the documentation all come from it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command};
pub use metasrv_settings::Setting;
use metasrv_settings::{Program, setting};

/// The settings of the `metasrv` program, with their environment prefix.
pub const PROGRAM: Program = Program { prefix: "METASRV", settings: SETTINGS, others: &OTHER_VARIABLES };

/// `METASRV_*` variables that are not settings. They name the settings file, or are inherited from a program
/// that starts replicas.
const OTHER_VARIABLES: [&str; 4] =
    [CONFIG_VARIABLE, "METASRV_ETCD", "METASRV_PLAYGROUND_DIR", "METASRV_BIN_DIR"];

/// Every setting, in the order in which help and documentation list them.
pub const SETTINGS: &[Setting] = &[
    setting(
        "name",
        "NAME",
        None,
        "Name of this replica, unique among the replicas: 1 to 63 characters [default: the host name and \
         the gRPC port]",
    ),
    setting(
        "grpc-addr",
        "IP:PORT",
        Some("127.0.0.1:3002"),
        "Listen address for gRPC. [::]:PORT listens on all IPv4 and IPv6 addresses. Any address but loopback needs \
         TLS or allow-plaintext",
    ),
    setting(
        "http-addr",
        "IP:PORT",
        Some("127.0.0.1:3003"),
        "Listen address for the console, /livez, /readyz and /metrics. Must differ from grpc-addr",
    ),
    setting(
        "console",
        "read|operate|off",
        Some("read"),
        "Mode of the web console. `read` is read-only, and `operate` adds actions for clients with an \
         operator certificate",
    ),
    setting("console-hosts", "NAME,…", None, "Additional host names at which browsers reach the console"),
    setting(
        "advertise-addr",
        "HOST:PORT",
        None,
        "Address at which nodes and other replicas reach this replica's gRPC port. Required if grpc-addr is \
         a wildcard address, such as 0.0.0.0 [default: grpc-addr]",
    ),
    setting(
        "etcd-endpoints",
        "URL,…",
        None,
        "Members of the etcd cluster, such as http://10.0.0.1:2379. The URLs must all use http, or all use \
         https",
    ),
    setting(
        "embedded",
        "DIR",
        None,
        "Store the metadata in this directory instead of etcd. Allows only one replica",
    ),
    setting(
        "prefix",
        "/PREFIX",
        Some("/metasrv"),
        "Prefix of every key in the metadata store: at most 128 bytes. The prefix must not have a path \
         segment named v1",
    ),
    setting(
        "etcd-lease-ttl",
        "DURATION",
        Some("5s"),
        "Time to live of the leader's lease in etcd: whole seconds, from 2s to 1h",
    ),
    setting(
        "etcd-compaction",
        "on|off",
        Some("off"),
        "Let the leader compact etcd. This discards the old revisions of all keys, so use it only if no other \
         application needs them",
    ),
    setting(
        "heartbeat-interval",
        "DURATION",
        Some("1s"),
        "Time between two heartbeats of a node: at least 50ms",
    ),
    setting(
        "full-rate-nodes",
        "COUNT",
        Some("10000"),
        "Number of datanodes above which the leader lengthens the heartbeat interval. The interval grows to \
         at most two fifths of the region lease",
    ),
    setting(
        "balance-delay",
        "DURATION",
        None,
        "Time that automatic balancing waits after a datanode starts, before it moves regions to or from \
         that datanode [default: 60s]",
    ),
    setting(
        "follower-replace-after",
        "DURATION",
        None,
        "Time for which a datanode may be absent before its followers (read-only copies of regions) are \
         recreated on other datanodes [default: 5m]",
    ),
    setting(
        "renewal-lane",
        "auto|off",
        Some("auto"),
        "With `auto`, datanodes also renew their leases over UDP, on the same port number as gRPC",
    ),
    setting(
        "region-lease",
        "DURATION",
        Some("5s"),
        "How long a datanode may write to a region without renewing its lease: from 1s to 1h, and at least \
         twice heartbeat-interval",
    ),
    setting(
        "adaptive-lease",
        "on|off",
        Some("on"),
        "Let a leader that is overloaded, or has a large fleet, lengthen the lease up to four times region-lease. \
         Switch it off if a failover must have a fixed time limit",
    ),
    setting(
        "installation",
        "ID",
        None,
        "Refuse a store whose installation has another id. With only the first 8 digits, a new installation gets an id that \
         begins with them",
    ),
    setting(
        "unnamed-storage",
        "ID",
        None,
        "Declare that all datanodes that report no storage id share their data, in the storage with this id \
         [default: each has a storage of its own, so its regions never move]",
    ),
    setting(
        "allow-plaintext",
        "",
        None,
        "Listen beyond loopback without TLS. Anyone who reaches the ports then controls the cluster",
    ),
    setting(
        "tls-ca",
        "FILE",
        None,
        "CA certificates for verifying nodes, operators and other replicas (PEM)",
    ),
    setting(
        "tls-certificate",
        "FILE",
        None,
        "Certificate that this replica presents on its ports, and when it connects to other replicas (PEM)",
    ),
    setting("tls-key", "FILE", None, "The certificate's private key (PEM)"),
    setting(
        "tls-clients",
        "required|none",
        Some("required"),
        "Whether clients must present a certificate. With `none`, clients are not authenticated, and every \
         client may make every call",
    ),
    setting(
        "tls-http",
        "on|off",
        Some("on"),
        "Use TLS on the HTTP port too, if the gRPC port uses TLS. With `off`, anyone can read /metrics",
    ),
    setting(
        "etcd-tls-ca",
        "FILE",
        None,
        "CA certificates for verifying etcd, if its endpoints use https (PEM)",
    ),
    setting("etcd-tls-certificate", "FILE", None, "Client certificate for etcd (PEM)"),
    setting("etcd-tls-key", "FILE", None, "Private key of the client certificate for etcd (PEM)"),
    setting("etcd-user", "USER", None, "User name, if etcd requires a password"),
    setting("etcd-password-file", "FILE", None, "File that contains only the password of etcd-user"),
    setting(
        "log-level",
        "LEVEL",
        Some("info"),
        "Log level: off, error, warn, info, debug or trace. Can be set by module, as in warn,metasrv=debug",
    ),
    setting("log-format", "FORMAT", Some("text"), "Format of the log on stderr: text or json"),
    setting(
        "otlp-endpoint",
        "URL",
        None,
        "Export trace spans to this OTLP/gRPC collector. Needs a build with the cargo feature otlp",
    ),
];

/// The flag that names the settings file. It is not a setting, because one file cannot include another.
const CONFIG_FLAG: &str = "config";

/// The environment variable that corresponds to [`Flags::config`].
pub const CONFIG_VARIABLE: &str = "METASRV_CONFIG";

/// The settings given on the command line, as unparsed text.
#[derive(Clone, Default, Debug)]
pub struct Flags {
    /// Path of the settings file, from `--config`.
    pub config: Option<PathBuf>,
    /// The text of each flag that was given, by setting name.
    pub values: BTreeMap<&'static str, String>,
}

impl clap::Args for Flags {
    fn augment_args(command: Command) -> Command {
        augment(command, |_| true)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Flags::augment_args(command)
    }
}

/// Adds `--config` to a command, and a flag for each setting that the predicate selects.
fn augment(command: Command, is_meant: impl Fn(&Setting) -> bool) -> Command {
    let file = Arg::new(CONFIG_FLAG)
        .long(CONFIG_FLAG)
        .value_name("FILE")
        .value_parser(clap::value_parser!(PathBuf))
        .help(format!(
            "Read settings from this TOML file, whose keys are the flag names\n[env: {CONFIG_VARIABLE}]"
        ));
    PROGRAM.augment(command.arg(file), is_meant)
}

impl clap::FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Flags, clap::Error> {
        let unusable = |error: clap::parser::MatchesError| clap::Error::raw(ErrorKind::InvalidValue, error);
        let config = matches.try_get_one::<PathBuf>(CONFIG_FLAG).map_err(unusable)?.cloned();
        Ok(Flags { config, values: PROGRAM.flag_values(matches) })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Flags::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The settings that a health probe needs: the replica's addresses and its TLS files.
const PROBE_SETTINGS: [&str; 7] =
    ["grpc-addr", "http-addr", "advertise-addr", "tls-ca", "tls-certificate", "tls-key", "tls-http"];

/// The flags of a health probe: `--config`, the replica's addresses and its TLS settings.
#[derive(Clone, Default, Debug)]
pub struct HttpFlags(pub Flags);

impl clap::Args for HttpFlags {
    fn augment_args(command: Command) -> Command {
        augment(command, |setting| PROBE_SETTINGS.contains(&setting.name))
    }

    fn augment_args_for_update(command: Command) -> Command {
        HttpFlags::augment_args(command)
    }
}

impl clap::FromArgMatches for HttpFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<HttpFlags, clap::Error> {
        Flags::from_arg_matches(matches).map(HttpFlags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

/// The settings that a tool needs to connect directly to the store.
const STORE_SETTINGS: [&str; 8] = [
    "etcd-endpoints",
    "embedded",
    "prefix",
    "etcd-tls-ca",
    "etcd-tls-certificate",
    "etcd-tls-key",
    "etcd-user",
    "etcd-password-file",
];

/// The flags of a tool that connects directly to the store: `--config` and the store's settings.
#[derive(Clone, Default, Debug)]
pub struct StoreFlags(pub Flags);

impl StoreFlags {
    /// Returns whether any store flag, or `--config`, was given on the command line.
    pub fn are_given(&self) -> bool {
        self.0.config.is_some() || !self.0.values.is_empty()
    }
}

impl clap::Args for StoreFlags {
    fn augment_args(command: Command) -> Command {
        augment(command, |setting| STORE_SETTINGS.contains(&setting.name))
    }

    fn augment_args_for_update(command: Command) -> Command {
        StoreFlags::augment_args(command)
    }
}

impl clap::FromArgMatches for StoreFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<StoreFlags, clap::Error> {
        Flags::from_arg_matches(matches).map(StoreFlags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}
