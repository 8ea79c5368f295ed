//! The simulated operator. It creates the first regions and a keyspace, then sends random commands through
//! the real client and records their outcomes.
//!
//! The operator's process also watches the routes, as a frontend does, and runs the clients of the keyspace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metasrv_client::{ClientError, MetaClient, MetaClientConfig, RouteCache, RouteChange};
use metasrv_proto::admin::{
    AnnounceRestartRequest, CancelProcedureRequest, ConfigureKeyspaceRequest, CordonNodeRequest,
    CreateKeyspaceRequest, CreateRegionsRequest, DrainNodeRequest, DropRegionRequest, KeyspaceSettings,
    MergeRequest, MigrateRegionRequest, RebalanceRequest, RetryRegionsRequest, SetFollowersRequest,
    SplitRequest,
};
use metasrv_proto::key::place;
use metasrv_proto::meta::Role;
use metasrv_tls::Dialer;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tokio::task::JoinSet;

use crate::frontend::Frontend;
use crate::net::NetworkOf;
use crate::pairs::KEYS;
use crate::storage::Storage;
use crate::trace::Trace;

/// Deadline of each operator command.
const LIMIT: Duration = Duration::from_secs(8);

/// Time without a writer after which the operator retries a quarantined region. The first back-off is shorter, so this
/// matters only if random kills have also hit the region's automatic retry.
const RETRY_AFTER: Duration = Duration::from_secs(45);

/// Name of the only keyspace in a run.
pub const KEYSPACE: &str = "letters";

/// Number of clients that write and read keys.
const CLIENTS: usize = 2;

/// A kind of operator command.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Operation {
    /// Creates a region.
    Create,
    /// Drops a region.
    Drop,
    /// Migrates a region.
    Migrate,
    /// Drains a datanode.
    Drain,
    /// Cordons or uncordons a datanode.
    Cordon,
    /// Transfers the leadership to another replica.
    Transfer,
    /// Requests a rebalance of the regions.
    Rebalance,
    /// Announces the restart of a datanode.
    Announce,
    /// Splits a region of the keyspace.
    Split,
    /// Merges two regions of the keyspace.
    Merge,
    /// Sets the number of followers of the keyspace, or of a region outside it.
    Followers,
}

impl Operation {
    /// Every kind of command.
    pub const ALL: [Operation; 11] = [
        Operation::Create,
        Operation::Drop,
        Operation::Migrate,
        Operation::Drain,
        Operation::Cordon,
        Operation::Transfer,
        Operation::Rebalance,
        Operation::Announce,
        Operation::Split,
        Operation::Merge,
        Operation::Followers,
    ];

    /// Returns the command's name in the simulation's output.
    pub fn name(self) -> &'static str {
        match self {
            Operation::Create => "create",
            Operation::Drop => "drop",
            Operation::Migrate => "migrate",
            Operation::Drain => "drain",
            Operation::Cordon => "cordon",
            Operation::Transfer => "transfer",
            Operation::Rebalance => "rebalance",
            Operation::Announce => "announce",
            Operation::Split => "split",
            Operation::Merge => "merge",
            Operation::Followers => "followers",
        }
    }
}

/// A command whose call has returned, with its outcome.
#[derive(Clone, Debug)]
pub struct Done {
    /// The kind of command.
    pub operation: Operation,
    /// The command's unique number. Its reason is `op-` followed by this number.
    pub number: u64,
    /// The region that was chosen for the command. Only a drop, a migration and a change of followers use it.
    pub region: u64,
    /// Whether the call succeeded. If it failed, the command may still have taken effect.
    pub acknowledged: bool,
    /// The start of the call, in nanoseconds of true time.
    pub called_at: u64,
    /// The end of the call, in nanoseconds of true time.
    pub answered_at: u64,
}

