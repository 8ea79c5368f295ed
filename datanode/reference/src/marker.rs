//! The marker file `SHARED/led/REGION`, which stores the epoch of a region's latest writer outside the
//! region's folder.
//!
//! A marker distinguishes a new region from one whose files are missing. It is written after its epoch's
//! segment is durable, and before the first put under that epoch. The segment that a marker names therefore
//! exists, unless it was deleted. Regions written by versions without markers get one at their next open for
//! writing.

use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind, Read as _, Result, Write as _};
use std::path::{Path, PathBuf};

use datanode::{Epoch, RegionId, private_fs};

use super::io_hooks::before;
use super::segment::open_readable;
use super::storage::check_own_file;

/// Name of the folder in the shared directory that holds the markers.
pub const FOLDER: &str = "led";

/// Number of digits in a marker. A newline follows them.
const DIGITS: usize = 20;

/// Access to the file that stores the epoch of a region's latest writer.
#[derive(Clone, Debug)]
pub struct EpochMarker {
    folder: PathBuf,
    path: PathBuf,
}

impl EpochMarker {
    /// Returns a handle to the marker of `region` in the shared directory.
    pub fn new(shared: &Path, region: RegionId) -> EpochMarker {
        let folder = shared.join(FOLDER);
        EpochMarker { path: folder.join(region.to_string()), folder }
    }

    /// Returns the epoch of the region's latest writer, 0 if the marker is damaged, or `None` if there is no
    /// marker.
    ///
    /// # Errors
    /// The marker cannot be read.
    pub fn newest(&self) -> Result<Option<Epoch>> {
        before("read the marker", &self.path)?;
        let mut text = String::new();
        match open_readable(&self.path).and_then(|file| file.take(64).read_to_string(&mut text)) {
            // A torn marker still proves that the region has had a writer.
            Ok(_) => Ok(Some(Epoch(text.trim().parse().unwrap_or(0)))),
            Err(error) if error.kind() == ErrorKind::InvalidData => Ok(Some(Epoch(0))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Records `epoch` durably in the marker. The epoch's segment must be durable already.
    ///
    /// # Errors
    /// The marker cannot be written or synced, or another file has its name.
    pub fn record_epoch(&self, epoch: Epoch) -> Result<()> {
        before("write the marker", &self.path)?;
        let named = |error: Error| Error::new(error.kind(), format!("{}: {error}", self.path.display()));
        check_own_file(&self.path, 64, is_marker).map_err(named)?;
        // Overwrite in place at a fixed width. The file's length and name do not change, so one sync is
        // enough.
        let text = format!("{:0DIGITS$}\n", epoch.0);
        match OpenOptions::new().write(true).open(&self.path) {
            Ok(mut file) => file.write_all(text.as_bytes()).and_then(|()| file.sync_data()).map_err(named),
            Err(error) if error.kind() == ErrorKind::NotFound => self.create_file(&text).map_err(named),
            Err(error) => Err(named(error)),
        }
    }

    fn create_file(&self, text: &str) -> Result<()> {
        if private_fs::create_dir(&self.folder)? {
            self.folder.parent().map_or(Ok(()), |shared| File::open(shared)?.sync_all())?;
        }
        // Another datanode may create the marker at the same time. Both then write in place.
        private_fs::open_append(&self.path)?;
        let mut file = OpenOptions::new().write(true).open(&self.path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        File::open(&self.folder)?.sync_all()
    }
}

/// Returns whether `bytes` are a marker, which a crash may have torn or zeroed.
fn is_marker(bytes: &[u8]) -> bool {
    let (digits, end) = bytes.split_at(bytes.len().min(DIGITS));
    // No epoch has as many digits as a marker.
    matches!(digits, [] | [b'0' | 0, ..])
        && digits.iter().all(|byte| byte.is_ascii_digit() || *byte == 0)
        && matches!(end, [] | [b'\n' | 0])
}
