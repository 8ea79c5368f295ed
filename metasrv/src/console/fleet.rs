//! The nodes of a leader at one moment, and both ends of how `Overview.Watch` sends them: a snapshot, then the nodes that have changed.

use std::cmp::Reverse;
use std::sync::Arc;

use metasrv_proto::admin::{FleetState, GetFailoverResponse, Node, NodeLoad, NodeState, ProcedureView};

/// Up to so many datanodes, each has a row on the first page.
pub const FEW_DATANODES: usize = 50;

/// Up to so many nodes, consoles always know each, and send each to a page. More are listed only while somebody looks, since that doubles what a
/// node costs the leader beside its connection; a page gets the worst of them.
pub const MANY_NODES: usize = 2_000;

/// A leader lists so many nodes a second for consoles while nothing happens: 10,000 nodes every five seconds.
pub const NODES_PER_SECOND: usize = 2_000;

/// Procedures that are told one by one.
const PROCEDURES: usize = 20;

/// See the module. Clones share the lists.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Fleet {
    /// Everything but nodes and loads.
    pub head: FleetState,
    /// In the order of role, cluster and id.
    pub nodes: Arc<Vec<NodeState>>,
    /// One for each node.
    pub loads: Arc<Vec<NodeLoad>>,
}

/// All that is known of one node.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    /// What `ListNodes` says, but for the load.
    pub node: &'a Node,
    /// How it is.
    pub state: &'a NodeState,
    /// What it has to do.
    pub load: &'a NodeLoad,
}

impl Fleet {
    /// Out of an answer to `ListNodes`.
    pub fn listed(nodes: Vec<Node>) -> Fleet {
        let split = |(mut node, position): (Node, u64)| {
            let load = NodeLoad {
                last_activity_ms: std::mem::take(&mut node.last_activity_ms),
                rcus_per_second: node.rcus_per_second.take(),
                wcus_per_second: node.wcus_per_second.take(),
                approximate_bytes: node.approximate_bytes.take(),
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

    /// Without nodes, and with the sum of their read loads, write loads and bytes.
    pub fn summed(head: FleetState, loads: impl Iterator<Item = [Option<u64>; 3]>) -> Fleet {
        let add = |sum: [Option<u64>; 3], load: [Option<u64>; 3]| {
            std::array::from_fn(|at| sum[at].into_iter().chain(load[at]).reduce(u64::saturating_add))
        };
        let [rcus_per_second, wcus_per_second, approximate_bytes] = loads.fold([None; 3], add);
        let sum = NodeLoad { last_activity_ms: 0, rcus_per_second, wcus_per_second, approximate_bytes };
        Fleet { head: FleetState { summed: true, ..head }, nodes: Arc::default(), loads: Arc::new(vec![sum]) }
    }

    /// What a brief reader gets of it.
    pub fn brief(&self) -> Fleet {
        if self.nodes.len() <= MANY_NODES {
            return self.clone();
        }
        let loads =
            self.loads.iter().map(|it| [it.rcus_per_second, it.wcus_per_second, it.approximate_bytes]);
        Fleet::summed(self.head.clone(), loads)
    }

    /// Takes what the leader says of failovers and procedures, without its long lists.
    pub fn set_work(&mut self, failovers: GetFailoverResponse, mut procedures: Vec<ProcedureView>) {
        self.head.failovers = Some(GetFailoverResponse { waiting: Vec::new(), ..failovers });
        self.head.procedure_count = procedures.len() as u64;
        procedures.sort_by_key(|view| (view.kind != "drain", view.id));
        procedures.truncate(PROCEDURES);
        self.head.procedures = procedures;
    }

    /// Every node.
    pub fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let both = self.nodes.iter().zip(self.loads.iter());
        both.filter_map(|(state, load)| Some(Entry { node: state.node.as_ref()?, state, load }))
    }

    /// The datanodes among them.
    pub fn datanodes(&self) -> impl Iterator<Item = Entry<'_>> {
        self.entries().filter(|entry| entry.node.role == "datanode")
    }

    /// Whether both have the same nodes at the same positions.
    pub fn has_nodes_of(&self, other: &Fleet) -> bool {
        Arc::ptr_eq(&self.nodes, &other.nodes)
            || self.entries().map(Entry::key).eq(other.entries().map(Entry::key))
    }

    /// The message for a reader that has `before`.
    pub fn changes_since(&self, before: Option<&Fleet>) -> FleetState {
        let mut message = self.head.clone();
        let Some(before) = before.filter(|before| self.has_nodes_of(before)) else {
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

    /// Takes such a message.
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
    /// Role, cluster and id.
    pub fn key(self) -> (&'a str, u64, u64) {
        (&self.node.role, self.node.cluster_id, self.node.node_id)
    }

    /// Orders datanodes, the worst first.
    pub fn rank(&self) -> impl Ord + use<> {
        let Entry { node, state, .. } = self;
        let is_away = state.state != "alive";
        let is_missed = (is_away && node.regions > 0) || !state.failure.is_empty();
        Reverse((is_missed, is_away, node.duty != "open" || node.restarting_ms > 0))
    }

    /// Its machine, as causes name it.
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
        let [few, many] =
            [MANY_NODES, MANY_NODES + 1].map(|count| Fleet::listed((0..count).map(node).collect()));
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
                ..Node::default()
            };
            let fleet = Fleet::listed(nodes.iter().map(node).collect());
            let message = fleet.changes_since(sent.as_ref());
            assert_eq!(message.nodes.len(), told, "{nodes:?}");
            reader.apply(message);
            assert_eq!(reader, fleet);
            sent = Some(fleet);
        }
    }
}
