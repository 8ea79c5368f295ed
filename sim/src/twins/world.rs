//! The machines of both sites, and the loop that advances them.
//!
//! A machine's name is its address. An address changes hands when a process of the other site starts on that machine.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::config::{Config, StoreConfig};
use metasrv_base::faults::Faults;
use metasrv_client::{InstallationPin, MetaClientConfig};
use metasrv_core::timing::Timing;
use metasrv_proto::meta;
use metasrv_store::etcd::connection::Members;
use metasrv_tls::Dialer;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::sync::watch;

use super::disk::{Disk, Kind};
use super::laws::{self, RESUMES};
use super::ledger::Ledger;
use super::node::{self, Node};
use super::{Site, Step, clients};
use crate::etcd::{MEMBERS, ModelEtcd};
use crate::host::{Host, HostClock};
use crate::net::{Net, Weather};
use crate::replica::{self, ETCD_PORT, PORT};
use crate::run::{PANICKED, broken, take_panic};
use crate::settings::draw_rate;
use crate::trace::Trace;
use crate::world::{nanos, serve_etcd};

/// The machine on which the operator of both sites runs commands.
pub(super) const OPERATOR: &str = "op";

/// Length of a tick while a message is in flight, in nanoseconds.
const BUSY_TICK: u64 = 8_000_000;

/// Length of a tick while the network is idle. Each tick costs real time.
const IDLE_TICK: u64 = 32_000_000;

/// Delay before a process that has exited by itself is restarted, in nanoseconds.
const RESTART: u64 = 700_000_000;

/// Time limit of a call that the scenario waits for.
const CALL_LIMIT: Duration = Duration::from_secs(120);

/// The program that a machine runs.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Role {
    Etcd(Site),
    /// A replica with this setting of `region-lease`.
    Replica(Site, Duration),
    Datanode(Site, u64),
    Frontend(Site),
    Operator,
}

/// The state of a site that outlives its processes.
pub(super) struct Installation {
    pub etcd: ModelEtcd,
    pub disk: Disk,
    /// The machines whose addresses new clients and datanodes get as `--metasrv`.
    pub peers: Vec<String>,
    /// The installation that they expect.
    pub pin: Option<InstallationPin>,
}

struct Machine {
    host: Host,
    role: Role,
    node: Option<Arc<Node>>,
    shutdown: Option<watch::Sender<bool>>,
    /// Whether a process that exits is restarted, and the true time at which that is due.
    is_supervised: bool,
    restarts_at: Option<u64>,
}

/// Both sites, on one network.
pub(super) struct World {
    /// True time since the beginning of the run, in nanoseconds.
    pub now: u64,
    pub random: StdRng,
    pub kind: Kind,
    /// The machines whose next datanode has another kind.
    pub kinds: BTreeMap<String, Kind>,
    pub timing: Timing,
    pub sites: BTreeMap<Site, Installation>,
    pub ledger: Ledger,
    pub net: Net,
    trace: Trace,
    machines: BTreeMap<String, Machine>,
    /// The storage of each datanode, for [`Kind::Private`].
    private_disks: BTreeMap<u64, Disk>,
}

impl Site {
    /// Returns the name of one of the site's own machines.
    pub fn host(self, name: impl std::fmt::Display) -> String {
        format!("{}{name}", self.prefix())
    }

    fn prefix(self) -> &'static str {
        if self == Site::Main { "" } else { "t" }
    }

    fn etcd_endpoints(self) -> Vec<String> {
        (0..MEMBERS).map(|member| format!("http://{}e{member}:{ETCD_PORT}", self.prefix())).collect()
    }
}

impl World {
    /// Creates a world in which only the operator's machine runs.
    pub fn new(mut random: StdRng, kind: Kind, timing: Timing, trace: Trace, now: u64) -> World {
        let weather = Weather {
            least_us: 1_000,
            most_us: 3_000,
            lost_per_mille: 0,
            blocks_udp: random.random_bool(0.7),
        };
        let net = Net::new(random.random(), weather, trace.clone());
        net.advance(now);
        let (kinds, sites, ledger, machines, private_disks) = Default::default();
        let mut world =
            World { now, random, kind, kinds, timing, sites, ledger, net, trace, machines, private_disks };
        world.start(OPERATOR, Role::Operator);
        world
    }

    /// Adds a line to the trace.
    pub fn note(&self, what: &str) {
        self.trace.say("sim", what);
    }

