//! The snapshot file format: a text header (see `head -20 FILE`), an empty line, then the records.
//!
//! ```text
//! metasrv-snapshot: 1
//! prefix: /metasrv
//! …
//! body-bytes: 52133
//! sha256: 64 hexadecimal digits, of everything in the file but this line
//!
//! for each record: length of its key, the key, length of its value, the value; lengths are 4 bytes, the lowest first
//! ```
//!
//! One checksum covers the header and the records, so corruption of either is detected. Unknown header lines
//! are ignored, and an unknown format version is rejected.
//!
//! A snapshot is written to a temporary file, synced, read back, and only then renamed. A file with the final
//! name is therefore always complete, and an earlier file stays intact until the rename.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use metasrv_base::durable;
use ring::digest::{Context, SHA256};
use tempfile::NamedTempFile;

use super::floors::HighWaterMarks;
use super::{Header, SavedRecord, Snapshot};

/// First line of a snapshot file, which names the format version.
const FORMAT: &str = "metasrv-snapshot: 1";

/// Maximum size of a snapshot header. Enough for twenty short lines and the longest key prefix.
const MAX_HEADER_BYTES: usize = 16 << 10;

/// Prefix of the checksum line, which is the last line of the header.
const CHECKSUM_PREFIX: &str = "sha256: ";

/// Prefix of the header lines with record counts, as in `records-region: 300`.
const COUNT_PREFIX: &str = "records-";

/// SHA-256 of a snapshot file, excluding the checksum line.
pub type Digest = [u8; 32];

/// Error from reading or writing a snapshot file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// A file system operation failed.
    #[error("{path}: cannot {what}: {source}")]
    Io {
        /// Path of the snapshot file.
        path: PathBuf,
        /// The operation that failed.
        what: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file is corrupt, or is not a snapshot.
    #[error("{path}: {why}")]
    Damaged {
        /// Path of the snapshot file.
        path: PathBuf,
        /// Description of the defect in the file.
        why: String,
    },
}

/// Encodes a snapshot. Returns the file's bytes and their checksum.
pub fn encode(snapshot: &Snapshot) -> (Vec<u8>, Digest) {
    let mut body = Vec::new();
    for SavedRecord { key, value } in &snapshot.records {
        for part in [key.as_bytes(), value.as_slice()] {
            // The length always fits, because the store's size limits are far below 4 GiB.
            body.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_le_bytes());
            body.extend(part);
        }
    }
    let Header {
        prefix,
        installation,
        source,
        revision,
        taken_at_ms,
        taken_by,
        high_water_marks: seen,
        counts,
    } = &snapshot.header;
    let taken_at = Timestamp::from_millisecond(taken_at_ms.cast_signed()).unwrap_or_default();
    let mut head = format!(
        "{FORMAT}\nprefix: {prefix}\ninstallation: {installation:016x}\nsource: {source}\nrevision: {revision}\n\
         taken-at: {taken_at:.3}\ntaken-by: {taken_by}\nhighest-term: {}\nhighest-epoch: {}\nlast-region-id: {}\n",
        seen.term, seen.epoch, seen.region
    );
    for (part, count) in counts {
        head.push_str(&format!("{COUNT_PREFIX}{part}: {count}\n"));
    }
    head.push_str(&format!("body-bytes: {}\n", body.len()));
    let digest = digest(head.as_bytes(), &body);
    let mut bytes = head.into_bytes();
    bytes.extend(format!("{CHECKSUM_PREFIX}{}\n\n", const_hex::encode(digest)).into_bytes());
    bytes.extend(body);
    (bytes, digest)
}

