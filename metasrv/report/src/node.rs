//! The row for a datanode or frontend.

use metasrv_base::format::{short_name, sidecar_name};
use metasrv_proto::admin::{FollowerView, Node};
use metasrv_settings::build::format_version;
use serde::Serialize;

use super::follower::format_lag;
use super::table::{Column, Row, Visibility};
use super::text::{HexId, Timestamp, cell, format_count, format_span, non_empty, unless_zero, yes_or_no};

/// One row of `metactl node list`. JSON fields appear in this order.
#[derive(Serialize)]
pub struct NodeRow {
    /// Id of the node. A frontend's id can be too large for a JSON parser that uses floating point.
    node_id: u64,
    /// The node's cluster id, which is a namespace for node ids and usually 0.
    cluster_id: u64,
    /// `datanode`, `frontend`, or `flownode` (a stream-processing node of GreptimeDB).
    role: String,
    /// Address at which the node serves requests.
    pub addr: String,
    /// Start time of the node's process, in milliseconds since 1970. 0 if no process has connected yet. This
    /// is not a region's epoch.
    node_epoch: u64,
    /// A random number that identifies the node's process. All zeros if the node sends none.
    incarnation_nonce: HexId,
    /// Whether the node has a heartbeat stream to the leader. Null if a standby served the list.
    connected: Option<bool>,
    /// Time of the node's last heartbeat.
    last_activity: Timestamp,
    /// Number of regions that are assigned to the node.
    regions: u64,
    /// Number of the node's regions that accept writes. Null if a standby served the list.
    regions_writable: Option<u64>,
    /// Number of statistics samples that the metadata store holds for the node. Each sample comes from one
    /// heartbeat. Null if a standby served the list.
    pub persisted_stats: Option<u64>,
    /// Term of the leader that last wrote the node's address and activity time to the metadata store. 0 if no
    /// leader has written them.
    persisted_term: u64,
    /// The version that the node reports.
    version: String,
    /// The host name that the node reports.
    hostname: String,
    /// The node's zone, such as a rack. metasrv spreads regions over zones. Empty if the node has none.
    zone: String,
    /// The node's machine. metasrv spreads regions over machines.
    host: String,
    /// The node's capacity relative to other nodes. The default is 100, which corresponds to `datanode run
    /// --weight 1`. Null if unknown.
    weight: Option<u32>,
    /// Whether the node's heartbeats arrive: `alive`, `suspect` or `lost`. Null if a standby served the list.
    pub health: Option<String>,
    /// `open` (may get regions), `cordoned` (gets no new regions) or `draining` (its regions are being moved
    /// away). Null if unknown.
    duty: Option<String>,
    /// Time left until the deadline of the node's announced restart. The node's regions do not fail over
    /// before that deadline. Null if no restart is announced.
    restarting_ms: Option<u64>,
    /// Id of the storage that holds the node's regions. Null if the node does not report one.
    storage: Option<String>,
    /// If a standby served the list, the revision of its copy of the metadata. Null if the leader served the
    /// list.
    revision: Option<u64>,
    /// If a standby served the list, the age of its copy of the metadata. Null if the leader served the list.
    as_of_ms_ago: Option<u64>,
    /// The node's read load, in read capacity units per second. The datanode decides how many units a read
    /// counts for. Null if the node is silent or has not reported its load yet.
    rcus_per_second: Option<u64>,
    /// The node's write load, in write capacity units per second. The datanode decides how many units a write
    /// counts for. Null if the node is silent or has not reported its load yet.
    wcus_per_second: Option<u64>,
    /// Total size of the node's regions. Null if the node is silent or has not reported it yet.
    approximate_bytes: Option<u64>,
    #[serde(flatten)]
    fitness: NodeFitness,
    /// Number of followers (read-only copies of regions) that are assigned to the datanode.
    followers: u64,
    /// Number of the datanode's followers that are warm, meaning loaded and up to date. Null if a standby
    /// served the list.
    followers_warm: Option<u64>,
    /// The highest lag among the followers on this datanode. Lag is how far a follower may be behind its
    /// region's writer. Null if the datanode has reported no lag.
    follower_lag_ms: Option<u64>,
    /// Whether the datanode's process supports followers. Null if a standby served the list.
    takes_followers: Option<bool>,
    /// The commit that the node was built from. Null if unknown.
    commit: Option<String>,
    /// Result of the leader's attempts to connect to the datanode's port: `unknown`, `fencing_off`,
    /// `responding`, `verified`, `silent`, `proxied` or `unreachable`. Null if not reported. See
    /// docs/design/failover.md.
    pub port_probe: Option<String>,
    /// The keyspace and host of a sidecar, as in `rooms@web-1`. Absent for other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    node_name: Option<String>,
}

