//! Creates a replica's components, and starts them with an etcd election or in embedded mode.

use std::path::Path;
use std::sync::Arc;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::config::{Config, StoreConfig, local_address};
use metasrv_base::faults::Faults;
use metasrv_base::metrics::Metrics;
use metasrv_base::peer::PeerConnector;
use metasrv_control::ActiveLeader;
use metasrv_core::disruption::Disruption;
use metasrv_core::time::Clock;
use metasrv_leader::Candidate;
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_proto::admin::CandidateRecord;
use metasrv_store::etcd::cluster::{self, Cluster};
use metasrv_store::etcd::connection::Members;
use metasrv_store::etcd::election::EtcdElection;
use metasrv_store::etcd::login::Login;
use metasrv_store::etcd::monitor;
use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::etcd::watch::EtcdSource;
use metasrv_store::installation::{InstallationMode, InstallationTracker};
use metasrv_store::mirror::{self, Mirror};
use metasrv_store::routes::embedded::EmbeddedSource;
use metasrv_store::routes::{self as board, RouteTable};
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::{Store, StoreError};
use metasrv_tls::{ClientTls, Dialer};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::coordination::{Coordination, lead_embedded, open_store, publish_embedded};
use super::error::ServeError;
use super::replica::ReplicaService;
use super::store_wrapper::StoreWrapper;
use super::tasks::BackgroundTasks;
use crate::election::advertised::AdvertisedAddress;
use crate::election::observer::{self, ElectionView};
use crate::election::standby::LeaderMonitor;
use crate::election::{Elector, VitalSigns, out_of_space, probe, relief};

/// The components of a replica that are common to etcd mode and embedded mode.
pub struct ReplicaParts {
    /// The replica's configuration.
    pub config: Config,
    /// The replica's monotonic clock.
    pub clock: Arc<dyn Clock>,
    /// The replica's metrics.
    pub metrics: Arc<Metrics>,
    /// Injected faults, for tests.
    pub faults: Faults,
    /// Connects to other replicas.
    pub peers: PeerConnector,
    /// Sends instructions to nodes and matches their replies.
    pub mailbox: Arc<HeartbeatMailbox>,
    /// The layout of keys in the store.
    pub keys: Keys,
    /// The record that this replica publishes in its election key.
    pub record: CandidateRecord,
    /// Tracks which installation this replica belongs to.
    pub installations: Arc<InstallationTracker>,
    /// Tracks whether this replica is reachable at its advertised address.
    pub advertised: Arc<AdvertisedAddress>,
    /// The cluster's current disruption, as this replica knows it.
    pub disruption: Arc<Mutex<Disruption>>,
    /// The standby's copy of the stored state. `None` in embedded mode.
    pub mirror: Option<Mirror>,
    /// The members of etcd. `None` in embedded mode, and before the start.
    pub etcd: Option<Members>,
    /// The route table, which maps each region to its datanode.
    pub routes: RouteTable,
    /// This replica's leader state. `None` on a standby.
    pub leader: watch::Receiver<Option<Arc<ActiveLeader>>>,
    /// The latest view of the election queue.
    pub view: watch::Receiver<ElectionView>,
    /// The replica's background tasks.
    pub tasks: BackgroundTasks,
    leader_tx: watch::Sender<Option<Arc<ActiveLeader>>>,
    view_tx: watch::Sender<ElectionView>,
}

/// The components that exist once a replica has started on its store.
pub struct StartedReplica {
    /// The metadata store: etcd or embedded.
    pub store: Arc<dyn Store>,
    /// Controls how the replica gains and gives up leadership.
    pub coordination: Coordination,
    /// The service that other replicas call. `None` in embedded mode.
    pub replica: Option<ReplicaService>,
    /// Aborts the task with which the replica probes itself. `None` in embedded mode.
    pub probing: Option<AbortHandle>,
}

