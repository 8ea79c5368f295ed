//! The reference datanode, `datanode run`: an embedder of the SDK like any other. Its regions are persistent key-value stores, in a
//! directory or on a bucket, and a write is accepted only while the region's lease says so. This is how the world sees that leases mean something.
//!
//! | file | what |
//! | --- | --- |
//! | `lib.rs` | the command line; build, run, drain |
//! | `flags.rs`, `options.rs` | what can be set; checked as a whole |
//! | `storage.rs` | the directory that the regions are in: its identity |
//! | `record.rs` | what the regions' files are made of |
//! | `segment.rs` | the files of one region: a segment for each epoch, claimed, then sealed |
//! | `region.rs` | one region: a key-value store whose older writers are fenced; the argument why nothing is lost |
//! | `region/reading.rs` | reading it from its segments, and noticing that some are missing |
//! | `region/take_over.rs` | copying the pairs of a split or merge |
//! | `region/last_listing.rs` | its newest epoch, without listing a directory that has not changed |
//! | `content.rs`, `error.rs` | its pairs; why it does not do what is asked |
//! | `marker.rs` | what tells a new region from one whose files are missing |
//! | `range_log.rs`, `listing.rs` | the ranges that regions have had, and the list of stored regions |
//! | `regions.rs` | all open regions, as the SDK's `RegionServer` |
//! | `backend.rs` | what the service needs of a storage |
//! | `bucket.rs`, `bucket/` | `--storage`: regions on a bucket, through the crate `datanode-object`; `datanode storage` |
//! | `client.rs` | `datanode put`, `get`, `delete` and `scan` |
//! | `logging.rs` | what is logged, and spans where they are exported |
//! | `worker.rs` | `--supervised`: how the worker is started, and what it is told |
//! | `health.rs` | a probe for images without a shell |
//! | `inspect.rs` | what the regions' files say about who wrote what |
//! | `write_intervals.rs` | a witness for tests: when was written, by whom |
//! | `interception.rs` | hooks before file operations, for the interruption test |
//! | `kept_rights.rs` | a node that breaks the rule, for a test of the tests |
//! | `service.rs` | the gRPC service `KeyValue` |
//! | `put_stream.rs` | the gRPC service `KeyValueStream`: many puts on one call |
//! | `port.rs` | where they are served, plain or with TLS |
//! | `secure.rs` | the flags of TLS |

mod backend;
#[cfg_attr(not(feature = "object"), path = "bucket/absent.rs")]
mod bucket;
mod client;
mod content;
mod error;
mod flags;
mod health;
mod inspect;
#[doc(hidden)]
pub mod interception;
mod kept_rights;
mod listing;
mod logging;
mod marker;
mod options;
mod port;
mod put_stream;
mod range_log;
mod record;
mod region;
mod regions;
mod secure;
mod segment;
mod service;
mod storage;
mod worker;
mod write_intervals;

#[cfg(test)]
mod loss_tests;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Parser, Subcommand};
use datanode::{DataDirectory, HeartbeatTask, HeartbeatTaskOptions, Incarnation, TaskEnd, wall_clock_ms};
use metasrv_client::MetaClient;
use metasrv_proto::admin::key_value_server::KeyValueServer;
use metasrv_proto::admin::key_value_stream_server::KeyValueStreamServer;
use metasrv_proto::meta::NodeInfo;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tonic_health::ServingStatus;

use backend::Backend;
use health::HealthOptions;
use inspect::InspectOptions;
use options::{Options, Settings};
use put_stream::PutStreams;
use record::Owner;
use regions::Regions;
use service::KeyValueService;
use storage::StorageDirectory;
use worker::WorkerOptions;
use write_intervals::WriteIntervals;

/// The command line is wrong: EX_USAGE of sysexits.h. Nothing was started.
const USAGE: u8 = 64;

/// It did not work, or ended without being asked to.
const FAILED: u8 = 1;

/// A newer process with the same id took over: starting this one again would take it back, and so on for ever.
const SUPERSEDED: u8 = 3;

