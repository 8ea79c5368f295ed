//! A simulated datanode: the real SDK, regions on the simulated storage, and a task that keeps writing to
//! every region for which the SDK issues a guard.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use datanode::{
    Abilities, BootTime, Clock, Epoch, FollowerStatus, Halves, HandleControl, HandlerError,
    HeartbeatResponseHandler, HeartbeatTask, HeartbeatTaskOptions, KeyRange, OpenOptions, OpenRequest,
    Recovery, RegionAliveKeeper, RegionError, RegionId, RegionPart, RegionRole, RegionServer, RegionSizes,
    RegionStat, ResponseContext, StorageCheck, StoredRegion,
};
use metasrv_client::{MetaClient, MetaClientConfig};
use metasrv_proto::admin::RenewedSet;
use metasrv_proto::admin::key_value_server::KeyValueServer;
use metasrv_proto::meta::{RegionLease, Role};
use metasrv_tls::Dialer;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::transport::Server;

use crate::catalog::FailingStep;
use crate::copies::Copies;
use crate::host::{HostClock, true_time};
use crate::key_value::KeyValueService;
use crate::net::NetworkOf;
use crate::pairs::{KEYS, Writer};
use crate::plant::Plant;
use crate::poison::Poison;
use crate::storage::Storage;
use crate::trace::Trace;

/// The port on which each datanode listens.
const PORT: u16 = 4000;

/// Interval between two writes to each region.
const WRITES: Duration = Duration::from_millis(50);

/// Time for which a process loads the poisoned region before it dies.
const POISONED_LOAD: Duration = Duration::from_millis(500);

/// A heartbeat response that grants or renews at least one lease. Renewals over UDP are not recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    /// Serial number of the process that received the grant.
    pub process: u64,
    /// The leader's term.
    pub term: u64,
    /// The time at which the heartbeat was sent, in nanoseconds of the process's clock.
    pub sent_at: u64,
}

/// The settings and handles that all datanode processes share.
#[derive(Clone)]
pub struct Common {
    /// Addresses of the replicas.
    pub peers: Vec<String>,
    /// Interval between two heartbeats.
    pub interval: Duration,
    /// The storage that holds all regions.
    pub storage: Storage,
    /// Whether the storage fences, so that the storage must reject older writers.
    pub fencing: bool,
    /// Whether the storage offers `Following`.
    pub follows: bool,
    /// The bug that is planted in this run, if any.
    pub plant: Option<Plant>,
    /// The region that kills the process if it opens it.
    pub poison: Poison,
    /// Collects the grants that processes receive, for the invariants.
    pub grants: Arc<Mutex<Vec<Grant>>>,
    /// The run's trace, to which a process logs why it ended.
    pub trace: Trace,
}

/// One process of a datanode, with the state that the invariants inspect.
pub struct Process {
    /// Id of the datanode. Several processes can have the same id.
    pub node: u64,
    /// A number that is unique to this process. A later process has a higher one.
    pub serial: u64,
    /// Name of the machine that runs the process.
    pub host: String,
    /// The clock of that machine.
    pub clock: Arc<HostClock>,
    keeper: OnceLock<Arc<RegionAliveKeeper>>,
    /// Set once the application of a worker is dead, while its sidecar still reports that.
    is_detached: OnceLock<()>,
    copies: OnceLock<Arc<Copies>>,
    answers: Arc<Mutex<Option<Answers>>>,
}

/// An unbroken series of heartbeat responses, in true time.
#[derive(Clone, Copy)]
struct Answers {
    since: Duration,
    /// The series ends at this time, unless another response arrives.
    until: Duration,
}

impl Process {
    /// Creates a process that has not started yet.
    pub fn new(node: u64, serial: u64, host: &str, clock: Arc<HostClock>) -> Arc<Process> {
        Arc::new(Process {
            node,
            serial,
            host: host.to_owned(),
            clock,
            keeper: OnceLock::new(),
            is_detached: OnceLock::new(),
            copies: OnceLock::new(),
            answers: Arc::default(),
        })
    }

    /// Lets the invariants inspect the process's leases.
    pub fn attach(&self, keeper: &Arc<RegionAliveKeeper>) {
        self.keeper.get_or_init(|| Arc::clone(keeper));
    }

    /// Notes that the process writes no more, whatever its leases.
    pub fn detach(&self) {
        self.is_detached.get_or_init(|| ());
    }

