//! Detects whether stdout is a terminal, for coloured states and table width. Piped output is plain and
//! complete.

use std::io::IsTerminal as _;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_TERMINAL: AtomicBool = AtomicBool::new(false);

/// ANSI colour codes (green, yellow, red) and the state words shown in each colour.
const STATE_COLOURS: [(u8, &str); 3] = [
    (32, "HEALTHY ok alive confirmed leased proceed"),
    (
        33,
        "SETTLING PLANNED WARN warning suspect unconfirmed opening moving cordoned draining candidate probation degraded",
    ),
    (31, "UNHEALTHY BAD lost in_doubt none silent expired without_data impaired writes_stuck"),
];

/// Checks whether stdout is a terminal. Until this is called, stdout is treated as a pipe.
pub fn detect() {
    IS_TERMINAL.store(std::io::stdout().is_terminal(), Ordering::Relaxed);
}

/// Returns whether [`detect`] found stdout to be a terminal.
pub fn is_terminal() -> bool {
    IS_TERMINAL.load(Ordering::Relaxed)
}

/// Returns the terminal's width in columns, or `None` if lines may have any length.
pub fn width() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok().filter(|_| is_terminal())?;
    Some(usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

/// Colours each cell of `line` that is a state word. Cells are separated by two or more spaces.
pub fn colourize(line: &str) -> String {
    if !metasrv_base::logging::use_colours(is_terminal())
        || std::env::var_os("TERM").is_some_and(|term| term == "dumb")
    {
        return line.to_owned();
    }
    let paint = |cell: &str| match STATE_COLOURS
        .iter()
        .find(|(_, words)| words.split(' ').any(|word| word == cell.trim()))
    {
        Some((colour, _)) => format!("\u{1b}[{colour}m{cell}\u{1b}[0m"),
        None => cell.to_owned(),
    };
    line.split("  ").map(paint).collect::<Vec<_>>().join("  ")
}
