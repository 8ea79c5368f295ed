//! The records that tell which storages fence.

use std::collections::HashMap;

use metasrv_core::storage_kind;
use metasrv_proto::admin::{FencingRecord, StorageRecord};

use super::record::Versioned;

/// The record of a storage that the switch of release 0.1.4 has made fence.
pub const INHERITED: StorageRecord = StorageRecord { term: 0, has_lost_writer: false, is_inherited: true };

/// The stored kinds of all storages. A storage without a record uses leases.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct StorageKinds {
    /// The switch of release 0.1.4, or the mark that the storages' own records have replaced it.
    pub switch: Option<Versioned<FencingRecord>>,
    /// The records of the storages that fence, by storage id.
    pub storages: HashMap<String, Versioned<StorageRecord>>,
}

impl StorageKinds {
    /// Returns the switch of release 0.1.4, if it is on and still decides. A switch that is being turned off counts, because
    /// a datanode may not have heard of that.
    pub fn active_switch(&self) -> Option<&FencingRecord> {
        self.switch.as_ref().map(|it| &it.value).filter(|it| !it.is_replaced)
    }

    /// Returns the record of a storage, or `None` if it uses leases.
    pub fn get(&self, storage: &str) -> Option<StorageRecord> {
        let is_switched =
            |it: &FencingRecord| !storage.is_empty() && it.exempt_storages.iter().all(|id| id != storage);
        let own = self.storages.get(storage).map(|it| it.value);
        own.or_else(|| self.active_switch().is_some_and(is_switched).then_some(INHERITED))
    }

    /// Returns whether the regions of a process on `storage` may move without a wait for its lease. `fences` is what the
    /// process has declared.
    pub fn is_fenced(&self, storage: &str, fences: Option<bool>) -> bool {
        let stored = self.get(storage);
        storage_kind::is_fenced(stored.is_some(), stored.is_some_and(|it| it.is_inherited), fences)
    }

    /// Returns whether any storage may fence.
    pub fn has_any(&self) -> bool {
        !self.storages.is_empty() || self.active_switch().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_decides_in_each_of_its_states_until_it_is_replaced() {
        assert_eq!(StorageKinds::default().get("a"), None);
        for (ends, is_replaced) in [(false, false), (true, false), (false, true)] {
            let value = FencingRecord {
                ends,
                is_replaced,
                exempt_storages: vec!["b".to_owned()],
                ..Default::default()
            };
            let kinds =
                StorageKinds { switch: Some(Versioned { value, revision: 1 }), ..StorageKinds::default() };
            assert_eq!(["a", "b", ""].map(|id| kinds.get(id).is_some()), [!is_replaced, false, false]);
        }
    }
}