    /// Returns whether a readiness probe would succeed.
    pub fn is_ready(&self) -> bool {
        self.keeper.get().is_some_and(|keeper| keeper.readiness_obstacle().is_none())
    }

    /// Returns the epoch under which the process may write to `region` at this instant, or `None` if it may
    /// not write.
    pub fn writes(&self, region: u64) -> Option<u64> {
        let handle =
            self.keeper.get().filter(|_| self.is_detached.get().is_none())?.region(RegionId(region))?;
        (handle.role() == RegionRole::Writer).then(|| handle.epoch().0)
    }

    /// Returns the epoch and key range with which the process may write to `region` at this instant. Returns
    /// `None` if it may not write, or if the region is outside the keyspace.
    pub fn writes_keys(&self, region: u64) -> Option<(u64, KeyRange)> {
        let epoch = self.writes(region)?;
        Some((epoch, self.keeper.get()?.range(RegionId(region))?))
    }

    /// Returns the followers in this process, as the SDK reports them.
    pub fn followers(&self) -> Vec<FollowerStatus> {
        self.keeper.get().map(|keeper| keeper.followers()).unwrap_or_default()
    }

    /// Returns the regions that its storage has open as followers or candidates.
    pub fn copies(&self) -> Vec<u64> {
        self.copies.get().map(|copies| copies.regions()).unwrap_or_default()
    }

    /// Returns the true time since which its heartbeats have been answered without a gap, if they still are.
    pub fn answered_since(&self, now: Duration) -> Option<Duration> {
        let answers = *self.answers.lock();
        answers.filter(|answers| now < answers.until).map(|answers| answers.since)
    }

    /// The main function of the process. Sends heartbeats, serves clients and writes to the regions, until
    /// the heartbeat task or the server ends.
    pub async fn run(self: Arc<Process>, network: NetworkOf, common: Common) {
        if let Err(why) = self.live(network, &common).await {
            common.trace.say(&self.host, &format!("the datanode ends: {why}"));
        }
    }

    async fn live(&self, network: NetworkOf, common: &Common) -> Result<(), String> {
        let incoming = network.listen(PORT);
        let mut config = MetaClientConfig::new(common.peers.clone(), Role::Datanode, self.node);
        config.dialer = Dialer::over(Arc::new(network));
        let client = MetaClient::try_new(config).map_err(|error| error.to_string())?;
        let new_copies = || Arc::new(Copies::new(self.node, common.storage.clone(), common.plant));
        let copies = common.follows.then(|| Arc::clone(self.copies.get_or_init(new_copies)));
        let regions = Arc::new(Regions {
            node: self.node,
            process: self.serial,
            storage: common.storage.clone(),
            fencing: common.fencing,
            plant: common.plant,
            poison: common.poison.clone(),
            poisoned: Notify::new(),
            open: Mutex::default(),
            late: Mutex::default(),
            copies: copies.clone(),
        });
        let server: Arc<dyn RegionServer> = Arc::clone(&regions) as Arc<dyn RegionServer>;
        let mut options = HeartbeatTaskOptions::new(client, format!("{}:{PORT}", self.host), server);
        options.interval = common.interval;
        options.handlers = vec![Arc::new(Witness {
            process: self.serial,
            began: self.clock.now(),
            grants: Arc::clone(&common.grants),
            answers: Arc::clone(&self.answers),
            longest_gap: common.interval * 3 / 2,
        })];
        let clock: Arc<dyn Clock> = Arc::clone(&self.clock) as Arc<dyn Clock>;
        let task = HeartbeatTask::with_clock(options, clock).map_err(|error| error.to_string())?;
        let keeper = Arc::clone(task.keeper());
        self.attach(&keeper);
        task.start();
        let service =
            KeyValueService::new(self.node, self.serial, common.storage.clone(), Arc::clone(&keeper), copies);
        let server = Server::builder().add_service(KeyValueServer::new(service.clone()));
        tokio::select! {
            biased;
            () = regions.poisoned.notified() => {
                common.poison.record_kill();
                Err("it has opened the poisoned region".to_owned())
            }
            end = task.ended() => Err(format!("{end:?}")),
            end = server.serve_with_incoming(incoming) => Err(format!("it serves nobody: {end:?}")),
            () = regions.write(&keeper, &service) => Ok(()),
        }
    }
}

