//! `SHARED/ranges/REGION`: the key ranges that a region has had as a writer.
//!
//! Each open with a range appends one line, after its take-over is complete. The file lies outside the
//! region's folder, so it outlives the loss of that folder. Versions that record no ranges never read it.
//!
//! ```text
//! VERSION EPOCH KEYSPACE key|hash xSTART xEND CRC        bounds and CRC-32 in hexadecimal; the CRC covers the text before it
//! 2 created MILLISECONDS cCRC                            the creation time of a region outside any keyspace
//! ```
//!
//! Versions that know only the first kind of line skip the second, because its checksum has a prefix.
//!
//! Several processes may append at once, and a crash may tear a line. So each append begins with a newline,
//! and a reader skips lines with a wrong checksum.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Error, ErrorKind, Result, Write as _};
use std::path::{Path, PathBuf};

use datanode::{Epoch, KeyRange, RegionId, private_fs};

use super::io_hooks::before;
use super::segment::open_readable;
use super::storage::check_own_file;

/// Name of the folder in the shared directory that holds the range logs.
pub const FOLDER: &str = "ranges";

/// Format version at the start of each line.
const VERSION: &str = "1";

/// The start of a line that records a creation time.
const CREATED: &str = "2 created ";

/// Ranges with their epochs, in the order in which they were written.
type Ranges = Vec<(Epoch, KeyRange)>;

/// The range records of one region.
#[derive(Clone, Debug)]
pub struct RangeLog {
    shared: PathBuf,
    path: PathBuf,
}

impl RangeLog {
    /// Returns a handle to the range log of `region` in the shared directory, without touching the file
    /// system.
    pub fn new(shared: &Path, region: RegionId) -> RangeLog {
        RangeLog { shared: shared.to_owned(), path: shared.join(FOLDER).join(region.to_string()) }
    }

    /// Records durably that the region has `range` under `epoch`. This costs one sync, and two more for a
    /// region's first record.
    ///
    /// # Errors
    /// The record is not durable. It may be visible.
    pub fn append(&self, epoch: Epoch, range: &KeyRange) -> Result<()> {
        self.append_line(&encode(epoch, range))
    }

    /// Records durably the creation time of a region outside any keyspace.
    ///
    /// # Errors
    /// As for [`RangeLog::append`].
    pub fn append_creation(&self, created_at_ms: u64) -> Result<()> {
        self.append_line(&encode_creation(created_at_ms))
    }

    fn append_line(&self, line: &str) -> Result<()> {
        let append = || {
            before("record the range", &self.path)?;
            let folder = self.shared.join(FOLDER);
            private_fs::create_dir(&folder)?;
            check_own_file(&self.path, 256, starts_like_a_log)?;
            let mut file = private_fs::open_append(&self.path)?;
            // The names are synced before the first line, so a file with content is known to have a durable
            // name.
            if file.metadata()?.len() == 0 {
                File::open(&folder)?.sync_all()?;
                File::open(&self.shared)?.sync_all()?;
            }
            file.write_all(format!("\n{line}\n").as_bytes())?;
            before("sync the range", &self.path)?;
            file.sync_data()
        };
        append().map_err(|error| Error::new(error.kind(), format!("{}: {error}", self.path.display())))
    }

    /// Returns all records, in the order in which they were written.
    ///
    /// # Errors
    /// The file cannot be read, or has a line of a newer format.
    pub fn read(&self) -> Result<Ranges> {
        Ok(self.read_all()?.0)
    }

    /// Like [`RangeLog::read`], and also returns the last recorded creation time.
    ///
    /// # Errors
    /// As for [`RangeLog::read`].
    pub fn read_all(&self) -> Result<(Ranges, Option<u64>)> {
        before("read the ranges", &self.path)?;
        let file = match open_readable(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok((Vec::new(), None)),
            opened => opened?,
        };
        let (mut records, mut created_at_ms) = (Vec::new(), None);
        for line in BufReader::new(file).split(b'\n') {
            let line = line?;
            created_at_ms = decode_creation(&line).or(created_at_ms);
            let Some(text) = verified(&line) else { continue };
            records.push(decode(text).ok_or_else(|| {
                let path = self.path.display();
                Error::other(format!(
                    "{path}: {text:?} is not a record of version {VERSION}; upgrade this datanode"
                ))
            })?);
        }
        Ok((records, created_at_ms))
    }
}

/// Returns whether a file's first bytes are those of a record, which a crash may have torn or zeroed.
fn starts_like_a_log(bytes: &[u8]) -> bool {
    let blank = bytes.iter().take_while(|byte| matches!(byte, b'\n' | 0)).count();
    matches!(
        bytes.split_at(blank),
        (_, []) | ([.., b'\n'], [b'1'..=b'9'] | [b'1'..=b'9', b' ' | b'\n' | 0, ..])
    )
}

