//! Computes and renders the rates that `metactl top` shows, from two samples.

use std::collections::BTreeMap;

use metasrv_core::time::BootTime;
use metasrv_proto::admin::{GetStatusResponse, HotRegion, Node};
use metasrv_report::hot_keys::{HotKey, HotRegionRow, hottest_key};
use metasrv_report::node::NodeFitness;
use metasrv_report::text::{cell, format_count};
use serde::Serialize;

use crate::cli::Format;
use crate::exposition::sum;
use crate::output::{Column, Row, Visibility, render_pairs, render_table};

/// Number of regions in the table of the busiest, unless the output is wide.
const SHOWN_REGIONS: usize = 5;

/// The cluster's counters at one point in time.
pub struct TopSample {
    /// The time at which the sample was taken.
    pub at: BootTime,
    /// The leader's status.
    pub leader: GetStatusResponse,
    /// The nodes known to the leader.
    pub nodes: Vec<Node>,
    /// The busiest regions.
    pub hot_regions: Vec<HotRegion>,
    /// The Prometheus metrics text of each replica, by replica name.
    pub metrics: BTreeMap<String, String>,
}

/// One screen of `metactl top`. The JSON field names are stable.
#[derive(Serialize)]
pub struct TopView {
    /// Name of the replica that leads.
    leader_name: String,
    /// The leader's term, a number that increases with each election.
    term: u64,
    /// Number of known nodes.
    nodes: u64,
    /// Number of nodes that have a heartbeat stream to the leader.
    nodes_connected: u64,
    /// Number of regions.
    regions: u64,
    /// Number of regions that accept writes.
    regions_writable: u64,
    /// Heartbeats of all nodes per second, measured over one second.
    heartbeats_per_second: f64,
    /// The etcd requests of each replica that uses etcd.
    etcd: Vec<EtcdRow>,
    /// At most `--nodes` datanodes: first those with a fault, then the busiest.
    datanodes: Vec<NodeRow>,
    /// Reads per second of all datanodes, including those that are not listed.
    reads_per_second: u64,
    /// Writes per second of all datanodes, including those that are not listed.
    writes_per_second: u64,
    /// The most requested key. Null if no key gets a large share of its region's requests.
    hottest_key: Option<HotKey>,
    /// The busiest regions, at most 20, busiest first.
    hot_regions: Vec<HotRegionRow>,
    /// The sentence that names the hottest key, or explains why there is none.
    #[serde(skip)]
    hottest_key_text: String,
}

/// The rate and latency of one replica's etcd requests.
#[derive(Serialize)]
struct EtcdRow {
    /// Name of the replica.
    replica: String,
    /// The replica's requests to etcd per second.
    requests_per_second: f64,
    /// Number of etcd requests per second that got no response or had an unknown outcome.
    failed_per_second: f64,
    /// Mean request latency. Null if there were no requests.
    mean_ms: Option<f64>,
}

/// The load, heartbeat rate and region counts of one datanode.
#[derive(Serialize)]
struct NodeRow {
    /// Id of the datanode.
    node_id: u64,
    /// The datanode's cluster id, which is a namespace for datanode ids and usually 0.
    cluster_id: u64,
    /// Address at which the datanode serves requests.
    addr: String,
    /// Whether the datanode's heartbeats arrive: `alive`, `suspect` or `lost`.
    health: String,
    /// `open` (may get regions), `cordoned` (gets no new regions) or `draining` (its regions are being moved
    /// away).
    duty: String,
    /// Whether the datanode has a heartbeat stream to the leader.
    connected: bool,
    /// The datanode's heartbeats per second.
    heartbeats_per_second: f64,
    /// Number of regions that are assigned to the datanode.
    regions: u64,
    /// Number of the datanode's regions that accept writes.
    regions_writable: u64,
    #[serde(flatten)]
    fitness: NodeFitness,
    /// The datanode's reads per second. Null if it is silent or has not reported them yet.
    reads_per_second: Option<u64>,
    /// The datanode's writes per second. Null if it is silent or has not reported them yet.
    writes_per_second: Option<u64>,
}

impl NodeRow {
    fn load(&self) -> u64 {
        self.reads_per_second.unwrap_or(0).saturating_add(self.writes_per_second.unwrap_or(0))
    }

    fn needs_attention(&self) -> bool {
        self.fitness.fault.is_some()
            || (matches!(self.health.as_str(), "suspect" | "lost") && self.regions > 0)
    }
}

