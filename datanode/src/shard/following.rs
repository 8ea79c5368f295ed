//! The life of a node's read-only copies: opening, following, promotion and demotion.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use parking_lot::RwLock;
use tokio::time::{sleep, timeout};

use super::copy::{Log, Progress, RegionCopy};
use super::error::within;
use super::metrics::ReloadCause;
use super::server::Server;
use super::{Claim, Error, KeyRange, Result, Shard, Store as _};
use crate::open_mode::OpenAs;
use crate::{FollowOutcome, Following, RegionError};

/// Time for which opening a candidate waits for its load. metasrv undoes a migration after two minutes, so a
/// slower load continues in the background, and the promotion waits for it.
const OPEN_LOAD_WAIT: Duration = Duration::from_secs(60);

/// Time for which `follow` waits for a load. The SDK runs only a few `follow` calls at once.
const FOLLOW_LOAD_WAIT: Duration = Duration::from_millis(100);

/// Time limit of a migration's catch-up. Without fencing, metasrv undoes the migration after 2 s.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);

const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// The copies on a node.
pub(super) struct Copies<S: Shard> {
    by_id: RwLock<HashMap<RegionId, Arc<RegionCopy<S>>>>,
    /// The followed ranges by their start. An outdated entry only makes a read go to the owner.
    by_start: RwLock<BTreeMap<Vec<u8>, (KeyRange, RegionId)>>,
}

impl<S: Shard> Copies<S> {
    pub fn new() -> Copies<S> {
        Copies { by_id: RwLock::default(), by_start: RwLock::default() }
    }

    fn get(&self, region: RegionId) -> Option<Arc<RegionCopy<S>>> {
        self.by_id.read().get(&region).cloned()
    }

    /// Returns the follower that has `key`.
    pub fn find(&self, key: &[u8]) -> Option<(RegionId, Arc<RegionCopy<S>>)> {
        let region = {
            let by_start = self.by_start.read();
            let place = by_start.values().next()?.0.place(key).into_owned();
            let (_, (range, region)) = by_start.range(..=place).next_back()?;
            range.has_key(key).then_some(*region)?
        };
        Some((region, self.get(region)?))
    }

    fn insert(&self, region: RegionId, copy: RegionCopy<S>) -> Arc<RegionCopy<S>> {
        let copy = Arc::new(copy);
        self.by_id.write().insert(region, Arc::clone(&copy));
        copy
    }

    pub fn remove(&self, region: RegionId) -> Option<Arc<RegionCopy<S>>> {
        let removed = self.by_id.write().remove(&region)?;
        self.by_start.write().retain(|_, (_, id)| *id != region);
        Some(removed)
    }

    fn index(&self, region: RegionId, range: &KeyRange) {
        let mut by_start = self.by_start.write();
        if by_start.get(&range.start).is_none_or(|(indexed, id)| indexed != range || *id != region) {
            by_start.retain(|_, (_, id)| *id != region);
            by_start.insert(range.start.clone(), (range.clone(), region));
        }
    }
}

