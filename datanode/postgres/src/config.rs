//! Options, and the settings that a connection string and the `PG*` variables yield.

mod parameters;
mod password_file;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use datanode::shard::{Error, Result};
use tokio_postgres::Config;

pub(crate) use self::parameters::Parameters;
use crate::error::describe;
use crate::tls::TlsSettings;

/// Connections that transactions cannot take: one for raises and storage checks, and one for epochs, probes and evictions.
pub(crate) const RESERVED_CONNECTIONS: usize = 2;

/// Time limit for connecting and logging in, unless the string has `connect_timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection is closed if the server's host acknowledges nothing for this long.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);

const DEFAULT_PORT: u16 = 5432;

/// The directories in which distributions, and PostgreSQL itself, put the server's socket.
const SOCKET_DIRECTORIES: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// Parameters that tokio-postgres understands as libpq does.
const PASSED_ON: [&str; 11] = [
    "user",
    "dbname",
    "options",
    "application_name",
    "connect_timeout",
    "channel_binding",
    "sslnegotiation",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
];

/// Parameters that change nothing for this client, which uses UTF-8, no GSSAPI and the one primary among the hosts.
const IGNORED: [&str; 9] = [
    "client_encoding",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "load_balance_hosts",
    "max_protocol_version",
    "min_protocol_version",
    "sslcompression",
    "sslsni",
];

/// Options for [`Postgres::connect_with`](crate::Postgres::connect_with). Start from `Options::default()`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Largest number of connections, at least 3. Two are reserved for fencing. Idle ones are closed after 15 s. Default: 16.
    pub max_connections: usize,
    /// Whether each connection keeps its prepared statements. Set it to `false` behind a pooler in transaction mode. Default: `true`.
    ///
    /// If it stays `true` behind such a pooler, the store notices and stops caching. Until then, a few requests fail with
    /// `Error::Retry`.
    pub cache_statements: bool,
    /// Accepts `fsync = off` and `full_page_writes = off`, for a server whose storage is durable without them. `trust_storage=true` in
    /// the connection string does the same. Default: `false`.
    pub trust_storage: bool,
    /// Continues at once on a database that has lost acknowledged writes, instead of holding its regions until `metactl recover`.
    /// `adopt_rewinds=true` in the connection string does the same. Default: `false`.
    pub adopt_rewinds: bool,
    /// Accepts unlogged tables in the search path. The service must not keep its state in them. Default: `false`.
    pub allow_unlogged_tables: bool,
    /// Largest number of changes in a region's log. The log must hold the writes that arrive while a follower loads. Default: 100,000.
    pub max_log_entries: u64,
    /// Largest total size of the encoded changes in a region's log. Default: 32 MiB.
    pub max_log_bytes: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            max_connections: 16,
            cache_statements: true,
            trust_storage: false,
            adopt_rewinds: false,
            allow_unlogged_tables: false,
            max_log_entries: 100_000,
            max_log_bytes: 32 << 20,
        }
    }
}

/// One entry of a connection string's list of hosts.
#[derive(PartialEq, Debug)]
pub(crate) struct Server {
    /// A host name, an IP address, or the directory of a Unix socket.
    pub host: String,
    /// The address to use instead of resolving `host`.
    pub address: Option<IpAddr>,
    pub port: u16,
}

impl Server {
    pub fn is_socket(&self) -> bool {
        self.address.is_none() && self.host.starts_with('/')
    }
}

impl std::fmt::Display for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// Everything that is needed to connect.
pub(crate) struct Settings {
    pub servers: Vec<Server>,
    /// The settings that all servers share. They have no host and no password.
    pub common: Config,
    pub connect_timeout: Duration,
    pub tls: TlsSettings,
    pub trust_storage: bool,
    pub adopt_rewinds: bool,
    password: Option<String>,
    password_file: Option<PathBuf>,
}

