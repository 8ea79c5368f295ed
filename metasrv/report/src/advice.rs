//! Renders the block that ends a screen during an incident: the verdict, its causes, and one cure.
//!
//! The block is wrapped, and long texts are shortened, so that all of it stays on a screen of 24 lines. A command
//! is never broken or shortened, so it can be copied.

use super::cure::{self, Cure};
use super::terminal;
use super::text::cell;
use super::verdict::CauseRow;

/// Width in columns of output that does not go to a terminal.
const DEFAULT_WIDTH: usize = 80;

/// Minimum width of wrapped text. A narrower terminal breaks the lines again.
const MIN_TEXT_WIDTH: usize = 20;

/// Width of the label column, which fits `UNHEALTHY` and two spaces.
const LABEL_WIDTH: usize = 11;

/// Maximum height of a block: a screen of 24 lines, less one for the shell's prompt.
const MAX_ROWS: usize = 23;

/// Maximum height of the headline, and of each note.
const MAX_NOTE_ROWS: usize = 5;

/// Maximum height of a cure's advice.
const MAX_ADVICE_ROWS: usize = 8;

/// Minimum height of a shortened cause: its beginning and its end.
const MIN_CAUSE_ROWS: usize = 2;

/// Maximum length of text in backticks that is kept on one line. Longer spans come from quoted errors.
const MAX_SPAN_BYTES: usize = 240;

