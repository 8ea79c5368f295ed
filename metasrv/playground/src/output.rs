//! Writes the playground's status to stdout: redrawn in place on a terminal, line by line otherwise.
//!
//! A write can block indefinitely, for example after Ctrl-S or on a pipe to a pager. Supervision of the child
//! processes must continue, so writes run on the runtime's blocking pool, one at a time. Frames are skipped
//! while a write is pending.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use metasrv_base::clock::SystemClock;
use metasrv_base::logging;
use metasrv_core::time::{BootTime, Clock as _};
use tokio::task::JoinHandle;

use super::chronicle::Event;
use super::screen::{self, Colours, Snapshot, TerminalSize};

/// Interval between redraws on a terminal, unless a new event forces one.
const FRAME_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which a frame is drawn completely, to repair it after keystrokes. Other redraws skip unchanged
/// lines, because many terminals drop a selection whose text is overwritten.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between status lines when output is line by line.
const MIN_LINE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval between status lines, so that a log shows that the playground is still running.
const MAX_LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Limit of buffered output while stdout is blocked. Enough for hours of status lines.
const MAX_PENDING_BYTES: usize = 1 << 20;
/// Maximum time to wait for buffered output to be written at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Size assumed for a terminal that does not report one.
const DEFAULT_SIZE: TerminalSize = TerminalSize { width: 80, height: 24 };
/// Escape sequence that moves the cursor to the start of the line and disables line wrapping.
const DISABLE_WRAP: &str = "\r\u{1b}[?7l";
/// Escape sequence that enables line wrapping.
const ENABLE_WRAP: &str = "\u{1b}[?7h";
/// Escape sequence that clears from the cursor to the end of the line.
const CLEAR_LINE: &str = "\u{1b}[K";
/// Escape sequence that clears from the cursor to the end of the screen.
const CLEAR_BELOW: &str = "\u{1b}[J";

/// How status updates are written to stdout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OutputStyle {
    /// Each frame overwrites the previous one.
    Frames(Colours),
    /// Each update is appended as a new line.
    Lines,
    /// Only events are appended.
    Events,
}

/// Non-blocking writer of the playground's status to stdout.
pub struct Output {
    style: OutputStyle,
    pending: String,
    writing: Option<JoinHandle<std::io::Result<()>>>,
    broken: bool,
    /// The lines of the previous frame, which the next frame overwrites.
    drawn: Vec<String>,
    /// Time at which a frame was last drawn completely. `None` if the next frame must be.
    repaired_at: Option<BootTime>,
    size: TerminalSize,
    shown_at: Option<BootTime>,
    shown_change_key: String,
}

impl Output {
    /// Creates an output that draws frames if stdout is a capable terminal, and otherwise appends events and
    /// status lines. With `only_events`, the output appends events on any stdout.
    pub fn new(only_events: bool) -> Output {
        let draws = !only_events
            && std::io::stdout().is_terminal()
            && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
        let style = match (draws, logging::use_colours(draws)) {
            (true, true) => OutputStyle::Frames(Colours::On),
            (true, false) => OutputStyle::Frames(Colours::Off),
            (false, _) if only_events => OutputStyle::Events,
            (false, _) => OutputStyle::Lines,
        };
        Output {
            style,
            pending: String::new(),
            writing: None,
            broken: false,
            drawn: Vec::new(),
            repaired_at: None,
            size: DEFAULT_SIZE,
            shown_at: None,
            shown_change_key: String::new(),
        }
    }

    /// Reads the size of the terminal. Call at startup and after every resize: a frame that is taller than
    /// the terminal cannot be overwritten.
    pub fn update_size(&mut self) {
        if matches!(self.style, OutputStyle::Frames(_)) {
            (self.size, self.repaired_at) = (terminal_size().unwrap_or(DEFAULT_SIZE), None);
            // Lines that scrolled out when the terminal shrank cannot be overwritten.
            self.drawn.truncate(self.size.height.saturating_sub(1));
        }
    }