impl Settings {
    /// Parses a URL or a string of `key=value` pairs. `variable` returns an environment variable. Errors never quote the string, which
    /// may hold a password.
    pub fn parse(text: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Settings> {
        let mut parameters = Parameters::parse(text, &variable).map_err(invalid)?;
        let home = variable("HOME").map(PathBuf::from);
        let servers = take_servers(&mut parameters)?;
        let tls = TlsSettings::take_from(&mut parameters, home.as_deref())?;
        let password = parameters.take("password");
        let password_file =
            parameters.take("passfile").map(PathBuf::from).or(home.map(|home| home.join(".pgpass")));
        let trust_storage = parameters.take_one_of("trust_storage", &["true", "false"])? == Some("true");
        let adopt_rewinds = parameters.take_one_of("adopt_rewinds", &["true", "false"])? == Some("true");
        // Every connection must reach the primary, so `any` is stricter here than in libpq.
        parameters.take_one_of("target_session_attrs", &["any", "read-write", "primary"])?;
        parameters.take_one_of("gssencmode", &["disable", "prefer"])?;
        parameters.rename("keepalives_count", "keepalives_retries");
        parameters.rename("fallback_application_name", "application_name");
        let user_timeout = match parameters.take("tcp_user_timeout").map(|value| value.parse::<u64>()) {
            None | Some(Ok(0)) => DEAD_PEER_TIMEOUT,
            Some(Ok(milliseconds)) => Duration::from_millis(milliseconds),
            Some(Err(_)) => return Err(invalid("invalid value for option `tcp_user_timeout`")),
        };

        let quote = |value: String| value.replace('\\', "\\\\").replace('\'', "\\'");
        let pairs =
            PASSED_ON.iter().filter_map(|key| Some(format!("{key}='{}' ", quote(parameters.take(key)?))));
        let mut common: Config =
            pairs.collect::<String>().parse().map_err(|error| invalid(describe(&error)))?;
        IGNORED.iter().for_each(|key| drop(parameters.take(key)));
        parameters.refuse_rest()?;
        if common.get_user().is_none() {
            common.user(
                whoami::username().map_err(|error| invalid(format!("set the option `user`: {error}")))?,
            );
        }
        let keepalive_idle = common.get_keepalives_idle().min(KEEPALIVE_IDLE);
        common.tcp_user_timeout(user_timeout).keepalives_idle(keepalive_idle);
        let connect_timeout = common.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT);
        Ok(Settings {
            servers,
            common,
            connect_timeout,
            tls,
            trust_storage,
            adopt_rewinds,
            password,
            password_file,
        })
    }

    /// Returns the password for a server. The password file is read at each call, so that a rotation needs no restart.
    pub fn password(&self, server: &Server) -> Option<String> {
        self.password.clone().or_else(|| {
            let text = std::fs::read(self.password_file.as_ref()?).ok()?;
            let user = self.common.get_user()?;
            let is_default_socket = SOCKET_DIRECTORIES.contains(&server.host.as_str());
            let host = if is_default_socket { "localhost" } else { &server.host };
            let wanted = [host, &server.port.to_string(), self.common.get_dbname().unwrap_or(user), user];
            password_file::find(&encoding_rs::UTF_8.decode(&text).0, wanted)
        })
    }
}

fn invalid(why: impl std::fmt::Display) -> Error {
    Error::Failed(format!(
        "{why}; a connection string looks like postgres://USER:PASSWORD@HOST:5432/DATABASE"
    ))
}

