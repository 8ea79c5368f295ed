//! The command line of the interruption test. Lists the cases, and runs each in a child process.

use std::num::NonZeroUsize;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use clap::{Parser, ValueEnum as _};
use parking_lot::Mutex;

use super::Storage;
use super::case::{Case, Change, Fault, Fencing};
use super::mutations;
use super::process::{NO_OUTCOME, Outcome, run_case};
use crate::run::PANICKED;
use crate::seeds::figures;

/// The beginning of the failure of a case whose fault struck before another operation than planned.
const NOT_REPEATABLE: &str = "not repeatable";

#[derive(Parser)]
#[command(
    about = "Interrupts a split, a merge, a migration and a recovery before every storage operation, then checks every key"
)]
struct Arguments {
    /// Run only the cases that match CHANGE/FAULT/FENCING/POINT or a beginning of it; * matches any one part
    #[arg(long, default_value = "", value_name = "PATTERN")]
    only: String,
    /// Run only every Nth of the matching cases
    #[arg(long, default_value_t = NonZeroUsize::MIN, value_name = "N")]
    every: NonZeroUsize,
    /// With --every: begin at this case, modulo N [default: 0]
    #[arg(long, requires = "every")]
    offset: Option<u64>,
    /// Run one case in this process, and print its trace
    #[arg(long, conflicts_with_all = ["only", "mutations", "list"])]
    case: Option<Case>,
    /// With --case: print only the outcome, as JSON
    #[arg(long, requires = "case")]
    json: bool,
    /// List the cases with their storage operations, without running them
    #[arg(long)]
    list: bool,
    /// Remove each rule, and require a failing case; needs a build with the feature `mutations`
    #[arg(long)]
    mutations: bool,
    /// Number of cases that run at the same time
    #[arg(long, default_value_t = 2)]
    jobs: usize,
}

/// A case, with the operation that the counting run saw at its point.
struct Planned {
    case: Case,
    operation: Option<String>,
}

