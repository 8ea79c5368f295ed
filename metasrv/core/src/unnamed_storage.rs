//! Gives a storage id to a datanode that reports none.
//!
//! Such a datanode may keep its regions on a local disk. It therefore counts as the only datanode of a *private*
//! storage, unless the operator has declared the storage that all such datanodes share. Either way, every other rule
//! compares storage ids as usual.
//!
//! The id is derived in each term, and is not part of the datanode's record. A declaration therefore also applies to
//! datanodes that have already died.

use crate::guard::Rule;
use crate::id::NodeKey;

/// The start of the id of a private storage. Routes store such ids, so this must not change.
const PRIVATE_PREFIX: &str = "unnamed@";

/// Returns the storage id of a datanode that reports none. `declared` is the setting `unnamed-storage`.
pub fn id(node: &NodeKey, declared: Option<&str>) -> String {
    match declared {
        Some(declared) => declared.to_owned(),
        None if !Rule::UnnamedStorageIsPrivate.is_enabled() => PRIVATE_PREFIX.to_owned(),
        None if node.cluster.0 == 0 => format!("{PRIVATE_PREFIX}{}", node.id.0),
        None => format!("{PRIVATE_PREFIX}{}/{}", node.cluster.0, node.id.0),
    }
}

/// Returns whether `storage` is the id of a private storage.
pub fn is_private(storage: &str) -> bool {
    storage.starts_with(PRIVATE_PREFIX)
}
