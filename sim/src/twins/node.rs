//! A datanode of a site: the real SDK, a key-value service, and a task that keeps writing each key for which it has a lease.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use datanode::{
    Abilities, BootTime, Clock as _, Epoch, HandleControl, HandlerError, HeartbeatResponseHandler,
    HeartbeatTask, HeartbeatTaskOptions, KeyRange, OpenOptions, OpenRequest, Position, RegionAliveKeeper,
    RegionError, RegionId, RegionRole, RegionServer, RegionStat, ResponseContext, Storage, WriteGuard,
};
use metasrv_client::{MetaClient, MetaClientConfig};
use metasrv_proto::admin::key_value_server::{KeyValue, KeyValueServer};
use metasrv_proto::admin::{
    DatanodeStatusRequest, DatanodeStatusResponse, GetRequest, GetResponse, PutRequest, PutResponse,
    ScanRequest, ScanResponse,
};
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt as _;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::disk::{Disk, Kind, STORAGE};
use super::laws::{CHOICE, OWN_DATA, OWN_SITE};
use super::ledger::{Creation, Ledger};
use super::{KEYS, Site};
use crate::host::HostClock;
use crate::net::{Incoming, PeerHost};

/// The port on which each datanode listens.
pub(super) const PORT: u16 = 4000;

/// Interval between two rounds of writes.
const WORK_INTERVAL: Duration = Duration::from_millis(100);

/// The longest time that a singleton's program takes to stop, in milliseconds.
const STOP_MS: u64 = 4_000;

/// Time limit of a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// One process of a datanode.
pub(super) struct Node {
    pub site: Site,
    pub id: u64,
    /// A number that is unique to this process.
    pub serial: u64,
    pub host: String,
    pub kind: Kind,
    pub disk: Disk,
    pub ledger: Ledger,
    pub clock: Arc<HostClock>,
    pub state: State,
}

/// The parts of a process that change while it runs.
#[derive(Default)]
pub(super) struct State {
    keeper: OnceLock<Weak<RegionAliveKeeper>>,
    regions: Mutex<BTreeMap<RegionId, Open>>,
    /// The term of the last heartbeat response.
    term: Arc<AtomicU64>,
}

/// A region that is open for writing.
struct Open {
    lease: Lease,
    /// The guard under which a singleton's program runs.
    program: Option<WriteGuard>,
    /// The time at which the program will have stopped, once it was told to stop.
    stops_at: Option<BootTime>,
}

/// The keys that a process writes under one epoch of a region.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    pub region: RegionId,
    pub epoch: Epoch,
    pub keyspace: Creation,
    pub range: KeyRange,
}

impl Node {
    /// The main function of the process. Returns when the heartbeat task or the server ends, or after a shutdown.
    pub async fn run(
        self: Arc<Node>,
        config: MetaClientConfig,
        incoming: Incoming,
        mut shutdown: watch::Receiver<bool>,
    ) -> Result<(), Box<dyn Error>> {
        let client = MetaClient::try_new(config)?;
        let earlier = self.ledger.entries().identities.get(&(self.site, self.id)).copied();
        // A sidecar has no data directory.
        earlier
            .filter(|_| self.kind != Kind::Singleton)
            .into_iter()
            .for_each(|it| client.expect_identity(it));
        let mut options =
            HeartbeatTaskOptions::new(client.clone(), format!("{}:{PORT}", self.host), self.clone());
        let (ledger, term) = (self.ledger.clone(), Arc::clone(&self.state.term));
        options.handlers = vec![Arc::new(Witness { site: self.site, client, ledger, term })];
        let task = HeartbeatTask::with_clock(options, self.clock.clone())?;
        self.state.keeper.get_or_init(|| Arc::downgrade(task.keeper()));
        task.start();
        let server = Server::builder().add_service(KeyValueServer::from_arc(Arc::clone(&self)));
        tokio::select! {
            biased;
            _ = async { shutdown.changed().await.ok(); task.shutdown(SHUTDOWN_TIMEOUT).await } => Ok(()),
            end = task.ended() => Err(format!("{end:?}").into()),
            end = server.serve_with_incoming(incoming) => Ok(end?),
            () = self.work(task.keeper()) => Ok(()),
        }
    }

    /// Returns the leases under which the process can change data at this instant. A storage that fences has ended the
    /// leases of replaced writers, and a singleton's program holds its lease until it has stopped.
    pub fn leases(&self) -> Vec<Lease> {
        let Some(keeper) = self.keeper() else { return Vec::new() };
        let is_held = |open: &&Open| {
            let Lease { region, epoch, .. } = open.lease;
            let leads = keeper
                .region(region)
                .is_some_and(|it| it.role() == RegionRole::Writer && it.epoch() == epoch);
            let runs = open.program.as_ref().is_some_and(|guard| self.clock.now() < guard.until());
            (leads || runs) && !self.is_fenced(&open.lease)
        };
        self.regions().values().filter(is_held).map(|open| open.lease.clone()).collect()
    }