/// Runs the test on `storage`, as the command line of this process asks.
pub fn main(storage: impl Storage) -> ExitCode {
    let arguments = Arguments::parse();
    let passed = match arguments.case {
        Some(case) => run_here(Arc::new(storage), case, arguments.json),
        None if arguments.mutations => run_mutations(&arguments),
        None => run_all(&arguments),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run_here(storage: Arc<dyn Storage>, case: Case, json: bool) -> Result<bool, String> {
    let outcome = run_case(storage, case, !json).map_err(|error| error.to_string())?;
    match &outcome.failure {
        _ if json => println!("{}", serde_json::to_string(&outcome).map_err(|error| error.to_string())?),
        Some(failure) => println!("FAILED {case}: {failure}"),
        None => println!("passed {case}"),
    }
    Ok(outcome.failure.is_none())
}

fn run_all(arguments: &Arguments) -> Result<bool, String> {
    let cases = plan(&arguments.only, None)?;
    // With fewer cases than N, the sample must still contain one.
    let step = arguments.every.get().min(cases.len());
    let offset = if step == 1 { 0 } else { arguments.offset.unwrap_or(0) % step as u64 };
    let cases: Vec<Planned> = cases.into_iter().skip(offset as usize).step_by(step).collect();
    if arguments.list {
        cases.iter().for_each(|planned| println!("{} {}", planned.case, planned.place()));
        return Ok(true);
    }
    let failures = run_many(&cases, arguments.jobs, None, |planned, failure| {
        let Planned { case, .. } = planned;
        println!("FAILED {case} ({}): {failure}\n  again: {}", planned.place(), repeat_command(*case, None));
        true
    });
    println!("{} cases, {} failed", cases.len(), failures.len());
    if arguments.only.is_empty() && arguments.every.get() == 1 {
        let (cases, failed) = (cases.len() as u64, failures.len() as u64);
        figures(
            "interruptions",
            &[("interruption_cases", cases, "cases"), ("interruption_cases_failed", failed, "cases")],
        );
    }
    Ok(failures.is_empty())
}

/// Prints one row of sim/README.md for each mutation.
fn run_mutations(arguments: &Arguments) -> Result<bool, String> {
    if !cfg!(feature = "mutations") {
        return Err(
            "rules cannot be removed here: build with --features mutations, as `make mutations` does"
                .to_owned(),
        );
    }
    let mut survived = 0;
    for mutation in mutations::ALL {
        let name = mutation.name();
        let cases = plan(mutation.cases, Some(&name))?;
        let is_expected = |failure: &str| failure.starts_with(mutation.failure);
        let decides = |failure: &str| is_expected(failure) || is_crash(failure);
        let failures = run_many(&cases, arguments.jobs, Some(&name), |_, failure| !decides(failure));
        // The first such case decides. Whether later ones ran depends on the speed of the jobs.
        let Some((case, failure)) = failures.iter().find(|(_, failure)| decides(failure)) else {
            let again = format!("METASRV_WITHOUT={name} {} --only {}", program(), mutation.cases);
            eprintln!("failed: {name} survived the cases {}\n  again: {again}", mutation.cases);
            survived += 1;
            continue;
        };
        if is_crash(failure) {
            return Err(format!(
                "{case} without {name}: {failure}\n  again: {}",
                repeat_command(*case, Some(&name))
            ));
        }
        if let Some(failure) = run_child(*case, Some("")).failure {
            let again = repeat_command(*case, None);
            return Err(format!("{case} also fails with all rules: {failure}\n  again: {again}"));
        }
        println!("| `{name}` | `{}` | {} | {case} |", mutation.cases, mutation.failure);
    }
    figures(
        "interruption-mutations",
        &[
            ("mutations_of_interruptions", mutations::ALL.len() as u64, "mutations"),
            ("mutations_of_interruptions_survived", survived, "mutations"),
        ],
    );
    Ok(survived == 0)
}

/// Returns whether a case ended without the verdict of a check. Such a failure detects no mutation.
fn is_crash(failure: &str) -> bool {
    [NO_OUTCOME, NOT_REPEATABLE, PANICKED].iter().any(|start| failure.starts_with(start))
}

fn program() -> String {
    std::env::args().next().unwrap_or_default()
}

/// Returns the shell command that runs `case` again, with the rules in `without` disabled.
fn repeat_command(case: Case, without: Option<&str>) -> String {
    let variable = without.map_or_else(String::new, |rules| format!("METASRV_WITHOUT={rules} "));
    format!("{variable}{} --case {case}", program())
}

/// Makes the counting runs, and lists the cases that match `pattern`.
fn plan(pattern: &str, without: Option<&str>) -> Result<Vec<Planned>, String> {
    let mut cases = Vec::new();
    let without_point = pattern.split('/').take(3).collect::<Vec<_>>().join("/");
    for &change in Change::value_variants() {
        for &fencing in Fencing::value_variants() {
            let counting = Case { change, fault: Fault::None, fencing, point: 0 };
            let faults: Vec<Fault> = fencing
                .faults()
                .filter(|&fault| change.admits(fault) && Case { fault, ..counting }.matches(&without_point))
                .collect();
            if faults.is_empty() {
                continue;
            }
            let Outcome { failure, operations, .. } = run_child(counting, without);
            if let Some(failure) = failure {
                let again = repeat_command(counting, without);
                return Err(format!("{counting} fails without a fault: {failure}\n  again: {again}"));
            }
            for fault in faults {
                // An error needs an operation to fail. The other faults also strike after the last one.
                let after = (fault != Fault::Error).then_some((0, None));
                let during = operations
                    .iter()
                    .filter(|_| !matches!(fault, Fault::IdleRestore | Fault::EarlyDrop))
                    .cloned()
                    .map(Some);
                let points = after.into_iter().chain((1..).zip(during));
                cases.extend(points.map(|(point, operation)| Planned {
                    case: Case { fault, point, ..counting },
                    operation,
                }));
            }
        }
    }
    cases.retain(|planned| planned.case.matches(pattern));
    if cases.is_empty() {
        Err(format!("no case matches {pattern:?}; --list shows all cases"))
    } else {
        Ok(cases)
    }
}

/// Runs the cases, and returns the failures in order. Stops early once `on_failure` returns false.
fn run_many(
    cases: &[Planned],
    jobs: usize,
    without: Option<&str>,
    on_failure: impl Fn(&Planned, &str) -> bool + Sync,
) -> Vec<(Case, String)> {
    let (next, failures) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let work = || {
        loop {
            let index = next.fetch_add(1, Ordering::SeqCst);
            let Some(planned) = cases.get(index) else { break };
            let Some(failure) = planned.run(without) else { continue };
            if !on_failure(planned, &failure) {
                next.store(cases.len(), Ordering::SeqCst);
            }
            failures.lock().push((index, planned.case, failure));
        }
    };
    std::thread::scope(|scope| (0..jobs.max(1)).for_each(|_| drop(scope.spawn(work))));
    let mut failures = failures.into_inner();
    failures.sort_by_key(|(index, ..)| *index);
    failures.into_iter().map(|(_, case, failure)| (case, failure)).collect()
}

impl Planned {
    /// Runs the case in a child process, and returns its failure.
    fn run(&self, without: Option<&str>) -> Option<String> {
        let Outcome { failure, operations, .. } = run_child(self.case, without);
        let reached = operations.last();
        let diverged = self.operation.as_ref().is_some_and(|expected| Some(expected) != reached);
        failure.or_else(|| diverged.then(|| format!("{NOT_REPEATABLE}: the fault struck before {reached:?}")))
    }

    fn place(&self) -> String {
        self.operation
            .as_ref()
            .map_or_else(|| "after the change".to_owned(), |operation| format!("before {operation}"))
    }
}

/// Runs a case in a child process. `without` overrides the variable `METASRV_WITHOUT`.
fn run_child(case: Case, without: Option<&str>) -> Outcome {
    let outcome = || -> Result<Outcome, Box<dyn std::error::Error>> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["--json", "--case", &case.to_string()])
            .envs(without.map(|rules| ("METASRV_WITHOUT", rules)));
        Ok(serde_json::from_slice(&command.stderr(Stdio::inherit()).output()?.stdout)?)
    };
    outcome().unwrap_or_else(|error| Outcome {
        failure: Some(format!("{NO_OUTCOME}: {error}")),
        ..Outcome::default()
    })
}
