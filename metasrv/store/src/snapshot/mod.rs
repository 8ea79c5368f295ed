//! Backup and restore. A snapshot holds all records of an installation at one store revision, in one file.
//!
//! Both directions access the store directly, not through a replica. A backup must work without a leader, and
//! a restore requires that there is none. A replica would also have to pass the whole store through its
//! memory and its port, for no benefit.
//!
//! Election keys are not saved, because each is attached to the lease of one process.

pub mod changes;
pub mod check;
pub mod file;
pub mod floors;
pub mod latest;
pub mod rejoin;
pub mod replicas;
pub mod restore;
mod target;

use std::collections::BTreeMap;

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::id::Term;
use metasrv_core::recovery::RESTORE_TERM_MARGIN;
use metasrv_proto::admin::{CheckStoreResponse, InstallationRecord, RouteRecord};

use crate::schema::keys::Keys;
use crate::schema::{event, record};
use crate::store::{Page, Record, Store, StoreError};
use floors::HighWaterMarks;

/// A record in a snapshot. Its key omits the prefix, so that the snapshot can be restored under another
/// prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedRecord {
    /// The part of the key after `PREFIX/v1/`.
    pub key: String,
    /// The record's value as stored, except that no event names a hot key.
    pub value: Vec<u8>,
}

/// The metadata at the top of a snapshot file.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Header {
    /// Key prefix under which the snapshot was taken.
    pub prefix: String,
    /// Id of the saved installation, or 0 if the store had none yet.
    pub installation: u64,
    /// The store that was saved: `etcd` followed by its cluster id, or `embedded`.
    pub source: String,
    /// Store revision at which all records were read.
    pub revision: i64,
    /// Time at which the snapshot was taken, in Unix milliseconds.
    pub taken_at_ms: u64,
    /// Name and version of the program that took the snapshot.
    pub taken_by: String,
    /// The highest term, epoch and region id in the snapshot.
    pub high_water_marks: HighWaterMarks,
    /// Number of records for each first key segment, such as `region` or `node`.
    pub counts: BTreeMap<String, u64>,
}

impl Header {
    /// Returns the total number of records in the snapshot.
    pub fn records(&self) -> u64 {
        self.counts.values().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Returns the number of records whose first key segment is `part`.
    pub fn count(&self, part: &str) -> u64 {
        self.counts.get(part).copied().unwrap_or_default()
    }

    /// Checks that this snapshot makes the `earlier` one obsolete, because it is the same installation in a later state.
    ///
    /// # Errors
    /// [`NotSuperseded`] if `earlier` may hold metadata that an accident has taken from the store.
    pub fn check_supersedes(&self, earlier: &Header) -> Result<(), NotSuperseded> {
        if self.installation != earlier.installation || self.installation == 0 {
            return Err(NotSuperseded::OtherInstallation {
                saved: earlier.installation,
                stored: self.installation,
            });
        }
        let (now, then) = (self.high_water_marks, earlier.high_water_marks);
        // A restore into an erased store starts the revisions again.
        let was_restored = now.term >= then.term.saturating_add(RESTORE_TERM_MARGIN);
        let lacks_revisions =
            self.source == earlier.source && self.revision < earlier.revision && !was_restored;
        if now.term < then.term || now.region < then.region || lacks_revisions {
            return Err(NotSuperseded::LaterState);
        }
        Ok(())
    }
}

/// The reason why a new snapshot does not make an earlier one obsolete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotSuperseded {
    /// The snapshots are not known to be of one installation.
    #[error("it is a snapshot of installation {saved:016x}, but the store holds {stored:016x}")]
    OtherInstallation {
        /// Id of the installation in the earlier snapshot.
        saved: u64,
        /// Id of the installation in the new snapshot.
        stored: u64,
    },
    /// The store has gone back since the earlier snapshot.
    #[error("it has a later state of this installation than the store has")]
    LaterState,
}

/// All records of an installation at one store revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// The snapshot's origin and record counts.
    pub header: Header,
    /// The saved records, in key order.
    pub records: Vec<SavedRecord>,
}

/// Error from taking a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TakeError {
    /// The store could not be read.
    #[error("cannot read the store: {0}")]
    Store(#[from] StoreError),
    /// The store has no records under this prefix.
    #[error("nothing is stored under the prefix {0}")]
    Empty(String),
    /// A restore is unfinished, so the store holds a mix of old and restored records.
    #[error("a snapshot restore has not finished, so the store holds a mix of old and restored records")]
    Restoring,
}

