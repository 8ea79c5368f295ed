//! `metactl node`: lists nodes with their leases and regions, and changes the state of a datanode.
//!
//! Lists come from the leader, or from a standby if no leader responds.

pub mod drain;
pub mod lifecycle;
mod stored;

use std::time::Duration;

use metasrv_base::format::unknown_id;
use metasrv_client::NodeList;
use metasrv_proto::admin::{ListHotRegionsRequest, Node, ReadNodeRecordsRequest};
use metasrv_report::hot_keys::HotRegionRow;
use metasrv_report::node::{NodeRow, describe_port_probe};
use metasrv_report::text::cell;
use serde::Serialize;

use crate::cli::{Format, NodeArg};
use crate::exit::{Exit, Failure};
use crate::output::{render_list, render_pairs, render_table, render_value, row_details};
use crate::session::Session;
use crate::standby_fallback;
use stored::StoredNode;

/// Number of regions in the list of a datanode's busiest.
const BUSIEST_REGIONS: u32 = 5;

/// Time limit for reading the stored records, so that the page appears during an outage of etcd.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The output of `metactl node show`: a node, its busiest regions, and its records in the metadata store.
#[derive(Serialize)]
struct NodePage {
    #[serde(flatten)]
    node: NodeRow,
    /// The datanode's five busiest regions, busiest first. Null if no leader responded with the list.
    hot_regions: Option<Vec<HotRegionRow>>,
    /// The node's records in the metadata store. Null if the read failed.
    stored: Option<StoredNode>,
    /// The reason why `stored` is null. Otherwise null.
    stored_error: Option<String>,
}

impl NodePage {
    fn render(&self, format: Format, now_ms: u64) -> String {
        let mut lines = row_details(&self.node, now_ms);
        lines.sort_by_key(|(title, _)| *title != "SIDECAR");
        let is_sidecar = lines.first().is_some_and(|(title, _)| *title == "SIDECAR");
        // Show the port probe last, with its explanation.
        lines.retain(|(title, _)| *title != "PORT PROBE");
        if let Some(value) = &self.node.port_probe {
            let probe = describe_port_probe(value, is_sidecar);
            let sentences = probe.iter().flat_map(|probe| std::iter::once(probe.meaning).chain(probe.advice));
            let text = std::iter::once(format!("{}.", cell(value))).chain(sentences.map(str::to_owned));
            lines.push(("PORT PROBE", text.collect::<Vec<_>>().join(" ")));
        }
        let mut page = render_pairs(&lines);
        if let Some(regions) = self.hot_regions.as_deref().filter(|regions| !regions.is_empty()) {
            page.push_str("\nBusiest regions:\n");
            page.push_str(&render_table(regions, format, now_ms));
        }
        page.extend(self.stored.as_ref().map(|stored| stored.render(format, now_ms)));
        page.extend(self.stored_error.as_ref().map(|why| format!("\nStored keys: {}\n", cell(why))));
        page
    }
}

/// Renders the list of all nodes.
pub async fn list(session: &Session) -> Result<String, Failure> {
    let list = standby_fallback::nodes(session).await?;
    let rows: Vec<NodeRow> =
        list.nodes.into_iter().map(|node| NodeRow::from_node(node, list.follower)).collect();
    render_list(&rows, session.format)
}

/// Renders the details of one node.
pub async fn show(session: &Session, which: NodeArg) -> Result<String, Failure> {
    let list = standby_fallback::nodes(session).await?;
    let node = find(&list, which).ok_or_else(|| datanode_not_found(which, &list.nodes))?;
    let hot_regions = async {
        let has_list = list.follower.is_none() && node.role == "datanode";
        if has_list { busiest_regions(session, which).await } else { None }
    };
    let request =
        ReadNodeRecordsRequest { role: node.role.clone(), cluster_id: which.cluster, node_id: which.node };
    let overview = session.client.overview().with_deadline(STORE_TIMEOUT.min(session.time_left() / 2));
    let (hot_regions, stored) = tokio::join!(hot_regions, overview.node_records(request));
    let page = NodePage {
        node: NodeRow::from_node(node.clone(), list.follower),
        hot_regions,
        stored_error: stored.as_ref().err().map(ToString::to_string),
        stored: stored.ok().map(StoredNode::from),
    };
    render_value(&page, |page, now| page.render(session.format, now), session.format)
}

