//! Completes the open of a region that has a range: copies the pairs of a split or merge, and records the
//! range.
//!
//! A take-over is one append: a header frame that names the source and the range, followed by the source's
//! pairs in that range. The header also marks the take-over as done, and its epoch identifies which one. That
//! epoch is at least the epoch of the split or merge, and below that of any later one, because metasrv
//! changes a range only while the region is writable, and raises its epoch then.

use std::io::Result as IoResult;
use std::path::Path;

use datanode::{DurableState, Epoch, KeyRange, OpenRequest, RegionId, RegionPart};
use metasrv_core::guard::Rule;

use super::{LogState, PendingFrame, RegionStore, state_of};
use crate::content::Pairs;
use crate::error::{KeyValueError, storage_error};
use crate::io_hooks::before;
use crate::record::{PUT_OVERHEAD, TakeOverHeader};

/// Free space that a split or merge must leave to be accepted. Puts continue until metasrv has stored the
/// change.
const CHECK_RESERVE: u64 = 1 << 20;

/// Free space that a copy must leave, for the segments that are created if the split or merge is undone.
const COPY_RESERVE: u64 = 64 << 10;

/// Source region id in the header of a take-over that only clears a range.
const NO_SOURCE: RegionId = RegionId(0);

impl RegionStore {
    /// Performs the request's take-over from `source`, then adopts and records the request's range or creation
    /// time. This store must be the writer of the request's epoch, and must not have accepted a put under it.
    ///
    /// # Errors
    /// The store is fenced, the source's files are missing, or the copy fails. The call can be repeated.
    pub fn finish_open(
        &self,
        request: &OpenRequest,
        source: Option<&RegionStore>,
    ) -> Result<(), KeyValueError> {
        let Some(range) = &request.range else {
            let created = request.created_at_ms.map(|at| self.ranges.append_creation(at));
            return created.unwrap_or(Ok(())).map_err(storage_error);
        };
        if request.loss_accepted {
            self.clear_outdated(request.epoch, range)?;
        }
        if let (Some(part), Some(source)) = (&request.take_over, source)
            && !self.content().has_taken(part)
        {
            self.copy_part(request, part, source)?;
        }
        self.set_range(range);
        self.ranges.append(request.epoch, range).map_err(storage_error)?;
        // metasrv fences a region before it lists the recorded ranges. Either that list has this record, or
        // this check fails.
        self.check_not_fenced(request.epoch)
    }

