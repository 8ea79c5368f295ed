//! Data to stdout, everything else to stderr.

use std::io::{ErrorKind, Write};

use metasrv::clock::wall_clock_ms;
pub use metasrv::report::table::{Column, Row, Shown, aligned, facts, page, table};
use serde::Serialize;

use crate::cli::Format;
use crate::exit::{Exit, Failure};

/// Prints a list: an array in JSON, an object per line in JSON lines.
pub fn print_list<R: Row>(rows: &[R], format: Format) -> Result<(), Failure> {
    print(&listed(rows, format)?)
}

/// A list as it is printed.
pub fn listed<R: Row>(rows: &[R], format: Format) -> Result<String, Failure> {
    // Once, also where it is watched.
    static SAID: std::sync::Once = std::sync::Once::new();
    if rows.is_empty() && matches!(format, Format::Table | Format::Wide) {
        SAID.call_once(|| say(R::NONE));
    }
    list(rows, format, wall_clock_ms())
}

/// Prints one thing: an object in JSON, on one line in JSON lines, a table of one row for people.
pub fn print_one<R: Row>(row: &R, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json | Format::Jsonl => print(&document(row, format)?),
        Format::Table | Format::Wide => print(&table(std::slice::from_ref(row), format, wall_clock_ms())),
    }
}

/// One thing as it is printed where it is more than a row: an object in JSON, and a page for people, which the second
/// argument makes of it; its second argument is the present in milliseconds since 1970.
pub fn shown<D: Serialize>(
    value: &D,
    page: impl FnOnce(&D, u64) -> String,
    format: Format,
) -> Result<String, Failure> {
    match format {
        Format::Json | Format::Jsonl => document(value, format),
        Format::Table | Format::Wide => Ok(page(value, wall_clock_ms())),
    }
}

/// One thing as JSON.
pub fn document<D: Serialize>(value: &D, format: Format) -> Result<String, Failure> {
    let text = match format {
        Format::Jsonl => serde_json::to_string(value),
        _ => serde_json::to_string_pretty(value),
    };
    text.map(|text| text + "\n")
        .map_err(|error| Failure::new(Exit::Failed, format!("the answer cannot be written as JSON: {error}")))
}

/// Writes data to stdout. A reader that closed its end, such as `head`, has all it wants.
pub fn print(text: &str) -> Result<(), Failure> {
    print_on(text).map(drop)
}

/// The same for a command that goes on: says whether somebody still reads.
pub fn print_on(text: &str) -> Result<bool, Failure> {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::new(Exit::Failed, format!("cannot write to stdout: {error}"))),
        Ok(()) => Ok(true),
    }
}

/// Says something to the person at the terminal. `eprintln!` would panic if nobody reads stderr any more.
pub fn say(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

fn list<R: Row>(rows: &[R], format: Format, now_ms: u64) -> Result<String, Failure> {
    match format {
        Format::Json => document(&rows, format),
        Format::Jsonl => rows.iter().map(|row| document(row, format)).collect(),
        Format::Table | Format::Wide => Ok(table(rows, format, now_ms)),
    }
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
            Column { title: "NAME", shown: Shown::Always, cell: |fruit, _| fruit.name.to_owned() },
            Column { title: "WEIGHT", shown: Shown::Wide, cell: |fruit, _| fruit.weight.to_string() },
            Column { title: "NOW", shown: Shown::Always, cell: |_, now| now.to_string() },
        ];
    }

    const BASKET: [Fruit; 2] = [Fruit { name: "fig", weight: 7 }, Fruit { name: "mango", weight: 300 }];

    fn listed(rows: &[Fruit], format: Format) -> String {
        list(rows, format, 9).expect("these can be written")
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
    fn facts_stand_below_each_other() {
        let text = facts(&[("LEADER", "m1".to_owned()), ("TERM", "7".to_owned())]);
        assert_eq!(text, "LEADER  m1\nTERM    7\n");
    }
}
