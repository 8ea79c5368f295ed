//! Snapshots of an installation: everything under its prefix at one revision of the store, in one file, and the way back.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | what a snapshot is, and taking one |
//! | `changes.rs` | which keyspaces changed between a snapshot and the store that it replaces |
//! | `check.rs`, `check/` | whether what is stored fits together |
//! | `file.rs` | the file: a header for people, then the records, under one checksum |
//! | `floors.rs` | what a restore raises, so that nobody sees a term, an epoch or a region's id a second time |
//! | `replicas.rs` | finds running replicas that cannot lead, and are therefore rarely in the election queue |
//! | `restore.rs` | the way back, in steps that may be broken off and repeated |
//! | `target.rs` | what the store shall hold, and how it differs from what it holds |
//!
//! Both directions speak to the store itself and not to a replica: a store is saved and brought back when there may be no
//! leader, and brought back only when there is none. What a replica would add is nothing, and it would have to carry the
//! whole store through its own memory and its own port.
//!
//! Candidates' keys are not part of it: each hangs on a lease of one process.

pub mod changes;
pub mod check;
pub mod file;
pub mod floors;
pub mod replicas;
pub mod restore;
mod target;

use std::collections::BTreeMap;

use metasrv_core::id::Term;
use metasrv_proto::admin::{CheckStoreResponse, InstallationRecord, RouteRecord};

use crate::clock::wall_clock_ms;
use crate::schema::keys::Keys;
use crate::schema::record;
use crate::store::{Page, Record, Store, StoreError};
use floors::Seen;

/// One record, under its key without the prefix: a snapshot may be restored under another one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Saved {
    /// The key after `PREFIX/v1/`.
    pub key: String,
    /// The stored bytes.
    pub value: Vec<u8>,
}

/// What stands at the top of the file.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Header {
    /// Where it was taken.
    pub prefix: String,
    /// Of which installation. 0: none had been named yet.
    pub installation: u64,
    /// Which store: `etcd` and the id of its cluster, or `embedded`.
    pub source: String,
    /// The store's revision. Everything is of this one.
    pub revision: i64,
    /// When, in milliseconds since 1970.
    pub taken_at_ms: u64,
    /// By which program.
    pub taken_by: String,
    /// The highest that was seen of everything that only grows.
    pub seen: Seen,
    /// Records by the first part of their keys: `region`, `node`, …
    pub counts: BTreeMap<String, u64>,
}

impl Header {
    /// Records in all.
    pub fn records(&self) -> u64 {
        self.counts.values().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Records whose keys begin with this part.
    pub fn count(&self, part: &str) -> u64 {
        self.counts.get(part).copied().unwrap_or_default()
    }
}

/// Everything of an installation at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// What it is of.
    pub header: Header,
    /// The records, in the order of their keys.
    pub records: Vec<Saved>,
}

/// Why there is no snapshot.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TakeError {
    /// The store could not be read.
    #[error("what is stored cannot be read: {0}")]
    Store(#[from] StoreError),
    /// There is nothing.
    #[error("nothing is stored under {0}: is this the prefix that the replicas have?")]
    Empty(String),
    /// Half of it is old, and half is new.
    #[error("a restore of this store was begun and is not finished: what it holds is no installation")]
    Restoring,
}

impl Snapshot {
    /// Everything under a prefix, as it stands now. It is held in memory whole: about 30 MB for 100,000 regions.
    ///
    /// # Errors
    /// [`TakeError`].
    pub async fn take(store: &dyn Store, prefix: &str, source: &str) -> Result<Snapshot, TakeError> {
        let keys = Keys::new(prefix);
        let page = store.list(&keys.all()).await?;
        if page.records.iter().any(|record| record.key == keys.restore_mark()) {
            return Err(TakeError::Restoring);
        }
        let records: Vec<Saved> = page.records.iter().filter_map(|record| saved(&keys, record)).collect();
        if records.is_empty() {
            return Err(TakeError::Empty(prefix.to_owned()));
        }
        let mut counts = BTreeMap::new();
        for Saved { key, .. } in &records {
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
            seen: Seen::of(records.iter().map(|saved| (saved.key.as_str(), saved.value.as_slice()))),
            counts,
        };
        Ok(Snapshot { header, records })
    }

    /// What `metactl fsck` would find in a store that holds this and nothing else.
    pub fn check(&self) -> CheckStoreResponse {
        let keys = Keys::new(&self.header.prefix);
        let stored = |saved: &Saved| Record {
            key: format!("{}{}", keys.all(), saved.key),
            value: saved.value.clone(),
            create_revision: self.header.revision,
            mod_revision: self.header.revision,
        };
        let records = self.records.iter().map(stored).collect();
        check::check(&keys, &Page { records, revision: self.header.revision })
    }

    /// The highest term that it has seen.
    pub fn term(&self) -> Term {
        Term(self.header.seen.term)
    }
}

/// A stored record as a snapshot has it. `None`: candidates' keys, and the mark of a restore.
fn saved(keys: &Keys, record: &Record) -> Option<Saved> {
    let key = record.key.strip_prefix(&keys.all())?;
    let is_state = !key.starts_with(ELECTION) && record.key != keys.restore_mark();
    is_state.then(|| Saved { key: key.to_owned(), value: record.value.clone() })
}

/// The beginning of candidates' keys.
const ELECTION: &str = "election/";

/// Which installation these records are of. 0: they do not say.
fn installation(records: &[Saved]) -> u64 {
    let named = records.iter().find(|saved| saved.key == "installation");
    let decoded = named.and_then(|saved| decode::<InstallationRecord>(&saved.key, &saved.value));
    decoded.map_or(0, |record| record.installation)
}

/// A record of a snapshot, where it can be read. What cannot is found by a check.
fn decode<M: prost::Message + Default>(key: &str, value: &[u8]) -> Option<M> {
    record::decode(&as_record(key, value)).ok()
}

/// A route of a snapshot, likewise.
fn decode_route(key: &str, value: &[u8]) -> Option<RouteRecord> {
    record::decode_route(&as_record(key, value)).ok()
}

fn as_record(key: &str, value: &[u8]) -> Record {
    Record { key: key.to_owned(), value: value.to_vec(), create_revision: 0, mod_revision: 0 }
}

#[cfg(test)]
mod tests;