impl ReplicaParts {
    /// Creates the components from the configuration, without starting any task.
    pub fn new(
        config: Config,
        (clock, metrics): (Arc<dyn Clock>, Arc<Metrics>),
        peers: PeerConnector,
        mailbox: Arc<HeartbeatMailbox>,
        (faults, asked): (Faults, InstallationMode),
    ) -> ReplicaParts {
        let keys = Keys::new(&config.prefix);
        let (seen, leader) = watch::channel(None);
        let (viewed, view) = watch::channel(ElectionView::for_replica(&config.advertise_addr));
        let record = CandidateRecord {
            name: config.name.clone(),
            addr: config.advertise_addr.clone(),
            election_ttl_ms: u64::try_from(config.timing.election_ttl.as_millis()).unwrap_or(u64::MAX),
            region_lease_ms: u64::try_from(config.timing.region_lease.as_millis()).unwrap_or(u64::MAX),
            term: 0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_at_ms: wall_clock_ms(),
            reserved_term: 0,
            installation: 0,
            // Release 0.1.4 refuses the corresponding features beside a replica without these flags.
            takes_begun_term: true,
            knows_fencing: true,
            knows_ranges: true,
            knows_balance: true,
            knows_followers: true,
            knows_exemptions: true,
            knows_storage_kinds: true,
            commit: metasrv_settings::build::commit().to_owned(),
        };
        let installations = InstallationTracker::new(&keys, Arc::clone(&clock), Arc::clone(&metrics), asked)
            .with_pin(config.installation);
        let advertised =
            AdvertisedAddress::new(&config.advertise_addr, Arc::clone(&clock), Arc::clone(&metrics));
        let mirror = matches!(config.store, StoreConfig::Etcd { .. })
            .then(|| Mirror::new(keys.clone(), Arc::clone(&clock), Arc::clone(&metrics)));
        let routes = RouteTable::new(keys.clone(), Arc::clone(&clock), Arc::clone(&metrics))
            .with_identity(Arc::clone(installations.stored()));
        let (installations, advertised, tasks) =
            (Arc::new(installations), Arc::new(advertised), BackgroundTasks::default());
        ReplicaParts {
            disruption: Arc::default(),
            etcd: None,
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
            leader_tx: seen,
            view_tx: viewed,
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
            adaptive_lease: self.config.adaptive_lease,
            balance_timing: metasrv_leader::BalanceTiming::new(
                self.config.sharding_round,
                self.config.balance_delay,
            )
            .with_follower_replace_after(self.config.follower_replace_after),
            mirror: self.mirror.clone(),
            mailbox: Arc::clone(&self.mailbox),
            peers: self.peers.clone(),
            installations: Arc::clone(&self.installations),
            trusts_store: false,
            unnamed_storage: self.config.unnamed_storage.clone(),
        }
    }

    /// Connects to the configured store and starts the background tasks. Returns `None` if shutdown is
    /// requested first.
    ///
    /// # Errors
    /// Returns [`ServeError`] if the store cannot be used.
    pub async fn start(
        &mut self,
        dialer: &Dialer,
        etcd: Option<ClientTls>,
        lens: &dyn StoreWrapper,
        shutdown: &watch::Receiver<bool>,
    ) -> Result<Option<StartedReplica>, ServeError> {
        match self.config.store.clone() {
            StoreConfig::Etcd { endpoints } => {
                let members = Members {
                    endpoints,
                    metrics: Some(Arc::clone(&self.metrics)),
                    dialer: dialer.secured(etcd),
                    login: self.config.etcd_login.clone().map(|login| Arc::new(Login::new(login))),
                    cluster: Arc::new(Cluster::new(self.keys.clone())),
                };
                let cluster = Arc::clone(&members.cluster);
                self.installations.stored().set_store(move || cluster.id().unwrap_or(0));
                let joined = self.start_with_etcd(&members, lens);
                self.etcd = Some(members);
                joined.map(Some).map_err(|error| ServeError::Endpoints(error.to_string()))
            }
            StoreConfig::Embedded { dir } => self.start_embedded(&dir, shutdown).await,
        }
    }

