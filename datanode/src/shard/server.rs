//! The [`RegionServer`] behind a [`Node`](super::Node): it opens, loads and closes regions.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use tokio::time::Instant;

use super::blocking::poll_blocking;
use super::error::within;
use super::following::Copies;
use super::region::Region;
use super::{Claim, Error, KeyRange, NodeOptions, Result, Shard, Store};
use crate::{
    Abilities, Following, OpenAs, OpenOptions, OpenRequest, Position, RegionError, RegionRole, RegionServer,
    RegionStat, Storage, StorageCheck,
};

/// Time limit for raising a region's epoch and recording its range.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit of one probe of the store.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Server<S: Shard> {
    pub(crate) store: Arc<S::Store>,
    pub(super) options: NodeOptions,
    pub(super) installation: AtomicU64,
    pub(super) copies: Copies<S>,
    process: u64,
    regions: RwLock<HashMap<RegionId, Arc<Region<S>>>>,
}

impl<S: Shard> Server<S> {
    pub(crate) fn new(store: S::Store, options: NodeOptions) -> Server<S> {
        let process = rand::random_range(1..1 << 63);
        Server {
            store: Arc::new(store),
            options,
            installation: AtomicU64::new(0),
            copies: Copies::new(),
            process,
            regions: RwLock::default(),
        }
    }

    pub(crate) fn claim(&self, installation: u64, region: RegionId, epoch: Epoch) -> Claim {
        Claim::new(installation, region, epoch, self.process)
    }

    pub(super) fn region(&self, id: RegionId) -> Option<Arc<Region<S>>> {
        self.regions.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    pub(super) fn regions(&self) -> Vec<Arc<Region<S>>> {
        self.regions.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// Loads a region's state in a fenced transaction. Beginning the transaction resolves the outcome of
    /// every earlier commit of the region.
    pub(crate) async fn load(&self, claim: Claim, range: &KeyRange) -> Result<S> {
        let load = async {
            let tx = self.store.begin(claim).await?;
            load_state(&tx, claim.region, claim.epoch, range, "owner").await
        };
        within(self.options.load_timeout, "Shard::load", Box::pin(load)).await
    }

    pub(super) async fn probe(&self) -> Result<()> {
        let installation = self.installation.load(Ordering::Relaxed);
        within(PROBE_TIMEOUT, "the probe of the store", self.store.probe(installation)).await
    }

    /// Returns whether this node reports storage checks to metasrv.
    pub(super) fn has_check(&self) -> bool {
        self.options.probe_interval.is_some() && self.store.storage_check().is_some()
    }

    /// Fences the region and the source of its take-over. Rows do not name their region, so none has to move.
    async fn acquire(&self, claim: Claim, request: &OpenRequest) -> Result<()> {
        let log = self.log().zip(request.range.as_ref());
        let has_log = match log {
            Some((log, range)) if request.take_over.is_none() => log.raise_and_inherit(claim, range).await?,
            _ => self.store.raise(claim).await.map(|()| false)?,
        };
        if let Some((part, epoch)) = request.take_over.as_ref().zip(request.source_epoch()) {
            match self.store.raise(Claim { region: part.from, epoch, ..claim }).await {
                // The source of a split has an owner of its own, which has fenced the old writer.
                Err(Error::Fenced { newest }) if !request.is_merge && newest >= epoch => {}
                raised => raised?,
            }
        }
        if let Some(range) = &request.range {
            self.store.record_range(claim, S::KEYSPACE, range).await?;
        }
        // A new log starts last, because the steps above fence other regions that could write to its range.
        match log {
            Some((log, range)) if !has_log => log.start_log(claim, range).await,
            _ => Ok(()),
        }
    }

    pub(super) fn remove(&self, id: RegionId) -> Option<Arc<Region<S>>> {
        let removed = self.regions.write().unwrap_or_else(PoisonError::into_inner).remove(&id);
        removed.inspect(|region| region.close())
    }
}

/// Calls [`Shard::load`], and logs how long it took.
pub(super) async fn load_state<S: Shard>(
    tx: &<S::Store as Store>::Tx,
    region: RegionId,
    epoch: Epoch,
    range: &KeyRange,
    role: &'static str,
) -> Result<S> {
    let began = Instant::now();
    let state = poll_blocking(Box::pin(S::load(tx, range))).await?;
    tracing::info!(%region, %epoch, role, elapsed = ?began.elapsed(), "loaded region");
    Ok(state)
}

#[async_trait]
impl<S: Shard> RegionServer for Server<S> {
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        if options.kind == OpenAs::Leader {
            return self.open_for_writing(&OpenRequest::new(region, options.epoch)).await;
        }
        self.demote(region).await;
        // Probe the store when opening a candidate, so that a migration to a node without store access fails
        // while the current owner still writes.
        self.probe().await?;
        if self.log().is_some() {
            self.open_copy(region, options.epoch).await?;
        }
        Ok(())
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        if request.is_upgrade {
            self.demote(request.region).await;
        }
        self.remove(request.region);
        let copy = self.copies.remove(request.region);
        let claim = self.claim(request.installation, request.region, request.epoch);
        within(CLAIM_TIMEOUT, "raising the epoch in the store", Box::pin(self.acquire(claim, request)))
            .await?;
        // An open without a range only fences a region that was dropped or merged.
        let Some(range) = &request.range else { return Ok(()) };
        let region = Region::new(claim, range.clone(), self.options.max_queued_writes);
        let promoted = match copy {
            Some(copy) => Box::pin(self.promote(&copy, claim, range)).await,
            None => None,
        };
        region.set_state(Some(match promoted {
            Some(state) => state,
            None => self.load(claim, range).await?,
        }));
        self.regions.write().unwrap_or_else(PoisonError::into_inner).insert(request.region, Arc::new(region));
        Ok(())
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.remove(region);
        self.copies.remove(region);
        Ok(())
    }

    async fn read_up_to(
        &self,
        region: RegionId,
        position: Option<Position>,
    ) -> Result<Option<Position>, RegionError> {
        self.catch_up(region).await;
        Ok(position)
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        self.regions().iter().map(|region| region.take_stat()).collect()
    }

    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: self.store.id(), fences: true })
    }

    fn abilities(&self) -> Abilities<'_> {
        let storage_check = self.has_check().then_some(self as &dyn StorageCheck);
        let following = self.log().map(|_| self as &dyn Following);
        Abilities { recovery: self.store.recovery(), storage_check, following, ..Abilities::default() }
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    fn writes_until_refused(&self) -> bool {
        true
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, RegionError> {
        Ok(self.store.newest_epoch(region).await?)
    }
}

#[async_trait]
impl<S: Shard> StorageCheck for Server<S> {
    async fn check_storage(&self) -> Result<(), RegionError> {
        let check = self.store.storage_check().ok_or_else(|| RegionError::new("the store has no check"))?;
        check.check_storage().await
    }

    fn idle_interval(&self) -> Duration {
        let wanted = self.store.storage_check().map(|check| check.idle_interval());
        wanted.max(self.options.probe_interval).unwrap_or_default()
    }

    fn last_write_age(&self) -> Option<Duration> {
        self.store.storage_check()?.last_write_age()
    }
}
