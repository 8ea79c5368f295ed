//! [`Process`]: the standard flags and environment variables of a service. Needs the feature `process`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Command;
use clap::error::ErrorKind;
use metasrv_settings::{Environment, Program, Setting, Settings, address, setting, value};
use tokio::net::TcpListener;

use super::http::Listener;
use super::{Error, Node, NodeOptions, Result, Shard};
use crate::tls::{ClientTls, Clients, TlsFiles};
use crate::{MetaClient, MetaClientConfig, Role};

/// The port that error messages suggest for a node.
const EXAMPLE_PORT: u16 = 7001;

const TLS_FILES: [&str; 3] = ["tls-ca", "tls-certificate", "tls-key"];

const SETTINGS: &[Setting] = &[
    setting("node-id", "N", None, "Id of this node, unique in its cluster [required]"),
    setting("metasrv", "HOST:PORT,…", None, "Addresses of one or more metasrv replicas [required]"),
    setting("addr", "HOST:PORT", None, "Address to listen on [required]"),
    setting(
        "advertise-addr",
        "HOST:PORT",
        None,
        "Address at which other nodes and metasrv reach this node [default: the value of --addr]",
    ),
    setting("database", "URL", None, "Connection string of the store"),
    setting("cluster-id", "N", Some("0"), "Id of the cluster, which is a namespace for node ids"),
    setting(
        "installation",
        "ID",
        None,
        "Use only replicas of this installation: its id, or the first 8 digits",
    ),
    setting("zone", "NAME", None, "Label for nodes that can fail together, such as those in one rack"),
    setting("host", "NAME", None, "Name of this node's machine. metasrv spreads regions over machines"),
    setting(
        "linger",
        "DURATION",
        Some("250ms"),
        "Time to keep serving after SIGTERM has moved the regions away",
    ),
    setting("tls-ca", "FILE", None, "The cluster's CA certificates (PEM). Enables TLS"),
    setting(
        "tls-certificate",
        "FILE",
        None,
        "This node's certificate (PEM), for its id and its advertised host",
    ),
    setting("tls-key", "FILE", None, "The certificate's private key (PEM)"),
    setting(
        "tls-clients",
        "required|none|off",
        Some("required"),
        "TLS mode of this node's port, if the node has a certificate. `required` demands a client certificate, \
         `none` accepts any TLS client, and `off` serves plaintext",
    ),
];

const PROGRAM: Program = Program { prefix: "DATANODE", settings: SETTINGS, others: &[] };

/// A service's client for metasrv, its port and its options, created from the standard settings.
///
/// Each setting is a flag, such as `--node-id`, or a variable, such as `DATANODE_NODE_ID`. `--help` lists them.
#[non_exhaustive]
pub struct Process {
    /// The client for [`Node::start_with`].
    pub client: MetaClient,
    /// The address that the node advertises.
    pub addr: String,
    /// The bound port, for [`http::serve`](super::http::serve).
    pub listener: Listener,
    /// The node's options. Change them before [`Process::join`].
    pub options: NodeOptions,
    /// The value of `--database`, or an empty string. It may contain a password.
    pub database: String,
}

impl std::fmt::Debug for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Process").field("addr", &self.addr).finish_non_exhaustive()
    }
}

impl Process {
    /// Reads the program's arguments and environment, and binds the port. `--help` prints the settings, and exits.
    ///
    /// # Errors
    /// A setting is missing or invalid, or the port cannot be bound.
    pub async fn from_env() -> Result<Process> {
        Process::from_args(std::env::args_os()).await
    }

