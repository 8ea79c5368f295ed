//! The table of the reference datanode's settings, from which its flags, environment variables and help texts
//! are generated.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use clap::{ArgMatches, Command};
use metasrv_settings::{Environment, Problem, Program, Setting, Settings, Source, bundle, setting};

/// Default gRPC port of metasrv, which error messages suggest.
pub const METASRV_PORT: u16 = 3002;

/// Address of the metasrv replica to use if no flag, variable or bundle names one.
pub const LOCAL_REPLICA: &str = "127.0.0.1:3002";

/// The settings that name TLS files, in the order of [`metasrv_tls::TlsFiles::from_paths`].
pub const TLS_FILE_SETTINGS: [&str; 3] = ["tls-ca", "tls-certificate", "tls-key"];

/// The settings of `datanode run`.
const SETTINGS: &[Setting] = &[
    setting("node-id", "N", None, "Id of this datanode, unique in its cluster [required]"),
    setting(
        "metasrv",
        "HOST:PORT,…",
        None,
        "Addresses of one or more metasrv replicas. Required by `datanode run`. For other commands, the \
         default is METACTL_METASRV, the bundle's addresses, or 127.0.0.1:3002",
    ),
    setting(
        "grpc-addr",
        "IP:PORT",
        Some("127.0.0.1:4001"),
        "Address to listen on for gRPC. Any address but loopback needs TLS or --allow-plaintext",
    ),
    setting(
        "http-addr",
        "IP:PORT",
        None,
        "Address at which to serve /metrics, with the TLS settings of the gRPC port [default: none]",
    ),
    setting(
        "advertise-addr",
        "HOST:PORT",
        None,
        "Address at which clients and metasrv reach this datanode [default: the value of --grpc-addr]",
    ),
    setting(
        "data",
        "DIR",
        None,
        "Private directory of this datanode. Only one process may use it at a time [required]",
    ),
    setting(
        "shared",
        "DIR",
        None,
        "Directory that stores the regions, shared by all datanodes that may host them [default: \
         DATA/regions]",
    ),
    setting(
        "storage",
        "URL",
        None,
        "Store the regions in a bucket: s3://BUCKET/PREFIX, with credentials from the AWS_ variables, or \
         file:///DIR for experiments",
    ),
    setting(
        "storage-endpoint",
        "URL",
        None,
        "URL of the S3 server, if it is not AWS [default: AWS_ENDPOINT_URL]",
    ),
    setting("storage-region", "NAME", None, "The bucket's AWS region [default: AWS_REGION, or us-east-1]"),
    setting(
        "commit-budget",
        "N",
        Some("40"),
        "With --storage: how many batches of writes all regions together send to the bucket in a second, on \
         average. A write waits for it for at most 500ms. The default does not apply with --commit-interval",
    ),
    setting(
        "commit-interval",
        "DURATION",
        None,
        "With --storage: how often, on average, one busy region sends a batch of writes to the bucket. At most \
         500ms [default: as often as --commit-budget allows]",
    ),
    setting(
        "cache",
        "SIZE",
        Some("256MiB"),
        "With --storage: size of the block cache that all regions share, at least 1MiB",
    ),
    setting(
        "write-buffer",
        "SIZE",
        Some("256MiB"),
        "With --storage: size of the write buffer that all regions share, at least 16MiB",
    ),
    setting(
        "gc-delay",
        "DURATION",
        Some("15m"),
        "With --storage: how long an obsolete object stays in the bucket before it is deleted, from 3s to \
         7d. Use the same value on all datanodes",
    ),
    setting(
        "zone",
        "NAME",
        None,
        "Zone of this datanode: a label for datanodes that can fail together, such as those in one rack. \
         metasrv spreads regions over zones",
    ),
    setting(
        "host",
        "NAME",
        None,
        "Name of the machine on which this datanode runs. metasrv spreads regions over machines [default: \
         the host name]",
    ),
    setting(
        "weight",
        "N",
        Some("1"),
        "Capacity relative to the other datanodes. metactl shows this number multiplied by 100",
    ),
    setting(
        "max-regions",
        "N",
        Some("0"),
        "Maximum number of regions and followers on this datanode, even during a failover. 0 means no limit",
    ),
    setting(
        "keyspaces",
        "NAME,…",
        None,
        "Serve only the regions of these keyspaces. Takes up to 64 names [default: all regions]",
    ),
    setting(
        "follow-interval",
        "DURATION",
        None,
        "How often a follower (a read-only copy of a region) reads new writes from the storage, from 10ms to \
         10m [default: 1s, or 30s with --storage]",
    ),
    setting(
        "warm-up-limit",
        "DURATION",
        Some("10m"),
        "`datanode health --ready` fails while followers (read-only copies of regions) are still loading, \
         but for at most this long after its other checks have passed. With 0s, the check never waits for followers",
    ),
    setting("write-intervals", "FILE", None, "Record every acknowledged write in this file, for tests"),
    setting(
        "shutdown-timeout",
        "DURATION",
        Some("8s"),
        "Maximum time to move regions to other datanodes after SIGTERM. With 0s, the datanode exits at once",
    ),
    setting(
        "supervised",
        "",
        None,
        "Run under a supervisor process, which reports a crash to metasrv and restarts the datanode",
    ),
    setting(
        "allow-plaintext",
        "",
        None,
        "Listen beyond loopback without TLS. Anyone who reaches the port can then read and change all data",
    ),
    setting("tls-ca", "FILE", None, "CA certificates for verifying metasrv (PEM). Enables TLS"),
    setting(
        "tls-certificate",
        "FILE",
        None,
        "Certificate to present (PEM). With `datanode run`, the certificate must name the datanode's id, and \
         it enables TLS on the datanode's port",
    ),
    setting("tls-key", "FILE", None, "The certificate's private key (PEM)"),
    setting(
        "tls-clients",
        "MODE",
        Some("required"),
        "TLS mode of the datanode's port. Applies only if the datanode has a certificate. `required` demands \
         a client certificate, `none` gives all data to any TLS client, and `off` disables TLS [possible values: \
         required, none, off]",
    ),
    setting(
        "renewal-lane",
        "auto|off",
        Some("auto"),
        "With `auto`, also renew leases over UDP, on the same port number as metasrv's gRPC port",
    ),
    setting("cluster-id", "N", Some("0"), "Id of the cluster, which is a namespace for datanode ids"),
    setting(
        "installation",
        "ID",
        None,
        "Use only replicas of this installation: its id, or the first 8 digits",
    ),
    setting(
        "heartbeat-interval",
        "DURATION",
        Some("1s"),
        "Time between heartbeats, used only until the metasrv leader tells the datanode which interval to \
         use",
    ),
    setting(
        "log-level",
        "LEVEL",
        Some("info"),
        "Log filter: off, error, warn, info, debug or trace, optionally by module, as in warn,datanode=debug",
    ),
    setting("log-format", "text|json", Some("text"), "Format of the log: text, or one JSON object per line"),
    setting(
        "otlp-endpoint",
        "URL",
        None,
        "Export trace spans to this OTLP/gRPC collector. Needs a build with the cargo feature otlp",
    ),
];