    /// Returns the term of the last heartbeat response, or 0 before the first.
    pub fn term(&self) -> u64 {
        self.state.term.load(Ordering::Relaxed)
    }

    fn keeper(&self) -> Option<Arc<RegionAliveKeeper>> {
        self.state.keeper.get()?.upgrade()
    }

    fn regions(&self) -> MutexGuard<'_, BTreeMap<RegionId, Open>> {
        self.state.regions.lock()
    }

    fn is_fenced(&self, lease: &Lease) -> bool {
        let claim = || self.disk.content().regions.get(&lease.region.0).map(|region| region.claim);
        self.kind.fences() && claim() != Some((lease.epoch, self.serial))
    }

    async fn work(&self, keeper: &RegionAliveKeeper) {
        loop {
            sleep(WORK_INTERVAL).await;
            if self.kind == Kind::Singleton {
                self.regions().values_mut().for_each(|open| open.supervise(keeper, self.clock.now()));
                continue;
            }
            // A rollback may have lost the epoch of the other process.
            let open = Vec::from_iter(self.regions().values().map(|open| open.lease.clone()));
            for lease in open.iter().filter(|lease| self.is_fenced(lease)) {
                keeper.give_up(lease.region, lease.epoch, "another process has opened the region");
            }
            for lease in self.leases() {
                for key in KEYS.iter().filter(|key| lease.range.has_key(&[**key])) {
                    // A lease can end at any time.
                    let _ = self.write(lease.region, *key).await;
                }
            }
        }
    }

    /// Writes a key, and checks that the region had the key's last put.
    async fn write(&self, region: RegionId, key: u8) -> Result<Epoch, Status> {
        let keeper = self.keeper().ok_or_else(|| Status::unavailable("the datanode is stopping"))?;
        let epoch = keeper.admit(region, &[key], Duration::ZERO).await?.epoch();
        let lease = self.regions().get(&region).map(|open| open.lease.clone());
        let lease = lease.filter(|lease| lease.epoch == epoch && !self.is_fenced(lease));
        let lease = lease.ok_or_else(|| Status::failed_precondition("the region has a newer epoch"))?;
        if self.kind == Kind::Singleton {
            return Ok(epoch);
        }
        let mut ledger = self.ledger.entries();
        let number = ledger.next_number();
        let found = self.disk.content().regions.entry(region.0).or_default().pairs.insert(key, number);
        let last = ledger.puts.insert((self.site, lease.keyspace.serial, key), number);
        if found != last {
            let (host, name, key) = (&self.host, &lease.keyspace.name, char::from(key));
            let what = format!(
                "region {region} on {host} serves put {found:?} as key {key} of {name} under epoch {epoch}, whose last put is {last:?}"
            );
            ledger.violate(OWN_DATA, what);
        }
        Ok(epoch)
    }

    /// Waits until a region's program has stopped, and closes the region.
    async fn stop(&self, region: RegionId) {
        let now = self.clock.now();
        self.regions().entry(region).and_modify(|open| open.begin_stop(now));
        while self.regions().get(&region).is_some_and(|open| open.program.is_some()) {
            sleep(WORK_INTERVAL / 5).await;
        }
        self.regions().remove(&region);
    }
}

impl Open {
    fn begin_stop(&mut self, now: BootTime) {
        self.stops_at
            .get_or_insert_with(|| now + Duration::from_millis(rand::rng().random_range(0..STOP_MS)));
    }

    /// Starts the program or renews its guard. Ends the program when it has stopped or its guard has expired.
    fn supervise(&mut self, keeper: &RegionAliveKeeper, now: BootTime) {
        let guard = keeper.write_guard(self.lease.region).ok().filter(|it| it.epoch() == self.lease.epoch);
        self.program = guard.or(self.program.take()).filter(|it| now < it.until());
        self.program.take_if(|_| self.stops_at.is_some_and(|at| at <= now));
    }
}

/// Sleeps for the latency of a request to the storage.
async fn latency() {
    let millis = rand::rng().random_range(0..20);
    sleep(Duration::from_millis(millis)).await;
}

