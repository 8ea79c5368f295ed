//! What a replica that does not lead can say of nodes and regions: what its mirror has seen in the store.
//!
//! It is what this replica would begin to lead with. Who is connected, and who holds a lease at this moment, only a
//! leader knows.

use std::collections::{BTreeMap, HashMap};

use metasrv_core::id::{NodeKey, RegionId, Role};
use metasrv_proto::admin::procedure_record::Kind;
use metasrv_proto::admin::{self, FollowerView, NodeOrderRecord};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::nodes::{CHUNK, as_u64};
use super::regions::merged;
use crate::clock::wall_clock_ms;
use crate::leader::{LoadedState, Node, PendingWork, inherit};
use crate::mirror::state::State;
use crate::mirror::{LISTS, Mirror};
use crate::schema::keys::Keys;

/// The state of a region of which a follower does not know whether it is leased, and the health of a node whose heartbeats
/// it does not hear.
const UNKNOWN: &str = "unknown";

/// A reader of what the mirror holds. It has no copy of the routes: each message of its list is made of what is held then.
pub struct Seen {
    /// Where the follower stood when the list began.
    pub view: FollowerView,
    mirror: Mirror,
    _place: OwnedSemaphorePermit,
}

impl Seen {
    /// What the mirror holds; nothing where it was not read yet, or where there is none.
    ///
    /// # Errors
    /// `DATA_LOSS` where something in the store cannot be understood: a takeover would fail over it too. `RESOURCE_EXHAUSTED` where too
    /// many read already.
    pub fn in_mirror(mirror: Option<&Mirror>, keys: &Keys) -> Result<Option<Seen>, Status> {
        let Some((mirror, (unreadable, view))) =
            mirror.and_then(|mirror| Some((mirror, mirror.look(State::unreadable_alone)?)))
        else {
            return Ok(None);
        };
        understand(keys, unreadable)?;
        let Some(place) = mirror.place() else {
            return Err(Status::resource_exhausted(format!(
                "{LISTS} lists are read from this replica already; ask another one, or the leader"
            )));
        };
        Ok(Some(Seen { view, mirror: mirror.clone(), _place: place }))
    }

    /// A message's worth of its regions above this one, or of those of the nodes with one id, in the order of their ids.
    ///
    /// # Errors
    /// `UNAVAILABLE` where this replica has begun to lead.
    pub fn regions(&self, on: Option<u64>, after: Option<RegionId>) -> Result<Vec<admin::Region>, Status> {
        let part = self.mirror.look(|state| part(state, on, after));
        part.map(|(regions, _)| regions).ok_or_else(not_any_more)
    }

    /// Its nodes, in the order of role, cluster and id.
    ///
    /// # Errors
    /// As for its regions; and `DATA_LOSS`.
    pub fn nodes(&self, keys: &Keys) -> Result<Vec<admin::Node>, Status> {
        let counted = |state: &State| {
            let regions = state.routes.iter().map(|(node, regions)| (*node, as_u64(regions.len())));
            (state.without_routes(), regions.collect())
        };
        let ((state, regions), _) = self.mirror.look(counted).ok_or_else(not_any_more)?;
        let known = understand(keys, state)?;
        let nodes: BTreeMap<NodeKey, Box<Node>> = known.nodes.into_iter().collect();
        Ok(Nodes { nodes, regions, agenda: known.agenda }.listed())
    }
}

fn not_any_more() -> Status {
    Status::unavailable("this replica begins to lead; the list has not come to its end")
}

fn understand(keys: &Keys, state: State) -> Result<LoadedState, Status> {
    inherit(keys, state).map_err(|error| Status::data_loss(error.to_string()))
}

fn part(state: &State, on: Option<u64>, after: Option<RegionId>) -> Vec<admin::Region> {
    let nodes = state.routes.keys().copied().filter(|key| on.is_none_or(|id| id == key.id.0));
    let next = |key: &NodeKey, after| {
        let held = state.routes.get(key)?;
        held.iter_after(after).next().map(|(region, _)| *region)
    };
    let described = merged(nodes, next, after, CHUNK).into_iter().filter_map(|(id, key)| {
        let region = state.routes.get(&key)?.get(&id)?;
        Some(admin::Region {
            region_id: id.0,
            cluster_id: key.cluster.0,
            node_id: key.id.0,
            node_addr: state.addr(&key).unwrap_or_default().to_owned(),
            epoch: region.epoch.0,
            writable: false,
            state: UNKNOWN.to_owned(),
            created_at_ms: region.created_at_ms,
            reason: region.about.reason.clone(),
            group: region.group().map(|group| (**group).to_owned()).unwrap_or_default(),
            storage: region.about.storage.as_deref().unwrap_or(state.storage(&key)).to_owned(),
            ..admin::Region::default()
        })
    });
    described.collect()
}

/// What is known of nodes at one revision.
struct Nodes {
    nodes: BTreeMap<NodeKey, Box<Node>>,
    /// How many regions each one has.
    regions: HashMap<NodeKey, u64>,
    agenda: PendingWork,
}

impl Nodes {
    fn listed(&self) -> Vec<admin::Node> {
        let nodes = self.nodes.iter().map(|(key, node)| {
            let process = node.process.unwrap_or_default();
            let is_datanode = key.role == Role::Datanode;
            let restarting_ms = self.order(key).map_or(0, |order| match order.restarting_left_ms {
                // An older version has stored nothing but its wall clock.
                0 => order.restarting_until_ms.saturating_sub(wall_clock_ms()),
                left_ms => left_ms,
            });
            admin::Node {
                node_id: key.id.0,
                cluster_id: key.cluster.0,
                role: key.role.name().to_owned(),
                addr: node.addr.clone(),
                node_epoch: process.epoch,
                incarnation_nonce: process.nonce,
                connected: false,
                last_activity_ms: node.last_activity_ms,
                regions: self.regions.get(key).copied().unwrap_or_default(),
                regions_writable: 0,
                persisted_stats: 0,
                version: node.version.clone(),
                persisted_term: node.offered_term.0,
                hostname: node.hostname.clone(),
                zone: node.zone.clone(),
                host: node.host.clone(),
                weight: node.capacity(),
                health: if is_datanode { UNKNOWN.to_owned() } else { String::new() },
                duty: if is_datanode { self.duty(key).to_owned() } else { String::new() },
                heartbeats: 0,
                restarting_ms,
                storage: node.storage.to_string(),
                ..admin::Node::default()
            }
        });
        nodes.collect()
    }

    fn order(&self, node: &NodeKey) -> Option<&NodeOrderRecord> {
        let orders = &self.agenda.node_orders;
        let at = orders.binary_search_by_key(node, |(key, _)| *key).ok()?;
        orders.get(at).map(|(_, held)| &held.value)
    }

    /// What an operator wants of a datanode.
    fn duty(&self, node: &NodeKey) -> &'static str {
        let is_drained = self.agenda.procedures.iter().any(|held| {
            let of_cluster = held.value.cluster_id == node.cluster.0;
            of_cluster && matches!(&held.value.kind, Some(Kind::Drain(drain)) if drain.node_id == node.id.0)
        });
        match self.order(node) {
            _ if is_drained => "draining",
            Some(order) if order.cordoned => "cordoned",
            _ => "open",
        }
    }
}
