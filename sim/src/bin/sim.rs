//! The command line of the simulation. Runs one seed, a batch of seeds, or the search for each mutation.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use metasrv_sim::mutation::{Mutation, first_violation};
use metasrv_sim::report::{Report, line};
use metasrv_sim::run::{Look, run};
use metasrv_sim::seeds::{Ended, Runs, figures};
use tracing::Level;

/// A run allocates and frees many small messages. This allocator saves a tenth of its time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(about = "Simulates whole clusters: the real server and the real SDK in virtual time")]
struct Arguments {
    /// Run only this seed, and print the end of its log if it fails
    #[arg(long)]
    seed: Option<u64>,
    /// With --seed: print the whole log
    #[arg(long)]
    trace: bool,
    /// With --seed: the log level, such as warn or debug
    #[arg(long, default_value = "info")]
    level: Level,
    /// With --seed: print only the outcome, as one line of JSON
    #[arg(long)]
    json: bool,
    /// Number of seeds; with --mutations: the most seeds that one mutation may need
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// The first seed [default: a random one; with --mutations: 1]
    #[arg(long)]
    from: Option<u64>,
    /// Number of seeds that run at the same time
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Disable this safety rule, or plant this mistake
    #[arg(long, value_parser = Mutation::named)]
    without: Option<Mutation>,
    /// Require a violated invariant for each mutation, or for the one given with --without
    #[arg(long)]
    mutations: bool,
    /// Shorten the phase of random faults to a quarter
    #[arg(long)]
    short: bool,
    /// Give regions followers in every seed, instead of every third
    #[arg(long)]
    followers: bool,
    /// Run only the phase that checks healing and isolation
    #[arg(long)]
    healing: bool,
    /// Run only the phase that checks overload
    #[arg(long, conflicts_with = "healing")]
    overload: bool,
    /// Run only the phase that checks twin installations and rollbacks
    #[arg(long, conflicts_with_all = ["healing", "overload"])]
    twins: bool,
    /// With --seed: begin with this many minutes in which only datagrams fail
    #[arg(long, default_value_t = 0, value_name = "MINUTES")]
    steady: u32,
    /// Stop at the first seed that fails
    #[arg(long)]
    fail_fast: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let outcome = match (arguments.seed, arguments.mutations) {
        (Some(seed), _) => one(seed, &arguments),
        (None, true) => mutations(&arguments),
        (None, false) => many(&arguments),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

fn one(seed: u64, arguments: &Arguments) -> Result<bool, String> {
    if let Some(mutation) = arguments.without {
        mutation.begin()?;
    }
    let look = Look {
        echo: arguments.trace,
        level: arguments.level,
        mutation: arguments.without,
        short: arguments.short,
        followers: arguments.followers,
        healing: arguments.healing,
        overload: arguments.overload,
        twins: arguments.twins,
        steady: Duration::from_secs(60) * arguments.steady,
    };
    let outcome = run(seed, look);
    if arguments.json {
        println!("{}", line(&outcome));
        return Ok(true);
    }
    if outcome.broken.is_some() && !arguments.trace {
        outcome.lines.iter().for_each(|line| println!("{line}"));
    }
    println!("{}", line(&outcome));
    if let Some(broken) = &outcome.broken {
        println!("seed {seed}: {} does not hold: {}", broken.invariant, broken.what);
    }
    Ok(outcome.broken.is_none())
}

impl Arguments {
    fn runs(&self, mutation: Option<Mutation>) -> Result<Runs, String> {
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut arguments = Vec::new();
        arguments.extend(mutation.map(|mutation| format!("--without={}", mutation.name())));
        arguments.extend(self.short.then(|| "--short".to_owned()));
        arguments.extend(self.followers.then(|| "--followers".to_owned()));
        arguments.extend(self.healing.then(|| "--healing".to_owned()));
        arguments.extend(self.overload.then(|| "--overload".to_owned()));
        arguments.extend(self.twins.then(|| "--twins".to_owned()));
        Ok(Runs { program, jobs: self.jobs, arguments })
    }
}

/// Runs a batch of seeds. The real time that it takes is only reported.
#[allow(clippy::disallowed_methods)]
fn many(arguments: &Arguments) -> Result<bool, String> {
    let began = Instant::now();
    let first = arguments.from.unwrap_or_else(|| rand::random::<u32>().into());
    println!("seeds {first} to {}", first + arguments.seeds - 1);
    let (mut report, mut unread) = (Report::default(), None);
    let runs = arguments.runs(arguments.without)?;
    runs.make(first..first + arguments.seeds, |ended| {
        unread = unread.take().or(take(&mut report, &ended, &runs).err());
        unread.is_none() && (!arguments.fail_fast || report.failed.is_empty())
    })?;
    match unread {
        Some(why) => Err(why),
        // Such a batch injects none of the random faults that the report requires.
        None if arguments.healing || arguments.overload || arguments.twins => {
            println!("{} of {} seeds failed", report.failed.len(), arguments.seeds);
            Ok(report.failed.is_empty())
        }
        None if say(&report, began.elapsed()) => Ok(true),
        None => {
            let options = [runs.arguments, vec![format!("--from={first}")]].concat().join(" ");
            println!("the whole batch again: make sim SEEDS={} ARGS=\"{options}\"", arguments.seeds);
            Ok(false)
        }
    }
}

/// Adds a run to the report. If the run failed, prints the command that repeats it.
fn take(report: &mut Report, ended: &Ended, runs: &Runs) -> Result<(), String> {
    let before = report.failed.len();
    match &ended.line {
        Ok(line) => report.add(line)?,
        Err(why) => report.failed.push((ended.seed, why.clone())),
    }
    for (seed, what) in &report.failed[before..] {
        println!("FAILED seed {seed}: {what}");
        println!("  again: {}", runs.repeat_command(*seed));
        // A run that crashed or hung has no log to save, and might hang again.
        if ended.line.is_err() {
            continue;
        }
        match runs.keep(*seed) {
            Ok(path) => println!("  its last lines: {}", path.display()),
            Err(why) => println!("  its last lines could not be kept: {why}"),
        }
    }
    Ok(())
}

/// Prints the report, and returns whether the batch passed.
fn say(report: &Report, took: Duration) -> bool {
    println!("{}", report.matrix());
    println!("{}", report.happened());
    println!("{}", report.phase_shares());
    println!("the slowest recovery took {} ms, in seed {}", report.slowest.0, report.slowest.1);
    let unreached = report.unreached();
    println!("this batch must include {}", report.demands());
    if !unreached.is_empty() {
        println!("FAILED: never happened: {}", unreached.join(", "));
    }
    let minutes = report.simulated_ms as f64 / 60_000.0;
    let rate = minutes / (took.as_secs_f64() / 60.0).max(1e-9);
    let failed = report.failed.len() as u64;
    figures(
        "sim",
        &[
            ("sim_minutes_per_minute", rate.round() as u64, "ratio"),
            ("sim_seeds", report.seeds, "seeds"),
            ("sim_seeds_failed", failed, "seeds"),
        ],
    );
    failed == 0 && unreached.is_empty()
}

/// Searches for each mutation, and prints one table row for each.
fn mutations(arguments: &Arguments) -> Result<bool, String> {
    let first = arguments.from.unwrap_or(1);
    let (mut tried, mut survived, mut most) = (0, 0, 0);
    for mutation in arguments.without.map_or_else(|| Mutation::all().collect(), |one| vec![one]) {
        let (name, runs) = (mutation.name(), arguments.runs(Some(mutation))?);
        let survives = || {
            let (seeds, options) = (arguments.seeds, runs.arguments.join(" "));
            format!(
                "it survived {seeds} seeds\n  again: make sim SEEDS={seeds} ARGS=\"{options} --from={first}\""
            )
        };
        tried += 1;
        match first_violation(&runs, first..first + arguments.seeds).and_then(|it| it.ok_or_else(survives)) {
            Ok((seed, invariant)) => {
                println!("| `{name}` | {} | {invariant} | {} |", mutation.says(), seed - first + 1);
                most = most.max(seed - first + 1);
            }
            Err(why) => {
                println!("| `{name}` | {} | **nothing** | - |", mutation.says());
                eprintln!("failed: no invariant detected {name}: {why}");
                survived += 1;
            }
        }
    }
    figures(
        "sim-mutations",
        &[
            ("mutations_simulated", tried, "mutations"),
            ("mutations_simulated_survived", survived, "mutations"),
            ("mutations_simulated_most_seeds", most, "seeds"),
        ],
    );
    Ok(survived == 0)
}