/// Combines the lists `host`, `hostaddr` and `port`.
fn take_servers(parameters: &mut Parameters) -> Result<Vec<Server>> {
    if parameters.is_empty() {
        return Err(invalid("the connection string names no host, and PGHOST is not set"));
    }
    let [hosts, addresses, ports] =
        ["host", "hostaddr", "port"].map(|key| parameters.take(key).unwrap_or_default());
    let split = |list: &str| list.split(',').map(|it| it.trim().to_owned()).collect::<Vec<_>>();
    let [hosts, addresses, ports] = [split(&hosts), split(&addresses), split(&ports)];
    let count = hosts.len().max(addresses.len());
    let fits = |list: &[String]| list.len() == count || list == [""];
    if !fits(&hosts) || !fits(&addresses) || ![1, count].contains(&ports.len()) {
        return Err(invalid(
            "the options `host`, `hostaddr` and `port` must have the same number of entries",
        ));
    }
    let server = |index: usize| {
        let entry = |list: &[String]| list.get(index).or(list.first()).filter(|it| !it.is_empty()).cloned();
        let address = entry(&addresses).map(|address| address.parse::<IpAddr>()).transpose();
        let address = address.map_err(|_| invalid("invalid value for option `hostaddr`"))?;
        let port = entry(&ports).map_or(Ok(DEFAULT_PORT), |port| port.parse());
        let port = port.map_err(|_| invalid("invalid value for option `port`"))?;
        let host = entry(&hosts).or(address.map(|address| address.to_string()));
        Ok(Server { host: host.unwrap_or_else(|| default_socket_directory(port).to_owned()), address, port })
    };
    (0..count).map(server).collect()
}

