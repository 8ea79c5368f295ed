//! The keyspace records that the leader holds in memory, with a cache of the ready keyspaces.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use metasrv_proto::admin::{KeyspaceRecord, KeyspaceSettings, KeyspaceState};
use metasrv_store::schema::keyspace::settings_with_defaults;
use metasrv_store::schema::record::Versioned;
use parking_lot::RwLock;
use tokio::sync::Mutex;

pub(crate) type KeyspaceRecords = BTreeMap<String, Versioned<KeyspaceRecord>>;

/// The leader's in-memory copy of the keyspace records.
pub struct Keyspaces {
    /// Locked for the whole duration of creating, changing or dropping a keyspace.
    pub(crate) records: Mutex<KeyspaceRecords>,
    /// The ready keyspaces by id, for readers that must not wait for the `records` lock.
    pub(crate) ready: RwLock<Arc<BTreeMap<u64, KnownKeyspace>>>,
    has_any: AtomicBool,
}

/// A keyspace in the ready state, with all its regions created.
#[derive(Clone, PartialEq, Debug)]
pub struct KnownKeyspace {
    /// Name of the keyspace.
    pub name: String,
    /// Settings of the keyspace, with defaults filled in.
    pub settings: KeyspaceSettings,
}

impl Keyspaces {
    /// Creates the keyspace table from the records that earlier terms stored.
    pub fn inherited(records: KeyspaceRecords) -> Keyspaces {
        let keyspaces =
            Keyspaces { records: Mutex::default(), ready: RwLock::default(), has_any: AtomicBool::default() };
        keyspaces.refresh_cache(&records);
        Keyspaces { records: Mutex::new(records), ..keyspaces }
    }

    /// Returns whether any keyspace exists, ready or not.
    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub(crate) fn refresh_cache(&self, records: &KeyspaceRecords) {
        let whole = records.iter().filter(|(_, held)| held.value.state() == KeyspaceState::Ready);
        let known = |(name, held): (&String, &Versioned<KeyspaceRecord>)| {
            let settings = settings_with_defaults(held.value.settings.as_ref());
            (held.value.id, KnownKeyspace { name: name.clone(), settings })
        };
        let whole = Arc::new(whole.map(known).collect());
        *self.ready.write() = whole;
        self.has_any.store(!records.is_empty(), Ordering::Relaxed);
    }
}
