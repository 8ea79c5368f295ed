//! The table of the reference datanode's settings, from which its flags, environment variables and help texts
//! are generated.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::{ArgMatches, Command};
use metasrv_settings::{Environment, Problem, Program, Setting, Settings, Source, setting};

/// Default gRPC port of metasrv, which error messages suggest.
pub const METASRV_PORT: u16 = 3002;

/// The settings of `datanode run`.
const SETTINGS: &[Setting] = &[
    setting("node-id", "N", None, "Id of this node, unique among the datanodes of its cluster [required]"),
    setting(
        "metasrv",
        "HOST:PORT,…",
        None,
        "Replicas of metasrv; some of them suffice [required by run; elsewhere 127.0.0.1:3002 by default]",
    ),
    setting("grpc-addr", "IP:PORT", Some("127.0.0.1:4001"), "Where to listen for gRPC"),
    setting("advertise-addr", "HOST:PORT", None, "How others reach the gRPC address [default: grpc-addr]"),
    setting("data", "DIR", None, "This node's own directory; one process at a time [required]"),
    setting(
        "shared",
        "DIR",
        None,
        "Where the regions are, for all datanodes that may host them [default: DATA/regions]",
    ),
    setting(
        "storage",
        "URL",
        None,
        "Keep the regions on a bucket instead: s3://BUCKET/PREFIX, with keys from the AWS_ variables; file:///DIR for trials",
    ),
    setting("storage-endpoint", "URL", None, "The S3 server, if it is not AWS [default: AWS_ENDPOINT_URL]"),
    setting("storage-region", "NAME", None, "The bucket's region [default: AWS_REGION, or us-east-1]"),
    setting(
        "commit-interval",
        "DURATION",
        Some("100ms"),
        "With --storage: the average time between two log writes of a busy region",
    ),
    setting("cache", "SIZE", Some("256MiB"), "With --storage: the block cache of all regions"),
    setting("write-buffer", "SIZE", Some("256MiB"), "With --storage: the memory for writes of all regions"),
    setting(
        "gc-delay",
        "DURATION",
        Some("15m"),
        "With --storage: how long replaced objects stay; the same on all datanodes",
    ),
    setting("zone", "NAME", None, "Zone of this node, for placement"),
    setting("host", "NAME", None, "Machine of this node, for placement [default: the host name]"),
    setting("weight", "N", Some("1"), "Capacity relative to the other nodes"),
    setting("max-regions", "N", Some("0"), "Most regions that metasrv places on this node; 0 means no limit"),
    setting("keyspaces", "NAME,…", None, "Serve only the regions of these keyspaces [default: all regions]"),
    setting(
        "follow-interval",
        "DURATION",
        None,
        "Time between two reads of a follower, from 10ms to 10m [default: 1s; with --storage 30s]",
    ),
    setting(
        "warm-up-limit",
        "DURATION",
        Some("10m"),
        "After this time `datanode health --ready` no longer waits for followers to load",
    ),
    setting("write-intervals", "FILE", None, "Note every acknowledged write in this file, for tests"),
    setting(
        "shutdown-timeout",
        "DURATION",
        Some("8s"),
        "After SIGTERM its regions move to other datanodes first, for so long at most; 0s: it ends at once",
    ),
    setting(
        "supervised",
        "",
        None,
        "Run under a small parent that certifies this process's end to metasrv and starts it again",
    ),
    setting(
        "tls-ca",
        "FILE",
        None,
        "Authorities of metasrv's certificates (PEM): connections to it are TLS then",
    ),
    setting(
        "tls-certificate",
        "FILE",
        None,
        "This node's certificate, which names its id (PEM); its own port takes TLS then",
    ),
    setting("tls-key", "FILE", None, "The certificate's private key (PEM)"),
    setting(
        "tls-clients",
        "WHO",
        Some("required"),
        "Who may connect to this node's own port, where it has a certificate: who has one too; everybody who speaks TLS; everybody, \
         without TLS [possible values: required, none, off]",
    ),
    setting(
        "renewal-lane",
        "auto|off",
        Some("auto"),
        "Whether leases are also renewed by UDP, on the number of metasrv's gRPC port",
    ),
    setting("cluster-id", "N", Some("0"), "Namespace of node ids"),
    setting(
        "heartbeat-interval",
        "DURATION",
        Some("1s"),
        "Time between two heartbeats until metasrv dictates another one",
    ),
    setting(
        "log-level",
        "LEVEL",
        Some("info"),
        "off, error, warn, info, debug, trace; by module: warn,datanode=debug",
    ),
    setting(
        "otlp-endpoint",
        "URL",
        None,
        "Export spans to this collector, by OTLP over gRPC; in builds that can (cargo feature otlp)",
    ),
];

const PROGRAM: Program = Program { prefix: "DATANODE", settings: SETTINGS, others: &[] };

/// The settings that `datanode health` needs: the datanode's addresses and TLS files.
const PROBE_SETTINGS: [&str; 6] =
    ["grpc-addr", "advertise-addr", "tls-ca", "tls-certificate", "tls-key", "tls-clients"];

/// Unvalidated command-line values, by setting name.
#[derive(Clone, Default, Debug)]
pub struct Flags(BTreeMap<&'static str, String>);

impl clap::Args for Flags {
    fn augment_args(command: Command) -> Command {
        PROGRAM.augment(command, |_| true)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Flags::augment_args(command)
    }
}

impl clap::FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Flags, clap::Error> {
        Ok(Flags(PROGRAM.flag_values(matches)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Flags::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Defines a clap argument group with a subset of the settings.
macro_rules! some_flags {
    ($(#[$attribute:meta])* $name:ident, $names:expr) => {
        $(#[$attribute])*
        #[derive(Clone, Default, Debug)]
        pub struct $name(pub Flags);

        impl clap::Args for $name {
            fn augment_args(command: Command) -> Command {
                PROGRAM.augment(command, |setting| $names.contains(&setting.name))
            }

            fn augment_args_for_update(command: Command) -> Command {
                $name::augment_args(command)
            }
        }

        impl clap::FromArgMatches for $name {
            fn from_arg_matches(matches: &ArgMatches) -> Result<$name, clap::Error> {
                Flags::from_arg_matches(matches).map($name)
            }

            fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
                self.0.update_from_arg_matches(matches)
            }
        }
    };
}

some_flags! {
    /// The settings that `datanode health` accepts.
    ProbeFlags, PROBE_SETTINGS
}

some_flags! {
    /// The flags of a command that calls metasrv.
    ClientFlags, ["metasrv", "cluster-id", "tls-ca", "tls-certificate", "tls-key"]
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
        let environment = Environment::read(&PROGRAM, environment);
        let mut settings = Settings::with_defaults(&PROGRAM);
        settings.overlay(&PROGRAM, &environment, &flags.0);
        let said = |problems: &[Problem]| problems.iter().map(Problem::to_string).collect::<Vec<_>>();
        let warnings = [said(&environment.misspelt), said(&environment.ignored)].concat();
        Reader { settings, problems: said(&environment.unreadable), warnings }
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
    #[cfg(feature = "object")]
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
