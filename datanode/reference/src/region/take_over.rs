//! Completes the open of a region that has a range: copies the pairs of a split or merge, and records the range.
//!
//! A take-over is one append: a frame that names the source and the range, followed by the source's pairs in that range. The first frame
//! is also the mark. The taker's epoch in that frame identifies the take-over: it is at least the epoch of the split or merge, and
//! below that of any later one, because metasrv changes a range only while the region is writable, and raises its epoch then.

use std::io::Result as IoResult;
use std::path::Path;

use datanode::{Epoch, KeyRange, OpenRequest, RegionId, RegionPart};
use metasrv_core::guard::{self, Rule};

use super::{Log, Pair, RegionStore};
use crate::content::Pairs;
use crate::error::{KeyValueError, storage};
use crate::interception::before;
use crate::record::{PUT_OVERHEAD, Taking};

/// Free space that a split or merge must leave to be accepted. Puts continue until metasrv has stored the change.
const CHECK_RESERVE: u64 = 1 << 20;

/// Free space that a copy must leave, for the segments that an undo creates.
const COPY_RESERVE: u64 = 64 << 10;

/// The source in the mark of a take-over that only clears a range.
const NO_SOURCE: RegionId = RegionId(0);

impl RegionStore {
    /// Carries out the request's take-over from `source`, and adopts and records its range. The region must lead under the request's
    /// epoch, and have accepted no put under it.
    ///
    /// # Errors
    /// [`KeyValueError`]. The call can be repeated.
    pub fn finish_open(
        &self,
        request: &OpenRequest,
        source: Option<&RegionStore>,
    ) -> Result<(), KeyValueError> {
        let Some(range) = &request.range else { return Ok(()) };
        if request.loss_accepted {
            self.clear_outdated(request.epoch, range)?;
        }
        if let (Some(part), Some(source)) = (&request.take_over, source)
            && !self.content().has_taken(part)
        {
            self.take_part(request, part, source)?;
        }
        self.set_range(range);
        self.ranges.append(request.epoch, range).map_err(storage)?;
        // metasrv fences a taker and then lists the ranges. Either that list has this record, or this check fails.
        self.not_newer(request.epoch)
    }

    fn take_part(
        &self,
        request: &OpenRequest,
        part: &RegionPart,
        source: &RegionStore,
    ) -> Result<(), KeyValueError> {
        let epoch = request.epoch;
        let records = self.ranges.read().map_err(storage)?;
        if records.iter().any(|(at, had)| *at >= part.epoch && contains(had, &part.range)) {
            // The take-over was complete, and its mark was lost with the region's files. The source's values are outdated.
            return if request.loss_accepted { self.replace(epoch, part, Vec::new()) } else { Ok(()) };
        }
        let fenced = RegionPart { epoch: request.source_epoch().unwrap_or(part.epoch), ..part.clone() };
        let pairs = match source.part(&fenced) {
            Err(KeyValueError::Missing { .. }) if request.loss_accepted => {
                source.remains(&fenced, request.is_merge)?
            }
            Err(KeyValueError::Missing { folder, why, .. }) => {
                return Err(KeyValueError::SourceMissing {
                    region: self.region,
                    from: part.from,
                    folder,
                    why,
                });
            }
            pairs => pairs?,
        };
        self.replace(epoch, part, pairs)
    }

    /// The take-over alone, with the source fenced under the part's epoch.
    #[cfg(test)]
    pub fn take_over(
        &self,
        epoch: Epoch,
        from: &RegionStore,
        part: &RegionPart,
    ) -> Result<(), KeyValueError> {
        if self.content().has_taken(part) { Ok(()) } else { self.replace(epoch, part, from.part(part)?) }
    }

    /// Replaces the pairs in the part's range, and marks the take-over as done.
    fn replace(&self, epoch: Epoch, part: &RegionPart, pairs: Pairs) -> Result<(), KeyValueError> {
        if !pairs.is_empty() {
            // A copy that fills the disk would stop the puts of all other regions.
            let bytes = pairs.iter().map(|(key, value)| frame_bytes(key, value)).sum();
            self.require_space(part.from, bytes, COPY_RESERVE)?;
        }
        let RegionPart { range, .. } = part;
        let taking = Some(Taking { from: part.from, pairs: pairs.len() as u64, hashed: range.hashed });
        let mut all = vec![Pair { key: range.start.clone(), value: Some(range.end.clone()), taking }];
        all.extend(pairs.into_iter().map(|(key, value)| Pair { key, value: Some(value), taking: None }));
        let mut log = self.log();
        self.admit(&mut log, epoch)?;
        // An earlier attempt may have finished meanwhile.
        if self.content().has_taken(part) {
            return Ok(());
        }
        let puts = self.write(&mut log, all)?;
        self.confirm(&mut log, epoch)?;
        self.apply(puts);
        Ok(())
    }

