//! Busy datanodes on the real SDK, against which the simulated ones are checked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use datanode::prelude::*;
use metasrv_tests::advertised::open_addr;
use metasrv_tests::load::node::BUSY_READS;
use parking_lot::{Mutex, MutexGuard};

/// The state of a fleet's regions, from the SDK's calls of `set_role`.
#[derive(Default)]
pub struct Roles {
    /// Whether the datanodes stop writing when a lease expires, also on a storage that fences.
    pub needs_leases: bool,
    /// Whether the datanodes declare that their storage fences.
    pub fences: bool,
    /// Number of writable regions.
    pub writable: AtomicU64,
    /// Number of times that a region's lease has expired.
    pub expired: AtomicU64,
}

/// Starts the datanodes with these ids, with the SDK's default options.
pub fn start(ids: impl Iterator<Item = u64>, peers: &[String], roles: &Arc<Roles>) -> Vec<HeartbeatTask> {
    let start = |id| {
        let client = MetaClient::try_new(MetaClientConfig::new(peers, Role::Datanode, id));
        let regions = Arc::new(BusyRegions { roles: Arc::clone(roles), ..BusyRegions::default() });
        let mut options =
            HeartbeatTaskOptions::new(client.expect("addresses of replicas"), open_addr(), regions);
        options.declares_fencing = Some(roles.fences);
        let task = HeartbeatTask::try_new(options).expect("valid options");
        task.start();
        task
    };
    ids.map(start).collect()
}

/// Regions without data, which report reads in every second heartbeat.
#[derive(Default)]
struct BusyRegions {
    /// Whether each open region is writable.
    open: Mutex<BTreeMap<RegionId, bool>>,
    roles: Arc<Roles>,
    reports: AtomicU64,
}

impl BusyRegions {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<RegionId, bool>> {
        self.open.lock()
    }
}

#[async_trait]
impl RegionServer for BusyRegions {
    async fn open_for_writing(&self, request: &datanode::OpenRequest) -> Result<(), RegionError> {
        self.open(request.region, OpenOptions::new(request.epoch)).await
    }

    async fn open(&self, region: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        self.lock().entry(region).or_default();
        Ok(())
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        let was_writable = self.lock().remove(&region).unwrap_or_default();
        self.roles.writable.fetch_sub(was_writable.into(), Ordering::Relaxed);
        Ok(())
    }

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    async fn set_role(&self, region: RegionId, _: Epoch, role: RegionRole) {
        let is_writable = role == RegionRole::Writer;
        let Some(was_writable) = self.lock().get_mut(&region).map(|it| std::mem::replace(it, is_writable))
        else {
            return;
        };
        self.roles.writable.fetch_add(is_writable.into(), Ordering::Relaxed);
        self.roles.writable.fetch_sub(was_writable.into(), Ordering::Relaxed);
        self.roles
            .expired
            .fetch_add((was_writable && role == RegionRole::ReadOnly).into(), Ordering::Relaxed);
    }

    fn stats(&self) -> Vec<RegionStat> {
        let report = self.reports.fetch_add(1, Ordering::Relaxed);
        let stat = |region: &RegionId| RegionStat {
            region: *region,
            rcus: BUSY_READS * i64::from((region.0 + report).is_multiple_of(2)),
            wcus: 0,
            approximate_bytes: 4 << 20,
            engine: "mito".to_owned(),
        };
        self.lock().keys().map(stat).collect()
    }

    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: "bench".to_owned(), fences: true })
    }

    fn writes_until_refused(&self) -> bool {
        !self.roles.needs_leases
    }
}
