//! Indexes datanodes by storage id and storage instance, so that recording a process takes no walk over all nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use metasrv_core::id::NodeKey;
use parking_lot::Mutex;

use crate::nodes::Node;

/// The datanodes whose recorded process has a storage instance. Lock this after a node's entry, never before.
#[derive(Default)]
pub(crate) struct StorageIndex(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    /// The datanodes of each storage id, ordered by instance.
    by_storage: HashMap<Arc<str>, BTreeMap<Arc<str>, BTreeSet<NodeKey>>>,
    /// The storage id and the instance of each datanode.
    by_node: HashMap<NodeKey, (Arc<str>, Arc<str>)>,
}

impl StorageIndex {
    /// Updates the entry of a node. Call this after each change of its storage id or instance.
    pub fn update(&self, key: &NodeKey, node: &Node) {
        let mut entries = self.0.lock();
        entries.remove(key);
        if node.storage.instance().is_empty() {
            return;
        }
        let (storage, instance) = (Arc::clone(node.storage.id()), Arc::<str>::from(node.storage.instance()));
        let instances = entries.by_storage.entry(Arc::clone(&storage)).or_default();
        instances.entry(Arc::clone(&instance)).or_default().insert(*key);
        entries.by_node.insert(*key, (storage, instance));
    }

    /// Removes the entry of a node that has left the node table.
    pub fn remove(&self, key: &NodeKey) {
        self.0.lock().remove(key);
    }

    /// Returns whether a datanode is recorded under this storage id, on any instance.
    pub fn has_storage(&self, storage: &str) -> bool {
        self.0.lock().by_storage.contains_key(storage)
    }

    /// Returns whether a datanode is recorded under this storage id and instance.
    pub fn has_instance(&self, storage: &str, instance: &str) -> bool {
        self.0.lock().by_storage.get(storage).is_some_and(|instances| instances.contains_key(instance))
    }

    /// Returns the datanodes that are recorded under this storage id.
    pub fn nodes(&self, storage: &str) -> Vec<NodeKey> {
        let entries = self.0.lock();
        entries.by_storage.get(storage).into_iter().flat_map(BTreeMap::values).flatten().copied().collect()
    }
}

impl Entries {
    fn remove(&mut self, key: &NodeKey) {
        let Some((storage, instance)) = self.by_node.remove(key) else { return };
        let Some(instances) = self.by_storage.get_mut(&storage) else { return };
        if instances.get_mut(&instance).is_some_and(|nodes| nodes.remove(key) && nodes.is_empty()) {
            instances.remove(&instance);
        }
        if instances.is_empty() {
            self.by_storage.remove(&storage);
        }
    }
}

#[cfg(test)]
mod tests {
    use metasrv_core::id::{ClusterId, NodeId};

    use super::*;

    #[test]
    fn an_entry_follows_its_node_and_leaves_nothing_behind() {
        let (index, key) = (StorageIndex::default(), |id| NodeKey::datanode(ClusterId(0), NodeId(id)));
        let record = |id, storage: &str, instance| {
            let mut node = Node::default();
            node.rename_storage(storage.into());
            node.storage.record_instance(instance);
            index.update(&key(id), &node);
        };
        record(1, "a", "x");
        record(2, "a", "y");
        record(1, "b", "x");
        assert_eq!((index.nodes("a"), index.nodes("b")), (vec![key(2)], vec![key(1)]));
        assert!(index.has_instance("a", "y") && !index.has_instance("a", "x"));
        record(2, "a", "");
        index.remove(&key(1));
        assert!(!index.has_storage("a") && !index.has_storage("b") && index.0.lock().by_node.is_empty());
    }
}
