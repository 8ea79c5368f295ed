//! The fixture of the procedure tests: a store, successive leaders, and simulated datanodes.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::VirtualClock;
use metasrv_core::id::{Incarnation, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::{
    CancelProcedureRequest, EventsRecord, ListProceduresRequest, MigrateRegionRequest, NodeRecord,
    ProcedureRecord, ProcedureView, RouteRecord, StoredEvent,
};
use metasrv_store::schema::record::{decode, encode};
use metasrv_store::store::Store;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::datanode::Datanode;
use super::shared::{HEARTBEAT_INTERVAL, SharedState, run_datanode};
use super::store::UnreliableStore;
use super::{INITIAL_EPOCH, REGION, keys, millis, node, process};
use crate::controller::ActiveLeader;
use metasrv_leader::mailbox::{HeartbeatMailbox, Pushers, ReplacementReceiver};
use metasrv_leader::testing::{candidate, win};
use metasrv_leader::{Candidate, ControlError};

/// Time limit for a test's waits. No migration in these tests takes this long.
const WAIT_TIMEOUT: Duration = Duration::from_secs(150);

/// A store, the current leader, and the tasks of the simulated datanodes.
pub(super) struct World {
    shared: Arc<SharedState>,
    pushers: Arc<Pushers>,
    _leader_tasks: JoinSet<()>,
    node_tasks: JoinSet<()>,
    _replaced: Vec<ReplacementReceiver>,
}

/// Starts a new leader that replaces any earlier one.
async fn lead(
    store: &Arc<UnreliableStore>,
    mailbox: &Arc<HeartbeatMailbox>,
    clock: &Arc<dyn Clock>,
) -> (Arc<ActiveLeader>, JoinSet<()>) {
    let candidate = Candidate { clock: clock.clone(), mailbox: Arc::clone(mailbox), ..candidate(store) };
    let now = clock.now();
    crate::lead(win(&store.inner, candidate).await.unwrap(), now)
}

impl World {
    pub(super) async fn confirm_exit(&self, id: u64) {
        let ended = self.leader().registrar().confirm_exit(&node(id), process(id).nonce, "a test").await;
        assert!(ended.unwrap().is_some());
    }

    /// Creates a world with datanodes `1..=nodes`. Datanode 1 has the regions `101..=100 + regions`.
    pub(super) async fn new(nodes: u64, regions: u64) -> World {
        let store = Arc::new(UnreliableStore::default());
        for id in 1..=nodes {
            let record = NodeRecord {
                node_epoch: process(id).epoch,
                incarnation_nonce: process(id).nonce,
                addr: "h:1".to_owned(),
                ..NodeRecord::default()
            };
            store.inner.put(keys().node(&node(id)), encode(&record)).await;
        }
        let of_first = (1..=regions).map(|region| RegionId(100 + region));
        for region in of_first.clone() {
            let route = RouteRecord { node_id: 1, epoch: INITIAL_EPOCH, term: 1, ..RouteRecord::default() };
            store.inner.put(keys().region(region), encode(&route)).await;
        }
        let pushers = Arc::new(Pushers::default());
        let mailbox = Arc::new(HeartbeatMailbox::new(Arc::clone(&pushers)));
        let clock: Arc<dyn Clock> = Arc::new(VirtualClock(tokio::time::Instant::now()));
        let (leader, leader_tasks) = lead(&store, &mailbox, &clock).await;
        let of = |id| of_first.clone().filter(move |_| id == 1);
        let datanodes = (1..=nodes).map(|id| (id, Datanode::leading(of(id), process(id)))).collect();
        let shared = Arc::new(SharedState {
            store,
            clock,
            leading: Mutex::new((leader, mailbox)),
            nodes: Mutex::new(datanodes),
            violations: Mutex::default(),
            in_gap: Mutex::default(),
            max_migrations: Mutex::default(),
            max_gaps: Mutex::default(),
        });
        let (mut node_tasks, mut replaced) = (JoinSet::new(), Vec::new());
        for id in 1..=nodes {
            let (sender, responses) = flume::bounded(64);
            replaced.push(pushers.register(node(id), process(id), sender).1);
            node_tasks.spawn(run_datanode(Arc::clone(&shared), id, responses));
        }
        let world = World { shared, pushers, _leader_tasks: leader_tasks, node_tasks, _replaced: replaced };
        // Wait until the leases of earlier terms have expired. The extra 50 ms offset the test from the
        // heartbeats.
        tokio::time::sleep(millis(20_050)).await;
        world
    }

    pub(super) fn leader(&self) -> Arc<ActiveLeader> {
        self.shared.leading().0
    }

    pub(super) fn now(&self) -> BootTime {
        self.shared.clock.now()
    }

    pub(super) fn store(&self) -> Arc<UnreliableStore> {
        Arc::clone(&self.shared.store)
    }

    /// Replaces the process of a datanode with a new one that has no open regions.
    pub(super) fn restart(&mut self, id: u64) {
        let process = Incarnation { epoch: 8, nonce: 100 + id };
        let (sender, responses) = flume::bounded(64);
        self._replaced.push(self.pushers.register(node(id), process, sender).1);
        self.datanode(id, |node| *node = Datanode::leading(std::iter::empty(), process));
        self.node_tasks.spawn(run_datanode(Arc::clone(&self.shared), id, responses));
    }

    /// Ends the current term, and starts a new leader on the same store.
    pub(super) async fn change_leader(&mut self) {
        self.leader().end();
        let mailbox = Arc::new(HeartbeatMailbox::new(Arc::clone(&self.pushers)));
        let (leader, tasks) = lead(&self.shared.store, &mailbox, &self.shared.clock).await;
        self._leader_tasks = tasks;
        *self.shared.leading.lock() = (leader, mailbox);
    }

    /// Runs a closure that reads or changes a simulated datanode.
    pub(super) fn datanode<T>(&self, id: u64, change: impl FnOnce(&mut Datanode) -> T) -> T {
        change(self.shared.nodes.lock().get_mut(&id).unwrap())
    }

    /// Makes all datanodes ignore this kind of instruction.
    pub(super) fn ignore(&self, instruction: &'static str) {
        for node in self.shared.nodes.lock().values_mut() {
            node.ignores.insert(instruction);
        }
    }

    /// Makes all datanodes stop ignoring instructions.
    pub(super) fn ignore_nothing(&self) {
        self.shared.nodes.lock().values_mut().for_each(|node| node.ignores.clear());
    }

    pub(super) async fn send<C: crate::commands::Command>(
        &self,
        command: C,
    ) -> Result<C::Response, ControlError> {
        self.leader().control().send(command).await
    }

    /// Starts to migrate [`REGION`] from datanode 1 to datanode 2. Returns the procedure id.
    pub(super) async fn migrate(&self) -> u64 {
        let request =
            MigrateRegionRequest { region_id: REGION.0, to_node: Some(2), reason: "a test".to_owned() };
        let begun = self.send(request).await.unwrap();
        assert_eq!((begun.from_node, begun.to_node), (1, 2));
        begun.procedure_id
    }

    /// Requests a migration, and returns the error if it is refused.
    pub(super) async fn try_migrate(
        &self,
        region: RegionId,
        to_node: Option<u64>,
    ) -> Result<(), ControlError> {
        let request =
            MigrateRegionRequest { region_id: region.0, to_node, ..MigrateRegionRequest::default() };
        self.send(request).await.map(drop)
    }

    pub(super) async fn cancel(&self, id: u64) -> Result<(), ControlError> {
        let request = CancelProcedureRequest { id, reason: "no more".to_owned() };
        self.send(request).await.map(drop)
    }

    pub(super) async fn list_procedures(&self) -> Vec<ProcedureView> {
        let request = ListProceduresRequest::default();
        self.send(request).await.unwrap().procedures
    }

    /// Waits until the leader has a migration in this state.
    pub(super) async fn wait_for_state(&self, state: &str) {
        let is_there = |view: &ProcedureView| view.kind == "migration" && view.state == state;
        let reached = async {
            while !self.list_procedures().await.iter().any(is_there) {
                tokio::time::sleep(millis(1)).await;
            }
        };
        let reached = tokio::time::timeout(WAIT_TIMEOUT, reached).await;
        assert!(reached.is_ok(), "{state} was not reached: {:?}", self.shared.procedures().await);
    }

    /// Returns the states of the stored migrations.
    pub(super) async fn stored_states(&self) -> Vec<String> {
        self.shared.migrations().await.into_iter().map(|migration| migration.state).collect()
    }

    /// Ends the response stream of a datanode. The datanode keeps sending heartbeats.
    pub(super) fn disconnect(&self, id: u64) {
        let (sender, _) = flume::bounded(1);
        let (pusher, _) = self.pushers.register(node(id), process(id), sender);
        assert!(self.pushers.unregister(&node(id), pusher));
    }

    /// Gives a datanode a new stream.
    pub(super) fn connect(&mut self, id: u64) {
        let (sender, responses) = flume::bounded(64);
        self._replaced.push(self.pushers.register(node(id), process(id), sender).1);
        self.node_tasks.spawn(run_datanode(Arc::clone(&self.shared), id, responses));
        self.leader().reports().on_connect(&node(id));
    }

    /// Waits until no procedure is stored any more.
    pub(super) async fn wait_until_idle(&self) {
        let ended = async {
            while !self.shared.procedures().await.is_empty() {
                tokio::time::sleep(millis(5)).await;
            }
        };
        let stored = tokio::time::timeout(WAIT_TIMEOUT, ended).await;
        assert!(stored.is_ok(), "not ended: {:?}", self.shared.procedures().await);
    }

    /// Returns the datanode id and the epoch of a region's stored route.
    pub(super) async fn route(&self, region: RegionId) -> (u64, u64) {
        self.shared.route(region).await
    }

    /// Returns the key and the record of the only stored procedure.
    pub(super) async fn record(&self) -> (String, ProcedureRecord) {
        let page = self.shared.store.list(&keys().procedures()).await.unwrap();
        let [stored] = page.records.as_slice() else { panic!("{:?}", page.records) };
        (stored.key.clone(), decode(stored).unwrap())
    }

    /// Writes to the store directly, bypassing the leader. Returns the revision of the write.
    pub(super) async fn write_externally(&self, key: String, value: Vec<u8>) -> i64 {
        self.shared.store.inner.put(key, value).await
    }

    pub(super) async fn is_stored(&self, key: &str) -> bool {
        self.shared.store.get(key).await.unwrap().is_some()
    }

    /// Returns all stored events, in the order of their ids.
    pub(super) async fn history(&self) -> Vec<StoredEvent> {
        let page = self.shared.store.list(&keys().timeline()).await.unwrap();
        page.records.iter().flat_map(|stored| decode::<EventsRecord>(stored).unwrap().events).collect()
    }

    pub(super) async fn event_kinds(&self) -> Vec<String> {
        self.history().await.into_iter().map(|event| event.kind).collect()
    }

    /// Returns when a datanode first received this kind of instruction.
    pub(super) fn received_at(&self, id: u64, instruction: &str) -> Option<BootTime> {
        let of = |told: &&(BootTime, &'static str, RegionId)| told.1 == instruction;
        self.shared.nodes.lock()[&id].received.iter().find(of).map(|told| told.0)
    }

    /// Returns the number of heartbeats that were processed while a region had no writer.
    pub(super) fn heartbeats_in_gap(&self) -> usize {
        *self.shared.in_gap.lock()
    }

    /// Returns the highest number of concurrent migrations of one datanode.
    pub(super) fn max_migrations(&self) -> usize {
        *self.shared.max_migrations.lock()
    }

    /// Returns the highest number of regions of one datanode that had no writer at the same time.
    pub(super) fn max_gaps(&self) -> usize {
        *self.shared.max_gaps.lock()
    }

    /// Waits for three heartbeat intervals. Then asserts that only `writer` writes to [`REGION`], that no
    /// invalid grant was made, and that the leader has released all holds.
    pub(super) async fn check(&mut self, writer: u64) {
        tokio::time::sleep(HEARTBEAT_INTERVAL * 3).await;
        let now = self.now();
        let nodes = self.shared.nodes.lock();
        let writers: Vec<u64> =
            nodes.iter().filter(|(_, node)| node.writes(REGION, now)).map(|(id, _)| *id).collect();
        drop(nodes);
        assert_eq!(writers, [writer], "who writes");
        assert_eq!(*self.shared.violations.lock(), Vec::<String>::new());
        for entry in self.leader().nodes().iter() {
            let regions = &entry.regions;
            let held = (regions.withheld(), regions.kept_open(), Vec::from_iter(regions.watched().keys()));
            assert!(held.0.is_empty() && held.1.is_empty() && held.2.is_empty(), "{}: {held:?}", entry.key());
        }
        assert!(self.node_tasks.try_join_next().is_none(), "a datanode of this test has ended");
    }
}