/// A response handler that records the times of heartbeat responses, and the leases that they grant.
struct Witness {
    process: u64,
    began: BootTime,
    grants: Arc<Mutex<Vec<Grant>>>,
    answers: Arc<Mutex<Option<Answers>>>,
    longest_gap: Duration,
}

impl HeartbeatResponseHandler for Witness {
    fn name(&self) -> &'static str {
        "Witness"
    }

    fn handle(&self, context: &mut ResponseContext<'_>) -> Result<HandleControl, HandlerError> {
        let (now, mut answers) = (true_time(), self.answers.lock());
        let since = answers.filter(|answers| now < answers.until).map_or(now, |answers| answers.since);
        *answers = Some(Answers { since, until: now + self.longest_gap });
        let granted = context.response.region_lease.as_ref().filter(|lease| renews(lease));
        if let Some(lease) = granted {
            // Derive the time from the response itself, so that the check does not rely on the SDK's keeper.
            let sent_at = self.began + Duration::from_millis(lease.duration_since_epoch);
            let grant = Grant { process: self.process, term: context.term(), sent_at: sent_at.as_nanos() };
            self.grants.lock().push(grant);
        }
        Ok(HandleControl::Continue)
    }
}

/// Returns whether a lease renews any region, either in its list or as a member of a set that is not
/// excepted.
fn renews(lease: &RegionLease) -> bool {
    let but = |set: &RenewedSet| u64::try_from(set.except_region_ids.len()).unwrap_or(u64::MAX);
    !lease.regions.is_empty() || lease.renewed_set.as_ref().is_some_and(|set| set.count > but(set))
}

/// The regions of one process, on the shared storage.
struct Regions {
    node: u64,
    process: u64,
    storage: Storage,
    fencing: bool,
    plant: Option<Plant>,
    poison: Poison,
    /// Ends the process.
    poisoned: Notify,
    open: Mutex<BTreeSet<u64>>,
    /// Regions for which this process has already simulated a delayed take-over.
    late: Mutex<BTreeSet<u64>>,
    /// `None` if the storage does not offer `Following`.
    copies: Option<Arc<Copies>>,
}

impl Regions {
    fn open(&self) -> BTreeSet<u64> {
        self.open.lock().clone()
    }

    /// Writes to each open region in an endless loop. A region of the keyspace gets a random key, which may
    /// be outside its range, as from a client with an outdated route.
    async fn write(&self, keeper: &RegionAliveKeeper, service: &KeyValueService) {
        let mut puts = JoinSet::new();
        loop {
            let mut guards = Vec::new();
            for region in self.open() {
                if keeper.range(RegionId(region)).is_some() {
                    let key = *KEYS.choose(&mut rand::rng()).unwrap_or(&KEYS[0]);
                    let (service, value) = (service.clone(), self.storage.pairs(|pairs| pairs.draw(key)));
                    puts.spawn(
                        async move { service.write(RegionId(region), key, value, Duration::ZERO).await },
                    );
                } else if let Ok(guard) = keeper.write_guard(RegionId(region)) {
                    guards.push(guard);
                }
            }
            let hangs = self.storage.hangs(self.node);
            self.storage.reach(self.node).await;
            // A write that hung reaches the storage late. If its lease has expired meanwhile, it is sent only
            // on a storage that fences.
            for guard in guards.into_iter().filter(|guard| !hangs || self.fencing || guard.check().is_ok()) {
                self.storage.write(guard.region().0, guard.epoch().0, self.process, self.fencing);
            }
            tokio::time::sleep(WRITES).await;
            while puts.try_join_next().is_some() {}
        }
    }

    /// Takes the time of a load. Never returns for a poisoned region, which kills the process.
    async fn load(&self, region: RegionId) {
        self.takes(20).await;
        if self.poison.is_in(region.0) {
            tokio::time::sleep(POISONED_LOAD).await;
            self.poisoned.notify_one();
            std::future::pending().await
        }
    }