/// `datanode get` found no value, or the keyspace does not exist.
const NOT_FOUND: u8 = 4;

/// Requests that are under way when the regions have gone have so long.
const REQUESTS_END: Duration = Duration::from_secs(1);

/// Time between two looks whether metasrv has told its identity.
const LOOK: Duration = Duration::from_millis(200);

/// Threads for what may block and is no work of regions.
const OTHERS: usize = 8;

/// A thread that blocked is kept for so long: after a pause of some seconds as many puts come at once as before.
const IDLE: Duration = Duration::from_secs(60);

#[derive(Parser)]
#[command(name = "datanode", version, about = "The reference datanode: regions that are key-value stores")]
#[command(subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a datanode until SIGTERM or SIGINT
    Run(Box<Options>),
    /// Set the value of a key
    Put(client::PutOptions),
    /// Print the value of a key; exit code 4 if it has none
    Get(client::GetOptions),
    /// Remove a key
    Delete(client::DeleteOptions),
    /// Print the keys and values of a keyspace
    Scan(client::ScanOptions),
    /// Check a bucket, or free the space of dropped regions
    #[cfg(feature = "object")]
    #[command(subcommand)]
    Storage(bucket::StorageCommand),
    /// Say what the files of all regions contain, and whether they are consistent
    Inspect(InspectOptions),
    /// Ask the datanode on this machine whether it serves: exit code 0 or 1
    Health(HealthOptions),
    /// Print a script that completes commands and flags in a shell
    Completions {
        /// Which shell
        shell: clap_complete::Shell,
    },
    /// What `run --supervised` starts
    #[command(name = worker::WORKER, hide = true)]
    Worker(Box<WorkerOptions>),
}

/// Why it ended without being asked to.
struct Failure {
    code: u8,
    why: String,
}

impl From<String> for Failure {
    fn from(why: String) -> Failure {
        Failure { code: FAILED, why }
    }
}

/// Linux doubles the table of file descriptors when it is full. In a process with threads, every `open` then waits for tens of milliseconds:
/// just when regions arrive. So it is grown once, at the start.
fn make_room_for_files() {
    let allowed = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    // If this fails, the table grows later.
    let _ = rustix::io::fcntl_dupfd_cloexec(
        std::io::stderr(),
        i32::from(u16::try_from(allowed).unwrap_or(u16::MAX)) - 1,
    );
}

/// Runs the command that the process was started with.
pub fn main() -> ExitCode {
    // The allocator asks for pages of 2 MiB. Clearing one stalls a thread for milliseconds in a virtual machine, and many are needed just when
    // regions arrive. A kernel without such pages refuses.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // There is nobody left to tell if the terminal is gone.
            let _ = error.print();
            return if error.use_stderr() { ExitCode::from(USAGE) } else { ExitCode::SUCCESS };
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
                Err(error) => failed(FAILED, &error.to_string()),
            };
        }
        Command::Health(options) => {
            return run_command(async {
                // A failed write to stdout is ignored, because the exit code reports the result.
                let _ = std::io::stdout().write_all(health::ask(&options).await?.as_bytes());
                Ok(())
            });
        }
        Command::Put(options) => return run_command(client::put(options)),
        Command::Get(options) => return run_command(client::get(options)),
        Command::Delete(options) => return run_command(client::delete(options)),
        Command::Scan(options) => return run_command(client::scan(options)),
        #[cfg(feature = "object")]
        Command::Storage(command) => return run_command(command.run()),
        Command::Run(options) => (*options, None),
        Command::Worker(worker) => match worker.tie() {
            Ok(()) => (worker.options, Some(worker.incarnation)),
            Err(error) => return failed(FAILED, &error),
        },
    };
    let settings = match options.check() {
        Ok(settings) => settings,
        Err(problems) => {
            for problem in problems {
                eprintln!("error: {problem}");
            }
            return ExitCode::from(USAGE);
        }
    };
    make_room_for_files();
    let result = match settings.supervised && incarnation.is_none() {
        true => begin_supervisor(settings),
        false => begin(settings, incarnation).map(|()| 0),
    };
    match result {
        Ok(code) => ExitCode::from(code),
        Err(Failure { code, why }) => failed(code, &why),
    }
}

