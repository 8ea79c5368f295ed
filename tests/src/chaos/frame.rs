//! The parts that the server, region and keyspace runs share: the loop over a fault's rounds, and the report at the end.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::order::{Kind, Order, Row};
use super::servers::Servers;
use super::summary::table;
use super::world::Scale;
use crate::figures::{Figures, figures_directory};
use crate::machine;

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
pub async fn run_rounds<F: Kind, W: AsMut<Servers>>(
    order: &Order<F>,
    fault: F,
    world: &mut W,
    mut run_round: impl AsyncFnMut(&mut W, Round<F>) -> Result<RoundOutcome, String>,
) -> Result<(), String> {
    let requested = order.rounds_of(fault);
    let (mut counted, mut number) = (0, 0);
    while counted < requested && number < requested * MAX_ATTEMPTS_PER_ROUND {
        number += 1;
        let outcome = run_round(world, Round { fault, number, requested }).await.map_err(|why| {
            let logs = world.as_mut().keep_logs();
            format!("{}, round {number}: {why}; logs are kept in {logs}", fault.name())
        })?;
        counted += usize::from(outcome == RoundOutcome::Counted);
    }
    Ok(())
}

/// Formats a duration as milliseconds with one decimal.
pub fn format_ms(duration: Duration) -> String {
    format!("{:.1} ms", duration.as_secs_f64() * 1e3)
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
    /// Returns the path of the page.
    pub page_path: fn() -> PathBuf,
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
        let cells: Vec<&[String]> = rows.iter().map(|row| row.cells.as_slice()).collect();
        println!("\n{}", table(report.columns, &cells));
        if order.write || (order.is_whole() && failures == 0) {
            let path = (report.page_path)();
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
