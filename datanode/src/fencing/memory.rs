//! A storage in memory that keeps the contract, and everything that it can do wrong, one mistake at a time.
//!
//! It is a database: what is written is compared and stored in one step. Its requests travel in tasks of their own, so that they land also
//! where nobody waits for them any more.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use tokio::time::{sleep, timeout};

use super::{Case, Connection, Failure, Part, Pauses, Point, Process, Record};

/// How long a process waits for an answer. In the time of the tests, which passes only where nobody has anything to do.
const REQUEST: Duration = Duration::from_secs(1);

/// How long a write holds its shared lock under [`Flaw::StarvesOpen`].
const SHARED_LOCK: Duration = Duration::from_millis(400);

/// A mistake of the storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    /// A write is acknowledged when it is in the process's buffer.
    AcknowledgesBuffered,
    /// The epoch is compared before the request is sent, and not where it lands.
    ComparesBeforeSending,
    /// An open under a lower epoch succeeds.
    OpensLower,
    /// Whoever owns an epoch is not compared.
    SharesEpoch,
    /// An open has to raise the epoch, also a repeated one.
    RefusesRepeatedOpen,
    /// A raised epoch is durable only with the first write after it.
    ForgetsRaise,
    /// A batch lands record by record, and the epoch is compared for the first one.
    ComparesOncePerBatch,
    /// An open reads the region before it raises the epoch.
    ReadsBeforeRaise,
    /// What a write replaces is not compared.
    AcceptsOvertaken,
    /// A write is accepted from the owner, whatever its epoch.
    ComparesOwnerOnly,
    /// A process keeps the newest epoch that it was told first.
    KeepsNewestEpoch,
    /// A compaction deletes files before its manifest is accepted.
    DeletesBeforeManifest,
    /// Installations are not told apart.
    SharesInstallation,
    /// A strict read is answered from what the process knows.
    ReadsUnconfirmed,
    /// An open compares the epoch in one step, and stores it in another.
    RaisesUnconditionally,
    /// After the raise, an open starts an engine that accepts writes only from its last opener.
    LastOpenerWins,
    /// A raise waits until no write holds a shared lock, and new writes pass it.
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

/// Mistakes in overlapping opens and in take-overs, each with its case and the situation that the violation has to name.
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

/// Every mistake, and the case that has to find it.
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

/// The storage.
#[derive(Clone, Default)]
pub struct Storage(Arc<Mutex<BTreeMap<RegionId, Region>>>);

#[derive(Default)]
struct Region {
    /// The newest epoch, and the process that owns it.
    led: (Epoch, u64),
    /// What a restart leaves of that.
    led_on_disk: (Epoch, u64),
    files: BTreeMap<u64, Vec<Record>>,
    /// The files that count, in their order.
    manifest: Vec<u64>,
    last_file: u64,
    /// The highest `part.epoch` that was taken over from each region.
    marks: BTreeMap<RegionId, Epoch>,
    /// The process whose open ended last.
    last_opener: u64,
    /// Writes that hold a shared lock.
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, region: RegionId, work: impl FnOnce(&mut Region) -> T) -> T {
        work(self.regions().entry(region).or_default())
    }

    /// The storage as this process sees it.
    pub fn connect(&self, Process { number, pauses }: Process, flaw: Option<Flaw>) -> Memory {
        Memory { storage: self.clone(), number, pauses, flaw, known: Arc::default() }
    }
}

/// A process's view of it.
#[derive(Clone)]
pub struct Memory {
    storage: Storage,
    number: u64,
    pauses: Pauses,
    flaw: Option<Flaw>,
    known: Arc<Mutex<BTreeMap<RegionId, Known>>>,
}

/// What a process knows of a region.
#[derive(Default)]
struct Known {
    /// The epoch under which it opened the region last.
    epoch: Epoch,
    /// Only for the mistakes.
    records: Vec<Record>,
    buffer: Vec<Record>,
    newest: Option<Epoch>,
    marks: BTreeMap<RegionId, Epoch>,
}

