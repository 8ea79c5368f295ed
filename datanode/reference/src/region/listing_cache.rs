//! Caches a region's newest epoch, to avoid listing a directory that has not changed.
//!
//! The cache relies on the directory's ctime, which a file system may round or cache. Use it only to refuse a
//! put before writing, never to confirm one.

use std::io::Result;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use datanode::{BootTime, Epoch};

use super::super::segment::Segments;

/// Time for which a directory's ctime must be unchanged before a listing is cached. Two changes within one
/// kernel clock tick (at most 10 ms) may get the same ctime.
const MIN_STAMP_AGE: Duration = Duration::from_millis(100);

/// A directory's inode number, and the seconds and nanoseconds of its ctime.
type DirectoryStamp = (u64, i64, i64);

/// The newest epoch from the last listing of a region's directory, valid while its ctime is unchanged.
#[derive(Default, Debug)]
pub struct ListingCache {
    /// The directory's current stamp, and when it was first observed.
    stamp: Option<(DirectoryStamp, BootTime)>,
    newest: Option<Epoch>,
}

impl ListingCache {
    /// Returns the result of [`Segments::newest_epoch`], from the cache if the directory has not changed.
    pub fn newest(&mut self, segments: &Segments, now: BootTime) -> Result<Epoch> {
        // The cache depends on real time, and the interruption test must be repeatable.
        if crate::io_hooks::is_installed() {
            return segments.newest_epoch();
        }
        let Ok(folder) = segments.folder().metadata() else { return segments.newest_epoch() };
        let stamp = (folder.ino(), folder.ctime(), folder.ctime_nsec());
        match self.stamp {
            Some((known, since)) if known == stamp => {
                if self.newest.is_none() && now.since(since) >= MIN_STAMP_AGE {
                    self.newest = Some(segments.newest_epoch()?);
                }
            }
            _ => *self = ListingCache { stamp: Some((stamp, now)), newest: None },
        }
        self.newest.map_or_else(|| segments.newest_epoch(), Ok)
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
        let segments = Segments::new(place.path(), region);
        let claim = |epoch| segments.claim(Header { region, epoch: Epoch(epoch), owner }).unwrap();
        let newest = |last: &mut ListingCache| last.newest(&segments, SystemClock.now()).unwrap().0;
        let mut last = ListingCache::default();
        assert_eq!(newest(&mut last), 0);
        for epoch in [1, 2, 7] {
            claim(epoch);
            assert_eq!(newest(&mut last), epoch);
            assert_eq!(last.newest, None, "the next change may have the same time");
            tokio::time::sleep(MIN_STAMP_AGE * 2).await;
            assert_eq!((newest(&mut last), last.newest), (epoch, Some(Epoch(epoch))));
        }
        std::fs::remove_dir_all(segments.folder()).unwrap();
        assert_eq!(newest(&mut last), 0);
    }
}
