//! The machines of one case: a model etcd, one replica, three datanodes and an operator.
//!
//! A scenario is plain sequential code. Virtual time advances only inside [`Cluster::tick`] and the methods that call it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::config::Config;
use metasrv_base::faults::Faults;
use metasrv_core::timing::Timing;
use metasrv_proto::admin::RouteRecord;
use tokio::sync::watch;

use super::history::History;
use super::node::{Node, host_name};
use super::{Gate, Storage};
use crate::etcd::ModelEtcd;
use crate::host::{Host, HostClock};
use crate::invariant::route_changes;
use crate::net::{Net, Weather};
use crate::trace::Trace;
use crate::{replica, run, world};

pub(super) const REPLICA: &str = "m0";
pub(super) const OPERATOR: &str = "op";
const ETCD: &str = "etcd";

pub(super) const NODES: [u64; 3] = [1, 2, 3];

pub(super) const TIMING: Timing = Timing {
    election_ttl: Duration::from_secs(5),
    region_lease: Duration::from_secs(3),
    heartbeat_interval: Duration::from_secs(1),
    full_rate_nodes: NODES.len(),
};

/// Length of a tick while a message is in flight.
const BUSY_TICK: Duration = Duration::from_millis(2);

/// Length of a tick while the network is idle. Most of a case is idle, and each tick costs real time.
const IDLE_TICK: Duration = Duration::from_millis(50);

/// Virtual time after which a wait fails the case.
const WAIT_LIMIT: Duration = Duration::from_secs(90);

/// The result of a step. An error describes the failure of the case.
pub(super) type Step<T = ()> = Result<T, String>;

/// A running case.
pub(super) struct Cluster {
    pub trace: Trace,
    pub gate: Gate,
    pub net: Net,
    pub history: Rc<RefCell<History>>,
    /// The routes in etcd, by region.
    pub routes: BTreeMap<u64, RouteRecord>,
    /// Every region that has had a route since the keyspace was created.
    pub known_regions: BTreeSet<u64>,
    /// Whether the datanodes declare that they fence.
    pub fences: bool,
    storage: Arc<dyn Storage>,
    etcd: ModelEtcd,
    hosts: BTreeMap<String, Host>,
    nodes: BTreeMap<u64, Rc<Node>>,
    replica_shutdown: Option<watch::Sender<bool>>,
    now: Duration,
}

impl Cluster {
    /// Starts etcd, the replica and the operator's machine.
    pub fn start(storage: Arc<dyn Storage>, trace: Trace) -> Step<Cluster> {
        let weather = Weather { least_us: 1_000, most_us: 1_000, lost_per_mille: 0, blocks_udp: true };
        let names = [ETCD, REPLICA, OPERATOR].map(str::to_owned).into_iter().chain(NODES.map(host_name));
        let host = |(name, id): (String, u64)| {
            let host = Host::new(&name, HostClock::new(id, 1_000_000, Duration::from_secs(100 * id)));
            (name, host)
        };
        let mut cluster = Cluster {
            gate: Gate::new(trace.clone()),
            net: Net::new(0, weather, trace.clone()),
            trace,
            history: Rc::default(),
            routes: BTreeMap::new(),
            known_regions: BTreeSet::new(),
            fences: true,
            storage,
            etcd: ModelEtcd::new(0),
            hosts: names.zip(1..).map(host).collect(),
            nodes: BTreeMap::new(),
            replica_shutdown: None,
            now: Duration::ZERO,
        };
        cluster.etcd.slow_writes(0);
        cluster.start_process(ETCD, world::serve_etcd(cluster.etcd.clone(), cluster.net.clone(), ""))?;
        cluster.start_process(OPERATOR, std::future::pending())?;
        cluster.start_replica()?;
        Ok(cluster)
    }

