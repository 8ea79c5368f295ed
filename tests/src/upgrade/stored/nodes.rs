//! Datanodes on the SDK, with regions that are nothing but their epochs. A call for a region can be made to stand still, in all of
//! them, so that a migration stays where it is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::{
    Epoch, HeartbeatTask, HeartbeatTaskOptions, OpenOptions, OpenRequest, Position, RegionError, RegionId,
    RegionRole, RegionServer, RegionStat,
};
use metasrv_client::{MetaClient, MetaClientConfig};
use metasrv_proto::meta::Role;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// What can be made to stand still.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Call {
    /// A target opens the region.
    Open,
    /// A source writes down what is left.
    Flush,
    /// Somebody gives the region up.
    Close,
    /// A source stops to write.
    Downgrade,
    /// A target begins to lead.
    Upgrade,
}

type Held = Arc<watch::Sender<BTreeSet<(Call, u64)>>>;

/// The datanodes.
pub struct Nodes {
    peers: Vec<String>,
    held: Held,
    tasks: BTreeMap<u64, HeartbeatTask>,
}

impl Nodes {
    /// Starts nodes with these ids against these replicas.
    pub fn start(peers: &[String], ids: impl IntoIterator<Item = u64>) -> Nodes {
        let mut nodes = Nodes {
            peers: peers.to_vec(),
            held: Arc::new(watch::channel(BTreeSet::new()).0),
            tasks: BTreeMap::new(),
        };
        for id in ids {
            nodes.begin(id);
        }
        nodes
    }

    /// Starts one, or a new process of it.
    pub fn begin(&mut self, id: u64) {
        let client = MetaClient::try_new(MetaClientConfig::new(self.peers.clone(), Role::Datanode, id));
        let regions = Regions { open: Mutex::default(), held: Arc::clone(&self.held) };
        let addr = crate::advertised::open_addr();
        let options =
            HeartbeatTaskOptions::new(client.expect("addresses of replicas"), addr, Arc::new(regions));
        let task = HeartbeatTask::try_new(options).expect("options that make sense");
        task.start();
        self.tasks.insert(id, task);
    }

    /// One falls silent. Its next process knows nothing of its regions.
    pub fn end(&mut self, id: u64) {
        self.tasks.remove(&id);
    }

    /// From now on this call for this region stands still.
    pub fn hold(&self, call: Call, region: u64) {
        self.held.send_modify(|held| {
            held.insert((call, region));
        });
    }

    /// Everything goes on.
    pub fn let_go(&self) {
        self.held.send_modify(BTreeSet::clear);
    }

    /// Whether the node may write to this region now.
    pub fn writes(&self, id: u64, region: u64) -> bool {
        self.tasks.get(&id).is_some_and(|task| task.keeper().write_guard(RegionId(region)).is_ok())
    }
}

struct Regions {
    open: Mutex<BTreeMap<RegionId, Epoch>>,
    held: Held,
}

impl Regions {
    fn open_ones(&self) -> MutexGuard<'_, BTreeMap<RegionId, Epoch>> {
        self.open.lock()
    }

    async fn passes(&self, call: Call, region: RegionId) {
        // The sender is ours, so that waiting cannot fail.
        let _ = self.held.subscribe().wait_for(|held| !held.contains(&(call, region.0))).await;
    }
}

#[async_trait]
impl RegionServer for Regions {
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        self.passes(Call::Open, region).await;
        self.open_ones().insert(region, options.epoch);
        Ok(())
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.passes(Call::Close, region).await;
        self.open_ones().remove(&region);
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, region: RegionId) -> Result<(), RegionError> {
        self.passes(Call::Flush, region).await;
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        let stat =
            |region: &RegionId| RegionStat { region: *region, rcus: 1, wcus: 2, ..RegionStat::default() };
        self.open_ones().keys().map(stat).collect()
    }

    async fn end_writes(&self, region: RegionId, _: Epoch) -> Result<Option<Position>, RegionError> {
        self.passes(Call::Downgrade, region).await;
        Ok(Position::new(7))
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        if request.is_upgrade {
            self.passes(Call::Upgrade, request.region).await;
        }
        self.open_ones().insert(request.region, request.epoch);
        Ok(())
    }
}

/// How long a node is silent before it counts as lost, with the leases of these clusters, and room for a loaded machine.
pub const LOST: Duration = Duration::from_secs(30);