/// Decodes and verifies the bytes of a snapshot file. The error describes the defect.
pub fn decode(bytes: &[u8]) -> Result<(Snapshot, Digest), String> {
    let first = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
    if bytes.is_empty() {
        return Err("the file is empty".to_owned());
    }
    // A file that is cut off within its first line is reported as truncated below.
    if first != FORMAT.as_bytes() && !FORMAT.as_bytes().starts_with(bytes) {
        return Err(match first.strip_prefix(b"metasrv-snapshot: ") {
            Some(format) if format.iter().all(u8::is_ascii_digit) => format!(
                "the snapshot has format \"{}\", but this version reads only format 1. Use the metactl that saved it",
                String::from_utf8_lossy(format.get(..16).unwrap_or(format)).escape_debug()
            ),
            _ => "the file is not a snapshot: its first line is not \"metasrv-snapshot: 1\"".to_owned(),
        });
    }
    let end = bytes.windows(2).take(MAX_HEADER_BYTES).position(|two| two == b"\n\n");
    let end = end.ok_or("the file is truncated: it ends within the header")?;
    let (head, body) =
        (bytes.get(..=end).unwrap_or_default(), bytes.get(end.saturating_add(2)..).unwrap_or_default());
    let head = std::str::from_utf8(head)
        .map_err(|error| format!("the file is damaged: the header is not valid UTF-8: {error}"))?;
    let mut lines = HeaderLines::default();
    let mut summed = String::new();
    for line in head.lines() {
        if line.starts_with(CHECKSUM_PREFIX) {
            summed.push_str(head.split(CHECKSUM_PREFIX).next().unwrap_or_default());
        }
        let (name, value) = line
            .split_once(": ")
            .ok_or_else(|| format!("the file is damaged: the header has the invalid line {line:?}"))?;
        lines.0.insert(name, value);
    }
    let length: usize = lines.number("body-bytes")?;
    if body.len() != length {
        let what = if body.len() < length { "truncated" } else { "damaged" };
        return Err(format!(
            "the file is {what}: the records should have {length} bytes, but have {}",
            body.len()
        ));
    }
    let digest = digest(summed.as_bytes(), body);
    if lines.text("sha256")? != const_hex::encode(digest) {
        return Err(format!(
            "the file is damaged: its sha256 should be {}, but is {}",
            lines.text("sha256")?,
            const_hex::encode(digest)
        ));
    }
    let header = lines.header()?;
    let records = records(body)?;
    if header.records() != u64::try_from(records.len()).unwrap_or(u64::MAX) {
        return Err(format!(
            "the file is damaged: the number of records should be {}, but is {}",
            header.records(),
            records.len()
        ));
    }
    Ok((Snapshot { header, records }, digest))
}

/// Writes a snapshot to `path` atomically, for its owner only. Returns the file's length and checksum.
///
/// # Errors
/// [`FileError`], also if `path` exists and `may_replace` is false. An existing file stays intact, unless only the final
/// sync of the directory fails.
pub fn write(path: &Path, snapshot: &Snapshot, may_replace: bool) -> Result<(u64, Digest), FileError> {
    let failed = |what| move |source| FileError::Io { path: path.to_owned(), what, source };
    let (bytes, digest) = encode(snapshot);
    let staged = NamedTempFile::new_in(directory_of(path)).and_then(|mut file| {
        file.write_all(&bytes)?;
        file.as_file().sync_all()?;
        Ok((fs::read(file.path())?, file))
    });
    let (read_back, file) = staged.map_err(failed("write the file"))?;
    if read_back != bytes {
        return Err(FileError::Damaged {
            path: path.to_owned(),
            why: "the file reads back differently than it was written, which suggests a faulty disk"
                .to_owned(),
        });
    }
    let renamed = if may_replace { file.persist(path) } else { file.persist_noclobber(path) };
    renamed.map_err(io::Error::from).map_err(failed("rename the temporary file"))?;
    durable::sync_dir(directory_of(path)).map_err(failed("sync the directory"))?;
    Ok((u64::try_from(bytes.len()).unwrap_or(u64::MAX), digest))
}

/// Returns the directory that holds the snapshot file at `path`.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Reads a snapshot file, and verifies its checksum.
///
/// # Errors
/// [`FileError`] if the file is unreadable, corrupt, or not a snapshot.
pub fn read(path: &Path) -> Result<(Snapshot, Digest), FileError> {
    let bytes = fs::read(path).map_err(|source| FileError::Io {
        path: path.to_owned(),
        what: "read the file",
        source,
    })?;
    decode_file(path, &bytes)
}

