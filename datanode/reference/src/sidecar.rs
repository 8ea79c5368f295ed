//! `datanode sidecar`: reads its settings, binds its ports, and starts the application through [`WATCHDOG_COMMAND`]
//! and [`LAUNCH_COMMAND`].

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use clap::Args;
use datanode::shard::http::Listener;
use datanode::{NodeInfo, end_with_parent};
use datanode_sidecar::{Config, KeySource, Ports, RoutePattern, parse_ping_path, run_watchdog};
use futures_util::FutureExt as _;
use metasrv_client::{MetaClient, MetaClientConfig, Role, parse_address};
use metasrv_core::{automatic_id, keyspace};
use metasrv_settings::{address, log_filter, value};
use metasrv_tls::{CertificateUsage, Clients, FaultKind, Identity, TlsFiles};
use tokio::net::UdpSocket;

use crate::exit::{CommandFailure, EXIT_FAILURE};
use crate::flags::{LOCAL_REPLICA, METASRV_PORT, Reader, SidecarFlags};
use crate::logging::{self, LogFormat};
use crate::tls::DatanodeTls;
use crate::{options, port};

/// Name of the hidden subcommand that is the application's parent.
pub const WATCHDOG_COMMAND: &str = "watchdog";

/// Name of the hidden subcommand that turns into the application.
pub const LAUNCH_COMMAND: &str = "launch";

/// The port that error messages suggest.
const EXAMPLE_PORT: u16 = 8080;

/// Longest accepted time limit. It keeps deadlines from overflowing.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// Interval at which free memory is returned to the kernel.
const RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// The exit codes of a shell for a command that cannot be run, and for one that does not exist.
const EXIT_CANNOT_RUN: u8 = 126;
const EXIT_NO_COMMAND: u8 = 127;

