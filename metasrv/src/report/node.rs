//! A node in a list.

use metasrv_proto::admin::{FollowerView, Node};
use serde::Serialize;

use super::table::{Column, Row, Shown};
use super::text::{Hex, Moment, cell, count, span, unless_zero, yes_or_no};

/// A node. The order of the fields is the order in JSON.
#[derive(Serialize)]
pub struct NodeRow {
    node_id: u64,
    cluster_id: u64,
    role: String,
    /// Where it is reached.
    pub addr: String,
    /// Creation of its process, in milliseconds since 1970: an identity more than a time.
    node_epoch: u64,
    incarnation_nonce: Hex,
    /// Null: a follower does not know.
    connected: Option<bool>,
    last_activity: Moment,
    regions: u64,
    /// Null: a follower does not know.
    regions_writable: Option<u64>,
    /// Heartbeats in its persisted stats. Null: a follower does not read them.
    pub persisted_stats: Option<u64>,
    /// Term under which its lease was last persisted. 0: not yet.
    persisted_term: u64,
    version: String,
    hostname: String,
    zone: String,
    host: String,
    /// As placement counts it: 100 is usual. Null: not known.
    weight: Option<u32>,
    /// alive, suspect or lost. Null: a follower does not know.
    pub health: Option<String>,
    /// open, cordoned or draining. Null: not known.
    duty: Option<String>,
    /// Its regions wait so long for its restart. Null: none is announced.
    restarting_ms: Option<u64>,
    /// Id of the storage that its regions are in. Null: it does not say.
    storage: Option<String>,
    /// Where the follower stands that says so. Null: the leader does.
    revision: Option<u64>,
    as_of_ms_ago: Option<u64>,
    /// Its load and the size of its regions. Null: it is not heard, or has not said so yet.
    rcus_per_second: Option<u64>,
    wcus_per_second: Option<u64>,
    approximate_bytes: Option<u64>,
}

impl Row for NodeRow {
    const NONE: &'static str = "no nodes";
    const COLUMNS: &'static [Column<NodeRow>] = &[
        Column { title: "NODE", shown: Shown::Always, cell: |node, _| node.node_id.to_string() },
        Column { title: "CLUSTER", shown: Shown::Wide, cell: |node, _| node.cluster_id.to_string() },
        Column { title: "ROLE", shown: Shown::Always, cell: |node, _| cell(&node.role) },
        Column { title: "ADDR", shown: Shown::Always, cell: |node, _| cell(&node.addr) },
        Column { title: "HEALTH", shown: Shown::Always, cell: |node, _| or_dash(&node.health) },
        Column { title: "DUTY", shown: Shown::Always, cell: |node, _| or_dash(&node.duty) },
        Column { title: "CONNECTED", shown: Shown::Always, cell: |node, _| yes_or_no(node.connected) },
        Column {
            title: "LAST ACTIVITY",
            shown: Shown::Always,
            cell: |node, now| node.last_activity.age(now),
        },
        Column { title: "REGIONS", shown: Shown::Always, cell: |node, _| node.regions.to_string() },
        Column { title: "WRITABLE", shown: Shown::Always, cell: |node, _| count(node.regions_writable) },
        Column { title: "RESTARTING", shown: Shown::Wide, cell: |node, _| restarting(node.restarting_ms) },
        Column { title: "ZONE", shown: Shown::Wide, cell: |node, _| cell(&node.zone) },
        Column { title: "HOST", shown: Shown::Wide, cell: |node, _| cell(&node.host) },
        Column { title: "WEIGHT", shown: Shown::Wide, cell: |node, _| count(node.weight.map(u64::from)) },
        Column {
            title: "PERSISTED TERM",
            shown: Shown::Wide,
            cell: |node, _| node.persisted_term.to_string(),
        },
        Column { title: "PERSISTED STATS", shown: Shown::Wide, cell: |node, _| count(node.persisted_stats) },
        Column { title: "EPOCH", shown: Shown::Wide, cell: |node, _| node.node_epoch.to_string() },
        Column { title: "NONCE", shown: Shown::Wide, cell: |node, _| node.incarnation_nonce.to_string() },
        Column { title: "HOSTNAME", shown: Shown::Wide, cell: |node, _| cell(&node.hostname) },
        Column { title: "VERSION", shown: Shown::Wide, cell: |node, _| cell(&node.version) },
        Column { title: "STORAGE", shown: Shown::Wide, cell: |node, _| or_dash(&node.storage) },
    ];
}

impl NodeRow {
    /// As the leader says it, or as this follower does.
    pub fn of(node: Node, follower: Option<FollowerView>) -> NodeRow {
        let leads = follower.is_none();
        NodeRow {
            node_id: node.node_id,
            cluster_id: node.cluster_id,
            role: node.role,
            addr: node.addr,
            node_epoch: node.node_epoch,
            incarnation_nonce: Hex(node.incarnation_nonce),
            connected: leads.then_some(node.connected),
            last_activity: Moment(node.last_activity_ms),
            regions: node.regions,
            regions_writable: leads.then_some(node.regions_writable),
            persisted_stats: leads.then_some(node.persisted_stats),
            persisted_term: node.persisted_term,
            version: node.version,
            hostname: node.hostname,
            zone: node.zone,
            host: node.host,
            weight: Some(node.weight).filter(|weight| *weight != 0),
            health: present(node.health).filter(|_| leads),
            duty: present(node.duty),
            restarting_ms: unless_zero(node.restarting_ms),
            storage: present(node.storage),
            revision: follower.map(|view| view.revision),
            as_of_ms_ago: follower.map(|view| view.as_of_ms_ago),
            rcus_per_second: node.rcus_per_second,
            wcus_per_second: node.wcus_per_second,
            approximate_bytes: node.approximate_bytes,
        }
    }
}

fn present(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn or_dash(text: &Option<String>) -> String {
    cell(text.as_deref().unwrap_or_default())
}

fn restarting(left_ms: Option<u64>) -> String {
    left_ms.map_or_else(|| "-".to_owned(), |left| format!("{} more", span(left)))
}
