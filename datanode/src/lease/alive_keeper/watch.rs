//! The keeper's background tasks, which detect expired leases and notify the region server of role changes.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;

use super::RegionAliveKeeper;
use crate::lease::region_lease::RegionLeaseHandle;
use crate::region_server::{RegionEventReceiver, RegionRole};

/// Maximum sleep between deadline checks. Tokio's timer stops while the machine is suspended, but leases keep
/// expiring.
const MAX_SLEEP: Duration = Duration::from_secs(1);

impl RegionAliveKeeper {
    /// Applies region events and watches lease deadlines, until all event senders are dropped.
    pub(crate) async fn watch_deadlines(self: Arc<Self>, mut events: RegionEventReceiver) {
        let mut deadlines = LeaseDeadlines::default();
        loop {
            let all = deadlines.watches_common.then(|| self.common_lease.until());
            let next = deadlines.earliest().into_iter().chain(all).min();
            let sleep = next.map_or(MAX_SLEEP, |at| at.since(self.clock.now()));
            tokio::select! {
                biased;
                event = events.recv() => match event {
                    Some(event) => self.apply_event(event),
                    None => return,
                },
                () = self.revived_notify.notified() => {}
                () = tokio::time::sleep(sleep.min(MAX_SLEEP)) => {}
            }
            self.check_deadlines(&mut deadlines);
        }
    }

    /// Starts watching regions that became writable, and queues a role update for each region whose lease may
    /// have expired.
    fn check_deadlines(&self, deadlines: &mut LeaseDeadlines) {
        let revived = std::mem::take(&mut *self.revived.lock());
        for region in revived {
            if let Some(at) = self.region(region).and_then(|open| open.start_watching()) {
                deadlines.add(at, region);
            }
            self.queue_role_update(region);
        }
        let now = self.clock.now();
        let all_may_write = now < self.common_lease.until();
        if deadlines.watches_common && !all_may_write {
            let open: Vec<RegionLeaseHandle> =
                self.open_regions().iter().map(|(_, open)| open.clone()).collect();
            for open in open {
                // A region that was renewed individually can outlast the common lease.
                if let Some(at) = open.start_watching() {
                    deadlines.add(at, open.region());
                }
                self.queue_role_update(open.region());
            }
        }
        deadlines.watches_common = all_may_write;
        while let Some(region) = deadlines.next_due(now) {
            let Some(open) = self.region(region) else { continue };
            match open.recheck_deadline() {
                Some(at) => deadlines.add(at, region),
                None => self.queue_role_update(region),
            }
        }
    }

    pub(super) fn queue_role_update(&self, region: RegionId) {
        self.pending_roles.lock().insert(region);
        self.roles_notify.notify_one();
    }

    /// Calls `set_role` for each role change, one at a time. A slow call delays only the later role
    /// notifications.
    pub(crate) async fn deliver_role_updates(self: Arc<Self>) {
        loop {
            self.roles_notify.notified().await;
            let untold = std::mem::take(&mut *self.pending_roles.lock());
            for region in untold {
                let Some((epoch, role)) = self.region(region).and_then(|open| open.take_role_change()) else {
                    continue;
                };
                match role {
                    RegionRole::Writer => tracing::info!(%region, %epoch, "region is writable"),
                    RegionRole::ReadOnly => {
                        tracing::warn!(%region, %epoch, "region is read-only until a lease is granted")
                    }
                    RegionRole::Stopped => {
                        tracing::info!(%region, %epoch, "region is permanently read-only under this epoch")
                    }
                }
                self.note_change();
                self.server.set_role(region, epoch, role).await;
            }
        }
    }
}

/// The deadlines of individually leased regions, earliest first.
#[derive(Default)]
struct LeaseDeadlines {
    individual: BinaryHeap<Reverse<(BootTime, RegionId)>>,
    /// Whether the common lease was valid at the last check, so that its expiry must be watched.
    watches_common: bool,
}

impl LeaseDeadlines {
    fn add(&mut self, at: BootTime, region: RegionId) {
        self.individual.push(Reverse((at, region)));
    }

    fn earliest(&self) -> Option<BootTime> {
        self.individual.peek().map(|Reverse((at, _))| *at)
    }

    fn next_due(&mut self, now: BootTime) -> Option<RegionId> {
        if self.earliest()? > now {
            return None;
        }
        self.individual.pop().map(|Reverse((_, region))| region)
    }
}