fn encode(epoch: Epoch, range: &KeyRange) -> String {
    let bound = |bytes: &[u8]| format!("x{}", const_hex::encode(bytes));
    let kind = if range.hashed { "hash" } else { "key" };
    let (keyspace, start, end) = (range.keyspace_id, bound(&range.start), bound(&range.end));
    let text = format!("{VERSION} {epoch} {keyspace} {kind} {start} {end}");
    format!("{text} {:08x}", crc32fast::hash(text.as_bytes()))
}

fn encode_creation(created_at_ms: u64) -> String {
    let text = format!("{CREATED}{created_at_ms}");
    format!("{text} c{:08x}", crc32fast::hash(text.as_bytes()))
}

fn decode_creation(line: &[u8]) -> Option<u64> {
    let line = std::str::from_utf8(line).ok()?;
    let created_at_ms = line.strip_prefix(CREATED)?.split_once(' ')?.0.parse().ok()?;
    (line == encode_creation(created_at_ms)).then_some(created_at_ms)
}

/// Returns the line's text without its checksum, or `None` if the checksum is wrong.
fn verified(line: &[u8]) -> Option<&str> {
    let (text, checksum) = std::str::from_utf8(line).ok()?.trim_end().rsplit_once(' ')?;
    (checksum == format!("{:08x}", crc32fast::hash(text.as_bytes()))).then_some(text)
}

fn decode(text: &str) -> Option<(Epoch, KeyRange)> {
    let bound = |word: &str| const_hex::decode(word.strip_prefix('x')?).ok();
    let words: Vec<&str> = text.split(' ').collect();
    let [VERSION, epoch, keyspace, kind @ ("key" | "hash"), start, end] = words[..] else { return None };
    let (keyspace_id, hashed) = (keyspace.parse().ok()?, kind == "hash");
    Some((
        Epoch(epoch.parse().ok()?),
        KeyRange { keyspace_id, start: bound(start)?, end: bound(end)?, hashed },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(end: &[u8]) -> KeyRange {
        KeyRange { keyspace_id: 7, start: Vec::new(), end: end.to_vec(), hashed: false }
    }

    #[test]
    fn the_stored_format_is_stable() {
        let line = encode(Epoch(3), &range(b"m\n"));
        assert_eq!(verified(line.as_bytes()), Some("1 3 7 key x x6d0a"));
        assert_eq!(
            decode("1 3 7 hash x x6d0a"),
            Some((Epoch(3), KeyRange { hashed: true, ..range(b"m\n") }))
        );
    }

    #[test]
    fn a_creation_time_is_stable_and_is_no_range_for_earlier_versions() {
        let line = encode_creation(1_700);
        assert!(line.starts_with("2 created 1700 c") && starts_like_a_log(format!("\n{line}").as_bytes()));
        assert_eq!((decode_creation(line.as_bytes()), verified(line.as_bytes())), (Some(1_700), None));
        assert!((0..line.len()).all(|cut| decode_creation(&line.as_bytes()[..cut]).is_none()));
    }

    /// Checks that a record cut at any length is skipped, and does not hide the next record.
    #[test]
    fn a_torn_record_hides_no_other() {
        let place = tempfile::tempdir().unwrap();
        let torn = format!("\n{}", encode(Epoch(2), &range(b"f")));
        for cut in 0..torn.len() {
            let log = RangeLog::new(place.path(), RegionId(cut as u64));
            log.append(Epoch(1), &range(b"")).unwrap();
            let mut file = private_fs::open_append(&log.path).unwrap();
            file.write_all(&torn.as_bytes()[..cut]).unwrap();
            log.append(Epoch(3), &range(b"m")).unwrap();
            assert_eq!(
                log.read().unwrap(),
                [(Epoch(1), range(b"")), (Epoch(3), range(b"m"))],
                "cut at {cut}"
            );
        }
    }

    #[test]
    fn a_record_of_a_newer_format_is_an_error() {
        let place = tempfile::tempdir().unwrap();
        let log = RangeLog::new(place.path(), RegionId(1));
        log.append(Epoch(1), &range(b"")).unwrap();
        let text = "2 3 7 key x x";
        std::fs::write(&log.path, format!("{text} {:08x}\n", crc32fast::hash(text.as_bytes()))).unwrap();
        let error = log.read().unwrap_err().to_string();
        assert!(error.contains("ranges/1") && error.contains("upgrade"), "{error}");
    }
}
