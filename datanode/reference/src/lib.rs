//! The reference datanode, `datanode run`: a key-value store built on the SDK's public API.
//!
//! Each region is a persistent key-value store in a directory or on a bucket. The user's guide is
//! `docs/deploy/key-value-store.md`. To write your own datanode, depend on the `datanode` crate instead of this one.
//!
//! This file parses the command line, and starts, runs and drains the datanode.

mod access;
mod backend;
#[cfg_attr(not(feature = "object"), path = "bucket/absent.rs")]
mod bucket;
mod check_file;
mod client;
mod content;
mod descriptors;
mod error;
mod exit;
mod flags;
mod health;
mod inspect;
#[doc(hidden)]
pub mod interception;
mod io_hooks;
mod listing;
mod logging;
mod marker;
mod metrics;
mod options;
mod port;
mod put_stream;
mod range_log;
mod record;
mod region;
mod regions;
mod replaced;
mod segment;
mod service;
mod sidecar;
mod stale_guards;
mod storage;
mod tls;
mod warm_up;
mod worker;
mod write_intervals;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Parser, Subcommand};
use datanode::client::wall_clock_ms;
use datanode::{DataDirectory, HeartbeatTask, HeartbeatTaskOptions, Incarnation, TaskEnd};
use metasrv_client::MetaClient;
use metasrv_proto::admin::key_value_server::KeyValueServer;
use metasrv_proto::admin::key_value_stream_server::KeyValueStreamServer;
use metasrv_proto::meta::NodeInfo;
use metasrv_settings::build;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tonic::transport::server::Router;
use tonic_health::ServingStatus;

use access::DataAccess;
use backend::Backend;
use descriptors::Descriptors;
use exit::{CommandFailure, EXIT_FAILURE, EXIT_SUPERSEDED, EXIT_USAGE};
use health::HealthOptions;
use inspect::InspectOptions;
use options::{Options, Settings};
use put_stream::PutStreams;
use record::Owner;
use regions::Regions;
use service::KeyValueService;
use storage::StorageDirectory;
use warm_up::WarmUpLimit;
use worker::WorkerOptions;
use write_intervals::WriteIntervals;

/// Time that in-flight requests get to finish during shutdown, after the regions have moved away.
const REQUEST_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between checks for whether metasrv's identity has changed.
const INSTALLATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Number of blocking threads reserved for work other than region I/O. The storage check takes one.
const SPARE_BLOCKING_THREADS: usize = 9;

/// Time for which an idle blocking thread is kept. The same burst of puts usually returns after a pause of a
/// few seconds.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(60);

#[derive(Parser)]
#[command(name = "datanode", version = build::version_with_commit())]
#[command(about = "Run the reference datanode, a key-value store, or a sidecar for your own application")]
#[command(max_term_width = 100, after_help = "Example:\n  datanode put --keyspace users ada 1815")]
#[command(subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a datanode until it receives SIGTERM or SIGINT
    #[command(
        after_help = "Example:\n  datanode run --node-id 1 --metasrv 127.0.0.1:3002 --data d1 --shared regions"
    )]
    Run(Box<Options>),
    /// Run an application in any language as a datanode, and call it over HTTP
    #[command(
        after_help = "Example:\n  datanode sidecar --keyspace jobs --regions 8 --work -- python3 worker.py"
    )]
    Sidecar(Box<sidecar::SidecarOptions>),
    /// Set the value of a key
    #[command(after_help = "Example:\n  datanode put --keyspace users ada 1815")]
    Put(client::PutOptions),
    /// Print the value of a key. Exits with 4 if the key does not exist
    #[command(after_help = "Example:\n  datanode get --keyspace users ada")]
    Get(client::GetOptions),
    /// Delete a key
    #[command(after_help = "Example:\n  datanode delete --keyspace users ada")]
    Delete(client::DeleteOptions),
    /// Print the keys and values of a keyspace
    #[command(after_help = "Example:\n  datanode scan --keyspace users --prefix a --limit 10")]
    Scan(client::ScanOptions),
    /// Check, back up or restore a bucket, or free the space of dropped regions
    #[cfg(feature = "object")]
    #[command(subcommand)]
    #[command(after_help = "Example:\n  datanode storage check --storage s3://my-bucket/regions")]
    Storage(bucket::StorageCommand),
    #[cfg(not(feature = "object"))]
    #[command(hide = true, disable_help_flag = true)]
    Storage {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        _arguments: Vec<String>,
    },
    /// List the data files (segments) of all regions as JSON, and check that they are consistent
    #[command(after_help = "Example:\n  datanode inspect regions")]
    Inspect(InspectOptions),
    /// Check whether the datanode on this machine is serving. Exits with 1 if it is not
    #[command(after_help = "Example:\n  datanode health --grpc-addr 127.0.0.1:4001 --verbose")]
    Health(HealthOptions),
    /// Print a shell completion script
    #[command(after_help = "Example:\n  datanode completions bash")]
    Completions {
        /// The shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Run the worker process of `run --supervised`
    #[command(name = worker::WORKER_COMMAND, hide = true)]
    Worker(Box<WorkerOptions>),
    /// Run the watchdog of `sidecar`
    #[command(name = sidecar::WATCHDOG_COMMAND, hide = true)]
    Watchdog(sidecar::WatchdogOptions),
    /// Run the application of `sidecar`
    #[command(name = sidecar::LAUNCH_COMMAND, hide = true)]
    Launch(sidecar::LaunchOptions),
}