impl<S: Shard> Server<S> {
    /// Returns the store's log, if the service can use it.
    pub(super) fn log(&self) -> Option<&Log<'_, S>> {
        self.store.change_log().filter(|_| S::CODEC.is_some())
    }

    /// Ends the ownership of a region. Its state becomes a copy, unless a commit's outcome is unknown.
    pub(super) async fn demote(&self, id: RegionId) {
        let Some(region) = self.remove(id).filter(|_| self.log().is_some()) else { return };
        // A commit in progress holds the lock until its change is applied.
        let Ok(_turn) = timeout(self.options.commit_timeout, region.write_lock.lock()).await else { return };
        if let Some(state) = region.take_state() {
            self.copies.insert(id, RegionCopy::from_owner(&region, state));
        }
    }

    /// Opens a copy, and loads it unless it has a state. The copy stays empty if the owner has no log or the
    /// store is busy: a promotion can still load the region.
    pub(super) async fn open_copy(&self, region: RegionId, epoch: Epoch) -> Result<()> {
        let copy =
            self.copies.get(region).unwrap_or_else(|| self.copies.insert(region, RegionCopy::empty(region)));
        if copy.has_state() {
            return Ok(());
        }
        copy.start_load(&self.store, epoch, self.options.load_timeout).await;
        match copy.finish_load(OPEN_LOAD_WAIT).await {
            Err(Error::Retry(why)) => tracing::warn!(%region, %epoch, why, "could not preload a region"),
            finished => drop(finished?),
        }
        Ok(())
    }

    /// Brings a migration's candidate close to the end of the log. A failure only leaves more to the promotion.
    pub(super) async fn catch_up(&self, region: RegionId) {
        let Some((log, copy)) = self.log().zip(self.copies.get(region)) else { return };
        let catch_up = async {
            copy.finish_load(Duration::ZERO).await?;
            let epoch = self.store.newest_epoch(region).await?;
            copy.catch_up(log, epoch, None).await
        };
        if let Err(error) = within(CATCH_UP_WAIT, "catching up", catch_up).await {
            tracing::warn!(%region, %error, "could not catch up before the promotion");
        }
    }

    /// Returns the state of a region that `claim` has just acquired, if the copy and the log yield all of it.
    pub(super) async fn promote(
        &self,
        copy: &RegionCopy<S>,
        claim: Claim,
        range: &KeyRange,
        serial: u64,
    ) -> Option<S> {
        let (log, region, epoch) = (self.log()?, claim.region, claim.epoch);
        let catch_up = async {
            copy.abort_queued_load().await;
            copy.finish_load(self.options.load_timeout).await?;
            if !copy.has_state() {
                return Ok(Progress::Empty);
            }
            // Beginning a transaction resolves every earlier commit, so the log cannot grow afterwards.
            let tx = self.begin_load(claim).await?;
            if self.store.serials().is_some_and(|serials| !serials.serial_at_begin(&tx).confirms(serial)) {
                return Ok(Progress::Empty);
            }
            drop(tx);
            copy.catch_up(log, epoch, Some(range)).await
        };
        match catch_up.await {
            Ok(Progress::Current) => {
                tracing::info!(%region, %epoch, "promoted the copy of a region");
                return copy.take_state();
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%region, %epoch, %error, "could not promote the copy of a region"),
        }
        None
    }

    fn is_migration_target(&self, region: RegionId) -> bool {
        let open = self.keeper.get().and_then(Weak::upgrade).and_then(|keeper| keeper.region(region));
        open.is_some_and(|open| open.mode().kind == OpenAs::Candidate)
    }

    async fn follow_log(&self, region: RegionId, epoch: Epoch, range: &KeyRange) -> Result<FollowOutcome> {
        let copy = self.log().zip(self.copies.get(region));
        let (log, copy) =
            copy.ok_or_else(|| Error::Failed(format!("region {region} is not open as a copy")))?;
        // A second round catches up after a short load.
        for _ in 0..2 {
            if !copy.finish_load(FOLLOW_LOAD_WAIT).await? {
                break;
            }
            copy.renew(log).await;
            let is_freshly_loaded = copy.is_freshly_loaded();
            let progress = copy.catch_up(log, epoch, Some(range)).await?;
            if matches!(progress, Progress::Gap(_)) {
                self.metrics.count_reload(ReloadCause::FollowerGap);
            }
            match progress {
                Progress::Current => {
                    self.copies.index(region, range);
                    return Ok(FollowOutcome::Current);
                }
                Progress::OtherEpoch(newest) => return Ok(FollowOutcome::OtherEpoch(newest)),
                // An owner that may continue renews the serial, which ends this.
                Progress::Rewound => {
                    return Ok(FollowOutcome::Unavailable("the store has lost commits".to_owned()));
                }
                Progress::NoLog => {
                    return Err(Error::failed(
                        "the region's owner does not log its changes. Upgrade that datanode to a version \
                         with Shard::CODEC",
                    ));
                }
                // An error makes the SDK pause and report the copy. Otherwise it could load without end.
                Progress::Gap(why) if is_freshly_loaded => {
                    return Err(Error::Failed(format!("the copy could not catch up after its load: {why}")));
                }
                Progress::Empty | Progress::OtherRange | Progress::Gap(_) => {
                    copy.start_load(&self.store, epoch, self.options.load_timeout).await;
                }
            }
        }
        Ok(FollowOutcome::Unavailable("the region is being loaded".to_owned()))
    }
}

#[async_trait]
impl<S: Shard> Following for Server<S> {
    async fn follow(
        &self,
        region: RegionId,
        epoch: Epoch,
        range: Option<&KeyRange>,
    ) -> Result<FollowOutcome, RegionError> {
        let range = range.ok_or_else(|| RegionError::new("the region belongs to no keyspace"))?;
        match self.follow_log(region, epoch, range).await {
            Err(Error::Retry(why)) => Ok(FollowOutcome::Unavailable(why)),
            // An error would close the copy, and so fail the migration. The promotion can load the region instead.
            Err(error) if self.is_migration_target(region) => {
                Ok(FollowOutcome::Unavailable(error.to_string()))
            }
            followed => Ok(followed?),
        }
    }

    fn follow_interval(&self) -> Duration {
        self.options.follow_interval
    }
}

/// Periodically deletes the log entries that no copy needs.
pub(super) async fn sweep_logs<S: Shard>(server: Weak<Server<S>>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let Some(server) = server.upgrade() else { return };
        let Some(log) = server.log() else { return };
        if let Err(error) = within(SWEEP_INTERVAL, "sweeping the change logs", log.sweep()).await {
            tracing::warn!(%error, "could not sweep the change logs");
        }
    }
}