fn default_socket_directory(port: u16) -> &'static str {
    let has_socket = |directory: &&str| Path::new(directory).join(format!(".s.PGSQL.{port}")).exists();
    SOCKET_DIRECTORIES.into_iter().find(has_socket).unwrap_or(SOCKET_DIRECTORIES[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, variables: &[(&str, &str)]) -> Result<Settings> {
        Settings::parse(text, |name| {
            variables.iter().find(|(it, _)| *it == name).map(|(_, it)| (*it).to_owned())
        })
    }

    fn servers(settings: &Settings) -> String {
        settings.servers.iter().map(Server::to_string).collect::<Vec<_>>().join(",")
    }

    #[test]
    fn both_forms_accept_the_tls_parameters_of_libpq() {
        for text in [
            "postgres://app:p?%20w'd@db:5433/bank?sslmode=verify-full&application_name=a&sslrootcert=%2Fmy%20ca.pem",
            r" host=db port = 5433 user=app password='p? w\'d' sslmode=verify-full dbname=bank sslrootcert='/my ca.pem' ",
        ] {
            let settings = parse(text, &[]).unwrap();
            assert_eq!(servers(&settings), "db:5433");
            assert_eq!(
                (settings.password.as_deref(), settings.common.get_dbname()),
                (Some("p? w'd"), Some("bank"))
            );
            assert_eq!(
                (settings.tls.mode, settings.tls.root_cert.as_deref()),
                (Some("verify-full"), Some("/my ca.pem"))
            );
        }
    }

    /// Combines each way to choose a mode, and each that chooses none, with local and remote addresses.
    #[test]
    fn a_remote_server_is_verified_unless_a_mode_is_chosen() {
        let local = ["127.0.0.1", "127.8.9.1", "::1", "::ffff:127.0.0.1"];
        let remote =
            ["10.0.0.1", "0.0.0.0", "::", "169.254.0.1", "fe80::1", "::ffff:10.0.0.1", "::127.0.0.1"];
        let modes = |text: &str, variable: &str| {
            let tls = parse(text, &[("PGSSLMODE", variable)]).unwrap().tls;
            let at = |address: &str| tls.mode_for(Some(address.parse().unwrap()));
            (tls.mode_for(None), local.map(at), remote.map(at))
        };
        for text in [
            "postgres://localhost/bank",
            "postgres://localhost.example,127.0.0.1.example/bank?sslmode=",
            "host=localhost hostaddr=10.0.0.1 sslrootcert=/ca.pem",
            "host=db requiressl=0",
        ] {
            assert_eq!(modes(text, ""), ("prefer", ["prefer"; 4], ["verify-full"; 7]), "{text}");
        }
        for mode in ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"] {
            for (text, variable) in [
                (format!("postgres://db?sslrootcert=/ca.pem&sslmode={mode}"), "require"),
                (format!("host=db sslrootcert=/ca.pem sslmode={mode}"), ""),
                ("host=db sslrootcert=/ca.pem".to_owned(), mode),
            ] {
                assert_eq!(modes(&text, variable), (mode, [mode; 4], [mode; 7]), "{text}");
            }
        }
    }

    #[test]
    fn the_strings_that_psql_accepts_are_accepted() {
        for (text, expected) in [
            ("postgres://a:1,[::1],c:3/bank?target_session_attrs=primary", "a:1,::1:5432,c:3"),
            ("host=a,b port=7 gssencmode=disable keepalives_count=3 client_encoding=auto", "a:7,b:7"),
            (
                "hostaddr=10.0.0.1,10.0.0.2 load_balance_hosts=random connect_timeout=0",
                "10.0.0.1:5432,10.0.0.2:5432",
            ),
            ("postgres://%2Frun%2Fpg/bank?ssl=true&fallback_application_name=x", "/run/pg:5432"),
            ("postgres:///bank?host=/run/pg&port=6&sslmode=", "/run/pg:6"),
        ] {
            assert_eq!(
                parse(text, &[]).map(|settings| servers(&settings)),
                Ok(expected.to_owned()),
                "{text}"
            );
        }
        for password in ["a=b?c#d", "a/b", "a:b&c"] {
            let settings =
                parse(&format!("postgres://app:{password}@db/bank?sslmode=verify-full"), &[]).unwrap();
            assert_eq!(
                (settings.password.as_deref(), settings.tls.mode),
                (Some(password), Some("verify-full"))
            );
        }
        assert_eq!(parse("postgres://db?ssl=true", &[]).unwrap().tls.mode, Some("require"));
        assert!(parse("postgres://db?trust_storage=true", &[]).unwrap().trust_storage);
        assert!(parse("postgres://db?adopt_rewinds=true", &[]).unwrap().adopt_rewinds);
    }

    #[test]
    fn variables_fill_in_what_the_string_omits() {
        let variables = [
            ("PGHOST", "a,b"),
            ("PGPORT", "7"),
            ("PGUSER", "app"),
            ("PGPASSWORD", "p"),
            ("PGSSLMODE", "verify-full"),
        ];
        let settings = parse("", &variables).unwrap();
        assert_eq!((servers(&settings).as_str(), settings.common.get_user()), ("a:7,b:7", Some("app")));
        assert_eq!((settings.password.as_deref(), settings.tls.mode), (Some("p"), Some("verify-full")));
        let settings = parse("postgres://other@c?sslmode=disable", &variables).unwrap();
        assert_eq!((servers(&settings).as_str(), settings.common.get_user()), ("c:7", Some("other")));
        assert_eq!(settings.tls.mode, Some("disable"));
        for (variable, value) in
            [("PGSSLCRL", "crl.pem"), ("PGSERVICE", "bank"), ("PGSSLMODE", "verify_full")]
        {
            let error = parse("host=db", &[(variable, value)]).err().unwrap().to_string();
            assert!(error.contains(variable), "{error}");
        }
    }

    #[test]
    fn errors_name_the_cause_and_never_the_password() {
        for (text, cause) in [
            ("", "names no host"),
            ("mysql://app:secret@db/bank?a=b", "invalid connection string"),
            ("host=db password='secret", "invalid connection string"),
            ("postgres://app:secret@db:port/bank", "port"),
            ("postgres://app:x@secret:secret@db/bank", "port"),
            ("postgres://app:secret@db?sslmode=yes", "sslmode"),
            ("postgres://app:secret@db?colour=red", "colour"),
            ("postgres://app:secret@db?sslpassword=secret", "sslpassword"),
            ("postgres://app:secret@db?gssencmode=require", "gssencmode"),
            ("postgres://app:secret@db?target_session_attrs=standby", "target_session_attrs"),
            ("postgres://app:secret@db?keepalives_idle=soon", "keepalives_idle"),
            ("host=a,b,c port=1,2 password=secret", "port"),
        ] {
            let error = parse(text, &[]).err().unwrap().to_string();
            assert!(error.contains(cause) && !error.contains("secret"), "{text}: {error}");
        }
    }
}
