//! `make sim`: many seeds, or one. `make mutations`: what they find of rules that are removed and of mistakes that are planted.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use metasrv_sim::mutation::Mutation;
use metasrv_sim::report::{Report, broken_in, line};
use metasrv_sim::run::{Look, run};
use metasrv_sim::seeds::{Ended, Runs, figures};
use tracing::Level;

/// A run allocates and frees messages all the time; this takes a tenth off it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(about = "Simulates whole clusters: the real server and the real SDK in virtual time")]
struct Arguments {
    /// Runs this seed only, and prints its last lines where it fails.
    #[arg(long)]
    seed: Option<u64>,
    /// With --seed: prints every line as it comes.
    #[arg(long)]
    trace: bool,
    /// With --seed: says less (warn) or more (debug).
    #[arg(long, default_value = "info")]
    level: Level,
    /// With --seed: prints the outcome as one line of JSON, and no more.
    #[arg(long)]
    json: bool,
    /// How many seeds; with --mutations: in so many each must be found.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// The first of them. Without it, they are others each time.
    #[arg(long)]
    from: Option<u64>,
    /// Seeds at a time.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Runs without this rule, or with this mistake.
    #[arg(long, value_parser = Mutation::named)]
    without: Option<Mutation>,
    /// Tries every rule and every mistake; one that no seed finds fails the run.
    #[arg(long)]
    mutations: bool,
    /// Faults happen for a shorter time: for tests.
    #[arg(long)]
    short: bool,
    /// Gives regions followers in every seed, instead of every third.
    #[arg(long)]
    followers: bool,
    /// With --seed: begins with so many minutes in which only datagrams fail.
    #[arg(long, default_value_t = 0, value_name = "MINUTES")]
    steady: u32,
    /// Stops at the first seed that fails.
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
    let plant = arguments.without.and_then(Mutation::plant);
    let look = Look {
        echo: arguments.trace,
        level: arguments.level,
        plant,
        short: arguments.short,
        followers: arguments.followers,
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
    fn runs(&self, mutation: Option<Mutation>) -> Runs {
        let mut arguments = Vec::new();
        arguments.extend(mutation.map(|mutation| format!("--without={}", mutation.name())));
        arguments.extend(self.short.then(|| "--short".to_owned()));
        arguments.extend(self.followers.then(|| "--followers".to_owned()));
        Runs { jobs: self.jobs, arguments }
    }
}

/// Takes the time of this machine, which is only reported.
#[allow(clippy::disallowed_methods)]
fn many(arguments: &Arguments) -> Result<bool, String> {
    let began = Instant::now();
    let wall = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let fresh = (u64::from(std::process::id()) << 20) ^ wall.map_or(0, |since| since.as_secs());
    let first = arguments.from.unwrap_or(fresh & 0xffff_ffff);
    println!("seeds {first} to {}", first + arguments.seeds.saturating_sub(1));
    let (mut report, mut unread) = (Report::default(), None);
    let runs = arguments.runs(arguments.without);
    runs.make(first..first + arguments.seeds, |ended| {
        unread = unread.take().or(take(&mut report, &ended, &runs).err());
        unread.is_none() && (!arguments.fail_fast || report.failed.is_empty())
    })?;
    match unread {
        Some(why) => Err(why),
        None => Ok(say(&report, began.elapsed())),
    }
}

fn take(report: &mut Report, ended: &Ended, runs: &Runs) -> Result<(), String> {
    let before = report.failed.len();
    match &ended.line {
        Some(line) => report.add(line)?,
        None => report.failed.push((ended.seed, "its process has ended without an outcome".to_owned())),
    }
    for (seed, what) in &report.failed[before..] {
        println!("FAILED seed {seed}: {what}");
        println!("  again: make sim SEED={seed} ARGS=\"{}\"", runs.arguments.join(" "));
        match runs.keep(*seed) {
            Ok(path) => println!("  its last lines: {}", path.display()),
            Err(why) => println!("  its last lines could not be kept: {why}"),
        }
    }
    Ok(())
}

fn say(report: &Report, took: Duration) -> bool {
    println!("{}", report.matrix());
    println!("{}", report.happened());
    println!("the slowest recovery took {} ms, in seed {}", report.slowest.0, report.slowest.1);
    let unreached = report.unreached();
    // Few seeds cannot reach everything.
    let demanded = report.seeds >= 100;
    if !unreached.is_empty() {
        println!("never happened: {}", unreached.join(", "));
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
    failed == 0 && (unreached.is_empty() || !demanded)
}

/// Each of them, from the same seed on, until one finds it: as one table row each.
fn mutations(arguments: &Arguments) -> Result<bool, String> {
    let first = arguments.from.unwrap_or(1);
    let (mut tried, mut survived, mut most) = (0, 0, 0);
    for mutation in arguments.without.map_or_else(|| Mutation::all().collect(), |one| vec![one]) {
        // Which of two runs ends first is chance: the lowest seed counts.
        let (mut found, mut unread): (Option<(u64, String)>, Option<String>) = (None, None);
        arguments.runs(Some(mutation)).make(first..first + arguments.seeds, |ended| {
            match ended.line.as_deref().map(broken_in) {
                None if found.is_none() => found = Some((ended.seed, "a run that ends".to_owned())),
                None => {}
                Some(Err(why)) => unread = Some(why),
                Some(Ok(Some(what))) if found.as_ref().is_none_or(|(seed, _)| ended.seed < *seed) => {
                    found = Some((ended.seed, what));
                }
                Some(Ok(_)) => {}
            }
            found.is_none() && unread.is_none()
        })?;
        if let Some(why) = unread {
            return Err(why);
        }
        tried += 1;
        let (seeds, what) = match &found {
            Some((seed, what)) => ((seed - first + 1).to_string(), what.as_str()),
            None => ("-".to_owned(), "**nothing**"),
        };
        let invariant = what.split(": ").next().unwrap_or_default();
        println!("| `{}` | {} | {invariant} | {seeds} |", mutation.name(), mutation.says());
        most = most.max(found.as_ref().map_or(0, |(seed, _)| seed - first + 1));
        if found.is_none() {
            survived += 1;
            eprintln!("failed: {} survived {} seeds", mutation.name(), arguments.seeds);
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