    /// Starts the replica, and waits until it stands for election.
    pub fn start_replica(&mut self) -> Step {
        let (shutdown, stop) = watch::channel(false);
        self.replica_shutdown = Some(shutdown);
        let config = Config { renewal_lane: false, ..replica::config(REPLICA, TIMING) };
        let (network, clock) = (self.net.of(REPLICA), self.clock(REPLICA)?);
        let main = replica::run(network, clock, config, Faults::default(), stop, self.trace.clone());
        self.start_process(REPLICA, main)?;
        self.wait("the replica does not start", |cluster| cluster.etcd.candidates() > 0)
    }

    /// Stops the replica as SIGTERM does, and waits until it has left the election.
    pub fn stop_replica(&mut self) -> Step {
        if let Some(shutdown) = self.replica_shutdown.take() {
            shutdown.send_replace(true);
        }
        self.wait("the replica does not stop", |cluster| {
            cluster.etcd.candidates() == 0 && !cluster.hosts.get(REPLICA).is_some_and(Host::is_up)
        })
    }

    /// Starts a new process of a datanode.
    pub fn start_node(&mut self, id: u64) -> Step {
        let name = host_name(id);
        let node = Rc::new(Node::new(id, self.fences, Rc::clone(&self.history), self.trace.clone()));
        self.nodes.insert(id, Rc::clone(&node));
        let (storage, gate, trace) = (Arc::clone(&self.storage), self.gate.clone(), self.trace.clone());
        let (network, clock) = (self.net.of(&name), self.clock(&name)?);
        self.start_process(&name, async move {
            if let Err(error) = node.run(&*storage, gate, network, clock).await {
                trace.say(&host_name(id), &error.to_string());
            }
        })
    }

    /// Kills a datanode, including its held storage operation.
    pub fn kill(&mut self, node: u64) -> Step {
        self.note(&format!("kill d{node}"));
        self.nodes.remove(&node);
        self.host(&host_name(node))?.kill();
        self.gate.abandon();
        Ok(())
    }

    /// Pauses a datanode as SIGSTOP does.
    pub fn pause(&mut self, node: u64) -> Step {
        self.note(&format!("pause d{node}"));
        self.host(&host_name(node)).map(Host::stop)
    }

    /// Resumes a datanode, starting with its held storage operation.
    pub fn resume(&mut self, node: u64) -> Step {
        self.note(&format!("resume d{node}"));
        self.gate.resume();
        self.host(&host_name(node)).map(Host::go_on)
    }

    /// Cuts or restores the link between a datanode and the replica.
    pub fn set_connected(&mut self, node: u64, connected: bool) {
        self.note(&format!("{} d{node}", if connected { "reconnect" } else { "cut off" }));
        let change = if connected { Net::mend } else { Net::cut };
        change(&self.net, &host_name(node), REPLICA);
        change(&self.net, REPLICA, &host_name(node));
    }

    /// The process of a datanode, unless it is dead or paused.
    pub fn running(&self, node: u64) -> Option<&Rc<Node>> {
        self.nodes
            .get(&node)
            .filter(|_| self.hosts.get(&host_name(node)).is_some_and(|host| !host.is_stopped()))
    }

    /// Whether the datanode in a region's route runs and may write to the region.
    pub fn has_writer(&self, region: u64) -> bool {
        let leads = |route: &RouteRecord| {
            self.running(route.node_id).is_some_and(|node| node.leads(region, route.epoch))
        };
        self.routes.get(&region).is_some_and(leads)
    }

    /// The region and the datanode that the routes give for a key.
    pub fn locate(&self, key: &str) -> Step<(u64, u64)> {
        let has_key =
            |route: &RouteRecord| route.range.as_ref().is_some_and(|range| range.has_key(key.as_bytes()));
        let found = self.routes.iter().find(|(_, route)| has_key(route));
        found
            .map(|(region, route)| (*region, route.node_id))
            .ok_or_else(|| format!("no writer: key {key} has no route"))
    }