impl Row for EtcdRow {
    const COLUMNS: &'static [Column<EtcdRow>] = &[
        Column { title: "REPLICA", visibility: Visibility::Always, cell: |row, _| cell(&row.replica) },
        Column {
            title: "ETCD REQUESTS/S",
            visibility: Visibility::Always,
            cell: |row, _| rate(row.requests_per_second),
        },
        Column {
            title: "FAILED/S",
            visibility: Visibility::Always,
            cell: |row, _| rate(row.failed_per_second),
        },
        Column {
            title: "MEAN",
            visibility: Visibility::Always,
            cell: |row, _| row.mean_ms.map_or_else(|| "-".to_owned(), |mean| format!("{mean:.1} ms")),
        },
    ];
}

impl Row for NodeRow {
    const COLUMNS: &'static [Column<NodeRow>] = &[
        Column { title: "NODE", visibility: Visibility::Always, cell: |row, _| row.node_id.to_string() },
        Column { title: "CLUSTER", visibility: Visibility::Wide, cell: |row, _| row.cluster_id.to_string() },
        Column { title: "ADDR", visibility: Visibility::Wide, cell: |row, _| cell(&row.addr) },
        Column {
            title: "HEALTH",
            visibility: Visibility::Always,
            cell: |row, _| cell(row.fitness.fault.unwrap_or(&row.health)),
        },
        Column {
            title: "READS/S",
            visibility: Visibility::Always,
            cell: |row, _| format_count(row.reads_per_second),
        },
        Column {
            title: "WRITES/S",
            visibility: Visibility::Always,
            cell: |row, _| format_count(row.writes_per_second),
        },
        Column { title: "REGIONS", visibility: Visibility::Always, cell: |row, _| row.regions.to_string() },
        Column {
            title: "WRITABLE",
            visibility: Visibility::Always,
            cell: |row, _| row.regions_writable.to_string(),
        },
        Column { title: "DUTY", visibility: Visibility::Always, cell: |row, _| cell(&row.duty) },
        Column {
            title: "HEARTBEATS/S",
            visibility: Visibility::Always,
            cell: |row, _| rate(row.heartbeats_per_second),
        },
        Column {
            title: "MAX REGIONS",
            visibility: Visibility::Wide,
            cell: |row, _| format_count(row.fitness.max_regions.map(u64::from)),
        },
        Column {
            title: "FITNESS",
            visibility: Visibility::Wide,
            cell: |row, _| cell(row.fitness.fitness.as_deref().unwrap_or_default()),
        },
        Column {
            title: "STORAGE CHECK",
            visibility: Visibility::Wide,
            cell: |row, _| cell(row.fitness.storage_check.as_deref().unwrap_or_default()),
        },
        Column {
            title: "STUCK REGIONS",
            visibility: Visibility::Wide,
            cell: |row, _| format_count(row.fitness.stuck_regions),
        },
        Column {
            title: "PROBLEM",
            visibility: Visibility::Wide,
            cell: |row, _| cell(row.fitness.problem.as_deref().unwrap_or_default()),
        },
    ];
}

fn rate(per_second: f64) -> String {
    format!("{per_second:.1}")
}

/// Returns a counter's increase per second. A decrease means that a new leader or process restarted the
/// counter at zero.
fn per_second(before: f64, now: f64, seconds: f64) -> f64 {
    let more = if now < before { now } else { now - before };
    if seconds > 0.0 { (more / seconds * 1000.0).round() / 1000.0 } else { 0.0 }
}

/// Explains why the screen names no hottest key.
fn explain_no_hot_key(regions: &[HotRegion], has_load: bool) -> &'static str {
    if regions.is_empty() && has_load {
        "None found: no single region reports a load at the moment."
    } else if regions.is_empty() {
        "None: no region has reads or writes."
    } else if regions.iter().all(|hot| hot.keyspace.is_empty()) {
        "Unknown: keys are sampled only in keyspaces, and no busy region belongs to one."
    } else {
        "None found: no key stands out, or the datanodes report no keys."
    }
}

fn float(count: u64) -> f64 {
    count as f64
}

