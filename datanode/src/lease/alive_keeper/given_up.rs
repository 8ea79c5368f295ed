//! Giving up regions that this process can no longer write to, for example after a disk failure.
//!
//! A given-up region is listed in each heartbeat until it is closed or opened under a higher epoch. It is
//! first listed once its in-flight writes have finished or can no longer be acknowledged. The region's next
//! leader relies on that.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::GivenUpRegion;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::RegionAliveKeeper;
use crate::lease::truncate_error;
use crate::open_mode::OpenMode;

/// Maximum number of given-up regions in one heartbeat. The rest follow once these are closed.
const MAX_REPORTED_REGIONS: usize = 1_000;

/// Maximum length of the reason that is sent to metasrv, in bytes.
const MAX_REASON_BYTES: usize = 256;

/// The regions that this process has given up, with the reason for each.
#[derive(Default)]
pub(super) struct GivenUpRegions {
    regions: Mutex<BTreeMap<RegionId, GivenUpEntry>>,
    added: Notify,
}

struct GivenUpEntry {
    epoch: Epoch,
    why: String,
    /// Time at which the region's last write guard expires.
    until: BootTime,
    writes: WriteDrainState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteDrainState {
    /// The background task has not started to wait for the writes yet.
    NotStarted,
    Draining,
    Drained,
}

impl GivenUpRegions {
    fn regions(&self) -> MutexGuard<'_, BTreeMap<RegionId, GivenUpEntry>> {
        self.regions.lock()
    }
}

impl RegionAliveKeeper {
    /// Gives up a region that this process can no longer write to, for example after a disk failure.
    ///
    /// The keeper issues no more write guards under `epoch` or older epochs, and reports `why` (cut to 256
    /// bytes) to metasrv. metasrv then assigns the region to another datanode, or to this one under a higher
    /// epoch.
    ///
    /// Does nothing if this process does not own the region under `epoch`, or the region is already being
    /// moved.
    pub fn give_up(&self, region: RegionId, epoch: Epoch, why: impl Into<String>) {
        let Some(open) = self.region(region) else { return };
        if open.mode() != OpenMode::writer(epoch) || self.stopped(region) >= epoch {
            return;
        }
        let why = truncate_error(&why.into(), MAX_REASON_BYTES);
        tracing::error!(%region, %epoch, why, "giving up a region so that metasrv can reassign it");
        self.health.note_region_failure();
        self.stop(region, epoch);
        // Read the deadline after the stop, so that no guard can have a later one.
        let reason = GivenUpEntry { epoch, why, until: open.until(), writes: WriteDrainState::NotStarted };
        self.given_up.regions().insert(region, reason);
        self.given_up.added.notify_one();
    }

    /// Returns the given-up regions to list in a heartbeat, and forgets those that were closed or reopened.
    pub(crate) fn given_up(&self) -> Vec<GivenUpRegion> {
        let mut given_up = self.given_up.regions();
        if given_up.is_empty() {
            return Vec::new();
        }
        let open = self.open_regions();
        given_up.retain(|region, reason| open.get(*region).is_some_and(|open| open.epoch() == reason.epoch));
        let ended = given_up.iter().filter(|(_, reason)| reason.writes == WriteDrainState::Drained);
        let named = ended.take(MAX_REPORTED_REGIONS).map(|(region, GivenUpEntry { epoch, why, .. })| {
            GivenUpRegion { region_id: region.0, epoch: epoch.0, why: why.clone() }
        });
        named.collect()
    }

    /// Runs the background task that waits for the in-flight writes of each given-up region, and then
    /// triggers a heartbeat.
    pub(crate) async fn drain_given_up(self: Arc<Self>) {
        let mut ending = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                () = self.given_up.added.notified() => {
                    for (region, reason) in self.given_up.regions().iter_mut() {
                        if reason.writes == WriteDrainState::NotStarted {
                            reason.writes = WriteDrainState::Draining;
                            let (region, epoch, until) = (*region, reason.epoch, reason.until);
                            let (writes, left) = (self.writes(region), until.since(self.clock.now()));
                            ending.push(async move {
                                if let Some(writes) = writes {
                                    // After the lease deadline, every remaining write fails its final guard
                                    // check.
                                    let _ = tokio::time::timeout(left, writes.drained()).await;
                                }
                                (region, epoch)
                            });
                        }
                    }
                }
                Some((region, epoch)) = ending.next() => {
                    if let Some(reason) = self.given_up.regions().get_mut(&region).filter(|it| it.epoch == epoch) {
                        reason.writes = WriteDrainState::Drained;
                    }
                    self.report_now();
                }
            }
        }
    }
}