/// Runs the command that the process was started with.
pub fn main() -> ExitCode {
    // Disable the 2 MiB pages that the allocator requests. In a virtual machine, zeroing one stalls a thread
    // for milliseconds, and many are needed just when regions arrive. The call fails on a kernel without huge
    // pages.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // A failure to print cannot be reported anywhere.
            let _ = error.print();
            return if error.use_stderr() { ExitCode::from(EXIT_USAGE) } else { ExitCode::SUCCESS };
        }
    };
    let (options, incarnation) = match cli.command {
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(
                shell,
                &mut <Cli as clap::CommandFactory>::command(),
                "datanode",
                &mut script,
            );
            return std::io::stdout().write_all(&script).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
        }
        Command::Inspect(options) => {
            return match inspect::inspect(&options, &mut std::io::stdout().lock()) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => report_failure(EXIT_FAILURE, &error.to_string()),
            };
        }
        Command::Health(options) => {
            return run_command(async {
                // A failed write to stdout is ignored, because the exit code reports the result.
                let _ = std::io::stdout().write_all(health::probe(&options).await?.as_bytes());
                Ok(())
            });
        }
        Command::Put(options) => return run_command(client::put(options)),
        Command::Get(options) => return run_command(client::get(options)),
        Command::Delete(options) => return run_command(client::delete(options)),
        Command::Scan(options) => return run_command(client::scan(options)),
        #[cfg(feature = "object")]
        Command::Storage(command) => return run_command(command.run()),
        #[cfg(not(feature = "object"))]
        Command::Storage { .. } => return report_failure(EXIT_USAGE, bucket::NOT_BUILT),
        Command::Sidecar(options) => return run_sidecar(*options),
        Command::Watchdog(options) => return run_command(options.run()),
        Command::Launch(options) => {
            let CommandFailure { code, why } = options.exec();
            return report_failure(code, &why);
        }
        Command::Run(options) => (*options, None),
        Command::Worker(worker) => match worker.tie_to_parent() {
            Ok(()) => (worker.options, Some(worker.incarnation)),
            Err(error) => return report_failure(EXIT_FAILURE, &error),
        },
    };
    let settings = match options.check() {
        Ok(settings) => settings,
        Err(problems) => return report_usage(&problems),
    };
    let descriptors = Descriptors::acquire();
    let result = match settings.supervised && incarnation.is_none() {
        true => run_supervisor(settings),
        false => run_datanode(settings, incarnation, descriptors).map(|()| 0),
    };
    metasrv_trace::stderr::finish(result.as_ref().err().map(|failure| failure.why.as_str()));
    ExitCode::from(result.unwrap_or_else(|failure| failure.code))
}