impl TopView {
    /// Computes the rates between two samples, keeping only `max_nodes` datanodes: those with a fault, then
    /// the busiest.
    pub fn between(before: &TopSample, now: &TopSample, max_nodes: usize) -> TopView {
        let seconds = now.at.since(before.at).as_secs_f64();
        let leader = &now.leader;
        let same_term = before.leader.term == leader.term;
        let counted = |count: u64| if same_term { float(count) } else { 0.0 };
        let known: BTreeMap<(u64, u64), u64> = before
            .nodes
            .iter()
            .filter(|node| node.role == "datanode")
            .map(|node| ((node.cluster_id, node.node_id), node.heartbeats))
            .collect();
        let mut datanodes: Vec<NodeRow> = now
            .nodes
            .iter()
            .filter(|node| node.role == "datanode")
            .map(|node| NodeRow {
                node_id: node.node_id,
                cluster_id: node.cluster_id,
                addr: node.addr.clone(),
                health: node.health.clone(),
                duty: node.duty.clone(),
                connected: node.connected,
                heartbeats_per_second: per_second(
                    counted(known.get(&(node.cluster_id, node.node_id)).copied().unwrap_or_default()),
                    float(node.heartbeats),
                    seconds,
                ),
                regions: node.regions,
                regions_writable: node.regions_writable,
                fitness: NodeFitness::from_node(node, true),
                reads_per_second: node.rcus_per_second,
                writes_per_second: node.wcus_per_second,
            })
            .collect();
        datanodes.sort_by(|a, b| {
            let busy = b.heartbeats_per_second.total_cmp(&a.heartbeats_per_second);
            let faulty = b.needs_attention().cmp(&a.needs_attention());
            faulty
                .then(b.load().cmp(&a.load()))
                .then(busy)
                .then(b.regions.cmp(&a.regions))
                .then((a.cluster_id, a.node_id).cmp(&(b.cluster_id, b.node_id)))
        });
        let total = |rate: fn(&NodeRow) -> Option<u64>| {
            datanodes.iter().filter_map(rate).fold(0, u64::saturating_add)
        };
        let (reads_per_second, writes_per_second) =
            (total(|row| row.reads_per_second), total(|row| row.writes_per_second));
        datanodes.truncate(max_nodes);
        let hottest_key = hottest_key(&now.hot_regions);
        let etcd = now.metrics.iter().filter_map(|(replica, page)| {
            EtcdRow::between(replica, before.metrics.get(replica)?, page, seconds)
        });
        TopView {
            leader_name: leader.name.clone(),
            term: leader.term,
            nodes: leader.nodes,
            nodes_connected: leader.nodes_connected,
            regions: leader.regions,
            regions_writable: leader.regions_writable,
            heartbeats_per_second: per_second(
                counted(before.leader.heartbeats),
                float(leader.heartbeats),
                seconds,
            ),
            etcd: etcd.collect(),
            datanodes,
            reads_per_second,
            writes_per_second,
            hottest_key_text: match &hottest_key {
                Some(key) => key.describe(),
                None => explain_no_hot_key(&now.hot_regions, reads_per_second > 0 || writes_per_second > 0)
                    .to_owned(),
            },
            hottest_key,
            hot_regions: now.hot_regions.iter().cloned().map(HotRegionRow::from).collect(),
        }
    }

    /// Renders the screen as human-readable text.
    pub fn render(&self, format: Format, now_ms: u64) -> String {
        let mut page = render_pairs(&[
            ("LEADER", format!("{} of term {}", cell(&self.leader_name), self.term)),
            ("NODES", format!("{} known, {} connected", self.nodes, self.nodes_connected)),
            ("REGIONS", format!("{}, {} writable", self.regions, self.regions_writable)),
            ("HEARTBEATS", format!("{} per second", rate(self.heartbeats_per_second))),
            ("LOAD", format!("{} reads/s, {} writes/s", self.reads_per_second, self.writes_per_second)),
            ("HOTTEST KEY", self.hottest_key_text.clone()),
        ]);
        if let regions @ [_, ..] = self.hot_regions.as_slice() {
            let shown = regions.get(..SHOWN_REGIONS).filter(|_| format != Format::Wide).unwrap_or(regions);
            page.push('\n');
            page.push_str(&render_table(shown, format, now_ms));
        }
        page.push('\n');
        page.push_str(&render_table(&self.datanodes, format, now_ms));
        if !self.etcd.is_empty() {
            page.push('\n');
            page.push_str(&render_table(&self.etcd, format, now_ms));
        }
        page
    }
}

