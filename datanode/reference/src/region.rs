//! One region: an ordered key-value store in memory, rebuilt from the append-only segments on the shared directory.
//!
//! # Why a put that was acknowledged is found after a failover
//!
//! A put under epoch e is acknowledged after, in this order: **(1)** no newer epoch than e is claimed; **(2)** the put is
//! written to segment e, durably; **(3)** once more no newer epoch is claimed. Whoever takes the region over under epoch
//! f > e does, in this order: **(a)** claims f, so that everybody sees it; **(b)** reads segment e to its end; **(c)** seals
//! f with the number of bytes that it found; then it writes.
//!
//! If (3) saw no claim, then it came before (a), so (2) came before (b): the put was whole when segment e was read, and
//! it is counted. It does not matter where either process was paused, or killed, or for how long: an old writer that was
//! stopped between (1) and (2) wakes up, appends behind the counted bytes, and is told so by (3). It acknowledges
//! nothing, and nobody reads what it appended. A put that fails at (3) may have been counted: its outcome is unknown.
//!
//! A claimant that is paused between (a) and (c) while a newer one does all of it is no danger either: it is not in the
//! newer one's chain unless its seal was there at the newer one's (b), and everything that it would acknowledge has to
//! pass (3), which sees the newer claim. So nothing rests on (1): it lets most puts that come too late be refused, with a known outcome.
//!
//! The lease is what makes this rare; the segments are what makes it safe. Of the file system it needs what one machine
//! gives: a link that appears at once for all processes, and reads that see completed writes.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use datanode::fencing::{Pauses, Point};
use datanode::{BootTime, Clock as _, Epoch, KeyRange, NotWritable, RegionId, SystemClock, WriteGuard};
use metasrv_core::guard::{self, Rule};

use super::content::{Content, Scanned};
use super::error::{KeyValueError, is_full, storage};
use super::interception::before;
use super::marker::Marker;
use super::range_log::RangeLog;
use super::record::{Header, Owner, Put, Record, Seal, Taking};
use super::segment::Segments;

mod last_listing;
mod reading;
mod take_over;

use last_listing::LastListing;

/// A region on a full disk is given up when it took no put for so long. Until then there may be room again, and a region that stays is
/// writable at once: another node has the same disk, most often.
const FULL: Duration = Duration::from_secs(300);

/// An open region. Its calls block: they belong on a thread of their own.
#[derive(Debug)]
pub struct RegionStore {
    shared: PathBuf,
    segments: Segments,
    marker: Marker,
    ranges: RangeLog,
    region: RegionId,
    owner: Owner,
    log: Mutex<Log>,
    content: RwLock<Content>,
    /// Those of the content, for heartbeats: they must not wait for its lock.
    bytes: AtomicU64,
    /// Where the contract test of storages that fence holds its requests.
    pauses: Pauses,
    /// Returns the free bytes of a file system. Tests replace it.
    free_space: fn(&Path) -> std::io::Result<Option<u64>>,
}

/// What is to be written.
struct Pair {
    key: Vec<u8>,
    /// `None` deletes the key.
    value: Option<Vec<u8>>,
    taking: Option<Taking>,
}

impl Pair {
    fn new(key: &[u8], value: Option<&[u8]>) -> Pair {
        Pair { key: key.to_vec(), value: value.map(<[u8]>::to_vec), taking: None }
    }
}

/// How far the segments were read, and the one that is written.
#[derive(Default, Debug)]
struct Log {
    /// The parts that were read, and up to where, the oldest first. While it leads, the last one is its own.
    read: Vec<(Epoch, u64)>,
    /// The last position that was read or written.
    position: u64,
    /// An unfinished take-over follows the last part that was read.
    has_torn_copy: bool,
    writer: Option<Writer>,
    /// A write under this epoch failed so that nobody knows what is on the disk: nothing is appended to its segment. And why.
    failed: Option<(Epoch, String)>,
    /// Since when the disk is full.
    full_since: Option<BootTime>,
    listing: LastListing,
}

#[derive(Debug)]
struct Writer {
    epoch: Epoch,
    segment: File,
    /// Where the next put goes.
    end: u64,
}

impl RegionStore {
    /// A region below the shared directory; nothing is read yet.
    pub fn new(shared: &Path, region: RegionId, owner: Owner) -> RegionStore {
        let (segments, marker) = (Segments::of(shared, region), Marker::of(shared, region));
        RegionStore {
            shared: shared.to_owned(),
            segments,
            marker,
            ranges: RangeLog::new(shared, region),
            region,
            owner,
            log: Mutex::default(),
            content: RwLock::default(),
            bytes: AtomicU64::new(0),
            pauses: Pauses::default(),
            free_space: take_over::free_space,
        }
    }