    /// Returns the datanode processes that exist now.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.machines.values().filter_map(|machine| machine.node.as_deref())
    }

    /// Returns the machines whose last role matches, whether or not they run a process.
    pub fn hosts(&self, matches: impl Fn(Role) -> bool) -> Vec<String> {
        self.machines
            .iter()
            .filter(|(_, machine)| matches(machine.role))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Returns the last role of a machine.
    pub fn role(&self, host: &str) -> Option<Role> {
        self.machines.get(host).map(|machine| machine.role)
    }

    pub fn is_replica(&self, host: &str) -> bool {
        matches!(self.role(host), Some(Role::Replica(..)))
    }

    pub fn is_up(&self, host: &str) -> bool {
        self.machines.get(host).is_some_and(|machine| machine.host.is_up())
    }

    /// Returns the settings of a site's client on `host`.
    pub fn client_config(&self, site: Site, host: &str, role: meta::Role, id: u64) -> MetaClientConfig {
        let Installation { peers, pin, .. } = &self.sites[&site];
        let mut config = MetaClientConfig::new(peers.iter().map(|peer| format!("{peer}:{PORT}")), role, id);
        (config.dialer, config.pin) = (Dialer::over(Arc::new(self.net.of(host))), *pin);
        config
    }

    /// Returns the operator's way to a site's etcd.
    pub fn etcd_members(&self, site: Site) -> Members {
        let dialer = Dialer::over(Arc::new(self.net.of(OPERATOR)));
        Members { endpoints: site.etcd_endpoints(), dialer, ..Members::default() }
    }

    /// Returns a machine's clock. Creates the machine if it is new.
    fn clock(&mut self, name: &str) -> Arc<HostClock> {
        let id = self.machines.len() as u64 + 1;
        let machine = self.machines.entry(name.to_owned()).or_insert_with(|| {
            let origin = Duration::from_millis(self.random.random_range(1_000..1_000_000));
            let host = Host::new(name, HostClock::new(id, draw_rate(&mut self.random), origin));
            Machine {
                host,
                role: Role::Operator,
                node: None,
                shutdown: None,
                is_supervised: false,
                restarts_at: None,
            }
        });
        machine.host.clock()
    }

    /// Starts a process on a machine, after killing the one that runs there.
    pub fn start(&mut self, name: &str, role: Role) {
        self.kill(name);
        self.trace.say(name, &format!("starts as {role:?}"));
        let (clock, network, trace) = (self.clock(name), self.net.of(name), self.trace.clone());
        let (mut node, mut shutdown) = (None, None);
        let main: std::pin::Pin<Box<dyn Future<Output = ()>>> = match role {
            Role::Etcd(site) => {
                Box::pin(serve_etcd(self.sites[&site].etcd.clone(), self.net.clone(), site.prefix()))
            }
            Role::Replica(site, region_lease) => {
                let config = Config {
                    store: StoreConfig::Etcd { endpoints: site.etcd_endpoints() },
                    unnamed_storage: None,
                    ..replica::config(name, Timing { region_lease, ..self.timing })
                };
                self.ledger.entries().replicas.insert(config.advertise_addr.clone(), site);
                let told = shutdown.insert(watch::Sender::new(false)).subscribe();
                Box::pin(replica::run(network, clock, config, Faults::default(), told, trace))
            }
            Role::Datanode(site, id) => {
                let process = Arc::clone(node.insert(self.new_node(site, id, name, clock)));
                let config = self.client_config(site, name, meta::Role::Datanode, id);
                let told = shutdown.insert(watch::Sender::new(false)).subscribe();
                Box::pin(logged(
                    trace,
                    name.to_owned(),
                    process.run(config, network.listen(node::PORT), told),
                ))
            }
            Role::Frontend(site) => {
                let config = self.client_config(site, name, meta::Role::Frontend, 0);
                Box::pin(logged(trace, name.to_owned(), clients::frontend(site, config, self.ledger.clone())))
            }
            Role::Operator => Box::pin(std::future::pending()),
        };
        let Some(machine) = self.machines.get_mut(name) else { return };
        (machine.role, machine.node, machine.shutdown, machine.is_supervised) = (role, node, shutdown, true);
        if let Err(error) = machine.host.start(self.now, main) {
            self.trace.say(name, &format!("not started: {error}"));
        }
    }

    fn new_node(&mut self, site: Site, id: u64, host: &str, clock: Arc<HostClock>) -> Arc<Node> {
        let disk = match self.kind {
            Kind::Private => self.private_disks.entry(id).or_default().clone(),
            _ => self.sites[&site].disk.clone(),
        };
        let kind = self.kinds.get(host).copied().unwrap_or(self.kind);
        let (ledger, serial) = (self.ledger.clone(), self.ledger.entries().next_number());
        Arc::new(Node {
            site,
            id,
            serial,
            host: host.to_owned(),
            kind,
            disk,
            ledger,
            clock,
            state: node::State::default(),
        })
    }

    /// Starts a new process with the machine's last role.
    pub fn restart(&mut self, name: &str) {
        if let Some(role) = self.role(name) {
            self.start(name, role);
        }
    }

    /// Kills a process for good, as SIGKILL does.
    pub fn kill(&mut self, name: &str) {
        let Some(machine) = self.machines.get_mut(name) else { return };
        if machine.host.is_up() {
            self.trace.say(name, "is killed");
        }
        machine.host.kill();
        (machine.node, machine.restarts_at) = (None, None);
    }

    /// Asks a replica or a datanode to exit for good, as SIGTERM does.
    pub fn shut_down(&mut self, name: &str) {
        let Some(machine) = self.machines.get_mut(name) else { return };
        self.trace.say(name, "is shut down");
        machine.is_supervised = false;
        machine.shutdown.iter().for_each(|shutdown| _ = shutdown.send_replace(true));
    }

    /// Pauses or resumes a process.
    pub fn set_paused(&mut self, name: &str, is_paused: bool) {
        let Some(machine) = self.machines.get_mut(name) else { return };
        self.trace.say(name, if is_paused { "is paused" } else { "resumes" });
        if is_paused { machine.host.stop() } else { machine.host.go_on() }
    }

    /// Runs a task on the operator's machine, and logs its failure.
    pub fn spawn(&self, task: impl Future<Output = Result<(), Box<dyn Error>>> + 'static) {
        self.machines[OPERATOR].host.spawn(logged(self.trace.clone(), OPERATOR.to_owned(), task));
    }

    /// Runs a task on the operator's machine, and waits for its success.
    pub fn call<T: 'static>(
        &mut self,
        task: impl Future<Output = Result<T, Box<dyn Error>>> + 'static,
    ) -> Step<T> {
        let (slot, deadline) = (Rc::new(Cell::new(None)), self.now + nanos(CALL_LIMIT));
        let answer = Rc::clone(&slot);
        self.machines[OPERATOR].host.spawn(async move { answer.set(Some(task.await)) });
        while self.now < deadline {
            self.tick()?;
            if let Some(result) = slot.take() {
                return result.map_err(|error| broken(RESUMES, format!("a command fails: {error}")));
            }
        }
        Err(broken(RESUMES, format!("a command does not end within {CALL_LIMIT:?}")))
    }

    /// Advances both sites by one tick, and checks the invariants.
    pub fn tick(&mut self) -> Step {
        let now = self.now;
        self.trace.advance(now);
        for (site, installation) in &self.sites {
            if self.is_up(&site.host("etcd")) {
                installation.etcd.advance(now);
            }
        }
        self.net.advance(now);
        let end = now + if self.net.is_idle() { IDLE_TICK } else { BUSY_TICK };
        let mut due = Vec::new();
        for (name, machine) in &mut self.machines {
            if machine.host.run(now, end) {
                (machine.node, machine.restarts_at) = (None, machine.is_supervised.then_some(now + RESTART));
            }
            due.extend(machine.restarts_at.take_if(|at| *at <= now).map(|_| name.clone()));
        }
        self.now = end;
        due.iter().for_each(|name| self.restart(name));
        take_panic().map_or_else(|| laws::check(self), |what| Err(broken(PANICKED, what)))
    }
}

impl Drop for World {
    /// Kills each process on its own machine, because dropping its tasks can read the machine's clock.
    fn drop(&mut self) {
        self.machines.values_mut().for_each(|machine| machine.host.kill());
    }
}

async fn logged(trace: Trace, host: String, task: impl Future<Output = Result<(), Box<dyn Error>>>) {
    if let Err(error) = task.await {
        trace.say(&host, &format!("fails: {error}"));
    }
}
