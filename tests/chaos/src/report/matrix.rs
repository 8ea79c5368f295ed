//! The fault matrix of the leader and region runs: the loop over a fault's rounds, and the table and page at the end.
//!
//! Times are in milliseconds. The column *build* is the measured commit, with `+` for uncommitted changes. The columns *target*
//! and *met* give the fault's time target, and whether the rounds met it.
//!
//! The page is written after a complete run without failures, or with `--write`. A fault that did not run keeps its row from
//! the previous page.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::DerefMut;

use metasrv_tests::figures::{Figures, figures_directory};
use metasrv_tests::machine;

use crate::order::{Kind, Order, Scale};
use crate::world::World;

/// Limit on the attempts at a fault, as a multiple of its requested rounds.
const MAX_ATTEMPTS_PER_ROUND: usize = 2;

/// One round of a fault. Displays as `leader-kill 3/20`.
#[derive(Clone, Copy)]
pub struct Round<F> {
    /// The fault to inject.
    pub fault: F,
    /// The number of this attempt, from 1.
    pub number: usize,
    requested: usize,
}

impl<F: Kind> fmt::Display for Round<F> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}/{}", self.fault.name(), self.number, self.requested)
    }
}

/// Whether a round that recovered counts towards the requested number.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RoundOutcome {
    /// The round counts.
    Counted,
    /// The host disturbed the measurement, so the round is repeated.
    Disturbed,
}

/// Calls `run_round` until the requested number of rounds of `fault` have counted, or the attempts are used up.
///
/// # Errors
/// A round failed. The message names the round and the directory in which the logs are kept.
pub async fn run_rounds<F: Kind, W: DerefMut<Target = World>>(
    order: &Order<F>,
    fault: F,
    world: &mut W,
    mut run_round: impl AsyncFnMut(&mut W, Round<F>) -> Result<RoundOutcome, String>,
) -> Result<(), String> {
    let requested = order.rounds_of(fault);
    let (mut counted, mut number) = (0, 0);
    while counted < requested && number < requested * MAX_ATTEMPTS_PER_ROUND {
        number += 1;
        let outcome = run_round(world, Round { fault, number, requested }).await;
        let outcome =
            world.explain(outcome.map_err(|why| format!("{}, round {number}: {why}", fault.name()))).await?;
        counted += usize::from(outcome == RoundOutcome::Counted);
    }
    Ok(())
}

/// A row of the table.
#[derive(Clone, PartialEq, Debug)]
pub struct Row<F> {
    /// The fault.
    pub fault: F,
    /// One cell for each column.
    pub cells: Vec<String>,
    /// Whether the fault met its target.
    pub met: bool,
}

/// Renders the table as Markdown. A fault that did not run keeps its row of the previous page, which names its build.
pub fn table_of_page<F: Kind>(columns: &[&str], rows: &[Row<F>], before: &str) -> String {
    let mut text = format!("| {} |\n|{}\n", columns.join(" | "), " --- |".repeat(columns.len()));
    for fault in F::ALL {
        let new =
            rows.iter().find(|row| row.fault == *fault).map(|row| format!("| {} |", row.cells.join(" | ")));
        let old = before.lines().find(|line| line.starts_with(&format!("| {} |", fault.name())));
        let old = old.filter(|line| line.split(" | ").count() == columns.len());
        text.extend(new.or(old.map(str::to_owned)).map(|row| row + "\n"));
    }
    text
}

/// Prints the table with aligned columns.
fn print_table<F>(columns: &[&str], rows: &[Row<F>]) {
    let head: Vec<String> = columns.iter().map(ToString::to_string).collect();
    let lines = || [&head].into_iter().chain(rows.iter().map(|row| &row.cells));
    let widths: Vec<usize> =
        (0..head.len()).filter_map(|column| lines().map(|line| line[column].chars().count()).max()).collect();
    for line in lines() {
        let cells: Vec<String> =
            line.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        println!("{}", cells.join("  ").trim_end());
    }
}

/// The measurements `M` of each fault `F`.
type Rounds<F, M> = BTreeMap<F, Vec<M>>;

/// Renders a page from the rows, the safety counters, the scale, the machine's description and the previous page.
type RenderPage<F, S> = fn(&[Row<F>], &S, Scale, &str, &str) -> String;

/// How a run turns its results into figures, a table and a report in `target/figures`.
pub struct Report<F, M, S> {
    /// The headings of the table.
    pub columns: &'static [&'static str],
    /// Builds the rows of the table.
    pub rows: fn(&Rounds<F, M>) -> Vec<Row<F>>,
    /// Prints and returns the figures.
    pub figures: fn(&Rounds<F, M>, &S) -> Figures,
    /// Returns whether the safety counters show no violation.
    pub is_safe: fn(&S) -> bool,
    /// The file name of the page.
    pub file: &'static str,
    /// Renders the page.
    pub page: RenderPage<F, S>,
}

/// The results of a run so far.
pub struct Results<F, M, S> {
    /// The measurements of each fault.
    pub rounds: Rounds<F, M>,
    /// The safety counters of all rounds together.
    pub safety: S,
    /// Number of worlds that did not start, did not recover or could not be checked.
    failures: usize,
}

impl<F, M, S: Default> Default for Results<F, M, S> {
    fn default() -> Self {
        Results { rounds: BTreeMap::new(), safety: S::default(), failures: 0 }
    }
}

impl<F: Kind, M, S> Results<F, M, S> {
    /// Prints and counts a failure. The run continues.
    pub fn fail(&mut self, why: String) {
        eprintln!("error: {why}");
        self.failures += 1;
    }

    /// Prints the figures, the table and the verdict. Writes the page after a full run without failures, or on request.
    /// Returns the figures, and whether safety held and every round recovered.
    pub fn publish(self, order: &Order<F>, report: &Report<F, M, S>) -> (Figures, bool) {
        let Results { rounds, safety, failures } = self;
        let figures = (report.figures)(&rounds, &safety);
        let rows = (report.rows)(&rounds);
        let is_safe = (report.is_safe)(&safety);
        println!();
        print_table(report.columns, &rows);
        let is_complete = order.faults == F::ALL && order.options.rounds.is_none() && !order.options.quick;
        if order.options.write || (is_complete && failures == 0) {
            let path = figures_directory().join(report.file);
            let previous = std::fs::read_to_string(&path).unwrap_or_default();
            let page = (report.page)(&rows, &safety, order.scale(), &machine::description(), &previous);
            match std::fs::create_dir_all(figures_directory()).and_then(|()| std::fs::write(&path, page)) {
                Ok(()) => eprintln!("written to {}", path.display()),
                Err(error) => eprintln!("error: {}: {error}", path.display()),
            }
        }
        println!(
            "safety {}; {} of {} targets missed; {failures} rounds without recovery",
            if is_safe { "held" } else { "DID NOT HOLD" },
            rows.iter().filter(|row| !row.met).count(),
            rows.len()
        );
        (figures, is_safe && failures == 0)
    }
}
