//! The command line of the model checker. Searches every scope, then checks that the searches detect every mutation.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use clap::builder::PossibleValuesParser;
use metasrv_core_proof::guard::Rule;
use metasrv_proof::mutation::{Mutation, SCOPES, Scope, exhaust};

/// Model-checks the protocol
#[derive(Parser)]
#[command(name = "model")]
struct Arguments {
    /// Number of threads in each search of the unchanged code
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Skip the searches of the unchanged code
    #[arg(long)]
    mutations: bool,
    /// Search only this scope, and the mutations that it must detect
    #[arg(long, value_parser = PossibleValuesParser::new(scope_names()))]
    scope: Option<String>,
    /// Print the steps by which each mutation violates an invariant
    #[arg(long)]
    steps: bool,
}

impl Arguments {
    fn wants(&self, scope: Scope) -> bool {
        self.scope.as_deref().is_none_or(|name| name == scope.name)
    }
}

/// Returns the names of all scopes, including those that are searched only with a mutation.
fn scope_names() -> BTreeSet<&'static str> {
    SCOPES.into_iter().chain(Mutation::all().map(Mutation::scope)).map(|scope| scope.name).collect()
}

/// Formats a failure in `scope`, with the command that repeats it.
fn failure(scope: Scope, what: &str) -> String {
    format!("{0}: {what}\n  again: make model ARGS=\"--scope {0}\"", scope.name)
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let mut figures = BTreeMap::new();
    let mut failures = Vec::new();
    if !arguments.mutations {
        exhaust_all(&arguments, &mut figures, &mut failures);
    }
    mutate_all(&arguments, &mut figures, &mut failures);
    let command = if arguments.mutations { "mutations" } else { "model" };
    let written = write(&figures, command);
    failures.extend(written.err().map(|error| format!("the figures could not be written: {error}")));
    failures.iter().for_each(|failure| eprintln!("failed: {failure}"));
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Searches each scope with the unchanged code.
fn exhaust_all(arguments: &Arguments, figures: &mut BTreeMap<String, u64>, failures: &mut Vec<String>) {
    let mut exercised = BTreeSet::new();
    let (mut states, mut took) = (0_usize, Duration::ZERO);
    for scope in SCOPES.into_iter().filter(|scope| arguments.wants(*scope)) {
        let outcome = exhaust(scope, arguments.threads);
        println!(
            "{:9} {:>9} states, depth {:>3}, {:>6.1} s",
            scope.name,
            outcome.states,
            outcome.depth,
            outcome.took.as_secs_f64()
        );
        states = states.saturating_add(outcome.states);
        took = took.saturating_add(outcome.took);
        exercised.extend(outcome.exercised);
        if let Some(broken) = outcome.broken {
            failures.push(failure(scope, &format!("{} after {:#?}", broken.invariant, broken.steps)));
        }
        failures.extend(outcome.unseen.iter().map(|what| failure(scope, &format!("never seen: {what}"))));
    }
    let names = |rules: &BTreeSet<Rule>| rules.iter().map(|rule| rule.name()).collect::<Vec<_>>().join(", ");
    println!("rules that decided something: {}", names(&exercised));
    let idle: BTreeSet<Rule> = Rule::MODEL.iter().copied().filter(|rule| !exercised.contains(rule)).collect();
    if !idle.is_empty() {
        println!("rules that decided nothing in these scopes: {}", names(&idle));
    }
    figure(figures, "model_states", states as u64, "states");
    figure(figures, "model_seconds", took.as_secs(), "s");
}

/// Searches for each mutation, and prints one table row for each.
///
/// A mutation is detected by a violated invariant, or by a required situation that a complete search no longer reaches.
/// A panic in a search ends the program.
fn mutate_all(arguments: &Arguments, figures: &mut BTreeMap<String, u64>, failures: &mut Vec<String>) {
    let (mut tried, mut slips, mut survived) = (0, 0, 0);
    for mutation in Mutation::all().filter(|mutation| arguments.wants(mutation.scope())) {
        let outcome = mutation.search();
        println!("{}", mutation.row(&outcome));
        match mutation {
            Mutation::Without(_) => tried += 1,
            Mutation::With(_) => slips += 1,
        }
        match &outcome.broken {
            Some(broken) if arguments.steps => broken.steps.iter().for_each(|step| println!("    {step}")),
            Some(_) => {}
            None if outcome.never().is_some() => {}
            None => {
                survived += 1;
                failures.push(failure(mutation.scope(), &format!("{} survived", mutation.name())));
            }
        }
    }
    figure(figures, "mutations", tried, "rules");
    figure(figures, "mutations_of_shell", slips, "mistakes");
    figure(figures, "mutations_survived", survived, "mutations");
}

fn figure(figures: &mut BTreeMap<String, u64>, name: &str, value: u64, unit: &str) {
    println!("figure {name} {value} {unit}");
    figures.insert(name.to_owned(), value);
}

/// Writes the figures to `figures/COMMAND.json` in the target directory.
fn write(figures: &BTreeMap<String, u64>, command: &str) -> std::io::Result<PathBuf> {
    let target = std::env::var_os("CARGO_TARGET_DIR")
        .map_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("../target"), PathBuf::from);
    let directory = target.join("figures");
    std::fs::create_dir_all(&directory)?;
    let path = directory.join(format!("{command}.json"));
    std::fs::write(&path, serde_json::to_string_pretty(figures)? + "\n")?;
    Ok(path)
}
