//! One region: an ordered key-value store in memory, rebuilt from the append-only segments in the shared
//! directory.
//!
//! # Why an acknowledged put survives a failover
//!
//! A put under epoch e is acknowledged after these steps, in order: **(1)** check that no epoch above e is
//! claimed; **(2)** write the put durably to segment e; **(3)** check again that no newer epoch is claimed. A
//! node that takes over the region under epoch f > e runs these steps before it writes: **(a)** claim f,
//! visibly to all nodes; **(b)** read segment e to its end; **(c)** seal f with the number of bytes read.
//!
//! If (3) found no claim, it ran before (a), so (2) ran before (b). The put was therefore complete when
//! segment e was read, and the seal counts it. This holds wherever either process is paused or killed, and
//! for any length of time. An old writer that was paused between (1) and (2) appends after the counted bytes,
//! and then fails (3). It does not acknowledge the put, and no node reads it. A put that fails (3) may also
//! have been counted, so its outcome is unknown.
//!
//! A claimant that is paused between (a) and (c) while a newer one completes all steps is harmless too. Its
//! segment joins the newer chain only if its seal existed at the newer claimant's (b), and each of its puts
//! must pass (3), which finds the newer claim. Safety therefore does not depend on (1). That step only lets
//! most late puts fail with a known outcome.
//!
//! Leases make these races rare, and the segments make them safe. The file system must provide what a single
//! machine does: a hard link appears atomically for all processes, and reads see completed writes.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use datanode::fencing::{Pauses, Point};
use datanode::{
    BootTime, Clock as _, DurableState, Epoch, KeyRange, NotWritable, RegionId, SystemClock, WriteGuard,
};
use metasrv_core::guard::Rule;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

use super::content::{RegionContent, ScannedPage};
use super::error::{KeyValueError, is_disk_full, storage_error};
use super::io_hooks::before;
use super::marker::EpochMarker;
use super::range_log::RangeLog;
use super::record::{Header, Owner, Put, Record, Seal, TakeOverHeader};
use super::segment::Segments;

mod following;
mod listing_cache;
mod reading;
mod take_over;

use listing_cache::ListingCache;
use reading::LoadedBatch;

/// Time for which puts may fail on a full disk before the node gives up the region. If space is freed sooner,
/// the region is writable again at once. Moving rarely helps, because other nodes usually share the disk.
const DISK_FULL_TIMEOUT: Duration = Duration::from_secs(300);

/// The store of one open region. Its methods block, so call them on a blocking thread.
#[derive(Debug)]
pub struct RegionStore {
    shared: PathBuf,
    segments: Segments,
    marker: EpochMarker,
    ranges: RangeLog,
    region: RegionId,
    owner: Owner,
    log: Mutex<LogState>,
    content: RwLock<RegionContent>,
    /// Copy of the content's size, so that heartbeats need not wait for the content lock.
    bytes: AtomicU64,
    /// The last state that this store has confirmed as a writer. It has its own lock for the same reason.
    served: Mutex<Option<DurableState>>,
    /// Number of reads from the beginning of the segments. The stores of a process share this counter.
    loads: Arc<AtomicU64>,
    /// Points at which the fencing contract test can hold a request.
    pauses: Pauses,
    /// Returns the free bytes of a file system. Tests replace it.
    free_space: fn(&Path) -> std::io::Result<Option<u64>>,
}

/// A put, delete or take-over header that has not been appended yet.
struct PendingFrame {
    key: Vec<u8>,
    /// `None` deletes the key.
    value: Option<Vec<u8>>,
    taking: Option<TakeOverHeader>,
}

impl PendingFrame {
    fn new(key: &[u8], value: Option<&[u8]>) -> PendingFrame {
        PendingFrame { key: key.to_vec(), value: value.map(<[u8]>::to_vec), taking: None }
    }
}

/// The read progress through the region's segments, and the segment that is open for writing.
#[derive(Default, Debug)]
struct LogState {
    /// Epoch and end offset of each segment read so far, oldest first. On a writer, the last entry is its own
    /// segment.
    read: Vec<(Epoch, u64)>,
    /// Position of the last put that was read or written.
    position: u64,
    /// The puts that takeover step (b) has read. Step (c) makes them visible.
    unsealed: Option<LoadedBatch>,
    writer: Option<Writer>,
    /// Epoch and cause of a write that left the segment in an unknown state. Nothing more is appended under
    /// that epoch.
    failed: Option<(Epoch, String)>,
    /// Time of the first put that failed on a full disk. A successful write clears it.
    full_since: Option<BootTime>,
    listing: ListingCache,
}