    fn copy_part(
        &self,
        request: &OpenRequest,
        part: &RegionPart,
        source: &RegionStore,
    ) -> Result<(), KeyValueError> {
        let epoch = request.epoch;
        let records = self.ranges.read().map_err(storage_error)?;
        if records.iter().any(|(at, had)| *at >= part.epoch && contains(had, &part.range)) {
            // The take-over had completed, but its header was lost with the region's files. The source's
            // values are outdated.
            return if request.loss_accepted { self.replace(epoch, part, Vec::new()) } else { Ok(()) };
        }
        let fenced = RegionPart { epoch: request.source_epoch().unwrap_or(part.epoch), ..part.clone() };
        let pairs = match source.fence_and_read_part(&fenced, request.source_served) {
            Err(KeyValueError::Missing { .. }) if request.loss_accepted => {
                source.read_surviving_part(&fenced, request.is_merge)?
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

    /// Performs a take-over without recording a range. Fences the source under the part's epoch.
    #[cfg(test)]
    pub fn take_over(
        &self,
        epoch: Epoch,
        from: &RegionStore,
        part: &RegionPart,
    ) -> Result<(), KeyValueError> {
        if self.content().has_taken(part) {
            Ok(())
        } else {
            self.replace(epoch, part, from.fence_and_read_part(part, None)?)
        }
    }

    /// Replaces the pairs in the part's range, and marks the take-over as done.
    fn replace(&self, epoch: Epoch, part: &RegionPart, pairs: Pairs) -> Result<(), KeyValueError> {
        if !pairs.is_empty() {
            // A copy that fills the disk would stop the puts of all other regions.
            let bytes = pairs.iter().map(|(key, value)| frame_bytes(key, value)).sum();
            self.require_space(part.from, bytes, COPY_RESERVE)?;
        }
        let RegionPart { range, .. } = part;
        let taking =
            Some(TakeOverHeader { from: part.from, pairs: pairs.len() as u64, hashed: range.hashed });
        let mut all = vec![PendingFrame { key: range.start.clone(), value: Some(range.end.clone()), taking }];
        all.extend(pairs.into_iter().map(|(key, value)| PendingFrame {
            key,
            value: Some(value),
            taking: None,
        }));
        let mut log = self.log();
        self.admit(&mut log, epoch)?;
        // An earlier attempt may have finished while this one waited for the log's lock.
        if self.content().has_taken(part) {
            return Ok(());
        }
        let puts = self.write(&mut log, all)?;
        self.confirm(&mut log, epoch)?;
        self.apply(puts);
        Ok(())
    }

    /// Fences this region's writers below the part's epoch, and returns its pairs in the part's range.
    fn fence_and_read_part(
        &self,
        part: &RegionPart,
        served: Option<DurableState>,
    ) -> Result<Pairs, KeyValueError> {
        if self.newest_epoch()? == Epoch(0) {
            self.check_served(served, DurableState::default())?;
            return Err(self.missing_error("the storage has no files of the region"));
        }
        match self.open_as_writer(part.epoch, served) {
            Ok(()) => {}
            // Another process has claimed this epoch or a higher one, so older writers are fenced already.
            Err(KeyValueError::Fenced { .. }) if self.refresh()?.1 => {
                let log = self.log();
                self.check_served(served, state_of(&log.read, log.position))?;
            }
            // The newer claim has no seal, and its claimant may be dead. The sealed segments have every
            // acknowledged put. They may also end with puts of unknown outcome that the claimant will not
            // count, so read into a copy that clients cannot see.
            Err(KeyValueError::Fenced { .. }) if Rule::TakerFencesEndedRegion.is_enabled() => {
                let (copy, mut log) = (self.detached(), LogState::default());
                let batch = copy.read_to_end(&log, Epoch(u64::MAX))?;
                self.check_served(served, state_of(&batch.read, batch.position))?;
                copy.apply_batch(&mut log, batch);
                return Ok(copy.content().part(&part.range));
            }
            Err(KeyValueError::Fenced { .. }) => return Err(KeyValueError::BetweenLeaders),
            Err(error) => return Err(error),
        }
        Ok(self.content().part(&part.range))
    }

    /// Like [`RegionStore::fence_and_read_part`], for a source with missing files. A source that remains in
    /// use is only claimed, because a seal would accept the loss of its other keys too.
    fn read_surviving_part(&self, part: &RegionPart, has_ended: bool) -> Result<Pairs, KeyValueError> {
        let fenced = if has_ended {
            self.open_accepting_loss(part.epoch)
        } else if self.newest_epoch()? < part.epoch {
            self.claim(part.epoch)
        } else {
            Ok(())
        };
        fenced.or_else(
            |error| if matches!(error, KeyValueError::Fenced { .. }) { Ok(()) } else { Err(error) },
        )?;
        let copy = self.detached();
        copy.apply_batch(&mut LogState::default(), copy.read_surviving(Epoch(u64::MAX))?);
        Ok(copy.content().part(&part.range))
    }

    /// Prepares an open with an accepted loss, for a take-over by an older version that recorded no ranges.
    /// If the region has had a writer since and its files are damaged, the take-over had probably completed,
    /// so this records it as complete. Call this before the store becomes the writer.
    ///
    /// # Errors
    /// [`KeyValueError::Storage`] if the marker or a range log cannot be accessed.
    pub fn record_older_take_over(
        &self,
        request: &OpenRequest,
        source: &RegionStore,
    ) -> Result<(), KeyValueError> {
        let (Some(range), Some(part)) = (&request.range, &request.take_over) else { return Ok(()) };
        let led = self.marker.newest().map_err(storage_error)?;
        let Some(led) = led.filter(|led| (part.epoch..=request.epoch).contains(led)) else { return Ok(()) };
        let records = source.ranges.read().map_err(storage_error)?;
        let is_recorded = records.iter().any(|(at, had)| *at < part.epoch && contains(had, &part.range));
        if !is_recorded && matches!(self.detached().follow(), Err(KeyValueError::Missing { .. })) {
            self.ranges.append(led, range).map_err(storage_error)?;
        }
        Ok(())
    }

    /// Clears keys that were split off and merged back after the region's last surviving segment. Once the
    /// newer segments are lost, only the stale values from before the split remain for those keys.
    fn clear_outdated(&self, epoch: Epoch, range: &KeyRange) -> Result<(), KeyValueError> {
        let records = self.ranges.read().map_err(storage_error)?;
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
        match (self.free_space)(&self.shared).map_err(storage_error)? {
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

/// Returns the bytes that are free on the file system of `path`, or `None` if the file system reports no
/// size.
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