    /// Shows the snapshot if an update is due. Events in `fresh`, which are new since the last call, bypass
    /// the rate limit.
    pub fn show(&mut self, snapshot: &Snapshot, fresh: &[Event]) {
        let now = SystemClock.now();
        let since = self.shown_at.map_or(Duration::MAX, |shown| now.since(shown));
        match self.style {
            OutputStyle::Frames(colours) => {
                if (since >= FRAME_INTERVAL || !fresh.is_empty()) && !self.is_busy() {
                    self.draw(screen::frame(snapshot, colours, self.size), now);
                    self.shown_at = Some(now);
                }
            }
            OutputStyle::Events => fresh.iter().for_each(|event| self.push(&screen::event_line(event))),
            OutputStyle::Lines => {
                fresh.iter().for_each(|event| self.push(&screen::event_line(event)));
                let gist = screen::change_key(snapshot);
                let changed = gist != self.shown_change_key;
                if (changed && since >= MIN_LINE_INTERVAL) || since >= MAX_LINE_INTERVAL {
                    let writes = Some(snapshot.writes).filter(|writes| writes.acknowledged > 0);
                    self.push(
                        &(screen::line(snapshot) + &writes.map(|it| format!("; {it}")).unwrap_or_default()),
                    );
                    (self.shown_at, self.shown_change_key) = (Some(now), gist);
                }
            }
        }
        self.poll_write();
    }

    /// Prints a line below all earlier output. The next frame starts below that line.
    pub fn print_line(&mut self, text: &str) {
        self.drawn.clear();
        if matches!(self.style, OutputStyle::Frames(_)) {
            // Erase the `^C` that the terminal echoed.
            self.pending.push('\r');
            self.pending.push_str(CLEAR_LINE);
        }
        self.push(text);
        self.poll_write();
    }

    /// Prints lines that a frame would contain anyway. Does nothing if the output draws frames.
    pub fn print_unless_framed(&mut self, lines: &[String]) {
        if !matches!(self.style, OutputStyle::Frames(_)) {
            lines.iter().for_each(|line| self.print_line(line));
        }
    }

    /// Returns whether a write to stdout has failed, usually because the pipe was closed.
    pub fn is_broken(&self) -> bool {
        self.broken
    }

    /// Waits until all buffered output is written, for at most `FLUSH_TIMEOUT`.
    pub async fn flush(&mut self) {
        let flushing = async {
            while self.is_busy() && !self.broken {
                tokio::time::sleep(Duration::from_millis(5)).await;
                self.poll_write();
            }
        };
        // On timeout, stdout is not being read, so the remaining output can be dropped.
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, flushing).await;
    }

    fn is_busy(&mut self) -> bool {
        self.poll_write();
        self.writing.is_some() || !self.pending.is_empty()
    }

    fn push(&mut self, line: &str) {
        if self.pending.len() < MAX_PENDING_BYTES {
            self.pending.push_str(line);
            self.pending.push('\n');
        }
    }

    fn draw(&mut self, lines: Vec<String>, now: BootTime) {
        let is_complete = self.repaired_at.is_none_or(|at| now.since(at) >= REPAIR_INTERVAL);
        if is_complete {
            self.repaired_at = Some(now);
        }
        self.pending.push_str(DISABLE_WRAP);
        if !self.drawn.is_empty() {
            self.pending.push_str(&format!("\u{1b}[{}A", self.drawn.len()));
        }
        for (index, line) in lines.iter().enumerate() {
            if is_complete || self.drawn.get(index) != Some(line) {
                // Clear first: after a line that fills its row, clearing would erase the last character.
                self.pending.push_str(CLEAR_LINE);
                self.pending.push_str(line);
            }
            self.pending.push('\n');
        }
        self.pending.push_str(CLEAR_BELOW);
        self.pending.push_str(ENABLE_WRAP);
        self.drawn = lines;
    }

    /// Collects the result of the previous write, if it has finished, and starts writing the buffered text.
    fn poll_write(&mut self) {
        use futures_util::FutureExt as _;
        if let Some(writing) = &mut self.writing {
            let Some(result) = writing.now_or_never() else { return };
            self.writing = None;
            self.broken |= !matches!(result, Ok(Ok(())));
        }
        if self.pending.is_empty() || self.broken {
            self.pending.clear();
            return;
        }
        let text = std::mem::take(&mut self.pending);
        self.writing = Some(tokio::task::spawn_blocking(move || {
            let mut stdout = std::io::stdout().lock();
            stdout.write_all(text.as_bytes())?;
            stdout.flush()
        }));
    }
}

fn terminal_size() -> Option<TerminalSize> {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok()?;
    let (width, height) = (usize::from(size.ws_col), usize::from(size.ws_row));
    (width > 0 && height > 0).then_some(TerminalSize { width, height })
}
