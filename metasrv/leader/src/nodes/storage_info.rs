//! What the leader knows about a datanode's storage besides its id.

use std::collections::BTreeMap;
use std::sync::Arc;

use metasrv_core::id::RegionId;
use metasrv_core::served::Served;

use super::sparse::Empty;

/// Separates the original storage id from the instance in the derived id of a copy.
const COPY_MARK: &str = "+copy@";

/// The description of a datanode's storage, and the states of its regions there.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct StorageInfo {
    /// The storage's URL or path. Empty if not reported.
    pub location: String,
    /// Id of the storage that this one was copied from. Empty if it is no copy.
    pub copy_of: String,
    /// Whether the storage is a bucket.
    pub is_bucket: bool,
    /// Whether the node's process supports the `UseCatalog` instruction.
    pub has_catalog: bool,
    /// The storage that an earlier process of the node had, if that is another one.
    pub former: Option<FormerStorage>,
    /// Whether regions are left on the former storage, and none is on this one.
    pub is_changed: bool,
    /// The newest state that the node has reported for each region.
    pub(crate) served: BTreeMap<RegionId, Served>,
    /// Whether `served` has changed since the node's lease record was queued.
    pub(crate) has_unsaved_states: bool,
}

/// The storage of an earlier process of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormerStorage {
    /// Id of the storage.
    pub id: String,
    /// The storage's URL or path. Empty if not reported.
    pub location: String,
}

impl Empty for StorageInfo {
    const EMPTY: &'static StorageInfo = &StorageInfo {
        location: String::new(),
        copy_of: String::new(),
        is_bucket: false,
        has_catalog: false,
        former: None,
        is_changed: false,
        served: BTreeMap::new(),
        has_unsaved_states: false,
    };
}

/// Names a storage for an operator: by its location if that is known, and by its id.
pub fn name_storage(id: &str, location: &str) -> String {
    if location.is_empty() { format!("storage {id}") } else { format!("storage {id} ({location})") }
}

pub(crate) fn derived_id(storage: &str, instance: &str) -> Arc<str> {
    format!("{storage}{COPY_MARK}{instance}").into()
}

/// Returns the original storage id if `storage` is the derived id of a copy.
pub(crate) fn original_id(storage: &str) -> Option<&str> {
    storage.split_once(COPY_MARK).map(|(original, _)| original)
}

/// Returns the id that the datanodes of a storage report.
pub fn original_storage(storage: &str) -> &str {
    original_id(storage).unwrap_or(storage)
}