/// Returns the keyspace and host of a sidecar, or `None` for another node.
pub fn name_of(node: &Node) -> Option<String> {
    sidecar_name(&node.keyspaces, &node.storage, [&node.host, &node.hostname, &node.addr])
}

/// Returns a cell with the short name of a sidecar. It is empty for another node.
pub(crate) fn name_cell(name: &Option<String>, id: impl Into<Option<u64>>) -> String {
    name.as_ref().zip(id.into()).map(|(name, id)| cell(&short_name(name, id))).unwrap_or_default()
}

/// The meaning of a value of `port_probe`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PortProbe {
    /// Sentences that explain the state, and its effect on failovers.
    pub meaning: &'static str,
    /// A sentence on how to get faster failovers, if the operator can do something.
    pub advice: Option<&'static str>,
    /// Whether the port keeps the leader from detecting a crash before the lease expires.
    pub slows_failover: bool,
}

/// Explains a value of `port_probe`. Returns `None` for an empty value, or one from a later version.
pub fn describe_port_probe(value: &str, is_sidecar: bool) -> Option<PortProbe> {
    let (meaning, advice) = match value {
        "unknown" => ("The leader has not reached the port yet.", None),
        "fencing_off" if is_sidecar => (
            "The sidecar reports its application's exit, so that failover is immediate. If the sidecar or its machine \
             dies, the failover waits for the lease.",
            Some(
                "`--allow-overlap` ends that wait. Pass it only if your storage checks epochs, or owners may overlap.",
            ),
        ),
        "fencing_off" => (
            "The datanode's storage uses leases, so a failover waits for the lease unless a \
             supervisor reports the exit.",
            Some("`metactl fencing show` tells why."),
        ),
        "responding" => (
            "The port responds. A crash is detected at once unless a proxy keeps the port open, which shows \
             only after the datanode has stopped once.",
            None,
        ),
        "verified" => {
            ("The port closed when the datanode last stopped, so a crash is detected at once.", None)
        }
        "silent" => (
            "The port accepts connections but never responds to the probe, so a hung process is detected \
             only when its lease expires.",
            Some(
                "Make the datanode reply to an HTTP/2 preface on its advertised port, or close the connection.",
            ),
        ),
        "proxied" => (
            "The port stayed open after the datanode had stopped, as it does behind a proxy or a service \
             mesh. Fast failover is off: detecting a crash can take a whole lease.",
            Some(
                "Advertise an address that reaches the datanode directly, exclude its port from the mesh, or \
                 run the datanode with --supervised.",
            ),
        ),
        "unreachable" => (
            "The leader cannot connect to the port. Fast failover is off: a crash is detected only when the \
             lease expires.",
            Some("Check the datanode's advertised address, and allow every replica to connect to it."),
        ),
        _ => return None,
    };
    Some(PortProbe { meaning, advice, slows_failover: matches!(value, "proxied" | "unreachable") })
}

/// A datanode's capacity, and the evidence of whether it can write. `metactl node list` and `metactl top`
/// share these JSON fields.
#[derive(Serialize)]
pub struct NodeFitness {
    /// Maximum number of regions that metasrv places on the datanode. Null if there is no limit.
    pub max_regions: Option<u32>,
    /// The datanode's condition: `sound`, `impaired` (its storage fails test writes, or its port is
    /// unreachable) or `probation` (it was impaired less than a minute ago). An impaired datanode still sends
    /// heartbeats, so its `health` stays `alive`. Null if a standby served the list.
    pub fitness: Option<String>,
    /// Result of the datanode's latest test write to its storage: `passed` or `failed`. Null if the datanode
    /// reports no test writes.
    pub storage_check: Option<String>,
    /// Number of the datanode's regions whose writes do not complete. Null whenever `fitness` is null.
    pub stuck_regions: Option<u64>,
    /// Description of the datanode's faults: failed test writes to its storage, writes that do not complete,
    /// or an unreachable port. Null if there are none.
    pub problem: Option<String>,
    /// The result of [`fault_name`].
    #[serde(skip)]
    pub fault: Option<&'static str>,
}

