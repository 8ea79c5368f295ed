//! The calls through which a service gives and reads the evidence of whether it can serve.

use metasrv_core::id::{Epoch, RegionId};
use tokio::time::Instant;

use super::RegionAliveKeeper;
use crate::lease::requests::{MAX_ERROR_BYTES, RequestKind, TrackedRequest};
use crate::lease::truncate_error;
use crate::lease::write_health::WriteHealth;

impl RegionAliveKeeper {
    /// Returns the results of the latest storage checks, and the regions whose requests are stuck or fail.
    ///
    /// Use it for a status page or metrics. Do not fail a liveness probe on it: a restart does not repair the
    /// storage, and an outage would restart every datanode.
    pub fn write_health(&self) -> WriteHealth {
        self.health.snapshot()
    }

    /// Begins to track a client's request. Call this once the request is admitted, and then record its outcome.
    ///
    /// If a region's requests keep failing for five seconds, the cluster is unhealthy. If all reads or all writes
    /// fail in most regions of this datanode, it is impaired.
    pub fn track_request(&self, region: RegionId, kind: RequestKind) -> TrackedRequest<'_> {
        self.health.requests.begin(region, kind)
    }

    /// Records the result of a call of the application. Does nothing without the ability `with_call_reports`.
    #[doc(hidden)]
    pub fn record_call(&self, region: RegionId, began: Instant, error: Option<&str>) {
        let error = error.map(|error| truncate_error(error, MAX_ERROR_BYTES));
        if self.health.calls.lock().as_mut().is_some_and(|calls| calls.record(region, began, error)) {
            self.health.changed.notify_one();
        }
    }

    /// Like [`record_call`](Self::record_call), for a health check of the whole application. With `is_proof`, a success
    /// counts as that of a call.
    #[doc(hidden)]
    pub fn record_check(&self, began: Instant, error: Option<&str>, is_proof: bool) {
        let error = error.map(|error| truncate_error(error, MAX_ERROR_BYTES));
        if self.health.calls.lock().as_mut().is_some_and(|calls| calls.record_check(began, error, is_proof)) {
            self.health.changed.notify_one();
        }
    }

    /// Reports that an open region lacks part of its data, or withdraws that report with `None`.
    ///
    /// The region keeps serving, but the cluster is unhealthy. `metactl region accept-loss` opens the region again,
    /// with [`OpenRequest::loss_accepted`](crate::OpenRequest::loss_accepted). The report ends with `epoch`.
    pub fn set_damage(&self, region: RegionId, epoch: Epoch, damage: Option<String>) {
        self.health.requests.set_damage(region, epoch, damage);
    }

    /// Returns the reason why this process has not shown yet that it can serve. Fail a readiness probe while there
    /// is one, so that a rolling restart stops at a wrong address, certificate or mount.
    ///
    /// The process must pass one storage check, and the metasrv leader must reach its port, unless a firewall keeps
    /// the leader from all ports. From then on the result stays `None`, also during an outage. The only exception is
    /// a node of the shard layer, which is not ready while its keyspace is missing or on another storage.
    pub fn readiness_obstacle(&self) -> Option<String> {
        self.health.readiness_obstacle(self.server.abilities().storage_check.is_some())
    }
}
