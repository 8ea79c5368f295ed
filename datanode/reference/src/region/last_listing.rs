//! The newest epoch of a region, without listing a directory that has not changed.
//!
//! It rests on the directory's time of change, which a file system may round or cache. So it serves to refuse a put before it is written, and never
//! to confirm one.

use std::io::Result;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use datanode::{BootTime, Epoch};

use super::super::segment::Segments;

/// Two changes within a tick of the kernel's clock, 10 ms at most, may have the same time. A listing is kept only if it is so much later.
const SETTLED: Duration = Duration::from_millis(100);

/// A directory's inode, and the seconds and nanoseconds of its last change.
type Stamp = (u64, i64, i64);

/// See the module.
#[derive(Default, Debug)]
pub struct LastListing {
    /// And when it was seen first.
    stamp: Option<(Stamp, BootTime)>,
    newest: Option<Epoch>,
}

impl LastListing {
    /// As [`Segments::newest`], errors included.
    pub fn newest(&mut self, segments: &Segments, now: BootTime) -> Result<Epoch> {
        // The cache depends on real time, and the interruption test must be repeatable.
        if crate::interception::is_installed() {
            return segments.newest();
        }
        let Ok(folder) = segments.folder().metadata() else { return segments.newest() };
        let stamp = (folder.ino(), folder.ctime(), folder.ctime_nsec());
        match self.stamp {
            Some((known, since)) if known == stamp => {
                if self.newest.is_none() && now.since(since) >= SETTLED {
                    self.newest = Some(segments.newest()?);
                }
            }
            _ => *self = LastListing { stamp: Some((stamp, now)), newest: None },
        }
        self.newest.map_or_else(|| segments.newest(), Ok)
    }
}

#[cfg(test)]
mod tests {
    use datanode::{Clock as _, RegionId, SystemClock};

    use super::super::super::record::{Header, Owner};
    use super::*;

    #[tokio::test]
    async fn a_listing_is_kept_until_the_directory_changes() {
        let place = tempfile::tempdir().unwrap();
        let (region, owner) = (RegionId(1), Owner { node: 1, directory: 1 });
        let segments = Segments::of(place.path(), region);
        let claim = |epoch| segments.claim(Header { region, epoch: Epoch(epoch), owner }).unwrap();
        let look = |last: &mut LastListing| last.newest(&segments, SystemClock.now()).unwrap().0;
        let mut last = LastListing::default();
        assert_eq!(look(&mut last), 0);
        for epoch in [1, 2, 7] {
            claim(epoch);
            assert_eq!(look(&mut last), epoch);
            assert_eq!(last.newest, None, "the next change may have the same time");
            tokio::time::sleep(SETTLED * 2).await;
            assert_eq!((look(&mut last), last.newest), (epoch, Some(Epoch(epoch))));
        }
        std::fs::remove_dir_all(segments.folder()).unwrap();
        assert_eq!(look(&mut last), 0);
    }
}