    fn start_with_etcd(
        &mut self,
        members: &Members,
        lens: &dyn StoreWrapper,
    ) -> Result<StartedReplica, StoreError> {
        let store = lens.store(Arc::new(EtcdStore::new(members)?));
        let election = Arc::new(EtcdElection::new(members)?);
        let candidate = self.candidate(&store);
        let (clock, view, leader) = (Arc::clone(&self.clock), self.view.clone(), self.leader.clone());
        let (peers, keys, tasks) = (self.peers.clone(), self.keys.clone(), &mut self.tasks);

        tasks.spawn("the etcd endpoint check", cluster::watch(members.clone()));
        let (compacts, leading) = (self.config.etcd_compaction, leader.clone());
        let should_compact = move || compacts && leading.borrow().is_some();
        let (time, metrics) = (Arc::clone(&clock), Arc::clone(&self.metrics));
        tasks.spawn(
            "the etcd monitor",
            monitor::watch(members.clone(), keys.clone(), time, metrics, should_compact),
        );
        let (answering, answers) = watch::channel(None);
        let oneself = peers.for_loopback(&self.config.advertise_addr);
        let own_listener = local_address(self.config.grpc_addr).to_string();
        let probing = probe::probe(oneself, own_listener, Arc::clone(&clock), answering);
        let probing = tasks.spawn("the self-probe", probing);
        let advertised = Arc::clone(&self.advertised).watch(peers.clone(), leader.clone(), view.clone());
        tasks.spawn("the check of the advertised address", advertised);

        let vitals = VitalSigns {
            probe_replies: answers.clone(),
            advertised: Arc::clone(&self.advertised),
            view: view.clone(),
            faults: self.faults.clone(),
        };
        let (elector, handle) =
            Elector::new(Arc::clone(&election), candidate.clone(), self.leader_tx.clone(), vitals);
        let relieving = relief::watch(candidate.clone(), handle.clone(), leader.clone(), view.clone());
        tasks.spawn("the relief of an overloaded leader", relieving);
        let disruption = Arc::clone(&self.disruption);
        let standby =
            LeaderMonitor::new(Arc::clone(&election), candidate.clone(), peers, answers, disruption);
        tasks.spawn("the leader monitor", Arc::clone(&standby).watch(view.clone()));
        if let Some(mirror) = self.mirror.clone() {
            let source = lens.source(Arc::new(EtcdSource::new(members, &keys)?));
            tasks.spawn("the mirror", mirror::follow(mirror, source, leader));
        }
        let source = lens.source(Arc::new(EtcdSource::with_range(members, keys.route_table_range())?));
        tasks.spawn("the route table", board::sync_routes(self.routes.clone(), source));
        tasks.spawn("the term reservation", out_of_space::keep_term_reserved(candidate, view.clone()));
        let installations =
            Arc::clone(&self.installations)
                .watch(Arc::clone(&store), keys.clone(), move || view.borrow().members.clone());
        tasks.spawn("the installation check", installations);
        let (record, viewed) = (self.record.clone(), self.view_tx.clone());
        tasks.spawn(
            "the election observer",
            observer::observe(election, Arc::clone(&store), keys, clock, record, viewed),
        );
        let replica = Some(ReplicaService::new(handle.clone(), standby));
        let coordination = Coordination::Elected { handle, running: tokio::spawn(elector.run()) };
        Ok(StartedReplica { store, coordination, replica, probing: Some(probing) })
    }

    async fn start_embedded(
        &mut self,
        dir: &Path,
        shutdown: &watch::Receiver<bool>,
    ) -> Result<Option<StartedReplica>, ServeError> {
        let opened = open_store(dir, &self.clock, &self.metrics, shutdown.clone()).await?;
        let Some((opened, mut keeper)) = opened else { return Ok(None) };
        let id = metasrv_store::lineage::directory_id(dir);
        self.installations.stored().set_store(move || id);
        let source = Arc::new(EmbeddedSource::new(Arc::clone(&opened), self.keys.route_table_range()));
        self.tasks.spawn("the route table", board::sync_routes(self.routes.clone(), source));
        let store: Arc<dyn Store> = opened;
        let candidate = Box::new(self.candidate(&store));
        let led = lead_embedded(Candidate::clone(&candidate), &mut keeper, shutdown.clone()).await?;
        let Some((leader, leading)) = led else { return Ok(None) };
        let (viewed, seen) = (self.view_tx.clone(), self.leader_tx.clone());
        publish_embedded(&leader, &candidate, &viewed, &seen);
        let coordination = Coordination::Embedded { leader, leading, keeper, candidate, viewed, seen };
        Ok(Some(StartedReplica { store, coordination, replica: None, probing: None }))
    }
}
