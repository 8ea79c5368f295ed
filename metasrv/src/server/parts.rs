//! The parts of a replica, and how they are joined: by an election in etcd, or, in embedded mode, alone.

use std::path::Path;
use std::sync::Arc;

use metasrv_core::time::Clock;
use metasrv_proto::admin::CandidateRecord;
use metasrv_tls::{ClientTls, Dialer};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::ServeError;
use super::coordination::{Coordination, lead_alone, open_store};
use super::environment::StoreWrapper;
use super::replica::ReplicaService;
use super::tasks::Tasks;
use crate::clock::wall_clock_ms;
use crate::config::{Config, StoreConfig, loopback_of};
use crate::election::advertised::Advertised;
use crate::election::observer::{self, View};
use crate::election::standby::Standby;
use crate::election::{Elector, VitalSigns, older_replicas, out_of_space, probe};
use crate::etcd::cluster::{self, Cluster};
use crate::etcd::connection::Members;
use crate::etcd::election::EtcdElection;
use crate::etcd::login::Login;
use crate::etcd::store::EtcdStore;
use crate::etcd::version;
use crate::etcd::watch::EtcdSource;
use crate::faults::Faults;
use crate::installation::{Asked, Installations};
use crate::leader::{Candidate, Leader};
use crate::mailbox::HeartbeatMailbox;
use crate::metrics::Metrics;
use crate::mirror::{self, Mirror};
use crate::peer::Peers;
use crate::routes::embedded::EmbeddedSource;
use crate::routes::{self as board, RouteTable};
use crate::schema::keys::Keys;
use crate::store::{Store, StoreError};

/// What a replica is made of, whatever its store is.
pub struct Parts {
    /// What it was told.
    pub config: Config,
    /// Where `now` comes from.
    pub clock: Arc<dyn Clock>,
    /// Where everything is counted.
    pub metrics: Arc<Metrics>,
    /// What it shall suffer.
    pub faults: Faults,
    /// How it reaches others.
    pub peers: Peers,
    /// The way to the nodes.
    pub mailbox: Arc<HeartbeatMailbox>,
    /// Under which names everything is kept.
    pub keys: Keys,
    /// What it publishes of itself.
    pub record: CandidateRecord,
    /// Which installation it belongs to.
    pub installations: Arc<Installations>,
    /// Whether others reach it where it says that they do.
    pub advertised: Arc<Advertised>,
    /// What it holds of the state while it does not lead; none in embedded mode.
    pub mirror: Option<Mirror>,
    /// Who leads each region.
    pub routes: RouteTable,
    /// What it has as leader.
    pub leader: watch::Receiver<Option<Arc<Leader>>>,
    /// The queue of replicas.
    pub view: watch::Receiver<View>,
    /// What runs beside its services.
    pub tasks: Tasks,
    seen: watch::Sender<Option<Arc<Leader>>>,
    viewed: watch::Sender<View>,
}

/// How the parts were joined.
pub struct Joined {
    /// Where everything is kept.
    pub store: Arc<dyn Store>,
    /// How it comes to lead, and how it stops.
    pub coordination: Coordination,
    /// What other replicas ask it; none where there are none.
    pub replica: Option<ReplicaService>,
    /// Its probes of itself.
    pub probing: Option<AbortHandle>,
}

impl Parts {
    /// Of a replica that begins.
    pub fn new(
        config: Config,
        (clock, metrics): (Arc<dyn Clock>, Arc<Metrics>),
        peers: Peers,
        mailbox: Arc<HeartbeatMailbox>,
        (faults, asked): (Faults, Asked),
    ) -> Parts {
        let keys = Keys::new(&config.prefix);
        let (seen, leader) = watch::channel(None);
        let (viewed, view) = watch::channel(View::of_replica(&config.advertise_addr));
        let record = CandidateRecord {
            name: config.name.clone(),
            addr: config.advertise_addr.clone(),
            election_ttl_ms: u64::try_from(config.timing.election_ttl.as_millis()).unwrap_or(u64::MAX),
            region_lease_ms: u64::try_from(config.timing.region_lease.as_millis()).unwrap_or(u64::MAX),
            term: 0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_at_ms: wall_clock_ms(),
            reserved_term: 0,
            takes_begun_term: true,
            installation: 0,
            knows_fencing: true,
            knows_ranges: true,
        };
        let installations = Installations::new(&keys, Arc::clone(&clock), Arc::clone(&metrics), asked);
        let advertised = Advertised::new(&config.advertise_addr, Arc::clone(&clock), Arc::clone(&metrics));
        let mirror = matches!(config.store, StoreConfig::Etcd { .. })
            .then(|| Mirror::new(keys.clone(), Arc::clone(&clock), Arc::clone(&metrics)));
        let routes = RouteTable::new(keys.clone(), Arc::clone(&clock), Arc::clone(&metrics));
        let (installations, advertised, tasks) =
            (Arc::new(installations), Arc::new(advertised), Tasks::default());
        Parts {
            config,
            clock,
            metrics,
            faults,
            peers,
            mailbox,
            keys,
            record,
            installations,
            advertised,
            mirror,
            routes,
            leader,
            view,
            tasks,
            seen,
            viewed,
        }
    }

    fn candidate(&self, store: &Arc<dyn Store>) -> Candidate {
        Candidate {
            record: self.record.clone(),
            store: Arc::clone(store),
            keys: self.keys.clone(),
            clock: Arc::clone(&self.clock),
            metrics: Arc::clone(&self.metrics),
            timing: self.config.timing,
            sharding_round: self.config.sharding_round,
            mirror: self.mirror.clone(),
            mailbox: Arc::clone(&self.mailbox),
            peers: self.peers.clone(),
            installations: Arc::clone(&self.installations),
        }
    }

