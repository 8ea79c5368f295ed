//! A snapshot of the leader's nodes, and its encoding and decoding for `Overview.Watch`: a full snapshot
//! first, then only the nodes that changed.

use std::cmp::Reverse;
use std::sync::Arc;

use metasrv_proto::admin::{FleetState, GetFailoverResponse, Node, NodeLoad, NodeState, ProcedureView};
use metasrv_report::node::fault_name;

/// Maximum number of datanodes for which the overview page shows a row for each.
pub const MAX_DATANODE_ROWS: usize = 50;

/// Maximum number of nodes that consoles always track individually and send to the browser in full.
///
/// In a larger cluster, nodes are listed only while a console is in use, because listing doubles the leader's
/// cost per node, excluding its connection. The browser then receives only the worst nodes.
pub const MAX_TRACKED_NODES: usize = 2_000;

/// Number of nodes per second that an otherwise quiet leader lists for consoles. A list of 10,000 nodes is
/// refreshed every five seconds.
pub const NODES_PER_SECOND: usize = 2_000;

/// Maximum number of procedures reported individually.
const MAX_PROCEDURES: usize = 20;

/// The state and load of all nodes known to a leader at one moment. Clones share the lists.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Fleet {
    /// Cluster-wide fields of the state, without the nodes and their loads.
    pub head: FleetState,
    /// The state of each node, sorted by role, cluster and id.
    pub nodes: Arc<Vec<NodeState>>,
    /// The load of each node, in the order of `nodes`. A summed fleet has a single entry with the totals.
    pub loads: Arc<Vec<NodeLoad>>,
}

/// A borrowed view of one node of a [`Fleet`].
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    /// The node as `ListNodes` returns it, without its load.
    pub node: &'a Node,
    /// The node's liveness and the state of its regions' writers.
    pub state: &'a NodeState,
    /// The node's read rate, write rate, data size and highest follower lag.
    pub load: &'a NodeLoad,
}

impl Fleet {
    /// Builds a fleet from the nodes of a `ListNodes` response.
    pub fn from_nodes(nodes: Vec<Node>) -> Fleet {
        let split = |(mut node, position): (Node, u64)| {
            let load = NodeLoad {
                last_activity_ms: std::mem::take(&mut node.last_activity_ms),
                rcus_per_second: node.rcus_per_second.take(),
                wcus_per_second: node.wcus_per_second.take(),
                approximate_bytes: node.approximate_bytes.take(),
                follower_lag_ms: node.follower_lag_ms.take(),
            };
            let (state, silent_since_ms) = match node.health.as_str() {
                "alive" if node.connected => ("alive", 0),
                "alive" | "suspect" => ("silent", load.last_activity_ms),
                "lost" => ("lost", load.last_activity_ms),
                _ => ("unknown", 0),
            };
            let (node, state) = (Some(Node { heartbeats: 0, ..node }), state.to_owned());
            (NodeState { position, node, state, silent_since_ms, ..NodeState::default() }, load)
        };
        let (nodes, loads) = nodes.into_iter().zip(0..).map(split).unzip();
        Fleet { head: FleetState::default(), nodes: Arc::new(nodes), loads: Arc::new(loads) }
    }

    /// Builds a fleet without individual nodes, holding only their total read rate, write rate and size.
    pub fn summed(head: FleetState, loads: impl Iterator<Item = [Option<u64>; 3]>) -> Fleet {
        let add = |sum: [Option<u64>; 3], load: [Option<u64>; 3]| {
            std::array::from_fn(|at| sum[at].into_iter().chain(load[at]).reduce(u64::saturating_add))
        };
        let [rcus_per_second, wcus_per_second, approximate_bytes] = loads.fold([None; 3], add);
        let sum = NodeLoad {
            last_activity_ms: 0,
            rcus_per_second,
            wcus_per_second,
            approximate_bytes,
            ..Default::default()
        };
        Fleet { head: FleetState { summed: true, ..head }, nodes: Arc::default(), loads: Arc::new(vec![sum]) }
    }

    /// Returns the fleet for a watcher that requested `brief`: unchanged up to [`MAX_TRACKED_NODES`] nodes, and only
    /// the totals above that.
    pub fn brief(&self) -> Fleet {
        if self.nodes.len() <= MAX_TRACKED_NODES {
            return self.clone();
        }
        let loads =
            self.loads.iter().map(|it| [it.rcus_per_second, it.wcus_per_second, it.approximate_bytes]);
        Fleet::summed(self.head.clone(), loads)
    }

    /// Stores the leader's failover status and procedures. Drops the list of waiting regions and truncates
    /// the list of procedures.
    pub fn set_failovers_and_procedures(
        &mut self,
        failovers: GetFailoverResponse,
        mut procedures: Vec<ProcedureView>,
    ) {
        self.head.failovers = Some(GetFailoverResponse { waiting: Vec::new(), ..failovers });
        self.head.procedure_count = procedures.len() as u64;
        procedures.sort_by_key(|view| (view.kind != "drain", view.id));
        procedures.truncate(MAX_PROCEDURES);
        self.head.procedures = procedures;
    }