    /// Claims this epoch, reads what was written under lower ones, and may write from now on; writers of lower epochs
    /// are acknowledged nothing any more.
    ///
    /// # Errors
    /// [`KeyValueError::Fenced`] where a higher one is claimed, or this one by another node; [`KeyValueError::Missing`].
    pub fn lead(&self, epoch: Epoch) -> Result<(), KeyValueError> {
        self.lead_by(epoch, |log| {
            self.is_there()?;
            self.claim(epoch)?;
            self.read_before(log, epoch)
        })
    }

    /// The same, also where files are missing: the region goes on with what is left. Where nothing is missing, it is all there.
    ///
    /// # Errors
    /// As of [`RegionStore::lead`].
    pub fn lead_what_is_left(&self, epoch: Epoch) -> Result<(), KeyValueError> {
        self.lead_by(epoch, |log| {
            self.claim(epoch)?;
            self.read_what_is_left(log, self.below(epoch)?)
        })
    }

    fn lead_by(
        &self,
        epoch: Epoch,
        read: impl FnOnce(&mut Log) -> Result<(), KeyValueError>,
    ) -> Result<(), KeyValueError> {
        let mut log = self.log();
        // Orders are repeated. A writer that was overtaken does not lead.
        if log.writer.as_ref().is_some_and(|writer| writer.epoch == epoch) {
            return self.not_newer(epoch);
        }
        // Before anything else: an order that comes late ends no writer. Also where the segment of the newest epoch is missing.
        not_overtaken(epoch, self.newest()?)?;
        (log.writer, log.full_since) = (None, None);
        not_failed(&log, epoch)?;
        read(&mut log)?;
        self.begin(&mut log, epoch)
    }

    /// The newest epoch under which any node has claimed the region; 0: none.
    ///
    /// # Errors
    /// [`KeyValueError::Storage`].
    pub fn newest(&self) -> Result<Epoch, KeyValueError> {
        let marked = self.marker.newest().map_err(storage)?;
        Ok(self.segments.newest().map_err(storage)?.max(marked.unwrap_or_default()))
    }

    /// (a) of the module's argument.
    fn claim(&self, epoch: Epoch) -> Result<(), KeyValueError> {
        self.pauses.reach_blocking(Point::BeforeRaise);
        self.not_newer(epoch)?;
        let header = Header { region: self.region, epoch, owner: self.owner };
        let claimed = self.segments.claim(header).map_err(storage)?;
        if claimed.owner != self.owner {
            return Err(KeyValueError::Fenced { stored: epoch, offered: epoch });
        }
        self.pauses.reach_blocking(Point::AfterRaise);
        Ok(())
    }

    /// (b). Where a former process of this node got as far as sealing its segment, that one is read as well.
    fn read_before(&self, log: &mut Log, epoch: Epoch) -> Result<(), KeyValueError> {
        self.read_to_end(log, self.below(epoch)?)
    }

    fn below(&self, epoch: Epoch) -> Result<Epoch, KeyValueError> {
        let is_sealed = self.segments.beginning(epoch).map_err(storage)?.seal.is_some();
        Ok(if is_sealed { epoch.next() } else { epoch })
    }

    /// (c).
    fn begin(&self, log: &mut Log, epoch: Epoch) -> Result<(), KeyValueError> {
        let (previous, counted) = log.read.last().copied().unwrap_or_default();
        let (segment, end) = if previous == epoch {
            // The former process has ended: this one holds the lock on its directory.
            (self.segments.writable(epoch, counted).map_err(storage)?, counted)
        } else {
            // What is counted has to be on the disk: its writer may have ended before it was.
            self.segments.sync(previous).map_err(storage)?;
            let seal = Seal { previous, counted, position: log.position };
            let (segment, end) = self.segments.seal(epoch, seal).map_err(storage)?;
            log.read.push((epoch, end));
            (segment, end)
        };
        self.not_newer(epoch)?;
        // Only now is the cut safe: every later claimant finds this seal, and counts the same bytes.
        if std::mem::take(&mut log.has_torn_copy)
            && previous != epoch
            && let Err(error) = self.segments.writable(previous, counted)
        {
            tracing::warn!(region = %self.region, epoch = %previous, %error, "an unfinished copy stays on the disk");
        }
        self.marker.note(epoch).map_err(storage)?;
        log.writer = Some(Writer { epoch, segment, end });
        Ok(())
    }

    /// Reads what was written since the last time, without claiming anything. Returns the position it reached.
    ///
    /// # Errors
    /// [`KeyValueError::Storage`].
    pub fn follow(&self) -> Result<u64, KeyValueError> {
        self.refresh().map(|(position, _)| position)
    }

