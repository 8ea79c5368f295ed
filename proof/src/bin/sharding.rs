//! `make sharding`: measures how evenly sharding by load spreads several synthetic workloads.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use metasrv_proof::sharding::load::Load;
use metasrv_proof::sharding::report::Report;
use metasrv_proof::sharding::{Setup, run};

/// Simulates sharding.
#[derive(Parser)]
#[command(name = "sharding")]
struct Arguments {
    /// Number of seeds for each load, starting at seed 1.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Number of threads.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..))]
    threads: u64,
}

/// Each load's name, kind, initial number of regions, and length in hours.
const LOADS: [(&str, Load, usize, u64); 7] = [
    ("even", Load::Even, 192, 6),
    ("zipf 1.1, new hot keys each half hour", Load::Zipf, 192, 6),
    (HOT_RANGE, Load::HotRange, 192, 6),
    ("tenants in four time zones", Load::TimeZones, 192, 24),
    ("ascending keys", Load::Ascending, 192, 6),
    ("even, from one region", Load::Even, 1, 6),
    ("60 % on 1 % of the range, from one region", Load::HotRange, 1, 6),
];

/// The load whose results are saved as figures, and checked against the limits below.
const HOT_RANGE: &str = "60 % on 1 % of the range, elsewhere each hour";

/// Limit on the 95th percentile of the busiest datanode's load, as a multiple of the mean load.
const MOST: f64 = 2.6;

/// Limit on the same percentile, as a fraction of its value without sharding by load.
const MOST_OF_STATIC: f64 = 0.4;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    println!(
        "| load | rules | average | p95 | worst | moves / splits / merges an hour | regions at the end |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    let (mut figures, mut hot_range) = (serde_json::Map::new(), Vec::new());
    for (name, load, regions, hours) in LOADS {
        for (rules, figure) in [(false, "static_hot_range_max_over_mean"), (true, "hot_range_max_over_mean")]
        {
            let setup = |seed| {
                let setup = Setup::new(load, seed);
                let rules = setup.rules.filter(|_| rules);
                Setup { regions, rules, seconds: hours * 3600, ..setup }
            };
            let report = simulate(&arguments, setup);
            println!("{}", row(name, rules, &report));
            if name == HOT_RANGE {
                figures.insert(figure.to_owned(), ((report.p95 * 1000.0).round() / 1000.0).into());
                hot_range.push(report.p95);
            }
        }
    }
    for (name, value) in &figures {
        println!("figure {name} {value} times");
    }
    let mut failures = Vec::new();
    if let [without, with] = hot_range[..]
        && (with > MOST || with > MOST_OF_STATIC * without)
    {
        failures.push(format!(
            "the limits are {MOST} times the mean, and {MOST_OF_STATIC} of the result without rules"
        ));
    }
    failures.extend(write(&figures).err().map(|error| format!("the figures could not be written: {error}")));
    failures.iter().for_each(|failure| eprintln!("failed: {failure}"));
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs every seed, and returns the mean of their reports.
fn simulate(arguments: &Arguments, setup: impl Fn(u64) -> Setup + Sync) -> Report {
    let some = |first: u64| -> Vec<Report> {
        let seeds = (first..=arguments.seeds).step_by(arguments.threads as usize);
        seeds.map(|seed| Report::of(&run(&setup(seed)))).collect()
    };
    let some = &some;
    let reports: Vec<Report> = std::thread::scope(|scope| {
        let threads: Vec<_> = (1..=arguments.threads).map(|first| scope.spawn(move || some(first))).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a run does not panic")).collect()
    });
    Report::mean(&reports)
}

fn row(name: &str, rules: bool, it: &Report) -> String {
    let steps =
        if rules { format!("{:.1} / {:.1} / {:.1}", it.moves, it.splits, it.merges) } else { "-".to_owned() };
    let rules = if rules { "on" } else { "off" };
    let Report { average, p95, worst, regions, .. } = it;
    format!("| {name} | {rules} | {average:.2} | {p95:.2} | {worst:.2} | {steps} | {regions:.0} |")
}

/// Writes the figures to `figures/sharding.json` in the target directory.
fn write(figures: &serde_json::Map<String, serde_json::Value>) -> std::io::Result<()> {
    let target = std::env::var_os("CARGO_TARGET_DIR")
        .map_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("../target"), PathBuf::from);
    let directory = target.join("figures");
    std::fs::create_dir_all(&directory)?;
    std::fs::write(directory.join("sharding.json"), serde_json::to_string_pretty(figures)? + "\n")
}