const PROGRAM: Program = Program { prefix: "DATANODE", settings: SETTINGS, others: &[] };

/// The settings of `datanode sidecar` that `datanode run` lacks, or that differ from its own.
const SIDECAR_ONLY: &[Setting] = &[
    setting("keyspace", "NAME", None, "The keyspace whose regions the application serves [required]"),
    setting("work", "", None, "Call POST /metasrv/v1/work again and again for each region"),
    setting("no-hooks", "", None, "Call neither the hook open nor the hook close"),
    setting(
        "stateless",
        "",
        None,
        "The application keeps no state for a key between calls. Otherwise it is restarted before it gets keys back \
         for which it has not handled the hook close",
    ),
    setting(
        "while-owner",
        "",
        None,
        "Run the application only while the sidecar owns a region. Implies --no-hooks and --max-regions 1",
    ),
    setting(
        "app-http2",
        "",
        None,
        "Speak cleartext HTTP/2 to the application, as gRPC needs, and HTTP/2 to other sidecars",
    ),
    setting("regions", "N", None, "If the keyspace does not exist, create it with this many hash regions"),
    setting(
        "addr",
        "IP:PORT",
        None,
        "Address to listen on for clients and other sidecars [default: a free port of 127.0.0.1]",
    ),
    setting(
        "public-addr",
        "IP:PORT",
        None,
        "Address to listen on for clients only, without TLS [default: none]",
    ),
    setting(
        "advertise-addr",
        "HOST:PORT",
        None,
        "Address at which other sidecars and metasrv reach this one [default: that of --addr, or for a wildcard, the \
         address from which metasrv is reached]",
    ),
    setting(
        "app-port",
        "N",
        None,
        "The application's port on 127.0.0.1, which it gets as PORT [default: a free port]",
    ),
    setting(
        "http-addr",
        "IP:PORT",
        None,
        "Address at which to serve /ready and /metrics, without TLS [default: none]",
    ),
    setting(
        "allow-overlap",
        "",
        None,
        "Declare that the application's storage checks epochs, or that two owners are harmless. If all sidecars do, \
         calls then continue without metasrv, and no move waits for them",
    ),
    setting(
        "call-timeout",
        "DURATION",
        Some("30s"),
        "Time limit for a response to begin, and for each silence in an upload. It limits gRPC calls only if it is given. \
         A hook that exceeds it kills the application",
    ),
    setting(
        "hang-timeout",
        "DURATION",
        Some("5s"),
        "Kill the application if it does not respond for this long, after any request's time limit. Unless this is \
         given, a server without --work always gets --call-timeout first. 0s means never",
    ),
    setting(
        "ping-path",
        "PATH",
        None,
        "The application's health check, such as /healthz. The sidecar joins once a GET has a status below 400, and \
         later failures count as failed calls [default: any response to the hook ping]",
    ),
    setting("start-timeout", "DURATION", Some("60s"), "Time limit for the application's first response"),
    setting(
        "shutdown-timeout",
        "DURATION",
        Some("8s"),
        "Time limit for moving the regions away and stopping the application after SIGTERM. With --while-owner, the \
         program has this time in each planned hand-over",
    ),
    setting("node-id", "N", None, "Id of this sidecar, unique in its cluster [default: an automatic id]"),
    setting(
        "metasrv",
        "HOST:PORT,…",
        None,
        "Addresses of one or more metasrv replicas [default: METACTL_METASRV, the bundle's addresses, or 127.0.0.1:3002]",
    ),
    setting(
        "tls-certificate",
        "FILE",
        None,
        "Certificate to present (PEM), from `metactl cert issue --role sidecar`. Enables TLS on the sidecar's port",
    ),
];

