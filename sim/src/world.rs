//! The simulated cluster: its machines, their processes, and the loop that advances them by one tick.
//!
//! *True time* is the simulator's exact clock. Each machine has its own clock, which drifts from true time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::config::Config;
use metasrv_base::faults::Faults;
use metasrv_core::automatic_id;
use metasrv_core::time::Clock as _;
use metasrv_proto::admin::CandidateRecord;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;

use crate::catalog::Catalog;
use crate::datanode::{Common, Grant, Process};
use crate::etcd::{Commit, MEMBERS, ModelEtcd};
use crate::fault::{Action, Fault, Plan, twin_of};
use crate::host::{Host, HostClock};
use crate::invariant::decoded;
use crate::mutation::Mutation;
use crate::net::Net;
use crate::operator::{Desk, Operator};
use crate::plant::Plant;
use crate::poison::Poison;
use crate::replica::{self, ETCD_PORT, PORT, PREFIX};
use crate::settings::{Settings, draw_rate};
use crate::storage::Storage;
use crate::trace::Trace;
use crate::worker::{self, Jobs};

/// Length of a tick, in nanoseconds. A message never arrives in the tick in which it was sent, so the
/// processes can run one after another within a tick.
pub const TICK: u64 = 4_000_000;

/// Interval between the planner's rounds. It is short, so that balancing runs during the faults: a datanode's
/// delay is two rounds, and a new leader waits for four.
pub const ROUND: Duration = Duration::from_millis(500);

/// Absence after which a datanode's followers are replaced. Some faults last longer, and most do not.
const REPLACE_AFTER: Duration = Duration::from_secs(8);

/// Delay before a process that has exited by itself is restarted.
const RESTART: Duration = Duration::from_millis(700);

/// The clock rate of the planted bugs `SlowNodes` and `SlowReplicas`, in parts per million. It is far outside
/// the drift bound.
const SLOW: u64 = 600_000;

enum Runs {
    Etcd,
    Replica,
    Node(u64),
    Worker,
    Operator,
}

struct Machine {
    host: Host,
    runs: Runs,
    /// The fault switches of a replica's current process. `shutdown` asks that process to exit.
    faults: Faults,
    shutdown: Option<watch::Sender<bool>>,
    dark: bool,
    /// The true time until which the current process answers no heartbeats.
    held_until: u64,
}

/// The whole simulated cluster of one run.
pub struct World {
    /// True time since the beginning, in nanoseconds.
    pub now: u64,
    /// The parameters that the seed has chosen.
    pub settings: Settings,
    /// The run's log and hash.
    pub trace: Trace,
    /// The model of etcd.
    pub etcd: ModelEtcd,
    /// The storage of all regions.
    pub storage: Storage,
    /// The region that kills processes, if any.
    pub poison: Poison,
    /// The state of the workers' application.
    pub jobs: Jobs,
    /// The state that is shared with the operator's process.
    pub desk: Arc<Desk>,
    /// The datanode processes that exist now, running or paused.
    pub processes: Vec<Arc<Process>>,
    /// The true time at which each host's last fault ended or will end, by host name.
    pub disturbed: BTreeMap<String, u64>,
    /// The true time at which each host's storage last stopped hanging, or `u64::MAX` while it hangs.
    pub hung_until: BTreeMap<String, u64>,
    /// The time at which `heal` ended the faults, in nanoseconds of true time.
    pub healed_at: u64,
    net: Net,
    random: StdRng,
    etcd_clock: HostClock,
    machines: Vec<Machine>,
    schedule: BTreeMap<(u64, u64), Action>,
    pub(crate) lasting_until: u64, // The end of the faults inside replicas, which `heal` cannot stop.
    scheduled: u64,
    /// The faults in progress, each with the true time at which it ends.
    active: Vec<(Fault, u64)>,
    grants: Arc<Mutex<Vec<Grant>>>,
    serial: u64,
}

impl World {
    /// Creates the cluster of a seed. Its processes first run in the first tick.
    pub fn new(seed: u64, trace: Trace, mutation: Option<Mutation>, short: bool, followers: u32) -> World {
        let mut random = StdRng::seed_from_u64(seed);
        let settings = Settings { followers, ..Settings::draw(&mut random, mutation, short) };
        let plant = settings.plant;
        let net = Net::new(random.random(), settings.weather, trace.clone());
        let etcd = ModelEtcd::new(random.random());
        etcd.plant(plant);
        let etcd_clock = HostClock::new(0, draw_rate(&mut random), Duration::ZERO);
        let storage = Storage::new(settings.refuses, settings.lists, plant);
        let mut world = World {
            now: 0,
            settings,
            trace,
            etcd,
            storage,
            poison: Poison::default(),
            jobs: Jobs::default(),
            desk: Arc::new(Desk::default()),
            processes: Vec::new(),
            disturbed: BTreeMap::new(),
            hung_until: BTreeMap::new(),
            healed_at: 0,
            net,
            random,
            etcd_clock,
            machines: Vec::new(),
            schedule: BTreeMap::new(),
            lasting_until: 0,
            scheduled: 0,
            active: Vec::new(),
            grants: Arc::default(),
            serial: 0,
        };
        world.build();
        world
    }

