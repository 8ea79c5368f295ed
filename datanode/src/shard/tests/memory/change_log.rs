//! The change log of the store in memory.

use std::collections::VecDeque;
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::Instant;

use super::{Database, Memory, Tx};
use crate::shard::{ChangeLog, Claim, KeyRange, LogEntry, LogHead, LogPage, LogPosition, Result, Store as _};
use crate::{Epoch, RegionId};

const MAX_ENTRIES: usize = 50;

/// Small, so that most tests read several pages.
const PAGE_ENTRIES: usize = 4;

#[derive(Clone)]
pub struct Log {
    epoch: Epoch,
    range: KeyRange,
    end: LogPosition,
    inherited: Option<(Epoch, LogPosition)>,
    tailed_until: Option<Instant>,
    entries: VecDeque<LogEntry>,
}

impl Log {
    pub fn append(&mut self, change: Option<Vec<u8>>) {
        if self.tailed_until.is_none() {
            return;
        }
        let position = LogPosition::new(self.end.index + 1, rand::random());
        let previous = std::mem::replace(&mut self.end, position);
        self.entries.extend(change.map(|change| LogEntry::new(previous, position, change)));
        if self.entries.len() > MAX_ENTRIES {
            self.entries.pop_front();
        }
    }
}

impl Database {
    fn page(&self, region: RegionId, after: Option<u64>) -> LogPage {
        let epoch = self.regions.get(&region).map_or(Epoch(0), |(owner, _)| owner.epoch);
        let log = self.logs.get(&region).filter(|log| log.epoch == epoch);
        let head =
            log.map(|log| LogHead::new(log.range.clone(), log.tailed_until.map(|_| log.end), log.inherited));
        let entries = log.into_iter().flat_map(|log| &log.entries);
        let entries = entries.filter(|entry| after.is_some_and(|after| entry.position.index > after));
        let page = LogPage::new(epoch, head, entries.take(PAGE_ENTRIES).cloned().collect());
        LogPage { stored_state: (!self.serials.is_empty()).then(|| self.stored_state(region)), ..page }
    }
}

impl Memory {
    /// Returns the number of entries in all logs.
    pub fn logged_changes(&self) -> usize {
        self.database.lock().logs.values().map(|log| log.entries.len()).sum()
    }
}

#[async_trait]
impl ChangeLog<Tx> for Memory {
    async fn raise_and_inherit(&self, claim: Claim, range: &KeyRange) -> Result<bool> {
        let replaced = self.database()?.page(claim.region, None).epoch;
        self.raise(claim).await?;
        let (inherits_any_log, mut database) = (self.link().inherits_any_log, self.database.lock());
        let Some(log) = database.logs.get_mut(&claim.region).filter(|log| log.range == *range) else {
            return Ok(false);
        };
        if log.epoch < claim.epoch && (log.epoch == replaced || inherits_any_log) {
            (log.inherited, log.epoch) = (Some((log.epoch, log.end)), claim.epoch);
        }
        Ok(log.epoch == claim.epoch)
    }

    async fn start_log(&self, claim: Claim, range: &KeyRange) -> Result<()> {
        self.begin(claim).await?;
        let mut database = self.database()?;
        if database.logs.get(&claim.region).is_none_or(|log| log.epoch != claim.epoch || log.range != *range)
        {
            let (inherited, tailed_until, entries) = Default::default();
            let (epoch, range, end) = (claim.epoch, range.clone(), LogPosition::new(0, rand::random()));
            database.logs.insert(claim.region, Log { epoch, range, end, inherited, tailed_until, entries });
        }
        Ok(())
    }

    async fn begin_logged(&self, claim: Claim) -> Result<(Tx, bool)> {
        let tx = self.begin(claim).await?;
        let is_tailed =
            self.database()?.logs.get(&claim.region).is_some_and(|log| log.tailed_until.is_some());
        Ok((Tx { is_unlogged: !is_tailed, ..tx }, is_tailed))
    }

    fn append(&self, tx: &mut Tx, change: Option<Vec<u8>>) {
        tx.append = Some(change);
    }

    async fn tail(&self, region: RegionId, time: Duration) -> Result<()> {
        if let Some(log) = self.database()?.logs.get_mut(&region) {
            let before = log.tailed_until;
            log.tailed_until = before.max(Some(Instant::now() + time));
            if before.is_none() {
                log.append(None);
            }
        }
        Ok(())
    }

    async fn begin_snapshot(&self, region: RegionId) -> Result<(Tx, LogPage)> {
        let database = self.database()?;
        let tx = Tx::new(self, Claim::new(0, region, Epoch(0), 1), 0);
        Ok((Tx { snapshot: Some(database.rows.clone()), ..tx }, database.page(region, None)))
    }

    async fn read_log(&self, region: RegionId, after: Option<u64>) -> Result<LogPage> {
        Ok(self.database()?.page(region, after))
    }

    async fn sweep(&self) -> Result<()> {
        let Database { regions, logs, .. } = &mut *self.database()?;
        logs.retain(|region, log| log.epoch == regions[region].0.epoch);
        for log in logs.values_mut() {
            if log.tailed_until.take_if(|until| *until < Instant::now()).is_some() {
                log.entries.clear();
            }
        }
        Ok(())
    }
}
