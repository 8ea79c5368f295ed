//! Renders rows as text tables.
//!
//! One [`Row`] type serves all output formats: serde produces its JSON, and its columns produce the table. On
//! a terminal, columns are dropped until the table fits.

use clap::ValueEnum;
use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width, presets};
use metasrv_settings::escape::escape_except;
use serde::Serialize;

use super::terminal;

/// The format of the data on stdout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    /// A human-readable table
    Table,
    /// A table with additional columns
    Wide,
    /// One JSON document: an array for lists
    Json,
    /// One JSON object per line
    Jsonl,
}

/// A column of a table.
pub struct Column<R> {
    /// The column heading.
    pub title: &'static str,
    /// The table formats that include this column.
    pub visibility: Visibility,
    /// Renders a row's cell. The second argument is the current time in milliseconds since 1970, for
    /// computing ages.
    pub cell: fn(&R, u64) -> String,
}

/// The table formats that include a column.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Visibility {
    /// The column appears in both `table` and `wide` output.
    Always,
    /// The column appears only in `wide` output.
    Wide,
    /// Like `Always`, but the column is omitted if its cell is an empty string in every row.
    IfSet,
    /// Like `Wide`, but the column is omitted if its cell is an empty string in every row.
    WideIfSet,
}

impl Visibility {
    fn is_wide(self) -> bool {
        matches!(self, Visibility::Wide | Visibility::WideIfSet)
    }

    fn is_optional(self) -> bool {
        matches!(self, Visibility::IfSet | Visibility::WideIfSet)
    }
}

impl<R> Column<R> {
    /// Returns false for an optional column that no row sets.
    fn is_used_by(&self, rows: &[R], now_ms: u64) -> bool {
        !self.visibility.is_optional() || rows.iter().any(|row| !(self.cell)(row, now_ms).is_empty())
    }

    /// Renders a row's cell. An unset cell of an optional column becomes `-`.
    fn render(&self, row: &R, now_ms: u64) -> String {
        let text = (self.cell)(row, now_ms);
        if text.is_empty() && self.visibility.is_optional() {
            "-".to_owned()
        } else {
            escape_except(&text, &[])
        }
    }
}

/// A list item that can be printed as a table row or as JSON. Its JSON field names are a stable interface.
pub trait Row: Serialize + Sized + 'static {
    /// The table's columns, from left to right.
    const COLUMNS: &'static [Column<Self>];

    /// The message printed on stderr when the table is empty.
    const EMPTY_MESSAGE: &'static str = "no results";
}

/// Returns the title and value of every column of `row`, including those shown only in `wide` output.
pub fn row_details<R: Row>(row: &R, now_ms: u64) -> Vec<(&'static str, String)> {
    let used = R::COLUMNS.iter().filter(|column| column.is_used_by(std::slice::from_ref(row), now_ms));
    used.map(|column| (column.title, column.render(row, now_ms))).collect()
}

/// Renders `rows` as a table. On a terminal, drops the columns that do not fit and names them in a footer.
pub fn render_table<R: Row>(rows: &[R], format: Format, now_ms: u64) -> String {
    let shown = |column: &&Column<R>| {
        (!column.visibility.is_wide() || format == Format::Wide) && column.is_used_by(rows, now_ms)
    };
    let mut columns: Vec<&Column<R>> = R::COLUMNS.iter().filter(shown).collect();
    let left_out =
        terminal::width().map(|width| fit_columns(&mut columns, rows, now_ms, width)).unwrap_or_default();
    let titles = columns.iter().map(|column| column.title.to_owned()).collect();
    let cells = rows.iter().map(|row| columns.iter().map(|column| column.render(row, now_ms)).collect());
    let table = render_aligned(std::iter::once(titles).chain(cells));
    if left_out.is_empty() {
        return table;
    }
    table
        + &render_aligned([vec![format!(
            "Columns that do not fit: {}. Add `| cat` to show them.",
            left_out.join(", ")
        )]])
}

/// Width in characters to which a text column may be wrapped before another column is dropped to make room.
const MIN_WRAP_WIDTH: usize = 24;

/// Drops columns until the table fits `width`, and returns their titles. Drops from the right, `wide` columns
/// first.
fn fit_columns<R: Row>(
    columns: &mut Vec<&Column<R>>,
    rows: &[R],
    now_ms: u64,
    width: usize,
) -> Vec<&'static str> {
    let needs = |column: &&Column<R>| {
        let cells = rows.iter().map(|row| (column.cell)(row, now_ms));
        let cells = cells
            .map(|cell| cell.chars().count().min(if cell.contains(' ') { MIN_WRAP_WIDTH } else { width }));
        cells.fold(column.title.len(), usize::max) + 2
    };
    let (mut widths, mut left_out) = (columns.iter().map(needs).collect::<Vec<_>>(), Vec::new());
    while columns.len() > 1 && widths.iter().sum::<usize>() > width + 2 {
        let at = columns.iter().rposition(|column| column.visibility.is_wide()).unwrap_or(columns.len() - 1);
        widths.remove(at);
        left_out.insert(0, columns.remove(at).title);
    }
    left_out
}

/// Renders name-value pairs in two aligned columns, one pair per line.
pub fn render_pairs(facts: &[(&str, String)]) -> String {
    render_aligned(facts.iter().map(|(name, value)| vec![(*name).to_owned(), value.clone()]))
}

/// Renders cells in aligned columns. On a terminal, long cells are wrapped.
pub fn render_aligned(rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    let escaped = |row: Vec<String>| row.into_iter().map(|cell| escape_except(&cell, &[]));
    table.load_style(presets::NOTHING).add_rows(rows.into_iter().map(escaped));
    if let Some(width) = terminal::width().and_then(|width| u16::try_from(width + 2).ok()) {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
        keep_words_whole(&mut table, width);
    }
    table_to_text(&table)
}

/// Makes each column as wide as its longest word, if all such widths fit. A key or a time that is broken
/// across lines cannot be copied.
fn keep_words_whole(table: &mut Table, width: u16) {
    const PADDING: usize = 2;
    let mut needed = vec![0; table.column_count()];
    for row in table.row_iter() {
        for (needed, cell) in needed.iter_mut().zip(row.cell_iter()) {
            let longest = cell.content().split_whitespace().map(|word| word.chars().count()).max();
            *needed = (longest.unwrap_or(0) + PADDING).max(*needed);
        }
    }
    if needed.iter().sum::<usize>() <= usize::from(width) {
        let at_least =
            |needed| ColumnConstraint::LowerBoundary(Width::Fixed(u16::try_from(needed).unwrap_or(width)));
        table.set_constraints(needed.into_iter().map(at_least));
    }
}

/// Converts a table to text, without the padding before the first column and after the last.
fn table_to_text(table: &Table) -> String {
    let mut text = String::new();
    for line in table.lines() {
        text.push_str(&terminal::colourize(line.strip_prefix(' ').unwrap_or(&line).trim_end()));
        text.push('\n');
    }
    text
}