    fn build(&mut self) {
        self.add("etcd", Runs::Etcd);
        for replica in 0..self.settings.replicas {
            self.add(&format!("m{replica}"), Runs::Replica);
        }
        for node in 1..=self.settings.nodes {
            self.add(&format!("d{node}"), Runs::Node(node));
            self.add(&twin_of(&format!("d{node}")), Runs::Node(node));
        }
        self.add("op", Runs::Operator);
        let names: Vec<String> = self.machines.iter().map(|machine| machine.host.name().to_owned()).collect();
        for name in names.into_iter().filter(|name| !name.ends_with('b')) {
            self.act(&Action::Start(name));
        }
    }

    fn add(&mut self, name: &str, runs: Runs) {
        let drawn = draw_rate(&mut self.random);
        let rate = match (self.settings.plant, &runs) {
            (Some(Plant::SlowNodes), Runs::Node(_)) | (Some(Plant::SlowReplicas), Runs::Replica) => SLOW,
            _ => drawn,
        };
        // Each clock has a different origin, as if the machines had booted at different times.
        let origin = Duration::from_millis(self.random.random_range(1_000..1_000_000));
        let id = u64::try_from(self.machines.len()).unwrap_or(0) + 1;
        let host = Host::new(name, HostClock::new(id, rate, origin));
        let faults = Faults::default();
        self.machines.push(Machine { host, runs, faults, shutdown: None, dark: false, held_until: 0 });
    }

    /// Starts a worker on a new machine, and returns the machine's name.
    pub fn add_worker(&mut self) -> String {
        let name = format!("w{}", self.machines.len());
        self.add(&name, Runs::Worker);
        self.start(&name);
        name
    }

    /// Kills the process of a host, and cancels a pending restart.
    pub fn retire(&mut self, host: &str) {
        self.schedule.retain(|_, action| !matches!(action, Action::Start(name) if name == host));
        self.act(&Action::Kill(host.to_owned()));
    }

    /// Returns the host names of the replicas.
    pub fn replicas(&self) -> Vec<String> {
        (0..self.settings.replicas).map(|replica| format!("m{replica}")).collect()
    }

    /// Returns the host names of the datanodes, without the spare hosts for the fault `node-twin`.
    pub fn nodes(&self) -> Vec<String> {
        (1..=self.settings.nodes).map(|node| format!("d{node}")).collect()
    }

    fn peers(&self) -> Vec<String> {
        self.replicas().iter().map(|replica| format!("{replica}:{PORT}")).collect()
    }

    /// Returns the name and term of the replica with the oldest election key. The term is 0 until that
    /// replica has begun one.
    pub fn leader(&self) -> Option<(String, u64)> {
        let value = self.etcd.oldest(&format!("{PREFIX}/v1/election/"))?;
        let record: CandidateRecord = decoded(Some(&value))?;
        Some((record.name, record.term))
    }

    /// Returns the name of a running replica that a fault keeps from answering heartbeats, if there is one.
    pub fn held(&self) -> Option<&str> {
        let silent = |machine: &&Machine| {
            self.now < machine.held_until && machine.host.is_up() && !machine.host.is_stopped()
        };
        self.machines.iter().find(silent).map(|machine| machine.host.name())
    }

    /// Advances the cluster by one tick: delivers messages, performs the actions that are due, and runs each
    /// process.
    pub fn tick(&mut self) {
        let (now, end) = (self.now, self.now + TICK);
        self.trace.advance(now);
        self.desk.now.store(now, std::sync::atomic::Ordering::Relaxed);
        self.etcd.advance(self.etcd_clock.at(now));
        self.net.advance(now);
        while let Some(entry) = self.schedule.first_entry().filter(|entry| entry.key().0 <= now) {
            let action = entry.remove();
            self.act(&action);
        }
        self.active.retain(|(_, until)| *until > now);
        for index in 0..self.machines.len() {
            if self.settings.plant == Some(Plant::SuspendUncounted) {
                self.machines[index].host.lose(TICK);
            }
            let kills = self.poison.kills();
            if self.machines[index].host.run(now, end) {
                let name = self.machines[index].host.name().to_owned();
                if self.poison.kills() > kills {
                    self.disturbed.insert(name.clone(), now);
                }
                self.gone(&name);
                if !name.ends_with('b') {
                    self.after(RESTART, Action::Start(name));
                }
            }
        }
        self.now = end;
    }

