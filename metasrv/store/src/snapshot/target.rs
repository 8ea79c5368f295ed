//! Computes the records that the store must hold after a restore, and the changes that get it there.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_base::event_kind::EventKind;
use metasrv_core::id::Role;
use metasrv_proto::admin::{
    CounterRecord, EventsRecord, InstallationRecord, NodeLeaseRecord, RecoveryRecord, RestoreFloors,
    RouteRecord, ServedRegion, StoredEvent,
};
use prost::Message as _;

use super::{ELECTION, SavedRecord, Snapshot, decode, decode_route};
use crate::schema::keys::Keys;
use crate::schema::{event, record};
use crate::store::{Change, MAX_BYTES, MAX_CHANGES, Page, Record};

/// The records that the store must hold after a restore, by full key.
pub type Target = BTreeMap<String, Vec<u8>>;

/// Returns the records to restore from a snapshot, and the number of procedures that were omitted.
///
/// | records | treatment |
/// | --- | --- |
/// | `term/current`, `sequence/region` | set to the floors |
/// | `region/…` | kept, with the floor epoch and the state that their lease record has. Routes of keyspaces are marked, so that the leader compares them with the storage |
/// | `placement/…` | kept unchanged, because they name no epoch. Followers adopt the floor epoch once the region's writer has reported it |
/// | `installation` | kept, with a new nonce, so that the restored store has its own lineage |
/// | `backup/recovery` | rewritten, keeping the snapshot's warnings |
/// | `procedure/…` | omitted, because their epochs are obsolete and the nodes have moved on. Their regions stay where the routes place them |
/// | `term/spare/…`, and the records of those terms | omitted, because the candidates that reserved them are gone |
/// | `timeline/…` | kept, with a new event for the restore |
/// | all others | kept unchanged |
pub fn target(
    keys: &Keys,
    snapshot: &Snapshot,
    floors: &RestoreFloors,
    (at_ms, reason): (u64, &str),
) -> (Target, u64) {
    let whole = |name: &str| format!("{}{name}", keys.all());
    let reserved: BTreeSet<_> =
        snapshot.records.iter().filter_map(|saved| keys.parse_term_spare(&whole(&saved.key))).collect();
    let leases = snapshot.records.iter().filter(|saved| keys.parse_lease(&whole(&saved.key)).is_some());
    let leases = leases.filter_map(|saved| decode::<NodeLeaseRecord>(&saved.key, &saved.value));
    let mut served: Vec<ServedRegion> = leases.flat_map(|lease| lease.served).collect();
    served.sort_unstable_by_key(|served| served.epoch);
    let served: BTreeMap<u64, ServedRegion> = served.into_iter().map(|it| (it.region_id, it)).collect();
    let mut procedures: u64 = 0;
    let mut target = Target::new();
    for SavedRecord { key, value } in &snapshot.records {
        let key = whole(key);
        if keys.parse_procedure(&key).is_some() {
            procedures = procedures.saturating_add(1);
            continue;
        }
        let is_reserved = |term| reserved.contains(&term);
        if keys.parse_term_spare(&key).or(keys.parse_term_record(&key)).is_some_and(is_reserved) {
            continue;
        }
        let value = match keys.parse_region(&key) {
            Some(region) => route_with_epoch(&key, value, floors.epoch, served.get(&region.0)),
            None => value.clone(),
        };
        target.insert(key, value);
    }
    if let Some(installation) = target.get_mut(&keys.installation()) {
        // The appended field replaces the earlier one on decoding.
        let restore_nonce = rand::random::<u64>().max(1);
        installation
            .extend(InstallationRecord { restore_nonce, ..InstallationRecord::default() }.encode_to_vec());
    }
    target.insert(keys.term_current(), record::encode(&CounterRecord { value: floors.term }));
    target.insert(keys.region_sequence(), record::encode(&CounterRecord { value: floors.region_id }));
    let earlier = target.get(&keys.recovery()).and_then(|value| decode::<RecoveryRecord>("recovery", value));
    let recovery = RecoveryRecord {
        saved_region_id: snapshot.header.high_water_marks.region,
        floor_region_id: floors.region_id,
        compared_storages: Vec::new(),
        rollback_proof: String::new(),
        is_rolled_back: false,
        doubted_storages: Vec::new(),
        ..earlier.unwrap_or_default()
    };
    target.insert(keys.recovery(), record::encode(&recovery));
    // The event id is unique: no leader has the floor term, because the next leader's term is above it.
    let id = (floors.term << u32::BITS) | 1;
    let event = restore_event(snapshot, floors, procedures, reason);
    let events = EventsRecord { term: floors.term, at_ms, events: vec![event] };
    target.insert(keys.timeline_entry(id), record::encode(&events));
    (target, procedures)
}

