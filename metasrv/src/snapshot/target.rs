//! What the store shall hold after a restore, and what is to be done to get there from what it holds.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_core::id::Role;
use metasrv_proto::admin::{
    CounterRecord, EventsRecord, RecoveryRecord, RestoreFloors, RouteRecord, StoredEvent,
};
use prost::Message as _;

use super::{ELECTION, Saved, Snapshot, decode, decode_route};
use crate::schema::keys::Keys;
use crate::schema::record;
use crate::store::{Change, MAX_BYTES, MAX_CHANGES, Page, Record};

/// Whole keys with their values.
pub type Target = BTreeMap<String, Vec<u8>>;

/// The records of a snapshot as they are restored, and how many procedures are not.
///
/// | records | what becomes of them |
/// | --- | --- |
/// | `term/current`, `sequence/region` | the floors |
/// | `region/…` | as they were, under the epoch of the floors. Those of keyspaces are marked: a leader compares them with the storage |
/// | `backup/recovery` | new, with the warnings that the snapshot had |
/// | `procedure/…` | left out: each was about an epoch that is over, and the nodes have gone on without it. Their regions stay where the routes have them |
/// | `term/spare/…`, and the records of those terms | left out: they were reserved by candidates that are gone |
/// | all else | as it was |
/// | `timeline/…` | one more: that it was restored |
pub fn target(
    keys: &Keys,
    snapshot: &Snapshot,
    floors: &RestoreFloors,
    (at_ms, reason): (u64, &str),
) -> (Target, u64) {
    let whole = |name: &str| format!("{}{name}", keys.all());
    let reserved: BTreeSet<_> =
        snapshot.records.iter().filter_map(|saved| keys.parse_term_spare(&whole(&saved.key))).collect();
    let mut procedures: u64 = 0;
    let mut target = Target::new();
    for Saved { key, value } in &snapshot.records {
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
            Some(_) => under_epoch(&key, value, floors.epoch),
            None => value.clone(),
        };
        target.insert(key, value);
    }
    target.insert(keys.term_current(), record::encode(&CounterRecord { value: floors.term }));
    target.insert(keys.region_sequence(), record::encode(&CounterRecord { value: floors.region_id }));
    let earlier = target.get(&keys.recovery()).and_then(|value| decode::<RecoveryRecord>("recovery", value));
    let recovery = RecoveryRecord {
        saved_region_id: snapshot.header.seen.region,
        floor_region_id: floors.region_id,
        compared_storages: Vec::new(),
        warnings: earlier.map(|earlier| earlier.warnings).unwrap_or_default(),
    };
    target.insert(keys.recovery(), record::encode(&recovery));
    // No leader has this term: the next one is above it. So nobody has given this number, or will.
    let id = (floors.term << u32::BITS) | 1;
    let event = restored(snapshot, floors, procedures, reason);
    let events = EventsRecord { term: floors.term, at_ms, events: vec![event] };
    target.insert(keys.timeline_entry(id), record::encode(&events));
    (target, procedures)
}

/// The record of a route under this epoch, with all else that it says: it may be of a newer version, and have fields that
/// are unknown here. In protobuf a message that follows another is merged into it.
fn under_epoch(key: &str, value: &[u8], epoch: u64) -> Vec<u8> {
    // A route that was saved with a mark keeps it: its own epoch is that of an earlier restore.
    let unmarked =
        decode_route(key, value).filter(|route| route.range.is_some() && route.restored_epoch == 0);
    let restored_epoch = unmarked.map_or(0, |route| route.epoch);
    let mut value = value.to_vec();
    value.extend(RouteRecord { epoch, restored_epoch, ..RouteRecord::default() }.encode_to_vec());
    value
}

fn restored(snapshot: &Snapshot, floors: &RestoreFloors, procedures: u64, reason: &str) -> StoredEvent {
    let header = &snapshot.header;
    let taken = std::time::UNIX_EPOCH + std::time::Duration::from_millis(header.taken_at_ms);
    let why = format!(
        "the snapshot of {} at revision {}: regions are led under epoch {} from now on, terms begin above {}, new \
         regions above {}; procedures left out: {procedures}{}{reason}",
        humantime::format_rfc3339_seconds(taken),
        header.revision,
        floors.epoch,
        floors.term,
        floors.region_id,
        if reason.is_empty() { "" } else { "; " },
    );
    StoredEvent { kind: "store_restored".to_owned(), epoch: floors.epoch, why, ..StoredEvent::default() }
}

/// What has to be done to what is there, in batches that each fit into one transaction beside the mark.
pub fn batches(keys: &Keys, there: &Page, target: &Target) -> Vec<Vec<Change>> {
    let is_same = |key: &String, value: &Vec<u8>| {
        let at = there.records.binary_search_by(|record| record.key.cmp(key)).ok();
        at.and_then(|at| there.records.get(at)).is_some_and(|record| record.value == *value)
    };
    let deletes = foreign(keys, there, target).map(|key| Change::Delete { key: key.to_owned() });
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

/// Keys that an error names.
const NAMED: usize = 3;

/// Some of the keys that a restore would change and that are not of this installation: another one may have its prefix below this one.
pub fn not_ours(keys: &Keys, there: &Page, snapshot: &Snapshot) -> Vec<String> {
    let all = keys.all();
    let is_saved = |record: &Record| {
        let at = snapshot.records.binary_search_by(|saved| {
            saved.key.as_str().cmp(record.key.strip_prefix(&all).unwrap_or(&record.key))
        });
        at.ok().and_then(|at| snapshot.records.get(at)).is_some_and(|saved| saved.value == record.value)
    };
    let foreign = there.records.iter().filter(|record| !keys.has(&record.key) && !is_saved(record));
    foreign.take(NAMED).map(|record| record.key.clone()).collect()
}

/// Whether nobody would miss what is there: replicas have led, and no datanode and no region has ever come.
pub fn holds_nothing(keys: &Keys, there: &Page) -> bool {
    there.records.iter().all(|Record { key, .. }| {
        let of_client = keys.parse_lease(key).is_some_and(|node| node.role != Role::Datanode);
        let of_terms = key.starts_with(&keys.terms()) || *key == keys.installation();
        of_client || of_terms || keys.is_candidate(key) || keys.parse_timeline_entry(key).is_some()
    })
}

/// The keys that are not what they shall be, or should not be there.
pub fn differences(keys: &Keys, there: &Page, target: &Target) -> Vec<String> {
    let values: BTreeMap<&str, &[u8]> =
        there.records.iter().map(|record| (record.key.as_str(), record.value.as_slice())).collect();
    let wrong = target.iter().filter(|(key, value)| values.get(key.as_str()) != Some(&value.as_slice()));
    foreign(keys, there, target).map(str::to_owned).chain(wrong.map(|(key, _)| key.clone())).collect()
}

/// Keys that are there and shall not be. Candidates' keys go with their leases, but for that of embedded mode, which hangs on none.
fn foreign<'a>(keys: &'a Keys, there: &'a Page, target: &'a Target) -> impl Iterator<Item = &'a str> {
    let (mark, election, fence) =
        (keys.restore_mark(), format!("{}{ELECTION}", keys.all()), keys.embedded_fence());
    there.records.iter().map(|record| record.key.as_str()).filter(move |key| {
        !target.contains_key(*key) && *key != mark && (!key.starts_with(&election) || *key == fence)
    })
}