    /// Returns etcd's commits and the lease grants since the last call.
    pub fn news(&self) -> (Vec<Commit>, Vec<Grant>) {
        let grants = std::mem::take(&mut *self.grants.lock());
        (self.etcd.commits(), grants)
    }

    /// Starts a fault, by scheduling its actions and marking its hosts as disturbed.
    pub fn suffer(&mut self, plan: Plan) {
        let what = format!("fault {} for {:?} {:?}", plan.fault.name(), plan.lasts, plan.about);
        self.trace.say("sim", &what);
        let until = self.now + nanos(plan.lasts);
        self.active.push((plan.fault, until));
        for host in &plan.about {
            let known = self.disturbed.entry(host.clone()).or_default();
            *known = until.max(*known);
        }
        for (at, action) in plan.steps {
            self.after(at, action);
        }
    }

    /// Returns the faults in progress.
    pub fn active(&self) -> Vec<Fault> {
        self.active.iter().map(|(fault, _)| *fault).collect()
    }

    /// Ends the faults: restores the network, etcd and the storage, kills the twins of datanodes, and starts
    /// or resumes every other process. Faults inside a replica can continue until `lasting_until`.
    pub fn heal(&mut self) {
        self.trace.say("sim", "everything heals");
        self.healed_at = self.now;
        self.schedule.clear();
        self.net.heal();
        self.etcd.heal();
        self.storage.catalog(Catalog::heal);
        self.storage.heal();
        // Cancel a block of the election task that has not begun yet, because its process was paused.
        self.machines.iter().for_each(|machine| machine.faults.block_loop(Duration::ZERO));
        self.desk.calm.store(true, std::sync::atomic::Ordering::Relaxed);
        let names: Vec<String> = self.machines.iter().map(|machine| machine.host.name().to_owned()).collect();
        for name in names {
            if name.ends_with('b') {
                self.act(&Action::Kill(name));
                continue;
            }
            self.act(&Action::Lighten(name.clone()));
            self.act(&Action::GoOn(name.clone()));
            self.act(&Action::Start(name));
        }
    }

    fn after(&mut self, pause: Duration, action: Action) {
        self.scheduled += 1;
        self.schedule.insert((self.now + nanos(pause), self.scheduled), action);
    }

    fn index(&self, name: &str) -> Option<usize> {
        self.machines.iter().position(|machine| machine.host.name() == name)
    }

    fn gone(&mut self, name: &str) {
        self.processes.retain(|process| process.host != name);
    }

    /// Performs an action on the cluster now.
    pub fn act(&mut self, action: &Action) {
        match action {
            Action::Start(host) => self.start(host),
            Action::Kill(host) => {
                if let Some(at) = self.index(host) {
                    self.machines[at].host.kill();
                    self.gone(host);
                }
            }
            Action::ShutDown(host) => {
                if let Some(shutdown) = self.index(host).and_then(|at| self.machines[at].shutdown.as_ref()) {
                    shutdown.send_replace(true);
                }
            }
            Action::Stop(host) => {
                if let Some(at) = self.index(host) {
                    self.machines[at].host.stop();
                }
            }
            Action::GoOn(host) => {
                if let Some(at) = self.index(host) {
                    self.machines[at].host.go_on();
                }
            }
            Action::Darken(host) => {
                if let Some(at) = self.index(host) {
                    self.net.darken(host);
                    self.machines[at].dark = true;
                    self.machines[at].host.kill();
                    self.gone(host);
                }
            }
            Action::Lighten(host) => {
                if let Some(at) = self.index(host).filter(|at| self.machines[*at].dark) {
                    self.machines[at].dark = false;
                    self.net.lighten(host);
                    self.start(host);
                }
            }
            Action::Cut(from, to) => self.net.cut(from, to),
            Action::Mend(from, to) => self.net.mend(from, to),
            Action::Reset(a, b) => self.net.reset(a, b),
            Action::Slow(from, to, by) => self.net.slow(from, to, nanos(*by)),
            Action::ClosePorts(host, is_closed) => self.net.close_ports(host, *is_closed),
            Action::HangStorage(host, begins) => {
                self.hung_until.insert(host.clone(), if *begins { u64::MAX } else { self.now });
                if let Some(Runs::Node(node)) = self.index(host).map(|at| &self.machines[at].runs) {
                    self.storage.hang(*node, *begins);
                }
            }
            Action::BlockLoop(host, lasts) => {
                self.lasting_until = self.lasting_until.max(self.now + nanos(*lasts) / 100 * 102);
                if let Some(at) = self.index(host) {
                    self.machines[at].faults.block_loop(*lasts);
                }
            }
            Action::HoldHeartbeats(host, lasts) => {
                self.lasting_until = self.lasting_until.max(self.now + nanos(*lasts) / 100 * 102);
                if let Some(at) = self.index(host) {
                    let now = self.machines[at].host.clock().now();
                    self.machines[at].faults.hold_heartbeats(*lasts, now);
                    self.machines[at].held_until = self.now + nanos(*lasts) / 100 * 98; // Its clock may be fast.
                }
            }
            Action::DelayHeartbeats(host, lasts) => {
                if let Some(machine) = self.index(host).map(|at| &self.machines[at]) {
                    machine.faults.delay_heartbeats(*lasts, machine.host.clock().now());
                }
            }
            Action::ChangeEtcdLeader(takes) => self.etcd.change_leader(*takes),
            Action::Isolate(member, alone) => self.etcd.isolate(*member, *alone),
            Action::LoseAnswers(per_mille) => self.etcd.lose_answers(*per_mille),
            Action::SlowWrites(millis) => self.etcd.slow_writes(*millis),
            Action::Full(full) => self.etcd.out_of_space(*full),
            Action::Compact => self.etcd.compact(),
            Action::OldBugs(is_on) => self.etcd.set_old_bugs(*is_on),
        }
    }

