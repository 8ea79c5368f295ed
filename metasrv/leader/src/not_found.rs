//! The messages for a region, datanode or keyspace that the leader does not know.
//!
//! The functions read the whole node table, so the caller must not hold one of its entries.

use std::collections::BTreeSet;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId, Role};
use metasrv_store::missing::{self, MAX_NAMED};

use super::leader::Leader;

impl Leader {
    /// Returns the message for a region without a route. Reads only a few regions of each datanode.
    pub fn region_not_found(&self, region: RegionId) -> String {
        let (mut sample, mut total) = (Vec::new(), 0_usize);
        for entry in self.nodes.iter() {
            total = total.saturating_add(entry.regions.len());
            sample.extend(entry.regions.iter().map(|(id, _)| *id).take(MAX_NAMED));
        }
        sample.sort_unstable();
        let existing = missing::describe_existing("region", &sample, total);
        let command = if total > MAX_NAMED { ". Run `metactl region list`" } else { "" };
        format!("there is no region {region}; {existing}{command}")
    }

    /// Returns the message for an unknown datanode, with the datanodes of the same cluster.
    pub fn datanode_not_found(&self, node: &NodeKey) -> String {
        let is_peer =
            |key: &NodeKey| key.role == Role::Datanode && key.cluster == node.cluster && key != node;
        let mut ids: Vec<NodeId> =
            self.nodes.iter().map(|entry| *entry.key()).filter(is_peer).map(|key| key.id).collect();
        ids.sort_unstable();
        let existing = missing::describe_existing("datanode", &ids, ids.len());
        let scope = if node.cluster.0 == 0 { "" } else { " in that cluster," };
        let command = if ids.len() > MAX_NAMED { ". Run `metactl node list`" } else { "" };
        format!("there is no {node:#};{scope} {existing}{command}")
    }

    /// Returns the message for a group that no region of the cluster has. Scans all regions.
    pub(super) fn group_not_found(&self, cluster: ClusterId, label: &str) -> String {
        let mut groups = BTreeSet::new();
        for entry in self.nodes.iter().filter(|entry| entry.key().cluster == cluster) {
            groups.extend(entry.regions.values().filter_map(|region| region.group().cloned()));
        }
        format!("in cluster {cluster}, {}", missing::named("group", label.escape_debug(), groups))
    }

    /// Returns the message for an unknown keyspace.
    pub fn keyspace_not_found(&self, name: &str) -> String {
        missing::keyspace(name, self.ready_keyspaces().values().map(|keyspace| &keyspace.name))
    }
}

/// Returns the arguments that select a datanode in a `metactl node` command: `3`, or `3 --cluster 7`.
pub fn node_arguments(node: &NodeKey) -> String {
    match node.cluster.0 {
        0 => node.id.to_string(),
        cluster => format!("{} --cluster {cluster}", node.id),
    }
}
