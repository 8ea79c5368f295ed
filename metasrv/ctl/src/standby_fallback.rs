//! Fetches lists from the leader or, if no leader responds, from the standby with the highest store revision.
//!
//! Elections take only seconds and the leader's data is better, so standbys are queried only in the second
//! half of the deadline. A standby's list goes to stdout as usual, with a note about its age on stderr.

use futures_util::future::join_all;
use metasrv_client::{AdminClient, ClientError, NodeList, RegionList};
use metasrv_proto::admin::FollowerView;
use metasrv_report::text::format_ago;

use crate::diagnosis;
use crate::output::print_stderr;
use crate::session::Session;

/// A list response that shows whether a standby served it.
trait ListResponse {
    fn standby_view(&self) -> Option<FollowerView>;
}

impl ListResponse for RegionList {
    fn standby_view(&self) -> Option<FollowerView> {
        self.follower
    }
}

impl ListResponse for NodeList {
    fn standby_view(&self) -> Option<FollowerView> {
        self.follower
    }
}

/// Fetches all regions, or only the regions of one datanode.
pub async fn regions(session: &Session, node: Option<u64>) -> Result<RegionList, ClientError> {
    let error = match session.admin_with_half_time().list_regions(node).await {
        Ok(list) => return Ok(list),
        Err(error) => error,
    };
    fetch_from_standbys(session, error, async |admin, addr| admin.regions_seen_by(&addr, node).await).await
}

/// Fetches all nodes.
pub async fn nodes(session: &Session) -> Result<NodeList, ClientError> {
    let error = match session.admin_with_half_time().list_nodes().await {
        Ok(list) => return Ok(list),
        Err(error) => error,
    };
    fetch_from_standbys(session, error, async |admin, addr| admin.nodes_seen_by(&addr).await).await
}

/// Queries all replicas concurrently, and returns the most current list. Returns `error` if it does not
/// indicate a missing leader, or if no replica responds.
async fn fetch_from_standbys<L: ListResponse>(
    session: &Session,
    error: ClientError,
    ask: impl AsyncFn(AdminClient, String) -> Result<L, ClientError>,
) -> Result<L, ClientError> {
    if !is_leader_unavailable(&error) {
        return Err(error);
    }
    let asked = session.client.peers().iter().map(async |addr| {
        let list = ask(session.admin(), addr.clone()).await.ok()?;
        Some((addr, list))
    });
    match most_current(join_all(asked).await.into_iter().flatten()) {
        Some((addr, list)) => {
            if let Some(view) = list.standby_view() {
                let why = diagnosis::find_etcd_cause(session)
                    .await
                    .map_or_else(|| error.to_string(), |cause| cause.text);
                print_stderr(&format!("no leader responds: {why}\n{}", staleness_note(addr, &view)));
            }
            Ok(list)
        }
        None => Err(error),
    }
}

/// Picks the list of a newly elected leader if there is one, and otherwise the list with the highest
/// revision.
fn most_current<A, L: ListResponse>(lists: impl Iterator<Item = (A, L)>) -> Option<(A, L)> {
    lists.max_by_key(|(_, list)| {
        let follower = list.standby_view();
        (follower.is_none(), follower.map(|view| view.revision))
    })
}

fn staleness_note(addr: &str, view: &FollowerView) -> String {
    format!(
        "this list is from the standby at {addr}, as of {} (revision {}); a standby does not know which datanodes are connected or may write",
        format_ago(view.as_of_ms_ago),
        view.revision
    )
}

/// Returns whether `error` indicates that no leader is available, so that querying a standby may help.
pub fn is_leader_unavailable(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::NoLeader { .. }
            | ClientError::NotLeader { .. }
            | ClientError::TimedOut { .. }
            | ClientError::Transport { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(revision: Option<u64>) -> NodeList {
        let follower = revision.map(|revision| FollowerView { revision, as_of_ms_ago: 61_000 });
        NodeList { nodes: Vec::new(), term: 0, follower }
    }

    #[test]
    fn a_leader_that_came_in_the_meantime_is_believed_and_else_the_highest_revision() {
        let of = |revisions: &[Option<u64>]| {
            most_current(revisions.iter().map(|revision| ((), list(*revision)))).map(|(_, list)| list)
        };
        assert_eq!(of(&[Some(3), Some(7), Some(5)]), Some(list(Some(7))));
        assert_eq!(of(&[Some(3), None, Some(5)]), Some(list(None)));
        assert_eq!(of(&[]), None);
    }

    #[test]
    fn it_is_said_whose_view_it_is_and_how_old() {
        let said = staleness_note("m1:3002", &FollowerView { revision: 12, as_of_ms_ago: 61_000 });
        assert!(
            said.contains("m1:3002") && said.contains("1m ago") && said.contains("revision 12"),
            "{said}"
        );
    }
}