impl Snapshot {
    /// Takes a snapshot of all records under `prefix`. The whole snapshot is held in memory, about 30 MB for
    /// 100,000 regions.
    ///
    /// # Errors
    /// [`TakeError`] if the store is unreadable, empty, or being restored.
    pub async fn take(store: &dyn Store, prefix: &str, source: &str) -> Result<Snapshot, TakeError> {
        let keys = Keys::new(prefix);
        let page = store.list(&keys.all()).await?;
        if page.records.iter().any(|record| record.key == keys.restore_mark()) {
            return Err(TakeError::Restoring);
        }
        let records: Vec<SavedRecord> =
            page.records.iter().filter_map(|record| to_saved_record(&keys, record)).collect();
        if records.is_empty() {
            return Err(TakeError::Empty(prefix.to_owned()));
        }
        let mut counts = BTreeMap::new();
        for SavedRecord { key, .. } in &records {
            let part = key.split('/').next().unwrap_or_default().to_owned();
            let count: &mut u64 = counts.entry(part).or_default();
            *count = count.saturating_add(1);
        }
        let header = Header {
            prefix: prefix.to_owned(),
            installation: installation(&records),
            source: source.to_owned(),
            revision: page.revision,
            taken_at_ms: wall_clock_ms(),
            taken_by: format!("metactl {}", env!("CARGO_PKG_VERSION")),
            high_water_marks: HighWaterMarks::from_records(
                records.iter().map(|saved| (saved.key.as_str(), saved.value.as_slice())),
            ),
            counts,
        };
        Ok(Snapshot { header, records })
    }

    /// Runs the checks of `metactl fsck` on the snapshot's records.
    pub fn check(&self) -> CheckStoreResponse {
        let keys = Keys::new(&self.header.prefix);
        let stored = |saved: &SavedRecord| Record {
            key: format!("{}{}", keys.all(), saved.key),
            value: saved.value.clone(),
            create_revision: self.header.revision,
            mod_revision: self.header.revision,
        };
        let records = self.records.iter().map(stored).collect();
        check::check(&keys, &Page { records, revision: self.header.revision })
    }

    /// Returns whether an operator has requested the snapshot's installation with `--new-installation`.
    pub fn is_requested_installation(&self) -> bool {
        let saved = self.records.iter().find(|saved| saved.key == "installation");
        saved
            .and_then(|saved| decode::<InstallationRecord>(&saved.key, &saved.value))
            .is_some_and(|it| it.asked_for)
    }

    /// Returns the highest leader term in the snapshot.
    pub fn term(&self) -> Term {
        Term(self.header.high_water_marks.term)
    }
}

/// Converts a stored record to its snapshot form. Returns `None` for election keys and the restore mark.
fn to_saved_record(keys: &Keys, record: &Record) -> Option<SavedRecord> {
    let key = record.key.strip_prefix(&keys.all())?;
    let is_state = !key.starts_with(ELECTION) && record.key != keys.restore_mark();
    let is_history = record.key.starts_with(&keys.timeline());
    let value = if is_history { event::without_hot_keys(record) } else { record.value.clone() };
    is_state.then(|| SavedRecord { key: key.to_owned(), value })
}

/// Prefix of the election keys, relative to the installation's root.
const ELECTION: &str = "election/";

/// Returns the installation id in these records, or 0 if it is missing or undecodable.
fn installation(records: &[SavedRecord]) -> u64 {
    let named = records.iter().find(|saved| saved.key == "installation");
    let decoded = named.and_then(|saved| decode::<InstallationRecord>(&saved.key, &saved.value));
    decoded.map_or(0, |record| record.installation)
}

/// Decodes a snapshot record. Returns `None` on failure, which the consistency check reports separately.
fn decode<M: prost::Message + Default>(key: &str, value: &[u8]) -> Option<M> {
    record::decode(&as_record(key, value)).ok()
}

/// Decodes a route in a snapshot. Returns `None` on failure, which the consistency check reports separately.
fn decode_route(key: &str, value: &[u8]) -> Option<RouteRecord> {
    record::decode_route(&as_record(key, value)).ok()
}

fn as_record(key: &str, value: &[u8]) -> Record {
    Record { key: key.to_owned(), value: value.to_vec(), create_revision: 0, mod_revision: 0 }
}

#[cfg(test)]
mod tests;
