//! Lists the regions of a storage with their epochs and ranges, without loading them.

use std::collections::BTreeSet;
use std::io::{Error, ErrorKind, Result};
use std::path::Path;

use datanode::{Epoch, KeyRange, RegionId, StoredRegion};

use super::error::is_data_loss;
use super::io_hooks::before;
use super::marker::{self, EpochMarker};
use super::range_log::{self, RangeLog};
use super::segment::Segments;

/// Returns up to `limit` regions above `after`, in ascending order.
///
/// # Errors
/// A directory or a file cannot be read.
pub fn stored_regions(shared: &Path, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>> {
    let mut ids = BTreeSet::new();
    for folder in [shared.to_owned(), shared.join(marker::FOLDER), shared.join(range_log::FOLDER)] {
        before("list the regions", &folder)?;
        let entries = match std::fs::read_dir(&folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(Error::new(error.kind(), format!("{}: {error}", folder.display()))),
            Ok(entries) => entries,
        };
        for entry in entries {
            let id = entry?.file_name().to_str().and_then(|name| name.parse().ok()).map(RegionId);
            ids.extend(id.filter(|id| *id > after));
            if ids.len() > limit {
                ids.pop_last();
            }
        }
    }
    let named = |region, error: Error| Error::new(error.kind(), format!("region {region}: {error}"));
    ids.into_iter().map(|region| describe(shared, region).map_err(|error| named(region, error))).collect()
}

/// Returns the record of one region. Its epoch is 0 if the storage has no files of it.
///
/// # Errors
/// A directory or a file cannot be read.
pub fn describe(shared: &Path, region: RegionId) -> Result<StoredRegion> {
    let newest =
        |ranges: &[(Epoch, KeyRange)]| ranges.iter().map(|(epoch, _)| *epoch).max().unwrap_or_default();
    let (segments, log) = (Segments::new(shared, region), RangeLog::new(shared, region));
    let (mut ranges, created_at_ms) = log.read_all()?;
    let epochs = segments.epochs()?;
    let written = newest_write(&segments, &epochs, newest(&ranges))?;
    if written.is_some() {
        // An open may have recorded its range, and accepted a put, since the first read.
        ranges = log.read()?;
    }
    let claimed = epochs.first().copied().max(EpochMarker::new(shared, region).newest()?).unwrap_or_default();
    let mut stored = StoredRegion::new(region, claimed.max(newest(&ranges)));
    stored.unrecorded_writes = written.is_some_and(|epoch| epoch > newest(&ranges));
    (stored.ranges, stored.created_at_ms) = (ranges, created_at_ms);
    Ok(stored)
}

/// Returns the newest epoch above `recorded` under which a client may have written. `epochs` has the newest
/// first.
fn newest_write(segments: &Segments, epochs: &[Epoch], recorded: Epoch) -> Result<Option<Epoch>> {
    for epoch in epochs.iter().copied().take_while(|epoch| *epoch > recorded) {
        // A damaged segment may have had writes.
        if segments
            .has_client_puts(epoch)
            .or_else(|error| if is_data_loss(&error) { Ok(true) } else { Err(error) })?
        {
            return Ok(Some(epoch));
        }
    }
    Ok(None)
}