    fn start(&mut self, name: &str) {
        let Some(at) = self.index(name) else { return };
        if self.machines[at].host.is_up() || self.machines[at].dark {
            return;
        }
        let (now, trace, network) = (self.now, self.trace.clone(), self.net.of(name));
        let clock = self.machines[at].host.clock();
        let started = match self.machines[at].runs {
            Runs::Etcd => {
                let (etcd, net) = (self.etcd.clone(), self.net.clone());
                self.machines[at].host.start(now, serve_etcd(etcd, net, ""))
            }
            Runs::Replica => {
                let (shutdown, told) = watch::channel(false);
                let faults = Faults::default();
                self.machines[at].shutdown = Some(shutdown);
                self.machines[at].faults = faults.clone();
                self.machines[at].held_until = 0;
                let config = Config {
                    sharding_round: ROUND,
                    follower_replace_after: Some(REPLACE_AFTER),
                    ..replica::config(name, self.settings.timing)
                };
                let main = replica::run(network, clock, config, faults, told, trace);
                self.machines[at].host.start(now, main)
            }
            Runs::Node(_) | Runs::Worker => {
                self.serial += 1;
                let fixed = if let Runs::Node(node) = self.machines[at].runs { Some(node) } else { None };
                let node =
                    fixed.unwrap_or_else(|| automatic_id::new(worker::KEYSPACE, self.random.random()).0);
                let process = Process::new(node, self.serial, name, clock);
                self.processes.push(Arc::clone(&process));
                let common = Common {
                    peers: self.peers(),
                    interval: self.settings.timing.heartbeat_interval,
                    storage: self.storage.clone(),
                    fencing: self.settings.fencing,
                    follows: self.settings.followers > 0,
                    plant: self.settings.plant,
                    poison: self.poison.clone(),
                    grants: Arc::clone(&self.grants),
                    trace,
                };
                match fixed {
                    Some(_) => self.machines[at].host.start(now, process.run(network, common)),
                    None => self.machines[at]
                        .host
                        .start(now, worker::run(process, network, common, self.jobs.clone())),
                }
            }
            Runs::Operator => {
                let operator = Operator {
                    peers: self.peers(),
                    nodes: self.settings.nodes,
                    regions: self.settings.regions,
                    hashed: self.settings.hashed,
                    followers: self.settings.followers,
                    storage: self.storage.clone(),
                    idle_ms: self.settings.idle_ms,
                    desk: Arc::clone(&self.desk),
                    trace,
                };
                self.machines[at].host.start(now, operator.run(network))
            }
        };
        let said = started.map_or_else(|error| format!("not started: {error}"), |()| "started".to_owned());
        self.trace.say(name, &said);
    }
}

pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Serves all members of the model etcd. They run in one process, because they share one state. `prefix` begins
/// their host names.
pub(crate) async fn serve_etcd(etcd: ModelEtcd, net: Net, prefix: &'static str) {
    let mut members = tokio::task::JoinSet::new();
    for member in 0..MEMBERS {
        let incoming = net.of(&format!("{prefix}e{member}")).listen(ETCD_PORT);
        members.spawn(etcd.member(member).serve_with_incoming(incoming));
    }
    while members.join_next().await.is_some() {}
}
