//! Rows as tables. A [`Row`] is one struct for all formats: serde makes the JSON of it, its columns make the table. On a terminal a table leaves
//! out columns until it fits.

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;

use super::terminal;

/// What the data on stdout looks like.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    /// Columns for people
    Table,
    /// The same with more columns
    Wide,
    /// One JSON document: an array for lists
    Json,
    /// One JSON object per line
    Jsonl,
}

/// A column of a table.
pub struct Column<R> {
    /// Its heading.
    pub title: &'static str,
    /// Which formats have it.
    pub shown: Shown,
    /// A row's cell; the second argument is the present in milliseconds since 1970, for ages.
    pub cell: fn(&R, u64) -> String,
}

/// Which formats have a column.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shown {
    /// `table` and `wide`.
    Always,
    /// `wide` alone.
    Wide,
}

/// One item of a list. The names of its fields are a contract.
pub trait Row: Serialize + Sized + 'static {
    /// Its columns, from left to right.
    const COLUMNS: &'static [Column<Self>];

    /// What is said on stderr of an empty table.
    const NONE: &'static str = "nothing to list";
}

/// A row as a page: each column on a line of its own, also those that tables have in wide only.
pub fn page<R: Row>(row: &R, now_ms: u64) -> Vec<(&'static str, String)> {
    R::COLUMNS.iter().map(|column| (column.title, (column.cell)(row, now_ms))).collect()
}

/// A table for people.
pub fn table<R: Row>(rows: &[R], format: Format, now_ms: u64) -> String {
    let shown = |column: &&Column<R>| column.shown == Shown::Always || format == Format::Wide;
    let mut columns: Vec<&Column<R>> = R::COLUMNS.iter().filter(shown).collect();
    let left_out = terminal::width().map(|width| fit(&mut columns, rows, now_ms, width)).unwrap_or_default();
    let titles = columns.iter().map(|column| column.title.to_owned()).collect();
    let cells = rows.iter().map(|row| columns.iter().map(|column| (column.cell)(row, now_ms)).collect());
    let table = aligned(std::iter::once(titles).chain(cells));
    if left_out.is_empty() {
        return table;
    }
    table + &aligned([vec![format!("Left out to fit: {}. `| cat` shows all.", left_out.join(", "))]])
}

/// A column of sentences is wrapped down to so many characters before another column is left out for it.
const WRAPPED: usize = 24;

/// Takes columns away until the rest fits: from the right, and those of `wide` first. Returns their titles.
fn fit<R: Row>(columns: &mut Vec<&Column<R>>, rows: &[R], now_ms: u64, width: usize) -> Vec<&'static str> {
    let needs = |column: &&Column<R>| {
        let cells = rows.iter().map(|row| (column.cell)(row, now_ms));
        let cells =
            cells.map(|cell| cell.chars().count().min(if cell.contains(' ') { WRAPPED } else { width }));
        cells.fold(column.title.len(), usize::max) + 2
    };
    let (mut widths, mut left_out) = (columns.iter().map(needs).collect::<Vec<_>>(), Vec::new());
    while columns.len() > 1 && widths.iter().sum::<usize>() > width + 2 {
        let at = columns.iter().rposition(|column| column.shown == Shown::Wide).unwrap_or(columns.len() - 1);
        widths.remove(at);
        left_out.insert(0, columns.remove(at).title);
    }
    left_out
}

/// Pairs of a name and a value, one below the other.
pub fn facts(facts: &[(&str, String)]) -> String {
    aligned(facts.iter().map(|(name, value)| vec![(*name).to_owned(), value.clone()]))
}

/// Cells in columns. On a terminal long ones are wrapped.
pub fn aligned(rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).add_rows(rows);
    if let Some(width) = terminal::width().and_then(|width| u16::try_from(width + 2).ok()) {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    }
    lines(&table)
}

/// Without the blanks that fill the last column, and the one before the first.
fn lines(table: &Table) -> String {
    let mut text = String::new();
    for line in table.lines() {
        text.push_str(&terminal::painted(line.strip_prefix(' ').unwrap_or(&line).trim_end()));
        text.push('\n');
    }
    text
}
