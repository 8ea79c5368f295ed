//! [`SidecarNames`]: adds the names of sidecars to events, which outlive the sidecars' entries in the node table.

use std::collections::{HashMap, VecDeque};

use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_proto::admin::StoredEvent;
use parking_lot::Mutex;

/// Number of removed sidecars whose names are kept for their last events.
const MAX_DEPARTED: usize = 1_024;

/// The names of the sidecars. Events are written while a node's entry is locked, so this has its own lock.
#[derive(Default)]
pub(crate) struct SidecarNames(Mutex<Names>);

#[derive(Default)]
struct Names {
    by_node: HashMap<NodeKey, String>,
    departed: VecDeque<NodeKey>,
}

impl SidecarNames {
    /// Remembers the name of a node, if it has one.
    pub fn insert(&self, key: &NodeKey, name: Option<String>) {
        if let Some(name) = name {
            self.0.lock().by_node.insert(*key, name);
        }
    }

    /// Notes that a node has left the node table.
    pub fn retire(&self, key: &NodeKey) {
        let Names { by_node, departed } = &mut *self.0.lock();
        departed.push_back(*key);
        for oldest in departed.drain(..departed.len().saturating_sub(MAX_DEPARTED)) {
            by_node.remove(&oldest);
        }
    }

    pub fn label(&self, events: &mut [StoredEvent]) {
        let names = &self.0.lock().by_node;
        for event in events.iter_mut().filter(|_| !names.is_empty()) {
            let name = |id| {
                names
                    .get(&NodeKey::datanode(ClusterId(event.cluster_id), NodeId(id)))
                    .cloned()
                    .unwrap_or_default()
            };
            (event.node_name, event.from_node_name) = (name(event.node_id), name(event.from_node_id));
        }
    }
}
