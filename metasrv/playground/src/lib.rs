//! `metasrv playground`: runs a complete cluster on the local machine, for exploration and fault injection.
//!
//! The playground uses metasrv only through the client library, like any other tool. The server contains no
//! special code for the playground.
//!
//! This crate is internal to metasrv. The tutorial is `docs/start/first-cluster.md`.

mod certificates;
mod child;
mod chronicle;
mod cluster;
mod control;
mod hints;
mod output;
mod page;
mod registry;
mod run;
mod screen;
mod second_terminal;
mod signals;
mod start;
mod tour;
mod watch;
mod writer;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use metasrv_settings::value;

use cluster::{PlaygroundSize, RequestedStore};
use hints::Hints;
use registry::DataRetention;
use run::Options;

/// Environment variable that sets `--dir`.
pub const DIR_ENV_VAR: &str = "METASRV_PLAYGROUND_DIR";

/// Run a whole cluster on this machine, to explore it and inject faults
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "Example:\n  metasrv playground --datanodes 5 --regions 40")]
pub struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: RunArguments,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    SecondTerminal(second_terminal::Command),
    /// Run a cluster through five faults, and measure pauses and lost writes
    ///
    /// The tour kills the leader, a datanode and etcd. It also adds a datanode and splits a region. The tour
    /// takes about a minute, and exits with code 1 if an acknowledged write is lost.
    #[command(after_help = "Example:\n  metasrv playground tour --tls")]
    #[command(mut_arg("limit", |limit| limit.help("Not accepted by the tour, which exits after its last step")))]
    Tour(RunArguments),
    /// Run a program as a child process that dies with the playground
    #[command(hide = true, name = child::TETHER_SUBCOMMAND)]
    #[command(after_help = "Example:\n  metasrv playground tethered --parent 4242 -- sleep 60")]
    Tethered(child::TetherArguments),
}

/// Size and configuration of the cluster to run.
#[derive(Args)]
struct RunArguments {
    /// Number of metasrv replicas
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    replicas: u16,
    /// Number of datanodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    datanodes: u16,
    /// Number of regions
    #[arg(long, value_name = "N", default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    regions: u32,
    /// Run a single replica that keeps its metadata in a local file instead of etcd
    #[arg(long, conflicts_with = "replicas")]
    embedded: bool,
    /// Use mutual TLS on every connection
    #[arg(long)]
    tls: bool,
    /// Exit this long after startup. The exit code is 0 if every region is writable and no write was lost
    #[arg(long = "for", value_name = "DURATION", value_parser = value::duration)]
    limit: Option<Duration>,
    /// Keep logs and data after exit
    #[arg(long)]
    keep: bool,
    /// Path of the etcd program [default: etcd in PATH]
    #[arg(long, value_name = "PATH", env = "METASRV_ETCD", hide_env_values = true)]
    etcd: Option<PathBuf>,
    #[command(flatten)]
    place: RegistryArgs,
}

/// The `--dir` option, shared by all playground commands.
#[derive(Args)]
struct RegistryArgs {
    /// Directory that holds the list of running playgrounds and their data [default: metasrv-playground-UID
    /// in the system's temporary directory]
    #[arg(long, value_name = "DIR", env = DIR_ENV_VAR, hide_env_values = true)]
    dir: Option<PathBuf>,
}

/// Runs `metasrv playground` or one of its subcommands, and returns the exit code.
pub fn main(arguments: Arguments) -> ExitCode {
    let (command, options) = match arguments.command {
        Some(Command::Tethered(tethered)) => return child::exec_tethered(&tethered),
        Some(Command::SecondTerminal(command)) => (Some(command), options(arguments.run)),
        Some(Command::Tour(run)) if run.datanodes < 2 || run.limit.is_some() => {
            let why = match run.limit {
                Some(_) => "--for does not apply to the tour, which exits after its last step",
                None => "the tour needs at least 2 datanodes, because it kills one",
            };
            return fail(&format!("{why}. Run: {}", Hints::new(run.place.dir.as_deref()).command("tour")));
        }
        Some(Command::Tour(run)) => (None, Options { tour: true, ..options(run) }),
        None => (None, options(arguments.run)),
    };
    // Use only the main thread: a child process is killed when the thread that spawned it exits (see
    // `child::command`).
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&format!("cannot start the async runtime: {error}")),
    };
    let code = runtime.block_on(async {
        match command {
            Some(command) => second_terminal::run(command).await,
            None => match run::run(options).await {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => fail(&error),
            },
        }
    });
    // Do not wait for a write to stdout that is blocked on its reader.
    runtime.shutdown_background();
    code
}

/// Returns the replica addresses and the certificate directory of this user's newest playground, if one is
/// running.
pub async fn find_newest() -> Option<(Vec<String>, Option<PathBuf>)> {
    let dir = std::env::var_os(DIR_ENV_VAR).map(PathBuf::from);
    let running = registry::Registry::new(dir.as_deref()).ok()?.running().await.ok()?;
    let listing = second_terminal::fetch_listing(running.first()?).await.ok()?;
    Some((listing.metasrv, listing.certificates))
}

fn options(run: RunArguments) -> Options {
    Options {
        size: PlaygroundSize { replicas: run.replicas, datanodes: run.datanodes },
        regions: run.regions,
        store: if run.embedded { RequestedStore::Embedded } else { RequestedStore::Etcd(run.etcd) },
        tls: run.tls,
        limit: run.limit,
        tour: false,
        data: if run.keep { DataRetention::Kept } else { DataRetention::Removed },
        dir: run.place.dir,
    }
}

/// Prints the error to stderr and returns the failure exit code.
fn fail(error: &str) -> ExitCode {
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        arguments: Arguments,
    }

    fn parse(line: &str) -> Result<Arguments, String> {
        let words = std::iter::once("playground").chain(line.split_whitespace());
        Cli::try_parse_from(words).map(|cli| cli.arguments).map_err(|error| error.to_string())
    }

    #[test]
    fn without_words_it_is_three_of_each_and_twelve_regions() {
        let options = options(parse("").unwrap().run);
        assert_eq!((options.size.replicas, options.size.datanodes, options.regions), (3, 3, 12));
        assert_eq!(options.limit, None);
        assert_eq!(options.data, DataRetention::Removed);
        let embedded = super::options(parse("--embedded --for 20s --keep").unwrap().run);
        assert_eq!(embedded.store, RequestedStore::Embedded);
        assert_eq!(embedded.limit, Some(Duration::from_secs(20)));
        assert_eq!(embedded.data, DataRetention::Kept);
    }

    #[test]
    fn what_cannot_be_meant_is_refused() {
        for wrong in
            ["--embedded --replicas 3", "--replicas 0", "--datanodes 0", "--regions 0", "--for soon", "kill"]
        {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn commands_for_a_second_terminal_take_names() {
        for right in [
            "ls",
            "env",
            "add",
            "kill m1",
            "start m1",
            "pause d2 --playground 7",
            "resume d2",
            "logs e1 --follow --dir /x",
        ] {
            assert!(parse(right).unwrap().command.is_some(), "{right}");
        }
        let tethered = parse("tethered --parent 7 -- /bin/etcd --name=e1").unwrap();
        assert!(matches!(tethered.command, Some(Command::Tethered(_))));
    }
}
