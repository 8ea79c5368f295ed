//! The commands of the binary `metasrv`.
//!
//! | file | command |
//! | --- | --- |
//! | `mod.rs` | what there is, and `serve` |
//! | `configuration.rs` | `config check`, `config show` |
//! | `health.rs` | `health`: a probe for images without a shell |
//! | `crate::playground` | `playground` and its commands for a second terminal |

mod configuration;
mod health;

use std::future::Future;
use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Parser, Subcommand};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::setting::Flags;
use crate::config::source::Settings;
use crate::config::{self, Config, Loaded, Problem, Problems};
use crate::faults::Faults;
use crate::installation::Asked;
use crate::server::Process;
use crate::{logging, playground, server};

/// The command line or the configuration is wrong: EX_USAGE of sysexits.h. Nothing was started.
pub const USAGE: u8 = 64;

/// It did not work.
pub const FAILED: u8 = 1;

#[derive(Parser)]
#[command(name = "metasrv", version, about = "A metadata server for sharded storage systems")]
#[command(subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a replica
    Serve(Serve),
    /// Look at the configuration without running anything
    Config {
        #[command(subcommand)]
        command: configuration::Command,
    },
    /// Ask a replica on this machine whether it is live, or ready: exit code 0 or 1
    Health(health::Arguments),
    /// Run a whole cluster on this machine, to look at and to break
    Playground(playground::Arguments),
    /// Print a script that completes commands and flags in a shell
    Completions {
        /// Which shell
        shell: clap_complete::Shell,
    },
}

#[derive(clap::Args)]
struct Serve {
    #[command(flatten)]
    settings: Flags,
    /// Offer faults on the HTTP port, to see what becomes of a leader that suffers them: see docs/fault-matrix.md
    #[arg(long, hide = true)]
    fault_injection: bool,
    /// Look at the loads of regions so often, and let all that sharding waits for be as much shorter: for tests
    #[arg(long, hide = true, value_name = "DURATION", value_parser = metasrv_settings::value::duration)]
    sharding_round: Option<Duration>,
    /// Begin a new installation where etcd holds none, or one without regions, also if others belong to another one
    ///
    /// Datanodes of another installation stay refused. It holds for one installation: leave it out at the next start.
    #[arg(long, env = "METASRV_NEW_INSTALLATION", value_parser = FalseyValueParser::new(), hide_env_values = true)]
    new_installation: bool,
}

/// Runs the command that the process was started with.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // There is nobody left to tell if the terminal is gone.
            let _ = error.print();
            return if error.use_stderr() { ExitCode::from(USAGE) } else { ExitCode::SUCCESS };
        }
    };
    match cli.command {
        Command::Serve(arguments) => {
            let Loaded { settings, config, warnings, unfit } =
                config::load(&arguments.settings, std::env::vars_os());
            match config {
                Ok(config) => serve(config, settings, &[warnings, unfit].concat(), arguments),
                Err(problems) => refuse(&problems),
            }
        }
        Command::Config { command } => configuration::run(&command),
        Command::Health(arguments) => on_this_thread(health::run(arguments)),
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

fn serve(config: Config, settings: Settings, warnings: &[Problem], arguments: Serve) -> ExitCode {
    let faults = arguments.fault_injection.then(Faults::default);
    let sharding_round = arguments.sharding_round.unwrap_or(config.sharding_round);
    let config = Config { sharding_round, ..config };
    let flags = arguments.settings;
    let asked = if arguments.new_installation { Asked::ForNew } else { Asked::Nothing };
    let result = run_on_threads(async {
        // Within the runtime, which sends spans where they are exported.
        // At its end it sends what is left.
        let (logs, _exporting) = logging::start(&config)?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let process = Process { logs, settings, flags, asked };
        server::run(config, faults, process).await.map_err(|error| error.to_string())
    });
    match result.and_then(|served| served) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

/// Runs a server as `serve` does: on a thread for each processor, with memory and descriptors for many connections.
///
/// # Errors
/// There are no threads to run on.
pub fn run_on_threads<T>(server: impl Future<Output = T>) -> Result<T, String> {
    // Before there are other threads, which inherit it. The allocator asks for pages of 2 MiB, of which a region needs 48
    // bytes: much of the memory would be there and hold nothing. A kernel that knows no such pages refuses, and need not care.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    allow_many_connections();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("no threads to run on: {error}"))?;
    let result = runtime.block_on(server);
    // Whatever still blocks a thread has had its time.
    runtime.shutdown_background();
    Ok(result)
}

/// Each node has a connection, and many systems begin a process with room for a thousand: as many as are allowed at all.
fn allow_many_connections() {
    let limit = getrlimit(Resource::Nofile);
    let most = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, most) {
        tracing::warn!(%error, allowed = limit.current, "no more connections than these can be open at a time");
    }
}

/// Runs a short command to its end.
fn on_this_thread(command: impl Future<Output = ExitCode>) -> ExitCode {
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(command),
        Err(error) => fail(&format!("no runtime: {error}")),
    }
}

/// Says what failed.
fn fail(error: &str) -> ExitCode {
    eprintln!("error: {error}");
    ExitCode::from(FAILED)
}

/// Says everything that is wrong with the configuration.
fn refuse(problems: &Problems) -> ExitCode {
    for problem in &problems.0 {
        eprintln!("error: {problem}");
    }
    ExitCode::from(USAGE)
}