impl EtcdRow {
    /// Computes a replica's etcd rates from two metrics pages. Returns `None` if the replica does not use
    /// etcd.
    fn between(replica: &str, before: &str, now: &str, seconds: f64) -> Option<EtcdRow> {
        const REQUESTS: &str = "metasrv_etcd_requests_total";
        const TIME: &str = "metasrv_etcd_request_duration_seconds_sum";
        sum(now, REQUESTS, &[])?;
        let more = |name: &str, labels: &[(&str, &str)]| {
            let value = |page: &str| sum(page, name, labels).unwrap_or_default();
            per_second(value(before), value(now), seconds)
        };
        let requests = more(REQUESTS, &[]);
        let failed = ["unavailable", "unknown"].map(|outcome| more(REQUESTS, &[("outcome", outcome)]));
        Some(EtcdRow {
            replica: replica.to_owned(),
            requests_per_second: requests,
            failed_per_second: failed.iter().sum(),
            mean_ms: (requests > 0.0).then(|| (more(TIME, &[]) / requests * 1e6).round() / 1000.0),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::output::render_json;

    fn sample(seconds: u64, term: u64, heartbeats: [u64; 2]) -> TopSample {
        let node = |node_id: u64, heartbeats| Node {
            node_id,
            role: "datanode".to_owned(),
            addr: "a:1".to_owned(),
            heartbeats,
            regions: 3,
            ..Node::default()
        };
        let leader = GetStatusResponse {
            name: "m1".to_owned(),
            term,
            heartbeats: heartbeats.iter().sum(),
            ..GetStatusResponse::default()
        };
        let requests = seconds * 10;
        let page = format!(
            "metasrv_etcd_requests_total{{outcome=\"ok\"}} {requests}\nmetasrv_etcd_requests_total{{outcome=\"unknown\"}} {seconds}\n\
             metasrv_etcd_request_duration_seconds_sum{{operation=\"get\"}} {}\n",
            seconds * 22
        );
        TopSample {
            at: BootTime::ZERO + Duration::from_secs(seconds),
            leader,
            hot_regions: Vec::new(),
            nodes: vec![
                node(1, heartbeats[0]),
                node(2, heartbeats[1]),
                Node { role: "frontend".to_owned(), ..node(9, 50) },
            ],
            metrics: BTreeMap::from([
                ("m1".to_owned(), page),
                ("m2".to_owned(), "metasrv_leader 0\n".to_owned()),
            ]),
        }
    }

    #[test]
    fn rates_are_what_happened_between_two_looks_the_busiest_first() {
        let view = TopView::between(&sample(10, 1, [100, 100]), &sample(12, 1, [102, 110]), 5);
        let busy: Vec<(u64, f64)> =
            view.datanodes.iter().map(|row| (row.node_id, row.heartbeats_per_second)).collect();
        assert_eq!((busy, view.heartbeats_per_second), (vec![(2, 5.0), (1, 1.0)], 6.0));
        assert_eq!(view.etcd.len(), 1, "who has no etcd has no line");
        let etcd = &view.etcd[0];
        assert_eq!(
            (etcd.requests_per_second, etcd.failed_per_second, etcd.mean_ms),
            (11.0, 1.0, Some(2000.0))
        );
        assert_eq!(TopView::between(&sample(10, 1, [1, 1]), &sample(12, 1, [1, 1]), 1).datanodes.len(), 1);
        let page = view.render(Format::Table, 0);
        assert!(page.contains("HEARTBEATS/S") && page.contains("m1 of term 1"), "{page}");
    }

    #[test]
    fn an_impaired_datanode_comes_before_the_busiest() {
        let mut now = sample(12, 1, [102, 110]);
        (now.nodes[0].health, now.nodes[0].fitness) = ("alive".to_owned(), "impaired".to_owned());
        let page = TopView::between(&sample(10, 1, [100, 100]), &now, 1).render(Format::Table, 0);
        assert!(page.contains("1     impaired"), "{page}");
    }

    #[test]
    fn datanodes_are_sorted_by_load_and_the_total_includes_those_left_out() {
        let mut now = sample(12, 1, [102, 110]);
        (now.nodes[0].rcus_per_second, now.nodes[1].wcus_per_second) = (Some(500), Some(20));
        let view = TopView::between(&sample(10, 1, [100, 100]), &now, 1);
        assert_eq!((view.datanodes[0].node_id, view.reads_per_second, view.writes_per_second), (1, 500, 20));
    }

    #[test]
    fn another_term_counts_anew() {
        let view = TopView::between(&sample(10, 1, [1_000, 1_000]), &sample(12, 2, [4, 2]), 5);
        assert_eq!(view.heartbeats_per_second, 3.0);
        assert_eq!(view.datanodes[0].heartbeats_per_second, 2.0);
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let json =
            render_json(&TopView::between(&sample(1, 1, [0, 0]), &sample(2, 1, [0, 0]), 1), Format::Json)
                .unwrap();
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        let names = |value: &serde_json::Value| {
            let mut names: Vec<String> = value.as_object().unwrap().keys().cloned().collect();
            names.sort();
            names.join(" ")
        };
        assert_eq!(
            names(&json),
            "datanodes etcd heartbeats_per_second hot_regions hottest_key leader_name nodes nodes_connected \
             reads_per_second regions regions_writable term writes_per_second"
        );
        assert_eq!(names(&json["etcd"][0]), "failed_per_second mean_ms replica requests_per_second");
        assert_eq!(
            names(&json["datanodes"][0]),
            "addr cluster_id connected duty fitness health heartbeats_per_second max_regions node_id problem \
             reads_per_second regions regions_writable storage_check stuck_regions writes_per_second"
        );
    }
}