    /// Iterates over all nodes.
    pub fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let both = self.nodes.iter().zip(self.loads.iter());
        both.filter_map(|(state, load)| Some(Entry { node: state.node.as_ref()?, state, load }))
    }

    /// Iterates over the datanodes.
    pub fn datanodes(&self) -> impl Iterator<Item = Entry<'_>> {
        self.entries().filter(|entry| entry.node.role == "datanode")
    }

    /// Returns whether both fleets have the same nodes at the same positions.
    pub fn has_same_nodes(&self, other: &Fleet) -> bool {
        Arc::ptr_eq(&self.nodes, &other.nodes)
            || self.entries().map(Entry::key).eq(other.entries().map(Entry::key))
    }

    /// Builds the message that updates a watcher from `before` to this fleet. The message is a full snapshot
    /// if `before` is `None` or has different nodes.
    pub fn changes_since(&self, before: Option<&Fleet>) -> FleetState {
        let mut message = self.head.clone();
        let Some(before) = before.filter(|before| self.has_same_nodes(before)) else {
            return FleetState {
                snapshot: true,
                nodes: self.nodes.to_vec(),
                loads: self.loads.to_vec(),
                ..message
            };
        };
        if !Arc::ptr_eq(&self.nodes, &before.nodes) {
            let changed = self.nodes.iter().zip(before.nodes.iter()).filter(|(new, old)| new != old);
            message.nodes = changed.map(|(new, _)| new.clone()).collect();
        }
        if !Arc::ptr_eq(&self.loads, &before.loads) {
            message.loads = self.loads.to_vec();
        }
        message
    }

    /// Applies a message built by [`Fleet::changes_since`].
    pub fn apply(&mut self, mut message: FleetState) {
        let (nodes, loads) = (std::mem::take(&mut message.nodes), std::mem::take(&mut message.loads));
        if message.snapshot || !loads.is_empty() {
            self.loads = Arc::new(loads);
        }
        if std::mem::take(&mut message.snapshot) {
            self.nodes = Arc::new(nodes);
        } else {
            for node in nodes {
                let position = usize::try_from(node.position).unwrap_or(usize::MAX);
                if let Some(known) = Arc::make_mut(&mut self.nodes).get_mut(position) {
                    *known = node;
                }
            }
        }
        self.head = message;
    }
}

impl<'a> Entry<'a> {
    /// Returns the role, cluster id and node id, which together identify the node.
    pub fn key(self) -> (&'a str, u64, u64) {
        (&self.node.role, self.node.cluster_id, self.node.node_id)
    }

    /// Returns a sort key that puts the datanodes in the worst condition first.
    pub fn rank(&self) -> impl Ord + use<> {
        let Entry { node, state, .. } = self;
        let is_away = state.state != "alive";
        let is_missed = (is_away && node.regions > 0) || !state.failure.is_empty();
        let has_fault = fault_name(node).is_some();
        Reverse((
            is_missed,
            state.state == "lost",
            has_fault,
            is_away,
            node.duty != "open" || node.restarting_ms > 0,
        ))
    }

    /// Returns the name of the node's machine, as used in the causes of a health verdict.
    pub fn host(self) -> &'a str {
        if self.node.host.is_empty() { &self.node.hostname } else { &self.node.host }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_brief_reader_gets_the_sum_of_many_nodes() {
        let node = |id| Node { wcus_per_second: (id < 3).then_some(5), ..Node::default() };
        let [few, many] = [MAX_TRACKED_NODES, MAX_TRACKED_NODES + 1]
            .map(|count| Fleet::from_nodes((0..count).map(node).collect()));
        assert_eq!(few.brief(), few);
        let mut reader = few.clone();
        reader.apply(many.brief().changes_since(Some(&few)));
        assert!(reader.head.summed && reader.nodes.is_empty());
        assert_eq!(*reader.loads, [NodeLoad { wcus_per_second: Some(15), ..NodeLoad::default() }]);
        reader.apply(few.changes_since(Some(&many.brief())));
        assert_eq!(reader, few);
    }

    #[test]
    fn a_reader_gets_what_has_changed_and_ends_with_the_same_fleet() {
        let (mut reader, mut sent) = (Fleet::default(), None);
        let states: [(&[(u64, u64)], usize); 5] = [
            (&[(1, 4), (2, 4)], 2),
            (&[(1, 4), (2, 4)], 0),
            (&[(1, 4), (2, 5)], 1),
            (&[(1, 4), (3, 5)], 2),
            (&[], 0),
        ];
        for ((nodes, told), heartbeats) in states.into_iter().zip(1..) {
            let node = |&(node_id, regions)| Node {
                node_id,
                regions,
                heartbeats,
                wcus_per_second: Some(heartbeats),
                follower_lag_ms: Some(heartbeats),
                ..Node::default()
            };
            let fleet = Fleet::from_nodes(nodes.iter().map(node).collect());
            let message = fleet.changes_since(sent.as_ref());
            assert_eq!(message.nodes.len(), told, "{nodes:?}");
            reader.apply(message);
            assert_eq!(reader, fleet);
            assert!(reader.entries().all(|entry| entry.load.follower_lag_ms == Some(heartbeats)));
            sent = Some(fleet);
        }
    }
}