/// Runs a command other than `run` on a single-threaded runtime.
fn run_command(command: impl Future<Output = Result<(), CommandFailure>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.map_err(runtime_failure).and_then(|runtime| {
        let result = runtime.block_on(command);
        // Dropping the runtime would wait for name lookups, and that of a dead machine can hang.
        runtime.shutdown_background();
        result
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(CommandFailure { code, why }) => report_failure(code, &why),
    }
}

fn runtime_failure(error: std::io::Error) -> CommandFailure {
    format!("cannot start the async runtime: {error}. Check the limits of threads and open files").into()
}

fn report_failure(code: u8, why: &str) -> ExitCode {
    eprintln!("error: {}", metasrv_settings::escape::escape_except(why, &['\n']));
    ExitCode::from(code)
}

fn report_usage(problems: &[String]) -> ExitCode {
    problems.iter().for_each(|problem| eprintln!("error: {problem}"));
    ExitCode::from(EXIT_USAGE)
}

fn run_sidecar(options: sidecar::SidecarOptions) -> ExitCode {
    // With one thread, no child is reaped during a search for the application's processes.
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_failure(EXIT_FAILURE, &runtime_failure(error).why),
    };
    let code = runtime.block_on(async {
        let ended = match options.check() {
            Ok(settings) => sidecar::run(settings).await,
            Err(problems) => return report_usage(&problems),
        };
        let (code, why) = ended.unwrap_or_else(|failure| (failure.code, Some(failure.why)));
        metasrv_trace::stderr::finish(why.as_deref());
        ExitCode::from(code)
    });
    runtime.shutdown_background();
    code
}

fn run_supervisor(settings: Settings) -> Result<u8, CommandFailure> {
    // The supervisor only waits for its worker and calls metasrv, so one thread is enough.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(runtime_failure)?;
    // The supervisor exports no spans, because the worker does all traced work.
    logging::start(&settings.log_level, settings.log_format, None)?;
    // The worker receives every argument that follows `run`.
    let arguments = std::env::args_os().skip(2).collect();
    Ok(runtime.block_on(worker::supervise(settings, arguments))?)
}

fn run_datanode(
    settings: Settings,
    incarnation: Option<Incarnation>,
    descriptors: Descriptors,
) -> Result<(), CommandFailure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        // DNS lookups of metasrv replicas also use this pool, and need a free thread while the disk hangs.
        .max_blocking_threads(
            regions::MAX_IO_THREADS
                + regions::MAX_OPEN_THREADS
                + regions::MAX_FOLLOW_THREADS
                + SPARE_BLOCKING_THREADS,
        )
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        .build();
    let runtime = runtime.map_err(runtime_failure)?;
    let exporting = {
        let _inside = runtime.enter();
        let exporting = logging::start(&settings.log_level, settings.log_format, settings.otlp.as_ref())?;
        tracing::info!(
            version = build::VERSION,
            commit = build::commit(),
            node_id = settings.client.member_id,
            "starting the datanode"
        );
        settings.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        exporting
    };
    let result = {
        // Dropping the exporter flushes the remaining spans, which needs the runtime to be alive.
        let _exporting = exporting;
        runtime.block_on(run(settings, incarnation, descriptors))
    };
    // Do not wait for threads that are still blocked: the shutdown timeout has passed.
    runtime.shutdown_background();
    result
}

/// The resources that a datanode needs before its first heartbeat.
struct Prepared {
    directory: DataDirectory,
    listener: TcpListener,
    http: Option<datanode::shard::http::Listener>,
    client: MetaClient,
    regions: Arc<dyn Backend>,
}

async fn prepare(settings: &Settings, descriptors: Descriptors) -> Result<Prepared, String> {
    let directory = DataDirectory::open(&settings.data).map_err(|error| format!("--data: {error}"))?;
    let listener = port::listen(settings.grpc_addr, "--grpc-addr").await?;
    let http = match settings.http_addr {
        Some(addr) => Some(metrics::listen(addr, settings.http_tls.clone()).await?),
        None => None,
    };
    let mut client_config = settings.client.clone();
    let earlier = directory.cluster().map_err(|error| error.to_string())?;
    client_config.installation = earlier.installation;
    let client = MetaClient::try_new(client_config).map_err(|error| error.to_string())?;
    client.expect_identity(earlier);
    let regions = match &settings.bucket {
        Some(bucket) => bucket.connect(settings.client.member_id, settings.follow_interval).await?,
        None => open_directory(settings, &directory, &client, descriptors)?,
    };
    if let Some(catalog) = regions.abilities().catalog {
        // A datanode with an empty --data would otherwise join the new installation that replaces an erased one.
        client.expect_installation(catalog.installation().await.map_err(|error| error.message)?);
    }
    Ok(Prepared { directory, listener, http, client, regions })
}

