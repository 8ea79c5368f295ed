//! The faults and rounds that the command line selects, and the rows of a fault matrix.

use super::world::Scale;

/// The faults of one world.
pub trait Kind: Copy + PartialEq + 'static {
    /// All of them, in their order.
    const EVERY: &'static [Self];
    /// Its world, as large as it is measured.
    const FULL: Scale;
    /// The same, to see whether it works.
    const QUICK: Scale;

    /// Its name.
    fn name(self) -> &'static str;

    /// How often it is tried where nobody says how often: as many rounds as the page has of it.
    fn rounds(self) -> usize;

    /// The fault of this name, or all whose name begins with it. Every fault where nothing is named.
    ///
    /// # Errors
    /// There is none; the text lists those that there are.
    fn select(name: &str) -> Result<Vec<Self>, String> {
        if let Some(fault) = Self::EVERY.iter().find(|fault| fault.name() == name) {
            return Ok(vec![*fault]);
        }
        let begins = |fault: &Self| fault.name().starts_with(name);
        let selected: Vec<Self> = Self::EVERY.iter().copied().filter(begins).collect();
        if selected.is_empty() {
            let names: Vec<_> = Self::EVERY.iter().map(|fault| fault.name()).collect();
            return Err(format!(
                "no fault is called {name:?}, nor begins so; there are {}",
                names.join(", ")
            ));
        }
        Ok(selected)
    }
}

/// What is asked for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Order<F> {
    /// The faults, in their order.
    pub faults: Vec<F>,
    /// Rounds of each; absent: as many as the fault has.
    pub rounds: Option<usize>,
    /// A small world and one round of each.
    pub quick: bool,
    /// Write the page whatever was run.
    pub write: bool,
}

impl<F: Kind> Order<F> {
    /// Rounds of this fault.
    pub fn rounds_of(&self, fault: F) -> usize {
        self.rounds.unwrap_or(if self.quick { 1 } else { fault.rounds() })
    }

    /// How large its world is.
    pub fn scale(&self) -> Scale {
        if self.quick { F::QUICK } else { F::FULL }
    }

    /// Returns whether this is a full run: every fault, at full scale, with its default number of rounds.
    pub(super) fn is_whole(&self) -> bool {
        self.faults == F::EVERY && self.rounds.is_none() && !self.quick
    }
}

/// A row of the table.
#[derive(Clone, PartialEq, Debug)]
pub struct Row<F> {
    /// What happened.
    pub fault: F,
    /// The cells, as in the columns of its table.
    pub cells: Vec<String>,
    /// Whether its target is met.
    pub met: bool,
}

/// The table as a page has it. Faults that this run did not try keep their rows of the page before it, which name the build
/// that they are of.
pub fn table_of_page<F: Kind>(columns: &[&str], rows: &[Row<F>], before: &str) -> String {
    let mut text = format!("| {} |\n|{}\n", columns.join(" | "), " --- |".repeat(columns.len()));
    for fault in F::EVERY {
        let new =
            rows.iter().find(|row| row.fault == *fault).map(|row| format!("| {} |", row.cells.join(" | ")));
        let kept = || {
            let mut lines = before.lines().filter(|line| line.starts_with(&format!("| {} |", fault.name())));
            lines.next().filter(|line| line.split(" | ").count() == columns.len()).map(str::to_owned)
        };
        text.extend(new.or_else(kept).map(|row| row + "\n"));
    }
    text
}