/// Returns the encoded route with its epoch replaced. The new fields are appended, and protobuf merges them
/// on decoding. This preserves unknown fields written by a newer version.
fn route_with_epoch(key: &str, value: &[u8], epoch: u64, served: Option<&ServedRegion>) -> Vec<u8> {
    /// The number of the field `RouteRecord.served`.
    const SERVED_TAG: u32 = 15;
    let route = decode_route(key, value).unwrap_or_default();
    // A route that was saved with `restored_epoch` set keeps that value, because its own epoch comes from an
    // earlier restore.
    let restored_epoch = if route.range.is_some() && route.restored_epoch == 0 { route.epoch } else { 0 };
    let mut value = value.to_vec();
    value.extend(RouteRecord { epoch, restored_epoch, ..RouteRecord::default() }.encode_to_vec());
    if let Some(served) = served.filter(|served| served.epoch == route.epoch) {
        // The usual encoding omits a position of 0, and the merge would then keep the earlier epoch's position.
        let mut fields = Vec::new();
        prost::encoding::uint64::encode(1, &served.epoch, &mut fields);
        prost::encoding::uint64::encode(2, &served.position, &mut fields);
        prost::encoding::bytes::encode(SERVED_TAG, &fields, &mut value);
    }
    value
}

fn restore_event(snapshot: &Snapshot, floors: &RestoreFloors, procedures: u64, reason: &str) -> StoredEvent {
    let header = &snapshot.header;
    let taken = jiff::Timestamp::from_millisecond(header.taken_at_ms.cast_signed()).unwrap_or_default();
    let why = format!(
        "snapshot of {taken:.0} at revision {}: regions now have epoch {}, terms continue above {} and region \
         ids above {}; procedures left out: {procedures}{}{reason}",
        header.revision,
        floors.epoch,
        floors.term,
        floors.region_id,
        if reason.is_empty() { "" } else { "; " },
    );
    StoredEvent { epoch: floors.epoch, ..event::new_event(EventKind::StoreRestored, &why) }
}

/// Returns the changes that turn the stored records into `target`. Each batch fits into one transaction,
/// together with the compare of the restore mark.
pub fn batches(keys: &Keys, there: &Page, target: &Target) -> Vec<Vec<Change>> {
    let is_same = |key: &String, value: &Vec<u8>| {
        let at = there.records.binary_search_by(|record| record.key.cmp(key)).ok();
        at.and_then(|at| there.records.get(at)).is_some_and(|record| record.value == *value)
    };
    let deletes = keys_to_delete(keys, there, target).map(|key| Change::Delete { key: key.to_owned() });
    let puts = target.iter().filter(|(key, value)| !is_same(key, value));
    let puts = puts.map(|(key, value)| Change::Put { key: key.clone(), value: value.clone() });
    let (mut batches, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0_usize);
    for change in deletes.chain(puts) {
        let more = bytes.saturating_add(change.bytes());
        if batch.len() == MAX_CHANGES || (more > MAX_BYTES && !batch.is_empty()) {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        bytes = bytes.saturating_add(change.bytes());
        batch.push(change);
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}

/// Maximum number of foreign keys listed in an error message.
const MAX_KEYS_IN_ERROR: usize = 3;

/// Returns a sample of the keys that a restore would change although they are not part of this installation.
/// Such keys may belong to an installation with a nested prefix.
pub fn sample_foreign_keys(keys: &Keys, there: &Page, snapshot: &Snapshot) -> Vec<String> {
    let all = keys.all();
    let is_saved = |record: &Record| {
        let at = snapshot.records.binary_search_by(|saved| {
            saved.key.as_str().cmp(record.key.strip_prefix(&all).unwrap_or(&record.key))
        });
        at.ok().and_then(|at| snapshot.records.get(at)).is_some_and(|saved| saved.value == record.value)
    };
    let foreign = there.records.iter().filter(|record| !keys.contains(&record.key) && !is_saved(record));
    foreign.take(MAX_KEYS_IN_ERROR).map(|record| record.key.clone()).collect()
}

/// Returns whether the store holds nothing worth keeping: replicas may have led it, but it never had a
/// datanode or a region.
pub fn is_unused(keys: &Keys, there: &Page) -> bool {
    there.records.iter().all(|Record { key, .. }| {
        let of_client = keys.parse_lease(key).is_some_and(|node| node.role != Role::Datanode);
        let of_terms = key.starts_with(&keys.terms()) || *key == keys.installation();
        // Release 0.1.4 may have written this record together with the installation.
        let is_initial = *key == keys.fencing();
        of_client
            || of_terms
            || is_initial
            || keys.is_candidate(key)
            || keys.parse_timeline_entry(key).is_some()
    })
}

/// Returns the keys that are missing, unexpected, or have a different value than in `target`.
pub fn differences(keys: &Keys, there: &Page, target: &Target) -> Vec<String> {
    let values: BTreeMap<&str, &[u8]> =
        there.records.iter().map(|record| (record.key.as_str(), record.value.as_slice())).collect();
    let wrong = target.iter().filter(|(key, value)| values.get(key.as_str()) != Some(&value.as_slice()));
    keys_to_delete(keys, there, target).map(str::to_owned).chain(wrong.map(|(key, _)| key.clone())).collect()
}

/// Returns the stored keys that a restore must delete. Election keys expire with their leases and are
/// skipped, except for the key of embedded mode, which has no lease.
fn keys_to_delete<'a>(keys: &'a Keys, there: &'a Page, target: &'a Target) -> impl Iterator<Item = &'a str> {
    let (mark, election, fence) =
        (keys.restore_mark(), format!("{}{ELECTION}", keys.all()), keys.embedded_fence());
    there.records.iter().map(|record| record.key.as_str()).filter(move |key| {
        !target.contains_key(*key) && *key != mark && (!key.starts_with(&election) || *key == fence)
    })
}
