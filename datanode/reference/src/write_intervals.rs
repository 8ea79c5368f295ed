//! Logs the time interval of every acknowledged write to a file (`--write-intervals FILE`), for tests.
//!
//! Each put adds one line of JSON with the node, process id, region, epoch and two instants: `from`, after
//! the write was admitted, and `until`, before it is acknowledged. Instants are nanoseconds since boot, a
//! clock that all processes of a machine share. No other node may write between two writes of one epoch, so a
//! checker can join the lines of one process and epoch into one interval. For each region, the intervals of
//! different processes must not overlap.

use std::fs::File;
use std::io::{Result, Write as _};
use std::path::Path;

use datanode::{BootTime, Epoch, RegionId, private_fs};

/// The log file of `--write-intervals`. Several processes may append to the same file.
#[derive(Debug)]
pub struct WriteIntervals {
    file: File,
    node: u64,
}

impl WriteIntervals {
    /// Opens the file at `path` for appending. Each line will carry the id `node`.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(path: &Path, node: u64) -> Result<WriteIntervals> {
        let file = private_fs::open_append(path)?;
        Ok(WriteIntervals { file, node })
    }

    /// Logs one write. Call this before acknowledging the write, because the process may die in between.
    ///
    /// # Errors
    /// The line cannot be written.
    pub fn record(&self, region: RegionId, epoch: Epoch, from: BootTime, until: BootTime) -> Result<()> {
        let (node, process, from, until) = (self.node, std::process::id(), from.as_nanos(), until.as_nanos());
        let line = format!(
            "{{\"node\":{node},\"process\":{process},\"region\":{region},\"epoch\":{epoch},\"from\":{from},\
             \"until\":{until}}}\n"
        );
        // A single write call keeps lines from different threads and processes from interleaving.
        (&self.file).write_all(line.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_write_is_a_line_and_a_later_process_appends() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("intervals");
        for node in [1, 2] {
            let intervals = WriteIntervals::open(&path, node).unwrap();
            intervals
                .record(RegionId(7), Epoch(3), BootTime::from_nanos(10), BootTime::from_nanos(20))
                .unwrap();
        }
        let process = std::process::id();
        let line = |node| {
            format!(
                "{{\"node\":{node},\"process\":{process},\"region\":7,\"epoch\":3,\"from\":10,\"until\":20}}\n"
            )
        };
        assert_eq!(std::fs::read_to_string(&path).unwrap(), [line(1), line(2)].concat());
    }
}
