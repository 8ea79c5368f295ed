//! The last lines of the log, kept in memory for `metactl logs` and the support bundle.

use std::collections::VecDeque;
use std::io::Write;
use std::sync::{Mutex, PoisonError};

use metasrv_proto::admin::{ReadLogRequest, ReadLogResponse};

use super::line::without_colours;
use crate::clock::wall_clock_ms;

/// Bytes that are kept.
const KEPT: usize = 5_000_000;

/// An answer ends with the line that passes so many bytes.
const PART: usize = 1_000_000;

/// Bytes of one line that are kept.
const LINE: usize = 16_384;

/// What is written to it goes to stderr, and is kept.
#[derive(Default)]
pub struct Recent(Mutex<Lines>);

#[derive(Default)]
struct Lines {
    /// Each with its number and its wall clock. Numbers begin at the wall clock in microseconds, so that a reader goes on across a restart.
    lines: VecDeque<(u64, u64, Box<str>)>,
    bytes: usize,
}

impl Recent {
    fn keep(&self, line: &str, at_ms: u64) {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let number = kept.lines.back().map_or(at_ms.saturating_mul(1_000), |last| last.0.saturating_add(1));
        kept.lines.push_back((number, at_ms, line.into()));
        kept.bytes = kept.bytes.saturating_add(line.len());
        while kept.bytes > KEPT
            && let Some((.., oldest)) = kept.lines.pop_front()
        {
            kept.bytes = kept.bytes.saturating_sub(oldest.len());
        }
    }

    /// The next part of what is asked for.
    pub fn read(&self, request: &ReadLogRequest) -> ReadLogResponse {
        let kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut part = ReadLogResponse { next: request.from, ..ReadLogResponse::default() };
        for (number, at_ms, line) in
            kept.lines.range(kept.lines.partition_point(|line| line.0 < request.from)..)
        {
            part.more = part.text.len() >= PART;
            if part.more {
                break;
            }
            if *at_ms >= request.since_ms {
                part.text.extend([&**line, "\n"]);
            }
            part.next = number.saturating_add(1);
        }
        part
    }
}

impl Write for &Recent {
    /// Each call brings one whole line.
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(line.get(..LINE).unwrap_or(line));
        self.keep(&without_colours(text.trim_end()), wall_clock_ms());
        std::io::stderr().write_all(line).map(|()| line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_lines_are_read_once_each_and_in_parts() {
        let recent = Recent::default();
        for at_ms in 0..6_000 {
            recent.keep(&format!("{at_ms:01000}"), at_ms);
        }
        let (mut part, mut read) = (ReadLogResponse { more: true, ..ReadLogResponse::default() }, Vec::new());
        while part.more {
            part = recent.read(&ReadLogRequest { from: part.next, since_ms: 0 });
            assert!(part.text.len() < PART + LINE);
            read.extend(part.text.lines().map(|line| line.parse::<u64>().unwrap()));
        }
        assert_eq!(read, Vec::from_iter(1_000..6_000));
        assert_eq!(recent.read(&ReadLogRequest { from: part.next, since_ms: 0 }).text, "");
        assert_eq!(recent.read(&ReadLogRequest { from: 0, since_ms: 5_998 }).text.lines().count(), 2);
    }
}
