//! Busy datanodes on the real SDK, against which the simulated ones are checked.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use datanode::prelude::*;
use metasrv_tests::advertised::open_addr;
use metasrv_tests::load::node::BUSY_READS;
use metasrv_tests::replica::Replica;

/// Starts the datanodes with the ids from 1 to `nodes`, with the SDK's default options.
pub fn start(nodes: u64, replicas: &[Replica]) -> Vec<HeartbeatTask> {
    let peers: Vec<String> = replicas.iter().map(Replica::addr).collect();
    let start = |id| {
        let client = MetaClient::try_new(MetaClientConfig::new(&peers, Role::Datanode, id));
        let regions = Arc::new(BusyRegions::default());
        let options = HeartbeatTaskOptions::new(client.expect("addresses of replicas"), open_addr(), regions);
        let task = HeartbeatTask::try_new(options).expect("valid options");
        task.start();
        task
    };
    (1..=nodes).map(start).collect()
}

/// Regions without data, which report reads in every second heartbeat.
#[derive(Default)]
struct BusyRegions {
    open: Mutex<BTreeSet<RegionId>>,
    reports: AtomicU64,
}

impl BusyRegions {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<RegionId>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl RegionServer for BusyRegions {
    async fn open(&self, region: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        self.lock().insert(region);
        Ok(())
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.lock().remove(&region);
        Ok(())
    }

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    fn stats(&self) -> Vec<RegionStat> {
        let report = self.reports.fetch_add(1, Ordering::Relaxed);
        let stat = |region: &RegionId| RegionStat {
            region: *region,
            rcus: BUSY_READS * i64::from((region.0 + report).is_multiple_of(2)),
            wcus: 0,
            approximate_bytes: 4 << 20,
            engine: "mito".to_owned(),
        };
        self.lock().iter().map(stat).collect()
    }

    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: "bench".to_owned(), fences: true })
    }

    fn writes_until_refused(&self) -> bool {
        true
    }
}