    /// Like [`Process::from_env`], with other arguments. The first is the program's name. A program with its own
    /// command line can pass only that, and is then configured by the variables.
    ///
    /// # Errors
    /// As for [`Process::from_env`].
    pub async fn from_args(arguments: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Process> {
        let settings = read_settings(arguments.into_iter().map(Into::into), std::env::vars_os())?;
        Process::from_settings(&settings).await
    }

    /// Starts the node, as [`Node::start_with`] does. Returns it with the port that it has advertised.
    ///
    /// # Errors
    /// As for [`Node::start`].
    pub async fn join<S: Shard>(self, store: S::Store) -> Result<(Node<S>, Listener)> {
        let listener = self.listener.with_keyspace(self.client.config().cluster_id, S::KEYSPACE);
        Ok((Node::start_with(self.client, self.addr, store, self.options).await?, listener))
    }

    async fn from_settings(settings: &Reader) -> Result<Process> {
        let node_id = settings.required("node-id", value::node_id)?;
        let peers = settings.required("metasrv", |text| Ok(value::list(text)))?;
        let listen = settings.required("addr", |text| match address::host_and_port(text) {
            Some(_) => Ok(text),
            None => Err(format!("must be HOST:PORT, such as 127.0.0.1:{EXAMPLE_PORT}")),
        })?;
        let advertised =
            settings.optional("advertise-addr", |text| address::to_connect_to(text, EXAMPLE_PORT))?;
        // A wildcard address works among the processes of one machine.
        if advertised.is_none() && address::to_connect_to(listen, EXAMPLE_PORT).is_err() {
            tracing::warn!(addr = listen, "other machines cannot reach this address; set --advertise-addr");
        }
        let addr = advertised.unwrap_or_else(|| listen.to_owned());
        let linger = settings.required("linger", value::duration)?.max(Duration::from_millis(1));
        let mut options = NodeOptions { linger, ..NodeOptions::default() };
        (options.info.zone, options.info.host) = (settings.text("zone"), settings.text("host"));
        let clients = settings.required("tls-clients", |text| {
            match value::word(text, &["required", "none", "off"]) {
                Some("required") => Ok(Some(Clients::Required)),
                Some("none") => Ok(Some(Clients::None)),
                Some(_) => Ok(None),
                None => Err("must be required, none or off".to_owned()),
            }
        })?;
        let [ca, certificate, key] = TLS_FILES.map(|name| settings.settings.text(name).map(PathBuf::from));
        let files = TlsFiles::from_paths(ca, certificate, key).map_err(|missing| {
            let missing = TLS_FILES.get(missing).unwrap_or(&TLS_FILES[0]);
            Error::Failed(format!(
                "{missing} must be set, because --tls-ca, --tls-certificate and --tls-key go together"
            ))
        })?;

        let mut config = MetaClientConfig::new(peers, Role::Datanode, node_id);
        config.cluster_id = settings.required("cluster-id", value::number)?;
        config.pin = settings.optional("installation", str::parse)?;
        config.tls = files.clone().map(ClientTls::new).transpose().map_err(Error::failed)?;
        let client = MetaClient::try_new(config).map_err(Error::failed)?;
        let tcp = TcpListener::bind(listen).await;
        let tcp = tcp.map_err(|error| Error::Failed(format!("cannot listen on {listen}: {error}")))?;
        let listener = match files.filter(|files| files.own.is_some()).zip(clients) {
            Some((files, clients)) => Listener::with_tls(tcp, files, clients)?,
            None => Listener::plain(tcp),
        };
        options.info.port_has_tls = listener.has_tls();
        Ok(Process { client, addr, listener, options, database: settings.database.clone() })
    }
}

fn read_settings(
    arguments: impl Iterator<Item = OsString>,
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Reader> {
    let matches = match PROGRAM.augment(Command::new("service"), |_| true).try_get_matches_from(arguments) {
        Ok(matches) => matches,
        Err(help) if help.kind() == ErrorKind::DisplayHelp => help.exit(),
        // clap would quote a stray argument, which may be a URL with a password.
        Err(error) => {
            let message = metasrv_settings::without_secrets(&error.to_string());
            return Err(Error::failed(message.trim_start_matches("error: ").trim_end()));
        }
    };
    // A password may contain the quotes and comment signs that are removed from other values.
    let name = PROGRAM.variable("database");
    let (mut database, variables): (Vec<_>, Vec<_>) = variables.partition(|(it, _)| *it == *name);
    let database = database.pop().map(|(_, value)| value.into_string()).transpose();
    let database =
        database.map_err(|_| Error::Failed(format!("environment variable {name}: is not valid UTF-8")))?;
    let environment = Environment::read(&PROGRAM, variables);
    if let Some(problem) = environment.unreadable.iter().chain(&environment.misspelt).next() {
        return Err(Error::failed(problem));
    }
    environment.ignored.iter().for_each(|problem| tracing::warn!("{problem}"));
    let (mut settings, flags) = (Settings::with_defaults(&PROGRAM), PROGRAM.flag_values(&matches));
    settings.overlay(&PROGRAM, &environment, &flags);
    Ok(Reader { database: flags.get("database").cloned().or(database).unwrap_or_default(), settings })
}

/// Parses settings. An error names the setting, its value and its source.
struct Reader {
    settings: Settings,
    database: String,
}

impl Reader {
    fn text(&self, name: &str) -> String {
        self.settings.text(name).unwrap_or_default().to_owned()
    }

    fn optional<'a, T>(
        &'a self,
        name: &str,
        parse: impl FnOnce(&'a str) -> Result<T, String>,
    ) -> Result<Option<T>> {
        let parsed = self.settings.text(name).map(parse).transpose();
        parsed.map_err(|rule| Error::Failed(format!("{}: {rule}", self.settings.subject(name))))
    }

    fn required<'a, T>(&'a self, name: &str, parse: impl FnOnce(&'a str) -> Result<T, String>) -> Result<T> {
        let missing = || Error::Failed(format!("set --{name} or {}; see --help", PROGRAM.variable(name)));
        self.optional(name, parse)?.ok_or_else(missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "service --node-id 7 --metasrv 127.0.0.1:1,127.0.0.1:2";

    async fn start(line: &str, variables: &[(&str, &str)]) -> Result<Process> {
        let variables = variables.iter().map(|(name, value)| (name.into(), value.into()));
        Process::from_settings(&read_settings(line.split(' ').map(Into::into), variables)?).await
    }

    #[tokio::test]
    async fn flags_override_variables() {
        let addr = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
        let variables = [
            ("DATANODE_NODE_ID", "8"),
            ("DATANODE_ADDR", &addr),
            ("DATANODE_DATABASE", "host=db password='a #b'"),
        ];
        let process =
            start(&format!("{VALID} --advertise-addr a:1 --linger 2s --zone z"), &variables).await.unwrap();
        assert_eq!(
            (process.client.member_id(), process.client.peers().len(), process.addr.as_str()),
            (7, 2, "a:1")
        );
        assert_eq!((process.options.linger.as_secs(), process.options.info.zone.as_str()), (2, "z"));
        assert_eq!(process.database, "host=db password='a #b'");
        assert!(!process.listener.has_tls() && !process.options.info.port_has_tls);
    }

    #[tokio::test]
    async fn an_error_names_the_setting() {
        for (flags, variables, cause) in [
            ("", &[][..], "set --addr or DATANODE_ADDR"),
            (" --addr 7001", &[], "addr = \"7001\" (flag): must be HOST:PORT"),
            (" --addr a:1 --advertise-addr 0.0.0.0:7001", &[], "not a wildcard address"),
            (" --addr a:1 --tls-key k", &[], "tls-ca must be set"),
            (" --addr a:1 --tls-ca /absent", &[], "/absent"),
            (" --addr a:1 --tls-clients some", &[], "must be required, none or off"),
            (" --addr a:1", &[("DATANODE_TLS_CAA", "x")], "did you mean DATANODE_TLS_CA"),
            (" --addr a:1", &[("DATANODE_LINGER", "soon")], "environment DATANODE_LINGER"),
            (" postgres://app:secret@db", &[], "unexpected argument"),
        ] {
            let error = start(&format!("{VALID}{flags}"), variables).await.unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains("secret"), "{flags}: {error}");
        }
    }
}
