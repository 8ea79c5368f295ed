//! Keeps a read-only copy of a region current, by tailing the segment of the region's writer.
//!
//! A follower reads first, and checks the newest epoch afterwards. If no newer epoch is claimed by then, every
//! later claimant reads at least the same bytes, so its seal counts each put that the follower shows.
//!
//! A call holds the log's lock from the read until the puts are visible. A call that outlives its caller
//! therefore runs wholly before a promotion, or wholly after it, and then finds another epoch.

use datanode::{Epoch, FollowOutcome, KeyRange};

use super::RegionStore;
use crate::error::KeyValueError;

impl RegionStore {
    /// Stops a writer of `epoch` or a lower one, and reads the region without claiming an epoch. Data that is
    /// in memory already is kept.
    ///
    /// # Errors
    /// The segments are missing or cannot be read.
    pub fn open_read_only(&self, epoch: Epoch) -> Result<(), KeyValueError> {
        // A writer of a higher epoch was promoted while this call waited for a thread.
        self.log().writer.take_if(|writer| writer.epoch <= epoch);
        self.follow().map(drop)
    }

    /// Reads the new puts, and makes them visible if `epoch` is still the newest epoch afterwards.
    ///
    /// While the epoch stays the same, a call reads the new bytes of one segment, the marker and one directory.
    ///
    /// # Errors
    /// The segments are missing or cannot be read. Nothing has changed then.
    pub fn tail(&self, epoch: Epoch, range: Option<&KeyRange>) -> Result<FollowOutcome, KeyValueError> {
        self.tail_with(epoch, range, || ())
    }

    /// Like [`RegionStore::tail`], and calls `after_read` before the epoch is checked. Tests interleave there.
    fn tail_with(
        &self,
        epoch: Epoch,
        range: Option<&KeyRange>,
        after_read: impl FnOnce(),
    ) -> Result<FollowOutcome, KeyValueError> {
        let mut log = self.log();
        let batch = match self.read_tail(&log, epoch).map_err(|error| self.read_error(&error))? {
            Some(batch) => batch,
            None => {
                // This check only avoids a load whose result would be discarded.
                let newest = self.newest_epoch()?;
                if newest != epoch {
                    return Ok(FollowOutcome::OtherEpoch(newest));
                }
                self.check_present()?;
                self.read_to_end(&log, epoch.next())?
            }
        };
        after_read();
        let newest = self.newest_epoch()?;
        if newest != epoch {
            return Ok(FollowOutcome::OtherEpoch(newest));
        }
        if batch.read.last().is_none_or(|(last, _)| *last != epoch) {
            return Ok(FollowOutcome::Unavailable(format!("the segment of epoch {epoch} is not sealed yet")));
        }
        // A take-over on this datanode leaves a writer behind when it fences its source.
        log.writer.take_if(|writer| writer.epoch < epoch);
        self.apply_batch(&mut log, batch);
        // With the range set now, a promotion need not pass over the pairs.
        range.into_iter().for_each(|range| self.set_range(range));
        Ok(FollowOutcome::Current)
    }
}

#[cfg(test)]
mod tests;