#[async_trait]
impl RegionServer for Node {
    async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        Ok(())
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let (region, epoch) = (request.region, request.epoch);
        let creation =
            |range: &KeyRange| self.ledger.entries().creations.get(&(self.site, range.keyspace_id)).cloned();
        let keyspace = request.range.as_ref().and_then(creation);
        if self.kind == Kind::Singleton {
            let source = request.take_over.as_ref().map(|part| (part.from, part.epoch));
            for (region, epoch) in source.into_iter().chain([(region, epoch)]) {
                if self.regions().get(&region).is_some_and(|open| open.lease.epoch < epoch) {
                    self.stop(region).await;
                }
            }
        } else if self.kind != Kind::Blind {
            latency().await;
            self.disk.content().claim(request, self.serial)?;
            latency().await;
            self.disk.content().adopt(request, self.serial, keyspace.as_ref().map_or(0, |it| it.serial))?;
        }
        if let Some((keyspace, range)) = keyspace.zip(request.range.clone()) {
            let program = self.regions().remove(&region).and_then(|open| open.program);
            let lease = Lease { region, epoch, keyspace, range };
            self.regions().insert(region, Open { lease, program, stops_at: None });
        }
        Ok(())
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.stop(region).await;
        Ok(())
    }

    async fn set_role(&self, region: RegionId, epoch: Epoch, role: RegionRole) {
        let mut regions = self.regions();
        let open =
            regions.get_mut(&region).filter(|it| it.lease.epoch == epoch && role == RegionRole::Stopped);
        open.into_iter().for_each(|open| open.begin_stop(self.clock.now()));
    }

    async fn end_writes(&self, region: RegionId, _: Epoch) -> Result<Option<Position>, RegionError> {
        self.stop(region).await;
        Ok(None)
    }

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, RegionError> {
        let newest = self.disk.content().regions.get(&region.0).map_or(Epoch(0), |it| it.claim.0);
        (!matches!(self.kind, Kind::Singleton | Kind::Blind))
            .then_some(newest)
            .ok_or_else(|| RegionError::new("it stores no epochs"))
    }

    fn stats(&self) -> Vec<RegionStat> {
        self.regions().keys().map(|region| RegionStat { region: *region, ..RegionStat::default() }).collect()
    }

    fn abilities(&self) -> Abilities<'_> {
        match self.kind {
            Kind::Singleton => {
                Abilities::default().with_slow_stop().without_stored_regions().with_call_reports(false)
            }
            Kind::Private | Kind::Blind => Abilities::default(),
            _ => Abilities::default().with_recovery(&self.disk).with_catalog(&self.disk),
        }
    }

    fn storage(&self) -> Option<Storage> {
        (self.kind != Kind::Private).then(|| Storage { id: STORAGE.to_owned(), fences: self.kind.fences() })
    }

    fn writes_until_refused(&self) -> bool {
        self.kind.fences()
    }

    fn takes_ranges(&self) -> bool {
        true
    }
}

#[tonic::async_trait]
impl KeyValue for Node {
    /// The value names the site whose route the client has followed.
    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let keeper = self.keeper().ok_or_else(|| Status::unavailable("the datanode is stopping"))?;
        keeper.check_request(&request)?;
        let client = request.extensions().get::<PeerHost>().map(|peer| peer.0.clone()).unwrap_or_default();
        let PutRequest { region_id, key, value } = request.into_inner();
        let key = key.first().ok_or_else(|| Status::invalid_argument("key: it is empty"))?;
        let epoch = self.write(RegionId(region_id), *key).await?;
        if value != [self.site as u8] {
            let (site, host) = (self.site, &self.host);
            let what = format!(
                "the datanode of {site:?} on {host} has acknowledged a put of {client}, from the other site"
            );
            self.ledger.entries().violate(OWN_SITE, what);
        }
        Ok(Response::new(PutResponse { epoch: epoch.0 }))
    }

    async fn get(&self, _: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        Err(Status::unimplemented("each put checks the value that it replaces"))
    }

    async fn scan(&self, _: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        Err(Status::unimplemented("one key at a time"))
    }

    async fn status(
        &self,
        _: Request<DatanodeStatusRequest>,
    ) -> Result<Response<DatanodeStatusResponse>, Status> {
        Err(Status::unimplemented("the simulation looks from outside"))
    }
}

/// A response handler that records the datanode's cluster, and notices a response from the other site's leader.
struct Witness {
    site: Site,
    client: MetaClient,
    ledger: Ledger,
    term: Arc<AtomicU64>,
}

impl HeartbeatResponseHandler for Witness {
    fn name(&self) -> &'static str {
        "Witness"
    }

    fn handle(&self, context: &mut ResponseContext<'_>) -> Result<HandleControl, HandlerError> {
        self.term.store(context.term(), Ordering::Relaxed);
        let mut ledger = self.ledger.entries();
        ledger.identities.insert((self.site, self.client.member_id()), self.client.identity());
        if let Some(leader) = self.client.leader().filter(|leader| leader.term == context.term())
            && ledger.replicas.get(&leader.addr).is_some_and(|site| *site != self.site)
        {
            let (node, site) = (self.client.member_id(), self.site);
            ledger.violate(
                CHOICE,
                format!("datanode {node} of {site:?} follows the other site's leader at {}", leader.addr),
            );
        }
        Ok(HandleControl::Continue)
    }
}
