//! The record of a run: a hash that shows whether two runs were identical, and the last log lines for
//! debugging.
//!
//! The hash covers every log line, and every chunk that a connection delivers, with its time and its bytes.
//! The lines are the processes' own logs, and the simulator's notes of what it does to them.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::host;

const MILLI: u64 = 1_000_000;

/// Number of log lines in one tick above which a process is assumed to be in an endless loop.
const MOST_AT_ONCE: u32 = 5_000;

/// The hash and the last log lines of a run. Clones share one state.
#[derive(Clone)]
pub struct Trace {
    state: Arc<Mutex<State>>,
}

struct State {
    now: u64,
    hash: DefaultHasher,
    chunks: u64,
    lines: VecDeque<String>,
    /// Number of lines logged in the current tick.
    at_once: u32,
    most: usize,
    echo: bool,
}

impl Trace {
    /// Creates a trace that keeps the last `most` lines. With `echo`, it also prints each line.
    pub fn new(most: usize, echo: bool) -> Trace {
        // `DefaultHasher::new` uses fixed keys, so identical runs get the same hash.
        let state = State {
            now: 0,
            hash: DefaultHasher::new(),
            chunks: 0,
            lines: VecDeque::new(),
            at_once: 0,
            most,
            echo,
        };
        Trace { state: Arc::new(Mutex::new(state)) }
    }

    fn with<T>(&self, use_it: impl FnOnce(&mut State) -> T) -> T {
        use_it(&mut self.state.lock())
    }

    /// Starts a tick at `now`, in nanoseconds of true time.
    pub fn advance(&self, now: u64) {
        self.with(|state| {
            state.now = now;
            state.at_once = 0;
        });
    }

    /// Adds a chunk that the network has delivered to the hash.
    pub fn chunk(&self, now: u64, pipe: u64, bytes: &[u8]) {
        self.with(|state| {
            state.chunks += 1;
            (now, pipe, bytes).hash(&mut state.hash);
        });
    }

    /// Logs the line `what`, with `who` as its source.
    pub fn say(&self, who: &str, what: &str) {
        self.with(|state| {
            state.at_once += 1;
            let millis = state.now / MILLI;
            let line = format!("{:>4}.{:03} {who:<9} {what}", millis / 1_000, millis % 1_000);
            line.hash(&mut state.hash);
            if state.echo {
                println!("{line}");
            }
            if state.lines.len() >= state.most {
                state.lines.pop_front();
            }
            state.lines.push_back(line);
        });
    }

    /// Returns whether the current tick has logged so many lines that a process must be in an endless loop.
    fn is_endless(&self) -> bool {
        self.with(|state| state.at_once > MOST_AT_ONCE)
    }

    /// Returns the hash of all chunks and lines so far.
    pub fn hash(&self) -> u64 {
        self.with(|state| state.hash.finish())
    }

    /// Returns the number of chunks that have been delivered.
    pub fn chunks(&self) -> u64 {
        self.with(|state| state.chunks)
    }

    /// Returns the last lines, oldest first.
    pub fn lines(&self) -> Vec<String> {
        self.with(|state| state.lines.iter().cloned().collect())
    }
}

/// A `tracing` subscriber that writes the log events of metasrv and the SDK to the trace. It ignores spans.
pub struct Lines {
    trace: Trace,
    level: Level,
}

impl Lines {
    /// Creates a subscriber for events of `level` and of more severe levels.
    pub fn new(trace: Trace, level: Level) -> Lines {
        Lines { trace, level }
    }
}

impl Subscriber for Lines {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && *metadata.level() <= self.level
            && ["metasrv", "datanode"].iter().any(|ours| metadata.target().starts_with(ours))
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line { text: String::new(), fields: String::new() };
        event.record(&mut line);
        let level = event.metadata().level();
        let text = format!("{level:>5} {}{}", line.text, line.fields);
        self.trace.say(&host::running(), &text);
        // A loop that never waits keeps virtual time from advancing. This panic ends the loop, and fails the
        // run.
        assert!(!self.trace.is_endless(), "a loop without a pause says {text}");
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

struct Line {
    text: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        // Writing to a string does not fail.
        let _ = match field.name() {
            "message" => write!(self.text, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}
