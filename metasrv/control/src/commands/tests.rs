//! Checks that operator commands are validated, committed with their events, applied, and inherited by the
//! next leader.
//!
//! The tests run leaders with their control loops on a memory store, in virtual time. The datanodes only send
//! heartbeats.

mod extensions;
mod failovers;
mod nodes;
mod regions;
mod restarts;
mod sharding;
mod storage;
mod unreadable;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use metasrv_base::clock::VirtualClock;
use metasrv_base::peer::PeerConnector;
use metasrv_core::id::{Fence, Incarnation, NodeId, NodeKey, RegionId};
use metasrv_core::lease::LeadershipLease;
use metasrv_core::time::{BootTime, Clock};
use metasrv_leader::testing::{candidate, new_regions, win};
use metasrv_leader::{Abilities, LockedNode};
use metasrv_proto::admin::set_failover_request::Order;
use metasrv_proto::admin::{
    AnnounceRestartRequest, CandidateRecord, CordonNodeRequest, DecommissionNodeRequest, DrainNodeRequest,
    DropRegionRequest, EventsRecord, ExplainRegionRequest, FailoverOrderRecord, GetFailoverRequest,
    LeaveRequest, MigrateRegionRequest, NodeRecord, RebalanceRequest, RouteRecord, SetFailoverRequest,
    SetMaintenanceRequest, StoredEvent,
};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::{decode, encode};
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Change, Outcome, Store, Txn};
use metasrv_tls::Dialer;
use metasrv_tls::dial::{Connection, Network};
use tokio::task::JoinSet;

use crate::controller::ActiveLeader;
use metasrv_leader::mailbox::{
    HeartbeatMailbox, PushedResponse, Pushers, ReplacementReceiver, ResponseSender,
};
use metasrv_leader::{
    Candidate, ControlError, CreateError, Handshake, NewRegions, PreparedTerm, ProcessStatus, StartedLeader,
    take_over,
};

/// A test fixture with a store, the current leader, and simulated datanodes.
struct World {
    store: Arc<MemoryStore>,
    pushers: Arc<Pushers>,
    /// Keeps the response streams of connected datanodes open. Most tests never read them.
    streams: Vec<(flume::Receiver<PushedResponse>, ReplacementReceiver)>,
    clock: Arc<dyn Clock>,
    /// The storage id that each datanode reports. A datanode without an entry reports none.
    storages: BTreeMap<u64, &'static str>,
    /// The datanodes that confirm their reads, and so fence.
    fencers: Vec<u64>,
    /// The storage instance that each datanode reports.
    instances: BTreeMap<u64, &'static str>,
    /// Number of restarts of each datanode.
    restarts: BTreeMap<u64, u64>,
    leader: Arc<ActiveLeader>,
    _tasks: JoinSet<()>,
}

fn keys() -> Keys {
    Keys::new("/test")
}

fn node(id: u64) -> NodeKey {
    NodeKey::datanode(metasrv_core::id::ClusterId(0), NodeId(id))
}

fn process(id: u64) -> Incarnation {
    Incarnation { epoch: 7, nonce: id }
}

/// Starts a new leader that replaces any earlier one.
async fn lead(
    store: &Arc<MemoryStore>,
    pushers: &Arc<Pushers>,
    clock: &Arc<dyn Clock>,
) -> (Arc<ActiveLeader>, JoinSet<()>) {
    lead_on(store, store.clone(), pushers, clock).await
}

/// Like [`lead`], but the leader accesses the store through `seen`.
async fn lead_on(
    store: &Arc<MemoryStore>,
    seen: Arc<dyn Store>,
    pushers: &Arc<Pushers>,
    clock: &Arc<dyn Clock>,
) -> (Arc<ActiveLeader>, JoinSet<()>) {
    crate::lead(win_election(store, seen, pushers, clock).await, clock.now())
}

