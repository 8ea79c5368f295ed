//! Loads the cluster state for a new term, from the mirror or from the store.

use std::collections::BTreeMap;
use std::time::Duration;

use dashmap::DashMap;
use futures_util::future::try_join_all;
use metasrv_core::id::{Fence, NodeKey};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    BalanceOrderRecord, FailoverOrderRecord, FencingRecord, KeyspaceRecord, NodeOrderRecord, ProcedureRecord,
    StorageRecord,
};
use metasrv_store::mirror::Mirror;
use metasrv_store::mirror::region_index::RegionIndex;
use metasrv_store::mirror::state::MirroredState;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::procedure_record::decode_procedure;
use metasrv_store::schema::record::Versioned;
use metasrv_store::schema::storage_kinds::StorageKinds;
use metasrv_store::store::{StoreError, restart_if_compacted};
use parking_lot::Mutex;

use super::candidate::{Candidate, TakeoverError};
use crate::followers::{Placement, PlacementTable};
use crate::leader::UnreadableRecord;
use crate::nodes::Node;
use crate::routes::RegionIdCounter;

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
    /// The records that tell which storages fence.
    pub fencing: StorageKinds,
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
    let sequence = super::unreadable_records::recover_region_counter(keys, &state, &left_out);
    let placements = load_placements(keys, &state);
    let known: DashMap<NodeKey, Box<Node>> = DashMap::with_capacity(state.leases.len());
    for (key, held) in state.processes {
        known.entry(key).or_default().inherit_process(&held.value, held.revision);
    }
    for record in &left_out {
        let Some((key, holder)) = record.placeholder_holder(keys) else { continue };
        known.entry(key).or_default().process.adopt_record(record.revision, Some(holder));
    }
    let mut lease_revisions = Vec::with_capacity(state.leases.len());
    for (key, held) in state.leases {
        lease_revisions.push((key, held.revision));
        known.entry(key).or_default().inherit_lease(&key, held.value);
    }
    for (key, regions) in state.routes {
        known.entry(key).or_default().inherit_routes(regions);
    }
    // A corrupt record may have allowed writes past the lease, so assume that it has.
    let mut fencing = state.fencing;
    for &UnreadableRecord { ref key, revision, .. } in &left_out {
        if *key == keys.fencing() {
            fencing.switch = Some(Versioned { value: FencingRecord::default(), revision });
        } else if let Some(id) = keys.parse_storage(key) {
            let value = StorageRecord { has_lost_writer: true, ..StorageRecord::default() };
            fencing.storages.insert(id, Versioned { value, revision });
        }
    }
    let mut node_orders: Vec<_> = state.node_settings.into_iter().collect();
    node_orders.sort_unstable_by_key(|(node, _)| *node);
    let agenda = PendingWork {
        since: BootTime::ZERO,
        procedures: state.procedures.into_values().filter(|held| is_valid_procedure(keys, held)).collect(),
        node_settings: node_orders,
        failover_setting: state.failover_settings,
        balance_setting: state.balance_settings,
        balances_by_default: false,
        fencing,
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