    /// The same, and whether that is all that was written before: it is not while another node is about to lead the region.
    ///
    /// # Errors
    /// As of [`RegionStore::follow`].
    pub fn refresh(&self) -> Result<(u64, bool), KeyValueError> {
        let mut log = self.log();
        // A writer's memory is up to date only until another process claims a higher epoch.
        if let Some(epoch) = log.writer.as_ref().map(|writer| writer.epoch)
            && guard::enabled(Rule::WriterChecksEpoch)
            && self.newest()? != epoch
        {
            log.writer = None;
        }
        let is_whole = log.writer.is_some() || {
            self.is_there()?;
            self.read_beside(&mut log)?
        };
        Ok((log.position, is_whole))
    }

    /// Writes nothing any more before it is told to lead again. Returns the last position.
    pub fn rest(&self) -> u64 {
        let mut log = self.log();
        log.writer = None;
        log.position
    }

    /// Writes one pair, durably, if the guard and the region's epoch allow it. Returns an instant at which the storage had no newer epoch.
    ///
    /// # Errors
    /// [`KeyValueError`]; only [`KeyValueError::Unknown`] and [`KeyValueError::Storage`] leave open whether it was written.
    pub fn put(&self, guard: &WriteGuard, key: &[u8], value: &[u8]) -> Result<BootTime, KeyValueError> {
        self.append(guard.epoch(), key, value, || guard.check())
    }

    /// Removes a key, as [`RegionStore::put`] writes one.
    ///
    /// # Errors
    /// As for a put.
    pub fn delete(&self, guard: &WriteGuard, key: &[u8]) -> Result<BootTime, KeyValueError> {
        self.append_pair(guard.epoch(), Pair::new(key, None), || guard.check())
    }

    /// What no node may do: writes whoever leads and whatever the clock says. See `kept_rights.rs`.
    ///
    /// # Errors
    /// [`KeyValueError`].
    pub fn put_without_right(&self, key: &[u8], value: &[u8]) -> Result<BootTime, KeyValueError> {
        self.write(&mut self.log(), vec![Pair::new(key, Some(value))]).map(|_| SystemClock.now())
    }

    /// What a put does, whoever has the right.
    #[cfg(test)]
    pub fn put_without_lease(&self, epoch: Epoch, key: &[u8], value: &[u8]) -> Result<(), KeyValueError> {
        self.append(epoch, key, value, || Ok(())).map(drop)
    }

    fn append(
        &self,
        epoch: Epoch,
        key: &[u8],
        value: &[u8],
        right: impl Fn() -> Result<(), NotWritable>,
    ) -> Result<BootTime, KeyValueError> {
        self.append_pair(epoch, Pair::new(key, Some(value)), right)
    }

    fn append_pair(
        &self,
        epoch: Epoch,
        pair: Pair,
        right: impl Fn() -> Result<(), NotWritable>,
    ) -> Result<BootTime, KeyValueError> {
        self.pauses.reach_blocking(Point::BeforeSend);
        let mut log = self.log();
        self.admit(&mut log, epoch)?;
        // It waited for the writer before it: the right is compared with the clock at the last moment.
        right()?;
        #[cfg(feature = "failpoints")]
        fail::fail_point!("put");
        self.pauses.reach_blocking(Point::BeforeLand);
        let puts = self.write(&mut log, vec![pair])?;
        self.pauses.reach_blocking(Point::BeforeConfirm);
        let confirmed = SystemClock.now();
        self.confirm(&mut log, epoch)?;
        self.apply(puts);
        right().map_err(|_| KeyValueError::Unknown)?;
        Ok(confirmed)
    }

    /// (1) of the module's argument.
    fn admit(&self, log: &mut Log, epoch: Epoch) -> Result<(), KeyValueError> {
        not_overtaken(epoch, log.listing.newest(&self.segments, SystemClock.now()).map_err(storage)?)?;
        not_failed(log, epoch)?;
        match &log.writer {
            Some(writer) if writer.epoch == epoch => Ok(()),
            Some(writer) => Err(KeyValueError::Fenced { stored: writer.epoch, offered: epoch }),
            None => Err(KeyValueError::NotWritable(NotWritable::NotLeased(self.region))),
        }
    }

    fn apply(&self, puts: Vec<Put<'_>>) {
        self.change(|content| puts.into_iter().for_each(|put| content.apply(put)));
    }

