//! `metactl node`: every node that the leader knows, with its lease and its regions, or what a follower has seen; and what
//! an operator wants of one.
//!
//! | file | what |
//! | --- | --- |
//! | here | `node list`, `node show` |
//! | `order.rs` | `node cordon`, `uncordon`, `decommission`, `restarting` |
//! | `drain.rs` | `node drain`, `plan drain` |

pub mod drain;
pub mod order;

use metasrv::report::node::NodeRow;
use metasrv_client::NodeList;
use metasrv_proto::admin::Node;

use crate::cli::Which;
use crate::exit::{Exit, Failure};
use crate::follower;
use crate::output::{facts, listed, page, shown};
use crate::session::Session;

/// The nodes.
pub async fn list(session: &Session) -> Result<String, Failure> {
    let list = follower::nodes(session).await?;
    let rows: Vec<NodeRow> = list.nodes.into_iter().map(|node| NodeRow::of(node, list.follower)).collect();
    listed(&rows, session.format)
}

/// One datanode.
pub async fn show(session: &Session, which: Which) -> Result<String, Failure> {
    let node = find(follower::nodes(session).await?, which).ok_or_else(|| unknown(which))?;
    shown(&node, |node, now| facts(&page(node, now)), session.format)
}

fn find(list: NodeList, which: Which) -> Option<NodeRow> {
    let is_it = |node: &Node| {
        node.role == "datanode" && (node.node_id, node.cluster_id) == (which.node, which.cluster)
    };
    list.nodes.into_iter().find(is_it).map(|node| NodeRow::of(node, list.follower))
}

/// That there is no such datanode.
fn unknown(which: Which) -> Failure {
    let cluster = if which.cluster == 0 { String::new() } else { format!(" of cluster {}", which.cluster) };
    Failure::new(Exit::NotFound, format!("metasrv knows no datanode {}{cluster}", which.node))
        .advise("`metactl node list` shows those that it knows.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;
    use crate::output::{document, table};
    use metasrv_proto::admin::FollowerView;

    #[test]
    fn the_names_of_its_fields_stay() {
        let node = Node { node_id: 3, incarnation_nonce: 0xff, ..Node::default() };
        let json = document(&NodeRow::of(node, None), Format::Jsonl);
        assert_eq!(
            json.as_deref(),
            Ok(concat!(
                r#"{"node_id":3,"cluster_id":0,"role":"","addr":"","node_epoch":0,"#,
                r#""incarnation_nonce":"00000000000000ff","connected":false,"last_activity":null,"#,
                r#""regions":0,"regions_writable":0,"persisted_stats":0,"persisted_term":0,"#,
                r#""version":"","hostname":"","zone":"","host":"","weight":null,"health":null,"duty":null,"#,
                r#""restarting_ms":null,"storage":null,"revision":null,"as_of_ms_ago":null,"#,
                r#""rcus_per_second":null,"wcus_per_second":null,"approximate_bytes":null}"#,
                "\n"
            ))
        );
        let view = FollowerView { revision: 7, as_of_ms_ago: 9 };
        let json = document(&NodeRow::of(Node::default(), Some(view)), Format::Jsonl).unwrap();
        for part in [r#""connected":null"#, r#""regions_writable":null"#, r#""revision":7,"as_of_ms_ago":9"#]
        {
            assert!(json.contains(part), "{part} is not in {json}");
        }
    }

    #[test]
    fn a_datanode_is_found_by_its_id_and_its_namespace() {
        let node = |role: &str, cluster_id, addr: &str| Node {
            node_id: 3,
            cluster_id,
            role: role.to_owned(),
            addr: addr.to_owned(),
            health: "suspect".to_owned(),
            restarting_ms: 59_000,
            ..Node::default()
        };
        let nodes =
            || vec![node("frontend", 0, "f:1"), node("datanode", 1, "b:1"), node("datanode", 0, "a:1")];
        let list = |follower| NodeList { nodes: nodes(), term: 1, follower };
        let found = |cluster, follower| find(list(follower), Which { node: 3, cluster });
        assert_eq!(found(0, None).map(|node| node.addr), Some("a:1".to_owned()));
        assert_eq!(found(1, None).map(|node| node.addr), Some("b:1".to_owned()));
        assert!(found(2, None).is_none());
        let view = FollowerView { revision: 7, as_of_ms_ago: 9 };
        assert_eq!(found(0, Some(view)).and_then(|node| node.health), None, "a follower does not know");
        let shown = found(0, None).map(|node| facts(&page(&node, 0))).unwrap_or_default();
        for line in ["NODE             3\n", "HEALTH           suspect\n", "59s more\n"] {
            assert!(shown.contains(line), "{line} is missing:\n{shown}");
        }
    }

    #[test]
    fn a_node_cannot_write_into_another_row() {
        let node = Node {
            node_id: 3,
            addr: "a:1\n4".to_owned(),
            hostname: "\u{1b}[2J".to_owned(),
            ..Node::default()
        };
        let shown = table(&[NodeRow::of(node, None)], Format::Wide, 0);
        assert_eq!(shown.lines().count(), 2, "{shown}");
        assert!(!shown.contains('\u{1b}'), "{shown}");
    }
}
