//! Stores and carries out a plan that makes the routes match the storages.
//!
//! | step | after a change of the leader |
//! | --- | --- |
//! | store the plan in the recovery record | the command is repeated if the plan is missing |
//! | wait for the leases of earlier terms, and for a datanode of each storage | the next leader waits again |
//! | write the missing keyspaces with marked routes, and mark the adopted routes | the next leader repeats the step |
//! | wait for the leases of the marked regions | the next leader waits for those of earlier terms |
//! | compare, fence and release as after a restore | the marks remain |
//! | remove the plan | the next leader finds no marks, and removes it |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::event_kind::EventKind;
use metasrv_base::format::{format_count, format_duration};
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::placement::{Group, Needs, Placer};
use metasrv_core::time::BootTime;
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{ControlError, Leader, RelocateError, RouteEdit};
use metasrv_proto::admin::{KeyRange, Rebuild, RecoverRequest, RecoverResponse, RecoveryRecord};
use metasrv_store::schema::event;
use metasrv_store::schema::record::Versioned;
use metasrv_store::schema::region::{Region, RouteAttributes, SharedAttributes};
use metasrv_store::snapshot::floors::{epoch_floor, region_id_floor};
use metasrv_store::store::fenced::CommitError;

use super::RECOVER_ADVICE;
use super::access::{StorageStates, storage_states};
use super::plan::{self, KnownRoute, Metadata, StorageContent, StoredKeyspace};
use super::reroute::{self, ANY_EPOCH, storage_of};
use super::reshape::{self, MarkedRoute};
use crate::context::storage_calls;

/// The reason in the routes that a recovery creates.
const REASON: &str = "recovered from the storage";

/// Time for which a new leader waits for datanodes to connect, so that it can spread regions over all of them.
const CONNECT_TIME: Duration = Duration::from_secs(3);

/// Attempts to store a plan while a round changes the record.
const STORE_ATTEMPTS: u32 = 5;

/// Returns whether the plan has work that an operator has confirmed.
pub fn is_confirmed(rebuild: &Rebuild) -> bool {
    !(rebuild.keyspaces.is_empty() && rebuild.region_ids.is_empty() && rebuild.adoptions.is_empty())
}

/// Returns whether an operator has agreed that a marked route serves whatever its storage has.
pub fn covers(rebuild: &Rebuild, storage: &str, route: &MarkedRoute) -> bool {
    route.region.attributes.restored == ANY_EPOCH
        && (rebuild.keyspaces.contains_key(&route.range.keyspace_id)
            || rebuild.adoptions.values().any(|adopted| adopted == storage))
}

/// Returns the recovery record for a store that has none.
pub(super) async fn first_record(leader: &Leader) -> Versioned<RecoveryRecord> {
    let last = leader.routes().last_region_id().await;
    let value = RecoveryRecord { saved_region_id: last, floor_region_id: last, ..RecoveryRecord::default() };
    Versioned { value, revision: 0 }
}

/// Plans a recovery from the storages of the connected datanodes, and stores the plan unless it is a dry run.
///
/// # Errors
/// A storage cannot be listed, the request is invalid, or the plan cannot be stored.
pub async fn recover(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    request: &RecoverRequest,
) -> Result<RecoverResponse, ControlError> {
    let unreadable = |error| ControlError::Refused(format!("cannot read the store: {error}"));
    let listened = leader.nodes().silence_clock().elapsed(leader.clock().now());
    tokio::time::sleep(CONNECT_TIME.saturating_sub(listened)).await;
    // After a rollback, the record is written before the counter is raised.
    let last = leader.routes().last_region_id().await;
    let stored = leader.recovery().read_recovery().await.map_err(unreadable)?;
    let is_complete = stored.is_none() && leader.recovery().status().rollback.proof.is_none();
    let complete_region_id = if is_complete { last } else { 0 };
    let states = storage_states(leader, mailbox);
    let known = Metadata { complete_region_id, ..read_metadata(leader, &states) };
    let able = states.iter().filter(|(_, state)| state.has_catalog && state.lister().is_some());
    let contents = list(leader, mailbox, &states, able.map(|(id, _)| &**id).collect()).await;
    let contents = contents.map_err(ControlError::Refused)?;
    let earlier = stored.and_then(|stored| stored.value.rebuild);
    if contents.is_empty() && earlier.is_none() {
        return Err(ControlError::Refused(
            "no connected datanode can list its storage and its catalog. Start a datanode of each storage"
                .to_owned(),
        ));
    }
    // The names of an unfinished plan still apply.
    let mut request = request.clone();
    let stored_ids = plan::stored_keyspaces(&contents);
    for (id, name) in
        earlier.iter().flat_map(|it| &it.keyspaces).filter(|(id, _)| stored_ids.contains_key(id))
    {
        request.names.entry(*id).or_insert_with(|| name.clone());
    }
    let mut plan = plan::plan(&contents, &known, &request)?;
    for (id, _) in states.iter().filter(|(id, _)| !plan.rebuild.storages.iter().any(|it| *it == ***id)) {
        let has_sidecars =
            leader.nodes().iter().any(|node| node.is_sidecar(node.key()) && node.storage.id() == id);
        if !has_sidecars {
            plan.response
                .warnings
                .push(format!("storage {id:?} is left out, because none of its datanodes can list it"));
        } else if !known.keyspaces.values().any(|name| **name == **id) {
            plan.response.warnings.push(sidecar_warning(id));
        }
    }
    if !request.dry_run && plan.has_work() {
        record_drops(leader, mailbox, &states, &plan).await;
        let why = format!("an operator has started a recovery{}", event::reason_suffix(&request.reason));
        for attempt in 1..=STORE_ATTEMPTS {
            let mut record = match leader.recovery().read_recovery().await.map_err(unreadable)? {
                Some(record) => record,
                None => first_record(leader).await,
            };
            match store(leader, &mut record, plan.rebuild.clone(), &why).await {
                Err(CommitError::Conflict { .. }) if attempt < STORE_ATTEMPTS => {}
                result => {
                    result?;
                    break;
                }
            }
        }
    }
    plan.response.pending = leader.recovery().status().pending.clone().unwrap_or_default();
    Ok(plan.response)
}