impl NodeFitness {
    /// Extracts the fields from a node. Unless `is_current`, only the capacity is known.
    pub fn from_node(node: &Node, is_current: bool) -> NodeFitness {
        let current = |text: &String| non_empty(text.clone()).filter(|_| is_current);
        let fitness = current(&node.fitness);
        NodeFitness {
            max_regions: Some(node.max_regions).filter(|limit| *limit != 0),
            stuck_regions: fitness.is_some().then_some(node.stuck_regions),
            fitness,
            storage_check: current(&node.storage_check),
            problem: current(&node.problem),
            fault: fault_name(node).filter(|_| is_current),
        }
    }
}

impl Row for NodeRow {
    const EMPTY_MESSAGE: &'static str = "no nodes";
    const COLUMNS: &'static [Column<NodeRow>] = &[
        Column { title: "NODE", visibility: Visibility::Always, cell: |node, _| node.node_id.to_string() },
        Column {
            title: "CLUSTER",
            visibility: Visibility::Wide,
            cell: |node, _| node.cluster_id.to_string(),
        },
        Column { title: "ROLE", visibility: Visibility::Always, cell: |node, _| cell(&node.role) },
        Column { title: "ADDR", visibility: Visibility::Always, cell: |node, _| cell(&node.addr) },
        Column {
            title: "HEALTH",
            visibility: Visibility::Always,
            cell: |node, _| node.fitness.fault.map_or_else(|| or_dash(&node.health), str::to_owned),
        },
        Column { title: "DUTY", visibility: Visibility::Always, cell: |node, _| or_dash(&node.duty) },
        Column {
            title: "CONNECTED",
            visibility: Visibility::Always,
            cell: |node, _| yes_or_no(node.connected),
        },
        Column {
            title: "LAST ACTIVITY",
            visibility: Visibility::Always,
            cell: |node, now| node.last_activity.age(now),
        },
        Column { title: "REGIONS", visibility: Visibility::Always, cell: |node, _| node.regions.to_string() },
        Column {
            title: "WRITABLE",
            visibility: Visibility::Always,
            cell: |node, _| format_count(node.regions_writable),
        },
        Column {
            title: "FOLLOWERS",
            visibility: Visibility::IfSet,
            cell: |node, _| node.describe_followers(),
        },
        Column {
            title: "FOLLOWER LAG",
            visibility: Visibility::IfSet,
            cell: |node, _| node.follower_lag_ms.map(format_lag).unwrap_or_default(),
        },
        Column {
            title: "READS/S",
            visibility: Visibility::Wide,
            cell: |node, _| format_count(node.rcus_per_second),
        },
        Column {
            title: "WRITES/S",
            visibility: Visibility::Wide,
            cell: |node, _| format_count(node.wcus_per_second),
        },
        Column {
            title: "PORT PROBE",
            visibility: Visibility::Wide,
            cell: |node, _| or_dash(&node.port_probe),
        },
        Column {
            title: "MAX REGIONS",
            visibility: Visibility::Wide,
            cell: |node, _| format_count(node.fitness.max_regions.map(u64::from)),
        },
        Column {
            title: "FITNESS",
            visibility: Visibility::Wide,
            cell: |node, _| or_dash(&node.fitness.fitness),
        },
        Column {
            title: "STORAGE CHECK",
            visibility: Visibility::Wide,
            cell: |node, _| or_dash(&node.fitness.storage_check),
        },
        Column {
            title: "STUCK REGIONS",
            visibility: Visibility::Wide,
            cell: |node, _| format_count(node.fitness.stuck_regions),
        },
        Column {
            title: "RESTARTING",
            visibility: Visibility::Wide,
            cell: |node, _| format_restart(node.restarting_ms),
        },
        Column { title: "ZONE", visibility: Visibility::Wide, cell: |node, _| cell(&node.zone) },
        Column { title: "HOST", visibility: Visibility::Wide, cell: |node, _| cell(&node.host) },
        Column {
            title: "WEIGHT",
            visibility: Visibility::Wide,
            cell: |node, _| format_count(node.weight.map(u64::from)),
        },
        Column {
            title: "PERSISTED TERM",
            visibility: Visibility::Wide,
            cell: |node, _| node.persisted_term.to_string(),
        },
        Column {
            title: "PERSISTED STATS",
            visibility: Visibility::Wide,
            cell: |node, _| format_count(node.persisted_stats),
        },
        Column {
            title: "STARTED",
            visibility: Visibility::Wide,
            cell: |node, now| Timestamp(node.node_epoch).age(now),
        },
        Column {
            title: "NONCE",
            visibility: Visibility::Wide,
            cell: |node, _| node.incarnation_nonce.to_string(),
        },
        Column { title: "HOSTNAME", visibility: Visibility::Wide, cell: |node, _| cell(&node.hostname) },
        Column {
            title: "VERSION",
            visibility: Visibility::Wide,
            cell: |node, _| cell(&format_version(&node.version, node.commit.as_deref().unwrap_or_default())),
        },
        Column { title: "STORAGE", visibility: Visibility::Wide, cell: |node, _| or_dash(&node.storage) },
        Column {
            title: "PROBLEM",
            visibility: Visibility::Wide,
            cell: |node, _| or_dash(&node.fitness.problem),
        },
        Column {
            title: "SIDECAR",
            visibility: Visibility::IfSet,
            cell: |row, _| name_cell(&row.node_name, row.node_id),
        },
    ];
}

