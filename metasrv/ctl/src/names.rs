//! Fetches the ids that exist: for a sidecar's name, and for messages about an id that matches nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_base::format::{format_list, names_sidecar, short_name, unknown_name};
use metasrv_proto::admin::{ListEventsRequest, Node};
use metasrv_report::node::name_of;

use crate::events::MAX_EVENTS;
use crate::exit::{Exit, Failure};
use crate::session::Session;
use crate::standby_fallback;

/// Time limit for a query that only improves a message.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the id of the only sidecar with this name. With `has_history`, that may also be one which has left.
pub async fn find_sidecar(session: &Session, text: &str, has_history: bool) -> Result<u64, Failure> {
    session.resolve_replicas().await;
    let nodes = standby_fallback::nodes(session).await?.nodes;
    let mut known: BTreeMap<u64, String> =
        nodes.iter().filter_map(|it| Some((it.node_id, name_of(it)?))).collect();
    let is_meant = |(id, name): &(&u64, &String)| names_sidecar(text, name, **id);
    if has_history && !known.iter().any(|it| is_meant(&it)) {
        let events = session
            .operations()
            .events(ListEventsRequest { limit: MAX_EVENTS, ..Default::default() })
            .await?;
        known.extend(
            events.into_iter().filter(|it| !it.node_name.is_empty()).map(|it| (it.node_id, it.node_name)),
        );
    }
    let short = |(id, name): (&u64, &String)| short_name(name, *id);
    match known.iter().filter(is_meant).collect::<Vec<_>>()[..] {
        [(id, _)] => Ok(*id),
        [] => Err(Failure::new(Exit::NotFound, unknown_name("sidecar", text, known.iter().map(short)))),
        ref several => Err(Failure::new(
            Exit::Usage,
            format!(
                "{text} names {} sidecars: {}",
                several.len(),
                format_list(several.iter().copied().map(short))
            ),
        )
        .with_advice("Give one of these names, or an id from `metactl node list`.")),
    }
}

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
    let nodes = admin.list_nodes_briefly().await.ok()?.nodes;
    Some(nodes.into_iter().filter(|node| node.role == "datanode").collect())
}
