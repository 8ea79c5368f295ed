//! The command line of the `metasrv` binary, and its `serve` subcommand.

mod configuration;
mod health;

use std::future::Future;
use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Parser, Subcommand};
use metasrv_base::config::setting::Flags;
use metasrv_base::config::source::Settings;
use metasrv_base::config::{self, Config, ConfigErrors, LoadedConfig, Problem};
use metasrv_base::faults::Faults;
use metasrv_base::logging;
use metasrv_playground as playground;
use metasrv_server::heartbeat::embedded::EmbeddedHandler;
use metasrv_server::server::{self, ProcessContext};
use metasrv_store::installation::InstallationMode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Exit code for an invalid command line or configuration (`EX_USAGE` in sysexits.h). Nothing was started.
pub const EXIT_USAGE: u8 = 64;

/// Exit code for a failure at runtime.
pub const EXIT_FAILURE: u8 = 1;

const SERVE_EXAMPLES: &str = "\
Examples:
  metasrv serve --etcd-endpoints http://127.0.0.1:2379
  metasrv serve --embedded /var/lib/metasrv
  metasrv serve --config /etc/metasrv/metasrv.toml";

#[derive(Parser)]
#[command(name = "metasrv", version = metasrv_settings::build::version_with_commit())]
#[command(about = "Run metasrv, the control plane for sharded storage", max_term_width = 100)]
#[command(
    after_help = "Examples:\n  metasrv playground\n  metasrv serve --etcd-endpoints http://127.0.0.1:2379"
)]
#[command(subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a replica
    #[command(after_help = SERVE_EXAMPLES)]
    Serve(Serve),
    /// Check or show the configuration without starting a replica
    #[command(after_help = "Example:\n  metasrv config check --config /etc/metasrv/metasrv.toml")]
    Config {
        #[command(subcommand)]
        command: configuration::Command,
    },
    /// Check that a local replica is live or ready. Exits with 1 if it is not
    #[command(after_help = "Example:\n  metasrv health --ready")]
    Health(health::Arguments),
    /// Run a whole cluster on this machine, to explore it and inject faults
    Playground(playground::Arguments),
    /// Print a shell completion script
    #[command(after_help = "Example:\n  metasrv completions bash")]
    Completions {
        /// The shell to generate completions for
        shell: clap_complete::Shell,
    },
}

#[derive(clap::Args)]
struct Serve {
    #[command(flatten)]
    settings: Flags,
    /// Serve fault injection endpoints on the HTTP port (for `make chaos`)
    #[arg(long, hide = true)]
    fault_injection: bool,
    /// Evaluate region load at this interval, and scale all sharding delays to match (for tests and the playground)
    #[arg(long, hide = true, value_name = "DURATION", value_parser = metasrv_settings::value::duration)]
    sharding_round: Option<Duration>,
    /// Start a new installation, even though running nodes or replicas belong to an earlier one
    ///
    /// An installation is one deployment of metasrv, with its own id and metadata. The flag has no effect if
    /// etcd holds an installation that has ever had a region. Datanodes of the earlier installation are still
    /// rejected. Once the new installation exists, start the replica without this flag.
    #[arg(long, env = "METASRV_NEW_INSTALLATION", value_parser = FalseyValueParser::new(), hide_env_values = true)]
    new_installation: bool,
}

/// Parses the command line, runs the subcommand, and returns its exit code.
pub fn main() -> ExitCode {
    run(Vec::new())
}

/// Like [`main`], with further heartbeat handlers for `serve`.
pub(crate) fn run(handlers: Vec<EmbeddedHandler>) -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // If printing fails, there is nowhere left to report the error.
            let _ = error.print();
            return if error.use_stderr() { ExitCode::from(EXIT_USAGE) } else { ExitCode::SUCCESS };
        }
    };
    match cli.command {
        Command::Serve(arguments) => {
            let LoadedConfig { settings, config, warnings, certificate_problems: unfit } =
                config::load(&arguments.settings, std::env::vars_os());
            match config {
                Ok(config) => serve(config, settings, &[warnings, unfit].concat(), arguments, handlers),
                Err(problems) => report_config_errors(&problems),
            }
        }
        Command::Config { command } => configuration::run(&command),
        Command::Health(arguments) => run_on_current_thread(health::run(arguments)),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(
                shell,
                &mut <Cli as clap::CommandFactory>::command(),
                "metasrv",
                &mut script,
            );
            std::io::stdout().write_all(&script).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
        }
        Command::Playground(arguments) => playground::main(arguments),
    }
}

fn serve(
    config: Config,
    settings: Settings,
    warnings: &[Problem],
    arguments: Serve,
    handlers: Vec<EmbeddedHandler>,
) -> ExitCode {
    let faults = arguments.fault_injection.then(Faults::default);
    let sharding_round = arguments.sharding_round.unwrap_or(config.sharding_round);
    let config = Config { sharding_round, ..config };
    let flags = arguments.settings;
    let asked =
        if arguments.new_installation { InstallationMode::CreateNew } else { InstallationMode::Normal };
    let result = run_on_threads(async {
        // Start logging inside the runtime, which runs the span exporter. Dropping `_exporting` flushes the
        // remaining spans.
        let (logs, _exporting) = logging::start(&config)?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let process = ProcessContext { logs, settings, flags, asked, handlers };
        server::run(config, faults, process).await.map_err(|error| error.to_string())
    });
    let error = result.and_then(|served| served).err();
    metasrv_trace::stderr::finish(error.as_deref());
    if error.is_some() { ExitCode::from(EXIT_FAILURE) } else { ExitCode::SUCCESS }
}

/// Runs a server with the process setup of `metasrv serve`: a multi-threaded runtime, no transparent huge
/// pages, and the maximum limit of open files.
///
/// # Errors
/// The runtime cannot be created.
pub fn run_on_threads<T>(server: impl Future<Output = T>) -> Result<T, String> {
    // Disable huge pages before spawning threads, which inherit the setting. The allocator requests 2 MiB
    // pages, but a region needs only 48 bytes, so much of that memory would be wasted. A kernel without huge
    // pages returns an error, which is harmless.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    raise_open_file_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the async runtime: {error}"))?;
    let result = runtime.block_on(server);
    // Do not wait for blocking tasks, because the server has already had its time to shut down.
    runtime.shutdown_background();
    Ok(result)
}

/// Raises the soft limit of open files to the hard limit. Each node needs a connection, and the default limit
/// is often only 1,024.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let most = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, most) {
        tracing::warn!(%error, allowed = limit.current, "cannot raise the limit of open files, which limits the number of connected nodes");
    }
}

/// Runs a short command to completion on a single-threaded runtime.
fn run_on_current_thread(command: impl Future<Output = ExitCode>) -> ExitCode {
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(command),
        Err(error) => report_failure(&format!("cannot start the async runtime: {error}")),
    }
}

/// Prints an error to stderr, and returns the exit code for a failure.
fn report_failure(error: &str) -> ExitCode {
    eprintln!("error: {error}");
    ExitCode::from(EXIT_FAILURE)
}

/// Prints all configuration errors to stderr, and returns the exit code for a usage error.
fn report_config_errors(problems: &ConfigErrors) -> ExitCode {
    for problem in &problems.0 {
        eprintln!("error: {problem}");
    }
    ExitCode::from(EXIT_USAGE)
}
