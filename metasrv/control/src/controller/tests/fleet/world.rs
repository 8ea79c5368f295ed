//! The fixture of the fleet tests: a store, successive leaders, and datanodes that start, stop and fail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::VirtualClock;
use metasrv_base::conditions::Kind;
use metasrv_base::peer::PeerConnector;
use metasrv_core::id::{ClusterId, Fence, Incarnation, NodeId, RegionId};
use metasrv_core::lease::LeadershipLease;
use metasrv_core::time::{BootTime, Clock};
use metasrv_leader::mailbox::{HeartbeatMailbox, PusherId, Pushers, ReplacementReceiver};
use metasrv_leader::testing::new_regions;
use metasrv_leader::{Candidate, ControlError, CreateError, NewKeyspace, NewRegions, take_over};
use metasrv_proto::admin::{
    AutoSharding, CandidateRecord, EventsRecord, InstallationRecord, KeyspaceSettings, LeaveRequest,
    StoredEvent,
};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::{decode, encode};
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Change, Store, Txn};
use metasrv_tls::Dialer;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, JoinSet};

use super::machine::{Machine, Machines, Ports, Spec, key};
use crate::commands::{Assess, Command};
use crate::controller::ActiveLeader;
use crate::procedures::tests::datanode::Datanode;

/// Seconds of one round, of the balance delay, and of a new leader's standstill.
pub(super) const ROUND: u64 = 30;
pub(super) const DELAY: u64 = 60;
pub(super) const WARM_UP: u64 = 120;

/// The stored state from which a world starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Installation {
    New,
    NewWithFencing,
    /// An installation that a released version created.
    Existing,
}

pub(super) struct World {
    pub store: Arc<MemoryStore>,
    pub machines: Arc<Machines>,
    /// Whether the next leader is a new process, and not a standby that has watched the last one.
    pub is_cold: bool,
    pub pushers: Arc<Pushers>,
    processes: BTreeMap<u64, (JoinHandle<()>, PusherId, ReplacementReceiver)>,
    started: u64,
    _leader_tasks: JoinSet<()>,
}

pub(super) fn keys() -> Keys {
    Keys::new("/test")
}