    /// The clock of a machine.
    pub fn clock(&mut self, host: &str) -> Step<Arc<HostClock>> {
        Ok(self.host(host)?.clock())
    }

    /// Virtual time since the start of the case.
    pub fn now(&self) -> Duration {
        self.now
    }

    /// Adds a line to the trace.
    pub fn note(&self, what: &str) {
        self.trace.say("test", what);
    }

    /// Starts a task in a machine's process. The returned cell receives its result.
    pub fn spawn<T: 'static>(
        &mut self,
        host: &str,
        task: impl Future<Output = T> + 'static,
    ) -> Step<Rc<RefCell<Option<T>>>> {
        let result = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&result);
        self.host(host)?.spawn(async move { drop(slot.replace(Some(task.await))) });
        Ok(result)
    }

    /// Runs a task in a machine's process, and returns its result.
    pub fn call<T: 'static>(&mut self, host: &str, task: impl Future<Output = T> + 'static) -> Step<T> {
        let result = self.spawn(host, task)?;
        self.advance(BUSY_TICK)?;
        self.wait("a call does not end", |_| result.borrow().is_some())?;
        result.take().ok_or_else(|| "a call has no result".to_owned())
    }

    /// Advances time until `done` holds. Fails with `failure` after [`WAIT_LIMIT`].
    pub fn wait(&mut self, failure: &str, done: impl Fn(&Cluster) -> bool) -> Step {
        self.retry(failure, |cluster| Ok(done(cluster)))
    }

    /// Runs `attempt` after every tick until it returns true. Fails with `failure` after [`WAIT_LIMIT`].
    pub fn retry(&mut self, failure: &str, mut attempt: impl FnMut(&mut Cluster) -> Step<bool>) -> Step {
        let deadline = self.now + WAIT_LIMIT;
        while !attempt(self)? {
            if self.now > deadline {
                return Err(format!("{failure} within {WAIT_LIMIT:?}"));
            }
            self.tick()?;
        }
        Ok(())
    }

    /// Advances time by at least `duration`.
    pub fn sleep(&mut self, duration: Duration) -> Step {
        let end = self.now + duration;
        self.wait("time does not advance", |cluster| cluster.now >= end)
    }

    /// Runs every process for one tick. Fails if a process panics or ends, or a client sees a violation.
    pub fn tick(&mut self) -> Step {
        self.advance(if self.net.is_idle() { IDLE_TICK } else { BUSY_TICK })
    }

    fn advance(&mut self, tick: Duration) -> Step {
        let (now, end) = (world::nanos(self.now), world::nanos(self.now + tick));
        self.trace.advance(now);
        self.etcd.advance(now);
        self.net.advance(now);
        for (name, host) in &mut self.hosts {
            let is_stopping = name == REPLICA && self.replica_shutdown.is_none();
            if host.run(now, end) && !is_stopping {
                return Err(format!("a process ended: {name}"));
            }
        }
        self.now += tick;
        for change in self.etcd.commits().iter().flat_map(route_changes) {
            self.known_regions.insert(change.region);
            match change.after {
                Some(route) => self.routes.insert(change.region, route),
                None => self.routes.remove(&change.region),
            };
        }
        if let Some(panic) = run::take_panic() {
            return Err(format!("a process panicked: {panic}"));
        }
        if self.gate.has_panicked() {
            return Err("a process panicked: in a blocking storage job".to_owned());
        }
        self.history.borrow().violation().map_or(Ok(()), |violation| Err(violation.to_owned()))
    }

    fn start_process(&mut self, name: &str, main: impl Future<Output = ()> + 'static) -> Step {
        self.note(&format!("start {name}"));
        let now = world::nanos(self.now);
        self.host(name)?.start(now, main).map_err(|error| format!("{name} does not start: {error}"))
    }

    fn host(&mut self, name: &str) -> Step<&mut Host> {
        self.hosts.get_mut(name).ok_or_else(|| format!("there is no machine {name}"))
    }
}