/// Explains why a plan lacks the keyspace of sidecars.
pub fn sidecar_warning(keyspace: &str) -> String {
    format!(
        "keyspace {keyspace} belongs to sidecars, so no storage records it. A sidecar that has served it, or that starts \
         with --regions, creates it again. Check with `metactl status --keyspace {keyspace}`"
    )
}

fn read_metadata(leader: &Leader, states: &StorageStates) -> Metadata {
    let behind: BTreeSet<RegionId> = leader.recovery().status().behind.keys().copied().collect();
    let mut known = Metadata { reachable: states.keys().cloned().collect(), ..Metadata::default() };
    known.keyspaces.extend(
        leader.keyspaces().ready_keyspaces().iter().map(|(id, keyspace)| (*id, keyspace.name.clone())),
    );
    for entry in leader.nodes().iter() {
        known.routes.extend(entry.regions.iter().map(|(id, route)| {
            let known = KnownRoute {
                storage: Arc::clone(storage_of(&entry, route)),
                keyspace: route.range().map(|range| range.keyspace_id()),
                epoch: route.epoch,
                served: entry.served_of(*id).unwrap_or_default().epoch,
                is_behind: behind.contains(id),
            };
            (*id, known)
        }));
    }
    known
}

async fn list(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    states: &StorageStates,
    storages: Vec<&str>,
) -> Result<Vec<StorageContent>, String> {
    let mut contents = Vec::new();
    for id in storages {
        let found = states.get(id).and_then(|state| Some((state, state.lister()?)));
        let (state, node) = found.ok_or_else(|| format!("waiting for a datanode of storage {id}"))?;
        contents.push(StorageContent {
            id: id.to_owned(),
            location: state.location.clone(),
            is_copy: !state.originals.is_empty(),
            listing: storage_calls::list(leader, mailbox, &node).await?,
            catalog: storage_calls::catalog(leader, mailbox, &node).await?,
        });
    }
    Ok(contents)
}

/// Enters the drops that only the metadata knows. Once a plan is stored, a missing route no longer proves a drop.
async fn record_drops(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    states: &StorageStates,
    plan: &plan::Plan,
) {
    /// Entries in one instruction, each of which is one write.
    const BATCH_SIZE: usize = 10;
    for (storage, node) in states.iter().filter_map(|(id, state)| Some((id, state.lister()?))) {
        let entries: Vec<String> =
            plan.drops.iter().filter(|(id, _)| *id == **storage).map(|(_, it)| it.to_string()).collect();
        for batch in entries.chunks(BATCH_SIZE) {
            if let Err(error) = storage_calls::add_to_catalog(leader, mailbox, &node, batch.to_vec()).await {
                return tracing::warn!(%node, error, "failed to record a drop in the storage");
            }
        }
    }
}

/// Adds `new` to the stored plan, and starts a round.
async fn store(
    leader: &Leader,
    record: &mut Versioned<RecoveryRecord>,
    mut new: Rebuild,
    why: &str,
) -> Result<(), CommitError> {
    let mut value = record.value.clone();
    if let Some(earlier) = value.rebuild.take() {
        // Parts that are marked need only the comparison, which any plan includes.
        new.keyspaces = earlier.keyspaces.into_iter().chain(new.keyspaces).collect();
        if !earlier.is_marked {
            new.adoptions = earlier.adoptions.into_iter().chain(new.adoptions).collect();
            new.region_ids = BTreeSet::from_iter(earlier.region_ids.into_iter().chain(new.region_ids))
                .into_iter()
                .collect();
        }
        new.storages =
            BTreeSet::from_iter(earlier.storages.into_iter().chain(new.storages)).into_iter().collect();
    }
    value.rebuild = Some(new);
    let events = vec![event::new_event(EventKind::RecoveryStarted, why)];
    leader.recovery().write_recovery(record, value, events).await?;
    let mut status = leader.recovery().status();
    status.pending.get_or_insert_with(|| "the plan is stored".to_owned());
    status.is_round_wanted = true;
    drop(status);
    leader.control_loop().wake();
    Ok(())
}