impl NodeRow {
    /// Builds a row from a listed node. `follower` is set if a standby served the list.
    pub fn from_node(node: Node, follower: Option<FollowerView>) -> NodeRow {
        let leads = follower.is_none();
        NodeRow {
            node_name: name_of(&node),
            fitness: NodeFitness::from_node(&node, leads),
            node_id: node.node_id,
            cluster_id: node.cluster_id,
            role: node.role,
            addr: node.addr,
            node_epoch: node.node_epoch,
            incarnation_nonce: HexId(node.incarnation_nonce),
            connected: leads.then_some(node.connected),
            last_activity: Timestamp(node.last_activity_ms),
            regions: node.regions,
            regions_writable: leads.then_some(node.regions_writable),
            persisted_stats: leads.then_some(node.persisted_stats),
            persisted_term: node.persisted_term,
            version: node.version,
            hostname: node.hostname,
            zone: node.zone,
            host: node.host,
            weight: Some(node.weight).filter(|weight| *weight != 0),
            health: non_empty(node.health).filter(|_| leads),
            duty: non_empty(node.duty),
            restarting_ms: unless_zero(node.restarting_ms),
            storage: non_empty(node.storage),
            revision: follower.map(|view| view.revision),
            as_of_ms_ago: follower.map(|view| view.as_of_ms_ago),
            rcus_per_second: node.rcus_per_second,
            wcus_per_second: node.wcus_per_second,
            approximate_bytes: node.approximate_bytes,
            followers: node.followers,
            followers_warm: leads.then_some(node.followers_warm),
            follower_lag_ms: node.follower_lag_ms.filter(|_| leads && node.followers > 0),
            takes_followers: leads.then_some(node.takes_followers),
            commit: non_empty(node.commit),
            port_probe: non_empty(node.port_probe),
        }
    }

    /// Returns a cell such as `3 of 4 warm`, or an empty string if the datanode has no followers.
    fn describe_followers(&self) -> String {
        match (self.followers, self.followers_warm) {
            (0, _) => String::new(),
            (assigned, Some(warm)) => format!("{warm} of {assigned} warm"),
            (assigned, None) => assigned.to_string(),
        }
    }
}

/// Returns a word for the fault of a datanode that sends heartbeats, or `None` if it has none. Tables show
/// this word instead of the health `alive`.
pub fn fault_name(node: &Node) -> Option<&'static str> {
    match node.fitness.as_str() {
        _ if node.health != "alive" => None,
        "impaired" => Some("impaired"),
        _ if node.stuck_regions > 0 => Some("writes_stuck"),
        "probation" => Some("probation"),
        _ => (!node.problem.is_empty()).then_some("degraded"),
    }
}

fn or_dash(text: &Option<String>) -> String {
    cell(text.as_deref().unwrap_or_default())
}

fn format_restart(left_ms: Option<u64>) -> String {
    left_ms.map_or_else(|| "-".to_owned(), |left| format!("{} left", format_span(left)))
}
