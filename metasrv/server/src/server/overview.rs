//! The `Overview` gRPC service, which feeds web consoles.
//!
//! A replica builds one snapshot per second for all readers, and none while there is no reader. Each reader
//! is sent the difference between the newest snapshot and the last one it received, so a slow reader needs no
//! queue.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, unfold};
use metasrv_console::Fleet;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_proto::admin::overview_server::Overview;
use metasrv_proto::admin::{
    EtcdState, FindRegionsRequest, FindRegionsResponse, GetStatusRequest, ListBusiestRegionsRequest,
    ListBusiestRegionsResponse, ListHotRegionsRequest, ListHotRegionsResponse, ReadNodeRecordsRequest,
    ReadNodeRecordsResponse, StatsRecord, WatchOverviewRequest, WatchOverviewResponse,
};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::Store;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use super::admin::AdminService;
use super::fleet::FleetSampler;
use super::shutdown::wait_for;
use super::{grpc_status, node_records, regions};
use crate::heartbeat::service::ReplicaState;

/// Interval between overview snapshots. It doubles in an overload, which stays within the timeout of readers.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before the first snapshot after a leadership change, which lets datanodes connect to the new leader.
const TAKEOVER_DELAY: Duration = Duration::from_millis(200);

/// Maximum number of concurrent overview streams. Each replica and each `metactl console` opens one.
const MAX_READERS: usize = 64;

/// Maximum number of regions in a `FindRegions` response. Each takes less than 2 KiB, and clients accept 4
/// MiB.
const MAX_FOUND_REGIONS: usize = 2_000;

/// Number of regions in the list of a datanode's busiest regions.
const BUSIEST_REGION_COUNT: usize = 10;

struct OverviewSnapshot {
    replica: WatchOverviewResponse,
    fleet: Option<Fleet>,
}

impl OverviewSnapshot {
    fn is_summed(&self) -> bool {
        self.fleet.as_ref().is_some_and(|fleet| fleet.head.summed)
    }
}

/// Implements the `Overview` gRPC service.
pub struct OverviewService {
    shared: Arc<ReplicaState>,
    store: Arc<dyn Store>,
    keys: Keys,
    closed: watch::Receiver<bool>,
    /// The latest snapshot. `None` while there is no reader.
    state: watch::Sender<Option<Arc<OverviewSnapshot>>>,
    reader_added: Arc<Notify>,
    /// Tracks the demand for per-node details: each reader that is not brief holds a receiver.
    nodes_wanted: watch::Sender<()>,
}

impl OverviewService {
    /// Creates the service. All streams end when `closed` becomes true.
    pub fn new(
        shared: Arc<ReplicaState>,
        store: Arc<dyn Store>,
        keys: Keys,
        closed: watch::Receiver<bool>,
    ) -> OverviewService {
        OverviewService {
            shared,
            store,
            keys,
            closed,
            state: watch::Sender::new(None),
            reader_added: Arc::default(),
            nodes_wanted: watch::Sender::new(()),
        }
    }

    /// Returns the background task that builds the snapshots. The task never ends.
    pub fn publish(&self, admin: Arc<AdminService>) -> impl Future<Output = ()> + use<> {
        let (shared, state, reader_came) =
            (Arc::clone(&self.shared), self.state.clone(), Arc::clone(&self.reader_added));
        let nodes_wanted = self.nodes_wanted.clone();
        async move {
            let (mut leadership, mut sampler) = (shared.leader.clone(), FleetSampler::default());
            loop {
                while state.is_closed() {
                    state.send_replace(None);
                    sampler = FleetSampler::default();
                    reader_came.notified().await;
                }
                let status = admin.assessed_status(&GetStatusRequest { allow_follower: true }).await;
                let fleet =
                    timeout(SNAPSHOT_INTERVAL, sampler.sample(&shared, &status, nodes_wanted.is_closed()))
                        .await
                        .ok()
                        .flatten();
                let replica = WatchOverviewResponse {
                    status: Some(status),
                    members: admin.members(),
                    etcd: etcd_state(&shared),
                    fleet: None,
                };
                let made = OverviewSnapshot { replica, fleet };
                let is_summed = made.is_summed();
                state.send_replace(Some(Arc::new(made)));
                let pause =
                    if shared.metrics.lags.is_shedding() { SNAPSHOT_INTERVAL * 2 } else { SNAPSHOT_INTERVAL };
                tokio::select! {
                    () = reader_came.notified(), if is_summed => {}
                    () = sleep(pause) => {}
                    Ok(()) = leadership.changed() => sleep(TAKEOVER_DELAY).await,
                }
            }
        }
    }

    async fn find(&self, wanted: FindRegionsRequest) -> Result<FindRegionsResponse, Status> {
        let limit = usize::try_from(wanted.limit).unwrap_or(usize::MAX);
        if limit == 0 || limit.max(wanted.region_ids.len()) > MAX_FOUND_REGIONS || wanted.writers.len() > 6 {
            let rule = format!(
                "limit must be 1 to {MAX_FOUND_REGIONS}, with at most {MAX_FOUND_REGIONS} region_ids and 6 writers"
            );
            return Err(Status::invalid_argument(rule));
        }
        let leader = grpc_status::require_leader(&self.shared)?;
        let found = tokio::task::spawn_blocking(move || regions::find(&leader, &wanted, limit)).await;
        Ok(FindRegionsResponse { regions: found.map_err(|error| Status::internal(error.to_string()))? })
    }

