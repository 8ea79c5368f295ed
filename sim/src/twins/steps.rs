//! The steps that scenarios share: installing a site, commands, waits, and the recovery at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use metasrv_client::Identity;
use metasrv_proto::admin::{CandidateRecord, InstallationRecord, RouteRecord};
use metasrv_proto::meta;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::clients::Command;
use super::disk::{Disk, Kind};
use super::laws::RESUMES;
use super::world::{Installation, OPERATOR, Role, World};
use super::{KEYS, KEYSPACE, NAMES, Site, Step};
use crate::etcd::ModelEtcd;
use crate::invariant::{decoded, routes_in};
use crate::replica::PREFIX;
use crate::run::broken;
use crate::world::nanos;

/// The ids of the datanodes that a site starts with.
pub(super) const NODES: [u64; 3] = [1, 2, 3];

/// The first keys of the regions of the first keyspace, except the first region's.
const BOUNDS: &str = "hp";

/// The bounds of keyspaces that are created later.
const LATER_BOUNDS: [&str; 3] = ["", "k", BOUNDS];

/// Interval at which a wait checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time for an election, a registration or a failover, beyond the protocol's waits.
pub(super) const SLACK: Duration = Duration::from_secs(4);

/// Time limit for the recovery from a scenario, beyond the wait for the longest lease.
const RECOVERY: Duration = Duration::from_secs(60);

