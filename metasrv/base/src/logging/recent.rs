//! The last lines of the log, kept in memory for `metactl logs` and the support bundle.

use std::collections::VecDeque;
use std::io::Write;

use metasrv_proto::admin::{ReadLogRequest, ReadLogResponse};
use metasrv_trace::stderr::Stderr;
use parking_lot::Mutex;

use super::line::without_colours;
use crate::clock::wall_clock_ms;

/// Maximum total size of the buffered log lines, in bytes.
const MAX_BUFFER_BYTES: usize = 5_000_000;

/// Size of one page of the log, in bytes. A page ends with the line that reaches this size.
const PAGE_BYTES: usize = 1_000_000;

/// Size at which a buffered line is truncated, in bytes.
const MAX_LINE_BYTES: usize = 16_384;

/// A log writer that forwards lines to stderr, and keeps the most recent ones in memory.
#[derive(Default)]
pub struct RecentLog(Mutex<Lines>);

#[derive(Default)]
struct Lines {
    /// Sequence number, wall-clock time in milliseconds, and text of each line. Numbering starts at the
    /// wall-clock time in microseconds, so that a reader's position stays valid across a restart.
    lines: VecDeque<(u64, u64, Box<str>)>,
    bytes: usize,
}

impl RecentLog {
    fn push_line(&self, line: &str, at_ms: u64) {
        let mut kept = self.0.lock();
        let number = kept.lines.back().map_or(at_ms.saturating_mul(1_000), |last| last.0.saturating_add(1));
        kept.lines.push_back((number, at_ms, line.into()));
        kept.bytes = kept.bytes.saturating_add(line.len());
        while kept.bytes > MAX_BUFFER_BYTES
            && let Some((.., oldest)) = kept.lines.pop_front()
        {
            kept.bytes = kept.bytes.saturating_sub(oldest.len());
        }
    }

    /// Returns the next page of buffered lines that match the request.
    pub fn read(&self, request: &ReadLogRequest) -> ReadLogResponse {
        let kept = self.0.lock();
        let mut part = ReadLogResponse { next: request.from, ..ReadLogResponse::default() };
        for (number, at_ms, line) in
            kept.lines.range(kept.lines.partition_point(|line| line.0 < request.from)..)
        {
            part.more = part.text.len() >= PAGE_BYTES;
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

impl Write for &RecentLog {
    /// Writes one log line. The subscriber passes a complete line in each call.
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(line.get(..MAX_LINE_BYTES).unwrap_or(line));
        self.push_line(&without_colours(text.trim_end()), wall_clock_ms());
        Stderr::default().write(line)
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
        let recent = RecentLog::default();
        for at_ms in 0..6_000 {
            recent.push_line(&format!("{at_ms:01000}"), at_ms);
        }
        let (mut part, mut read) = (ReadLogResponse { more: true, ..ReadLogResponse::default() }, Vec::new());
        while part.more {
            part = recent.read(&ReadLogRequest { from: part.next, since_ms: 0 });
            assert!(part.text.len() < PAGE_BYTES + MAX_LINE_BYTES);
            read.extend(part.text.lines().map(|line| line.parse::<u64>().unwrap()));
        }
        assert_eq!(read, Vec::from_iter(1_000..6_000));
        assert_eq!(recent.read(&ReadLogRequest { from: part.next, since_ms: 0 }).text, "");
        assert_eq!(recent.read(&ReadLogRequest { from: 0, since_ms: 5_998 }).text.lines().count(), 2);
    }
}