/// The last block of a screen. All texts may be untrusted, and are escaped when rendered.
#[derive(Default)]
#[non_exhaustive]
pub struct Block {
    /// The verdict in capitals, and its summary.
    pub headline: Option<(String, String)>,
    /// Labelled lines below the headline. They are omitted if the causes need the room.
    pub notes: Vec<(&'static str, String)>,
    /// One sentence for each cause.
    pub causes: Vec<String>,
    /// The cure, which is printed last.
    pub cure: Option<Cure>,
}

impl Block {
    /// Renders the block for a screen that is `width` columns wide.
    pub fn render(&self, width: usize) -> String {
        let column = Column::new(LABEL_WIDTH, width);
        let entry = |label: &str, text: &str, rows| column.label(label, column.clip(&cell(text), rows));
        let headline = self.headline.iter().flat_map(|(label, text)| entry(label, text, MAX_NOTE_ROWS));
        let mut lines: Vec<String> = headline.collect();
        let notes: Vec<String> =
            self.notes.iter().flat_map(|(label, text)| entry(label, text, MAX_NOTE_ROWS)).collect();
        let cure = self.cure.as_ref().map(|cure| column.cure("DO", cure)).unwrap_or_default();
        let mut room = MAX_ROWS.saturating_sub(count_rows(&lines, width) + count_rows(&cure, width));
        if room >= count_rows(&notes, width) + MIN_CAUSE_ROWS * self.causes.len().min(3) {
            room -= count_rows(&notes, width);
            lines.extend(notes);
        }
        lines.extend(column.label("CAUSE", column.fit(&self.causes, room)));
        lines.extend(cure);
        join_lines(&lines)
    }
}

/// Returns the terminal's width, or 80 columns if stdout is no terminal.
pub fn screen_width() -> usize {
    terminal::width().unwrap_or(DEFAULT_WIDTH)
}

/// Renders the `CAUSE` and `DO` lines that end a page. Returns an empty string if there are no causes.
pub fn render_causes(causes: &[CauseRow]) -> String {
    let texts = causes.iter().map(CauseRow::describe).collect();
    Block { causes: texts, cure: cure::choose(causes), ..Block::default() }.render(screen_width())
}

/// Renders labelled paragraphs in two columns, wrapped at `width`. The texts must be escaped already.
pub fn render_paragraphs(paragraphs: &[(&str, String)], width: usize) -> String {
    let indent = paragraphs.iter().map(|(label, _)| label.len() + 2).max().unwrap_or_default();
    let column = Column::new(indent, width);
    let lines =
        paragraphs.iter().flat_map(|(label, text)| column.label(label, wrap(text, column.text_width)));
    join_lines(&lines.collect::<Vec<_>>())
}

/// Returns the lines of a cure, indented by `indent` columns: the wrapped advice, then the command.
pub fn cure_lines(cure: &Cure, indent: usize, width: usize) -> Vec<String> {
    Column::new(indent, width).cure("", cure)
}

/// Breaks `text` into lines of at most `width` columns. Text in backticks stays on one line, even a longer one.
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in split_words(text, width) {
        match lines.last_mut() {
            Some(line) if columns(line) + 1 + columns(word) <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// The column of wrapped text to the right of the labels.
struct Column {
    indent: usize,
    text_width: usize,
}

impl Column {
    fn new(indent: usize, width: usize) -> Column {
        Column { indent, text_width: width.saturating_sub(indent).max(MIN_TEXT_WIDTH) }
    }

    /// Indents the lines, and puts `label` before the first one.
    fn label(&self, label: &str, lines: Vec<String>) -> Vec<String> {
        let labels = std::iter::once(label).chain(std::iter::repeat(""));
        let line = |(label, line): (&str, String)| {
            // A command that is too long for the column may still fit the screen without the indent.
            let is_outdented = label.is_empty() && columns(&line) > self.text_width;
            if is_outdented { line } else { format!("{label:<indent$}{line}", indent = self.indent) }
        };
        labels.zip(lines).map(line).collect()
    }

    fn cure(&self, label: &str, cure: &Cure) -> Vec<String> {
        let mut advice = cell(&cure.advice);
        if cure.command.is_some() && advice.ends_with('.') {
            advice.pop();
            advice.push(':');
        }
        let mut lines = self.clip(&advice, MAX_ADVICE_ROWS);
        lines.extend(cure.command.as_deref().map(cell));
        self.label(label, lines)
    }

    /// Wraps `text` into at most `rows` rows. Omits the middle, because an error ends with its root cause.
    fn clip(&self, text: &str, rows: usize) -> Vec<String> {
        let mut lines = wrap(text, self.text_width);
        if count_rows(&lines, self.text_width) <= rows {
            return lines;
        }
        while lines.len() > 1 && count_rows(&lines, self.text_width) >= rows {
            lines.pop();
        }
        let mut tail = String::new();
        let room = self.text_width.saturating_sub("...".len());
        for word in split_words(text, room.saturating_sub(1)).into_iter().rev() {
            if columns(&tail) + 1 + columns(word) > room {
                break;
            }
            tail.insert_str(0, &format!(" {word}"));
        }
        lines.push(format!("...{tail}"));
        lines
    }

    /// Wraps the causes into `room` rows. Shortens the longest ones first, and then omits some in the middle: the
    /// faults come first in the list, and the obstacles that the cure removes come last.
    fn fit(&self, causes: &[String], room: usize) -> Vec<String> {
        let mut texts: Vec<String> = causes.iter().map(|text| cell(text)).collect();
        let clipped = |texts: &[String], rows| -> Vec<String> {
            texts.iter().flat_map(|text| self.clip(text, rows)).collect()
        };
        for rows in (MIN_CAUSE_ROWS..=room).rev() {
            let lines = clipped(&texts, rows);
            if count_rows(&lines, self.text_width) <= room {
                return lines;
            }
        }
        let kept = (room.saturating_sub(1) / MIN_CAUSE_ROWS).max(1);
        let omitted = texts.len().saturating_sub(kept);
        if omitted > 0 {
            let first = kept.div_ceil(2);
            texts.splice(first..first + omitted, [format!("({omitted} more: add `-o json` to see all)")]);
        }
        clipped(&texts, MIN_CAUSE_ROWS)
    }
}

/// Splits `text` at spaces outside backticks. Splits a word that is wider than `width` as well.
fn split_words(text: &str, width: usize) -> Vec<&str> {
    let (mut words, mut rest) = (Vec::new(), text);
    while !rest.is_empty() {
        let breaks = |(at, _): &(usize, &str)| !is_inside_duration(rest, *at);
        let first_space = rest.match_indices(' ').find(breaks).map_or(rest.len(), |(at, _)| at);
        let span_end = rest.split_at(first_space).0.find('`').and_then(|open| {
            let length = rest.get(open + 1..)?.find('`').filter(|length| *length <= MAX_SPAN_BYTES)?;
            let close = open + 1 + length;
            Some(rest.get(close..)?.find(' ').map_or(rest.len(), |space| close + space))
        });
        let end = span_end.unwrap_or_else(|| first_space.min(prefix_bytes(rest, width)));
        let (word, after) = rest.split_at(end);
        words.push(word);
        rest = after.strip_prefix(' ').unwrap_or(after);
    }
    words
}

/// Returns whether the space at the byte offset `space` is inside a duration such as `0.5 s`.
fn is_inside_duration(text: &str, space: usize) -> bool {
    let (before, after) = text.split_at(space);
    before.ends_with(|last: char| last.is_ascii_digit())
        && after.strip_prefix(" s").is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
}

/// Returns the length in bytes of the longest prefix that fits `width` columns, but at least of one character.
fn prefix_bytes(text: &str, width: usize) -> usize {
    let mut used = 0;
    let overflows = |(at, character): &(usize, char)| {
        used += character_columns(*character);
        used > width && *at > 0
    };
    text.char_indices().find(overflows).map_or(text.len(), |(at, _)| at)
}

fn columns(text: &str) -> usize {
    text.chars().map(character_columns).sum()
}

/// Returns an upper bound on a character's width. No character below U+1100 is two columns wide.
fn character_columns(character: char) -> usize {
    if character < '\u{1100}' { 1 } else { 2 }
}

/// Returns the number of rows that the lines take on a screen that breaks them at `width`.
fn count_rows(lines: &[String], width: usize) -> usize {
    lines.iter().map(|line| columns(line).div_ceil(width.max(1)).max(1)).sum()
}

fn join_lines(lines: &[String]) -> String {
    lines.iter().map(|line| terminal::colourize(line.trim_end()) + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(causes: Vec<String>, advice: &str, command: &str) -> Block {
        Block {
            headline: Some(("UNHEALTHY".to_owned(), "4 of 12 regions have no writer.".to_owned())),
            notes: vec![("KEYS", "orders [g, n).".to_owned())],
            causes,
            cure: Some(Cure { advice: advice.to_owned(), command: Some(command.to_owned()) }),
        }
    }

    #[test]
    fn the_command_is_last_and_on_a_line_of_its_own() {
        let causes = vec!["datanode 2 is lost.".to_owned(), "failovers are paused.".to_owned()];
        assert_eq!(
            block(causes, "Resume them.", "metactl failover resume").render(80),
            "UNHEALTHY  4 of 12 regions have no writer.\n\
             KEYS       orders [g, n).\n\
             CAUSE      datanode 2 is lost.\n           failovers are paused.\n\
             DO         Resume them:\n           metactl failover resume\n"
        );
    }

    #[test]
    fn a_command_in_backticks_is_never_broken() {
        let text = "To switch it on, run `metactl balance on --reason x`. An odd ` is a word.";
        for width in 1..80 {
            let lines = wrap(text, width);
            assert!(lines.iter().any(|line| line.contains("`metactl balance on --reason x`.")), "{lines:?}");
            assert!(lines.iter().all(|line| line.len() <= width || line.contains("metactl")), "{lines:?}");
        }
    }

    #[test]
    fn a_duration_stays_on_one_line() {
        assert_eq!(wrap("after 0.5 s, 2 stay", 9), ["after", "0.5 s, 2", "stay"]);
    }

    #[test]
    fn any_number_and_length_of_causes_fits_the_screen() {
        let command = format!("metactl keyspace set {} --zones any", "k".repeat(128));
        for filler in ["word ", "x", "界", "a\nb ", "`a b` "] {
            for (count, length) in [(1, 1), (1, 2_000), (3, 200), (8, 30), (20, 100)] {
                let cause = |index| format!("cause {index}: {} (os error 28)", filler.repeat(length));
                let screen =
                    block((0..count).map(cause).collect(), &"Do it. ".repeat(length), &command).render(80);
                let lines: Vec<String> = screen.lines().map(str::to_owned).collect();
                assert!(count_rows(&lines, 80) <= MAX_ROWS, "{screen}");
                assert!(
                    screen.starts_with("UNHEALTHY") && screen.contains("CAUSE      cause 0:"),
                    "{screen}"
                );
                assert!(
                    screen.contains("28)") && screen.contains(&format!("cause {}:", count - 1)),
                    "{screen}"
                );
                assert_eq!(lines.last(), Some(&command), "{screen}");
                assert!(lines.iter().all(|line| columns(line) <= 80 || *line == command), "{screen}");
            }
        }
    }
}