    async fn take_over(&self, region: RegionId, epoch: Epoch, part: &RegionPart) -> Result<(), RegionError> {
        if self.plant == Some(Plant::TakesOverNothing) {
            return Ok(());
        }
        let writer = Writer { epoch: epoch.0, region: region.0, process: self.process };
        self.storage.raise(part, self.process);
        self.takes(20).await;
        let pairs = self.storage.pairs(|pairs| pairs.part(part.from.0, &part.range));
        // One take-over in five times out. The leader then repeats it, and the first attempt's write arrives
        // up to a second later. Each process does this only once per region, because the leader moves a
        // region that keeps failing to open.
        let (is_late, way) = {
            let mut random = rand::rng();
            (random.random_bool(0.2), Duration::from_millis(random.random_range(0..1_000)))
        };
        let (storage, of) = (self.storage.clone(), part.clone());
        if is_late && self.late.lock().insert(region.0) {
            tokio::spawn(async move {
                tokio::time::sleep(way).await;
                storage.take_over(writer, &of, pairs);
            });
            return Err(RegionError::new("the storage does not answer"));
        }
        self.takes(20).await;
        if storage.take_over(writer, &of, pairs) { Ok(()) } else { Err(self.refusal(region)) }
    }

    fn refusal(&self, region: RegionId) -> RegionError {
        let epoch = self.storage.newest(region.0).unwrap_or(0);
        RegionError::fenced(Epoch(epoch))
    }

    async fn takes(&self, most_ms: u64) {
        let millis = rand::rng().random_range(0..=most_ms);
        tokio::time::sleep(Duration::from_millis(millis)).await;
        self.storage.reach(self.node).await;
    }
}

#[async_trait]
impl StorageCheck for Regions {
    async fn check_storage(&self) -> Result<(), RegionError> {
        self.takes(10).await;
        Ok(())
    }
}

#[async_trait]
impl Recovery for Regions {
    async fn stored_regions(&self, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>, RegionError> {
        let listed = self.storage.list(after.0, limit);
        self.takes(20).await;
        Ok(listed)
    }
}

#[async_trait]
impl RegionSizes for Regions {
    async fn halves(&self, region: RegionId, range: &KeyRange) -> Option<Halves> {
        let has = |key: &&u8| self.storage.pairs(|pairs| pairs.value(region.0, **key) > 0);
        Some(Halves::from_sizes(range, KEYS.iter().filter(has).map(|key| (std::slice::from_ref(key), 1))))
    }
}

#[async_trait]
impl RegionServer for Regions {
    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let (region, epoch) = (request.region, request.epoch);
        self.load(region).await;
        self.storage.claim(region.0, epoch.0, self.process).map_err(|_| self.refusal(region))?;
        if let Some(copies) = &self.copies {
            copies.promote(region.0);
        }
        self.open.lock().insert(region.0);
        if let Some(part) = &request.take_over {
            let failing = self.storage.catalog(|catalog| catalog.failing_step(region.0, part.epoch.0));
            if failing.is_some() {
                self.storage.catalog(|catalog| catalog.record_failure(region.0, epoch.0));
            }
            if failing != Some(FailingStep::Fence) {
                self.take_over(region, epoch, part).await?;
            }
            if failing.is_some() {
                return Err(RegionError::new("the disk is full"));
            }
        }
        let writer = Writer { epoch: epoch.0, region: region.0, process: self.process };
        match &request.range {
            Some(range) if !self.storage.record(writer, range) => Err(self.refusal(region)),
            _ => Ok(()),
        }
    }

    fn abilities(&self) -> Abilities<'_> {
        let mut abilities = Abilities::default().with_storage_check(self).with_sizes(self);
        if self.storage.catalog(|catalog| catalog.lists()) {
            abilities = abilities.with_recovery(self);
        }
        if let Some(copies) = self.copies.as_deref() {
            abilities = abilities.with_following(copies);
        }
        abilities
    }

    async fn open(&self, region: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        self.load(region).await;
        if let Some(copies) = &self.copies {
            copies.open(region.0, self.open().contains(&region.0)).await;
        }
        self.open.lock().insert(region.0);
        Ok(())
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.open.lock().remove(&region.0);
        if let Some(copies) = &self.copies {
            copies.close(region.0);
        }
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    fn takes_ranges(&self) -> bool {
        true
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, RegionError> {
        self.takes(5).await;
        self.storage.newest(region.0).map(Epoch).ok_or_else(|| RegionError::new("it compares no epochs"))
    }

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        self.takes(10).await;
        Ok(())
    }

    fn storage(&self) -> Option<datanode::Storage> {
        Some(datanode::Storage { id: "the one that all share".to_owned(), fences: self.storage.refuses() })
    }

    fn writes_until_refused(&self) -> bool {
        self.fencing
    }

    fn stats(&self) -> Vec<RegionStat> {
        let stat = |region| RegionStat { region: RegionId(region), ..RegionStat::default() };
        self.open().into_iter().map(stat).collect()
    }
}
