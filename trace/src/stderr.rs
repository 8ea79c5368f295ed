//! Writes log lines to stderr without waiting for its reader.
//!
//! A pipe, socket or terminal blocks its writer if nobody reads it, so a thread writes to it from a bounded queue. A file
//! has no reader, and is written directly: the last lines before a crash then reach it.

use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Maximum total size of the queued lines, in bytes. The writer thread holds at most as much again.
const MAX_QUEUED_BYTES: usize = 1 << 20;

/// Time that an exiting process waits for the reader of stderr.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// `None` if stderr is written directly.
static QUEUE: LazyLock<Option<Arc<Queue>>> = LazyLock::new(|| {
    let stderr = io::stderr().as_fd().try_clone_to_owned().map(std::fs::File::from);
    let is_file = stderr.and_then(|file| file.metadata()).is_ok_and(|metadata| metadata.is_file());
    if is_file { None } else { Queue::start(io::stderr()).ok() }
});

/// A writer for log lines. Each call of `write` must pass whole lines, because it is queued or dropped as one.
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match &*QUEUE {
            Some(queue) => queue.push(line),
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the number of lines that were dropped because the queue was full.
pub fn dropped_lines() -> u64 {
    QUEUE.as_ref().map_or(0, |queue| queue.state().dropped)
}

/// Prints the error with which the process ends, if there is one, and waits up to a second for the queue to empty.
pub fn finish(error: Option<&str>) {
    if let Some(error) = error {
        // A failure to print cannot be reported anywhere.
        let _ = Stderr.write_all(format!("error: {error}\n").as_bytes());
    }
    if let Some(queue) = &*QUEUE {
        queue.flush(FLUSH_TIMEOUT);
    }
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: Vec<u8>,
    is_writing: bool,
    dropped: u64,
}

impl Queue {
    fn start(mut out: impl Write + Send + 'static) -> io::Result<Arc<Queue>> {
        let queue = Arc::<Queue>::default();
        let shared = Arc::clone(&queue);
        std::thread::Builder::new().name("log-writer".to_owned()).spawn(move || shared.run(&mut out))?;
        Ok(queue)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.state();
        if state.lines.len().saturating_add(line.len()) > MAX_QUEUED_BYTES {
            state.dropped = state.dropped.saturating_add(1);
        } else {
            state.lines.extend_from_slice(line);
            self.changed.notify_all();
        }
    }

    fn flush(&self, timeout: Duration) {
        let is_busy = |state: &mut State| state.is_writing || !state.lines.is_empty();
        self.changed.wait_while_for(&mut self.state(), is_busy, timeout);
    }

    fn run(&self, out: &mut impl Write) {
        let mut reported = 0;
        loop {
            let mut state = self.state();
            self.changed.wait_while(&mut state, |state| state.lines.is_empty());
            let (lines, dropped) = (std::mem::take(&mut state.lines), state.dropped);
            state.is_writing = true;
            drop(state);
            // A pipe writes a short line atomically, so the lines of a supervisor and its worker do not mix.
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                let _ = out.write_all(line);
            }
            if dropped > reported {
                tracing::warn!(
                    lines = dropped - reported,
                    "dropped log lines, because stderr was not read in time"
                );
                reported = dropped;
            }
            self.state().is_writing = false;
            self.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn a_stalled_reader_costs_whole_lines_and_blocks_nobody() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer).unwrap();
        (0..5_000).for_each(|number| queue.push(format!("{number:0999}\n").as_bytes()));
        queue.flush(Duration::from_millis(10));
        let dropped = queue.state().dropped;
        assert!((2_500..4_000).contains(&dropped), "{dropped}");
        let lines = BufReader::new(reader).lines().take(5_000 - usize::try_from(dropped).unwrap());
        let numbers: Vec<u64> = lines.map(|line| line.unwrap().parse().unwrap()).collect();
        assert!(numbers[0] == 0 && numbers.is_sorted());
    }
}
