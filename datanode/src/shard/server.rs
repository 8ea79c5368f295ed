//! The [`RegionServer`] behind a [`Node`](super::Node): it opens, loads and closes regions.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::served::SERVER_INSTANCE_PREFIX;
use parking_lot::RwLock;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::blocking::{free_state, poll_blocking};
use super::error::{catch_panic, within};
use super::following::Copies;
use super::kind::check_range;
use super::metrics::{Metrics, Operation};
use super::region::Region;
use super::rewinds::required_by;
use super::{Claim, Error, KeyRange, KeyspaceKind, NodeOptions, Result, Serial, Serials, Shard, Store};
use crate::{
    Abilities, DurableState, Following, OpenOptions, OpenRequest, Position, Progress, RegionAliveKeeper,
    RegionError, RegionRole, RegionServer, RegionStat, Storage, StorageCheck,
};

/// Time limit for each commit that claims a region when it is opened.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for beginning or ending the transaction of a load. It is short, because the connection may be dead.
const LOAD_STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit of one probe of the store.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) type Tx<S> = <<S as Shard>::Store as Store>::Tx;

pub(crate) struct Server<S: Shard> {
    pub(crate) store: Arc<S::Store>,
    pub(super) options: NodeOptions,
    pub(super) installation: AtomicU64,
    /// The keeper of the node's heartbeat task, which owns this server.
    pub(super) keeper: OnceLock<Weak<RegionAliveKeeper>>,
    pub(super) copies: Copies<S>,
    pub(super) metrics: Arc<Metrics>,
    process: u64,
    instance: Option<String>,
    /// The last serial that any region of this process has used.
    last_serial: AtomicU64,
    /// Limits the concurrent loads of owned regions.
    loads: Semaphore,
    regions: RwLock<HashMap<RegionId, Arc<Region<S>>>>,
}

impl<S: Shard> Server<S> {
    pub(crate) fn new(store: S::Store, options: NodeOptions) -> Server<S> {
        let process = rand::random_range(1..1 << 63);
        let max_loads = store.max_concurrent_loads().unwrap_or(usize::MAX).clamp(1, Semaphore::MAX_PERMITS);
        Server {
            instance: store.instance().map(|instance| format!("{SERVER_INSTANCE_PREFIX}{instance}")),
            store: Arc::new(store),
            options,
            installation: AtomicU64::new(0),
            keeper: OnceLock::new(),
            copies: Copies::new(),
            metrics: Arc::new(Metrics::new(&Operation::OF_SHARDS)),
            process,
            last_serial: AtomicU64::new(0),
            loads: Semaphore::new(max_loads),
            regions: RwLock::default(),
        }
    }

    pub(crate) fn claim(&self, installation: u64, region: RegionId, epoch: Epoch) -> Claim {
        Claim::new(installation, region, epoch, self.process)
    }

    pub(super) fn region(&self, id: RegionId) -> Option<Arc<Region<S>>> {
        self.regions.read().get(&id).cloned()
    }

    pub(super) fn regions(&self) -> Vec<Arc<Region<S>>> {
        self.regions.read().values().cloned().collect()
    }

    /// Loads a region's state in a fenced transaction. Returns `None` if the store was rewound or repaired since it
    /// committed `serial`.
    pub(crate) async fn load(&self, claim: Claim, range: &KeyRange, serial: u64) -> Result<Option<S>> {
        let began = Instant::now();
        let load = async {
            let _permit = self.loads.acquire().await.map_err(Error::failed)?;
            let tx = self.begin_load(claim).await?;
            let load = load_state(&tx, claim.region, claim.epoch, range, "owner");
            let state = within(self.options.load_timeout, "Shard::load", Box::pin(load)).await?;
            let Some(serials) = self.store.serials() else { return Ok(Some(state)) };
            let stored = within(LOAD_STEP_TIMEOUT, "ending the load", serials.end_load(claim, tx)).await?;
            if stored.confirms(serial) {
                return Ok(Some(state));
            }
            free_state(Some(state));
            Ok(None)
        };
        let loaded = load.await;
        self.metrics.observe(Operation::Load, began, loaded.as_ref().err());
        loaded
    }

    /// Begins a fenced transaction, which resolves the outcome of every earlier commit of the region.
    pub(super) async fn begin_load(&self, claim: Claim) -> Result<Tx<S>> {
        within(LOAD_STEP_TIMEOUT, "beginning a transaction", Box::pin(self.store.begin(claim))).await
    }

