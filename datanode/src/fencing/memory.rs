//! An in-memory storage that keeps the fencing contract, with flaws that can be injected one at a time.
//!
//! Like a database, it checks and stores a write in one step. Each request runs in its own task, so it
//! completes even if its caller is cancelled.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};

use super::{Case, Connection, Failure, Part, Pauses, Point, Process, Record};

/// Timeout of a write request, in virtual time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a write holds its shared lock under [`Flaw::StarvesOpen`].
const SHARED_LOCK_TIME: Duration = Duration::from_millis(400);

/// A bug that can be injected into the storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    /// A write is acknowledged while it is only in the process's buffer.
    AcknowledgesBuffered,
    /// The epoch is checked before the request is sent, instead of when it is stored.
    ComparesBeforeSending,
    /// An open under a lower epoch succeeds.
    OpensLower,
    /// An open does not check which process owns the epoch.
    SharesEpoch,
    /// A repeated open under the same epoch is refused, even for its owner.
    RefusesRepeatedOpen,
    /// A raised epoch is durable only with the first write after it.
    ForgetsRaise,
    /// A batch is stored record by record, and the epoch is checked only for the first record.
    ComparesOncePerBatch,
    /// An open reads the region before it raises the epoch.
    ReadsBeforeRaise,
    /// A write does not check the value that it replaces, so a late write overwrites a newer one.
    AcceptsOvertaken,
    /// A write from the owning process is accepted under any epoch.
    ComparesOwnerOnly,
    /// A process caches the first result of `newest_epoch` forever.
    KeepsNewestEpoch,
    /// A compaction deletes files before its manifest is accepted.
    DeletesBeforeManifest,
    /// An open by another installation is accepted.
    SharesInstallation,
    /// A strict read is served from the process's cache, without checking the epoch.
    ReadsUnconfirmed,
    /// An open compares the epoch in one step, and stores it in another.
    RaisesUnconditionally,
    /// After the raise, an open starts an engine that accepts writes only from its last opener.
    LastOpenerWins,
    /// A raise waits until no write holds a shared lock, and new writes can overtake it.
    StarvesOpen,
    /// A take-over does not raise the epoch of its source.
    TakesWithoutFence,
    /// A take-over reads its source before it raises the source's epoch.
    TakesBeforeFence,
    /// A take-over uses the records that the process had cached for the source.
    TakesFromCache,
    /// A take-over does not replace records that the region already has in the range.
    KeepsStaleRecords,
    /// A take-over stores no mark.
    TakesTwice,
    /// The mark of a take-over is kept in the process.
    KeepsMarkInMemory,
    /// The mark of a take-over names the source, and not its epoch.
    MarksRegionOnly,
}

/// Flaws in overlapping opens and take-overs, each with the case that must detect it and text that the
/// violation must contain.
pub const COMBINED_FLAWS: [(Flaw, Case, &str); 10] = [
    (Flaw::RaisesUnconditionally, Case::RepeatedOpen, "held at Point::BeforeRaise while epoch 3"),
    (Flaw::LastOpenerWins, Case::RepeatedOpen, "held at Point::AfterRaise while epoch 3"),
    (Flaw::StarvesOpen, Case::History, "with 16 overlapping writers"),
    (Flaw::TakesWithoutFence, Case::NextOpen, "in a take-over, process A writes under epoch 1"),
    (Flaw::TakesBeforeFence, Case::NextOpen, "in a take-over that is held at Point::BeforeRaise"),
    (Flaw::TakesFromCache, Case::NextOpen, "in a take-over, the merged region"),
    (Flaw::KeepsStaleRecords, Case::NextOpen, "in a take-over, the merged region"),
    (Flaw::TakesTwice, Case::RepeatedOpen, "same part.epoch, the same process"),
    (Flaw::KeepsMarkInMemory, Case::RepeatedOpen, "same part.epoch, the next owner"),
    (Flaw::MarksRegionOnly, Case::RepeatedOpen, "later part.epoch"),
];

