//! The reference datanode on a directory that all datanodes share.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

use metasrv_tests::process::Process;

use super::{Launch, Storage};

/// The name of the shared directory inside the world's directory.
pub const SHARED: &str = "shared";

/// The value of each pair that is added in bulk.
const VALUE: &[u8] = b"0123456789abcdef";

/// An odd multiplier, which maps consecutive numbers to distinct, scattered keys.
const SCATTER: u64 = 0x9E37_79B9_7F4A_7C15;

/// The kinds of frames in a segment (see `datanode/reference/src/record.rs`).
const HEADER: u8 = 1;
const SEAL: u8 = 2;
const PUT: u8 = 3;
const TAKE_OVER: u8 = 4;

pub(super) struct Directory(PathBuf);

impl Directory {
    pub fn create(parent: &Path) -> Result<Directory, String> {
        let path = parent.join(SHARED);
        std::fs::create_dir(&path).map_err(|error| format!("cannot create {}: {error}", path.display()))?;
        Ok(Directory(path))
    }
}

#[async_trait::async_trait(?Send)]
impl Storage for Directory {
    fn start_datanode(&self, launch: &Launch<'_>) -> Process {
        let mut arguments =
            vec![format!("--shared={}", self.0.with_file_name(launch.storage_place).display())];
        if launch.setup.records_intervals {
            arguments.push(format!("--write-intervals=datanode-{}.intervals", launch.id));
        }
        launch.start_reference(arguments, &[])
    }

    /// An existing place keeps its file `storage`, and thereby its id.
    async fn replace(&self, from: &str, to: &str) -> Result<(), String> {
        let script = format!(
            "mkdir -p {to}; find {to} -mindepth 1 ! -path {to}/storage -delete; tar -C {from} -c . | tar -C {to} -x --skip-old-files"
        );
        let mut shell = tokio::process::Command::new("sh");
        let status = shell.args(["-ec", &script]).current_dir(self.0.join("..")).status().await;
        status.ok().filter(|status| status.success()).map(drop).ok_or_else(|| format!("{script} has failed"))
    }

    async fn fill(&self, region: u64, prefix: &str, numbers: Range<u64>) -> Result<(), String> {
        let (folder, prefix) = (self.0.join(region.to_string()), prefix.to_owned());
        let appended = tokio::task::spawn_blocking(move || append_puts(&folder, &prefix, numbers)).await;
        appended
            .map_err(io::Error::from)
            .flatten()
            .map_err(|error| format!("cannot fill region {region}: {error}"))
    }
}

/// Appends puts to the region's newest segment, as its last writer would have.
fn append_puts(folder: &Path, prefix: &str, numbers: Range<u64>) -> io::Result<()> {
    let path = newest_segment(folder)?;
    let SegmentEnd { epoch, node, position, bytes } = SegmentEnd::find(&std::fs::read(&path)?)
        .ok_or_else(|| io::Error::other(format!("{} is not a sealed segment", path.display())))?;
    let file: File = OpenOptions::new().append(true).open(&path)?;
    // The kill may have torn the last put.
    file.set_len(bytes as u64)?;
    let (mut file, mut payload) = (BufWriter::new(file), Vec::new());
    for (number, position) in numbers.zip(position + 1..) {
        let key = format!("{prefix}{:016x}", number.wrapping_mul(SCATTER));
        payload.clear();
        payload.push(PUT);
        for field in [epoch, node, position] {
            payload.extend_from_slice(&field.to_le_bytes());
        }
        for field in [&(key.len() as u32).to_le_bytes(), key.as_bytes(), VALUE] {
            payload.extend_from_slice(field);
        }
        file.write_all(&(payload.len() as u32).to_le_bytes())?;
        file.write_all(&crc32fast::hash(&payload).to_le_bytes())?;
        file.write_all(&payload)?;
    }
    file.flush()
}

/// Returns the file of the highest epoch in a region's folder.
pub(crate) fn newest_segment(folder: &Path) -> io::Result<PathBuf> {
    let epoch = |path: &Path| path.file_name()?.to_str()?.strip_suffix(".log")?.parse::<u64>().ok();
    let paths = std::fs::read_dir(folder)?.flatten().map(|entry| entry.path());
    let newest = paths.filter_map(|path| Some((epoch(&path)?, path))).max();
    newest
        .map(|(_, path)| path)
        .ok_or_else(|| io::Error::other(format!("{} has no segment", folder.display())))
}

/// The writer of a segment, and its last complete frame.
struct SegmentEnd {
    epoch: u64,
    node: u64,
    position: u64,
    bytes: usize,
}

impl SegmentEnd {
    /// Returns `None` if the segment lacks its header or its seal.
    fn find(segment: &[u8]) -> Option<SegmentEnd> {
        let payload_at = |offset: usize| {
            let length = u32::from_le_bytes(*segment.get(offset..)?.first_chunk()?);
            segment.get(offset + 8..)?.get(..length as usize)
        };
        let (mut writer, mut position, mut bytes) = (None, None, 0);
        while let Some(payload) = payload_at(bytes) {
            let field =
                |index: usize| Some(u64::from_le_bytes(*payload.get(1 + 8 * index..)?.first_chunk()?));
            match *payload.first()? {
                HEADER => writer = field(1).zip(field(2)),
                SEAL | PUT | TAKE_OVER => position = field(2),
                _ => return None,
            }
            bytes += 8 + payload.len();
        }
        let (epoch, node) = writer?;
        Some(SegmentEnd { epoch, node, position: position?, bytes })
    }
}