    pub(super) fn next_serial(&self) -> u64 {
        self.last_serial.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Commits a new serial, which proves that everything that a load then reads is durable. Returns the new
    /// serial, which is 0 if the store has none, and the previous one. A new serial would hide a rewind, so the
    /// store must have the `required` states.
    pub(super) async fn renew_serial(
        &self,
        claim: Claim,
        range: &KeyRange,
        required: &[(RegionId, DurableState)],
        limit: Duration,
    ) -> Result<(u64, Serial)> {
        let Some(serials) = self.store.serials() else { return Ok((0, Serial::NONE)) };
        let serial = self.next_serial();
        let required = if serials.adopts_rewinds() { &[] } else { required };
        let renew = serials.renew_serial_above(required, claim, S::KEYSPACE, range, serial);
        Ok((serial, within(limit, "renewing the serial in the store", renew).await?))
    }

    /// Returns the region's newest epoch. Discards the state and fails if the store no longer has that state. The
    /// caller must limit the time.
    pub(super) async fn confirm(&self, serials: &dyn Serials<Tx<S>>, region: &Region<S>) -> Result<Epoch> {
        let expected = region.serial();
        let (newest, stored) = catch_panic("reading the serial", serials.newest_serial(region.claim)).await?;
        if newest <= region.claim.epoch {
            region.check_serial(expected, stored)?;
        }
        Ok(newest)
    }

    /// Returns the kind of keyspace that the store's rows have, if it is known.
    pub(super) async fn stored_kind(&self) -> Result<Option<KeyspaceKind>> {
        within(PROBE_TIMEOUT, "reading the keyspace's kind", self.store.keyspace_kind(S::KEYSPACE)).await
    }

    pub(super) async fn probe(&self) -> Result<()> {
        let installation = self.installation.load(Ordering::Relaxed);
        within(PROBE_TIMEOUT, "the probe of the store", self.store.probe(installation)).await
    }

    /// Returns whether this node reports storage checks to metasrv.
    pub(super) fn has_check(&self) -> bool {
        self.options.probe_interval.is_some() && self.store.storage_check().is_some()
    }

    /// Fences the region, and the source if `request` has a take-over. Rows do not name their region, so none has
    /// to move. `limit` applies to each commit.
    pub(super) async fn acquire(
        &self,
        claim: Claim,
        range: Option<&KeyRange>,
        request: Option<&OpenRequest>,
        limit: Duration,
    ) -> Result<()> {
        const STEP: &str = "raising the epoch in the store";
        let source =
            request.and_then(|it| Some((it.take_over.as_ref()?.from, it.source_epoch()?, it.is_merge)));
        let log = self.log().zip(range);
        let has_log = match log {
            Some((log, range)) if request.is_none_or(|request| request.take_over.is_none()) => {
                within(limit, STEP, log.raise_and_inherit(claim, range)).await?
            }
            _ => within(limit, STEP, self.store.raise(claim)).await.map(|()| false)?,
        };
        if let Some((region, epoch, is_merge)) = source {
            match within(limit, STEP, self.store.raise(Claim { region, epoch, ..claim })).await {
                // The source of a split has an owner of its own, which has fenced the old writer.
                Err(Error::Fenced { newest }) if !is_merge && newest >= epoch => {}
                raised => raised?,
            }
        }
        if let Some(range) = range {
            within(limit, STEP, self.store.record_range(claim, S::KEYSPACE, range)).await?;
        }
        // A new log starts last, because the steps above fence other regions that could write to its range.
        match log {
            Some((log, range)) if !has_log => within(limit, STEP, log.start_log(claim, range)).await,
            _ => Ok(()),
        }
    }

    pub(super) fn remove(&self, id: RegionId) -> Option<Arc<Region<S>>> {
        let removed = self.regions.write().remove(&id);
        removed.inspect(|region| region.close())
    }
}

/// Calls [`Shard::load`], and logs how long it took.
pub(super) async fn load_state<S: Shard>(
    tx: &Tx<S>,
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
        let range = request.range.as_ref();
        range.map_or(Ok(()), |range| check_range(S::KEYSPACE, S::KIND, range))?;
        if request.is_upgrade {
            self.demote(request.region).await;
        }
        self.remove(request.region);
        let copy = self.copies.remove(request.region);
        let claim = self.claim(request.installation, request.region, request.epoch);
        let required = required_by(request);
        let rewind = Box::pin(self.find_rewind(&required, CLAIM_TIMEOUT)).await?;
        if let Some(finding) = rewind.as_ref().filter(|_| !self.adopts_rewinds()) {
            return Err(RegionError::behind(finding));
        }
        Box::pin(self.acquire(claim, range, Some(request), CLAIM_TIMEOUT)).await?;
        // An open without a range only fences a region that was dropped or merged.
        let Some(range) = range else { return Ok(()) };
        let (serial, _) = self.renew_serial(claim, range, &required, CLAIM_TIMEOUT).await?;
        if rewind.is_some() {
            self.note_adoption(request.region);
        }
        let region = Region::new(claim, range.clone(), serial, self.options.max_queued_writes);
        let promoted = match copy {
            Some(copy) => Box::pin(self.promote(&copy, claim, range, serial)).await,
            None => None,
        };
        let state = match promoted {
            Some(state) => Some(state),
            None => Box::pin(self.load(claim, range, serial)).await?,
        };
        // A region without a state is reloaded by its next request, or by `verify_regions`.
        if let Some(state) = state {
            region.set_state(state);
        }
        self.regions.write().insert(request.region, Arc::new(region));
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

    async fn flush(&self, region: RegionId) -> Result<(), RegionError> {
        self.check_hand_over(region).await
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
        let progress = self.store.serials().map(|_| self as &dyn Progress);
        let (recovery, catalog) = (self.store.recovery(), self.store.catalog());
        let (storage_origin, storage_instance) = (self.store.origin(), self.instance.as_deref());
        let identity = Abilities { storage_origin, storage_instance, ..Abilities::default() };
        Abilities { recovery, catalog, progress, storage_check, following, ..identity }
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    fn writes_until_refused(&self) -> bool {
        self.store.writes_until_refused()
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, RegionError> {
        Ok(match self.store.serials().zip(self.region(region)) {
            Some((serials, owned)) => self.confirm(serials, &owned).await?,
            None => self.store.newest_epoch(region).await?,
        })
    }
}

impl<S: Shard> Progress for Server<S> {
    fn served(&self) -> Vec<(RegionId, DurableState)> {
        self.regions().iter().map(|region| (region.claim.region, region.served())).collect()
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