/// The state that the operator's process shares with the simulator.
#[derive(Default)]
pub struct Desk {
    /// Set by the simulator when the faults end. The operator then stops sending random commands, and
    /// withdraws those that would block the recovery.
    pub calm: AtomicBool,
    /// Set by the simulator when the operator may start sending random commands.
    pub begins: AtomicBool,
    /// Set by the operator once it has cancelled its drains, and withdrawn its cordons and restart
    /// announcements.
    pub settled: AtomicBool,
    /// Set by the operator once the first regions and the keyspace exist.
    pub ready: AtomicBool,
    /// The leader's latest report, which the operator polls after the faults. `None` before the first poll,
    /// and after a failed one.
    pub check: Mutex<Option<Check>>,
    /// The commands whose calls are in progress.
    pub open: Mutex<Vec<Operation>>,
    /// True time in nanoseconds. It only timestamps records for the invariants, and the code under test never
    /// sees it.
    pub now: AtomicU64,
    /// The time at which a client last got a put of each key acknowledged, in nanoseconds of true time.
    pub written_at: Mutex<BTreeMap<u8, u64>>,
    history: Mutex<Vec<Done>>,
    broken: Mutex<Vec<String>>,
    routes: Mutex<Option<RouteCache>>,
}

/// The state of the cluster, as the leader reports it to the real client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Check {
    /// The inconsistencies in the metadata store, as `metactl fsck` reports them.
    pub findings: Vec<String>,
    /// Number of running procedures.
    pub procedures: usize,
    /// Regions that are not writable.
    pub not_writable: Vec<u64>,
    /// Whether failovers are held, which pauses balancing too.
    pub is_braked: bool,
}

impl Desk {
    /// Returns whether the leader has last reported that failovers are held.
    pub fn is_braked(&self) -> bool {
        self.check.lock().as_ref().is_some_and(|check| check.is_braked)
    }

    /// Returns all commands whose calls have returned so far.
    pub fn history(&self) -> Vec<Done> {
        self.history.lock().clone()
    }

    /// Returns the violations that the operator's process has recorded since the last call.
    pub fn take_broken(&self) -> Vec<String> {
        std::mem::take(&mut self.broken.lock())
    }

    /// Returns the routes in the watcher's cache, as the datanode and epoch of each region.
    pub fn routes(&self) -> BTreeMap<u64, (u64, u64)> {
        let all = self.routes.lock().as_ref().map(RouteCache::all).unwrap_or_default();
        all.into_iter().map(|route| (route.region_id, (route.node_id, route.epoch))).collect()
    }
}

/// The settings and handles of the operator's process.
pub struct Operator {
    /// Addresses of the replicas.
    pub peers: Vec<String>,
    /// Number of datanodes. Their ids start at 1.
    pub nodes: u64,
    /// Number of regions to create outside the keyspace at the start.
    pub regions: u32,
    /// Whether the keyspace is divided by hash instead of by key range.
    pub hashed: bool,
    /// The number of followers that regions begin with. With 0, the operator never sets any.
    pub followers: u32,
    /// The storage, which issues the values that clients write.
    pub storage: Storage,
    /// The longest pause between two operations, in milliseconds.
    pub idle_ms: u64,
    /// The state that is shared with the simulator.
    pub desk: Arc<Desk>,
    /// The run's trace, to which the operator logs its commands.
    pub trace: Trace,
}