/// Runs a command other than `run` on one thread.
fn run_command(command: impl Future<Output = Result<(), Failure>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(|error| error.to_string().into()).and_then(|runtime| runtime.block_on(command)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { code, why }) => failed(code, &why),
    }
}

fn failed(code: u8, why: &str) -> ExitCode {
    eprintln!("error: {why}");
    ExitCode::from(code)
}

fn begin_supervisor(settings: Settings) -> Result<u8, Failure> {
    // One thread: see the module.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    // Its worker does what there is to be traced.
    logging::start(&settings.log_level, None)?;
    // What follows `run` is the worker's as well.
    let arguments = std::env::args_os().skip(2).collect();
    Ok(runtime.block_on(worker::supervise(settings, arguments))?)
}

fn begin(settings: Settings, incarnation: Option<Incarnation>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        // Names of replicas are looked up there too, also while the disk hangs.
        .max_blocking_threads(regions::AT_WORK + regions::OPENING + OTHERS)
        .thread_keep_alive(IDLE)
        .build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let exporting = {
        let _inside = runtime.enter();
        let exporting = logging::start(&settings.log_level, settings.otlp.as_ref())?;
        settings.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        exporting
    };
    let result = {
        // At its end it sends what is left, by the runtime.
        let _exporting = exporting;
        runtime.block_on(run(settings, incarnation))
    };
    // Whatever still blocks a thread has had its time.
    runtime.shutdown_background();
    result
}

async fn run(settings: Settings, incarnation: Option<Incarnation>) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate()).map_err(|error| error.to_string())?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(|error| error.to_string())?;
    let directory = DataDirectory::open(&settings.data).map_err(|error| format!("--data: {error}"))?;
    let listener = metasrv_tls::listen(settings.grpc_addr)
        .await
        .map_err(|error| format!("cannot listen on {} (--grpc-addr): {error}", settings.grpc_addr))?;

    let node = settings.client.member_id;
    let mut client_config = settings.client.clone();
    client_config.installation = directory.installation().map_err(|error| error.to_string())?;
    let client = MetaClient::try_new(client_config).map_err(|error| error.to_string())?;
    let regions = match &settings.bucket {
        Some(bucket) => tokio::select! {
            biased;
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
            regions = bucket.connect() => regions?,
        },
        None => open_directory(&settings, &directory, &client)?,
    };
    let mut options = HeartbeatTaskOptions::new(client.clone(), settings.advertise_addr, regions.clone());
    options.interval = settings.heartbeat_interval;
    options.info = NodeInfo { zone: settings.zone, weight: settings.weight, ..describe_this_process() };
    options.info.host = settings.host.unwrap_or_else(|| options.info.hostname.clone());
    options = options.with_keyspaces(settings.keyspaces);
    options.directory_lock = directory.evidence();
    options.incarnation = incarnation;
    let task = Arc::new(HeartbeatTask::try_new(options).map_err(|error| error.to_string())?);
    task.set_renewal_lane(settings.renewal_lane);
    task.start();

    let (close, closed) = watch::channel(false);
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_service_status("", ServingStatus::Serving).await;
    let key_value = Arc::new(KeyValueService::new(node, regions, Arc::clone(task.keeper())));
    let streams = PutStreams::new(Arc::clone(&key_value), closed.clone());
    let router = port::builder()
        .add_service(KeyValueServer::from_arc(key_value).max_decoding_message_size(service::MESSAGE_BYTES))
        .add_service(KeyValueStreamServer::new(streams).max_decoding_message_size(service::MESSAGE_BYTES))
        .add_service(health_service)
        .add_service(reflection()?);
    let mut server = port::serve(router, listener, settings.port_tls, port::told(closed));
    let remember = remember_installation(&client, &directory);
    tokio::pin!(remember);
    let mut remembered = false;

    let ended = loop {
        tokio::select! {
            biased;
            _ = terminate.recv() => break Ok(()),
            _ = interrupt.recv() => break Ok(()),
            ended = task.ended() => break match ended {
                TaskEnd::Stopped => Ok(()),
                TaskEnd::Superseded(why) => {
                    let why = format!("this process is superseded: {why}");
                    Err(Failure { code: SUPERSEDED, why })
                }
                TaskEnd::Failed(why) => Err(why.into()),
            },
            result = &mut server => break result.map_err(|error| format!("the gRPC server failed: {error}").into()),
            result = &mut remember, if !remembered => match result {
                Ok(()) => remembered = true,
                Err(error) => break Err(error.to_string().into()),
            },
        }
    };
    let ending = async {
        if ended.is_ok() {
            let limit = settings.shutdown_timeout.saturating_sub(REQUESTS_END);
            tracing::info!(
                ?limit,
                "ending: regions move to other datanodes; a second signal ends it at once"
            );
            if let Err(error) = task.shutdown(limit).await {
                tracing::warn!(%error, "some regions have no writer until another datanode has opened them");
            }
        }
        close.send_replace(true);
        let _ = tokio::time::timeout(REQUESTS_END, &mut server).await;
    };
    tokio::select! {
        biased;
        () = ending => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    ended
}