    /// Fences this region's writers below the part's epoch, and returns its pairs in the part's range.
    fn part(&self, part: &RegionPart) -> Result<Pairs, KeyValueError> {
        if self.newest()? == Epoch(0) {
            return Err(self.missing("the storage has no trace of the region"));
        }
        match self.lead(part.epoch) {
            Ok(()) => {}
            // Another process has claimed this epoch or a higher one, so older writers are fenced already.
            Err(KeyValueError::Fenced { .. }) if self.refresh()?.1 => {}
            // That claim has no seal, and its claimant may be dead. The sealed segments have every acknowledged put. They may also end
            // with puts of unknown outcome that the claimant will not count, so this store's readers must not see them.
            Err(KeyValueError::Fenced { .. }) if guard::enabled(Rule::TakerFencesEndedRegion) => {
                let copy = self.detached();
                copy.read_to_end(&mut Log::default(), Epoch(u64::MAX))?;
                return Ok(copy.content().part(&part.range));
            }
            Err(KeyValueError::Fenced { .. }) => return Err(KeyValueError::BetweenLeaders),
            Err(error) => return Err(error),
        }
        Ok(self.content().part(&part.range))
    }

    /// As [`RegionStore::part`], for a region with missing files. A region that lives on is only claimed: a seal would accept the loss of
    /// its other keys too.
    fn remains(&self, part: &RegionPart, has_ended: bool) -> Result<Pairs, KeyValueError> {
        let fenced = if has_ended {
            self.lead_what_is_left(part.epoch)
        } else if self.newest()? < part.epoch {
            self.claim(part.epoch)
        } else {
            Ok(())
        };
        fenced.or_else(
            |error| if matches!(error, KeyValueError::Fenced { .. }) { Ok(()) } else { Err(error) },
        )?;
        let copy = self.detached();
        copy.read_what_is_left(&mut Log::default(), Epoch(u64::MAX))?;
        Ok(copy.content().part(&part.range))
    }

    /// Prepares an open with an accepted loss, for a take-over by a version that recorded no ranges. If the region was led since and its
    /// files are damaged, the take-over was probably complete, so this records it as complete. Call it before the region is led.
    ///
    /// # Errors
    /// [`KeyValueError::Storage`].
    pub fn record_older_take_over(
        &self,
        request: &OpenRequest,
        source: &RegionStore,
    ) -> Result<(), KeyValueError> {
        let (Some(range), Some(part)) = (&request.range, &request.take_over) else { return Ok(()) };
        let led = self.marker.newest().map_err(storage)?;
        let Some(led) = led.filter(|led| (part.epoch..=request.epoch).contains(led)) else { return Ok(()) };
        let records = source.ranges.read().map_err(storage)?;
        let is_recorded = records.iter().any(|(at, had)| *at < part.epoch && contains(had, &part.range));
        if !is_recorded && matches!(self.detached().follow(), Err(KeyValueError::Missing { .. })) {
            self.ranges.append(led, range).map_err(storage)?;
        }
        Ok(())
    }

    /// After the loss of its newest segments, clears the keys that the region gave away and merged back since its last surviving
    /// segment. That segment has their values from before the split.
    fn clear_outdated(&self, epoch: Epoch, range: &KeyRange) -> Result<(), KeyValueError> {
        let records = self.ranges.read().map_err(storage)?;
        let Some(recorded) = records.iter().map(|(at, _)| *at).max() else { return Ok(()) };
        let surviving = self.log().read.iter().map(|(at, _)| *at).filter(|at| *at <= recorded).max();
        let Some(surviving) = surviving.filter(|surviving| *surviving < recorded) else { return Ok(()) };
        // A split or merge changes only the end of a region's range.
        let since = records.iter().filter(|(at, _)| *at >= surviving).map(|(_, had)| &had.end);
        let Some(end) = since.filter(|end| !end.is_empty() && range.has(end)).min() else { return Ok(()) };
        let range = KeyRange { start: end.clone(), ..range.clone() };
        self.replace(epoch, &RegionPart { from: NO_SOURCE, epoch, range }, Vec::new())
    }

    /// Checks that a copy of this region's pairs in `range` fits on the disk.
    ///
    /// # Errors
    /// [`KeyValueError::NoRoomForCopy`].
    pub fn check_copy(&self, range: &KeyRange) -> Result<(), KeyValueError> {
        let bytes = self.content().within(range).map(|(key, value)| frame_bytes(key, value)).sum();
        self.require_space(self.region, bytes, CHECK_RESERVE)
    }

    fn require_space(&self, from: RegionId, bytes: u64, reserve: u64) -> Result<(), KeyValueError> {
        match (self.free_space)(&self.shared).map_err(storage)? {
            Some(free) if free < bytes.saturating_add(reserve) => {
                let path = self.shared.display().to_string();
                Err(KeyValueError::NoRoomForCopy { from, bytes, reserve, free, path })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns a second store on the same files, with nothing in memory.
    fn detached(&self) -> RegionStore {
        RegionStore::new(&self.shared, self.region, self.owner)
    }
}

/// Returns the bytes that are free on the file system of `path`, or `None` if the file system reports no size.
pub(super) fn free_space(path: &Path) -> IoResult<Option<u64>> {
    before("read the free space", path)?;
    let stats = rustix::fs::statvfs(path)?;
    Ok((stats.f_blocks > 0).then(|| stats.f_bavail.saturating_mul(stats.f_frsize)))
}

fn frame_bytes(key: &[u8], value: &[u8]) -> u64 {
    (PUT_OVERHEAD + key.len() + value.len()) as u64
}

fn contains(outer: &KeyRange, inner: &KeyRange) -> bool {
    outer.start <= inner.start && (outer.end.is_empty() || (!inner.end.is_empty() && inner.end <= outer.end))
}

#[cfg(test)]
mod tests;
