//! Fetches the ids that exist, for messages about an id that matches nothing.

use std::time::Duration;

use metasrv_proto::admin::Node;

use crate::session::Session;

/// Time limit for a query that only improves a message.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the ids of all datanodes, or `None` if the leader does not list them in time.
pub async fn datanode_ids(session: &Session) -> Option<Vec<u64>> {
    Some(list_datanodes(session).await?.iter().map(|node| node.node_id).collect())
}

/// Returns a warning if `cluster` is not 0 and has no datanode.
pub async fn unknown_cluster(session: &Session, cluster: u64) -> Option<String> {
    if cluster == 0 {
        return None;
    }
    let datanodes = list_datanodes(session).await?;
    let clusters = || datanodes.iter().map(|node| node.cluster_id);
    clusters()
        .all(|id| id != cluster)
        .then(|| metasrv_base::format::unknown_id("cluster", cluster, clusters()))
}

async fn list_datanodes(session: &Session) -> Option<Vec<Node>> {
    let admin = session.admin().with_deadline(QUERY_TIMEOUT.min(session.time_left()));
    let nodes = admin.list_live_nodes().await.ok()?.nodes;
    Some(nodes.into_iter().filter(|node| node.role == "datanode").collect())
}
