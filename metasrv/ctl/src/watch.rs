//! Implements `--watch`, which prints a command's output again whenever it changes.
//!
//! On a terminal, each screen replaces the previous one. In a pipe, screens are appended, so that a script
//! sees every change. A transient error, such as a leader change, is reported once and does not end the
//! watch. Ctrl-C ends it.

use std::io::IsTerminal as _;
use std::time::Duration;

use crate::cli::WatchArg;
use crate::exit::{Exit, Failure};
use crate::output::{print, stdout_closed};
use crate::session::Session;

/// Interval between refreshes, fast enough for a human reader.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The escape sequence that clears the terminal and moves the cursor to the top.
pub const CLEAR_SCREEN: &str = "\u{1b}[H\u{1b}[2J";

/// A command's output, together with its success or failure.
pub struct Screen {
    /// The text for stdout.
    pub text: String,
    /// The command's result if it runs without `--watch`.
    pub verdict: Result<(), Failure>,
}

impl From<String> for Screen {
    fn from(text: String) -> Screen {
        Screen { text, verdict: Ok(()) }
    }
}

/// Prints a command's output once or, with `--watch`, whenever it changes.
pub async fn show<S: Into<Screen>>(
    session: &Session,
    watch: WatchArg,
    render: impl AsyncFn(&Session) -> Result<S, Failure>,
) -> Result<(), Failure> {
    if !watch.watch {
        let screen = render(session).await?.into();
        print(&screen.text)?;
        return screen.verdict;
    }
    let erase = std::io::stdout().is_terminal();
    let mut state = WatchState::default();
    loop {
        match render(&session.with_new_deadline()).await.map(S::into) {
            Ok(Screen { text, verdict }) => {
                if state.is_new_screen(&text) {
                    print(&if erase { format!("{CLEAR_SCREEN}{text}") } else { text })?;
                }
                state.report_failure(verdict.err());
            }
            Err(failure) if is_transient(failure.exit) => state.report_failure(Some(failure)),
            Err(failure) => return Err(failure),
        }
        if tokio::time::timeout(REFRESH_INTERVAL, stdout_closed()).await.is_ok() {
            return Ok(());
        }
    }
}

/// The last screen and the last error that `--watch` printed.
#[derive(Default)]
struct WatchState {
    screen: Option<String>,
    last_error: Option<String>,
}

impl WatchState {
    fn is_new_screen(&mut self, text: &str) -> bool {
        let new = self.screen.as_deref() != Some(text);
        self.screen = Some(text.to_owned());
        new
    }

    /// Prints a failure unless it repeats the previous one. `None` clears the previous failure.
    fn report_failure(&mut self, failure: Option<Failure>) {
        let text = failure.as_ref().map(Failure::to_string);
        if let Some(failure) = failure.filter(|_| self.last_error != text) {
            failure.print();
        }
        self.last_error = text;
    }
}

/// Returns whether a failure with this exit code may resolve without operator action.
pub fn is_transient(exit: Exit) -> bool {
    matches!(exit, Exit::Unreachable | Exit::Unhealthy | Exit::TimedOut | Exit::Failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_screen_is_shown_when_it_changes_and_not_before() {
        let mut state = WatchState::default();
        let shown = ["a", "a", "b", "a"].map(|text| state.is_new_screen(text));
        assert_eq!(shown, [true, false, true, true]);
    }

    #[test]
    fn what_was_said_is_said_again_only_after_it_had_passed() {
        let mut state = WatchState::default();
        let wrong = || Some(Failure::new(Exit::Unhealthy, "no leader"));
        state.report_failure(wrong());
        assert_eq!(state.last_error.as_deref(), Some("error: no leader"));
        state.report_failure(None);
        assert_eq!(state.last_error, None);
    }

    #[test]
    fn a_mistake_ends_the_watching_and_an_election_does_not() {
        assert!(is_transient(Exit::Unhealthy) && is_transient(Exit::Unreachable));
        assert!(!is_transient(Exit::NotFound) && !is_transient(Exit::Usage) && !is_transient(Exit::Refused));
    }
}