impl Memory {
    fn is(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn know<T>(&self, region: RegionId, work: impl FnOnce(&mut Known) -> T) -> T {
        work(self.known.lock().unwrap_or_else(PoisonError::into_inner).entry(region).or_default())
    }

    /// Whether the storage takes a write of this process under this epoch.
    fn is_accepted(&self, region: &Region, epoch: Epoch) -> Result<(), Failure> {
        let is_newest = region.led == (epoch, self.number)
            || (self.is(Flaw::ComparesOwnerOnly) && region.led.1 == self.number);
        let is_displaced = self.is(Flaw::LastOpenerWins) && region.last_opener != self.number;
        if is_newest && !is_displaced { Ok(()) } else { Err(region.refused()) }
    }

    /// Holds a shared lock for a time that differs between writers, so that their locks overlap.
    async fn hold_shared_lock(&self, id: RegionId) {
        let others = self.storage.with(id, |region| {
            region.shared_locks += 1;
            region.shared_locks
        });
        sleep(SHARED_LOCK + Duration::from_millis(7) * others).await;
        self.storage.with(id, |region| region.shared_locks -= 1);
    }

    /// Copies `part` into a region that this process has opened under `epoch`.
    async fn take_over(&self, id: RegionId, epoch: Epoch, part: Part) -> Result<(), Failure> {
        let before = self.storage.with(part.from, |source| source.records());
        self.pauses.reach(Point::BeforeRaise).await;
        let after = self.storage.with(part.from, |source| {
            if source.led.0 < part.epoch && !self.is(Flaw::TakesWithoutFence) {
                (source.led, source.led_on_disk) = ((part.epoch, 0), (part.epoch, 0));
            }
            source.records()
        });
        let cached = self.know(part.from, |known| known.records.clone());
        let mut records = match self.flaw {
            Some(Flaw::TakesBeforeFence) => before,
            Some(Flaw::TakesFromCache) if !cached.is_empty() => cached,
            _ => after,
        };
        let remembered = self.know(id, |known| known.marks.insert(part.from, part.epoch));
        self.storage.with(id, |region| {
            self.is_accepted(region, epoch)?;
            let mark = match self.flaw {
                Some(Flaw::TakesTwice) => None,
                Some(Flaw::KeepsMarkInMemory) => remembered,
                _ => region.marks.get(&part.from).copied(),
            };
            if mark.is_some_and(|mark| mark >= part.epoch || self.is(Flaw::MarksRegionOnly)) {
                return Ok(());
            }
            let is_kept = |key| self.is(Flaw::KeepsStaleRecords) && region.value(key).is_some();
            records.retain(|record| part.keys.contains(&record.key) && !is_kept(record.key));
            let file = region.add_file(records);
            region.manifest.push(file);
            region.marks.insert(part.from, part.epoch);
            Ok(())
        })
    }

    /// The way of a batch to the storage, and what happens there. Each record comes with the value that it replaces.
    async fn lands(
        self,
        id: RegionId,
        epoch: Epoch,
        batch: Vec<(Record, Option<u64>)>,
    ) -> Result<(), Failure> {
        let compares_before = self.is(Flaw::ComparesBeforeSending);
        if compares_before {
            self.storage.with(id, |region| self.is_accepted(region, epoch))?;
        }
        if self.is(Flaw::StarvesOpen) {
            self.hold_shared_lock(id).await;
        }
        let size = if self.is(Flaw::ComparesOncePerBatch) { 1 } else { batch.len().max(1) };
        for (index, part) in batch.chunks(size).enumerate() {
            self.pauses.reach(Point::BeforeLand).await;
            self.storage.with(id, |region| {
                if index == 0 && !compares_before {
                    self.is_accepted(region, epoch)?;
                }
                let is_overtaken = |(record, replaced): &(Record, _)| region.value(record.key) != *replaced;
                if !self.is(Flaw::AcceptsOvertaken) && part.iter().any(is_overtaken) {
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
            sleep(SHARED_LOCK).await;
        }
        self.storage.with(region, |region| {
            let (newest, owner) = if self.is(Flaw::RaisesUnconditionally) { led_before } else { region.led };
            let is_older = epoch < newest && !self.is(Flaw::OpensLower);
            let is_taken = epoch == newest
                && (self.is(Flaw::RefusesRepeatedOpen)
                    || (owner != self.number && !self.is(Flaw::SharesEpoch)));
            if is_older || is_taken {
                return Err(region.refused());
            }
            region.led = (epoch, self.number);
            if !self.is(Flaw::ForgetsRaise) {
                region.led_on_disk = region.led;
            }
            Ok(())
        })?;
        self.pauses.reach(Point::AfterRaise).await;
        let after = self.storage.with(region, |region| {
            region.last_opener = self.number;
            region.records()
        });
        let records = if self.is(Flaw::ReadsBeforeRaise) { before } else { after };
        self.know(region, |known| (known.epoch, known.records) = (epoch, records.clone()));
        Ok(records)
    }

    async fn append(&self, region: RegionId, epoch: Epoch, mut batch: Vec<Record>) -> Result<(), Failure> {
        self.pauses.reach(Point::BeforeSend).await;
        if self.is(Flaw::AcknowledgesBuffered) {
            self.know(region, |known| std::mem::swap(&mut known.buffer, &mut batch));
        }
        let replaces = |record: &Record| self.storage.with(region, |region| region.value(record.key));
        let compared = batch.iter().map(|record| (*record, replaces(record))).collect();
        let request = tokio::spawn(self.clone().lands(region, epoch, compared));
        let unknown = |why: &str| Failure::Unknown(why.to_owned());
        timeout(REQUEST, request)
            .await
            .map_err(|_| unknown("timed out"))?
            .map_err(|_| unknown("cut off"))??;
        self.pauses.reach(Point::BeforeConfirm).await;
        self.know(region, |known| known.records.append(&mut batch));
        Ok(())
    }

    async fn read(&self, region: RegionId) -> Result<Vec<Record>, Failure> {
        if self.is(Flaw::ReadsUnconfirmed) {
            return Ok(self.know(region, |known| known.records.clone()));
        }
        let epoch = self.know(region, |known| known.epoch);
        self.storage.with(region, |region| {
            if region.led == (epoch, self.number) { Ok(region.records()) } else { Err(region.refused()) }
        })
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, Failure> {
        let newest = self.storage.with(region, |region| region.led.0);
        let first = self.know(region, |known| *known.newest.get_or_insert(newest));
        Ok(if self.is(Flaw::KeepsNewestEpoch) { first } else { newest })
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
        if self.is(Flaw::DeletesBeforeManifest) {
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
        if self.is(Flaw::SharesInstallation) {
            return self.open(region, epoch).await.map(drop);
        }
        self.storage.with(region, |region| Err(region.refused()))
    }
}
