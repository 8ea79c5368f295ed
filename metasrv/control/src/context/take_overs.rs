//! The regions that still have to take over keys from another region after a split or merge.

use std::collections::BTreeMap;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::BootTime;

use metasrv_leader::Leader;

/// The regions whose routes name a take-over.
#[derive(Default)]
pub struct TakeOvers {
    pub pending: BTreeMap<RegionId, PendingTakeOver>,
}

/// The leader's knowledge of one unfinished take-over.
#[derive(Default)]
pub struct PendingTakeOver {
    /// The epoch of the take-over, if this leader stored it.
    pub stored_here: Option<u64>,
    /// The epoch of the take-over that fails, and when the first failure was seen or the last undo was tried.
    pub failing: Option<(u64, BootTime)>,
}

impl TakeOvers {
    /// Records a split or merge that this leader has stored.
    pub fn record_stored(&mut self, region: RegionId, epoch: Epoch) {
        self.pending.insert(region, PendingTakeOver { stored_here: Some(epoch.0), failing: None });
    }

    /// Returns whether the take-over of this region has failed at least once.
    pub fn has_failed(&self, region: RegionId) -> bool {
        self.pending.get(&region).is_some_and(|pending| pending.failing.is_some())
    }

    /// Returns a region that keeps failing to take keys over from `source`.
    pub fn failing_taker(&self, leader: &Leader, source: RegionId) -> Option<RegionId> {
        let mut failing = self.pending.iter().filter(|(_, it)| it.failing.is_some()).map(|(id, _)| *id);
        failing.find(|id| {
            let part =
                leader.nodes().find_route(*id).and_then(|(_, route)| route.attributes.takes_over.clone());
            part.is_some_and(|part| part.region_id == source.0)
        })
    }
}