/// Decodes `bytes`, the content of the file at `path`.
///
/// # Errors
/// [`FileError::Damaged`] if the bytes are corrupt, or not a snapshot.
pub fn decode_file(path: &Path, bytes: &[u8]) -> Result<(Snapshot, Digest), FileError> {
    decode(bytes).map_err(|why| FileError::Damaged { path: path.to_owned(), why })
}

fn digest(head: &[u8], body: &[u8]) -> Digest {
    let mut context = Context::new(&SHA256);
    context.update(head);
    context.update(body);
    let mut digest = Digest::default();
    for (to, from) in digest.iter_mut().zip(context.finish().as_ref()) {
        *to = *from;
    }
    digest
}

fn records(mut body: &[u8]) -> Result<Vec<SavedRecord>, String> {
    let mut records: Vec<SavedRecord> = Vec::new();
    while !body.is_empty() {
        let torn = || format!("record {} is cut off", records.len().saturating_add(1));
        let key = read_length_prefixed(&mut body).ok_or_else(torn)?;
        let value = read_length_prefixed(&mut body).ok_or_else(torn)?.to_vec();
        let key = String::from_utf8(key.to_vec()).map_err(|_| {
            format!("the key of record {} is not valid UTF-8", records.len().saturating_add(1))
        })?;
        if records.last().is_some_and(|last| last.key >= key) {
            return Err(format!("record {key:?} is out of order"));
        }
        records.push(SavedRecord { key, value });
    }
    Ok(records)
}

/// Consumes a length-prefixed byte string from `body`. Returns `None` if it is truncated.
fn read_length_prefixed<'a>(body: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = body.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    let part = rest.get(..length)?;
    *body = rest.get(length..)?;
    Some(part)
}

/// The values of a snapshot header's lines, by name.
#[derive(Default)]
struct HeaderLines<'a>(BTreeMap<&'a str, &'a str>);

impl HeaderLines<'_> {
    fn text(&self, name: &str) -> Result<&str, String> {
        self.0
            .get(name)
            .copied()
            .ok_or_else(|| format!("the file is damaged: the header lacks the line {name:?}"))
    }

    fn number<N: std::str::FromStr>(&self, name: &str) -> Result<N, String> {
        let text = self.text(name)?;
        text.parse().map_err(|_| {
            format!("the file is damaged: {name} in the header is {text:?}, which is not a number")
        })
    }

    fn header(&self) -> Result<Header, String> {
        let counted = self.0.keys().filter_map(|name| Some((*name, name.strip_prefix(COUNT_PREFIX)?)));
        let counts = counted.map(|(name, part)| Ok((part.to_owned(), self.number(name)?)));
        let (installation, taken_at) = (self.text("installation")?, self.text("taken-at")?);
        let taken_at = taken_at.parse::<Timestamp>().map_err(|error| {
            format!("the file is damaged: taken-at in the header is {taken_at:?}: {error}")
        })?;
        let taken_at = Duration::try_from(taken_at.as_duration()).unwrap_or_default();
        Ok(Header {
            prefix: self.text("prefix")?.to_owned(),
            installation: u64::from_str_radix(installation, 16).map_err(|_| {
                format!("the file is damaged: installation in the header is {installation:?}")
            })?,
            source: self.text("source")?.to_owned(),
            revision: self.number("revision")?,
            taken_at_ms: u64::try_from(taken_at.as_millis()).unwrap_or(u64::MAX),
            taken_by: self.text("taken-by")?.to_owned(),
            high_water_marks: HighWaterMarks {
                term: self.number("highest-term")?,
                epoch: self.number("highest-epoch")?,
                region: self.number("last-region-id")?,
            },
            counts: counts.collect::<Result<_, String>>()?,
        })
    }
}

#[cfg(test)]
mod tests;