/// Flaws that break a single rule, each with the case that must detect it.
pub const FLAWS: [(Flaw, Case); 14] = [
    (Flaw::AcknowledgesBuffered, Case::NextOpen),
    (Flaw::ComparesBeforeSending, Case::HeldWriter),
    (Flaw::OpensLower, Case::LowerEpoch),
    (Flaw::SharesEpoch, Case::SameEpoch),
    (Flaw::RefusesRepeatedOpen, Case::RepeatedOpen),
    (Flaw::ForgetsRaise, Case::Restart),
    (Flaw::ComparesOncePerBatch, Case::Batch),
    (Flaw::ReadsBeforeRaise, Case::Batch),
    (Flaw::AcceptsOvertaken, Case::LateWrite),
    (Flaw::ComparesOwnerOnly, Case::ComesBack),
    (Flaw::KeepsNewestEpoch, Case::NewestEpoch),
    (Flaw::DeletesBeforeManifest, Case::HeldCompaction),
    (Flaw::SharesInstallation, Case::OtherInstallation),
    (Flaw::ReadsUnconfirmed, Case::History),
];

/// The regions that all processes share.
#[derive(Clone, Default)]
pub struct Storage(Arc<Mutex<BTreeMap<RegionId, Region>>>);

#[derive(Default)]
struct Region {
    /// The newest epoch, and the process that owns it.
    led: (Epoch, u64),
    /// The durable copy of `led`, which survives a restart.
    led_on_disk: (Epoch, u64),
    files: BTreeMap<u64, Vec<Record>>,
    /// Ids of the live files, in write order.
    manifest: Vec<u64>,
    last_file: u64,
    /// The highest `part.epoch` that was taken over from each region.
    marks: BTreeMap<RegionId, Epoch>,
    /// The process whose open ended last.
    last_opener: u64,
    /// Number of writes that hold a shared lock.
    shared_locks: u32,
}

impl Region {
    fn add_file(&mut self, records: Vec<Record>) -> u64 {
        self.last_file += 1;
        self.files.insert(self.last_file, records);
        self.last_file
    }

    fn records(&self) -> Vec<Record> {
        self.manifest.iter().filter_map(|file| self.files.get(file)).flatten().copied().collect()
    }

    fn value(&self, key: u64) -> Option<u64> {
        self.records().iter().rfind(|record| record.key == key).map(|record| record.value)
    }

    fn refused(&self) -> Failure {
        Failure::Refused { newest: self.led.0 }
    }
}

impl Storage {
    fn regions(&self) -> MutexGuard<'_, BTreeMap<RegionId, Region>> {
        self.0.lock()
    }

    fn with<T>(&self, region: RegionId, work: impl FnOnce(&mut Region) -> T) -> T {
        work(self.regions().entry(region).or_default())
    }

    /// Returns a connection for the given process, with an optional injected flaw.
    pub fn connect(&self, Process { number, pauses }: Process, flaw: Option<Flaw>) -> Memory {
        Memory { storage: self.clone(), number, pauses, flaw, cache: Arc::default() }
    }
}

/// One process's connection to the in-memory storage.
#[derive(Clone)]
pub struct Memory {
    storage: Storage,
    number: u64,
    pauses: Pauses,
    flaw: Option<Flaw>,
    cache: Arc<Mutex<BTreeMap<RegionId, ProcessCache>>>,
}

/// A process's cached state of one region.
#[derive(Default)]
struct ProcessCache {
    /// The epoch under which the process last opened the region.
    epoch: Epoch,
    /// Cached records. Only injected flaws read this and the following fields.
    records: Vec<Record>,
    buffer: Vec<Record>,
    newest: Option<Epoch>,
    marks: BTreeMap<RegionId, Epoch>,
}