impl Operator {
    /// The main function of the operator's process.
    pub async fn run(self, network: NetworkOf) {
        let mut config = MetaClientConfig::new(self.peers.clone(), Role::Frontend, 0);
        let dialer = Dialer::over(Arc::new(network));
        config.dialer = dialer.clone();
        let client = match MetaClient::try_new(config) {
            Ok(client) => client,
            Err(error) => return self.trace.say("op", &format!("no client: {error}")),
        };
        let routes = client.route_cache(0);
        *self.desk.routes.lock() = Some(routes.clone());
        let watching = tokio::task::spawn_local(watch(routes.clone(), Arc::clone(&self.desk)));
        let mut tasks = JoinSet::new();
        let (operator, mut number) = (Arc::new(self), 0_u64);
        operator.prepare(&client).await;
        let router = match client.keyspace_on(KEYSPACE, &routes, LIMIT).await {
            Ok(router) => router,
            // The keyspace exists and no fault has begun yet, so an error here is a violation.
            Err(error) => return operator.desk.broken.lock().push(format!("no router: {error}")),
        };
        let (storage, desk) = (operator.storage.clone(), Arc::clone(&operator.desk));
        let (channels, old) = (Mutex::default(), Mutex::default());
        let reads_followers = operator.followers > 0;
        let frontend = Arc::new(Frontend { router, dialer, storage, desk, reads_followers, channels, old });
        let mut clients = JoinSet::new();
        for client in 0..CLIENTS {
            clients.spawn_local(Arc::clone(&frontend).run(client * KEYS.len() / CLIENTS));
        }
        operator.desk.ready.store(true, Ordering::Relaxed);
        while !operator.desk.begins.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        while !operator.desk.calm.load(Ordering::Relaxed) {
            let idle = rand::rng().random_range(0..=operator.idle_ms);
            tokio::time::sleep(Duration::from_millis(idle)).await;
            number += 1;
            tasks.spawn_local(Arc::clone(&operator).operate(client.clone(), number));
            // Up to five commands run concurrently, so that one slow call does not hold up the others.
            while tasks.len() >= 5 {
                tasks.join_next().await;
            }
        }
        while tasks.join_next().await.is_some() {}
        operator.settle(&client).await;
        watching.abort();
    }