    async fn hot(&self, request: ListHotRegionsRequest) -> Result<ListHotRegionsResponse, Status> {
        let leader = grpc_status::require_leader(&self.shared)?;
        let regions = regions::list_hot(&leader, self.shared.group.mailbox(), request).await?;
        Ok(ListHotRegionsResponse { regions })
    }

    async fn busiest(&self, node: NodeKey) -> Result<ListBusiestRegionsResponse, Status> {
        let stored = self.store.get(&self.keys.stats(&node)).await;
        let stored = stored.map_err(|error| {
            Status::unavailable(format!("cannot read the statistics of {node:#}: {error}"))
        })?;
        let record = stored.as_ref().map(record::decode::<StatsRecord>).transpose();
        let stats = record.map_err(|error| Status::data_loss(error.to_string()))?.unwrap_or_default().stats;
        let at_ms = stats.last().map_or(0, |stat| stat.timestamp_ms);
        let mut latest = BTreeMap::new();
        latest.extend(stats.into_iter().flat_map(|stat| stat.regions).map(|it| (it.region_id, it)));
        let mut regions: Vec<_> = latest.into_values().filter(|it| it.rcus > 0 || it.wcus > 0).collect();
        regions.sort_by_key(|region| Reverse(region.rcus.saturating_add(region.wcus)));
        regions.truncate(BUSIEST_REGION_COUNT);
        Ok(ListBusiestRegionsResponse { regions, at_ms })
    }
}

fn etcd_state(shared: &ReplicaState) -> Option<EtcdState> {
    shared.election.as_ref().map(|_| EtcdState {
        latency_us: u64::try_from(shared.view.borrow().read_latency.as_micros()).unwrap_or(u64::MAX),
        size_bytes: u64::try_from(shared.metrics.etcd_size.get()).unwrap_or(0),
        quota_bytes: u64::try_from(shared.metrics.etcd_quota.get()).unwrap_or(0),
    })
}

#[tonic::async_trait]
impl Overview for OverviewService {
    type WatchStream = BoxStream<'static, Result<WatchOverviewResponse, Status>>;

    async fn watch(
        &self,
        request: Request<WatchOverviewRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        if self.state.receiver_count() >= MAX_READERS {
            let why = format!(
                "this replica already serves its limit of {MAX_READERS} consoles; stop a `metactl console`"
            );
            return Err(Status::resource_exhausted(why));
        }
        let brief = request.get_ref().brief;
        let claim = (!brief).then(|| self.nodes_wanted.subscribe());
        let mut states = self.state.subscribe();
        states.mark_changed();
        self.reader_added.notify_one();
        let messages = unfold((states, None, claim), move |(mut states, sent, claim)| async move {
            states.changed().await.ok()?;
            let suffices = |state: &Option<Arc<OverviewSnapshot>>| {
                state.as_ref().is_some_and(|it| brief || !it.is_summed())
            };
            let state = states.wait_for(suffices).await.ok()?.clone()?;
            let told = state.fleet.as_ref().map(if brief { Fleet::brief } else { Fleet::clone });
            let fleet = told.as_ref().map(|fleet| fleet.changes_since(sent.as_ref()));
            Some((Ok(WatchOverviewResponse { fleet, ..state.replica.clone() }), (states, told, claim)))
        });
        Ok(Response::new(messages.take_until(wait_for(self.closed.clone())).boxed()))
    }

    async fn find_regions(
        &self,
        request: Request<FindRegionsRequest>,
    ) -> Result<Response<FindRegionsResponse>, Status> {
        grpc_status::count_and_respond(&self.shared, "find_regions", self.find(request.into_inner()).await)
    }

    async fn list_busiest_regions(
        &self,
        request: Request<ListBusiestRegionsRequest>,
    ) -> Result<Response<ListBusiestRegionsResponse>, Status> {
        let ListBusiestRegionsRequest { cluster_id, node_id } = request.into_inner();
        let result = self.busiest(NodeKey::datanode(ClusterId(cluster_id), NodeId(node_id))).await;
        grpc_status::count_and_respond(&self.shared, "list_busiest_regions", result)
    }

    async fn list_hot_regions(
        &self,
        request: Request<ListHotRegionsRequest>,
    ) -> Result<Response<ListHotRegionsResponse>, Status> {
        grpc_status::count_and_respond(&self.shared, "list_hot_regions", self.hot(request.into_inner()).await)
    }

    async fn read_node_records(
        &self,
        request: Request<ReadNodeRecordsRequest>,
    ) -> Result<Response<ReadNodeRecordsResponse>, Status> {
        let result = node_records::read(self.store.as_ref(), &self.keys, request.into_inner()).await;
        grpc_status::count_and_respond(&self.shared, "read_node_records", result)
    }
}