thread_local! {
    /// Makes all ports refuse connections. Each test has its own thread.
    static REFUSING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    /// Ids of the datanodes whose ports refuse connections.
    static REFUSING_NODES: std::cell::RefCell<Vec<u64>> = const { std::cell::RefCell::new(Vec::new()) };
    /// The setting `unnamed-storage` of the next leader.
    static UNNAMED_STORAGE: std::cell::Cell<Option<&'static str>> = const { std::cell::Cell::new(Some("unnamed")) };
    /// Whether the next leader has not heard its predecessor.
    static IS_COLD: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    /// The mailbox of the latest leader.
    static MAILBOX: std::cell::Cell<Option<Arc<HeartbeatMailbox>>> = const { std::cell::Cell::new(None) };
}

/// A network whose hosts accept connections and never respond, like the kernel of a host with hung processes.
struct SilentNetwork;

#[async_trait]
impl Network for SilentNetwork {
    async fn connect(&self, addr: &str) -> std::io::Result<Connection> {
        if REFUSING.get() || REFUSING_NODES.with_borrow(|ids| ids.iter().any(|id| addr == format!("h:{id}")))
        {
            return Err(std::io::ErrorKind::ConnectionRefused.into());
        }
        let (here, there) = tokio::io::duplex(64);
        // Keep the connection open for longer than any probe waits.
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(10)).await;
            drop(there);
        });
        Ok(Box::new(here))
    }
}

async fn win_election(
    store: &Arc<MemoryStore>,
    seen: Arc<dyn Store>,
    pushers: &Arc<Pushers>,
    clock: &Arc<dyn Clock>,
) -> PreparedTerm {
    let candidate = Candidate {
        clock: clock.clone(),
        mailbox: Arc::new(HeartbeatMailbox::new(pushers.clone())),
        peers: PeerConnector::new(Dialer::over(Arc::new(SilentNetwork))),
        store: seen,
        trusts_store: !IS_COLD.get(),
        unnamed_storage: UNNAMED_STORAGE.get().map(str::to_owned),
        ..candidate(store)
    };
    MAILBOX.set(Some(Arc::clone(&candidate.mailbox)));
    win(store, candidate).await.unwrap()
}

impl World {
    /// Creates a world with connected, live datanodes `1..=nodes`, each of which has `regions` regions.
    async fn new(nodes: u64, regions: u64) -> World {
        let store = Arc::new(MemoryStore::default());
        for id in 1..=nodes {
            let record = NodeRecord {
                node_epoch: process(id).epoch,
                incarnation_nonce: id,
                addr: "h:1".to_owned(),
                ..NodeRecord::default()
            };
            store.put(keys().node(&node(id)), encode(&record)).await;
            for region in 1..=regions {
                let route = RouteRecord { node_id: id, epoch: 3, term: 1, ..RouteRecord::default() };
                store.put(keys().region(RegionId(id * 100 + region)), encode(&route)).await;
            }
        }
        let pushers = Arc::new(Pushers::default());
        let clock: Arc<dyn Clock> = Arc::new(VirtualClock(tokio::time::Instant::now()));
        let (leader, tasks) = lead(&store, &pushers, &clock).await;
        let (storages, instances, restarts) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let mut world = World {
            store,
            pushers,
            streams: Vec::new(),
            clock,
            storages,
            fencers: Vec::new(),
            instances,
            restarts,
            leader,
            _tasks: tasks,
        };
        for id in 1..=nodes {
            world.connect(id);
        }
        world.send_heartbeats(1..=nodes).await;
        world
    }

    fn connect(&mut self, id: u64) -> metasrv_leader::mailbox::PusherId {
        let (sender, responses): (ResponseSender, _) = flume::bounded(8);
        let (registered, replaced) = self.pushers.register(node(id), self.process(id), sender);
        self.streams.push((responses, replaced));
        registered
    }