#[derive(Debug)]
struct Writer {
    epoch: Epoch,
    segment: File,
    /// Offset at which the next put is appended.
    end: u64,
    /// End offset and position of the last confirmed put.
    confirmed: (u64, u64),
}

impl RegionStore {
    /// Creates the store of a region in the shared directory, without reading any file.
    pub fn new(shared: &Path, region: RegionId, owner: Owner) -> RegionStore {
        let (segments, marker) = (Segments::new(shared, region), EpochMarker::new(shared, region));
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
            served: Mutex::default(),
            loads: Arc::default(),
            pauses: Pauses::default(),
            free_space: take_over::free_space,
        }
    }

    /// Adds to `loads` whenever this store reads the region from the beginning.
    pub fn with_load_counter(self, loads: Arc<AtomicU64>) -> RegionStore {
        RegionStore { loads, ..self }
    }

    /// Becomes the region's writer: claims `epoch` and reads all data of lower epochs. Writers of lower
    /// epochs can no longer acknowledge a put.
    ///
    /// # Errors
    /// [`KeyValueError::Fenced`] if a higher epoch is claimed, or another node has claimed this one.
    /// [`KeyValueError::Missing`] if files are lost. [`KeyValueError::Behind`] if they lack the state `served`.
    pub fn open_as_writer(&self, epoch: Epoch, served: Option<DurableState>) -> Result<(), KeyValueError> {
        self.lead_with(epoch, |log| {
            self.check_present()?;
            if served.is_some() {
                // Avoids a claim in a storage that is certainly behind.
                self.check_served(served, DurableState::new(self.newest_epoch()?, u64::MAX))?;
            }
            self.claim(epoch)?;
            self.read_before(log, epoch)?;
            // The seal would hide the older state from the next opener.
            let found = log.unsealed.as_ref().map(|batch| state_of(&batch.read, batch.position));
            self.check_served(served, found.unwrap_or_default()).inspect_err(|_| log.unsealed = None)
        })
    }

    /// Like [`RegionStore::open_as_writer`], without a served state.
    #[cfg(test)]
    pub fn lead(&self, epoch: Epoch) -> Result<(), KeyValueError> {
        self.open_as_writer(epoch, None)
    }

    fn check_served(&self, served: Option<DurableState>, stored: DurableState) -> Result<(), KeyValueError> {
        let served = served.filter(|_| Rule::OpenChecksServed.is_enabled());
        let Some(served) = served.filter(|served| served.is_missing_from(stored)) else { return Ok(()) };
        let (region, folder) = (self.region, self.segments.folder().display());
        Err(KeyValueError::Behind(match stored.epoch {
            Epoch(0) => {
                format!("region {region} has served under epoch {}, but {folder} has no data", served.epoch)
            }
            epoch if epoch < served.epoch => {
                format!(
                    "region {region} has served under epoch {}, but {folder} ends at epoch {epoch}",
                    served.epoch
                )
            }
            _ => format!(
                "region {region} has acknowledged write {}, but {folder} ends at write {}",
                served.position, stored.position
            ),
        }))
    }

    /// Returns the last state that this store has confirmed as a writer, without blocking.
    pub fn served(&self) -> Option<DurableState> {
        *self.served.lock()
    }

    fn note_served(&self, epoch: Epoch, position: u64) {
        *self.served.lock() = Some(DurableState::new(epoch, position));
    }

    /// Like [`RegionStore::open_as_writer`], but continues with the surviving data if files are missing. An intact
    /// region loses nothing.
    ///
    /// # Errors
    /// As for [`RegionStore::open_as_writer`].
    pub fn open_accepting_loss(&self, epoch: Epoch) -> Result<(), KeyValueError> {
        self.lead_with(epoch, |log| {
            self.claim(epoch)?;
            log.unsealed = Some(self.read_surviving(self.read_limit(epoch)?)?);
            Ok(())
        })
    }

    fn lead_with(
        &self,
        epoch: Epoch,
        read: impl FnOnce(&mut LogState) -> Result<(), KeyValueError>,
    ) -> Result<(), KeyValueError> {
        let mut log = self.log();
        // metasrv may repeat an open. The repeat succeeds only if no newer epoch has been claimed.
        if log.writer.as_ref().is_some_and(|writer| writer.epoch == epoch) {
            return self.check_not_fenced(epoch);
        }
        // Check the epoch first, so that a stale open does not stop the current writer. The marker covers a
        // missing newest segment.
        check_epoch(epoch, self.newest_epoch()?)?;
        (log.writer, log.full_since) = (None, None);
        check_not_failed(&log, epoch)?;
        read(&mut log)?;
        self.start_writer(&mut log, epoch)
    }

    /// Returns the newest epoch under which any node has claimed the region, or 0 if there is none.
    ///
    /// # Errors
    /// [`KeyValueError::Storage`] if the marker or the directory cannot be read.
    pub fn newest_epoch(&self) -> Result<Epoch, KeyValueError> {
        let marked = self.marker.newest().map_err(storage_error)?;
        Ok(self.segments.newest_epoch().map_err(storage_error)?.max(marked.unwrap_or_default()))
    }

    /// Takeover step (a): claims the segment of `epoch` for this node.
    fn claim(&self, epoch: Epoch) -> Result<(), KeyValueError> {
        self.pauses.reach_blocking(Point::BeforeRaise);
        self.check_not_fenced(epoch)?;
        let header = Header { region: self.region, epoch, owner: self.owner };
        let claimed = self.segments.claim(header).map_err(storage_error)?;
        if claimed.owner != self.owner {
            return Err(KeyValueError::Fenced { stored: epoch, offered: epoch });
        }
        self.pauses.reach_blocking(Point::AfterRaise);
        Ok(())
    }

    /// Takeover step (b): reads the segments below `epoch`. Also reads the segment of `epoch`, if an earlier
    /// process of this node has sealed it.
    fn read_before(&self, log: &mut LogState, epoch: Epoch) -> Result<(), KeyValueError> {
        log.unsealed = Some(self.read_to_end(log, self.read_limit(epoch)?)?);
        Ok(())
    }

    fn read_limit(&self, epoch: Epoch) -> Result<Epoch, KeyValueError> {
        let is_sealed = self.segments.read_head(epoch).map_err(storage_error)?.seal.is_some();
        Ok(if is_sealed { epoch.next() } else { epoch })
    }

    /// Takeover step (c): seals the segment of `epoch`, and opens it for writing. The puts of step (b) become
    /// visible only now, because a newer claimant might not have counted them.
    fn start_writer(&self, log: &mut LogState, epoch: Epoch) -> Result<(), KeyValueError> {
        let mut batch = log.unsealed.take().ok_or_else(|| {
            storage_error("the previous segments were not read before sealing, which is a bug")
        })?;
        let (previous, counted) = batch.read.last().copied().unwrap_or_default();
        let (segment, end) = if previous == epoch {
            // Reuse the segment. The process that wrote it has exited, because this process holds the data
            // directory's lock.
            (self.segments.open_writable(epoch, counted).map_err(storage_error)?, counted)
        } else {
            // The sealed bytes must be durable, and their writer may have died before syncing them.
            self.segments.sync(previous).map_err(storage_error)?;
            let seal = Seal { previous, counted, position: batch.position };
            let (segment, end) = self.segments.seal(epoch, seal).map_err(storage_error)?;
            batch.read.push((epoch, end));
            (segment, end)
        };
        self.check_not_fenced(epoch)?;
        // Truncating the unfinished copy is safe only now: every later claimant finds this seal, and counts
        // the same bytes.
        if batch.has_torn_copy
            && previous != epoch
            && let Err(error) = self.segments.open_writable(previous, counted)
        {
            tracing::warn!(
                region = %self.region,
                epoch = %previous,
                %error,
                "could not delete an unfinished copy"
            );
        }
        self.apply_batch(log, batch);
        self.marker.record_epoch(epoch).map_err(storage_error)?;
        log.writer = Some(Writer { epoch, segment, end, confirmed: (end, log.position) });
        self.note_served(epoch, log.position);
        Ok(())
    }

    /// Reads new puts from the segments without claiming an epoch. Returns the position of the last put.
    ///
    /// # Errors
    /// The segments are missing or cannot be read.
    pub fn follow(&self) -> Result<u64, KeyValueError> {
        self.refresh().map(|(position, _)| position)
    }

    /// Like [`RegionStore::follow`], and also returns whether the content is up to date. That is false while
    /// another node has an unsealed claim.
    ///
    /// # Errors
    /// As for [`RegionStore::follow`].
    pub fn refresh(&self) -> Result<(u64, bool), KeyValueError> {
        let mut log = self.log();
        // A writer's memory is up to date only until another process claims a higher epoch.
        if let Some(epoch) = log.writer.as_ref().map(|writer| writer.epoch)
            && Rule::WriterChecksEpoch.is_enabled()
            && self.newest_epoch()? != epoch
        {
            log.writer = None;
        }
        let is_whole = log.writer.is_some() || {
            self.check_present()?;
            self.read_confirmed(&mut log)?
        };
        Ok((log.position, is_whole))
    }

    /// Stops accepting writes until the next [`RegionStore::open_as_writer`]. Returns the position of the last put.
    pub fn stop_writing(&self) -> u64 {
        let mut log = self.log();
        log.writer = None;
        log.position
    }

    /// Writes one pair durably, if the guard and the stored epoch allow it. Returns an instant at which the
    /// storage had no newer epoch.
    ///
    /// # Errors
    /// Only [`KeyValueError::Unknown`] and [`KeyValueError::Storage`] leave open whether the pair was
    /// written.
    pub fn put(&self, guard: &WriteGuard, key: &[u8], value: &[u8]) -> Result<BootTime, KeyValueError> {
        self.append(guard.epoch(), key, value, || guard.check())
    }

    /// Removes a key, with the guarantees of [`RegionStore::put`].
    ///
    /// # Errors
    /// As for [`RegionStore::put`].
    pub fn delete(&self, guard: &WriteGuard, key: &[u8]) -> Result<BootTime, KeyValueError> {
        self.append_pair(guard.epoch(), PendingFrame::new(key, None), || guard.check())
    }

    /// Writes a pair without checking the lease or the epoch. This is unsafe by design, for
    /// `--write-without-right` and tests.
    ///
    /// # Errors
    /// The region has no open segment, or the write fails.
    pub fn put_without_right(&self, key: &[u8], value: &[u8]) -> Result<BootTime, KeyValueError> {
        self.write(&mut self.log(), vec![PendingFrame::new(key, Some(value))]).map(|_| SystemClock.now())
    }

    /// Writes a pair with the storage's epoch checks, but without checking a lease.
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
        self.append_pair(epoch, PendingFrame::new(key, Some(value)), right)
    }

    fn append_pair(
        &self,
        epoch: Epoch,
        pair: PendingFrame,
        right: impl Fn() -> Result<(), NotWritable>,
    ) -> Result<BootTime, KeyValueError> {
        self.pauses.reach_blocking(Point::BeforeSend);
        let mut log = self.log();
        self.admit(&mut log, epoch)?;
        // The put may have waited for the log's lock, so check the lease as late as possible.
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

    /// Put step (1): fails unless this store is the writer of `epoch` and no newer epoch is claimed.
    fn admit(&self, log: &mut LogState, epoch: Epoch) -> Result<(), KeyValueError> {
        check_epoch(epoch, log.listing.newest(&self.segments, SystemClock.now()).map_err(storage_error)?)?;
        check_not_failed(log, epoch)?;
        match &log.writer {
            Some(writer) if writer.epoch == epoch => Ok(()),
            Some(writer) => Err(KeyValueError::Fenced { stored: writer.epoch, offered: epoch }),
            None => Err(KeyValueError::NotWritable(NotWritable::NotLeased(self.region))),
        }
    }

    fn apply(&self, puts: Vec<Put<'_>>) {
        self.update_content(|content| puts.into_iter().for_each(|put| content.apply(put)));
    }

    fn update_content(&self, change: impl FnOnce(&mut RegionContent)) {
        let mut content = self.content.write();
        change(&mut content);
        self.bytes.store(content.bytes(), Ordering::Relaxed);
    }

    /// Put step (2): appends the pairs durably, all or nothing.
    fn write(
        &self,
        log: &mut LogState,
        pairs: Vec<PendingFrame>,
    ) -> Result<Vec<Put<'static>>, KeyValueError> {
        let Some(mut writer) = log.writer.take() else {
            return Err(KeyValueError::NotWritable(NotWritable::NotLeased(self.region)));
        };
        let (mut position, mut frames) = (log.position, Vec::new());
        let mut puts = Vec::with_capacity(pairs.len());
        for PendingFrame { key, value, taking } in pairs {
            position += 1;
            let (is_delete, key, value) = (value.is_none(), key.into(), value.unwrap_or_default().into());
            let put =
                Put { epoch: writer.epoch, node: self.owner.node, position, key, value, taking, is_delete };
            frames.extend(Record::Put(put.borrowed()).frame());
            puts.push(put);
        }
        let folder = self.segments.folder();
        if let Err(error) = before("append", folder).and_then(|()| writer.segment.write_all(&frames)) {
            // Readers stop at a torn frame, so truncate it before anything else is appended.
            match self.segments.open_writable(writer.epoch, writer.end) {
                Ok(segment) if is_disk_full(&error) => {
                    log.full_since.get_or_insert_with(|| SystemClock.now());
                    log.writer = Some(Writer { segment, ..writer });
                    return Err(KeyValueError::Full(error.to_string()));
                }
                _ => log.failed = Some((writer.epoch, format!("a write failed: {error}"))),
            }
            return Err(storage_error(error));
        }
        if let Err(error) = before("sync the append", folder).and_then(|()| writer.segment.sync_data()) {
            log.failed = Some((writer.epoch, format!("a write may not have reached the disk: {error}")));
            return Err(storage_error(error));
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

    /// Sets the key range that the region owns.
    pub fn set_range(&self, range: &KeyRange) {
        if !self.content().has_range(range) {
            self.update_content(|content| content.set_range(range));
        }
    }

    /// Divides the pairs in `range` into two parts of equal size.
    pub fn halves(&self, range: &KeyRange) -> datanode::Halves {
        self.content().halves(range)
    }

    /// Put step (3): checks that `epoch` is still exactly the newest. A lower result means that this writer's
    /// segment was deleted, and the put with it.
    fn confirm(&self, log: &mut LogState, epoch: Epoch) -> Result<(), KeyValueError> {
        let mut kept = LogState::default();
        let why = match self.segments.newest_epoch() {
            Ok(newest) if newest == epoch => {
                log.writer.iter_mut().for_each(|writer| writer.confirmed = (writer.end, log.position));
                self.note_served(epoch, log.position);
                return Ok(());
            }
            Ok(newest) if newest > epoch => {
                // The confirmed puts are in every later chain, so a follower can continue after them.
                if let (Some(writer), Some((_, end))) = (&log.writer, log.read.last_mut()) {
                    (*end, kept.position) = writer.confirmed;
                    kept.read = std::mem::take(&mut log.read);
                }
                format!("another writer has claimed epoch {newest}")
            }
            Ok(_) => {
                format!("the segment of epoch {epoch} is missing from {}", self.segments.folder().display())
            }
            Err(error) => format!("cannot check for a newer writer: {error}"),
        };
        tracing::warn!(region = %self.region, %epoch, why, "a put could not be confirmed");
        // The next writer may not count the put, so forget it and refuse further writes under this epoch.
        *log = LogState { failed: Some((epoch, why)), ..kept };
        Err(KeyValueError::Unknown)
    }

    /// Returns the reason why the region should be given up under `epoch`: a failed write, or a disk that
    /// stays full.
    pub fn give_up_reason(&self, epoch: Epoch) -> Option<String> {
        let log = self.log();
        let full = log.full_since.filter(|since| SystemClock.now().since(*since) >= DISK_FULL_TIMEOUT);
        let failed = log.failed.as_ref().filter(|(failed, _)| *failed == epoch);
        failed
            .map(|(_, why)| why.clone())
            .or_else(|| full.map(|_| format!("the disk has been full for {DISK_FULL_TIMEOUT:?}")))
    }

    fn check_not_fenced(&self, epoch: Epoch) -> Result<(), KeyValueError> {
        check_epoch(epoch, self.segments.newest_epoch().map_err(storage_error)?)
    }

    /// Returns the value of `key` from memory.
    pub fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.content().get(key)
    }

    /// Returns up to `limit` pairs from `start` on, restricted to `range` if given. A `limit` of 0 selects
    /// the maximum page size.
    pub fn scan(&self, start: &[u8], limit: usize, range: Option<&KeyRange>) -> ScannedPage {
        self.content().scan(start, limit, range)
    }

    /// Returns the total size of the region's keys and values, without blocking.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn log(&self) -> MutexGuard<'_, LogState> {
        self.log.lock()
    }

    fn content(&self) -> RwLockReadGuard<'_, RegionContent> {
        self.content.read()
    }
}

/// Returns the state at the end of the segments that were read.
fn state_of(read: &[(Epoch, u64)], position: u64) -> DurableState {
    DurableState::new(read.last().map_or(Epoch(0), |(epoch, _)| *epoch), position)
}

fn check_epoch(offered: Epoch, stored: Epoch) -> Result<(), KeyValueError> {
    if stored > offered { Err(KeyValueError::Fenced { stored, offered }) } else { Ok(()) }
}

fn check_not_failed(log: &LogState, epoch: Epoch) -> Result<(), KeyValueError> {
    match &log.failed {
        Some((failed, why)) if *failed == epoch => Err(storage_error(format!(
            "the region is read-only until it gets a new epoch, because an earlier write failed ({why})"
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
