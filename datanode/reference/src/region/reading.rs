//! Reading a region from its segments, and noticing that some of them are missing.

use std::io::{Error, ErrorKind};

use datanode::Epoch;

use super::super::content::Content;
use super::super::error::{KeyValueError, is_lost, storage};
use super::super::record::Put;
use super::super::segment::Part;
use super::{Log, RegionStore};

/// What was read, and not shown yet.
struct Found {
    /// What takes the place of all that was there. It is built while reading, so that overwritten values are never all in memory.
    whole: Option<Content>,
    /// Otherwise, what is added.
    puts: Vec<Put<'static>>,
    /// See [`Log`].
    read: Vec<(Epoch, u64)>,
    position: u64,
    has_torn_copy: bool,
}

impl RegionStore {
    /// What was led before has its newest segment.
    pub(super) fn is_there(&self) -> Result<(), KeyValueError> {
        let found = match self.marker.newest().map_err(storage)? {
            None => return Ok(()),
            Some(Epoch(0)) => self.segments.parts(Epoch(u64::MAX)).map(|parts| !parts.is_empty()),
            Some(epoch) => self.segments.beginning(epoch).map(|beginning| beginning.seal.is_some()),
        };
        match found {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.missing("there is nothing of what it had when it was led last")),
            Err(error) => Err(self.unread(&error)),
        }
    }

    pub(super) fn missing(&self, why: &str) -> KeyValueError {
        let folder = self.segments.folder().display().to_string();
        KeyValueError::Missing { region: self.region, folder, why: why.to_owned() }
    }

    /// Reading has failed.
    fn unread(&self, error: &Error) -> KeyValueError {
        if is_lost(error) { self.missing(&error.to_string()) } else { storage(error) }
    }

    /// Reads what is new in the segments below this epoch; everything, where what was read is not a part of them.
    pub(super) fn read_to_end(&self, log: &mut Log, below: Epoch) -> Result<(), KeyValueError> {
        let read = self.segments.parts(below).and_then(|parts| self.read(log, &parts));
        read.map_err(|error| self.unread(&error))
    }

    /// The same, as it was at the latest moment that is whole.
    pub(super) fn read_what_is_left(&self, log: &mut Log, below: Epoch) -> Result<(), KeyValueError> {
        for newest in self.segments.epochs().map_err(storage)?.into_iter().filter(|epoch| *epoch < below) {
            let read = match self.segments.chain(newest) {
                Ok(None) => continue,
                Ok(Some(parts)) => self.read(log, &parts),
                Err(error) => Err(error),
            };
            match read {
                Err(error) if is_lost(&error) => {
                    tracing::warn!(region = %self.region, epoch = %newest, %error, "a part of the region is lost");
                }
                read => return read.map_err(storage),
            }
        }
        self.read(log, &[]).map_err(storage)
    }

    /// The same in all segments, beside the region's leader. What was written under the last epoch is shown only if no newer one was claimed by
    /// then: else it may have been refused. Says whether it is shown.
    pub(super) fn read_beside(&self, log: &mut Log) -> Result<bool, KeyValueError> {
        let mut read = || {
            let parts = self.segments.parts(Epoch(u64::MAX))?;
            let found = self.find(log, &parts)?;
            let is_confirmed = self.segments.newest()? == parts.last().map_or(Epoch(0), |part| part.epoch);
            if is_confirmed {
                self.show(log, found);
            }
            Ok(is_confirmed)
        };
        read().map_err(|error| self.unread(&error))
    }

    fn read(&self, log: &mut Log, parts: &[Part]) -> std::io::Result<()> {
        let found = self.find(log, parts)?;
        self.show(log, found);
        Ok(())
    }

    /// What these parts have that was not read yet.
    fn find(&self, log: &Log, parts: &[Part]) -> std::io::Result<Found> {
        // Also after a failed write: what is in memory may be of files that are gone.
        let anew = log.read.is_empty() || !is_beginning(&log.read, parts);
        let (mut read, mut position) = match anew {
            true => (Vec::new(), 0),
            false => (log.read.clone(), log.position),
        };
        let done = read.len().saturating_sub(1);
        let (mut whole, mut added) = (anew.then(Content::default), Vec::new());
        let mut has_torn_copy = false;
        for (index, part) in parts.iter().enumerate().skip(done) {
            let from = read.get(index).map_or(part.begin, |(_, end)| *end);
            if index >= read.len() && part.position != position {
                let why = format!("epoch {} begins after put {}, not {position}", part.epoch, part.position);
                return Err(Error::new(ErrorKind::InvalidData, why));
            }
            let puts = self.segments.puts(part, from, position, |put| match &mut whole {
                Some(content) => content.apply(put),
                None => added.push(put.into_owned()),
            })?;
            position += puts.count;
            has_torn_copy = puts.has_torn_copy;
            read.truncate(index);
            read.push((part.epoch, puts.end));
        }
        Ok(Found { whole, puts: added, read, position, has_torn_copy })
    }

    fn show(&self, log: &mut Log, Found { whole, puts, read, position, has_torn_copy }: Found) {
        self.change(|content| {
            if let Some(whole) = whole {
                *content = whole;
            }
            puts.into_iter().for_each(|put| content.apply(put));
        });
        (log.read, log.position, log.has_torn_copy) = (read, position, has_torn_copy);
    }
}

/// Whether what was read is a beginning of these parts.
fn is_beginning(read: &[(Epoch, u64)], parts: &[Part]) -> bool {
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