/// Interval at which the operator looks for lost keyspaces.
const LOST_KEYSPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl World {
    /// Starts a site's etcd. Its clients will be configured with the replicas on `peers`.
    pub fn add_site(&mut self, site: Site, etcd: ModelEtcd, disk: Disk, peers: &[&str]) {
        let peers = peers.iter().map(|peer| (*peer).to_owned()).collect();
        self.sites.insert(site, Installation { etcd, disk, peers, pin: None });
        self.start(&site.host("etcd"), Role::Etcd(site));
    }

    /// Returns an empty etcd with an id of its own.
    pub fn new_etcd(&mut self) -> ModelEtcd {
        let etcd = ModelEtcd::new(self.random.random());
        etcd.set_cluster_id(self.random.random());
        etcd
    }

    /// Starts a site's replicas, datanodes and frontend.
    pub fn start_site(&mut self, site: Site, replicas: &[&str]) {
        replicas.iter().for_each(|host| self.start(host, Role::Replica(site, self.timing.region_lease)));
        NODES.into_iter().for_each(|id| self.start(&site.host(format!("d{id}")), Role::Datanode(site, id)));
        self.start(&site.host("f"), Role::Frontend(site));
    }

    /// Installs a site from nothing. Checks that its first keyspace waits for no lease.
    pub fn install(&mut self, site: Site, replicas: &[&str], peers: &[&str]) -> Step {
        let etcd = self.new_etcd();
        self.add_site(site, etcd.clone(), Disk::default(), peers);
        self.start_site(site, replicas);
        self.require(SLACK, |_| {
            let registered = etcd.stored(&format!("{PREFIX}/v1/node/")).len();
            (registered < NODES.len()).then(|| format!("a new installation has only {registered} datanodes"))
        })?;
        self.order(site, [Command::Create(KEYSPACE, BOUNDS)]);
        self.require(2 * self.timing.heartbeat_interval, |world| {
            world.unheld_key(site).map(|what| format!("in a new installation, {what}"))
        })?;
        self.pause(1_000..2_000)
    }

    /// Installs the main site, with three replicas that all clients know.
    pub fn install_main(&mut self) -> Step {
        let replicas = ["m0", "m1", "m2"];
        self.install(Site::Main, &replicas, &replicas)
    }

    /// Lets the operator send commands in order, and does not wait for them. A failed command does not stop the next one.
    pub fn order(&self, site: Site, commands: impl IntoIterator<Item = Command>) {
        let commands: Vec<Command> = commands.into_iter().collect();
        self.note(&format!("the operator of {site:?} sends {commands:?}"));
        let config = self.client_config(site, OPERATOR, meta::Role::Frontend, 0);
        self.spawn(async move {
            let mut result = Ok(());
            for command in commands {
                result = result
                    .and(command.execute(&config).await.map_err(|it| format!("{command:?}: {it}").into()));
            }
            result
        });
    }

    /// Returns a command that creates a keyspace with random bounds.
    pub fn creation(&mut self, name: &'static str) -> Command {
        Command::Create(name, self.pick(&LATER_BOUNDS))
    }

    /// Makes a replica of the main site its leader.
    pub fn transfer(&mut self, to: &str) -> Step {
        let limit = 2 * self.timing.election_ttl + 2 * SLACK;
        let leads = |world: &World| world.leader(Site::Main).is_some_and(|(name, _)| name == to);
        if !leads(self) {
            self.order(Site::Main, [Command::Transfer(to.to_owned())]);
        }
        self.require(limit, |world| (!leads(world)).then(|| format!("{to} does not lead")))
    }

    pub fn chance(&mut self, share: f64) -> bool {
        self.random.random_bool(share)
    }

    /// Returns a random item, or the default if there is none.
    pub fn pick<T: Clone + Default>(&mut self, items: &[T]) -> T {
        items.choose(&mut self.random).cloned().unwrap_or_default()
    }

    pub fn replicas(&self, site: Site) -> Vec<String> {
        self.hosts(|role| matches!(role, Role::Replica(at, _) if at == site))
    }

    pub fn datanodes(&self, site: Site) -> Vec<String> {
        self.hosts(|role| matches!(role, Role::Datanode(at, _) if at == site))
    }

    /// Cuts a machine off from the main site's replicas, until the network heals.
    pub fn cut_off(&self, host: &str) {
        self.note(&format!("{host} is cut off"));
        for replica in self.replicas(Site::Main) {
            self.net.cut(host, &replica);
            self.net.cut(&replica, host);
        }
    }

    /// Returns the name and term of the replica with the oldest election key, once it has begun its term.
    pub fn leader(&self, site: Site) -> Option<(String, u64)> {
        let value = self.sites[&site].etcd.oldest(&format!("{PREFIX}/v1/election/"));
        let record: CandidateRecord = decoded(value.as_ref())?;
        (record.term > 0).then_some((record.name, record.term))
    }

    /// Returns the id of the installation in a site's etcd.
    pub fn installation(&self, site: Site) -> Option<u64> {
        let stored = self.sites[&site].etcd.stored(&format!("{PREFIX}/v1/installation"));
        decoded::<InstallationRecord>(stored.first().map(|(_, value)| value))
            .map(|record| record.installation)
    }

    pub fn routes(&self, site: Site) -> Vec<(u64, RouteRecord)> {
        routes_in(&self.sites[&site].etcd)
    }

    /// Returns the names of the keyspaces in a site's etcd. The first keyspace is included even if it is missing.
    pub fn keyspaces(&self, site: Site) -> BTreeSet<&'static str> {
        let exists =
            |name: &&str| !self.sites[&site].etcd.stored(&format!("{PREFIX}/v1/keyspace/{name}")).is_empty();
        NAMES.into_iter().filter(exists).chain([KEYSPACE]).collect()
    }

    /// Describes a key of a site that no process holds under the stored route.
    pub fn unheld_key(&self, site: Site) -> Option<String> {
        let routes: BTreeMap<u64, RouteRecord> = self.routes(site).into_iter().collect();
        let mut held = Vec::new();
        for node in self.nodes().filter(|node| node.site == site) {
            held.extend(node.leases().into_iter().filter(|lease| {
                routes
                    .get(&lease.region.0)
                    .is_some_and(|it| (it.node_id, it.epoch) == (node.id, lease.epoch.0))
            }));
        }
        let mut keys =
            self.keyspaces(site).into_iter().flat_map(|name| KEYS.iter().map(move |key| (name, *key)));
        let is_held = |(name, key): &(&str, u8)| {
            held.iter().any(|it| it.keyspace.name == *name && it.range.has_key(&[*key]))
        };
        let (name, key) = keys.find(|it| !is_held(it))?;
        Some(format!("key {} of {name} has no holder in {site:?}", char::from(key)))
    }

    /// Lets a random number of milliseconds pass.
    pub fn pause(&mut self, millis: Range<u64>) -> Step {
        let length = Duration::from_millis(self.random.random_range(millis));
        self.sleep(length)
    }

    pub fn sleep(&mut self, length: Duration) -> Step {
        let end = self.now + nanos(length);
        while self.now < end {
            self.tick()?;
        }
        Ok(())
    }

    /// Waits for at most `limit` until `missing` returns `None`. Returns its last result.
    pub fn wait(
        &mut self,
        limit: Duration,
        missing: impl Fn(&World) -> Option<String>,
    ) -> Step<Option<String>> {
        let deadline = self.now + nanos(limit);
        loop {
            match missing(self) {
                Some(_) if self.now < deadline => self.sleep(POLL_INTERVAL)?,
                result => return Ok(result),
            }
        }
    }

    /// Waits until `missing` returns `None`, which I32 requires within `limit`.
    pub fn require(&mut self, limit: Duration, missing: impl Fn(&World) -> Option<String>) -> Step {
        self.wait(limit, missing)?
            .map_or(Ok(()), |what| Err(broken(RESUMES, format!("after {limit:?}, {what}"))))
    }

    /// Requires that the datanode on `host` gets a heartbeat response from the current leader within `limit`.
    pub fn await_response(&mut self, host: &str, limit: Duration) -> Step {
        self.require(limit, |world| {
            let term = world.leader(Site::Main).map(|(_, term)| term);
            let is_heard = world.nodes().any(|node| node.host == host && Some(node.term()) == term);
            (!is_heard).then(|| format!("{host} has no response from the leader"))
        })
    }

    /// Returns the longest wait for earlier leases that a replica of the main site may need, given its setting.
    pub fn longest_wait(&self, region_lease: Duration) -> Duration {
        metasrv_core::timing::takeover_wait(self.timing.election_ttl, 4 * region_lease)
    }

    /// Heals the network. Requires that each key of the keyspaces `wanted` and of all others gets a holder, and that the
    /// frontend writes to them, within a minute beyond `wait`. The operator only brings back the missing keyspaces.
    pub fn recover(&mut self, site: Site, wanted: &BTreeSet<&'static str>, wait: Duration) -> Step {
        self.note(&format!("{site:?} must recover"));
        self.net.heal();
        let (since, limit) = (Duration::from_nanos(self.now), wait + RECOVERY);
        let missing = |world: &World| {
            let names = world.keyspaces(site);
            let lost = wanted.difference(&names).next().map(|name| format!("the keyspace {name} is missing"));
            let is_idle =
                |name: &&&'static str| world.ledger.entries().written_at.get(&(site, **name)) < Some(&since);
            let idle = || {
                names
                    .iter()
                    .find(is_idle)
                    .map(|name| format!("the frontend of {site:?} cannot write to {name}"))
            };
            lost.or_else(|| world.unheld_key(site)).or_else(idle)
        };
        while let Some(what) = self.wait(LOST_KEYSPACE_CHECK_INTERVAL, missing)? {
            if Duration::from_nanos(self.now) > since + limit {
                return Err(broken(RESUMES, format!("{limit:?} after the faults, {what}")));
            }
            self.bring_back(site, wanted);
        }
        self.pause(1_000..2_000)
    }

    /// Recovers each missing keyspace that has data, and creates the others again.
    fn bring_back(&mut self, site: Site, wanted: &BTreeSet<&'static str>) {
        let (mut names, mut commands) = (BTreeMap::new(), Vec::new());
        for name in wanted.iter().chain([&KEYSPACE]).collect::<BTreeSet<_>>() {
            if self.sites[&site].etcd.stored(&format!("{PREFIX}/v1/keyspace/{name}")).is_empty() {
                let written = self.ledger.entries().last_written(site, name);
                match written.filter(|_| self.kind != Kind::Private) {
                    Some(id) => names.extend([(id, (*name).to_owned())]),
                    None => commands.push(self.creation(name)),
                }
            }
        }
        let stored = self.installation(site);
        let is_disputed =
            |((at, _), known): (&(Site, u64), &Identity)| *at == site && Some(known.installation) != stored;
        if !names.is_empty() || stored.is_none() || self.ledger.entries().identities.iter().any(is_disputed) {
            commands.insert(0, Command::Recover(names));
        }
        if !commands.is_empty() {
            self.order(site, commands);
        }
    }
}