    async fn send_heartbeats(&self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            let (leader, timeout) = (&self.leader, Duration::from_secs(1));
            let [storage, instance] =
                [&self.storages, &self.instances].map(|it| it.get(&id).copied().unwrap_or_default());
            let abilities =
                Abilities { fences: !storage.is_empty(), supports_ranges: true, ..Default::default() };
            let writes_until_refused = Some(self.fencers.contains(&id));
            let handshake =
                Handshake { storage, instance, abilities, writes_until_refused, ..Default::default() };
            let (process, addr) = (self.process(id), format!("h:{id}"));
            let identity = leader.registrar().identify(&node(id), process, &addr, handshake, timeout).await;
            // A restarted process waits for its predecessor, and a possible storage copy waits for the
            // leader's decision.
            let may_wait = process.epoch > 7 || !handshake.instance.is_empty();
            assert!(identity == ProcessStatus::Current || may_wait, "{identity:?}");
            leader.reports().on_heartbeat(&node(id), Some(process), &addr, None, self.clock.now(), 1);
            leader.fencing().note_connected(&node(id)).await;
        }
    }

    /// Advances time while only these datanodes send heartbeats, twice per second.
    async fn advance(&self, seconds: u64, ids: impl IntoIterator<Item = u64> + Clone) {
        for _ in 0..seconds * 2 {
            tokio::time::sleep(Duration::from_millis(500)).await;
            self.send_heartbeats(ids.clone()).await;
        }
    }

    fn lock(&self, id: u64) -> LockedNode<'_> {
        self.leader.nodes().lock(&node(id)).unwrap()
    }

    /// Returns the current process of a datanode.
    fn process(&self, id: u64) -> Incarnation {
        let Incarnation { epoch, nonce } = process(id);
        Incarnation { epoch: epoch + self.restarts.get(&id).copied().unwrap_or_default(), nonce }
    }

    async fn change_leader(&mut self) {
        self.leader.end();
        (self.leader, self._tasks) = lead(&self.store, &self.pushers, &self.clock).await;
    }

    async fn cordon(&self, id: u64, cordoned: bool) -> Result<(), ControlError> {
        let request =
            CordonNodeRequest { node_id: id, cordoned, reason: "a test".to_owned(), ..Default::default() };
        self.leader.control().send(request).await.map(drop)
    }

    async fn decommission(&self, id: u64) -> Result<(), ControlError> {
        let request = DecommissionNodeRequest { node_id: id, ..Default::default() };
        self.leader.control().send(request).await.map(drop)
    }

    async fn drop_region(&self, region_id: u64) -> Result<u64, ControlError> {
        let request = DropRegionRequest { region_id, reason: "unused".to_owned() };
        let dropped = self.leader.control().send(request).await;
        dropped.map(|dropped| dropped.epoch)
    }

    async fn verdict(&self, region_id: u64) -> String {
        let request = ExplainRegionRequest { region_id };
        let explained = self.leader.control().send(request).await;
        explained.unwrap().verdict
    }

    async fn migrate(&self, region_id: u64, to_node: Option<u64>) -> Result<u64, ControlError> {
        let request = MigrateRegionRequest { region_id, to_node, ..Default::default() };
        let begun = self.leader.control().send(request).await;
        begun.map(|begun| begun.to_node)
    }

    async fn set_failover(
        &self,
        order: Option<Order>,
    ) -> Result<metasrv_proto::admin::GetFailoverResponse, ControlError> {
        let request = SetFailoverRequest { order, reason: "a test".to_owned() };
        self.leader.control().send(request).await
    }

    async fn failover(&self) -> metasrv_proto::admin::GetFailoverResponse {
        let request = GetFailoverRequest::default();
        self.leader.control().send(request).await.unwrap()
    }

    async fn create(&self, wanted: NewRegions<'_>) -> Result<Vec<NodeKey>, CreateError> {
        let created = self.leader.routes().create_regions(&self.pushers, &wanted).await?;
        Ok(created.into_iter().flat_map(|(node, regions)| vec![node; regions.len()]).collect())
    }

    /// Returns all stored events, in the order of their ids.
    async fn history(&self) -> Vec<StoredEvent> {
        let page = self.store.list(&keys().timeline()).await.unwrap();
        page.records.iter().flat_map(|stored| decode::<EventsRecord>(stored).unwrap().events).collect()
    }

    async fn event_kinds(&self) -> Vec<String> {
        self.history().await.into_iter().map(|event| event.kind).collect()
    }
}

fn assert_refused<T: std::fmt::Debug>(result: Result<T, ControlError>, why: &str) {
    match result {
        Err(ControlError::Refused(words)) => assert!(words.contains(why), "{words:?} does not say {why:?}"),
        other => panic!("{other:?} is no refusal"),
    }
}
