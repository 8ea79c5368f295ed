//! Writes data to stdout in the requested format, and messages to stderr.

use std::io::{ErrorKind, Write};
use std::path::Path;

use metasrv_base::clock::wall_clock_ms;
use metasrv_report::table::Format;
pub use metasrv_report::table::{
    Column, Row, Visibility, render_aligned, render_pairs, render_table, row_details,
};
use metasrv_report::terminal;
use metasrv_report::text::cell;
use metasrv_settings::escape::{escape_except, escape_json};
use serde::Serialize;
use tokio::io::Interest;
use tokio::net::unix::pipe;

use crate::exit::{Exit, Failure};
use crate::watch::CLEAR_SCREEN;

/// Prints rows as a table, a JSON array, or one JSON object per line.
pub fn print_list<R: Row>(rows: &[R], format: Format) -> Result<(), Failure> {
    print(&render_list(rows, format)?)
}

/// Renders rows in `format`. For an empty table, also prints a note on stderr.
pub fn render_list<R: Row>(rows: &[R], format: Format) -> Result<String, Failure> {
    // Print the note only once, even with `--watch`.
    static EMPTY_NOTE: std::sync::Once = std::sync::Once::new();
    if rows.is_empty() && matches!(format, Format::Table | Format::Wide) {
        EMPTY_NOTE.call_once(|| print_stderr(R::EMPTY_MESSAGE));
    }
    render_rows(rows, format, wall_clock_ms())
}

/// Prints one row as a JSON object or as a one-row table.
pub fn print_one<R: Row>(row: &R, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json | Format::Jsonl => print(&render_json(row, format)?),
        Format::Table | Format::Wide => {
            print(&render_table(std::slice::from_ref(row), format, wall_clock_ms()))
        }
    }
}

/// Renders `value` as JSON, or as text by calling `page`. The second argument of `page` is the current time
/// in milliseconds since 1970.
pub fn render_value<D: Serialize>(
    value: &D,
    page: impl FnOnce(&D, u64) -> String,
    format: Format,
) -> Result<String, Failure> {
    match format {
        Format::Json | Format::Jsonl => render_json(value, format),
        Format::Table | Format::Wide => Ok(page(value, wall_clock_ms())),
    }
}

/// Renders a value as JSON: on one line for `jsonl`, otherwise pretty-printed.
pub fn render_json<D: Serialize>(value: &D, format: Format) -> Result<String, Failure> {
    let text = match format {
        Format::Jsonl => serde_json::to_string(value),
        _ => serde_json::to_string_pretty(value),
    };
    text.map(|text| escape_json(&text) + "\n")
        .map_err(|error| Failure::new(Exit::Failed, format!("cannot encode the response as JSON: {error}")))
}

/// Writes data to stdout. A closed pipe, as with `| head`, is not an error.
pub fn print(text: &str) -> Result<(), Failure> {
    print_or_closed(text).map(drop)
}

/// Writes data to stdout, and returns false if the reader has closed the pipe.
pub fn print_or_closed(text: &str) -> Result<bool, Failure> {
    let screen = text.strip_prefix(CLEAR_SCREEN).filter(|_| terminal::is_terminal());
    let text = screen
        .map_or_else(|| terminal::escape(text), |rest| CLEAR_SCREEN.to_owned() + &terminal::escape(rest));
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::new(Exit::Failed, format!("cannot write to stdout: {error}"))),
        Ok(()) => Ok(true),
    }
}

/// Waits until the reader of stdout has closed its pipe. Never returns if stdout is a file or a terminal.
pub async fn stdout_closed() {
    // The checked constructor would make stdout non-blocking.
    let stdout = std::os::fd::AsFd::as_fd(&std::io::stdout()).try_clone_to_owned();
    if let Ok(stdout) = stdout.and_then(pipe::Sender::from_owned_fd_unchecked)
        && stdout.ready(Interest::ERROR).await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// Prints a message on stderr, with control and invisible characters escaped. Unlike `eprintln!`, does not
/// panic if stderr is closed.
pub fn print_stderr(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", escape_except(text, &['\n']));
}

/// Prints each warning of a leader's response on stderr.
pub fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        print_stderr(&format!("warning: {}", cell(warning)));
    }
}

fn render_rows<R: Row>(rows: &[R], format: Format, now_ms: u64) -> Result<String, Failure> {
    match format {
        Format::Json => render_json(&rows, format),
        Format::Jsonl => rows.iter().map(|row| render_json(row, format)).collect(),
        Format::Table | Format::Wide => Ok(render_table(rows, format, now_ms)),
    }
}

/// Returns a shell command that writes the output of `command` to a new file, which is closed to other users.
pub fn private_redirection(command: &str, file: &Path) -> String {
    format!("(umask 077; set -C; {command} > {})", metasrv_settings::shell::quote_path(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Fruit {
        name: &'static str,
        weight: u64,
    }

    impl Row for Fruit {
        const COLUMNS: &'static [Column<Fruit>] = &[
            Column { title: "NAME", visibility: Visibility::Always, cell: |fruit, _| fruit.name.to_owned() },
            Column {
                title: "WEIGHT",
                visibility: Visibility::Wide,
                cell: |fruit, _| fruit.weight.to_string(),
            },
            Column { title: "NOW", visibility: Visibility::Always, cell: |_, now| now.to_string() },
        ];
    }

    const BASKET: [Fruit; 2] = [Fruit { name: "fig", weight: 7 }, Fruit { name: "mango", weight: 300 }];

    fn listed(rows: &[Fruit], format: Format) -> String {
        render_rows(rows, format, 9).expect("these can be written")
    }

    #[test]
    fn tables_are_columns_and_wide_ones_have_more_of_them() {
        assert_eq!(listed(&BASKET, Format::Table), "NAME   NOW\nfig    9\nmango  9\n");
        assert_eq!(listed(&BASKET, Format::Wide), "NAME   WEIGHT  NOW\nfig    7       9\nmango  300     9\n");
        assert_eq!(listed(&[], Format::Table), "NAME  NOW\n");
    }

    #[test]
    fn json_is_an_array_and_json_lines_are_objects() {
        let parsed: serde_json::Value = serde_json::from_str(&listed(&BASKET, Format::Json)).unwrap();
        assert_eq!(parsed[1]["weight"], 300);
        assert_eq!(listed(&[], Format::Json), "[]\n");
        let lines = listed(&BASKET, Format::Jsonl);
        assert_eq!(lines, "{\"name\":\"fig\",\"weight\":7}\n{\"name\":\"mango\",\"weight\":300}\n");
        assert_eq!(listed(&[], Format::Jsonl), "");
    }

    #[test]
    fn invisible_characters_are_escaped_in_json_without_changing_the_value() {
        let text = "ä\u{202e}\u{9b}\u{e0041}";
        let json = render_json(&text, Format::Jsonl).unwrap();
        assert_eq!(json, "\"ä\\u202e\\u009b\\udb40\\udc41\"\n");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }

    #[test]
    fn facts_stand_below_each_other() {
        let text = render_pairs(&[("LEADER", "m1".to_owned()), ("TERM", "7".to_owned())]);
        assert_eq!(text, "LEADER  m1\nTERM    7\n");
    }
}
