//! What a leader tells consoles of its nodes. A look costs a step for each node, and none for each region of a large cluster.

use std::sync::Arc;

use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_core::verdict::Contact;
use metasrv_proto::admin::{FleetState, GetStatusResponse, ListProceduresRequest, NodeState, RegionWriter};

use super::nodes::{self, Persisted};
use crate::clock::millis;
use crate::console::{FEW_DATANODES, Fleet, MANY_NODES, NODES_PER_SECOND};
use crate::heartbeat::service::Shared;
use crate::leader::{Command, Leader};

/// Up to so many regions, each one's writer is told.
const FEW_REGIONS: u64 = 500;

/// Loads are renewed with every fifth state.
const LOAD_STATES: usize = 5;

/// Makes one state after the other.
#[derive(Default)]
pub struct Sampler {
    fleet: Fleet,
    /// The counts at the last look at the nodes. While they stay, a large fleet is looked at less often.
    counts: [u64; 5],
    /// States since the nodes were looked at, and since the loads were.
    nodes_age: usize,
    loads_age: usize,
}

impl Sampler {
    /// The fleet now. `brief`: all readers are. `None`: this replica does not lead.
    pub async fn sample(
        &mut self,
        shared: &Shared,
        status: &GetStatusResponse,
        brief: bool,
    ) -> Option<Fleet> {
        let Some(leader) = shared.leading() else {
            *self = Sampler::default();
            return None;
        };
        let counts =
            [status.term, status.nodes, status.nodes_connected, status.regions, status.regions_writable];
        (self.nodes_age, self.loads_age) = (self.nodes_age + 1, self.loads_age + 1);
        if brief && leader.nodes().len() > MANY_NODES {
            let now = leader.clock().now();
            let heard = leader.nodes().iter().filter(|node| leader.contact(node, now) == Contact::Heard);
            self.fleet = Fleet::summed(FleetState::default(), heard.map(|node| node.throughput.figures()));
        } else if counts != self.counts || self.nodes_age * NODES_PER_SECOND >= self.fleet.nodes.len() {
            let listed = nodes::nodes(&leader, shared.group.pushers(), Persisted::default()).await.ok()?;
            let mut fleet = Fleet::listed(listed);
            let is_small = status.regions <= FEW_REGIONS && fleet.datanodes().count() <= FEW_DATANODES;
            for state in Arc::make_mut(&mut fleet.nodes) {
                complete(&leader, state, is_small);
            }
            self.keep(fleet);
            (self.counts, self.nodes_age) = (counts, 0);
        }
        let control = leader.control();
        let failovers = control.ask(Command::GetFailoverVerdict).await;
        let procedures = control.ask(|reply| Command::ListProcedures(ListProceduresRequest {}, reply)).await;
        self.fleet.set_work(failovers.ok()?, procedures.ok()?.procedures);
        let led = leader.nodes().listening().listened(leader.clock().now());
        self.fleet.head.led_ms = millis(led);
        self.fleet.head.next_event_id = leader.writer().next_id();
        // A leader that has stepped down meanwhile has closed the streams itself: its datanodes only look silent.
        shared.leading().map(|_| self.fleet.clone())
    }

    /// Replaces only what has changed or is due, so that readers see by a pointer what they need not compare.
    fn keep(&mut self, new: Fleet) {
        let old = &mut self.fleet;
        old.head.summed = false;
        let mut loads = old.loads.iter().zip(new.loads.iter());
        let same_are_known =
            loads.all(|(old, new)| old.wcus_per_second.is_some() == new.wcus_per_second.is_some());
        if self.loads_age >= LOAD_STATES || !same_are_known || !new.has_nodes_of(old) {
            (old.loads, self.loads_age) = (new.loads, 0);
        }
        if old.nodes != new.nodes {
            old.nodes = new.nodes;
        }
    }
}

/// Adds what the list of nodes does not say of a datanode.
fn complete(leader: &Leader, state: &mut NodeState, with_writers: bool) {
    let Some(listed) = state.node.as_mut().filter(|node| node.role == "datanode") else { return };
    let key = NodeKey::datanode(ClusterId(listed.cluster_id), NodeId(listed.node_id));
    let (Some(node), now) = (leader.nodes().get(&key), leader.clock().now()) else { return };
    listed.persisted_term = node.offered_term.0;
    let contact = leader.contact(&node, now);
    let name = match contact {
        Contact::Heard => "alive",
        _ if listed.restarting_ms > 0 => "restarting",
        _ if node.has_left() => "stopped",
        Contact::Awaited => "awaited",
        Contact::Silent if listed.health != "lost" => "silent",
        Contact::Silent | Contact::Ended => "lost",
    };
    name.clone_into(&mut state.state);
    state.silent_since_ms = if contact == Contact::Heard { 0 } else { node.last_activity_ms };
    if let Some((region, failure)) = node.failures.keys().find_map(|id| Some((id, node.failure(*id)?))) {
        state.failure = format!("cannot open region {region}: \"{}\"", failure.why);
    } else if let Some(region) = node.without_data.first() {
        state.failure = format!("cannot open region {region}: its data is in another storage");
    }
    if with_writers {
        let writers = node.regions.keys().map(|id| RegionWriter {
            region_id: id.0,
            writer: leader.writer_of(&node, *id, now).name().to_owned(),
        });
        state.writers = writers.collect();
    }
}