impl Memory {
    fn has_flaw(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn with_cache<T>(&self, region: RegionId, work: impl FnOnce(&mut ProcessCache) -> T) -> T {
        work(self.cache.lock().entry(region).or_default())
    }

    /// Fails unless the storage accepts this process's writes under `epoch`.
    fn is_accepted(&self, region: &Region, epoch: Epoch) -> Result<(), Failure> {
        let is_newest = region.led == (epoch, self.number)
            || (self.has_flaw(Flaw::ComparesOwnerOnly) && region.led.1 == self.number);
        let is_displaced = self.has_flaw(Flaw::LastOpenerWins) && region.last_opener != self.number;
        if is_newest && !is_displaced { Ok(()) } else { Err(region.refused()) }
    }

    /// Holds a shared lock for a time that differs between writers, so that their locks overlap.
    async fn hold_shared_lock(&self, id: RegionId) {
        let others = self.storage.with(id, |region| {
            region.shared_locks += 1;
            region.shared_locks
        });
        sleep(SHARED_LOCK_TIME + Duration::from_millis(7) * others).await;
        self.storage.with(id, |region| region.shared_locks -= 1);
    }

    /// Copies `part` into a region that this process has opened under `epoch`.
    async fn take_over(&self, id: RegionId, epoch: Epoch, part: Part) -> Result<(), Failure> {
        let before = self.storage.with(part.from, |source| source.records());
        self.pauses.reach(Point::BeforeRaise).await;
        let after = self.storage.with(part.from, |source| {
            if source.led.0 < part.epoch && !self.has_flaw(Flaw::TakesWithoutFence) {
                (source.led, source.led_on_disk) = ((part.epoch, 0), (part.epoch, 0));
            }
            source.records()
        });
        let cached = self.with_cache(part.from, |known| known.records.clone());
        let mut records = match self.flaw {
            Some(Flaw::TakesBeforeFence) => before,
            Some(Flaw::TakesFromCache) if !cached.is_empty() => cached,
            _ => after,
        };
        let remembered = self.with_cache(id, |known| known.marks.insert(part.from, part.epoch));
        self.storage.with(id, |region| {
            self.is_accepted(region, epoch)?;
            let mark = match self.flaw {
                Some(Flaw::TakesTwice) => None,
                Some(Flaw::KeepsMarkInMemory) => remembered,
                _ => region.marks.get(&part.from).copied(),
            };
            if mark.is_some_and(|mark| mark >= part.epoch || self.has_flaw(Flaw::MarksRegionOnly)) {
                return Ok(());
            }
            let is_kept = |key| self.has_flaw(Flaw::KeepsStaleRecords) && region.value(key).is_some();
            records.retain(|record| part.keys.contains(&record.key) && !is_kept(record.key));
            let file = region.add_file(records);
            region.manifest.push(file);
            region.marks.insert(part.from, part.epoch);
            Ok(())
        })
    }

    /// Delivers a batch to the storage and stores it. Each record comes with the value that it expects to
    /// replace.
    async fn deliver_batch(
        self,
        id: RegionId,
        epoch: Epoch,
        batch: Vec<(Record, Option<u64>)>,
    ) -> Result<(), Failure> {
        let compares_before = self.has_flaw(Flaw::ComparesBeforeSending);
        if compares_before {
            self.storage.with(id, |region| self.is_accepted(region, epoch))?;
        }
        if self.has_flaw(Flaw::StarvesOpen) {
            self.hold_shared_lock(id).await;
        }
        let size = if self.has_flaw(Flaw::ComparesOncePerBatch) { 1 } else { batch.len().max(1) };
        for (index, part) in batch.chunks(size).enumerate() {
            self.pauses.reach(Point::BeforeLand).await;
            self.storage.with(id, |region| {
                if index == 0 && !compares_before {
                    self.is_accepted(region, epoch)?;
                }
                let is_overtaken = |(record, replaced): &(Record, _)| region.value(record.key) != *replaced;
                if !self.has_flaw(Flaw::AcceptsOvertaken) && part.iter().any(is_overtaken) {
                    return Err(Failure::Unknown("another write was faster".to_owned()));
                }
                let file = region.add_file(part.iter().map(|(record, _)| *record).collect());
                region.manifest.push(file);
                region.led_on_disk = region.led;
                Ok(())
            })?;
        }
        Ok(())
    }
}

#[async_trait]
impl Connection for Memory {
    async fn open(&self, region: RegionId, epoch: Epoch) -> Result<Vec<Record>, Failure> {
        let before = self.storage.with(region, |region| region.records());
        let led_before = self.storage.with(region, |region| region.led);
        self.pauses.reach(Point::BeforeRaise).await;
        // A lone writer does not delay the open, so that only the check with many writers finds this flaw.
        while self.storage.with(region, |region| region.shared_locks > 2) {
            sleep(SHARED_LOCK_TIME).await;
        }
        self.storage.with(region, |region| {
            let (newest, owner) =
                if self.has_flaw(Flaw::RaisesUnconditionally) { led_before } else { region.led };
            let is_older = epoch < newest && !self.has_flaw(Flaw::OpensLower);
            let is_taken = epoch == newest
                && (self.has_flaw(Flaw::RefusesRepeatedOpen)
                    || (owner != self.number && !self.has_flaw(Flaw::SharesEpoch)));
            if is_older || is_taken {
                return Err(region.refused());
            }
            region.led = (epoch, self.number);
            if !self.has_flaw(Flaw::ForgetsRaise) {
                region.led_on_disk = region.led;
            }
            Ok(())
        })?;
        self.pauses.reach(Point::AfterRaise).await;
        let after = self.storage.with(region, |region| {
            region.last_opener = self.number;
            region.records()
        });
        let records = if self.has_flaw(Flaw::ReadsBeforeRaise) { before } else { after };
        self.with_cache(region, |known| (known.epoch, known.records) = (epoch, records.clone()));
        Ok(records)
    }