/// The settings that `datanode sidecar` shares with `datanode run`.
const SIDECAR_SHARED: [&str; 11] = [
    "installation",
    "tls-ca",
    "tls-key",
    "tls-clients",
    "cluster-id",
    "zone",
    "host",
    "weight",
    "max-regions",
    "log-level",
    "log-format",
];

static SIDECAR_SETTINGS: LazyLock<Vec<Setting>> = LazyLock::new(|| {
    SIDECAR_ONLY.iter().chain(SIDECAR_SHARED.iter().filter_map(|name| PROGRAM.named(name))).copied().collect()
});

fn sidecar_program() -> Program {
    Program { settings: &SIDECAR_SETTINGS, ..PROGRAM }
}

/// The settings that `datanode health` needs: the datanode's addresses and TLS files.
const PROBE_SETTINGS: [&str; 6] =
    ["grpc-addr", "advertise-addr", "tls-ca", "tls-certificate", "tls-key", "tls-clients"];

/// Unvalidated command-line values, by setting name.
#[derive(Clone, Debug)]
pub struct Flags {
    program: Program,
    values: BTreeMap<&'static str, String>,
}

/// Defines a clap argument group with those settings of a program that a filter selects.
macro_rules! flag_group {
    ($(#[$attribute:meta])* $name:ident, $program:expr, $is_meant:expr) => {
        $(#[$attribute])*
        #[derive(Clone, Debug)]
        pub struct $name(pub Flags);

        impl clap::Args for $name {
            fn augment_args(command: Command) -> Command {
                $program.augment(command, $is_meant)
            }

            fn augment_args_for_update(command: Command) -> Command {
                $name::augment_args(command)
            }
        }

        impl clap::FromArgMatches for $name {
            fn from_arg_matches(matches: &ArgMatches) -> Result<$name, clap::Error> {
                Ok($name(Flags { program: $program, values: $program.flag_values(matches) }))
            }

            fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
                *self = $name::from_arg_matches(matches)?;
                Ok(())
            }
        }
    };
}

/// Defines a clap argument group with a subset of the settings of `datanode run`.
macro_rules! some_flags {
    ($(#[$attribute:meta])* $name:ident, $names:expr) => {
        flag_group!($(#[$attribute])* $name, PROGRAM, |setting| $names.contains(&setting.name));
    };
}

flag_group! {
    /// The settings of `datanode run`.
    RunFlags, PROGRAM, |_| true
}

flag_group! {
    /// The settings of `datanode sidecar`.
    SidecarFlags, sidecar_program(), |_| true
}

some_flags! {
    /// The settings that `datanode health` accepts.
    ProbeFlags, PROBE_SETTINGS
}

some_flags! {
    /// The settings of a connection to metasrv.
    ConnectionFlags, ["metasrv", "cluster-id", "installation", "tls-ca", "tls-certificate", "tls-key"]
}

/// The flags of a command that calls metasrv.
#[derive(clap::Args)]
pub struct ClientFlags {
    /// The addresses and certificates that are given one by one.
    #[command(flatten)]
    pub settings: ConnectionFlags,
    /// Take the addresses and certificates from this bundle, and not from variables [default: the bundle that
    /// `metactl install` has installed]
    #[arg(long, value_name = "DIR")]
    pub bundle: Option<PathBuf>,
}

#[cfg(feature = "object")]
some_flags! {
    /// The flags that locate a bucket.
    BucketFlags, ["storage", "storage-endpoint", "storage-region"]
}

/// Parses settings one by one, and collects their errors and warnings.
pub struct Reader {
    settings: Settings,
    /// Errors that prevent the datanode from starting.
    pub problems: Vec<String>,
    /// Warnings about settings that are accepted but probably unintended.
    pub warnings: Vec<String>,
}

impl Reader {
    /// Creates a reader over the flags and environment variables. Flags take precedence.
    pub fn new(flags: &Flags, environment: impl IntoIterator<Item = (OsString, OsString)>) -> Reader {
        let environment = Environment::read(&flags.program, environment);
        let mut settings = Settings::with_defaults(&flags.program);
        settings.overlay(&flags.program, &environment, &flags.values);
        let said = |problems: &[Problem]| problems.iter().map(Problem::to_string).collect::<Vec<_>>();
        let warnings = [said(&environment.misspelt), said(&environment.ignored)].concat();
        Reader { settings, problems: said(&environment.unreadable), warnings }
    }

    /// Takes the settings `names` from their `METACTL_` variables, unless one of them is already set.
    fn fall_back_to_metactl(&mut self, names: &[&str]) {
        if names.iter().any(|name| self.settings.text(name).is_some()) {
            return;
        }
        let metactl = Program { prefix: "METACTL", ..PROGRAM };
        let is_wanted = |variable: &OsString| names.iter().any(|name| *variable == *metactl.variable(name));
        let environment =
            Environment::read(&metactl, std::env::vars_os().filter(|(name, _)| is_wanted(name)));
        self.settings.overlay(&metactl, &environment, &BTreeMap::new());
        self.problems.extend(environment.unreadable.iter().map(Problem::to_string));
    }

    /// Supplies the replicas and TLS files that are missing: from the variables of `metactl`, and then from a bundle.
    /// Only the `named` bundle counts if there is one.
    pub fn fall_back_to_bundle(&mut self, named: Option<&Path>) {
        // An explicit address may belong to another cluster than metactl's certificates.
        if named.is_none() && self.text("metasrv").is_none() {
            self.fall_back_to_metactl(&["metasrv"]);
            self.fall_back_to_metactl(&["installation"]);
            self.fall_back_to_metactl(&TLS_FILE_SETTINGS);
        }
        match bundle::find(named, self.text("metasrv").as_deref(), self.text("tls-ca").is_some()) {
            Ok(None) => {}
            Ok(Some(bundle)) => {
                self.settings.derive("metasrv", bundle.replicas);
                bundle.installation.into_iter().for_each(|id| self.settings.derive("installation", id));
                for (name, path) in TLS_FILE_SETTINGS.into_iter().zip(bundle.files) {
                    self.settings.derive(name, path.display().to_string());
                }
            }
            Err(why) => self.problems.push(why),
        }
    }

    /// Parses a setting's value or default with `read`. Returns `None` if there is neither, or after
    /// recording a parse error.
    pub fn get<T>(&mut self, name: &str, read: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
        let read = read(self.settings.text(name)?);
        read.map_err(|rule| self.report_problem(name, &rule)).ok()
    }

    /// Returns the unparsed value or default of a setting.
    pub fn text(&self, name: &str) -> Option<String> {
        self.settings.text(name).map(str::to_owned)
    }

    /// Like [`Reader::get`], but also records an error if the setting is missing.
    pub fn require<T>(&mut self, name: &str, read: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
        if self.settings.text(name).is_none() {
            self.problems
                .push(format!("--{name}: must be set, or {} in the environment", PROGRAM.variable(name)));
        }
        self.get(name, read)
    }

    /// Returns whether a flag or an environment variable has set the setting `name`.
    pub fn is_given(&self, name: &str) -> bool {
        self.settings.get(name).is_some_and(|value| !matches!(value.source, Source::Default))
    }

    /// Records an error: the setting `name` violates `rule`.
    pub fn report_problem(&mut self, name: &str, rule: &str) {
        self.problems.push(self.format_problem(name, rule));
    }

    /// Records a warning about the setting `name`.
    pub fn report_warning(&mut self, name: &str, rule: &str) {
        self.warnings.push(self.format_problem(name, rule));
    }

    fn format_problem(&self, name: &str, rule: &str) -> String {
        match self.settings.get(name).map(|value| &value.source) {
            None | Some(Source::Default) => format!("--{name}: {rule}"),
            Some(_) => format!("--{}: {rule}", self.settings.subject(name)),
        }
    }
}
