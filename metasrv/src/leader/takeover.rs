//! A replica that won the election becomes the leader: it begins a term under the fence, then loads what the store knows.
//!
//! The term comes first, so that nobody else can change what is loaded. The state comes from the mirror that this replica kept while
//! it did not lead. A mirror that has not seen the term's first transaction in time is not waited for: the store is listed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dashmap::DashMap;
use metasrv_core::detector::Listening;
use metasrv_core::failover::{Certificate, Proof};
use metasrv_core::id::{Fence, Incarnation, NodeId, NodeKey, Term};
use metasrv_core::incarnation::Holder;
use metasrv_core::lease::LeadershipLease;
use metasrv_core::node_regions::NodeRegions;
use metasrv_core::procedure::instruction::Led;
use metasrv_core::stats::EpochCache;
use metasrv_core::time::{BootTime, Clock};
use metasrv_core::timing::Timing;
use metasrv_proto::admin::{
    CandidateRecord, FailoverOrderRecord, FencingRecord, KeyspaceRecord, NodeOrderRecord, ProcedureRecord,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::control_handle::{BOUND, Command, ControlHandle};
use super::fencing::{Fencing, PastLease};
use super::keyspaces::Keyspaces;
use super::leadership::Leadership;
use super::node::{Node, Port};
use super::node_table::NodeTable;
use super::old_leases::OldLeasesExpiredAt;
use super::regions::Sequence;
use super::term::{self, Begun, TakeoverSnapshot};
use super::term_writer::TermWriter;
use super::unreadable_records::{self, LeftOut};
use super::{Leader, REGISTRAR_QUEUE, registrar};
use crate::installation::{Installations, Missing};
use crate::mailbox::HeartbeatMailbox;
use crate::metrics::Metrics;
use crate::mirror::Mirror;
use crate::mirror::state::State;
use crate::peer::Peers;
use crate::schema::keys::Keys;
use crate::schema::procedure_record::{Stored, understand};
use crate::schema::record::{RecordError, Versioned};
use crate::schema::terms::TermsError;
use crate::store::fenced::{CommitError, FencedStore};
use crate::store::write_behind::WriteBehind;
use crate::store::{Store, StoreError};

/// What a replica brings along to lead.
#[derive(Clone)]
pub struct Candidate {
    /// What it publishes of itself.
    pub record: CandidateRecord,
    /// Where everything is kept.
    pub store: Arc<dyn Store>,
    /// Under which names.
    pub keys: Keys,
    /// Where `now` comes from.
    pub clock: Arc<dyn Clock>,
    /// Counters and gauges.
    pub metrics: Arc<Metrics>,
    /// The durations to lead by.
    pub timing: Timing,
    /// Time between two looks at the loads of regions.
    pub sharding_round: Duration,
    /// What it holds of the state already; none in embedded mode.
    pub mirror: Option<Mirror>,
    /// The way to the nodes.
    pub mailbox: Arc<HeartbeatMailbox>,
    /// The way to their ports.
    pub peers: Peers,
    /// Which installation it belongs to.
    pub installations: Arc<Installations>,
}

#[cfg(test)]
impl Candidate {
    /// One that has nothing of the state yet and reaches no node, with virtual time.
    pub fn fresh(record: CandidateRecord, store: Arc<dyn Store>, keys: Keys) -> Candidate {
        let clock: Arc<dyn Clock> = Arc::new(crate::clock::Virtual(tokio::time::Instant::now()));
        let metrics = Arc::new(Metrics::new());
        let installations =
            Installations::new(&keys, Arc::clone(&clock), Arc::clone(&metrics), Default::default());
        Candidate {
            record,
            store,
            keys,
            clock,
            metrics,
            timing: Timing::default(),
            sharding_round: metasrv_core::sharding::ROUND,
            mirror: None,
            mailbox: Arc::new(HeartbeatMailbox::new(Arc::default())),
            peers: Peers::default(),
            installations: Arc::new(installations),
        }
    }
}

/// Why a win did not lead to leading.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// The store could not be read.
    #[error("cannot read the state: {0}")]
    Read(#[from] StoreError),
    /// A record that nothing can be decided without cannot be read, or a later version has written one.
    #[error("cannot understand the state: {0}")]
    Record(#[from] RecordError),
    /// The key that was won is gone.
    #[error("the election key is gone")]
    KeyGone,
    /// The store was emptied, or is another one.
    #[error("{0}")]
    InstallationMissing(#[from] Missing),
    /// The first fenced transaction failed.
    #[error("cannot raise the term: {0}")]
    Raise(#[from] CommitError),
    /// A new term cannot be written, and none was reserved before.
    #[error(
        "the store is out of space, and this replica has no term reserved: compact, defragment, then disarm its alarm"
    )]
    NothingReserved,
    /// The store is half of what it was and half of what it shall be.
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

/// A term that has begun and the state of the store, ready to lead.
pub struct Prepared {
    candidate: Candidate,
    fence: Fence,
    lease: Arc<LeadershipLease>,
    fenced: FencedStore,
    begun: Begun,
    inheritance: LoadedState,
}

/// Begins a term and loads the state. Called once per win, after the read-back; `ground` is what was read beside it.
///
/// # Errors
/// Any [`TakeoverError`] means: do not lead, release the fence.
pub async fn take_over(
    candidate: Candidate,
    fence: Fence,
    lease: Arc<LeadershipLease>,
    ground: Option<TakeoverSnapshot>,
) -> Result<Prepared, TakeoverError> {
    let fenced = FencedStore::new(
        Arc::clone(&candidate.store),
        fence.clone(),
        Arc::clone(&lease),
        Arc::clone(&candidate.clock),
    );
    let mut begun = term::begin(&candidate, &fence, &fenced, ground).await?;
    let inheritance = load(&candidate, &fence, begun.revision, begun.early.take()).await?;
    Ok(Prepared { candidate, fence, lease, fenced, begun, inheritance })
}

/// A leader that has begun, and what its control loop begins with.
pub struct Started {
    /// The leader.
    pub leader: Arc<Leader>,
    /// They end with the leader.
    pub tasks: JoinSet<()>,
    /// The way to the nodes.
    pub mailbox: Arc<HeartbeatMailbox>,
    /// The way to their ports.
    pub peers: Peers,
    /// What earlier terms left to do.
    pub agenda: PendingWork,
    /// What operators ask for.
    pub commands: mpsc::Receiver<Command>,
    /// Time between two looks at the loads of regions.
    pub sharding_round: Duration,
}

impl Prepared {
    /// The term.
    pub fn term(&self) -> Term {
        Term(self.begun.own.record.term)
    }

    /// Begins to lead. `read_back` is the instant from which the waits for earlier terms count. Whoever calls it starts the control
    /// loop, without which nothing is looked after.
    pub fn lead(self, read_back: BootTime) -> Started {
        let Prepared {
            candidate,
            fence,
            lease,
            fenced,
            begun: Begun { own, installation, wait, follows_raise, .. },
            inheritance: LoadedState { sequence, nodes, lease_revisions, mut agenda },
        } = self;
        agenda.since = candidate.clock.now();
        candidate.metrics.takeover_duration.observe(agenda.since.since(read_back).as_secs_f64());
        let mut tasks = JoinSet::new();
        // Their keys are made by the task: nobody waits for them to be led.
        let keys = candidate.keys.clone();
        let (write_behind, writing) = WriteBehind::new(
            fenced.clone(),
            lease_revisions.into_iter().map(move |(node, revision)| (keys.lease(&node), revision)),
            Arc::clone(&candidate.metrics),
            Arc::clone(&candidate.clock),
        );
        let (registrar, requests) = mpsc::channel(REGISTRAR_QUEUE);
        let term = Term(own.record.term);
        candidate.metrics.leader.set(1);
        candidate.metrics.term.set(i64::try_from(term.0).unwrap_or(i64::MAX));
        // Before the first grant: what earlier terms were about to take away is not renewed.
        hold_back(&agenda.procedures, &nodes);
        let (control, commands) = ControlHandle::new();
        let listening = Listening::new(candidate.timing.region_lease, BOUND, candidate.clock.now());
        let metrics = Arc::clone(&candidate.metrics);
        let interval = u64::try_from(candidate.timing.heartbeat_interval.as_millis()).unwrap_or(u64::MAX);
        let leader = Arc::new(Leader {
            leadership: Leadership {
                term,
                installation,
                timing: candidate.timing,
                fence,
                lease,
                old_leases_expired_at: OldLeasesExpiredAt::new(read_back, wait),
                fencing: Fencing::inherited(agenda.fencing.as_ref()),
                closing: AtomicBool::new(false),
                ended: watch::channel(false).0,
            },
            nodes: NodeTable {
                nodes,
                listening: Mutex::new(listening),
                interval_ms: AtomicU64::new(interval),
                unserved: Mutex::default(),
            },
            writer: TermWriter {
                term,
                keys: candidate.keys,
                fenced,
                write_behind,
                registrar,
                metadata: tokio::sync::Mutex::new(sequence),
                term_revision: tokio::sync::Mutex::new(own),
                counter: super::term::Counter::new(follows_raise),
                serials: AtomicU32::new(1),
                pending_events: Mutex::default(),
                metrics: Arc::clone(&metrics),
            },
            clock: candidate.clock,
            metrics,
            frontends: AtomicU64::new(0),
            heartbeats: AtomicU64::new(0),
            abouts: Mutex::default(),
            left_out: std::mem::take(&mut agenda.left_out),
            keyspaces: Keyspaces::inherited(std::mem::take(&mut agenda.keyspaces)),
            recovery: super::recovery::Recovery::default(),
            control,
        });
        leader.finish_decommissions(&agenda.node_orders);
        leader.metrics.heartbeat_interval.set(leader.nodes().heartbeat_interval().as_secs_f64());
        let regions: usize = leader.nodes.iter().map(|node| node.regions.len()).sum();
        leader.metrics.regions.set(i64::try_from(regions).unwrap_or(i64::MAX));
        tracing::info!(
            %term, nodes = leader.nodes.len(), regions, settled_in = %wait,
            "leading; leases are renewed at once, regions change hands when earlier terms are settled"
        );
        tasks.spawn(writing);
        tasks.spawn(registrar::run(Arc::clone(&leader), requests));
        let (settling, publishing) = (Arc::clone(&leader), Arc::clone(&leader));
        let finishing = Arc::clone(&leader);
        tasks.spawn(async move { finishing.finish_keyspaces().await });
        tasks.spawn(async move { settling.settle(read_back).await });
        tasks.spawn(async move { publishing.publish(candidate.record).await });
        Started {
            leader,
            tasks,
            mailbox: candidate.mailbox,
            peers: candidate.peers,
            agenda,
            commands,
            sharding_round: candidate.sharding_round,
        }
    }
}

/// Before the first grant of a term: what earlier terms were about to take away is not renewed, and what they had
/// opened ahead is not closed. What nodes report is remembered from now on: those that are in a hurry come before the loop
/// turns, and report once in an interval.
fn hold_back(inherited: &[Versioned<ProcedureRecord>], nodes: &DashMap<NodeKey, Box<Node>>) {
    for held in inherited {
        let stored = match Stored::from_record(&held.value) {
            Ok(Stored::Migration(stored)) => stored,
            // A datanode that stops in order asks for a drain. Its silence must not count towards the brake.
            Ok(Stored::Drain(stored)) if stored.leaving_nonce != 0 => {
                if let Some(mut node) = nodes.get_mut(&NodeKey::datanode(stored.cluster, stored.drain.node)) {
                    node.is_leaving |=
                        node.holder.current().is_some_and(|it| it.nonce == stored.leaving_nonce);
                }
                continue;
            }
            Ok(Stored::Drain(_)) | Err(_) => continue,
        };
        let migration = &stored.migration;
        let key = |node: NodeId| NodeKey::datanode(stored.cluster, node);
        for node in [migration.from, migration.to] {
            nodes.entry(key(node)).or_default().watched.entry(migration.region).or_default();
        }
        if let Some(Led { node, epoch }) = migration.withholds()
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

/// How long a takeover waits for its mirror to have seen the term's first transaction. A watch is a few milliseconds
/// behind; when it is not, a list takes about as long as this.
const CATCH_UP: Duration = Duration::from_millis(150);

/// Everything that is known of the nodes and regions.
pub struct LoadedState {
    /// The last region id.
    pub sequence: Sequence,
    /// The nodes with their regions.
    pub nodes: DashMap<NodeKey, Box<Node>>,
    /// Mod revisions of the nodes' leases.
    pub lease_revisions: Vec<(NodeKey, i64)>,
    /// What is at work, and what operators want.
    pub agenda: PendingWork,
}

/// What a term takes up from those before it.
#[derive(Default)]
pub struct PendingWork {
    /// When the term began to serve: what is reported from then on counts.
    pub since: BootTime,
    /// Procedures at work.
    pub procedures: Vec<Versioned<ProcedureRecord>>,
    /// What operators want of nodes, in the order of nodes.
    pub node_orders: Vec<(NodeKey, Versioned<NodeOrderRecord>)>,
    /// What operators want of all failovers.
    pub failover_order: Option<Versioned<FailoverOrderRecord>>,
    /// Whether datanodes may write past their leases.
    pub fencing: Option<Versioned<FencingRecord>>,
    /// The keyspaces, by name.
    pub keyspaces: BTreeMap<String, Versioned<KeyspaceRecord>>,
    /// What nobody can read.
    pub left_out: Vec<LeftOut>,
}

/// What was made of a mirror before it was certain that the term has begun.
pub struct Prefetched {
    /// The mirror had seen the key of the fence change at this revision.
    revision: i64,
    inheritance: LoadedState,
}

impl Prefetched {
    /// Of a term that was begun for this winner, if the mirror has seen that. What cannot be understood is read again, by
    /// [`load`].
    pub fn of(candidate: &Candidate, fence: &Fence) -> Option<Prefetched> {
        let (state, revision) = candidate.mirror.as_ref()?.take_begun(fence)?;
        let inheritance = inherit(&candidate.keys, state).ok()?;
        Some(Prefetched { revision, inheritance })
    }
}

/// Loads the state as it was when the term began or later: `revision` is that of the term's first transaction, which
/// changed the key of the fence. Nobody but this leader has written since.
pub async fn load(
    candidate: &Candidate,
    fence: &Fence,
    revision: i64,
    early: Option<Prefetched>,
) -> Result<LoadedState, TakeoverError> {
    if let Some(early) = early.filter(|early| early.revision == revision) {
        candidate.metrics.takeovers.with_label_values(&["mirror"]).inc();
        return Ok(early.inheritance);
    }
    let began = candidate.clock.now();
    let mirrored = match &candidate.mirror {
        Some(mirror) => match mirror.take(&fence.key, revision, CATCH_UP).await {
            Ok(state) => Some(state),
            Err(lag) => {
                tracing::info!(%lag, "the state is listed");
                None
            }
        },
        None => None,
    };
    let from = if mirrored.is_some() { "mirror" } else { "list" };
    candidate.metrics.takeovers.with_label_values(&[from]).inc();
    let state = match mirrored {
        Some(state) => state,
        None => list(candidate).await?,
    };
    let inheritance = inherit(&candidate.keys, state)?;
    tracing::info!(from, took = ?candidate.clock.now().since(began), "the state is loaded");
    Ok(inheritance)
}

async fn list(candidate: &Candidate) -> Result<State, TakeoverError> {
    let Candidate { store, keys, .. } = candidate;
    let (node_prefix, lease_prefix, region_prefix) = (keys.nodes(), keys.leases(), keys.regions());
    let (order_prefix, procedure_prefix, keyspace_prefix) =
        (keys.orders(), keys.procedures(), keys.keyspaces());
    let (nodes, leases, regions, orders, procedures, keyspaces, sequence) = tokio::try_join!(
        store.list(&node_prefix),
        store.list(&lease_prefix),
        store.list(&region_prefix),
        store.list(&order_prefix),
        store.list(&procedure_prefix),
        store.list(&keyspace_prefix),
        async { store.get(&keys.region_sequence()).await },
    )?;
    // They are of different revisions, between which this leader itself has changed nothing.
    let pages = [&nodes, &leases, &regions, &orders, &procedures, &keyspaces]
        .into_iter()
        .flat_map(|page| &page.records);
    Ok(State::of(keys, nodes.revision, pages.chain(&sequence)))
}

/// The nodes that a state speaks of.
///
/// # Errors
/// [`TakeoverError::Record`] for what a later version has written. Garbage is left out: [`super::unreadable`].
pub fn inherit(keys: &Keys, state: State) -> Result<LoadedState, TakeoverError> {
    let left_out = LeftOut::of(keys, &state)?;
    let sequence = unreadable_records::sequence(keys, &state, &left_out);
    let known: DashMap<NodeKey, Box<Node>> = DashMap::with_capacity(state.leases.len());
    for (key, held) in state.processes {
        let process = Incarnation { epoch: held.value.node_epoch, nonce: held.value.incarnation_nonce };
        let mut node = known.entry(key).or_default();
        node.holder = Holder::recorded(process);
        node.process = Some(process);
        node.record_revision = held.revision;
        node.addr = held.value.addr;
        node.directory_lock = held.value.directory_lock.map(Box::new);
        node.storage = held.value.storage.into();
        node.set_storage_instance(&held.value.storage_instance);
        node.past_lease = PastLease::inherited();
        if !held.value.ended.is_empty() {
            node.holder.certify_end(process);
            node.certificate = Some(Box::new(Certificate { ended: process, proof: Proof::Reaped }));
        }
    }
    for record in &left_out {
        let Some((key, holder)) = record.node(keys) else { continue };
        let mut node = known.entry(key).or_default();
        (node.holder, node.record_revision) = (holder, record.revision);
    }
    let mut lease_revisions = Vec::with_capacity(state.leases.len());
    for (key, held) in state.leases {
        lease_revisions.push((key, held.revision));
        let mut node = known.entry(key).or_default();
        node.addr = held.value.addr;
        node.version = held.value.version;
        node.hostname = held.value.hostname;
        node.zone = held.value.zone;
        node.host = held.value.host;
        node.weight = held.value.weight;
        node.keyspaces.clone_from(&held.value.keyspaces);
        // The lease is written behind, and may describe the port of an earlier process.
        let is_current = node.holder.current().is_some_and(|process| process.epoch == held.value.node_epoch);
        node.port = if held.value.port_answers && is_current { Port::Inherited } else { Port::Unknown };
        node.last_activity_ms = held.value.last_activity_ms;
        node.offered_term = Term(held.value.term);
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
        node.sort_out_data();
    }
    // Garbage in its place may have said that datanodes write past their leases.
    let garbled = left_out.iter().find(|record| record.key == keys.fencing());
    let garbled =
        garbled.map(|record| Versioned { value: FencingRecord::default(), revision: record.revision });
    let mut node_orders: Vec<_> = state.node_orders.into_iter().collect();
    node_orders.sort_unstable_by_key(|(node, _)| *node);
    let agenda = PendingWork {
        since: BootTime::ZERO,
        procedures: state.procedures.into_values().filter(|held| is_understood(keys, held)).collect(),
        node_orders,
        failover_order: state.failover_order,
        fencing: state.fencing.or(garbled),
        keyspaces: state.keyspaces,
        left_out,
    };
    Ok(LoadedState { sequence, nodes: known, lease_revisions, agenda })
}

/// One that makes no sense is left alone, where a check of the store finds it: without a leader no region would have a writer for
/// long. Nobody carries it out, so nothing changes hands by it; and whatever it had stopped, its node refuses by itself.
fn is_understood(keys: &Keys, held: &Versioned<ProcedureRecord>) -> bool {
    let understood = understand(keys, held);
    if let Err(error) = &understood {
        tracing::error!(%error, "the record of a procedure makes no sense: it is left alone");
    }
    understood.is_ok()
}
