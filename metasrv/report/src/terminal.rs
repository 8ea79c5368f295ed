//! Detects whether stdout is a terminal, for coloured states and table width. Piped output is plain and
//! complete.

use std::io::IsTerminal as _;
use std::sync::atomic::{AtomicBool, Ordering};

use metasrv_settings::escape::escape_except;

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

/// Escapes the invisible characters in text for stdout, except for line ends and tabs. On a terminal, the colours of
/// [`colourize`] are kept too.
pub fn escape(text: &str) -> String {
    escape_for(text, is_terminal())
}

fn escape_for(text: &str, is_terminal: bool) -> String {
    let colours = || STATE_COLOURS.iter().map(|(colour, _)| *colour).chain([0]);
    let mut pieces = text.split('\u{1b}');
    let mut escaped = escape_except(pieces.next().unwrap_or_default(), &['\n', '\t']);
    for piece in pieces {
        let is_colour = is_terminal && colours().any(|colour| piece.starts_with(&format!("[{colour}m")));
        escaped.push_str(if is_colour { "\u{1b}" } else { r"\u{1b}" });
        escaped.push_str(&escape_except(piece, &['\n', '\t']));
    }
    escaped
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_gets_escape_sequences_and_only_colours() {
        let text = "\u{1b}[32mok\u{1b}[0m\t\u{1b}[2J\u{1b}]0;a\u{7}\u{9b}\r\u{202e}\n";
        let rest = concat!("\t", r"\u{1b}[2J\u{1b}]0;a\u{7}\u{9b}\r\u{202e}", "\n");
        assert_eq!(escape_for(text, true), format!("\u{1b}[32mok\u{1b}[0m{rest}"));
        assert_eq!(escape_for(text, false), format!(r"\u{{1b}}[32mok\u{{1b}}[0m{rest}"));
    }
}
