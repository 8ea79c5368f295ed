//! Loads a region from its segments, and detects missing or damaged segments.

use std::io::{Error, ErrorKind};
use std::sync::atomic::Ordering;

use datanode::Epoch;

use super::super::content::RegionContent;
use super::super::error::{KeyValueError, is_data_loss, storage_error};
use super::super::record::Put;
use super::super::segment::SegmentPart;
use super::{LogState, RegionStore};

/// Data that was read from the segments, but is not visible to readers yet.
#[derive(Debug)]
pub(super) struct LoadedBatch {
    /// Replacement for the whole content. Puts are applied while reading, so that overwritten values are
    /// never all in memory.
    whole: Option<RegionContent>,
    /// Puts to apply to the existing content, if `whole` is `None`.
    puts: Vec<Put<'static>>,
    /// Epoch and end offset of each segment that was read, oldest first.
    pub read: Vec<(Epoch, u64)>,
    /// Position of the last put that was read.
    pub position: u64,
    /// Whether an unfinished take-over follows the last put that was read.
    pub has_torn_copy: bool,
}

impl RegionStore {
    /// Fails if the region's marker names a segment that is missing or not sealed.
    pub(super) fn check_present(&self) -> Result<(), KeyValueError> {
        let found = match self.marker.newest().map_err(storage_error)? {
            None => return Ok(()),
            Some(Epoch(0)) => self.segments.parts(Epoch(u64::MAX)).map(|parts| !parts.is_empty()),
            Some(epoch) => self.segments.read_head(epoch).map(|beginning| beginning.seal.is_some()),
        };
        match found {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.missing_error("the segment of the region's last writer is missing")),
            Err(error) => Err(self.read_error(&error)),
        }
    }

    pub(super) fn missing_error(&self, why: &str) -> KeyValueError {
        let folder = self.segments.folder().display().to_string();
        KeyValueError::Missing { region: self.region, folder, why: why.to_owned() }
    }

    /// Converts a read error, and reports lost or damaged files as [`KeyValueError::Missing`].
    pub(super) fn read_error(&self, error: &Error) -> KeyValueError {
        if is_data_loss(error) { self.missing_error(&error.to_string()) } else { storage_error(error) }
    }

    /// Reads the new puts in the segments below the epoch `below`. Reloads everything if the data read so far
    /// is not a prefix of their chain.
    pub(super) fn read_to_end(&self, log: &LogState, below: Epoch) -> Result<LoadedBatch, KeyValueError> {
        let read = self.segments.parts(below).and_then(|parts| self.read_batch(log, &parts));
        read.map_err(|error| self.read_error(&error))
    }

    /// Like [`RegionStore::read_to_end`], but falls back to the newest intact chain of segments, or to an
    /// empty region. Reads from the beginning, because data in memory may come from files that are damaged now.
    pub(super) fn read_surviving(&self, below: Epoch) -> Result<LoadedBatch, KeyValueError> {
        let log = &LogState::default();
        for newest in
            self.segments.epochs().map_err(storage_error)?.into_iter().filter(|epoch| *epoch < below)
        {
            let read = match self.segments.chain(newest) {
                Ok(None) => continue,
                Ok(Some(parts)) => self.read_batch(log, &parts),
                Err(error) => Err(error),
            };
            match read {
                Err(error) if is_data_loss(&error) => {
                    tracing::warn!(
                        region = %self.region,
                        epoch = %newest,
                        %error,
                        "part of a region's data is lost"
                    );
                }
                read => return read.map_err(storage_error),
            }
        }
        self.read_batch(log, &[]).map_err(storage_error)
    }

    /// Reads the new puts of all segments while another node owns the region. Applies them only if no newer
    /// epoch has been claimed, because that claimant may not count them. Returns whether they were applied.
    pub(super) fn read_confirmed(&self, log: &mut LogState) -> Result<bool, KeyValueError> {
        let mut read = || {
            let parts = self.segments.parts(Epoch(u64::MAX))?;
            let found = self.read_batch(log, &parts)?;
            let is_confirmed =
                self.segments.newest_epoch()? == parts.last().map_or(Epoch(0), |part| part.epoch);
            if is_confirmed {
                self.apply_batch(log, found);
            }
            Ok(is_confirmed)
        };
        read().map_err(|error| self.read_error(&error))
    }

    /// Reads the new puts of the segment of `epoch` without walking the chain of seals. Returns `None` unless
    /// that segment is the last one that the log has read.
    pub(super) fn read_tail(&self, log: &LogState, epoch: Epoch) -> std::io::Result<Option<LoadedBatch>> {
        let Some((&(_, begin), earlier)) = log.read.split_last().filter(|(last, _)| last.0 == epoch) else {
            return Ok(None);
        };
        let (part, mut puts) = (SegmentPart { epoch, begin, end: None, position: log.position }, Vec::new());
        let found = self.segments.read_puts(&part, begin, log.position, |put| puts.push(put.into_owned()))?;
        Ok(Some(LoadedBatch {
            whole: None,
            puts,
            read: [earlier, &[(epoch, found.end)]].concat(),
            position: log.position + found.count,
            has_torn_copy: found.has_torn_copy,
        }))
    }

    /// Reads the puts in `parts` that the log has not read yet.
    fn read_batch(&self, log: &LogState, parts: &[SegmentPart]) -> std::io::Result<LoadedBatch> {
        // A failed put can clear `log.read`. Reload then too, because the content may come from files that
        // are gone.
        let is_reload = log.read.is_empty() || !is_prefix(&log.read, parts);
        let (mut read, mut position) = match is_reload {
            true => (Vec::new(), 0),
            false => (log.read.clone(), log.position),
        };
        if is_reload && !parts.is_empty() {
            self.loads.fetch_add(1, Ordering::Relaxed);
        }
        let done = read.len().saturating_sub(1);
        let (mut whole, mut added) = (is_reload.then(|| self.content().emptied()), Vec::new());
        let mut has_torn_copy = false;
        for (index, part) in parts.iter().enumerate().skip(done) {
            let from = read.get(index).map_or(part.begin, |(_, end)| *end);
            if index >= read.len() && part.position != position {
                let why = format!(
                    "the segment of epoch {} starts after put {}, but should start after put {position}",
                    part.epoch, part.position
                );
                return Err(Error::new(ErrorKind::InvalidData, why));
            }
            let puts = self.segments.read_puts(part, from, position, |put| match &mut whole {
                Some(content) => content.apply(put),
                None => added.push(put.into_owned()),
            })?;
            position += puts.count;
            has_torn_copy = puts.has_torn_copy;
            read.truncate(index);
            read.push((part.epoch, puts.end));
        }
        Ok(LoadedBatch { whole, puts: added, read, position, has_torn_copy })
    }

    /// Makes a batch visible. The log must not have changed since the batch was read.
    pub(super) fn apply_batch(&self, log: &mut LogState, batch: LoadedBatch) {
        let LoadedBatch { mut whole, puts, read, position, .. } = batch;
        if whole.is_some() || !puts.is_empty() {
            self.update_content(|content| {
                // The swap lets the old content be freed after the lock is released.
                whole.iter_mut().for_each(|whole| std::mem::swap(content, whole));
                puts.into_iter().for_each(|put| content.apply(put));
            });
        }
        (log.read, log.position) = (read, position);
    }
}

/// Returns whether the segment ranges in `read` are a prefix of `parts`.
fn is_prefix(read: &[(Epoch, u64)], parts: &[SegmentPart]) -> bool {
    read.len() <= parts.len()
        && read.iter().zip(parts).enumerate().all(|(index, ((epoch, end), part))| {
            let is_last = index + 1 == read.len();
            let fits = match part.end {
                Some(counted) if is_last => *end <= counted,
                Some(counted) => *end == counted,
                None => is_last,
            };
            part.epoch == *epoch && fits
        })
}