/// Writes and marks the routes of the stored plan. Returns whether they may be compared with the storages now.
pub(super) async fn prepare(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    states: &StorageStates,
    record: &mut Versioned<RecoveryRecord>,
    leased_until: &mut BootTime,
) -> Result<bool, String> {
    let Some(rebuild) = record.value.rebuild.clone() else { return Ok(true) };
    leader.recovery().status().pending = Some("comparing the routes with the storage".to_owned());
    if must_wait(leader, *leased_until) {
        return Ok(false);
    }
    if rebuild.is_marked {
        return Ok(true);
    }
    let contents =
        list(leader, mailbox, states, rebuild.storages.iter().map(String::as_str).collect()).await?;
    let marked = mark(leader, states, &contents, &rebuild).await;
    if !rebuild.adoptions.is_empty() {
        *leased_until = leader.clock().now() + leader.leadership().lease_lengths().grant_wait();
    }
    marked.map_err(|error| error.to_string())?;
    let mut value = RecoveryRecord {
        rebuild: Some(Rebuild { is_marked: true, ..rebuild.clone() }),
        ..record.value.clone()
    };
    // The comparison warns again of the regions that are still without a route, and fences them.
    value.compared_storages.retain(|id| !rebuild.storages.contains(id));
    let is_outdated = |warning: &String| {
        warning.ends_with(RECOVER_ADVICE)
            && rebuild.storages.iter().any(|id| warning.starts_with(&format!("storage {id} ")))
    };
    value.warnings.retain(|warning| !is_outdated(warning));
    leader.recovery().write_recovery(record, value, Vec::new()).await.map_err(|error| error.to_string())?;
    Ok(!must_wait(leader, *leased_until))
}

/// Describes a recovery whose regions stay closed for at most `left`.
pub fn waiting_for_leases(left: Duration) -> String {
    format!("waiting {} for earlier leases to expire", format_duration(left))
}

/// Returns whether a datanode may still have a lease for keys that the plan gives to another region.
fn must_wait(leader: &Leader, leased_until: BootTime) -> bool {
    let (now, leadership) = (leader.clock().now(), leader.leadership());
    let leased = match leader.fencing().needs_no_leases(|_| true) {
        true => Duration::ZERO,
        false => leadership.old_leases_expired_at().max(leased_until).since(now),
    };
    let left = leased.max(CONNECT_TIME.saturating_sub(leader.nodes().silence_clock().elapsed(now)));
    if !left.is_zero() {
        leader.recovery().status().pending = Some(waiting_for_leases(left));
    }
    !left.is_zero()
}

async fn mark(
    leader: &Leader,
    states: &StorageStates,
    contents: &[StorageContent],
    rebuild: &Rebuild,
) -> Result<(), RelocateError> {
    // A datanode that is cut off can have higher numbers than the storage, above all after a backup was restored.
    let listed = || contents.iter().flat_map(|content| content.listing.values());
    let epoch = Epoch(epoch_floor(listed().map(|stored| stored.storage_epoch).max().unwrap_or(0)));
    if let Some(last) = listed().map(|stored| stored.region_id).max() {
        leader.routes().reserve_region_ids(region_id_floor(last), 0).await?;
    }
    reroute::adopt(leader, &rebuild.adoptions, epoch).await?;
    let stored = plan::stored_keyspaces(contents);
    for (id, name) in
        rebuild.keyspaces.iter().filter(|(id, _)| !leader.keyspaces().ready_keyspaces().contains_key(id))
    {
        if let Some(keyspace) = stored.get(id) {
            create_keyspace(leader, states, (*id, name), keyspace, epoch).await?;
        }
    }
    let wanted: BTreeSet<RegionId> = rebuild.region_ids.iter().copied().map(RegionId).collect();
    for content in contents {
        let ids =
            content.listing.keys().filter(|id| wanted.contains(id) && !reroute::is_routed(leader, **id));
        let ids: Vec<RegionId> = ids.copied().collect();
        let route = Region::new(epoch, 0, wall_clock_ms(), Arc::new(RouteAttributes::new(REASON, "")));
        for batch in ids.chunks(leader.writer().batch_size()) {
            let nodes = choose_nodes(leader, states, &content.id, "", batch.len());
            let edit = |(node, region): (NodeKey, &RegionId)| RouteEdit {
                node,
                region: *region,
                revision: 0,
                route: Some(route.clone()),
            };
            let edits: Vec<RouteEdit> = nodes.into_iter().zip(batch).map(edit).collect();
            let created = |edit: &RouteEdit| event::region_created(&edit.node, edit.region, epoch, REASON);
            leader.routes().edit_routes(&edits, edits.iter().map(created).collect()).await?;
        }
    }
    Ok(())
}