    /// Joins them over the store that is configured. Nothing: told to end before.
    ///
    /// # Errors
    /// [`ServeError`] where the store cannot be used.
    pub async fn join(
        &mut self,
        dialer: &Dialer,
        etcd: Option<ClientTls>,
        lens: &dyn StoreWrapper,
        shutdown: &watch::Receiver<bool>,
    ) -> Result<Option<Joined>, ServeError> {
        match self.config.store.clone() {
            StoreConfig::Etcd { endpoints } => {
                let members = Members {
                    endpoints,
                    metrics: Some(Arc::clone(&self.metrics)),
                    dialer: dialer.secured(etcd),
                    login: self.config.etcd_login.clone().map(|login| Arc::new(Login::new(login))),
                    cluster: Arc::new(Cluster::new(self.keys.clone())),
                };
                let joined = self.by_election(&members, lens);
                joined.map(Some).map_err(|error| ServeError::Endpoints(error.to_string()))
            }
            StoreConfig::Embedded { dir } => self.alone(&dir, shutdown).await,
        }
    }

    fn by_election(&mut self, members: &Members, lens: &dyn StoreWrapper) -> Result<Joined, StoreError> {
        let store = lens.store(Arc::new(EtcdStore::new(members)?));
        let election = Arc::new(EtcdElection::new(members)?);
        let candidate = self.candidate(&store);
        let (clock, view, leader) = (Arc::clone(&self.clock), self.view.clone(), self.leader.clone());
        let (peers, keys, tasks) = (self.peers.clone(), self.keys.clone(), &mut self.tasks);

        tasks.spawn("the probes of etcd's endpoints", cluster::watch(members.clone()));
        let versions = version::watch(members.clone(), Arc::clone(&clock), Arc::clone(&self.metrics));
        tasks.spawn("what looks at etcd's versions", versions);
        let (answering, answers) = watch::channel(None);
        let oneself = peers.to_oneself(&self.config.advertise_addr);
        let own_listener = loopback_of(self.config.grpc_addr).to_string();
        let probing = probe::probe(oneself, own_listener, Arc::clone(&clock), answering);
        let probing = tasks.spawn("what probes this replica", probing);
        let older = older_replicas::watch(
            Arc::clone(&clock),
            Arc::clone(&self.metrics),
            leader.clone(),
            view.clone(),
        );
        tasks.spawn("what looks for older replicas", older);
        let advertised = Arc::clone(&self.advertised).watch(peers.clone(), leader.clone(), view.clone());
        tasks.spawn("what calls the advertised address", advertised);

        let vitals = VitalSigns {
            answers: answers.clone(),
            advertised: Arc::clone(&self.advertised),
            view: view.clone(),
            faults: self.faults.clone(),
        };
        let (elector, handle) =
            Elector::new(Arc::clone(&election), candidate.clone(), self.seen.clone(), vitals);
        let standby = Standby::new(Arc::clone(&election), candidate.clone(), peers, answers);
        tasks.spawn("the standby", Arc::clone(&standby).watch(view.clone()));
        if let Some(mirror) = self.mirror.clone() {
            let source = lens.source(Arc::new(EtcdSource::new(members, &keys)?));
            tasks.spawn("the mirror", mirror::follow(mirror, source, leader));
        }
        let source = lens.source(Arc::new(EtcdSource::over(members, keys.routed())?));
        tasks.spawn("the board of routes", board::keep(self.routes.clone(), source));
        tasks.spawn("what reserves terms", out_of_space::keep(candidate, view.clone()));
        let installations =
            Arc::clone(&self.installations)
                .watch(Arc::clone(&store), keys.clone(), move || view.borrow().members.clone());
        tasks.spawn("what looks after the installation", installations);
        let (record, viewed) = (self.record.clone(), self.viewed.clone());
        tasks.spawn(
            "the observer",
            observer::observe(election, Arc::clone(&store), keys, clock, record, viewed),
        );
        let replica = Some(ReplicaService::new(handle.clone(), standby));
        let coordination = Coordination::Elected { handle, running: tokio::spawn(elector.run()) };
        Ok(Joined { store, coordination, replica, probing: Some(probing) })
    }

    async fn alone(
        &mut self,
        dir: &Path,
        shutdown: &watch::Receiver<bool>,
    ) -> Result<Option<Joined>, ServeError> {
        let opened = open_store(dir, &self.clock, &self.metrics, shutdown.clone()).await?;
        let Some((opened, mut keeper)) = opened else { return Ok(None) };
        let source = Arc::new(EmbeddedSource::new(Arc::clone(&opened), self.keys.routed()));
        self.tasks.spawn("the board of routes", board::keep(self.routes.clone(), source));
        let store: Arc<dyn Store> = opened;
        let led = lead_alone(self.candidate(&store), &mut keeper, shutdown.clone()).await?;
        let Some((leader, leading)) = led else { return Ok(None) };
        let own = CandidateRecord { term: leader.term().0, ..self.record.clone() };
        self.viewed.send_replace(observer::alone(own, self.clock.now()));
        self.seen.send_replace(Some(Arc::clone(&leader)));
        let (keys, seen) = (self.keys.clone(), self.seen.clone());
        let coordination =
            Coordination::Alone { leader, leading, keeper, store: Arc::clone(&store), keys, seen };
        Ok(Some(Joined { store, coordination, replica: None, probing: None }))
    }
}
