//! Turns an election winner into the leader: begins a term with a fenced write, then loads the cluster state.
//!
//! The term begins first, so that no other replica can change the state being loaded. The state comes from
//! the mirror that this replica kept as a standby. If the mirror does not see the term's first transaction in
//! time, the state is listed from the store instead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use dashmap::DashMap;
use futures_util::future::try_join_all;
use metasrv_base::metrics::Metrics;
use metasrv_base::peer::PeerConnector;
use metasrv_core::detector::SilenceClock;
use metasrv_core::failover::{ExitProof, Proof};
use metasrv_core::id::{Fence, Incarnation, NodeId, NodeKey, Role, Term};
use metasrv_core::incarnation::Holder;
use metasrv_core::lease::LeadershipLease;
use metasrv_core::node_regions::NodeRegions;
use metasrv_core::procedure::instruction::RegionLeader;
use metasrv_core::stats::EpochCache;
use metasrv_core::time::{BootTime, Clock};
use metasrv_core::timing::Timing;
use metasrv_proto::admin::{
    BalanceOrderRecord, CandidateRecord, FailoverOrderRecord, FencingRecord, KeyspaceRecord, NodeOrderRecord,
    ProcedureRecord,
};
use metasrv_store::installation::{InstallationTracker, MissingInstallation};
use metasrv_store::mirror::Mirror;
use metasrv_store::mirror::region_index::RegionIndex;
use metasrv_store::mirror::state::MirroredState;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::procedure_record::{StoredProcedure, decode_procedure};
use metasrv_store::schema::record::{RecordError, Versioned};
use metasrv_store::schema::terms::TermsError;
use metasrv_store::store::fenced::{CommitError, FencedStore};
use metasrv_store::store::write_behind::WriteBehind;
use metasrv_store::store::{Store, StoreError, restart_if_compacted};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::fencing::{Fencing, PastLeaseTracker};
use super::keyspace_table::Keyspaces;
use super::leader::Leader;
use super::leadership::{Leadership, OldLeasesExpiredAt};
use super::loop_channel::{LeaderRequest, LoopHandle, MAX_TICK_GAP};
use super::node_state::{Node, ProbeState};
use super::node_table::NodeTable;
use super::placement_table::{Placement, PlacementTable};
use super::recovery_status::Recovery;
use super::region_ids::RegionIdCounter;
use super::skipped_record::UnreadableRecord;
use super::term::{self, TakeoverSnapshot, TermStart};
use super::term_writer::{HigherTermTracker, TermWriter};
use super::{registrar, unreadable_records};
use crate::mailbox::HeartbeatMailbox;

/// Capacity of the registrar's request queue. If the queue is full, a datanode's next heartbeat repeats the
/// request.
const REGISTRAR_QUEUE_CAPACITY: usize = 4096;

/// Default time after which the followers on an absent datanode are replaced. A restart or a reboot fits into it.
const DEFAULT_FOLLOWER_REPLACE_AFTER: Duration = Duration::from_secs(300);

/// The configuration and dependencies that a replica needs to become the leader.
#[derive(Clone)]
pub struct Candidate {
    /// The record that the replica publishes in its election key.
    pub record: CandidateRecord,
    /// The metadata store.
    pub store: Arc<dyn Store>,
    /// The key layout of the metadata store.
    pub keys: Keys,
    /// The clock that leases are measured with.
    pub clock: Arc<dyn Clock>,
    /// The replica's metrics.
    pub metrics: Arc<Metrics>,
    /// The lease and heartbeat durations to use as the leader.
    pub timing: Timing,
    /// The durations of automatic balancing and sharding.
    pub balance_timing: BalanceTiming,
    /// The replica's in-memory copy of the stored state. `None` in embedded mode.
    pub mirror: Option<Mirror>,
    /// The mailbox for sending instructions to nodes.
    pub mailbox: Arc<HeartbeatMailbox>,
    /// The connector for probing datanode ports.
    pub peers: PeerConnector,
    /// Tracks which installation the replica belongs to.
    pub installations: Arc<InstallationTracker>,
    /// Whether an installation that this replica creates starts with fencing mode on.
    pub initial_fencing: bool,
}

