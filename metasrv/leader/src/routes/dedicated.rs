//! [`DedicatedStorages`]: selects the storages on which the regions of a keyspace may start.

use std::collections::BTreeSet;

/// The storages whose datanodes name one keyspace. A region never leaves its storage, so it must start on one of these,
/// if there is any.
pub(crate) struct DedicatedStorages<'a> {
    keyspace: &'a str,
    storages: BTreeSet<String>,
}

impl DedicatedStorages<'_> {
    pub fn new(keyspace: &str) -> DedicatedStorages<'_> {
        DedicatedStorages { keyspace, storages: BTreeSet::new() }
    }

    /// Considers a datanode that lists these keyspaces.
    pub fn add_node(&mut self, keyspaces: &[String], storage: &str) {
        if keyspaces.iter().any(|name| name == self.keyspace) && !self.storages.contains(storage) {
            self.storages.insert(storage.to_owned());
        }
    }

    /// Returns whether a new region may start on `storage`. An empty id may stand for any storage.
    pub fn admits(&self, storage: &str) -> bool {
        self.storages.is_empty()
            || storage.is_empty()
            || ["", storage].iter().any(|id| self.storages.contains(*id))
    }
}