    fn change(&self, change: impl FnOnce(&mut Content)) {
        let mut content = self.content.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut content);
        self.bytes.store(content.bytes(), Ordering::Relaxed);
    }

    /// (2): appends them, durably, all or nothing.
    fn write(&self, log: &mut Log, pairs: Vec<Pair>) -> Result<Vec<Put<'static>>, KeyValueError> {
        let Some(mut writer) = log.writer.take() else {
            return Err(KeyValueError::NotWritable(NotWritable::NotLeased(self.region)));
        };
        let (mut position, mut frames) = (log.position, Vec::new());
        let mut puts = Vec::with_capacity(pairs.len());
        for Pair { key, value, taking } in pairs {
            position += 1;
            let (is_delete, key, value) = (value.is_none(), key.into(), value.unwrap_or_default().into());
            let put =
                Put { epoch: writer.epoch, node: self.owner.node, position, key, value, taking, is_delete };
            frames.extend(Record::Put(put.borrowed()).frame());
            puts.push(put);
        }
        let folder = self.segments.folder();
        if let Err(error) = before("append", folder).and_then(|()| writer.segment.write_all(&frames)) {
            // A part of a frame is not whole, so it counts nowhere; but nothing may follow it.
            match self.segments.writable(writer.epoch, writer.end) {
                Ok(segment) if is_full(&error) => {
                    log.full_since.get_or_insert_with(|| SystemClock.now());
                    log.writer = Some(Writer { segment, ..writer });
                    return Err(KeyValueError::Full(error.to_string()));
                }
                _ => log.failed = Some((writer.epoch, format!("a write failed: {error}"))),
            }
            return Err(storage(error));
        }
        if let Err(error) = before("sync the append", folder).and_then(|()| writer.segment.sync_data()) {
            log.failed = Some((writer.epoch, format!("a write may not have reached the disk: {error}")));
            return Err(storage(error));
        }
        log.full_since = None;
        writer.end += u64::try_from(frames.len()).unwrap_or(u64::MAX);
        if let Some((_, end)) = log.read.last_mut() {
            *end = writer.end;
        }
        log.position = position;
        log.writer = Some(writer);
        Ok(puts)
    }

    /// It has these keys from now on.
    pub fn set_range(&self, range: &KeyRange) {
        self.change(|content| content.set_range(range));
    }

    /// Divides the pairs in `range` into two parts of equal size.
    pub fn halves(&self, range: &KeyRange) -> datanode::Halves {
        self.content().halves(range)
    }

    /// (3). Its own epoch is still the newest: a segment that somebody removed is found by nobody.
    fn confirm(&self, log: &mut Log, epoch: Epoch) -> Result<(), KeyValueError> {
        let why = match self.segments.newest() {
            Ok(newest) if newest == epoch => return Ok(()),
            Ok(newest) if newest > epoch => format!("another leader has claimed epoch {newest}"),
            Ok(_) => {
                format!("the segment of epoch {epoch} is gone from {}", self.segments.folder().display())
            }
            Err(error) => format!("whether another leader came cannot be read: {error}"),
        };
        tracing::warn!(region = %self.region, %epoch, why, "a put could not be confirmed");
        // What it wrote may not be counted: it must not be built upon.
        *log = Log { failed: Some((epoch, why)), ..Log::default() };
        Err(KeyValueError::Unknown)
    }

    /// Why nothing will be written under this epoch any more, though nobody told the region to rest.
    pub fn hopeless(&self, epoch: Epoch) -> Option<String> {
        let log = self.log();
        let full = log.full_since.filter(|since| SystemClock.now().since(*since) >= FULL);
        let failed = log.failed.as_ref().filter(|(failed, _)| *failed == epoch);
        failed
            .map(|(_, why)| why.clone())
            .or_else(|| full.map(|_| format!("its disk is full since {FULL:?}")))
    }

    fn not_newer(&self, epoch: Epoch) -> Result<(), KeyValueError> {
        not_overtaken(epoch, self.segments.newest().map_err(storage)?)
    }

    /// Reads one value.
    pub fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.content().get(key)
    }

    /// Reads pairs in this range (`None`: in any) from `start` on, up to `limit` (0: as many as are allowed).
    pub fn scan(&self, start: &[u8], limit: usize, range: Option<&KeyRange>) -> Scanned {
        self.content().scan(start, limit, range)
    }

    /// Bytes of keys and values. It does not block.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn content(&self) -> RwLockReadGuard<'_, Content> {
        self.content.read().unwrap_or_else(PoisonError::into_inner)
    }
}

fn not_overtaken(offered: Epoch, stored: Epoch) -> Result<(), KeyValueError> {
    if stored > offered { Err(KeyValueError::Fenced { stored, offered }) } else { Ok(()) }
}

fn not_failed(log: &Log, epoch: Epoch) -> Result<(), KeyValueError> {
    match &log.failed {
        Some((failed, why)) if *failed == epoch => Err(storage(format!(
            "an earlier write failed: the region is read-only until it gets another epoch ({why})"
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
#[path = "region_tests.rs"]
mod tests;

#[cfg(test)]
#[path = "region_contract_tests.rs"]
mod contract_tests;

#[cfg(test)]
#[path = "region_parts_tests.rs"]
mod parts_tests;
