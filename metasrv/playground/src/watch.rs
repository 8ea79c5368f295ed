//! Polls the state of the cluster through the `Admin` service.
//!
//! Three independent loops update one [`Observation`], so that a slow source does not block the others. For
//! example, a paused replica stalls its status request, and a leader without etcd cannot list nodes.

use std::time::Duration;

use metasrv_client::{AdminClient, MetaClient, MetaClientConfig, TraceSource};
use metasrv_proto::admin::{CreateKeyspaceRequest, GetStatusResponse};
use metasrv_proto::meta::Role;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use super::certificates::Certificates;

/// Name of the keyspace that holds the playground's regions.
pub const KEYSPACE: &str = "playground";

/// Interval between status requests to the replicas, and between probes of etcd's port.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of a status request. A local replica that takes longer counts as unresponsive.
const STATUS_TIMEOUT: Duration = Duration::from_millis(700);
/// Interval between requests for the node list.
const NODES_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of a request for the node list, including the search for the leader.
const LIST_NODES_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Timeout of a probe of etcd's port.
const ETCD_PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout for creating the regions, which takes one transaction per hundred regions.
const CREATE_TIMEOUT: Duration = Duration::from_secs(20);

/// The latest observed state of the cluster.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Observation {
    /// Number of completed rounds of status requests. 0 means that nothing has been observed yet.
    pub rounds: u64,
    /// Whether etcd accepts connections. Always true with the embedded store.
    pub etcd: bool,
    /// Status of each replica, ordered by name. `None` for a replica that did not respond.
    pub replicas: Vec<Option<ObservedReplica>>,
    /// The replica that reports itself as leader. If several do, the one with the highest term.
    pub leader: Option<ObservedLeader>,
    /// The datanodes in the latest node list received from a leader.
    pub nodes: Vec<ObservedDatanode>,
    /// Number of connected sidecars in that list. `nodes` lacks them.
    pub sidecars: usize,
    /// Term of the leader that returned `nodes`.
    pub nodes_term: u64,
    /// The first problem that a replica reports, used to explain why there is no leader.
    pub cause: Option<String>,
}

/// Role and term that a replica reports for itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObservedReplica {
    /// The replica's role as the API reports it: `leader`, `follower` (a standby) or `candidate`.
    pub role: String,
    /// The latest term known to the replica.
    pub term: u64,
}

/// Status reported by the leader.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ObservedLeader {
    /// Name of the leading replica.
    pub name: String,
    /// The leader's term.
    pub term: u64,
    /// Number of heartbeats handled in this term.
    pub heartbeats: u64,
    /// Total number of regions.
    pub regions: u64,
    /// Number of regions whose writer is neither missing nor in doubt.
    pub writable: u64,
    /// Whether a storage fences.
    pub is_fencing: bool,
}

/// Status of a datanode, as reported by the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObservedDatanode {
    /// Id of the datanode.
    pub id: u64,
    /// Whether the datanode has a heartbeat stream to the leader.
    pub connected: bool,
    /// Whether the leader has declared the datanode lost.
    pub is_lost: bool,
    /// The fault of a datanode that still sends heartbeats, such as `impaired`.
    pub fault: Option<&'static str>,
    /// Number of regions routed to the datanode.
    pub regions: u64,
    /// Number of regions that the datanode may write to.
    pub writable: u64,
}

impl Observation {
    /// Returns the datanodes, or `None` unless the list comes from the current leader's term.
    pub fn current_nodes(&self) -> Option<&[ObservedDatanode]> {
        let leader = self.leader.as_ref()?;
        (leader.term == self.nodes_term).then_some(self.nodes.as_slice())
    }

    fn apply_statuses(&mut self, answers: Vec<Option<GetStatusResponse>>) {
        self.rounds += 1;
        let leading = answers.iter().flatten().filter(|status| status.role == "leader");
        self.leader = leading.max_by_key(|status| status.term).map(|status| ObservedLeader {
            name: status.name.clone(),
            term: status.term,
            heartbeats: status.heartbeats,
            regions: status.regions,
            is_fencing: status.fencing.as_ref().is_some_and(|it| it.fencing_storages > 0),
            writable: status.assessment.as_ref().map_or(0, |it| {
                match it.regions_confirmed + it.regions_unconfirmed {
                    // All regions are still being opened.
                    0 => 0,
                    _ => status.regions.saturating_sub(it.regions_in_doubt + it.regions_without_writer),
                }
            }),
        });
        let mut assessed = answers.iter().flatten().filter_map(|status| status.assessment.as_ref());
        self.cause = assessed.find_map(|it| Some(it.causes.first()?.text.clone()));
        self.replicas = answers
            .into_iter()
            .map(|answer| answer.map(|status| ObservedReplica { role: status.role, term: status.term }))
            .collect();
    }
}