/// The arguments of `datanode sidecar`.
#[derive(Args)]
pub struct SidecarOptions {
    /// Send requests whose path begins like this, such as /rooms/{key}, to the key's owner. Can be repeated
    #[arg(long = "route", value_name = "PATTERN", value_parser = RoutePattern::parse)]
    routes: Vec<RoutePattern>,
    /// Take the key of other requests from header:NAME, query:NAME, cookie:NAME or host. Can be repeated
    #[arg(long = "key", value_name = "SOURCE", value_parser = KeySource::parse)]
    keys: Vec<KeySource>,
    #[command(flatten)]
    flags: SidecarFlags,
    /// Take the addresses and certificates from this bundle
    #[arg(long, value_name = "DIR")]
    bundle: Option<PathBuf>,
    /// Disable a rule, for a test that must detect this
    #[cfg(feature = "failpoints")]
    #[arg(long, hide = true, value_parser = |name: &str| datanode_sidecar::Rule::named(name).ok_or("no such rule"))]
    without: Option<datanode_sidecar::Rule>,
    /// The application and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Returns the command for a hidden subcommand of this program, even if an upgrade has replaced its file.
fn own_command(subcommand: &str) -> Command {
    let mut command = Command::new("/proc/self/exe");
    // Another name keeps `pkill -f datanode` from killing a sidecar together with its watchdog.
    command.arg0("sidecar-child").arg(subcommand);
    command
}

/// The arguments of [`WATCHDOG_COMMAND`].
#[derive(Args)]
pub struct WatchdogOptions {
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl WatchdogOptions {
    /// Runs the application, until none of its processes is left.
    ///
    /// # Errors
    /// The application cannot be started.
    pub async fn run(self) -> Result<(), CommandFailure> {
        let mut launcher = own_command(LAUNCH_COMMAND);
        launcher.arg(format!("--parent={}", std::process::id())).arg("--").args(self.command);
        run_watchdog(launcher).await.map_err(|error| format!("cannot start the application: {error}").into())
    }
}

/// The arguments of [`LAUNCH_COMMAND`].
#[derive(Args)]
pub struct LaunchOptions {
    /// The watchdog's process id
    #[arg(long, value_name = "PID")]
    parent: u32,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl LaunchOptions {
    /// Replaces this process with the application, which the kernel kills if the watchdog dies. Returns only after a
    /// failure.
    pub fn exec(&self) -> CommandFailure {
        if let Err(error) = end_with_parent(self.parent) {
            return error.to_string().into();
        }
        // A signal to the application's group must not reach the watchdog.
        let _ = rustix::process::setsid();
        // The application would inherit this program's setting.
        let _ = rustix::thread::disable_transparent_huge_pages(false);
        let program = self.command.first().cloned().unwrap_or_default();
        let error = Command::new(&program).args(self.command.iter().skip(1)).exec();
        let code =
            if error.kind() == std::io::ErrorKind::NotFound { EXIT_NO_COMMAND } else { EXIT_CANNOT_RUN };
        CommandFailure { code, why: format!("cannot run {}: {error}", program.display()) }
    }
}

/// The validated settings of `datanode sidecar`.
pub struct Settings {
    /// The sidecar's configuration. `Config::addr` is empty unless `--advertise-addr` is set.
    config: Config,
    command: Vec<OsString>,
    addr: SocketAddr,
    public_addr: Option<SocketAddr>,
    http_addr: Option<SocketAddr>,
    port_tls: Option<(TlsFiles, Clients)>,
    log_level: String,
    log_format: LogFormat,
    warnings: Vec<String>,
}

fn timeout(least: Duration) -> impl Fn(&str) -> Result<Duration, String> {
    move |text| {
        let timeout = Some(value::duration(text)?).filter(|it| (least..=MAX_TIMEOUT).contains(it));
        timeout.ok_or_else(|| format!("must be from {} to 24h", value::format_duration(least)))
    }
}

fn number_up_to<T: TryFrom<usize>>(most: usize) -> impl Fn(&str) -> Result<T, String> {
    move |text| {
        let number = Some(value::number(text)?).filter(|number| (1..=most).contains(number));
        number.and_then(|number| T::try_from(number).ok()).ok_or_else(|| format!("must be from 1 to {most}"))
    }
}

impl SidecarOptions {
    /// Validates all flags and environment variables. Needs a runtime.
    ///
    /// # Errors
    /// One message per problem.
    pub fn check(self) -> Result<Settings, Vec<String>> {
        let mut reader = Reader::new(&self.flags.0, std::env::vars_os());
        reader.fall_back_to_bundle(self.bundle.as_deref());
        let name = reader.require("keyspace", |text| {
            keyspace::check_name(text).map(|()| text.to_owned()).map_err(|error| error.to_string())
        });
        let name = name.unwrap_or_default();
        let node_id = reader
            .get("node-id", options::node_id)
            .unwrap_or_else(|| automatic_id::new(&name, rand::random()).0);
        let replicas =
            reader.get("metasrv", |text| address::each_to_connect_to(text, METASRV_PORT, parse_address));
        let mut client = MetaClientConfig::new(
            replicas.unwrap_or_else(|| vec![LOCAL_REPLICA.to_owned()]),
            Role::Datanode,
            node_id,
        );
        let tls = DatanodeTls::read(&mut reader, None);
        (client.cluster_id, client.tls) =
            (reader.get("cluster-id", value::number).unwrap_or_default(), tls.client);
        client.pin = reader.get("installation", str::parse);
        let host = reader.text("host").unwrap_or_else(|| crate::describe_this_process().hostname);
        client.trace = std::mem::take(&mut client.trace).with_actor(&format!("{name}@{host}"));
        let client = MetaClient::try_new(client).map_err(|error| vec![error.to_string()])?;

        let mut config = Config::new(
            client,
            name,
            reader.get("advertise-addr", options::advertise_addr).unwrap_or_default(),
        );
        read_config(&mut reader, &mut config);
        (config.routes, config.keys) = (self.routes, self.keys);
        #[cfg(feature = "failpoints")]
        {
            config.without = self.without;
        }
        reader.problems.extend(check_mode(&mut config).err().map(str::to_owned));
        let mut listen = |name| reader.get(name, |text| address::to_listen_on(text, EXAMPLE_PORT));
        let addr = listen("addr").unwrap_or((Ipv4Addr::LOCALHOST, 0).into());
        let (public_addr, http_addr) = (listen("public-addr"), listen("http-addr"));
        let log_level = reader.get("log-level", log_filter).unwrap_or_default();
        let log_format = reader.get("log-format", LogFormat::parse).unwrap_or(LogFormat::Text);
        if !reader.problems.is_empty() {
            return Err(reader.problems);
        }
        let (command, port_tls, warnings) = (self.command, tls.port_settings, reader.warnings);
        Ok(Settings {
            config,
            command,
            addr,
            public_addr,
            http_addr,
            port_tls,
            log_level,
            log_format,
            warnings,
        })
    }
}

/// Checks that the flags which say what the sidecar does agree, and applies what `--while-owner` implies.
fn check_mode(config: &mut Config) -> Result<(), &'static str> {
    if config.runs_while_owner {
        if config.info.max_regions > 1 {
            return Err("--while-owner serves one region. Omit --max-regions, and start more sidecars");
        }
        (config.has_hooks, config.info.max_regions) = (false, 1);
    }
    if config.has_work && !config.has_hooks {
        return Err("--work calls a hook, so it excludes --no-hooks and --while-owner");
    }
    let flags = config.key_rules().flags;
    if flags.len() > keyspace::MAX_SIDECAR_ENTRIES
        || flags.iter().any(|it| it.len() > keyspace::MAX_KEY_RULE_BYTES)
    {
        return Err("--route and --key are limited to 1,024 flags, each of 1,024 bytes with its name");
    }
    if !config.has_work && !config.routes_requests() && !config.runs_while_owner {
        return Err(
            "the sidecar has nothing to do. Pass --work, or --route '/PATH/{key}', or --key, or --while-owner",
        );
    }
    Ok(())
}

/// Reads the settings that need no other. A setting with a problem gets an arbitrary value.
fn read_config(reader: &mut Reader, config: &mut Config) {
    config.has_work = reader.get("work", value::boolean).unwrap_or_default();
    config.has_hooks = !reader.get("no-hooks", value::boolean).unwrap_or_default();
    config.is_stateless = reader.get("stateless", value::boolean).unwrap_or_default();
    config.has_http2 = reader.get("app-http2", value::boolean).unwrap_or_default();
    config.runs_while_owner = reader.get("while-owner", value::boolean).unwrap_or_default();
    config.allows_overlap = reader.get("allow-overlap", value::boolean).unwrap_or_default();
    config.initial_regions = reader.get("regions", number_up_to(keyspace::MAX_INITIAL_REGIONS));
    config.app_port = reader.get("app-port", number_up_to(u16::MAX.into()));
    let (short, second) = (Duration::from_millis(100), Duration::from_secs(1));
    config.call_timeout = reader.get("call-timeout", timeout(short)).unwrap_or_default();
    config.limits_grpc = reader.is_given("call-timeout");
    config.start_timeout = reader.get("start-timeout", timeout(short)).unwrap_or_default();
    config.shutdown_timeout = reader.get("shutdown-timeout", timeout(Duration::ZERO)).unwrap_or_default();
    let hang_timeout = |text: &str| match value::duration(text)? {
        Duration::ZERO => Ok(Duration::ZERO),
        _ => timeout(second)(text).map_err(|rule| format!("{rule}, or 0s")),
    };
    config.hang_timeout = reader.get("hang-timeout", hang_timeout).unwrap_or_default();
    config.may_compute = !config.has_work && !reader.is_given("hang-timeout");
    config.ping_path = reader.get("ping-path", parse_ping_path);
    let process = crate::describe_this_process();
    config.info = NodeInfo {
        zone: reader.get("zone", options::label).unwrap_or_default(),
        host: reader.get("host", options::label).unwrap_or_else(|| process.hostname.clone()),
        weight: reader.get("weight", options::weight).unwrap_or_default(),
        max_regions: reader.get("max-regions", value::number).unwrap_or_default(),
        ..process
    };
}

/// Runs the sidecar. Returns its exit code, and the cause of a failure.
pub async fn run(settings: Settings) -> Result<(u8, Option<String>), CommandFailure> {
    let Settings {
        mut config,
        command,
        addr,
        public_addr,
        http_addr,
        port_tls,
        log_level,
        log_format,
        warnings,
    } = settings;
    logging::start(&log_level, log_format, None)?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    let tcp = port::listen(addr, "--addr").await?;
    if config.addr.is_empty() {
        let bound = tcp.local_addr().map_err(|error| format!("--addr: {error}"))?;
        config.addr = reachable_addr(bound, config.client.peers()).await?.to_string();
    }
    let advertised = match port_tls {
        Some((files, clients)) => {
            config.addr = certified_addr(&config, &files);
            let secure = if config.has_http2 { Listener::with_tls_and_http2 } else { Listener::with_tls };
            secure(tcp, files, clients).map_err(|error| error.to_string())?
        }
        None => Listener::plain(tcp),
    };
    let public = match public_addr {
        // Binding now shows a mistake before the application starts.
        Some(addr) => {
            drop(port::listen(addr, "--public-addr").await?);
            Some(port::listen(addr, "--public-addr").boxed())
        }
        None => None,
    };
    let status = match http_addr {
        Some(addr) => Some(port::listen(addr, "--http-addr").await?),
        None => None,
    };
    tokio::spawn(release_memory());
    let mut watchdog = own_command(WATCHDOG_COMMAND);
    watchdog.arg("--").args(command);
    let exit = datanode_sidecar::run(config, watchdog, Ports { advertised, public, status }).await;
    Ok((exit.code, exit.why))
}

/// Returns the memory that a crowd of clients has left behind to the kernel.
async fn release_memory() {
    // The allocator starts before `main` disables huge pages, and would release only free ranges of 2 MiB.
    mimalloc::option_set(mimalloc::sys::mi_option_allow_thp, 0);
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        // The allocator releases memory only during other work, of which an idle sidecar has little.
        mimalloc::collect(true);
    }
}

/// Replaces a wildcard with the address from which this machine reaches a replica.
async fn reachable_addr(bound: SocketAddr, replicas: &[String]) -> Result<SocketAddr, CommandFailure> {
    if !bound.ip().is_unspecified() {
        return Ok(bound);
    }
    if let Some(source) = route_from(bound.ip(), replicas).await {
        return Ok(SocketAddr::new(source.to_canonical(), bound.port()));
    }
    let (addresses, needs_ipv6) = (
        replicas.join(","),
        bound.is_ipv4() && route_from(Ipv6Addr::UNSPECIFIED.into(), replicas).await.is_some(),
    );
    let why = match needs_ipv6 {
        true => format!(
            "--addr {bound} is only for IPv4, but this machine reaches metasrv at {addresses} only over IPv6. Pass --addr \
             '[::]:{}'",
            bound.port()
        ),
        false => {
            format!("cannot find a route to metasrv at {addresses}. Check --metasrv, or set --advertise-addr")
        }
    };
    Err(CommandFailure { code: EXIT_FAILURE, why })
}

/// Returns the address from which a socket on `wildcard` reaches a replica.
async fn route_from(wildcard: IpAddr, replicas: &[String]) -> Option<IpAddr> {
    for replica in replicas {
        // Connecting a UDP socket only selects a route, and sends nothing.
        let source = async {
            let socket = UdpSocket::bind((wildcard, 0)).await?;
            socket.connect(replica.rsplit('@').next().unwrap_or(replica)).await?;
            socket.local_addr()
        };
        if let Ok(source) = source.await {
            return Some(source.ip());
        }
    }
    None
}

/// Returns the address to advertise with TLS. The certificate of a keyspace's sidecars cannot name their IP addresses,
/// so peers must expect its common host name.
fn certified_addr(config: &Config, files: &TlsFiles) -> String {
    let host = Identity::sidecar_host(&config.keyspace);
    let usage = CertificateUsage { host: Some(&host), is_client: true, name: None };
    let faults = files.faults(&usage, SystemTime::now());
    let has_host = faults.is_ok_and(|faults| faults.iter().all(|fault| fault.kind == FaultKind::Time));
    match config.addr.parse::<SocketAddr>() {
        Ok(addr) if has_host => format!("{host}@{addr}"),
        _ => config.addr.clone(),
    }
}