/// The durations of automatic balancing and sharding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BalanceTiming {
    /// Interval between two rounds of the planner.
    pub round: Duration,
    /// Time after a datanode's start before it takes part in balancing.
    pub delay: Duration,
    /// Time after which the followers on an absent datanode are replaced.
    pub follower_replace_after: Duration,
}

impl BalanceTiming {
    /// Creates the timing. Without a `delay`, a datanode waits for two rounds.
    pub fn new(round: Duration, delay: Option<Duration>) -> BalanceTiming {
        let round = round.max(Duration::from_millis(1));
        let delay = delay.unwrap_or(round.saturating_mul(2));
        BalanceTiming { round, delay, follower_replace_after: DEFAULT_FOLLOWER_REPLACE_AFTER }
    }

    /// Sets the time after which the followers on an absent datanode are replaced. `None` keeps the default.
    #[must_use]
    pub fn with_follower_replace_after(self, after: Option<Duration>) -> BalanceTiming {
        BalanceTiming { follower_replace_after: after.unwrap_or(self.follower_replace_after), ..self }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Candidate {
    /// Creates a candidate for tests, with a virtual clock, no mirror and no connected nodes.
    pub fn fresh(record: CandidateRecord, store: Arc<dyn Store>, keys: Keys) -> Candidate {
        let clock: Arc<dyn Clock> = Arc::new(metasrv_base::clock::VirtualClock(tokio::time::Instant::now()));
        let metrics = Arc::new(Metrics::new());
        let installations =
            InstallationTracker::new(&keys, Arc::clone(&clock), Arc::clone(&metrics), Default::default());
        Candidate {
            record,
            store,
            keys,
            clock,
            metrics,
            timing: Timing::default(),
            balance_timing: BalanceTiming::new(metasrv_core::sharding::ROUND, None),
            mirror: None,
            mailbox: Arc::new(HeartbeatMailbox::new(Arc::default())),
            peers: PeerConnector::offline(),
            installations: Arc::new(installations),
            initial_fencing: false,
        }
    }
}

/// The reason why an election winner could not become the leader.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// The store could not be read.
    #[error("cannot read the metadata: {0}")]
    Read(#[from] StoreError),
    /// An essential record cannot be decoded, or a newer version of metasrv wrote a record.
    #[error("cannot decode the metadata: {0}")]
    Record(#[from] RecordError),
    /// The winner's election key no longer exists.
    #[error("this replica's election key no longer exists")]
    KeyGone,
    /// The store was emptied, or belongs to a different installation.
    #[error("{0}")]
    InstallationMissing(#[from] MissingInstallation),
    /// The term's first fenced transaction failed.
    #[error("cannot start a new term: {0}")]
    Raise(#[from] CommitError),
    /// The store has no space for a new term, and this replica has no usable reserved term.
    #[error(
        "the store is out of space, and this replica has no reserved term to lead in. For etcd, run \
         `metactl etcd reclaim-space`"
    )]
    NothingReserved,
    /// A restore of the store is in progress or was interrupted.
    #[error("{}", TermsError::Restoring)]
    Restoring,
}

impl From<TermsError> for TakeoverError {
    fn from(error: TermsError) -> TakeoverError {
        match error {
            TermsError::Read(error) => TakeoverError::Read(error),
            TermsError::Record(error) => TakeoverError::Record(error),
            TermsError::Restoring => TakeoverError::Restoring,
        }
    }
}

/// A term that has begun, with the loaded cluster state. [`PreparedTerm::lead`] turns it into a leader.
pub struct PreparedTerm {
    candidate: Candidate,
    fence: Fence,
    lease: Arc<LeadershipLease>,
    fenced: FencedStore,
    begun: TermStart,
    state: LoadedState,
}

/// Begins a term and loads the cluster state. Call once per election win, after the election key was read
/// back. `snapshot` may hold data that was read along with that key.
///
/// # Errors
/// After any [`TakeoverError`], the caller must not lead and must release the fence.
pub async fn take_over(
    candidate: Candidate,
    fence: Fence,
    lease: Arc<LeadershipLease>,
    snapshot: Option<TakeoverSnapshot>,
) -> Result<PreparedTerm, TakeoverError> {
    let fenced = FencedStore::new(
        Arc::clone(&candidate.store),
        fence.clone(),
        Arc::clone(&lease),
        Arc::clone(&candidate.clock),
    );
    let mut begun = term::begin(&candidate, &fence, &fenced, snapshot).await?;
    let inheritance = load(&candidate, &fence, begun.revision, begun.prefetched.take()).await?;
    Ok(PreparedTerm { candidate, fence, lease, fenced, begun, state: inheritance })
}

/// A newly started leader, with the inputs of its control loop.
pub struct StartedLeader {
    /// The leader of the new term.
    pub leader: Arc<Leader>,
    /// The leader's background tasks, which end with the term.
    pub tasks: JoinSet<()>,
    /// The mailbox for sending instructions to nodes.
    pub mailbox: Arc<HeartbeatMailbox>,
    /// The connector for probing datanode ports.
    pub peers: PeerConnector,
    /// Procedures and operator settings inherited from earlier terms.
    pub pending_work: PendingWork,
    /// Receives the leader's requests to its control loop.
    pub requests: mpsc::Receiver<LeaderRequest>,
    /// The durations of automatic balancing and sharding.
    pub balance_timing: BalanceTiming,
}

impl PreparedTerm {
    /// Returns the term that has begun.
    pub fn term(&self) -> Term {
        Term(self.begun.own.record.term)
    }

    /// Starts leading. The wait for the leases of earlier terms counts from `read_back`, the time at which
    /// the election key was read back. The caller must start the control loop.
    pub fn lead(self, read_back: BootTime) -> StartedLeader {
        let PreparedTerm {
            candidate,
            fence,
            lease,
            fenced,
            begun: TermStart { own, installation, balances_by_default, wait, follows_raise, predecessor, .. },
            state: LoadedState { sequence, nodes, region_index, lease_revisions, pending_work: mut agenda },
        } = self;
        (agenda.since, agenda.balances_by_default) = (candidate.clock.now(), balances_by_default);
        candidate.metrics.takeover_duration.observe(agenda.since.since(read_back).as_secs_f64());
        let mut tasks = JoinSet::new();
        // The iterator is lazy: the write-behind task builds the lease keys, so the takeover does not wait
        // for that.
        let keys = candidate.keys.clone();
        let (write_behind, writing) = WriteBehind::new(
            fenced.clone(),
            lease_revisions.into_iter().map(move |(node, revision)| (keys.lease(&node), revision)),
            Arc::clone(&candidate.metrics),
            Arc::clone(&candidate.clock),
        );
        let (registrar, requests) = mpsc::channel(REGISTRAR_QUEUE_CAPACITY);
        let term = Term(own.record.term);
        candidate.metrics.leader.set(1);
        candidate.metrics.term.set(i64::try_from(term.0).unwrap_or(i64::MAX));
        // This must precede the first grant, so that leases which an earlier term was revoking are not
        // renewed.
        apply_inherited_procedures(&agenda.procedures, &nodes);
        let (control, requests_to_loop) = LoopHandle::new();
        let listening = SilenceClock::new(candidate.timing.region_lease, MAX_TICK_GAP, candidate.clock.now());
        let metrics = Arc::clone(&candidate.metrics);
        let leader = Arc::new(Leader {
            leadership: Leadership {
                term,
                installation,
                timing: candidate.timing,
                fence,
                lease,
                old_leases_expired_at: OldLeasesExpiredAt::new(read_back, wait),
                fencing: Fencing::inherited(agenda.fencing.as_ref()),
                predecessor,
                closing: AtomicBool::new(false),
                ended: watch::channel(false).0,
            },
            nodes: NodeTable::new(nodes, region_index, listening, candidate.timing.heartbeat_interval),
            writer: TermWriter {
                term,
                keys: candidate.keys,
                fenced,
                write_behind,
                registrar,
                metadata: tokio::sync::Mutex::new(sequence),
                term_revision: tokio::sync::Mutex::new(own),
                higher_terms: HigherTermTracker::new(follows_raise),
                next_serial: AtomicU32::new(1),
                pending_events: Mutex::default(),
                sidecar_names: Default::default(),
                metrics: Arc::clone(&metrics),
            },
            clock: candidate.clock,
            metrics,
            frontend_serial: AtomicU64::new(0),
            heartbeat_count: AtomicU64::new(0),
            attribute_interner: Mutex::default(),
            unreadable_records: std::mem::take(&mut agenda.unreadable_records),
            keyspaces: Keyspaces::inherited(std::mem::take(&mut agenda.keyspaces)),
            placements: std::mem::take(&mut agenda.placements),
            quarantine: Mutex::default(),
            recovery: Recovery::default(),
            control,
        });
        leader.finish_decommissions(&agenda.node_settings);
        leader.inherit_quarantine();
        leader
            .nodes
            .iter()
            .for_each(|node| leader.writer.sidecar_names.insert(node.key(), node.sidecar_name()));
        leader.metrics.heartbeat_interval.set(leader.nodes().heartbeat_interval().as_secs_f64());
        let regions = index_nodes(&leader);
        leader.metrics.regions.set(i64::try_from(regions).unwrap_or(i64::MAX));
        tracing::info!(
            %term, nodes = leader.nodes.len(), regions, settled_in = %wait,
            "leading; renewing leases now, and moving regions once the leases of earlier terms have \
             expired"
        );
        tasks.spawn(writing);
        tasks.spawn(registrar::run(Arc::clone(&leader), requests));
        let (settling, publishing) = (Arc::clone(&leader), Arc::clone(&leader));
        let finishing = Arc::clone(&leader);
        tasks.spawn(async move { finishing.clean_up_keyspaces().await });
        tasks.spawn(async move { settling.settle_earlier_terms(read_back).await });
        tasks.spawn(async move { publishing.publish_term(candidate.record).await });
        StartedLeader {
            leader,
            tasks,
            mailbox: candidate.mailbox,
            peers: candidate.peers,
            pending_work: agenda,
            requests: requests_to_loop,
            balance_timing: candidate.balance_timing,
        }
    }
}

/// Fills the storage index, and sets the pace of UDP renewals before the first datanode connects. Returns the number
/// of regions.
fn index_nodes(leader: &Leader) -> usize {
    let (mut datanodes, mut holders, mut regions) = (0, 0, 0);
    for entry in leader.nodes.iter().filter(|entry| entry.key().role == Role::Datanode) {
        leader.nodes.storages.update(entry.key(), &entry);
        datanodes += 1;
        holders += usize::from(!entry.regions.is_empty());
        regions += entry.regions.len();
    }
    leader.set_fleet_size(datanodes, holders);
    regions
}

/// Applies inherited procedures to the node table before the first grant of a term. Leases that an earlier
/// term was revoking are withheld, and regions that it opened on migration targets stay open.
///
/// Also starts watching the migrating regions. A node can report before the control loop first runs, and does
/// not report again for a full heartbeat interval.
fn apply_inherited_procedures(inherited: &[Versioned<ProcedureRecord>], nodes: &DashMap<NodeKey, Box<Node>>) {
    for held in inherited {
        let stored = match StoredProcedure::from_record(&held.value) {
            Ok(StoredProcedure::Migration(stored)) => stored,
            // A datanode requests a drain when it shuts down gracefully. Its silence must not count towards
            // the failover brake.
            Ok(StoredProcedure::Drain(stored)) if stored.leaving_nonce != 0 => {
                if let Some(mut node) = nodes.get_mut(&NodeKey::datanode(stored.cluster, stored.drain.node)) {
                    node.is_leaving |=
                        node.holder.current().is_some_and(|it| it.nonce == stored.leaving_nonce);
                }
                continue;
            }
            Ok(StoredProcedure::Drain(_)) | Err(_) => continue,
        };
        let migration = &stored.migration;
        let key = |node: NodeId| NodeKey::datanode(stored.cluster, node);
        for node in [migration.from, migration.to] {
            nodes.entry(key(node)).or_default().watched.entry(migration.region).or_default();
        }
        if let Some(RegionLeader { node, epoch }) = migration.withholds()
            && let Some(mut entry) = nodes.get_mut(&key(node))
            && entry.regions.get(&migration.region).is_some_and(|region| region.epoch == epoch)
        {
            entry.regions.withhold(migration.region);
        }
        for node in [migration.from, migration.to].into_iter().filter(|node| migration.keeps_open(*node)) {
            nodes.entry(key(node)).or_default().kept_open.insert(migration.region);
        }
    }
}

/// Maximum time that a takeover waits for the mirror to see the term's first transaction. A watch normally
/// lags by a few milliseconds. Listing the store instead takes about as long as this timeout.
const MIRROR_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(150);

/// The cluster state that a new leader loads from the store.
pub struct LoadedState {
    /// The region id counter.
    pub sequence: RegionIdCounter,
    /// All known nodes, with their regions.
    pub nodes: DashMap<NodeKey, Box<Node>>,
    /// The node of each region.
    pub region_index: RegionIndex,
    /// Mod revisions of the nodes' lease records.
    pub lease_revisions: Vec<(NodeKey, i64)>,
    /// Running procedures and operator settings.
    pub pending_work: PendingWork,
}

/// The procedures, operator settings and keyspaces that a term inherits from earlier terms.
#[derive(Default)]
pub struct PendingWork {
    /// Time at which the term started serving. Only node reports from then on count.
    pub since: BootTime,
    /// Records of the unfinished procedures.
    pub procedures: Vec<Versioned<ProcedureRecord>>,
    /// Operator settings for nodes, sorted by node.
    pub node_settings: Vec<(NodeKey, Versioned<NodeOrderRecord>)>,
    /// The cluster-wide operator setting for failover.
    pub failover_setting: Option<Versioned<FailoverOrderRecord>>,
    /// The operator setting for automatic balancing.
    pub balance_setting: Option<Versioned<BalanceOrderRecord>>,
    /// Whether the installation balances automatically while there is no such setting.
    pub balances_by_default: bool,
    /// The fencing record, which decides whether datanodes may write past their leases.
    pub fencing: Option<Versioned<FencingRecord>>,
    /// The keyspace records, by name.
    pub keyspaces: BTreeMap<String, Versioned<KeyspaceRecord>>,
    /// The lists of copies of the regions with followers.
    pub placements: PlacementTable,
    /// Stored records that could not be decoded.
    pub unreadable_records: Vec<UnreadableRecord>,
}

/// Cluster state taken from the mirror before the start of the term was confirmed.
pub struct PrefetchedState {
    /// Revision at which the mirror saw the election key change.
    revision: i64,
    state: LoadedState,
}

impl PrefetchedState {
    /// Takes the state from the mirror if the mirror has seen a handover begin a term for this winner.
    /// Returns `None` otherwise, or if the state cannot be decoded. [`load`] then reads it again.
    pub fn from_mirror(candidate: &Candidate, fence: &Fence) -> Option<PrefetchedState> {
        let (state, revision) = candidate.mirror.as_ref()?.take_if_term_started(fence)?;
        let inheritance = build_state(&candidate.keys, state).ok()?;
        Some(PrefetchedState { revision, state: inheritance })
    }
}

/// Loads the cluster state as of the start of the term or later. `revision` is that of the term's first
/// transaction, which changed the election key. Only this leader can have written since.
pub async fn load(
    candidate: &Candidate,
    fence: &Fence,
    revision: i64,
    early: Option<PrefetchedState>,
) -> Result<LoadedState, TakeoverError> {
    if let Some(early) = early.filter(|early| early.revision == revision) {
        candidate.metrics.takeovers.with_label_values(&["mirror"]).inc();
        return Ok(early.state);
    }
    let began = candidate.clock.now();
    let mirrored = match &candidate.mirror {
        Some(mirror) => match mirror.take(&fence.key, revision, MIRROR_CATCH_UP_TIMEOUT).await {
            Ok(state) => Some(state),
            Err(lag) => {
                tracing::info!(%lag, "the mirror is not usable; reading the metadata from the store");
                None
            }
        },
        None => None,
    };
    let from = if mirrored.is_some() { "mirror" } else { "list" };
    candidate.metrics.takeovers.with_label_values(&[from]).inc();
    let state = match mirrored {
        Some(state) => state,
        None => {
            // The mirror would hold a second copy of all routes.
            let _paused = candidate.mirror.as_ref().map(Mirror::pause);
            restart_if_compacted(|| list_state(candidate)).await?
        }
    };
    let inheritance = build_state(&candidate.keys, state)?;
    tracing::info!(from, took = ?candidate.clock.now().since(began), "loaded the metadata");
    Ok(inheritance)
}

async fn list_state(candidate: &Candidate) -> Result<MirroredState, StoreError> {
    let Candidate { store, keys, .. } = candidate;
    let state = Mutex::new(MirroredState::default());
    let prefixes = [
        keys.nodes(),
        keys.leases(),
        keys.regions(),
        keys.operator_settings(),
        keys.procedures(),
        keys.keyspaces(),
        keys.placements(),
    ];
    let list = async |prefix: &String| {
        store.list_pages(prefix, &mut |records| state.lock().extend(keys, &records)).await
    };
    // The lists may have different revisions. That is safe, because this leader writes nothing in between.
    let (_, sequence) = tokio::try_join!(try_join_all(prefixes.iter().map(list)), async {
        store.get(&keys.region_sequence()).await
    })?;
    let mut state = state.into_inner();
    state.extend(keys, &sequence);
    Ok(state)
}

/// Builds the node table and the pending work of a new leader from the stored state.
///
/// # Errors
/// [`TakeoverError::Record`] if a newer version of metasrv wrote a record. Corrupt records are skipped and
/// listed in [`PendingWork::unreadable_records`].
pub fn build_state(keys: &Keys, state: MirroredState) -> Result<LoadedState, TakeoverError> {
    let left_out = UnreadableRecord::from_state(keys, &state)?;
    let sequence = unreadable_records::recover_region_counter(keys, &state, &left_out);
    let placements = load_placements(keys, &state);
    let known: DashMap<NodeKey, Box<Node>> = DashMap::with_capacity(state.leases.len());
    for (key, held) in state.processes {
        let process = Incarnation { epoch: held.value.node_epoch, nonce: held.value.incarnation_nonce };
        let mut node = known.entry(key).or_default();
        node.holder = Holder::recorded(process);
        node.process = Some(process);
        node.record_revision = held.revision;
        node.load_locations(&held.value);
        node.addr = held.value.addr;
        node.directory_lock = held.value.directory_lock.map(Box::new);
        node.storage = held.value.storage.into();
        node.set_storage_instance(&held.value.storage_instance);
        node.past_lease = PastLeaseTracker::inherited();
        if !held.value.ended.is_empty() {
            node.holder.certify_end(process);
            node.exit_proof = Some(Box::new(ExitProof { ended: process, proof: Proof::Reaped }));
        }
    }
    for record in &left_out {
        let Some((key, holder)) = record.placeholder_holder(keys) else { continue };
        let mut node = known.entry(key).or_default();
        (node.holder, node.record_revision) = (holder, record.revision);
    }
    let mut lease_revisions = Vec::with_capacity(state.leases.len());
    for (key, held) in state.leases {
        lease_revisions.push((key, held.revision));
        let mut node = known.entry(key).or_default();
        node.addr = held.value.addr;
        node.version = held.value.version.into();
        node.hostname = held.value.hostname.into();
        node.zone = held.value.zone;
        node.host = held.value.host;
        (node.weight, node.max_regions) = (held.value.weight, held.value.max_regions);
        node.keyspaces.assign(&held.value.keyspaces);
        node.port_has_tls = held.value.port_has_tls;
        node.load_states(&held.value.served);
        node.load_quarantined(&held.value.quarantined);
        if held.value.port_was_reached || held.value.port_answers {
            node.write_health.vitals.inherit_port();
        }
        // The lease record is written asynchronously, and may describe the port of an earlier process.
        let is_current = node.holder.current().is_some_and(|process| process.epoch == held.value.node_epoch);
        node.port =
            if held.value.port_answers && is_current { ProbeState::Inherited } else { ProbeState::Unknown };
        node.last_activity_ms = held.value.last_activity_ms;
        node.lease_record_term = Term(held.value.term);
        if node.process.is_none() {
            node.process = Some(Incarnation { epoch: held.value.node_epoch, nonce: 0 });
        }
        if let Some(process) = node.process {
            node.stats = EpochCache::inherited(process.epoch, key.id.0);
        }
    }
    for (key, regions) in state.routes {
        let mut node = known.entry(key).or_default();
        node.regions = NodeRegions::from(regions);
        node.refresh_missing_data();
    }
    // A corrupt fencing record may have allowed writes past the lease, so assume that fencing is on.
    let corrupt = left_out.iter().find(|record| record.key == keys.fencing());
    let corrupt =
        corrupt.map(|record| Versioned { value: FencingRecord::default(), revision: record.revision });
    let mut node_orders: Vec<_> = state.node_settings.into_iter().collect();
    node_orders.sort_unstable_by_key(|(node, _)| *node);
    let agenda = PendingWork {
        since: BootTime::ZERO,
        procedures: state.procedures.into_values().filter(|held| is_valid_procedure(keys, held)).collect(),
        node_settings: node_orders,
        failover_setting: state.failover_settings,
        balance_setting: state.balance_settings,
        balances_by_default: false,
        fencing: state.fencing.or(corrupt),
        keyspaces: state.keyspaces,
        placements,
        unreadable_records: left_out,
    };
    Ok(LoadedState {
        sequence,
        nodes: known,
        region_index: state.region_index,
        lease_revisions,
        pending_work: agenda,
    })
}

/// Builds the table of placements. A corrupt record counts as an empty list, which the planner overwrites or deletes.
fn load_placements(keys: &Keys, state: &MirroredState) -> PlacementTable {
    let table = PlacementTable::default();
    let cluster_of = |region| state.node_of(region).map(|node| node.cluster).unwrap_or_default();
    for (region, held) in &state.placements {
        table.set(*region, Some(Placement::from_record(cluster_of(*region), &held.value, held.revision)));
    }
    for (key, (revision, _)) in &state.unreadable {
        let Some(region) = keys.parse_placement(key) else { continue };
        tracing::error!(key, "a placement record is corrupt; the region loses its followers");
        table.set(
            region,
            Some(Placement { cluster: cluster_of(region), revision: *revision, ..Placement::default() }),
        );
    }
    table
}

/// Returns whether a procedure record is valid, and logs an error if not.
///
/// An invalid record is skipped and stays in the store, where a store check finds it. Refusing to lead would
/// soon leave every region without a writer. Skipping is safe: the procedure moves no region, and a node
/// itself rejects writes that the procedure had stopped.
fn is_valid_procedure(keys: &Keys, held: &Versioned<ProcedureRecord>) -> bool {
    let understood = decode_procedure(keys, held);
    if let Err(error) = &understood {
        tracing::error!(%error, "ignoring an invalid procedure record");
    }
    understood.is_ok()
}
