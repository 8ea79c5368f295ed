//! Markers: `SHARED/led/REGION` has the newest epoch under which a region was led, outside of the region's own folder.
//!
//! They tell a region that is new from one whose files are missing. A marker is written when its epoch's segment is on the disk, and
//! before anything is put under that epoch. So the segment that a marker names is there, unless somebody removed it. Regions that were
//! led by versions without markers get one when they are led next.

use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind, Read as _, Result, Write as _};
use std::path::{Path, PathBuf};

use datanode::{Epoch, RegionId};

use super::interception::before;
use super::segment::readable;

/// The folder of the markers.
pub const FOLDER: &str = "led";

/// See the module.
#[derive(Clone, Debug)]
pub struct Marker {
    folder: PathBuf,
    path: PathBuf,
}

impl Marker {
    /// That of this region, below the directory that all nodes share.
    pub fn of(shared: &Path, region: RegionId) -> Marker {
        let folder = shared.join(FOLDER);
        Marker { path: folder.join(region.to_string()), folder }
    }

    /// The newest epoch under which the region was led, as far as is known; 0: under some epoch. `None`: under none.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn newest(&self) -> Result<Option<Epoch>> {
        before("read the marker", &self.path)?;
        let mut text = String::new();
        match readable(&self.path).and_then(|file| file.take(64).read_to_string(&mut text)) {
            // A marker that was torn is one all the same.
            Ok(_) => Ok(Some(Epoch(text.trim().parse().unwrap_or(0)))),
            Err(error) if error.kind() == ErrorKind::InvalidData => Ok(Some(Epoch(0))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The region was led under this epoch: its segment is on the disk.
    ///
    /// # Errors
    /// That is not noted durably.
    pub fn note(&self, epoch: Epoch) -> Result<()> {
        before("write the marker", &self.path)?;
        let named = |error: Error| Error::new(error.kind(), format!("{}: {error}", self.path.display()));
        // Over what is there, in the same few bytes: neither the file's length nor its name changes, so that one sync is enough.
        let text = format!("{:020}\n", epoch.0);
        match OpenOptions::new().write(true).open(&self.path) {
            Ok(mut file) => file.write_all(text.as_bytes()).and_then(|()| file.sync_data()).map_err(named),
            Err(error) if error.kind() == ErrorKind::NotFound => self.make(&text).map_err(named),
            Err(error) => Err(named(error)),
        }
    }

    fn make(&self, text: &str) -> Result<()> {
        match std::fs::create_dir(&self.folder) {
            Ok(()) => self.folder.parent().map_or(Ok(()), |shared| File::open(shared)?.sync_all())?,
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        let mut file = File::create(&self.path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        File::open(&self.folder)?.sync_all()
    }
}
