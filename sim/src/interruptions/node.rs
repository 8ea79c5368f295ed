//! A datanode process of the interruption test, and the calls that clients make to it.
//!
//! Clients call the service directly and ignore the routes. They try every region that the process has open for a key, as a client
//! with an outdated route might.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use datanode::{
    HeartbeatTask, HeartbeatTaskOptions, RegionAliveKeeper, RegionId, RegionRole, RegionServer, TaskEnd,
};
use metasrv_client::{MetaClient, MetaClientConfig};
use metasrv_proto::admin::key_value_server::KeyValue;
use metasrv_proto::admin::{GetRequest, PutRequest};
use metasrv_proto::meta::Role;
use metasrv_tls::Dialer;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Code, Request};

use super::cluster::{REPLICA, TIMING};
use super::gate::CLIENT;
use super::history::History;
use super::{Datanode, Gate, Storage};
use crate::host::HostClock;
use crate::net::NetworkOf;
use crate::replica;
use crate::trace::Trace;

const PORT: u16 = 4000;

/// Deadline of a client's call, in virtual time. A put that waits for its region to become writable ends with an unknown outcome.
const CALL_TIMEOUT: Duration = Duration::from_millis(10);

/// One process of a datanode.
pub(super) struct Node {
    id: u64,
    fences: bool,
    history: Rc<RefCell<History>>,
    trace: Trace,
    pub running: OnceCell<Running>,
}

/// The parts of a process that has started.
pub(super) struct Running {
    pub task: HeartbeatTask,
    pub service: Arc<dyn KeyValue>,
    keeper: Arc<RegionAliveKeeper>,
    regions: Arc<dyn RegionServer>,
}

/// The name of a datanode's machine.
pub(super) fn host_name(node: u64) -> String {
    format!("d{node}")
}

impl Node {
    pub fn new(id: u64, fences: bool, history: Rc<RefCell<History>>, trace: Trace) -> Node {
        Node { id, fences, history, trace, running: OnceCell::new() }
    }

    /// The main function of the process. Returns only after a failure.
    pub async fn run(
        &self,
        storage: &dyn Storage,
        gate: Gate,
        network: NetworkOf,
        clock: Arc<HostClock>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let incoming = network.listen(PORT);
        let mut config =
            MetaClientConfig::new([format!("{REPLICA}:{}", replica::PORT)], Role::Datanode, self.id);
        config.dialer = Dialer::over(Arc::new(network));
        let client = MetaClient::try_new(config)?;
        let Datanode { regions, service } = storage.start(self.id, client.clone(), gate).await?;
        let address = format!("{}:{PORT}", host_name(self.id));
        let mut options = HeartbeatTaskOptions::new(client, address, Arc::clone(&regions));
        options.declares_fencing = Some(self.fences);
        options.interval = TIMING.heartbeat_interval;
        let task = HeartbeatTask::with_clock(options, clock)?;
        let keeper = Arc::clone(task.keeper());
        let service = service(Arc::clone(&keeper));
        let task = &self.running.get_or_init(|| Running { task, service, keeper, regions }).task;
        task.start();
        // The port serves no calls. The leader probes it to detect a dead or paused process.
        let port = Server::builder().add_routes(Routes::default()).serve_with_incoming(incoming);
        tokio::select! {
            biased;
            end = task.ended() => match end {
                // The test has requested an orderly stop.
                TaskEnd::Stopped => std::future::pending().await,
                end => Err(format!("the heartbeat task ended: {end:?}").into()),
            },
            end = port => Err(format!("the port closed: {end:?}").into()),
        }
    }

    /// Whether this process may write to the region under this epoch.
    pub fn leads(&self, region: u64, epoch: u64) -> bool {
        let open = self.running.get().and_then(|running| running.keeper.region(RegionId(region)));
        open.is_some_and(|open| open.epoch().0 == epoch && open.role() == RegionRole::Writer)
    }

    /// The regions that the storage reports as open.
    pub fn open_regions(&self) -> Vec<u64> {
        let stats = self.running.get().map(|running| running.regions.stats()).unwrap_or_default();
        stats.iter().map(|stat| stat.region.0).collect()
    }

    /// Reads a key strictly from each of `regions` that has it. Returns whether any read succeeded.
    pub async fn get(&self, regions: &[u64], key: &'static str) -> bool {
        let mut answered = false;
        for (service, region_id) in self.serving(regions, key) {
            let began = self.history.borrow_mut().now();
            let request = Request::new(GetRequest { region_id, key: key.into(), max_age_ms: None });
            let Ok(Ok(response)) = timeout(CALL_TIMEOUT, CLIENT.scope((), service.get(request))).await else {
                continue;
            };
            // No put has the value 0, so a damaged value is reported as a wrong one.
            let value =
                response.into_inner().value.map(|bytes| bytes.try_into().map_or(0, u64::from_be_bytes));
            self.history.borrow_mut().read(key, began, value, &self.describe(region_id));
            answered = true;
        }
        answered
    }

    /// Writes a new value of a key to each of `regions` that has it. Returns whether any put was acknowledged.
    pub async fn put(&self, regions: &[u64], key: &'static str) -> bool {
        let mut acknowledged = false;
        for (service, region_id) in self.serving(regions, key) {
            let value = self.history.borrow_mut().begin_put(key);
            let request = PutRequest { region_id, key: key.into(), value: value.to_be_bytes().to_vec() };
            let outcome =
                match timeout(CALL_TIMEOUT, CLIENT.scope((), service.put(Request::new(request)))).await {
                    Ok(Ok(response)) => {
                        let epoch = response.into_inner().epoch;
                        self.history.borrow_mut().acknowledged(key, value, epoch, &self.describe(region_id));
                        acknowledged = true;
                        format!("acknowledged under epoch {epoch}")
                    }
                    Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                        self.history.borrow_mut().refused(key, value);
                        format!("refused: {}", status.message())
                    }
                    Ok(Err(status)) => format!("unknown: {}", status.message()),
                    Err(_) => "timed out".to_owned(),
                };
            self.trace
                .say("client", &format!("put {key}={value} to {}: {outcome}", self.describe(region_id)));
        }
        acknowledged
    }

    fn serving(&self, regions: &[u64], key: &str) -> Vec<(&dyn KeyValue, u64)> {
        let Some(Running { keeper, service, .. }) = self.running.get() else { return Vec::new() };
        let has_key = |region: &&u64| keeper.covers(RegionId(**region), key.as_bytes()).is_ok();
        regions.iter().filter(has_key).map(|region| (&**service, *region)).collect()
    }

    fn describe(&self, region: u64) -> String {
        format!("region {region} on {}", host_name(self.id))
    }
}