pub(super) async fn sleep(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

impl World {
    /// Starts a leader, and one datanode for each spec with ids from 1 on.
    pub async fn new(installation: Installation, specs: impl IntoIterator<Item = Spec>) -> World {
        let store = Arc::new(MemoryStore::default());
        if installation == Installation::Existing {
            store
                .put(
                    keys().installation(),
                    encode(&InstallationRecord { installation: 7, ..Default::default() }),
                )
                .await;
        }
        let machines = Arc::new(Machines {
            clock: Arc::new(VirtualClock(tokio::time::Instant::now())),
            running: Mutex::default(),
            leading: Mutex::default(),
            poison: Mutex::default(),
            vanished: Mutex::default(),
            large: Mutex::default(),
            oversized: Mutex::default(),
            damaged: Mutex::default(),
            load_of: Mutex::new(|_| 0),
            fences: installation == Installation::NewWithFencing,
        });
        let (pushers, processes) = (Arc::default(), BTreeMap::new());
        let mut world = World {
            store,
            machines,
            is_cold: false,
            pushers,
            processes,
            started: 0,
            _leader_tasks: JoinSet::new(),
        };
        world.change_leader().await;
        specs.into_iter().zip(1..).for_each(|(spec, id)| world.start(id, spec));
        sleep(7).await;
        world
    }

    /// Starts `nodes` equal datanodes with a keyspace of 16 regions for each, and waits until the planner runs.
    pub async fn even(installation: Installation, nodes: usize, auto: AutoSharding) -> World {
        let world = World::new(installation, vec![Spec::default(); nodes]).await;
        world.create_keyspace(nodes * 16, auto).await;
        sleep(WARM_UP).await;
        world
    }

    /// Ends the current term, if there is one, and starts a new leader on the same store.
    pub async fn change_leader(&mut self) {
        self.machines.leading.lock().iter().for_each(|(leader, _)| leader.end());
        let fence = keys().embedded_fence();
        self.store
            .commit(Txn { compares: vec![], changes: vec![Change::Delete { key: fence.clone() }] })
            .await
            .unwrap();
        let record = CandidateRecord { election_ttl_ms: 5_000, region_lease_ms: 5_000, ..Default::default() };
        let create_revision = self.store.put(fence.clone(), encode(&record)).await;
        let mailbox = Arc::new(HeartbeatMailbox::new(Arc::clone(&self.pushers)));
        let candidate = Candidate {
            clock: Arc::clone(&self.machines.clock),
            mailbox: Arc::clone(&mailbox),
            peers: PeerConnector::new(Dialer::over(Arc::new(Ports(Arc::clone(&self.machines))))),
            trusts_store: !self.is_cold,
            ..Candidate::fresh(record, self.store.clone(), keys())
        };
        let last = self.machines.leading.lock().clone().filter(|_| !self.is_cold);
        let known = last.map_or_default(|it| it.0.metrics().lags.get());
        candidate
            .metrics
            .lags
            .update(|lags| (lags.stamp, lags.recovery_left) = (known.stamp, known.recovery_left));
        let lease = Arc::new(LeadershipLease::new(BootTime::MAX, Duration::from_secs(5)));
        let prepared = take_over(candidate, Fence { key: fence, create_revision }, lease, None).await;
        let (leader, tasks) = crate::lead(prepared.unwrap_or_else(|error| panic!("{error}")), self.now());
        self._leader_tasks = tasks;
        *self.machines.leading.lock() = Some((leader, mailbox));
    }

    pub fn leader(&self) -> Arc<ActiveLeader> {
        self.machines.leader()
    }

    pub fn now(&self) -> BootTime {
        Clock::now(&*self.machines.clock)
    }

    pub async fn send<C: Command>(&self, command: C) -> Result<C::Response, ControlError> {
        self.leader().control().send(command).await
    }

    /// Starts a new process of a datanode.
    pub fn start(&mut self, id: u64, spec: Spec) {
        self.started += 1;
        let process = Incarnation { epoch: self.started, nonce: self.started };
        let mut datanode = Datanode::leading(std::iter::empty(), process);
        datanode.load_time = spec.follower_load_time.unwrap_or_default();
        let machine = Machine {
            spec,
            datanode,
            is_cut_off: false,
            storage_state: (false, self.now()),
            stuck: Vec::new(),
            failing: Vec::new(),
            has_clients: false,
            is_frozen: false,
            is_port_silent: false,
            is_ready: false,
            stamp: None,
            opened: BTreeMap::new(),
        };
        self.machines.running.lock().insert(id, machine);
        let (sender, responses) = flume::bounded(64);
        let (pusher, replaced) = self.pushers.register(key(id), process, sender);
        self.processes
            .insert(id, (tokio::spawn(Arc::clone(&self.machines).run(id, responses)), pusher, replaced));
    }

    pub fn kill(&mut self, id: u64) {
        let (task, pusher, _) = self.processes.remove(&id).unwrap();
        task.abort();
        self.machines.running.lock().remove(&id);
        self.pushers.unregister(&key(id), pusher);
        self.leader().reports().on_disconnect(&key(id));
    }

    /// For `seconds`, kills each process that has the oversized region. Returns the number of kills.
    pub async fn supervise(&mut self, seconds: u64, restarts: bool) -> usize {
        let mut kills = 0;
        for _ in 0..seconds * 10 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let doomed: Vec<(u64, Spec)> = {
                let running = self.machines.running.lock();
                running
                    .iter()
                    .filter(|(_, it)| self.machines.is_doomed(it))
                    .map(|(id, it)| (*id, it.spec.clone()))
                    .collect()
            };
            for (id, spec) in doomed {
                kills += 1;
                self.kill(id);
                if restarts {
                    self.start(id, spec);
                }
            }
        }
        kills
    }

    /// Returns the regions that some running process may write.
    pub fn writable(&self) -> BTreeSet<RegionId> {
        let (running, now) = (self.machines.running.lock(), self.now());
        let of = |it: &Machine| {
            Vec::from_iter(it.datanode.regions.keys().copied().filter(|id| it.datanode.writes(*id, now)))
        };
        running.values().flat_map(of).collect()
    }

    /// Returns the reason why a datanode's process is not ready, or an empty text.
    pub fn readiness_obstacle(&self, id: u64, process: Incarnation) -> String {
        let leader = self.leader();
        leader.nodes().readiness_obstacle(leader.nodes().lock(&key(id)).as_deref(), process)
    }

    /// Stops a datanode as SIGTERM does: its regions move away first.
    pub async fn stop(&mut self, id: u64) {
        let incarnation_nonce = self.machine(id, |machine| machine.datanode.process.nonce);
        self.leader().registrar().announce_leave(&key(id), incarnation_nonce);
        self.send(LeaveRequest { node_id: id, incarnation_nonce, ..Default::default() }).await.unwrap();
        self.wait_until(30, |world| world.machine(id, |machine| machine.datanode.regions.is_empty())).await;
        self.kill(id);
    }

    pub fn machine<T>(&self, id: u64, change: impl FnOnce(&mut Machine) -> T) -> T {
        change(self.machines.running.lock().get_mut(&id).unwrap())
    }

    pub fn cut_off(&self, id: u64, is_cut_off: bool) {
        self.machine(id, |machine| machine.is_cut_off = is_cut_off);
    }

    pub async fn wait_until(&self, seconds: u64, condition: impl Fn(&World) -> bool) {
        let deadline = self.now() + Duration::from_secs(seconds);
        while !condition(self) {
            assert!(self.now() < deadline, "not reached within {seconds} s: {:?}", self.counts());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub async fn create_keyspace(&self, regions: usize, auto: AutoSharding) {
        let settings = Some(KeyspaceSettings { auto: auto.into(), ..KeyspaceSettings::default() });
        let (name, cluster) = ("orders".to_owned(), ClusterId(0));
        let new = NewKeyspace {
            name,
            hashed: Some(regions),
            bounds: Vec::new(),
            cluster,
            settings,
            reason: String::new(),
        };
        self.leader().keyspaces().create_keyspace(&self.pushers, new).await.unwrap();
    }

    pub async fn create(&self, count: usize, group: &str, on: Option<u64>) -> Result<(), CreateError> {
        let (cluster, on) = (ClusterId(0), on.map(NodeId));
        let wanted = NewRegions { cluster, on, group, reason: "", ..new_regions(count) };
        self.leader().routes().create_regions(&self.pushers, &wanted).await.map(drop)
    }

    pub fn regions_of(&self, id: u64) -> Vec<RegionId> {
        self.leader()
            .nodes()
            .get(&key(id))
            .map_or_else(Vec::new, |node| node.regions.keys().copied().collect())
    }

    /// Returns the number of regions of each running datanode, in the order of their ids.
    pub fn counts(&self) -> Vec<usize> {
        self.processes.keys().map(|id| self.regions_of(*id).len()).collect()
    }

    /// Returns whether each running datanode is within 10 % of its share, or within one region.
    pub fn is_even(&self) -> bool {
        let counts = self.counts();
        let share = counts.iter().sum::<usize>() as f64 / counts.len() as f64;
        counts.iter().all(|count| (*count as f64 - share).abs() <= (share / 10.0).max(1.0))
    }

    /// Returns the stored events of one kind.
    pub async fn events(&self, kind: &str) -> Vec<StoredEvent> {
        let page = self.store.list(&keys().timeline()).await.unwrap();
        let all = page.records.iter().flat_map(|stored| decode::<EventsRecord>(stored).unwrap().events);
        all.filter(|event| event.kind == kind).collect()
    }

    pub async fn moves(&self) -> Vec<StoredEvent> {
        self.events("region_migrated").await
    }

    pub async fn failovers(&self) -> Vec<StoredEvent> {
        self.events("region_failed_over").await
    }

    /// Asserts that no migration begins in the next ten rounds.
    pub async fn assert_at_rest(&self) {
        let before = self.events("migration_begun").await.len();
        sleep(10 * ROUND).await;
        assert_eq!(self.events("migration_begun").await.len(), before, "moves at rest: {:?}", self.counts());
    }

    /// Returns the description and the remedy of the first condition of a kind.
    pub fn condition(&self, kind: Kind) -> Option<String> {
        let current = self.leader().metrics().found.current(self.now());
        let found = current.into_iter().find(|condition| condition.kind == kind)?;
        Some(format!("{}: {} {}", found.subject, found.description, found.to_wire(self.now()).remedy))
    }

    /// Returns the verdict, and the code and datanode of each cause.
    pub async fn status(&self) -> (String, Vec<(String, u64)>) {
        let assessment = self.send(Assess).await.unwrap();
        (assessment.verdict, assessment.causes.into_iter().map(|cause| (cause.code, cause.node_id)).collect())
    }

    /// Lets `seconds` pass, and returns the region-seconds in which a region could not be written.
    pub async fn downtime(&self, seconds: u64) -> u64 {
        let mut downtime = 0;
        for _ in 0..seconds {
            sleep(1).await;
            let (routes, now): (Vec<_>, _) =
                (self.processes.keys().map(|id| (id, self.regions_of(*id))).collect(), self.now());
            for (id, regions) in routes {
                let is_down = |region: &&RegionId| {
                    self.machine(*id, |it| it.hangs() || !it.datanode.writes(**region, now))
                };
                downtime += regions.iter().filter(is_down).count() as u64;
            }
        }
        assert!(self.processes.values().all(|(task, ..)| !task.is_finished()), "a datanode has panicked");
        downtime
    }
}

pub(super) fn sources(events: &[StoredEvent]) -> BTreeSet<u64> {
    events.iter().map(|event| event.from_node_id).collect()
}
