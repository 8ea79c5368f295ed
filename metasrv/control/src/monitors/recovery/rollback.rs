//! Does after a rollback of the metadata store what a restore does to a snapshot. `metasrv/leader/src/recovery/rollbacks.rs`
//! collects the proof.
//!
//! | step | after a change of the leader |
//! | --- | --- |
//! | store the proof in the recovery record | the next leader finds its own proof |
//! | raise the region id counter and every route's epoch by their margins, and mark the routes of keyspaces | the next leader starts again |
//! | remove the proof | the marks remain |
//! | compare, fence and release as after a restore | the marks remain |
//!
//! A restore holds every keyspace on a storage that cannot list its regions. A rollback has no operator at hand, and holds
//! such a keyspace only if the storage shows a lost region or range.

use std::collections::BTreeSet;

use metasrv_base::event_kind::EventKind;
use metasrv_core::guard::Rule;
use metasrv_core::id::Epoch;
use metasrv_leader::Leader;
use metasrv_proto::admin::RecoveryRecord;
use metasrv_store::schema::event;
use metasrv_store::schema::record::Versioned;
use metasrv_store::snapshot::floors::{after_rollback, epoch_floor};

use super::reshape::{self, MarkedRoute};
use super::{MAX_STORAGES, reroute};

/// Describes the work that is pending after a rollback.
pub const PENDING: &str = "the store was rolled back, and the routes are being compared with the storage";

/// Raises the counter and the routes if a rollback is proven. Returns whether routes were marked.
pub async fn raise(leader: &Leader, record: &mut Versioned<RecoveryRecord>) -> Result<bool, String> {
    let recovery = leader.recovery();
    let (known_id, may_raise) = {
        let mut status = recovery.status();
        let evidence = &mut status.rollback;
        evidence.is_record_read = true;
        if !record.value.rollback_proof.is_empty() {
            evidence.proof = Some(record.value.rollback_proof.clone());
        }
        (evidence.region_id, evidence.may_raise())
    };
    let last = leader.routes().last_region_id().await;
    if known_id > last && may_raise {
        recovery.report_lost_history(&format!(
            "a datanode has region {known_id}, whose id the store has never issued"
        ));
    }
    let proof = recovery.status().rollback.proof.clone();
    if proof.is_none() && known_id <= last {
        return Ok(false);
    }
    recovery.status().pending = Some(PENDING.to_owned());
    super::report_conditions(leader);
    let earlier = (record.revision != 0).then_some(&record.value);
    let mut value = after_rollback(
        earlier,
        recovery.inherited_region_id(),
        last.max(known_id),
        proof.as_deref().unwrap_or(""),
    );
    // The routes that a restore has marked stay under its stricter rules.
    if reshape::marked_routes(leader).is_empty() {
        value.is_rolled_back = true;
        if record.value.rollback_proof.is_empty() {
            value.doubted_storages.clear();
        }
    }
    add_doubts(leader, &mut value);
    // The record comes first, because without one, an id below the counter that has no route counts as dropped.
    recovery.write_recovery(record, value, Vec::new()).await.map_err(|error| error.to_string())?;
    let floor_id = record.value.floor_region_id;
    leader.routes().reserve_region_ids(floor_id, 0).await.map_err(|error| error.to_string())?;
    let Some(proof) = proof else { return Ok(false) };

    let routed =
        leader.nodes().iter().filter_map(|entry| entry.regions.values().map(|route| route.epoch).max()).max();
    let highest = routed.unwrap_or_default().max(recovery.status().rollback.epoch);
    let floor =
        if Rule::RollbackRaisesEpochs.is_enabled() { Epoch(epoch_floor(highest.0)) } else { highest.next() };
    tracing::warn!(term = %leader.leadership().term(), proof, %floor, "the store was rolled back; raising epochs and region ids");
    reroute::raise_and_mark(leader, floor).await.map_err(|error| error.to_string())?;
    let why = format!(
        "the store was rolled back: {proof}. Regions now have epoch {floor}, and ids continue above {floor_id}"
    );
    let events = vec![event::new_event(EventKind::RecoveryStarted, &why)];
    let value = RecoveryRecord { rollback_proof: String::new(), ..record.value.clone() };
    recovery.write_recovery(record, value, events).await.map_err(|error| error.to_string())?;
    recovery.status().rollback.settle(floor);
    Ok(true)
}

/// Stores the storages that show a lost region or range, for as long as a rollback's marks remain.
pub async fn record_doubts(
    leader: &Leader,
    record: &mut Versioned<RecoveryRecord>,
    has_marks: bool,
) -> Result<(), String> {
    if !(has_marks && record.value.is_rolled_back) {
        let last = leader.routes().last_region_id().await;
        let evidence = &mut leader.recovery().status().rollback;
        if evidence.proof.is_none() {
            evidence.unrouted.retain(|_, id| *id > last);
            evidence.outdated.clear();
            evidence.explained_up_to = last;
        }
        return Ok(());
    }
    leader.recovery().status().rollback.explained_up_to = record.value.saved_region_id;
    let mut value = record.value.clone();
    add_doubts(leader, &mut value);
    if value == record.value {
        return Ok(());
    }
    leader.recovery().write_recovery(record, value, Vec::new()).await.map_err(|error| error.to_string())
}

fn add_doubts(leader: &Leader, record: &mut RecoveryRecord) {
    let status = leader.recovery().status();
    let unrouted = status.rollback.unrouted.iter().filter(|(_, id)| **id > record.saved_region_id);
    for storage in unrouted.map(|(storage, _)| storage).chain(&status.rollback.outdated) {
        let doubted = &mut record.doubted_storages;
        if doubted.len() < MAX_STORAGES && !doubted.iter().any(|id| **id == **storage) {
            doubted.push(storage.to_string());
        }
    }
}

/// Divides the marked routes of a storage that cannot be listed into those that may be outdated, and the others.
///
/// A split or merge raises the epoch of a region. So a keyspace is unchanged if the datanodes have all its regions open
/// under epochs that the routes knew.
pub fn divide_unlisted(
    leader: &Leader,
    record: &RecoveryRecord,
    storage: &str,
    routes: Vec<MarkedRoute>,
) -> (Vec<MarkedRoute>, Vec<MarkedRoute>) {
    let doubted = &record.doubted_storages;
    let is_doubted = doubted.len() >= MAX_STORAGES || doubted.iter().any(|id| id == storage);
    let is_unchanged = |route: &MarkedRoute| {
        let about = &route.region.attributes;
        let known = about.restored.max(about.served.unwrap_or_default().epoch);
        let open = leader.nodes().get(&route.node).and_then(|entry| entry.regions.holds(route.id));
        open.is_some_and(|open| open.epoch <= known)
    };
    let is_suspect =
        |route: &&MarkedRoute| is_doubted && !is_unchanged(route) && Rule::RollbackHoldsUnlisted.is_enabled();
    let suspects: BTreeSet<u64> =
        routes.iter().filter(is_suspect).map(|route| route.range.keyspace_id).collect();
    routes.into_iter().partition(|route| suspects.contains(&route.range.keyspace_id))
}