fn open_directory(
    settings: &Settings,
    directory: &DataDirectory,
    client: &MetaClient,
) -> Result<Arc<dyn Backend>, String> {
    let storage = open_storage(settings.shared.clone(), directory)?;
    let node = settings.client.member_id;
    let intervals = settings.write_intervals.as_ref().map(|path| {
        WriteIntervals::open(path, node)
            .map_err(|error| format!("{} (--write-intervals): {error}", path.display()))
    });
    let (owner, client) = (Owner { node, directory: directory.identity() }, client.clone());
    let installation = Box::new(move || client.installation());
    Ok(Arc::new(Regions::new(
        storage,
        owner,
        installation,
        intervals.transpose()?,
        settings.write_without_right,
    )))
}

fn open_storage(shared: Option<PathBuf>, directory: &DataDirectory) -> Result<StorageDirectory, String> {
    let (path, setting) = match shared {
        Some(path) => (path, "--shared"),
        None => (directory.path().join("regions"), "--data"),
    };
    let storage = StorageDirectory::open(&path, directory)
        .map_err(|error| format!("the storage of the regions, {} ({setting}): {error}", path.display()))?;
    let id = storage.describe().id;
    tracing::info!(storage = id, path = %path.display(), "the regions are in this storage");
    if setting == "--data" {
        tracing::warn!(
            "the regions are in this datanode's own directory, so they cannot move to another datanode, and have no writer while this \
             one is away. Start every datanode with --shared DIR, a directory that all of them see, or with --storage s3://BUCKET/PREFIX"
        );
    }
    Ok(storage)
}

/// Writes down which installation this node belongs to, once it was told: a later start refuses another one.
async fn remember_installation(client: &MetaClient, directory: &DataDirectory) -> std::io::Result<()> {
    loop {
        match client.installation() {
            0 => tokio::time::sleep(LOOK).await,
            installation => return directory.remember(installation),
        }
    }
}

fn describe_this_process() -> NodeInfo {
    let uname = rustix::system::uname();
    NodeInfo {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        hostname: uname.nodename().to_string_lossy().into_owned(),
        start_time_ms: wall_clock_ms(),
        cpus: std::thread::available_parallelism().map_or(0, |cpus| u32::try_from(cpus.get()).unwrap_or(0)),
        ..NodeInfo::default()
    }
}

fn reflection() -> Result<
    tonic_reflection::server::v1::ServerReflectionServer<impl tonic_reflection::server::v1::ServerReflection>,
    String,
> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(metasrv_proto::DESCRIPTOR)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(|error| format!("our own descriptor does not decode: {error}"))
}