    /// Waits for all datanodes, and creates the first regions and the keyspace.
    async fn prepare(&self, client: &MetaClient) {
        loop {
            let nodes = client.admin().list_nodes().await.map_or(0, |list| list.nodes.len());
            if nodes as u64 >= self.nodes {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let request = CreateRegionsRequest {
            count: self.regions,
            followers: self.followers,
            reason: "op-0".to_owned(),
            ..CreateRegionsRequest::default()
        };
        while let Err(error) = client.admin().create_regions(request.clone()).await {
            self.trace.say("op", &format!("no regions yet: {error}"));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        self.create_keyspace(client).await;
    }

    /// Creates the keyspace with two regions, so that a merge is possible from the start.
    async fn create_keyspace(&self, client: &MetaClient) {
        let request = CreateKeyspaceRequest {
            name: KEYSPACE.to_owned(),
            hashed: self.hashed,
            regions: 2,
            bounds: if self.hashed { Vec::new() } else { vec![vec![KEYS[KEYS.len() / 2]]] },
            reason: "op-0".to_owned(),
            settings: (self.followers > 0)
                .then(|| KeyspaceSettings { followers: self.followers, ..KeyspaceSettings::default() }),
            ..CreateKeyspaceRequest::default()
        };
        let is_there = async || client.keyspaces().show(KEYSPACE).await.is_ok();
        while let Err(error) = client.keyspaces().create(request.clone()).await {
            self.trace.say("op", &format!("no keyspace yet: {error}"));
            tokio::time::sleep(Duration::from_millis(200)).await;
            if is_there().await {
                return;
            }
        }
    }

    async fn operate(self: Arc<Operator>, client: MetaClient, number: u64) {
        let (drawn, region, node) = {
            let mut random = rand::rng();
            let known: Vec<u64> = self.desk.routes().into_keys().collect();
            let region = known.get(random.random_range(0..known.len().max(1))).copied().unwrap_or(1);
            let choices = if self.followers > 0 { 150 } else { 130 };
            (random.random_range(0..choices), region, random.random_range(1..=self.nodes))
        };
        let operation = match drawn {
            0..10 => Operation::Create,
            10..14 => Operation::Drop,
            14..54 => Operation::Migrate,
            54..64 => Operation::Drain,
            64..80 => Operation::Cordon,
            80..88 => Operation::Transfer,
            88..94 => Operation::Rebalance,
            94..100 => Operation::Announce,
            100..117 => Operation::Split,
            117..130 => Operation::Merge,
            _ => Operation::Followers,
        };
        self.trace.say("op", &format!("#{number} {} region {region} node {node}", operation.name()));
        self.desk.open.lock().push(operation);
        let called_at = self.desk.now.load(Ordering::Relaxed);
        let outcome = perform(&client, operation, number, region, node).await;
        let said = outcome.as_ref().map_or_else(ToString::to_string, |()| "done".to_owned());
        self.trace.say("op", &format!("#{number} {}: {said}", operation.name()));
        let mut open = self.desk.open.lock();
        if let Some(at) = open.iter().position(|begun| *begun == operation) {
            open.swap_remove(at);
        }
        drop(open);
        let (acknowledged, answered_at) = (outcome.is_ok(), self.desk.now.load(Ordering::Relaxed));
        let done = Done { operation, number, region, acknowledged, called_at, answered_at };
        self.desk.history.lock().push(done);
    }

    /// Withdraws the commands that would keep the cluster from recovering, and then polls the cluster's state
    /// forever.
    async fn settle(&self, client: &MetaClient) {
        let operations = client.operations().with_deadline(LIMIT);
        // A drain never ends if all other datanodes are draining or cordoned, so cancel every drain.
        loop {
            let under_way = operations.procedures().await.map(|list| list.procedures);
            let mut left = under_way.is_err();
            for drain in under_way.unwrap_or_default().iter().filter(|view| view.kind == "drain") {
                left = true;
                let cancel = CancelProcedureRequest { id: drain.id, reason: "calm".to_owned() };
                if let Err(error) = operations.cancel_procedure(cancel).await {
                    self.trace.say("op", &format!("drain {} goes on: {error}", drain.id));
                }
            }
            if !left {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        for node in 1..=self.nodes {
            let uncordon = CordonNodeRequest { node_id: node, ..CordonNodeRequest::default() };
            while operations.cordon_node(uncordon.clone()).await.is_err() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            let withdraw = AnnounceRestartRequest { node_id: node, ..AnnounceRestartRequest::default() };
            while operations.announce_restart(withdraw.clone()).await.is_err() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
        self.desk.settled.store(true, Ordering::Relaxed);
        let mut retry_at = tokio::time::Instant::now() + RETRY_AFTER;
        loop {
            let (seen, now) = (check(client).await, tokio::time::Instant::now());
            let region_ids = seen.as_ref().map(|seen| seen.not_writable.clone()).unwrap_or_default();
            let is_over = seen.is_some() && region_ids.is_empty();
            let retry = RetryRegionsRequest { region_ids, reason: "calm".to_owned() };
            if is_over || (now >= retry_at && operations.retry_regions(retry).await.is_ok()) {
                retry_at = now + RETRY_AFTER;
            }
            *self.desk.check.lock() = seen;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}

async fn check(client: &MetaClient) -> Option<Check> {
    let operations = client.operations().with_deadline(LIMIT);
    let findings = operations.check_store().await.ok()?.findings;
    let procedures = operations.procedures().await.ok()?.procedures.len();
    let regions = client.admin().list_regions(None).await.ok()?.regions;
    let not_writable = regions.iter().filter(|region| !region.writable).map(|region| region.region_id);
    Some(Check {
        findings: findings.iter().map(|finding| format!("{}: {}", finding.key, finding.what)).collect(),
        procedures,
        not_writable: not_writable.collect(),
        is_braked: operations.failover(0).await.ok()?.verdict != "proceed",
    })
}

/// Watches the routes, and records a violation of I9 if a region's epoch decreases.
async fn watch(routes: RouteCache, desk: Arc<Desk>) {
    let mut changes = routes.watch();
    let mut epochs: BTreeMap<u64, u64> = BTreeMap::new();
    while let Some(change) = changes.next().await {
        let seen: Vec<(u64, u64)> = match change {
            RouteChange::Changed(route) => vec![(route.region_id, route.epoch)],
            RouteChange::Dropped { .. } => Vec::new(),
            RouteChange::Replaced => {
                routes.all().into_iter().map(|route| (route.region_id, route.epoch)).collect()
            }
        };
        for (region, epoch) in seen {
            let before = epochs.insert(region, epoch).unwrap_or(0);
            if epoch < before {
                desk.broken
                    .lock()
                    .push(format!("region {region} is watched under epoch {epoch} after {before}"));
            }
        }
    }
}

async fn perform(
    client: &MetaClient,
    operation: Operation,
    number: u64,
    region: u64,
    node: u64,
) -> Result<(), ClientError> {
    let (admin, operations) = (client.admin().with_deadline(LIMIT), client.operations().with_deadline(LIMIT));
    let reason = format!("op-{number}");
    match operation {
        Operation::Create => {
            let request = CreateRegionsRequest { count: 1, reason, ..CreateRegionsRequest::default() };
            admin.create_regions(request).await.map(drop)
        }
        Operation::Drop => {
            operations.drop_region(DropRegionRequest { region_id: region, reason }).await.map(drop)
        }
        Operation::Migrate => {
            let to_node = (!number.is_multiple_of(3)).then_some(node);
            operations
                .migrate_region(MigrateRegionRequest { region_id: region, to_node, reason })
                .await
                .map(drop)
        }
        Operation::Drain => {
            let request = DrainNodeRequest { node_id: node, reason, ..DrainNodeRequest::default() };
            operations.drain_node(request).await.map(drop)
        }
        Operation::Cordon => {
            // A drain leaves its datanode cordoned, so three of four of these commands uncordon.
            let cordoned = number.is_multiple_of(4);
            let request =
                CordonNodeRequest { node_id: node, cordoned, reason, ..CordonNodeRequest::default() };
            operations.cordon_node(request).await
        }
        Operation::Transfer => admin.transfer_leadership("", &reason).await.map(drop),
        Operation::Rebalance => {
            operations.rebalance(RebalanceRequest { reason, ..RebalanceRequest::default() }).await.map(drop)
        }
        Operation::Split | Operation::Merge => change_ranges(client, operation, reason).await,
        Operation::Followers => set_followers(client, region, reason).await,
        Operation::Announce => {
            let request = AnnounceRestartRequest {
                node_id: node,
                for_ms: 5_000,
                reason,
                ..AnnounceRestartRequest::default()
            };
            operations.announce_restart(request).await.map(drop)
        }
    }
}

/// Sets up to three followers, which can be more than the fleet has room for. Changes the keyspace's number if the
/// region belongs to it.
async fn set_followers(client: &MetaClient, region: u64, reason: String) -> Result<(), ClientError> {
    let followers = *[0, 0, 1, 1, 1, 2, 2, 3].choose(&mut rand::rng()).unwrap_or(&0);
    let keyspaces = client.keyspaces().with_deadline(LIMIT);
    if keyspaces.show(KEYSPACE).await?.routes.iter().any(|route| route.region_id == region) {
        let (name, followers) = (KEYSPACE.to_owned(), Some(followers));
        let request =
            ConfigureKeyspaceRequest { name, followers, reason, ..ConfigureKeyspaceRequest::default() };
        return keyspaces.configure(request).await.map(drop);
    }
    let request =
        SetFollowersRequest { region_ids: vec![region], followers, reason, ..SetFollowersRequest::default() };
    client.operations().with_deadline(LIMIT).set_followers(request).await.map(drop)
}

/// Merges two regions of the keyspace, or splits one. A split is at a random key, or at a key that the
/// region's datanode chooses.
async fn change_ranges(client: &MetaClient, operation: Operation, reason: String) -> Result<(), ClientError> {
    let (keyspaces, keyspace) = (client.keyspaces().with_deadline(LIMIT), KEYSPACE.to_owned());
    let routes = keyspaces.show(KEYSPACE).await?.routes;
    let (route, key, by_load) = {
        let mut random = rand::rng();
        let key = *KEYS.choose(&mut random).unwrap_or(&KEYS[0]);
        (routes.choose(&mut random).cloned().unwrap_or_default(), key, random.random_bool(0.3))
    };
    let range = route.range.unwrap_or_default();
    if operation == Operation::Merge {
        return keyspaces.merge(MergeRequest { keyspace, at: range.start, reason }).await.map(drop);
    }
    let (at, region_id) = match by_load {
        true => (Vec::new(), route.region_id),
        false => (place(&[key], range.hashed).into_owned(), 0),
    };
    keyspaces.split(SplitRequest { keyspace, at, region_id, reason }).await.map(drop)
}
