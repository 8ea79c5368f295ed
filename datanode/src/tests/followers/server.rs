//! A region server that can follow, records its calls, and has no data.

use std::collections::BTreeSet;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};

use super::*;
use crate::{Abilities, Following, RegionRole, RegionServer, RegionStat, Storage};

/// The behaviour of a [`CopyServer`], which a test may change at any time.
pub struct Script {
    pub can_follow: bool,
    pub fences: bool,
    pub serves_reads: bool,
    /// Duration of an open as a candidate.
    pub load_time: Duration,
    /// Duration of an open as a leader.
    pub open_time: Duration,
    pub follow_time: Duration,
    pub load_result: Result<(), RegionError>,
    pub follow_result: Result<FollowOutcome, RegionError>,
}

impl Default for Script {
    fn default() -> Script {
        Script {
            can_follow: true,
            fences: true,
            serves_reads: true,
            load_time: Duration::ZERO,
            open_time: Duration::ZERO,
            follow_time: Duration::ZERO,
            load_result: Ok(()),
            follow_result: Ok(FollowOutcome::Current),
        }
    }
}

#[derive(Default)]
pub struct CopyServer {
    script: Mutex<Script>,
    /// The calls that have begun, such as `load 1@5` for an open of region 1 as a candidate under epoch 5.
    calls: Mutex<Vec<String>>,
    busy: Mutex<BTreeSet<RegionId>>,
    /// The calls that began during another call for the same region.
    pub overlaps: Mutex<Vec<String>>,
}

/// Marks a region as busy until it is dropped.
struct Running<'a>(&'a CopyServer, RegionId);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().remove(&self.1);
    }
}

impl CopyServer {
    pub fn script(&self) -> MutexGuard<'_, Script> {
        self.script.lock()
    }

    /// Returns and forgets the recorded calls.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock())
    }

    /// Like [`Self::take`], without the calls of `follow`.
    pub fn take_changes(&self) -> Vec<String> {
        self.take().into_iter().filter(|call| !call.starts_with("follow")).collect()
    }

    async fn call(&self, region: RegionId, call: String, time: impl Fn(&Script) -> Duration) {
        if !self.busy.lock().insert(region) {
            self.overlaps.lock().push(call.clone());
        }
        self.calls.lock().push(call);
        let (_running, time) = (Running(self, region), time(&self.script()));
        if !time.is_zero() {
            sleep(time).await;
        }
    }
}

#[async_trait]
impl RegionServer for CopyServer {
    async fn open(&self, region: RegionId, options: crate::OpenOptions) -> Result<(), RegionError> {
        self.call(region, format!("load {region}@{}", options.epoch), |script| script.load_time).await;
        self.script().load_result.clone()
    }

    async fn open_for_writing(&self, request: &crate::OpenRequest) -> Result<(), RegionError> {
        let (region, epoch) = (request.region, request.epoch);
        let call = if request.is_upgrade { "upgrade" } else { "open" };
        self.call(region, format!("{call} {region}@{epoch}"), |script| script.open_time).await;
        if let Some(source) = request.take_over.as_ref().filter(|_| self.script().fences) {
            self.call(source.from, format!("open {}@{}", source.from, source.epoch), |script| {
                script.open_time
            })
            .await;
        }
        Ok(())
    }

    async fn read_up_to(
        &self,
        region: RegionId,
        position: Option<crate::Position>,
    ) -> Result<Option<crate::Position>, RegionError> {
        self.call(region, format!("catch up {region}"), |_| MILLI).await;
        Ok(position)
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.call(region, format!("close {region}"), |_| MILLI).await;
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }

    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: "shared".to_owned(), fences: self.script().fences })
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    fn abilities(&self) -> Abilities<'_> {
        let none = Abilities::default();
        if self.script().can_follow { none.with_following(self) } else { none }
    }
}

#[async_trait]
impl Following for CopyServer {
    async fn follow(
        &self,
        region: RegionId,
        epoch: Epoch,
        range: Option<&KeyRange>,
    ) -> Result<FollowOutcome, RegionError> {
        let end =
            range.map(|range| format!(" to {}", String::from_utf8_lossy(&range.end))).unwrap_or_default();
        self.call(region, format!("follow {region}@{epoch}{end}"), |script| script.follow_time).await;
        self.script().follow_result.clone()
    }

    fn serves_reads(&self) -> bool {
        self.script().serves_reads
    }
}