/// Creates a client for the playground's replicas.
///
/// # Errors
/// Fails if an address is invalid or the certificates cannot be read.
pub fn client(addrs: Vec<String>, certificates: Option<&Certificates>) -> Result<MetaClient, String> {
    let mut config = MetaClientConfig::new(addrs, Role::Frontend, 0);
    config.tls = certificates.map(|it| it.client("admin")).transpose()?;
    config.timeouts.ask = STATUS_TIMEOUT;
    config.timeouts.connect = STATUS_TIMEOUT;
    config.trace = TraceSource::default().with_actor("playground");
    MetaClient::try_new(config).map_err(|error| error.to_string())
}

/// Polls the cluster and publishes the results to `seen`. Runs until dropped.
pub async fn watch(admin: AdminClient, etcd: Option<String>, seen: watch::Sender<Observation>) {
    tokio::join!(
        watch_replicas(&admin, &seen),
        watch_nodes(admin.clone().with_deadline(LIST_NODES_TIMEOUT), &seen),
        watch_etcd(etcd, &seen)
    );
}

async fn watch_replicas(admin: &AdminClient, seen: &watch::Sender<Observation>) {
    let mut ticks = new_ticker(STATUS_INTERVAL);
    loop {
        ticks.tick().await;
        let answers = admin.status().await.into_iter().map(|(_, answer)| answer.ok()).collect();
        seen.send_modify(|seen| seen.apply_statuses(answers));
    }
}

async fn watch_nodes(admin: AdminClient, seen: &watch::Sender<Observation>) {
    let mut ticks = new_ticker(NODES_INTERVAL);
    loop {
        ticks.tick().await;
        // On failure, keep the previous list together with its term.
        let Ok(list) = admin.list_nodes().await else { continue };
        let datanodes = list.nodes.into_iter().filter(|node| node.role == "datanode");
        let (sidecars, datanodes): (Vec<_>, Vec<_>) =
            datanodes.partition(|node| metasrv_report::node::name_of(node).is_some());
        let sidecars = sidecars.iter().filter(|node| node.connected).count();
        let nodes = datanodes.into_iter().map(|node| ObservedDatanode {
            id: node.node_id,
            connected: node.connected,
            is_lost: node.health == "lost",
            fault: metasrv_report::node::fault_name(&node),
            regions: node.regions,
            writable: node.regions_writable,
        });
        let nodes = nodes.collect();
        seen.send_modify(|seen| (seen.nodes, seen.sidecars, seen.nodes_term) = (nodes, sidecars, list.term));
    }
}

async fn watch_etcd(etcd: Option<String>, seen: &watch::Sender<Observation>) {
    let mut ticks = new_ticker(STATUS_INTERVAL);
    loop {
        ticks.tick().await;
        let answers = match &etcd {
            Some(addr) => {
                matches!(tokio::time::timeout(ETCD_PROBE_TIMEOUT, TcpStream::connect(addr)).await, Ok(Ok(_)))
            }
            None => true,
        };
        seen.send_modify(|seen| seen.etcd = answers);
    }
}

fn new_ticker(interval: Duration) -> Interval {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Creates the playground's keyspace with `regions` regions, placed by metasrv.
///
/// # Errors
/// Returns the client's error message. The keyspace may have been created despite the error.
pub async fn create_regions(client: MetaClient, regions: u32) -> Result<(), String> {
    let reason = "created at startup".to_owned();
    let request = CreateKeyspaceRequest {
        name: KEYSPACE.to_owned(),
        hashed: true,
        regions,
        reason,
        ..Default::default()
    };
    let created = client.keyspaces().with_deadline(CREATE_TIMEOUT).create(request).await;
    created.map(drop).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(name: &str, role: &str, term: u64) -> Option<GetStatusResponse> {
        Some(GetStatusResponse { name: name.to_owned(), role: role.to_owned(), term, ..Default::default() })
    }

    #[test]
    fn of_two_that_say_they_lead_the_later_term_is_believed() {
        let mut seen = Observation::default();
        seen.apply_statuses(vec![status("m1", "leader", 2), None, status("m3", "leader", 3)]);
        assert_eq!(seen.leader.as_ref().unwrap().name, "m3");
        assert_eq!(seen.replicas[1], None);
        seen.apply_statuses(vec![status("m1", "follower", 3), None, None]);
        assert_eq!((seen.leader, seen.rounds), (None, 2));
    }

    #[test]
    fn nodes_that_an_earlier_leader_listed_are_not_present() {
        let nodes = vec![ObservedDatanode {
            id: 1,
            connected: true,
            is_lost: false,
            fault: None,
            regions: 4,
            writable: 4,
        }];
        let mut seen = Observation { nodes, nodes_term: 2, ..Observation::default() };
        assert_eq!(seen.current_nodes(), None);
        seen.apply_statuses(vec![status("m1", "leader", 2)]);
        assert_eq!(seen.current_nodes().unwrap().len(), 1);
        seen.apply_statuses(vec![status("m2", "leader", 3)]);
        assert_eq!(seen.current_nodes(), None);
    }
}
