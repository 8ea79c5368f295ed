//! What only a terminal gets: colours beside the words of states, and a width that tables have to fit. A pipe gets everything, and plain.

use std::io::IsTerminal as _;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_TERMINAL: AtomicBool = AtomicBool::new(false);

/// Green, yellow and red, with the words that have them.
const STATES: [(u8, &str); 3] = [
    (32, "HEALTHY ok alive confirmed leased proceed"),
    (33, "SETTLING PLANNED WARN warning suspect unconfirmed opening moving cordoned draining candidate"),
    (31, "UNHEALTHY BAD lost in_doubt none silent expired without_data"),
];

/// Looks what stdout is. Until then it counts as a pipe.
pub fn detect() {
    IS_TERMINAL.store(std::io::stdout().is_terminal(), Ordering::Relaxed);
}

/// Whether a person reads stdout.
pub fn is_there() -> bool {
    IS_TERMINAL.load(Ordering::Relaxed)
}

/// Its columns. `None`: lines may have any length.
pub fn width() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok().filter(|_| is_there())?;
    Some(usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

/// A line whose cells stand two blanks apart or more, with a colour on each cell that is a state.
pub fn painted(line: &str) -> String {
    if !crate::logging::colours(is_there()) || std::env::var_os("TERM").is_some_and(|term| term == "dumb") {
        return line.to_owned();
    }
    let paint = |cell: &str| match STATES
        .iter()
        .find(|(_, words)| words.split(' ').any(|word| word == cell.trim()))
    {
        Some((colour, _)) => format!("\u{1b}[{colour}m{cell}\u{1b}[0m"),
        None => cell.to_owned(),
    };
    line.split("  ").map(paint).collect::<Vec<_>>().join("  ")
}
