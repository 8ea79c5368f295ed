//! The read-only copies that one datanode process keeps in memory, and the storage's side of `Following`.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use datanode::{Epoch, FollowOutcome, Following, KeyRange, RegionError, RegionId};
use metasrv_core::follower::WARM_INTERVALS;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt as _;

use crate::host::true_time;
use crate::plant::Plant;
use crate::storage::Storage;

/// Interval between two calls of `follow` for one region.
pub const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

/// Longest time that a copy takes to load, in milliseconds. It spans several of the planner's rounds, so that a
/// leader that does not wait for a new copy is noticed.
const MAX_LOAD_MS: u64 = 1_500;

/// Share of `follow` calls that fail until the storage heals. The SDK then loads the copy again.
const FAILING_SHARE: f64 = 0.01;

/// The copies of one process.
pub struct Copies {
    node: u64,
    storage: Storage,
    plant: Option<Plant>,
    open: Mutex<BTreeMap<u64, OpenCopy>>,
}

#[derive(Default)]
struct OpenCopy {
    pairs: BTreeMap<u8, u64>,
    has_followed: bool,
    /// Number of `follow` calls that have succeeded without reading, because of the bug `WarmWhileLoading`.
    skipped: u32,
}

/// An event in the life of a copy, for the invariants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyEvent {
    /// The datanode that has the copy.
    pub node: u64,
    /// The copy's region.
    pub region: u64,
    /// What happened.
    pub kind: CopyEventKind,
}

/// The kinds of [`CopyEvent`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyEventKind {
    /// A `follow` succeeded.
    Followed {
        /// The epoch of the call.
        epoch: u64,
        /// True time at which the call began.
        began: Duration,
    },
    /// A `follow` failed, or the copy was opened again, so it is not warm.
    Interrupted,
    /// The SDK closed the copy.
    Closed,
}

impl Copies {
    /// Creates the empty set of a new process.
    pub fn new(node: u64, storage: Storage, plant: Option<Plant>) -> Copies {
        Copies { node, storage, plant, open: Mutex::default() }
    }

    /// Opens a copy, which is empty until its first `follow`. A region that is open already needs no load.
    pub async fn open(&self, region: u64, is_open: bool) {
        self.record(region, CopyEventKind::Interrupted);
        if !is_open {
            sleep_between(0, MAX_LOAD_MS).await;
        }
        self.copies().entry(region).or_default();
    }

    /// Forgets a region's copy, because the region is opened for writing. Writers read the storage itself.
    pub fn promote(&self, region: u64) {
        if let Some(copy) = self.copies().remove(&region) {
            self.record(region, CopyEventKind::Interrupted);
            self.storage.follower_log(|log| log.promotions += u64::from(copy.has_followed));
        }
    }

    /// Discards a region's copy, if there is one.
    pub fn close(&self, region: u64) {
        if self.copies().remove(&region).is_some() {
            self.record(region, CopyEventKind::Closed);
        }
    }

    /// Returns a key's value in a copy, or 0 if the copy or the key is missing.
    pub fn value(&self, region: u64, key: u8) -> u64 {
        self.copies().get(&region).and_then(|copy| copy.pairs.get(&key)).copied().unwrap_or(0)
    }

    /// Returns the regions that have a copy, in ascending order.
    pub fn regions(&self) -> Vec<u64> {
        self.copies().keys().copied().collect()
    }

    fn record(&self, region: u64, kind: CopyEventKind) {
        self.storage.follower_log(|log| log.events.push(CopyEvent { node: self.node, region, kind }));
    }

    fn copies(&self) -> MutexGuard<'_, BTreeMap<u64, OpenCopy>> {
        self.open.lock()
    }

    /// Returns whether a planted bug makes this `follow` succeed without reading.
    fn skips(&self, region: u64) -> bool {
        match (self.plant, self.copies().get_mut(&region)) {
            (Some(Plant::FollowReadsNothing), _) => rand::rng().random_bool(0.1),
            (Some(Plant::WarmWhileLoading), Some(copy)) if copy.skipped < WARM_INTERVALS => {
                copy.skipped += 1;
                true
            }
            _ => false,
        }
    }

    /// Returns whether this `follow` fails. A copy's first one never does, so no copy is reported as failed.
    fn fails(&self, region: u64) -> bool {
        let has_followed = self.copies().get(&region).is_some_and(|copy| copy.has_followed);
        let is_healed = self.storage.catalog(|catalog| catalog.is_healed());
        has_followed && !is_healed && rand::rng().random_bool(FAILING_SHARE)
    }
}

#[async_trait]
impl Following for Copies {
    async fn follow(
        &self,
        RegionId(region): RegionId,
        epoch: Epoch,
        _: Option<&KeyRange>,
    ) -> Result<FollowOutcome, RegionError> {
        if self.skips(region) {
            return Ok(FollowOutcome::Current);
        }
        let began = true_time();
        // Processes run one after another within a tick, so their clocks can disagree on the order of two
        // events. Waiting for over two ticks puts the start of the call before the read on every clock.
        sleep_between(10, 20).await;
        if self.storage.hangs(self.node) && rand::rng().random_bool(0.5) {
            return Ok(FollowOutcome::Unavailable("the storage does not answer".to_owned()));
        }
        self.storage.reach(self.node).await;
        if self.fails(region) {
            self.record(region, CopyEventKind::Interrupted);
            return Err(RegionError::new("the log is damaged"));
        }
        let pairs = self.storage.pairs(|pairs| pairs.all(region));
        // Some calls are long enough for a put or a split to overtake them.
        let longest_ms = if rand::rng().random_bool(0.1) { 300 } else { 20 };
        sleep_between(0, longest_ms).await;
        let newest = self.storage.newest(region).unwrap_or(epoch.0);
        if newest != epoch.0 {
            return Ok(FollowOutcome::OtherEpoch(Epoch(newest)));
        }
        match self.copies().get_mut(&region) {
            Some(copy) => *copy = OpenCopy { pairs, has_followed: true, ..*copy },
            None => {
                let what = format!(
                    "datanode {} follows region {region}, which is not open as a candidate",
                    self.node
                );
                self.storage.follower_log(|log| log.broken.push(what));
            }
        }
        self.record(region, CopyEventKind::Followed { epoch: epoch.0, began });
        Ok(FollowOutcome::Current)
    }

    fn follow_interval(&self) -> Duration {
        FOLLOW_INTERVAL
    }
}

/// What the followers of all datanodes have done. The invariants drain the lists after each tick.
#[derive(Default)]
pub struct FollowerLog {
    /// Events since the last tick.
    pub events: Vec<CopyEvent>,
    /// Stale reads and breaches of the `Following` contract since the last tick.
    pub broken: Vec<String>,
    /// Number of reads that followers have served.
    pub reads: u64,
    /// Number of followers that became writers without a load.
    pub promotions: u64,
    /// Number of warm followers that the leader has removed while their datanode was usable.
    pub removals: u64,
}

async fn sleep_between(least_ms: u64, most_ms: u64) {
    let millis = rand::rng().random_range(least_ms..=most_ms);
    tokio::time::sleep(Duration::from_millis(millis)).await;
}
