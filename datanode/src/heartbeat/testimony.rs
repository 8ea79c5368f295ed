//! Tells a new leader what it needs to rule out a rollback of the metadata store: the last stamp that this process has
//! received, and which of its leases are still valid.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use metasrv_proto::admin::{LeaseReport, Stamp};
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse};

use crate::lease::alive_keeper::RegionAliveKeeper;

/// Maximum number of regions in a [`LeaseReport`].
const MAX_LAPSED_REGIONS: usize = 1_000;

/// The last stamp, and whether the leader wants reports of the leases.
#[derive(Default)]
pub(crate) struct Testimony {
    stamp: Mutex<Option<Stamp>>,
    is_report_wanted: AtomicBool,
}

impl Testimony {
    /// Records a response. Returns whether the leader waits for a report that the request did not have.
    pub(crate) fn record(&self, response: &HeartbeatResponse) -> bool {
        if let Some(stamp) = &response.stamp {
            *self.stamp.lock() = Some(**stamp);
        }
        // A response to a reply, or a pushed one, does not tell whether the leader still wants reports.
        let is_wanted = response.lease_report_wanted;
        (is_wanted || response.region_lease.is_some())
            && !self.is_report_wanted.swap(is_wanted, Ordering::Relaxed)
            && is_wanted
    }

    /// Completes a request whose regions have been listed already. A lease that is valid now was thus not lost before.
    pub(crate) fn add_to(
        &self,
        request: &mut HeartbeatRequest,
        keeper: &RegionAliveKeeper,
        is_handshake: bool,
    ) {
        if is_handshake {
            request.stamp = self.stamp.lock().map(Box::new);
        }
        // The check takes time for every open region, and no lease on a storage that fences is held back.
        let may_be_held = request.storage.as_ref().is_none_or(|it| !it.fences || !it.writes_until_refused());
        if (is_handshake && may_be_held) || self.is_report_wanted.load(Ordering::Relaxed) {
            let lapsed_region_ids = keeper.lapsed_regions(MAX_LAPSED_REGIONS);
            request.lease_report =
                lapsed_region_ids.map(|lapsed_region_ids| Box::new(LeaseReport { lapsed_region_ids }));
        }
    }
}
