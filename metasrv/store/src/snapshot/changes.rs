//! Compares the keyspaces of a snapshot with those of the store that a restore would replace.
//!
//! Region ids are never reused. A split adds one and a merge removes one, so the ids show both even where the bounds are the same again.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_proto::admin::KeyspaceRecord;

use super::target::is_unused;
use super::{SavedRecord, Snapshot, decode, decode_route, to_saved_record};
use crate::schema::keys::Keys;
use crate::store::Page;

/// A change to a keyspace after the snapshot was taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// Only the snapshot has the keyspace.
    Dropped,
    /// Only the store has the keyspace.
    Created,
    /// The store has a region that the snapshot lacks.
    Split,
    /// The snapshot has a region that the store lacks.
    Merged,
}

impl Change {
    /// Returns the name of the change in the output of `metactl`.
    pub fn name(self) -> &'static str {
        match self {
            Change::Dropped => "dropped",
            Change::Created => "created",
            Change::Split => "split",
            Change::Merged => "merged",
        }
    }
}

/// A keyspace that differs between the snapshot and the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangedKeyspace {
    /// Name of the keyspace.
    pub name: String,
    /// The changes to the keyspace, at least one. A recreated keyspace is both dropped and created.
    pub changes: Vec<Change>,
    /// Number of the keyspace's regions in the snapshot.
    pub regions_in_snapshot: usize,
    /// Number of the keyspace's regions in the store.
    pub regions_in_store: usize,
}

/// The reason why the store cannot show which keyspaces changed after a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotComparable {
    /// The store is new, or was emptied.
    #[error("the store holds no metadata")]
    Empty,
    /// The store has a mixture of old and new records.
    #[error("an earlier restore has partly replaced the store")]
    HalfRestored,
}

/// Returns the keyspaces that changed since the snapshot, sorted by name. `stored` holds all records under
/// the prefix of `keys`.
///
/// # Errors
/// [`NotComparable`] if the store is empty or partly restored.
pub fn compare(
    keys: &Keys,
    snapshot: &Snapshot,
    stored: &Page,
) -> Result<Vec<ChangedKeyspace>, NotComparable> {
    if stored.records.iter().any(|record| record.key == keys.restore_mark()) {
        return Err(NotComparable::HalfRestored);
    }
    if is_unused(keys, stored) {
        return Err(NotComparable::Empty);
    }
    let stored: Vec<SavedRecord> =
        stored.records.iter().filter_map(|record| to_saved_record(keys, record)).collect();
    let (before, after) = (keyspaces(keys, &snapshot.records), keyspaces(keys, &stored));
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changed = names.into_iter().filter_map(|name| {
        let (before, after) = (before.get(name), after.get(name));
        let changes = match (before, after) {
            (Some(before), Some(after)) if before.id == after.id => [
                (!after.regions.is_subset(&before.regions)).then_some(Change::Split),
                (!before.regions.is_subset(&after.regions)).then_some(Change::Merged),
            ],
            _ => [before.map(|_| Change::Dropped), after.map(|_| Change::Created)],
        };
        let changes: Vec<Change> = changes.into_iter().flatten().collect();
        let regions = |keyspace: Option<&Keyspace>| keyspace.map_or(0, |keyspace| keyspace.regions.len());
        (!changes.is_empty()).then(|| ChangedKeyspace {
            name: name.clone(),
            changes,
            regions_in_snapshot: regions(before),
            regions_in_store: regions(after),
        })
    });
    Ok(changed.collect())
}

/// Returns the names of the snapshot's keyspaces, sorted.
pub fn keyspace_names(snapshot: &Snapshot) -> Vec<String> {
    keyspaces(&Keys::new(&snapshot.header.prefix), &snapshot.records).into_keys().collect()
}

struct Keyspace {
    id: u64,
    regions: BTreeSet<u64>,
}

/// Returns the keyspaces in these records, by name. Skips undecodable records.
fn keyspaces(keys: &Keys, records: &[SavedRecord]) -> BTreeMap<String, Keyspace> {
    let (mut ids, mut regions) = (BTreeMap::new(), BTreeMap::<u64, BTreeSet<u64>>::new());
    for SavedRecord { key, value } in records {
        let key = format!("{}{key}", keys.all());
        if let Some(name) = keys.parse_keyspace(&key) {
            ids.extend(decode::<KeyspaceRecord>(&key, value).map(|record| (name.to_owned(), record.id)));
        } else if let Some(region) = keys.parse_region(&key)
            && let Some(range) = decode_route(&key, value).and_then(|route| route.range)
        {
            regions.entry(range.keyspace_id).or_default().insert(region.0);
        }
    }
    let keyspace = |(name, id)| (name, Keyspace { id, regions: regions.remove(&id).unwrap_or_default() });
    ids.into_iter().map(keyspace).collect()
}

#[cfg(test)]
mod tests {
    use metasrv_core::id::RegionId;
    use metasrv_proto::admin::{KeyRange, RouteRecord};

    use super::Change::{Created, Dropped, Merged, Split};
    use super::*;
    use crate::schema::record::encode;
    use crate::snapshot::{Header, as_record};

    /// Returns the records of a store with the given keyspaces, each as (name, id, region ids).
    fn page(keys: &Keys, keyspaces: &[(&str, u64, &[u64])]) -> Page {
        let mut records = Vec::new();
        for (name, id, regions) in keyspaces {
            let keyspace = KeyspaceRecord { id: *id, ..Default::default() };
            records.push(as_record(&keys.keyspace(name), &encode(&keyspace)));
            let range = Some(KeyRange { keyspace_id: *id, ..Default::default() });
            let route = encode(&RouteRecord { range, ..Default::default() });
            records.extend(regions.iter().map(|region| as_record(&keys.region(RegionId(*region)), &route)));
        }
        Page { records, revision: 1 }
    }

    #[test]
    fn each_kind_of_change_is_named() {
        let (old, keys) = (Keys::new("/old"), Keys::new("/new"));
        let before = page(
            &old,
            &[
                ("again", 1, &[1]),
                ("both", 2, &[2, 3]),
                ("gone", 3, &[4]),
                ("merged", 4, &[5, 6]),
                ("same", 5, &[7]),
                ("split", 6, &[8]),
            ],
        );
        let records = before.records.iter().filter_map(|record| to_saved_record(&old, record)).collect();
        let snapshot = Snapshot { header: Header::default(), records };
        let mut after = page(
            &keys,
            &[
                ("again", 7, &[9]),
                ("both", 2, &[2, 10]),
                ("merged", 4, &[5]),
                ("new", 8, &[11]),
                ("same", 5, &[7]),
                ("split", 6, &[8, 12]),
            ],
        );
        let changed = compare(&keys, &snapshot, &after).unwrap();
        let found: Vec<_> = changed
            .iter()
            .map(|it| (it.name.as_str(), it.changes.clone(), it.regions_in_snapshot, it.regions_in_store))
            .collect();
        let expected = [
            ("again", vec![Dropped, Created], 1, 1),
            ("both", vec![Split, Merged], 2, 2),
            ("gone", vec![Dropped], 1, 0),
            ("merged", vec![Merged], 2, 1),
            ("new", vec![Created], 0, 1),
            ("split", vec![Split], 1, 2),
        ];
        assert_eq!(found, expected);
        assert_eq!(compare(&keys, &snapshot, &Page::default()), Err(NotComparable::Empty));
        after.records.push(as_record(&keys.restore_mark(), &[]));
        assert_eq!(compare(&keys, &snapshot, &after), Err(NotComparable::HalfRestored));
    }
}
