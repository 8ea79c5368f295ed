//! A simulated sidecar with `--work`: the real SDK on a second storage, under a new automatic id at each start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use datanode::{
    Epoch, HeartbeatTask, HeartbeatTaskOptions, OpenOptions, OpenRequest, RegionAliveKeeper, RegionError,
    RegionId, RegionRole, RegionServer, RegionStat, new_incarnation,
};
use metasrv_client::{MetaClient, MetaClientConfig};
use metasrv_proto::admin::certify_end_request::How;
use metasrv_proto::admin::{CertifyEndRequest, CreateKeyspaceRequest};
use metasrv_proto::meta::Role;
use metasrv_tls::Dialer;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use crate::datanode::{Common, Process};
use crate::host::true_time;
use crate::net::NetworkOf;

/// The workers' keyspace, which is also the id of their storage.
pub const KEYSPACE: &str = "jobs";

/// Number of regions in that keyspace.
pub const REGIONS: u32 = 8;

/// Interval between two work calls of a region.
const WORK_INTERVAL: Duration = Duration::from_millis(200);

/// The way in which an application fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Defect {
    /// Each work call returns an error.
    WorkFails,
    /// Each open and each work call returns an error.
    OpenFails,
    /// The first work call ends the process.
    Crashes,
}

/// The state that the workers share with the run.
#[derive(Clone, Default)]
pub struct Jobs(Arc<Mutex<JobsState>>);

/// The content of [`Jobs`].
#[derive(Default)]
pub struct JobsState {
    /// The defect of the application on each host that has one.
    pub defects: BTreeMap<String, Defect>,
    /// The true time of each region's last successful call.
    pub worked_at: BTreeMap<u64, Duration>,
}

impl Jobs {
    /// Locks the state.
    pub fn state(&self) -> MutexGuard<'_, JobsState> {
        self.0.lock()
    }
}

/// The main function of a worker's process.
pub async fn run(process: Arc<Process>, network: NetworkOf, common: Common, jobs: Jobs) {
    let why = live(&process, network, &common, jobs)
        .await
        .err()
        .unwrap_or_else(|| "its application has crashed".to_owned());
    common.trace.say(&process.host, &format!("the worker ends: {why}"));
}

async fn live(process: &Process, network: NetworkOf, common: &Common, jobs: Jobs) -> Result<(), String> {
    let mut config = MetaClientConfig::new(common.peers.clone(), Role::Datanode, process.node);
    config.dialer = Dialer::over(Arc::new(network));
    let client = MetaClient::try_new(config).map_err(|error| error.to_string())?;
    let app =
        Arc::new(App { host: process.host.clone(), jobs, open: Mutex::default(), keeper: OnceLock::new() });
    let mut options =
        HeartbeatTaskOptions::new(client.clone(), format!("{}:7001", process.host), app.clone());
    let incarnation = new_incarnation();
    (options.interval, options.incarnation) = (common.interval, Some(incarnation));
    let task = HeartbeatTask::with_clock(options.with_keyspaces([KEYSPACE]), process.clock.clone());
    let task = task.map_err(|error| error.to_string())?;
    process.attach(task.keeper());
    app.keeper.get_or_init(|| Arc::downgrade(task.keeper()));
    task.start();
    while app.jobs.state().worked_at.is_empty() && client.keyspaces().show(KEYSPACE).await.is_err() {
        let request = CreateKeyspaceRequest {
            name: KEYSPACE.to_owned(),
            hashed: true,
            regions: REGIONS,
            by_sidecar: true,
            ..Default::default()
        };
        // Another worker may be faster.
        let _ = client.keyspaces().create(request).await;
        sleep(WORK_INTERVAL).await;
    }
    let suspects = app.work(task.keeper()).await;
    task.stop();
    process.detach();
    let end = CertifyEndRequest {
        node_id: process.node,
        node_epoch: incarnation.epoch,
        incarnation_nonce: incarnation.nonce,
        how: Some(How::ExitCode(1)),
        installation: client.installation(),
        ..CertifyEndRequest::default()
    };
    client
        .certify_crash(
            &metasrv_proto::admin::CertifyCrashRequest {
                end: Some(end),
                suspect_region_ids: suspects,
                ..Default::default()
            },
            Duration::from_secs(2),
        )
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}

struct App {
    host: String,
    jobs: Jobs,
    open: Mutex<BTreeSet<RegionId>>,
    keeper: OnceLock<Weak<RegionAliveKeeper>>,
}

impl App {
    fn regions(&self) -> MutexGuard<'_, BTreeSet<RegionId>> {
        self.open.lock()
    }

    fn defect(&self) -> Option<Defect> {
        self.jobs.state().defects.get(&self.host).copied()
    }

    /// Calls the application for each region with a lease, until it crashes. Returns the regions of the last calls.
    async fn work(&self, keeper: &RegionAliveKeeper) -> Vec<u64> {
        loop {
            sleep(WORK_INTERVAL).await;
            let (mut leased, defect) = (self.regions().clone(), self.defect());
            leased.retain(|region| keeper.write_guard(*region).is_ok());
            if defect == Some(Defect::Crashes) && !leased.is_empty() {
                return leased.iter().map(|region| region.0).collect();
            }
            for region in leased {
                keeper.record_call(region, Instant::now(), defect.map(|_| "work returned status 500"));
                self.jobs.state().worked_at.extend(defect.is_none().then(|| (region.0, true_time())));
            }
        }
    }
}

#[async_trait]
impl RegionServer for App {
    async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        Ok(())
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let keeper = self.keeper.get().and_then(Weak::upgrade);
        if let Some(keeper) = keeper.filter(|_| self.defect() == Some(Defect::OpenFails)) {
            let error = RegionError::new("open returned status 500");
            keeper.record_call(request.region, Instant::now(), Some(&error.message));
            return Err(error);
        }
        self.regions().insert(request.region);
        Ok(())
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.regions().remove(&region);
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        self.regions().iter().map(|region| RegionStat { region: *region, ..RegionStat::default() }).collect()
    }

    fn storage(&self) -> Option<datanode::Storage> {
        Some(datanode::Storage { id: KEYSPACE.to_owned(), fences: false })
    }

    fn abilities(&self) -> datanode::Abilities<'_> {
        datanode::Abilities::default().with_slow_stop().without_stored_regions().with_call_reports(true)
    }

    fn takes_ranges(&self) -> bool {
        true
    }
}
