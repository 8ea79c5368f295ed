//! Builds the parts that the texts of causes share.

use metasrv_base::format::{format_named, short_name};
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_leader::Node;

/// Names a datanode with its host and address, as in `datanode 3 (host-a, 127.0.0.1:4001)`. A sidecar's name
/// comes first.
pub fn describe_node(key: &NodeKey, node: &Node) -> String {
    if let Some(name) = node.sidecar_name() {
        return format!(
            "{} ({}, {})",
            short_name(&name, key.id.0),
            name_nodes(key.cluster, &[key.id]),
            node.labels.addr()
        );
    }
    let host = [node.labels.host(), node.labels.hostname()].into_iter().find(|host| !host.is_empty());
    let host = host.map_or_else(String::new, |host| format!("{host}, "));
    format!("{} ({host}{})", name_nodes(key.cluster, &[key.id]), node.labels.addr())
}

/// Names datanodes, as in `datanode 3` or `datanodes 1 and 2 of cluster 7`.
pub fn name_nodes(cluster: ClusterId, nodes: &[NodeId]) -> String {
    let cluster = if cluster.0 == 0 { String::new() } else { format!(" of cluster {cluster}") };
    format!("{}{cluster}", format_named("datanode", nodes))
}

/// Formats an operator and a reason, as in `ops1: "kernel update"`.
pub fn format_actor(actor: &str, reason: &str) -> String {
    let actor = if actor.is_empty() { "an operator" } else { actor };
    if reason.is_empty() { actor.to_owned() } else { format!("{actor}: \"{reason}\"") }
}