    async fn append(&self, region: RegionId, epoch: Epoch, mut batch: Vec<Record>) -> Result<(), Failure> {
        self.pauses.reach(Point::BeforeSend).await;
        if self.has_flaw(Flaw::AcknowledgesBuffered) {
            self.with_cache(region, |known| std::mem::swap(&mut known.buffer, &mut batch));
        }
        let replaces = |record: &Record| self.storage.with(region, |region| region.value(record.key));
        let compared = batch.iter().map(|record| (*record, replaces(record))).collect();
        let request = tokio::spawn(self.clone().deliver_batch(region, epoch, compared));
        let unknown = |why: &str| Failure::Unknown(why.to_owned());
        timeout(REQUEST_TIMEOUT, request)
            .await
            .map_err(|_| unknown("timed out"))?
            .map_err(|_| unknown("interrupted"))??;
        self.pauses.reach(Point::BeforeConfirm).await;
        self.with_cache(region, |known| known.records.append(&mut batch));
        Ok(())
    }

    async fn read(&self, region: RegionId) -> Result<Vec<Record>, Failure> {
        if self.has_flaw(Flaw::ReadsUnconfirmed) {
            return Ok(self.with_cache(region, |known| known.records.clone()));
        }
        let epoch = self.with_cache(region, |known| known.epoch);
        self.storage.with(region, |region| {
            if region.led == (epoch, self.number) { Ok(region.records()) } else { Err(region.refused()) }
        })
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, Failure> {
        let newest = self.storage.with(region, |region| region.led.0);
        let first = self.with_cache(region, |known| *known.newest.get_or_insert(newest));
        Ok(if self.has_flaw(Flaw::KeepsNewestEpoch) { first } else { newest })
    }

    async fn open_range(
        &self,
        region: RegionId,
        epoch: Epoch,
        _keys: Range<u64>,
        part: Option<Part>,
    ) -> Result<Vec<Record>, Failure> {
        self.open(region, epoch).await?;
        if let Some(part) = part {
            self.take_over(region, epoch, part).await?;
        }
        Ok(self.storage.with(region, |region| region.records()))
    }

    async fn restart_storage(&self) -> Result<(), Failure> {
        self.storage.regions().values_mut().for_each(|region| region.led = region.led_on_disk);
        Ok(())
    }

    async fn compact(&self, region: RegionId, epoch: Epoch) -> Result<(), Failure> {
        let accepts = |region: &mut Region| {
            self.is_accepted(region, epoch)?;
            let merged = region.add_file(region.records());
            Ok(std::mem::replace(&mut region.manifest, vec![merged]))
        };
        let delete = |region: &mut Region, files: Vec<u64>| region.files.retain(|id, _| !files.contains(id));
        if self.has_flaw(Flaw::DeletesBeforeManifest) {
            let replaced = self.storage.with(region, |region| region.manifest.clone());
            self.pauses.reach(Point::BeforeDelete).await;
            return self.storage.with(region, |region| {
                delete(region, replaced);
                accepts(region).map(drop)
            });
        }
        let replaced = self.storage.with(region, accepts)?;
        self.pauses.reach(Point::BeforeDelete).await;
        self.storage.with(region, |region| delete(region, replaced));
        Ok(())
    }

    async fn open_for_another_installation(&self, region: RegionId, epoch: Epoch) -> Result<(), Failure> {
        if self.has_flaw(Flaw::SharesInstallation) {
            return self.open(region, epoch).await.map(drop);
        }
        self.storage.with(region, |region| Err(region.refused()))
    }
}
