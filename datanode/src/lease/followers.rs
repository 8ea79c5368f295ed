//! [`FollowerTable`]: the followers of this datanode.
//!
//! Followers have no lease. They are kept apart from the open regions, so they affect neither the region set's
//! digest nor UDP renewals. Only the executor adds and removes them, as work in the region's queue.

pub(crate) mod follower;
pub(crate) mod guard;
pub(crate) mod report;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::Clock;
use metasrv_proto::admin::{FollowerSet, KeyRange};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::watch;

use self::follower::{CopyPhase, Follower};
use self::report::{FollowerLedger, ReportKind};
use crate::region_server::{RegionError, RegionServer};

/// Maximum number of followers on one datanode. A complete set then takes at most 1.4 MB, plus its errors.
const MAX_FOLLOWERS: usize = 50_000;

/// Limits of [`Following::follow_interval`](crate::Following::follow_interval).
const INTERVAL_LIMITS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(600));

/// The followers of a datanode whose region server offers [`Following`](crate::Following).
pub(crate) struct FollowerTable {
    entries: RwLock<Entries>,
    ledger: Arc<FollowerLedger>,
    clock: Arc<dyn Clock>,
    interval: Duration,
    serves_reads: bool,
    /// Whether the heartbeat task is ending. The flag is never cleared.
    closing: watch::Sender<bool>,
    warmed_up: watch::Sender<bool>,
}

#[derive(Default)]
struct Entries {
    /// Includes followers that have ended, until their last call into the region server has returned.
    followers: BTreeMap<RegionId, Arc<Follower>>,
    /// The number of running take-overs from each region.
    sources: BTreeMap<RegionId, usize>,
}

/// Prevents a new follower of a take-over's source, until it is dropped.
pub(crate) struct SourceReservation<'a> {
    table: &'a FollowerTable,
    source: RegionId,
}

impl FollowerTable {
    /// Creates an empty table, or returns `None` if the server cannot follow.
    pub(crate) fn new(server: &dyn RegionServer, fences: bool, clock: Arc<dyn Clock>) -> Option<Self> {
        let following = server.abilities().following?;
        Some(FollowerTable {
            entries: RwLock::default(),
            ledger: Arc::default(),
            clock,
            interval: following.follow_interval().clamp(INTERVAL_LIMITS.0, INTERVAL_LIMITS.1),
            serves_reads: fences && following.serves_reads(),
            closing: watch::Sender::new(false),
            warmed_up: watch::Sender::new(false),
        })
    }

    /// Returns a region's follower, unless it has ended.
    pub(crate) fn get(&self, region: RegionId) -> Option<Arc<Follower>> {
        self.entries().followers.get(&region).filter(|follower| follower.phase().is_some()).cloned()
    }

    /// Returns the ids of all followers, including those that are being closed.
    pub(crate) fn regions(&self) -> Vec<RegionId> {
        self.entries().followers.keys().copied().collect()
    }

    /// Adds a follower of a region that has none.
    ///
    /// # Errors
    /// Fails if the datanode is shutting down, has too many, or is taking keys over from the region.
    pub(crate) fn insert(
        &self,
        region: RegionId,
        epoch: Epoch,
        range: Option<KeyRange>,
        phase: CopyPhase,
    ) -> Result<Arc<Follower>, RegionError> {
        let mut entries = self.entries_mut();
        if *self.closing.borrow() {
            return Err(RegionError::new("the datanode is shutting down"));
        }
        if entries.sources.contains_key(&region) {
            return Err(RegionError::new(
                "another region on this datanode is taking over keys of this region; retry later",
            ));
        }
        if entries.followers.len() >= MAX_FOLLOWERS {
            return Err(RegionError::new(format!(
                "the datanode has reached its limit of {MAX_FOLLOWERS} followers; add datanodes"
            )));
        }
        let (ledger, clock) = (Arc::clone(&self.ledger), Arc::clone(&self.clock));
        let follower = Arc::new(Follower::new(region, epoch, range, phase, self.interval, ledger, clock));
        entries.followers.insert(region, Arc::clone(&follower));
        Ok(follower)
    }

    /// Removes a follower that has ended.
    pub(crate) fn remove(&self, follower: &Arc<Follower>) {
        let mut entries = self.entries_mut();
        if entries.followers.get(&follower.region).is_some_and(|known| Arc::ptr_eq(known, follower)) {
            entries.followers.remove(&follower.region);
        }
    }

    /// Reserves the source of a take-over, and returns its follower if it has one.
    pub(crate) fn reserve_source(&self, source: RegionId) -> (SourceReservation<'_>, Option<Arc<Follower>>) {
        let mut entries = self.entries_mut();
        *entries.sources.entry(source).or_default() += 1;
        (SourceReservation { table: self, source }, entries.followers.get(&source).cloned())
    }

    /// Permanently refuses new followers, and has the executor close the existing ones.
    pub(crate) fn begin_closing(&self) {
        self.closing.send_replace(true);
    }

    /// Ends all followers without closing them, because the executor has stopped.
    pub(crate) fn abandon(&self) {
        self.begin_closing();
        let followers = std::mem::take(&mut self.entries_mut().followers);
        followers.values().for_each(|follower| follower.end());
    }

    /// Waits until [`begin_closing`](Self::begin_closing) has been called.
    pub(crate) async fn closing_begun(&self) {
        // The table owns the sender, so the channel stays open.
        let _ = self.closing.subscribe().wait_for(|is_closing| *is_closing).await;
    }

    pub(crate) fn set_warmed_up(&self) {
        if self.warmed_up.send_if_modified(|is_warm| !std::mem::replace(is_warm, true)) {
            tracing::info!(followers = self.entries().followers.len(), "the datanode has warmed up");
        }
    }

    pub(crate) fn warmed_up(&self) -> watch::Receiver<bool> {
        self.warmed_up.subscribe()
    }

    pub(crate) fn is_warmed_up(&self) -> bool {
        *self.warmed_up.borrow()
    }

    /// Returns the set that a request of this kind must carry, if any.
    pub(crate) fn report(&self, kind: ReportKind) -> Option<FollowerSet> {
        let set = self.ledger.report(kind, !self.is_warmed_up(), self.clock.now())?;
        let max_lag = self.entries().followers.values().filter_map(|it| it.status()?.lag).max();
        let max_lag_ms = u64::try_from(max_lag.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        Some(FollowerSet { max_lag_ms, ..set })
    }

    /// Schedules a complete set, because the metasrv leader has lost track of the followers.
    pub(crate) fn request_full_list(&self) {
        self.ledger.request_full_list(self.clock.now());
    }

    /// Waits until there is something to report.
    pub(crate) async fn changed(&self) {
        self.ledger.changed().await;
    }

    fn entries(&self) -> RwLockReadGuard<'_, Entries> {
        self.entries.read()
    }

    fn entries_mut(&self) -> RwLockWriteGuard<'_, Entries> {
        self.entries.write()
    }
}

impl Drop for SourceReservation<'_> {
    fn drop(&mut self) {
        let sources = &mut self.table.entries_mut().sources;
        match sources.get_mut(&self.source) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(sources.remove(&self.source)),
        }
    }
}
