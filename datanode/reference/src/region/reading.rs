//! Loads a region from its segments, and detects missing or damaged segments.

use std::io::{Error, ErrorKind};

use datanode::Epoch;

use super::super::content::RegionContent;
use super::super::error::{KeyValueError, is_data_loss, storage_error};
use super::super::record::Put;
use super::super::segment::SegmentPart;
use super::{LogState, RegionStore};

/// Data that was read from the segments, but is not visible to readers yet.
struct LoadedBatch {
    /// Replacement for the whole content. Puts are applied while reading, so that overwritten values are
    /// never all in memory.
    whole: Option<RegionContent>,
    /// Puts to apply to the existing content, if `whole` is `None`.
    puts: Vec<Put<'static>>,
    /// Epoch and end offset of each segment that was read, oldest first.
    read: Vec<(Epoch, u64)>,
    position: u64,
    has_torn_copy: bool,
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
            Ok(false) => Err(self.missing_error("there is nothing of what it had when it was led last")),
            Err(error) => Err(self.read_error(&error)),
        }
    }

    pub(super) fn missing_error(&self, why: &str) -> KeyValueError {
        let folder = self.segments.folder().display().to_string();
        KeyValueError::Missing { region: self.region, folder, why: why.to_owned() }
    }

    /// Converts a read error, and reports lost or damaged files as [`KeyValueError::Missing`].
    fn read_error(&self, error: &Error) -> KeyValueError {
        if is_data_loss(error) { self.missing_error(&error.to_string()) } else { storage_error(error) }
    }

    /// Reads the new puts in the segments below the epoch `below`. Reloads everything if the data read so far
    /// is not a prefix of their chain.
    pub(super) fn read_to_end(&self, log: &mut LogState, below: Epoch) -> Result<(), KeyValueError> {
        let read = self.segments.parts(below).and_then(|parts| self.read(log, &parts));
        read.map_err(|error| self.read_error(&error))
    }

    /// Like [`RegionStore::read_to_end`], but falls back to the newest intact chain of segments, or to an
    /// empty region.
    pub(super) fn read_surviving(&self, log: &mut LogState, below: Epoch) -> Result<(), KeyValueError> {
        for newest in
            self.segments.epochs().map_err(storage_error)?.into_iter().filter(|epoch| *epoch < below)
        {
            let read = match self.segments.chain(newest) {
                Ok(None) => continue,
                Ok(Some(parts)) => self.read(log, &parts),
                Err(error) => Err(error),
            };
            match read {
                Err(error) if is_data_loss(&error) => {
                    tracing::warn!(region = %self.region, epoch = %newest, %error, "a part of the region is lost");
                }
                read => return read.map_err(storage_error),
            }
        }
        self.read(log, &[]).map_err(storage_error)
    }

    /// Reads the new puts of all segments while another node leads the region. Applies them only if no newer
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

    fn read(&self, log: &mut LogState, parts: &[SegmentPart]) -> std::io::Result<()> {
        let found = self.read_batch(log, parts)?;
        self.apply_batch(log, found);
        Ok(())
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
        let done = read.len().saturating_sub(1);
        let (mut whole, mut added) = (is_reload.then(RegionContent::default), Vec::new());
        let mut has_torn_copy = false;
        for (index, part) in parts.iter().enumerate().skip(done) {
            let from = read.get(index).map_or(part.begin, |(_, end)| *end);
            if index >= read.len() && part.position != position {
                let why = format!("epoch {} begins after put {}, not {position}", part.epoch, part.position);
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

    fn apply_batch(
        &self,
        log: &mut LogState,
        LoadedBatch { whole, puts, read, position, has_torn_copy }: LoadedBatch,
    ) {
        self.update_content(|content| {
            if let Some(whole) = whole {
                *content = whole;
            }
            puts.into_iter().for_each(|put| content.apply(put));
        });
        (log.read, log.position, log.has_torn_copy) = (read, position, has_torn_copy);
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