async fn run(
    settings: Settings,
    incarnation: Option<Incarnation>,
    descriptors: Descriptors,
) -> Result<(), CommandFailure> {
    let handle = |kind| signal(kind).map_err(|error| format!("cannot install a signal handler: {error}"));
    let (mut terminate, mut interrupt) = (handle(SignalKind::terminate())?, handle(SignalKind::interrupt())?);
    let prepared = tokio::select! {
        biased;
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
        prepared = prepare(&settings, descriptors) => prepared,
    };
    let Prepared { directory, listener, http, client, regions } = match prepared {
        Ok(prepared) => prepared,
        Err(why) => {
            if let Ok(client) = MetaClient::try_new(settings.client.clone()) {
                client.report_start_failure(&why).await;
            }
            return Err(why.into());
        }
    };
    let node = settings.client.member_id;
    let mut options = task_options(&settings, client.clone(), regions.clone(), descriptors);
    (options.directory_lock, options.incarnation) = (directory.evidence(), incarnation);
    let task = Arc::new(HeartbeatTask::try_new(options).map_err(|error| error.to_string())?);
    task.set_renewal_lane(settings.renewal_lane);
    task.start();

    let (close, closed) = watch::channel(false);
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_service_status("", ServingStatus::Serving).await;
    let metrics = http.map(|http| metrics::start(http, Arc::clone(task.keeper()), settings.port_tls.clone()));
    let key_value = KeyValueService::new(node, Arc::clone(&regions), Arc::clone(task.keeper()))
        .with_access(DataAccess::new(client.clone()))
        .with_warm_up_limit(WarmUpLimit::start(Arc::clone(&task), settings.warm_up_limit))
        .with_metrics(metrics.transpose()?);
    let key_value = Arc::new(key_value);
    let router = add_services(key_value, closed.clone())?.add_service(health_service);
    let mut server =
        port::serve(router, (listener, descriptors), settings.port_tls, port::wait_for_shutdown(closed));
    let remember = remember_installation(&task, &client, &directory);
    tokio::pin!(remember);

    let ended = tokio::select! {
        biased;
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        ended = task.ended() => match ended {
            TaskEnd::Stopped => Ok(()),
            TaskEnd::Superseded(why) => {
                let why = format!("superseded by a newer process with the same --node-id: {why}");
                Err(CommandFailure { code: EXIT_SUPERSEDED, why })
            }
            TaskEnd::Failed(why) => Err(why.into()),
            end => Err(format!("the heartbeats have ended: {end:?}").into()),
        },
        why = regions.replaced() => {
            // The notice keeps the leader from blaming the exit on a region.
            let _ = task.shutdown(REQUEST_DRAIN_TIMEOUT).await;
            Err(why.into())
        }
        result = &mut server => result.map_err(|error| format!("the gRPC server failed: {error}").into()),
        error = &mut remember => Err(error.to_string().into()),
    };
    let ending = async {
        if ended.is_ok() {
            let limit = settings.shutdown_timeout.saturating_sub(REQUEST_DRAIN_TIMEOUT);
            tracing::info!(
                ?limit,
                "shutting down: moving regions to other datanodes; send a second signal to exit immediately"
            );
            if let Err(error) = task.shutdown(limit).await {
                tracing::warn!(%error, "some regions will have no writer until another datanode opens them");
            }
        }
        close.send_replace(true);
        let _ = tokio::time::timeout(REQUEST_DRAIN_TIMEOUT, &mut server).await;
    };
    tokio::select! {
        biased;
        () = ending => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    ended
}

fn task_options(
    settings: &Settings,
    client: MetaClient,
    regions: Arc<dyn Backend>,
    descriptors: Descriptors,
) -> HeartbeatTaskOptions {
    let mut options = HeartbeatTaskOptions::new(client, settings.advertise_addr.clone(), regions);
    options.interval = settings.heartbeat_interval;
    options.declares_fencing = settings.keep_to_leases.then_some(false);
    options.info =
        NodeInfo { zone: settings.zone.clone(), weight: settings.weight, ..describe_this_process() };
    options.info.host = settings.host.clone().unwrap_or_else(|| options.info.hostname.clone());
    let max_regions = match settings.bucket {
        Some(_) => settings.max_regions,
        None => descriptors.reported_limit(settings.max_regions),
    };
    options.with_keyspaces(settings.keyspaces.clone()).with_max_regions(max_regions)
}

/// Returns a router with the services for keys, and with reflection.
fn add_services(key_value: Arc<KeyValueService>, closed: watch::Receiver<bool>) -> Result<Router, String> {
    let streams = PutStreams::new(Arc::clone(&key_value), closed);
    Ok(port::builder()
        .add_service(
            KeyValueServer::from_arc(key_value).max_decoding_message_size(service::MAX_MESSAGE_BYTES),
        )
        .add_service(KeyValueStreamServer::new(streams).max_decoding_message_size(service::MAX_MESSAGE_BYTES))
        .add_service(reflection_service()?))
}

fn open_directory(
    settings: &Settings,
    directory: &DataDirectory,
    client: &MetaClient,
    descriptors: Descriptors,
) -> Result<Arc<dyn Backend>, String> {
    let storage = open_storage(settings.shared.clone(), directory)?;
    let node = settings.client.member_id;
    let intervals = settings.write_intervals.as_ref().map(|path| {
        WriteIntervals::open(path, node)
            .map_err(|error| format!("{} (--write-intervals): {error}", path.display()))
    });
    let (owner, client) = (Owner::new(node, directory), client.clone());
    let installation = Box::new(move || client.installation());
    let regions =
        Regions::new(storage, owner, installation, intervals.transpose()?, settings.write_without_right);
    Ok(Arc::new(
        regions.with_follow_interval(settings.follow_interval).with_max_writers(descriptors.max_regions()),
    ))
}

fn open_storage(shared: Option<PathBuf>, directory: &DataDirectory) -> Result<StorageDirectory, String> {
    let (path, setting) = match shared {
        Some(path) => (path, "--shared"),
        None => (directory.path().join("regions"), "--data"),
    };
    let storage = StorageDirectory::open(&path, directory)
        .and_then(|storage| storage.check_fence().map(|()| storage))
        .map_err(|error| format!("cannot open the region storage {} ({setting}): {error}", path.display()))?;
    let id = storage.describe().id;
    tracing::info!(storage = id, path = %path.display(), "opened the region storage");
    if setting == "--data" {
        tracing::warn!(
            "the regions are stored in this datanode's own directory, so they cannot move to another \
             datanode, and have no writer while this datanode is down. Start every datanode with the same \
             --shared DIR, or with --storage s3://BUCKET/PREFIX"
        );
    }
    Ok(storage)
}

/// Keeps the client's installation and lineage in the data directory, so that a later start joins no other cluster. Returns only
/// after an error.
async fn remember_installation(
    task: &HeartbeatTask,
    client: &MetaClient,
    directory: &DataDirectory,
) -> std::io::Error {
    let mut stored = metasrv_client::Identity::UNKNOWN;
    loop {
        // Until metasrv has accepted the datanode, the id may be that of a mistyped storage.
        let identity = client.identity();
        if task.responses() > 0 && identity != stored {
            match directory.remember_cluster(identity) {
                Ok(()) => stored = identity,
                Err(error)
                    if !stored.is_known() && directory.installation().ok() != Some(identity.installation) =>
                {
                    return error;
                }
                // A full disk must not stop a datanode whose installation is recorded.
                Err(error) => tracing::debug!(%error, "cannot record the cluster's lineage"),
            }
        }
        tokio::time::sleep(INSTALLATION_POLL_INTERVAL).await;
    }
}

fn describe_this_process() -> NodeInfo {
    let uname = rustix::system::uname();
    NodeInfo {
        version: build::VERSION.to_owned(),
        git_commit: build::commit().to_owned(),
        hostname: uname.nodename().to_string_lossy().into_owned(),
        start_time_ms: wall_clock_ms(),
        cpus: std::thread::available_parallelism().map_or(0, |cpus| u32::try_from(cpus.get()).unwrap_or(0)),
        ..NodeInfo::default()
    }
}

fn reflection_service() -> Result<
    tonic_reflection::server::v1::ServerReflectionServer<impl tonic_reflection::server::v1::ServerReflection>,
    String,
> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(metasrv_proto::DESCRIPTOR)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(|error| format!("cannot decode the built-in protobuf descriptor, which is a bug: {error}"))
}

#[cfg(test)]
mod tests {
    mod loss;
}