/// Fetches a datanode's busiest regions. Returns `None` after an error, because the page is useful without them.
async fn busiest_regions(session: &Session, which: NodeArg) -> Option<Vec<HotRegionRow>> {
    let request = ListHotRegionsRequest {
        node_id: Some(which.node),
        cluster_id: which.cluster,
        limit: BUSIEST_REGIONS,
        ..Default::default()
    };
    let overview = session.client.overview().with_deadline(session.time_left() / 2);
    let regions = overview.hot_regions(request).await.ok()?;
    Some(regions.into_iter().map(HotRegionRow::from).collect())
}

/// Returns the datanode with this id, or else the frontend or flownode.
fn find(list: &NodeList, which: NodeArg) -> Option<&Node> {
    let named =
        list.nodes.iter().filter(|node| (node.node_id, node.cluster_id) == (which.node, which.cluster));
    named.min_by_key(|node| node.role != "datanode")
}

/// Returns the failure for a datanode that is not among `nodes`, and names those that are.
pub fn datanode_not_found(which: NodeArg, nodes: &[Node]) -> Failure {
    let known = nodes.iter().filter(|node| node.role == "datanode" && node.cluster_id == which.cluster);
    let unknown = unknown_id("datanode", which.node, known.map(|node| node.node_id));
    let cluster = if which.cluster == 0 { String::new() } else { format!("in cluster {}, ", which.cluster) };
    Failure::new(Exit::NotFound, cluster + &unknown)
        .with_advice("`metactl node list -o wide` shows their clusters and hosts.")
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::FollowerView;

    use super::*;
    use crate::output::render_json;

    #[test]
    fn the_names_of_its_fields_stay() {
        let node = Node { node_id: 3, incarnation_nonce: 0xff, ..Node::default() };
        let json = render_json(&NodeRow::from_node(node, None), Format::Jsonl);
        assert_eq!(
            json.as_deref(),
            Ok(concat!(
                r#"{"node_id":3,"cluster_id":0,"role":"","addr":"","node_epoch":0,"#,
                r#""incarnation_nonce":"00000000000000ff","connected":false,"last_activity":null,"#,
                r#""regions":0,"regions_writable":0,"persisted_stats":0,"persisted_term":0,"#,
                r#""version":"","hostname":"","zone":"","host":"","weight":null,"health":null,"duty":null,"#,
                r#""restarting_ms":null,"storage":null,"revision":null,"as_of_ms_ago":null,"#,
                r#""rcus_per_second":null,"wcus_per_second":null,"approximate_bytes":null,"#,
                r#""max_regions":null,"fitness":null,"storage_check":null,"stuck_regions":null,"problem":null,"#,
                r#""followers":0,"followers_warm":0,"follower_lag_ms":null,"takes_followers":false,"#,
                r#""commit":null,"port_probe":null}"#,
                "\n"
            ))
        );
        let view = FollowerView { revision: 7, as_of_ms_ago: 9 };
        let json = render_json(&NodeRow::from_node(Node::default(), Some(view)), Format::Jsonl).unwrap();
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
        let found = |cluster, follower| {
            find(&list(follower), NodeArg { node: 3, cluster })
                .map(|node| NodeRow::from_node(node.clone(), follower))
        };
        assert_eq!(found(0, None).map(|node| node.addr), Some("a:1".to_owned()));
        assert_eq!(found(1, None).map(|node| node.addr), Some("b:1".to_owned()));
        assert!(found(2, None).is_none());
        let view = FollowerView { revision: 7, as_of_ms_ago: 9 };
        assert_eq!(found(0, Some(view)).and_then(|node| node.health), None, "a follower does not know");
        let shown = found(0, None).map(|node| render_pairs(&row_details(&node, 0))).unwrap_or_default();
        for line in ["NODE             3\n", "HEALTH           suspect\n", "59s left\n"] {
            assert!(shown.contains(line), "{line} is missing:\n{shown}");
        }
    }

    #[test]
    fn a_datanode_with_a_fault_is_not_shown_as_alive() {
        for (health, fitness, stuck_regions, problem, expected) in [
            ("alive", "sound", 0, "", "alive"),
            ("alive", "impaired", 2, "5 storage checks failed", "impaired"),
            ("alive", "sound", 2, "writes are stuck", "writes_stuck"),
            ("alive", "probation", 0, "", "probation"),
            ("alive", "sound", 0, "a:1 refuses connections", "degraded"),
            ("lost", "impaired", 0, "5 storage checks failed", "lost"),
        ] {
            let (fitness, problem) = (fitness.to_owned(), problem.to_owned());
            let node = Node { health: health.to_owned(), fitness, stuck_regions, problem, ..Node::default() };
            let row = NodeRow::from_node(node.clone(), None);
            let details = row_details(&row, 0);
            assert!(details.contains(&("HEALTH", expected.to_owned())), "{details:?}");
            assert!(render_pairs(&details).contains(&node.problem));
            let json = serde_json::to_value(&row).unwrap();
            assert!(json["health"] == health && json["fitness"] == node.fitness, "{json}");
            assert_eq!(json["stuck_regions"], stuck_regions);
        }
    }

    #[test]
    fn only_a_datanode_with_followers_shows_them_and_a_standby_knows_only_their_number() {
        let node = Node { followers: 4, followers_warm: 3, follower_lag_ms: Some(1_200), ..Node::default() };
        let lines = |node: &Node, standby| {
            let details = row_details(&NodeRow::from_node(node.clone(), standby), 0).into_iter();
            details
                .filter(|(title, _)| title.starts_with("FOLLOWER"))
                .map(|(_, text)| text)
                .collect::<Vec<_>>()
        };
        assert_eq!(lines(&node, None), ["3 of 4 warm", "1.2s"]);
        assert_eq!(lines(&node, Some(FollowerView::default())), ["4"]);
        assert_eq!(lines(&Node { followers: 0, ..node }, None), [""; 0]);
    }

    #[test]
    fn a_page_shows_the_load_the_start_time_and_the_meaning_of_the_port_probe() {
        let node = Node {
            node_epoch: 1_000,
            rcus_per_second: Some(70),
            wcus_per_second: Some(30),
            port_probe: "proxied".to_owned(),
            ..Node::default()
        };
        let page = NodePage {
            node: NodeRow::from_node(node, None),
            hot_regions: None,
            stored: None,
            stored_error: None,
        }
        .render(Format::Table, 61_000);
        let words = page.split_whitespace().collect::<Vec<_>>().join(" ");
        for part in ["READS/S 70 WRITES/S 30", "STARTED 1m ago", "PORT PROBE proxied. The port stayed open"] {
            assert!(words.contains(part), "{part} is missing:\n{page}");
        }
        assert!(!page.contains("EPOCH"), "{page}");
    }

    #[test]
    fn an_unknown_datanode_is_reported_with_those_that_exist() {
        let nodes = [1, 2].map(|node_id| Node { node_id, role: "datanode".to_owned(), ..Node::default() });
        let failure = datanode_not_found(NodeArg { node: 7, cluster: 0 }, &nodes).to_string();
        assert!(
            failure.contains("there is no datanode 7") && failure.contains("datanodes: 1, 2"),
            "{failure}"
        );
    }

    #[test]
    fn a_node_cannot_write_into_another_row() {
        let node = Node {
            node_id: 3,
            addr: "a:1\n4".to_owned(),
            hostname: "\u{1b}[2J".to_owned(),
            ..Node::default()
        };
        let shown = render_table(&[NodeRow::from_node(node, None)], Format::Wide, 0);
        assert_eq!(shown.lines().count(), 2, "{shown}");
        assert!(!shown.contains('\u{1b}'), "{shown}");
    }
}