async fn create_keyspace(
    leader: &Leader,
    states: &StorageStates,
    (keyspace_id, name): (u64, &str),
    stored: &StoredKeyspace<'_>,
    epoch: Epoch,
) -> Result<(), RelocateError> {
    let routes = stored.first_routes();
    let whole = KeyRange { keyspace_id, hashed: stored.hashed, ..KeyRange::default() };
    let new_regions = routes.iter().filter(|route| route.region.is_none()).count();
    let mut last_id = leader.routes().reserve_region_ids(0, new_regions as u64).await?;
    let mut nodes: BTreeMap<&str, Vec<NodeKey>> = BTreeMap::new();
    let (mut edits, mut events) = (Vec::new(), Vec::new());
    for first in &routes {
        let count = || routes.iter().filter(|route| route.storage == first.storage).count();
        let free = nodes
            .entry(first.storage)
            .or_insert_with(|| choose_nodes(leader, states, first.storage, name, count()));
        let region = first.region.unwrap_or_else(|| {
            last_id = last_id.saturating_add(1);
            RegionId(last_id)
        });
        let node = free.pop().ok_or(RelocateError::Moved(region))?;
        // The origin of a bound is unknown, and sharding by load must not remove one that an operator has set.
        let bound_is_kept = !stored.hashed && !first.span.start.is_empty();
        let about = RouteAttributes::new(REASON, name)
            .with_common(|common| SharedAttributes { restored: ANY_EPOCH, bound_is_kept, ..common })
            .with_range(&KeyRange {
                start: first.span.start.clone(),
                end: first.span.end.clone(),
                ..whole.clone()
            });
        edits.push(RouteEdit {
            node,
            region,
            revision: 0,
            route: Some(Region::new(epoch, 0, wall_clock_ms(), about)),
        });
        events.push(event::region_created(&node, region, epoch, REASON));
    }
    events.extend(
        edits.first().map(|edit| event::keyspace_created(edit.node.cluster, name, edits.len(), REASON)),
    );
    leader.keyspaces().recover_keyspace(name, &whole, &edits, events).await
}

/// Places regions of a keyspace, or of none, on the datanodes of their storage. A region that fits nowhere goes to the
/// datanode that lists the storage.
fn choose_nodes(
    leader: &Leader,
    states: &StorageStates,
    storage: &str,
    keyspace: &str,
    count: usize,
) -> Vec<NodeKey> {
    let Some(lister) = states.get(storage).and_then(|state| state.lister()) else { return Vec::new() };
    let mut candidates = leader.nodes().candidates(lister.cluster, leader.clock().now());
    candidates.retain(|candidate| candidate.storage == storage);
    let (mut placer, mut group) = (Placer::new(&candidates), Group::new());
    let needs = Needs::new(storage, keyspace, !keyspace.is_empty(), &[]);
    let mut place =
        || placer.place_in_group(&mut group, None, needs).map_or(lister, |id| NodeKey { id, ..lister });
    (0..count).map(|_| place()).collect()
}

/// Removes the plan once its storages are compared, and only held routes are still marked.
pub(super) async fn finish(leader: &Leader, record: &mut Versioned<RecoveryRecord>) -> Result<(), String> {
    let Some(rebuild) = &record.value.rebuild else { return Ok(()) };
    let marked = reshape::marked_routes(leader);
    let is_own =
        |storage: &str| rebuild.storages.is_empty() || rebuild.storages.iter().any(|id| id == storage);
    for (storage, routes) in marked.iter().filter(|(storage, _)| is_own(storage)) {
        let mut status = leader.recovery().status();
        if routes.iter().any(|route| !status.held.contains_key(&route.id)) {
            status.pending = Some(format!("waiting for a datanode of storage {storage}"));
            return Ok(());
        }
    }
    let why = format!(
        "the routes match the storage; brought back {} and {}",
        format_count(rebuild.keyspaces.len(), "keyspace"),
        format_count(rebuild.region_ids.len(), "other region")
    );
    let value = RecoveryRecord { rebuild: None, ..record.value.clone() };
    let finished = vec![event::new_event(EventKind::RecoveryFinished, &why)];
    leader.recovery().write_recovery(record, value, finished).await.map_err(|error| error.to_string())?;
    leader.recovery().status().pending = None;
    Ok(())
}
