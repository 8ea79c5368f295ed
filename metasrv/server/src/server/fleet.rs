//! Samples the leader's node states for web consoles. In a large cluster, the cost of a sample grows with the
//! number of nodes, not regions.

use std::sync::Arc;

use metasrv_base::clock::millis;
use metasrv_console::{Fleet, MAX_DATANODE_ROWS, MAX_TRACKED_NODES, NODES_PER_SECOND};
use metasrv_control::ActiveLeader;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_proto::admin::{FleetState, GetStatusResponse, ListProceduresRequest, NodeState, RegionWriter};

use super::nodes::{self, PersistedNodeInfo};
use crate::heartbeat::service::ReplicaState;

/// Maximum number of regions for which a sample includes each region's writer state.
const MAX_DETAILED_REGIONS: u64 = 500;

/// Number of samples between updates of the node loads.
const LOAD_REFRESH_SAMPLES: usize = 5;

/// Produces successive samples of the node states, reusing unchanged parts.
#[derive(Default)]
pub struct FleetSampler {
    fleet: Fleet,
    /// The term and the node and region counts at the last scan of the nodes. While they are unchanged, a
    /// large fleet is scanned less often.
    counts: [u64; 5],
    /// Number of samples since the nodes were last scanned. `loads_age` counts the same for loads.
    nodes_age: usize,
    loads_age: usize,
}

impl FleetSampler {
    /// Returns the current node states, or `None` if this replica does not lead. `brief` means that all
    /// readers need only a summary.
    pub async fn sample(
        &mut self,
        shared: &ReplicaState,
        status: &GetStatusResponse,
        brief: bool,
    ) -> Option<Fleet> {
        let Some(leader) = shared.leading() else {
            *self = FleetSampler::default();
            return None;
        };
        let counts =
            [status.term, status.nodes, status.nodes_connected, status.regions, status.regions_writable];
        (self.nodes_age, self.loads_age) = (self.nodes_age + 1, self.loads_age + 1);
        let is_summed = brief && leader.nodes().len() > MAX_TRACKED_NODES;
        // A change is shown at once, unless the fleet is large.
        let is_due = self.nodes_age >= leader.nodes().walk_weight();
        if is_summed && (is_due || !self.fleet.head.summed) {
            let now = leader.clock().now();
            let heard =
                leader.nodes().iter().filter(|node| leader.nodes().contact(node, now) == Contact::Heard);
            let loads = heard.map(|node| node.load.throughput().rates_and_size());
            self.fleet = leader.nodes().run_walk(|| Fleet::summed(FleetState::default(), loads));
            self.nodes_age = 0;
        } else if !is_summed
            && ((is_due && counts != self.counts)
                || self.nodes_age * NODES_PER_SECOND >= self.fleet.nodes.len())
        {
            let listed = nodes::list_nodes(&leader, shared.group.pushers(), PersistedNodeInfo::default())
                .await
                .ok()?;
            leader.nodes().run_walk(|| {
                let mut fleet = Fleet::from_nodes(listed);
                let is_small =
                    status.regions <= MAX_DETAILED_REGIONS && fleet.datanodes().count() <= MAX_DATANODE_ROWS;
                for state in Arc::make_mut(&mut fleet.nodes) {
                    add_datanode_details(&leader, state, is_small);
                }
                self.merge_sample(fleet);
            });
            (self.counts, self.nodes_age) = (counts, 0);
        }
        let control = leader.control();
        let failovers = control.send(metasrv_control::commands::GetFailoverVerdict).await;
        let procedures = control.send(ListProceduresRequest {}).await;
        self.fleet.set_failovers_and_procedures(failovers.ok()?, procedures.ok()?.procedures);
        let led = leader.nodes().silence_clock().elapsed(leader.clock().now());
        self.fleet.head.led_ms = millis(led);
        self.fleet.head.next_event_id = leader.writer().next_id();
        // Discard the sample if this replica has stepped down: it closed the streams, so its datanodes only
        // appear silent.
        shared.leading().map(|_| self.fleet.clone())
    }

    /// Merges `new` into the cached sample. Replaces only the parts that changed or are due, so that readers
    /// can skip the rest by comparing pointers.
    fn merge_sample(&mut self, new: Fleet) {
        let old = &mut self.fleet;
        old.head.summed = false;
        let mut loads = old.loads.iter().zip(new.loads.iter());
        let same_are_known =
            loads.all(|(old, new)| old.wcus_per_second.is_some() == new.wcus_per_second.is_some());
        if self.loads_age >= LOAD_REFRESH_SAMPLES || !same_are_known || !new.has_same_nodes(old) {
            (old.loads, self.loads_age) = (new.loads, 0);
        }
        if old.nodes != new.nodes {
            old.nodes = new.nodes;
        }
    }
}

/// Adds a datanode's contact state, open failures and, optionally, region writers to its list entry.
fn add_datanode_details(leader: &ActiveLeader, state: &mut NodeState, with_writers: bool) {
    let Some(listed) = state.node.as_mut().filter(|node| node.role == "datanode") else { return };
    let key = NodeKey::datanode(ClusterId(listed.cluster_id), NodeId(listed.node_id));
    let (Some(node), now) = (leader.nodes().get(&key), leader.clock().now()) else { return };
    listed.persisted_term = node.lease_record_term().0;
    let contact = leader.nodes().contact(&node, now);
    let name = match contact {
        Contact::Heard => "alive",
        _ if listed.restarting_ms > 0 => "restarting",
        _ if node.has_left() => "stopped",
        Contact::Awaited => "awaited",
        Contact::Silent if listed.health != "lost" => "silent",
        Contact::Silent | Contact::Ended => "lost",
    };
    name.clone_into(&mut state.state);
    state.silent_since_ms = if contact == Contact::Heard { 0 } else { node.liveness.last_activity_ms() };
    if let Some((region, failure)) =
        node.regions.failures().keys().find_map(|id| Some((id, node.regions.failure(*id)?)))
    {
        state.failure = format!("cannot open region {region}: \"{}\"", failure.why);
    } else if let Some(region) = node.regions.without_data().first() {
        state.failure = format!("cannot open region {region}: its data is in another storage");
    }
    if with_writers {
        let writers = node.regions.keys().map(|id| RegionWriter {
            region_id: id.0,
            writer: leader.leases().writer_of(&node, *id, now).name().to_owned(),
        });
        state.writers = writers.collect();
    }
}
