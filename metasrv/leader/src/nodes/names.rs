//! Names regions, datanodes and keyspaces in messages.
//!
//! The methods for an unknown name read the whole node table, so the caller must not hold one of its entries.

use std::collections::BTreeSet;

use metasrv_base::format::{unknown_id, unknown_name};
use metasrv_core::id::{ClusterId, Epoch, NodeKey, RegionId, Role};

use super::NodeTable;
use crate::channels::ControlError;

/// Maximum number of regions whose ids a message lists. Collecting more would delay the control loop.
const MAX_LISTED_REGIONS: usize = 20;

impl NodeTable {
    /// Returns the message for a region without a route.
    pub fn region_not_found(&self, region: RegionId) -> String {
        let total: usize = self.nodes.iter().map(|entry| entry.regions.len()).sum();
        if total > MAX_LISTED_REGIONS {
            return format!(
                "there is no region {region}. Run `metactl region list` to see the {total} regions"
            );
        }
        let mut ids = Vec::new();
        self.nodes.iter().for_each(|entry| ids.extend(entry.regions.iter().map(|(id, _)| id.0)));
        unknown_id("region", region.0, ids)
    }

    /// Like [`NodeTable::route_of`], but fails with that message.
    pub fn require_route(&self, region: RegionId) -> Result<(NodeKey, Epoch), ControlError> {
        self.route_of(region).ok_or_else(|| ControlError::NotFound(self.region_not_found(region)))
    }

    /// Returns the message for an unknown datanode, with the datanodes of the same cluster.
    pub fn datanode_not_found(&self, node: &NodeKey) -> String {
        let is_peer =
            |key: &NodeKey| key.role == Role::Datanode && key.cluster == node.cluster && key != node;
        let ids = self.nodes.iter().map(|entry| *entry.key()).filter(is_peer).map(|key| key.id.0);
        in_cluster(node.cluster, unknown_id("datanode", node.id.0, ids))
    }

    /// Returns the message for a group that no region of the cluster has. Scans all regions.
    pub(crate) fn group_not_found(&self, cluster: ClusterId, label: &str) -> String {
        let mut groups = BTreeSet::new();
        for entry in self.nodes.iter().filter(|entry| entry.key().cluster == cluster) {
            groups.extend(entry.regions.values().filter_map(|region| region.group().cloned()));
        }
        in_cluster(cluster, unknown_name("group", label, groups))
    }
}

fn in_cluster(cluster: ClusterId, message: String) -> String {
    if cluster.0 == 0 { message } else { format!("in cluster {cluster}, {message}") }
}

/// Returns the arguments that select a datanode in a `metactl node` command: `3`, or `3 --cluster 7`.
pub fn node_arguments(node: &NodeKey) -> String {
    match node.cluster.0 {
        0 => node.id.to_string(),
        cluster => format!("{} --cluster {cluster}", node.id),
    }
}
