//! Lists nodes and regions on a standby, from its mirror of the store.
//!
//! The lists show the state that this replica would take over with. Only the leader knows which nodes are
//! connected and which leases are valid.

use std::collections::{BTreeMap, HashMap};

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::id::{NodeKey, RegionId, Role};
use metasrv_leader::{LoadedState, Node, PendingWork, build_state};
use metasrv_proto::admin::procedure_record::Kind;
use metasrv_proto::admin::{self, FollowerView, NodeOrderRecord};
use metasrv_store::mirror::state::MirroredState;
use metasrv_store::mirror::{MAX_CONCURRENT_LISTS, Mirror};
use metasrv_store::schema::keys::Keys;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::nodes::{CHUNK_SIZE, as_u64};
use super::regions::merge_regions;

/// The region state and node health that a standby reports, because it receives no heartbeats.
const UNKNOWN: &str = "unknown";

/// Reads node and region lists from a standby's mirror. The routes are not copied: each message is built from
/// the mirror's current state.
pub struct StandbyReader {
    /// The mirror's revision and age when the list began.
    pub view: FollowerView,
    mirror: Mirror,
    _permit: OwnedSemaphorePermit,
}

impl StandbyReader {
    /// Opens a reader on the mirror. Returns `None` if there is no mirror, or it has not been loaded yet.
    ///
    /// # Errors
    /// Returns `DATA_LOSS` if a stored record cannot be decoded, which would also fail a takeover. Returns
    /// `RESOURCE_EXHAUSTED` if too many lists are being read.
    pub fn open(mirror: Option<&Mirror>, keys: &Keys) -> Result<Option<StandbyReader>, Status> {
        let Some((mirror, (unreadable, view))) =
            mirror.and_then(|mirror| Some((mirror, mirror.with_state(MirroredState::only_unreadable)?)))
        else {
            return Ok(None);
        };
        decode_state(keys, unreadable)?;
        let Some(place) = mirror.try_acquire_list_permit() else {
            return Err(Status::resource_exhausted(format!(
                "this standby is already serving {MAX_CONCURRENT_LISTS} lists; retry, or use another replica"
            )));
        };
        Ok(Some(StandbyReader { view, mirror: mirror.clone(), _permit: place }))
    }

    /// Returns one page of regions above `after`, sorted by id. If `on` is set, includes only the regions on
    /// nodes with that id.
    ///
    /// # Errors
    /// Returns `UNAVAILABLE` if this replica has become leader.
    pub fn regions(&self, on: Option<u64>, after: Option<RegionId>) -> Result<Vec<admin::Region>, Status> {
        let part = self.mirror.with_state(|state| region_page(state, on, after));
        part.map(|(regions, _)| regions).ok_or_else(became_leader_status)
    }

    /// Returns all nodes, sorted by role, cluster and id.
    ///
    /// # Errors
    /// Returns `UNAVAILABLE` if this replica has become leader, and `DATA_LOSS` if a stored record cannot be
    /// decoded.
    pub fn nodes(&self, keys: &Keys) -> Result<Vec<admin::Node>, Status> {
        let counted = |state: &MirroredState| {
            let regions = state.routes.iter().map(|(node, regions)| (*node, as_u64(regions.len())));
            (state.without_routes(), regions.collect())
        };
        let ((state, regions), _) = self.mirror.with_state(counted).ok_or_else(became_leader_status)?;
        let known = decode_state(keys, state)?;
        let nodes: BTreeMap<NodeKey, Box<Node>> = known.nodes.into_iter().collect();
        Ok(StoredNodes { nodes, regions, agenda: known.pending_work }.to_list())
    }
}

fn became_leader_status() -> Status {
    Status::unavailable("the list is incomplete because this standby became the leader; retry the request")
}

fn decode_state(keys: &Keys, state: MirroredState) -> Result<LoadedState, Status> {
    build_state(keys, state).map_err(|error| Status::data_loss(error.to_string()))
}

fn region_page(state: &MirroredState, on: Option<u64>, after: Option<RegionId>) -> Vec<admin::Region> {
    let nodes = state.routes.keys().copied().filter(|key| on.is_none_or(|id| id == key.id.0));
    let next = |key: &NodeKey, after| {
        let held = state.routes.get(key)?;
        held.iter_after(after).next().map(|(region, _)| *region)
    };
    let described = merge_regions(nodes, next, after, CHUNK_SIZE).into_iter().filter_map(|(id, key)| {
        let region = state.routes.get(&key)?.get(&id)?;
        let placement = state.placements.get(&id).map(|held| &held.value);
        let wanted_followers = match region.range().and(region.group()) {
            Some(name) => {
                state.keyspaces.get(&**name).and_then(|it| Some(it.value.settings.as_ref()?.followers))
            }
            None => placement.map(|placement| placement.followers),
        };
        let followers = placement.iter().flat_map(|it| &it.node_ids).filter(|node| **node != key.id.0);
        let unknown = |node: &u64| admin::RegionFollower {
            node_id: *node,
            state: UNKNOWN.to_owned(),
            ..Default::default()
        };
        Some(admin::Region {
            region_id: id.0,
            cluster_id: key.cluster.0,
            node_id: key.id.0,
            node_addr: state.addr(&key).unwrap_or_default().to_owned(),
            epoch: region.epoch.0,
            writable: false,
            state: UNKNOWN.to_owned(),
            created_at_ms: region.created_at_ms,
            reason: region.attributes.reason.clone(),
            pinned: region.attributes.pinned,
            group: region.group().map(|group| (**group).to_owned()).unwrap_or_default(),
            storage: region.attributes.storage.as_deref().unwrap_or(state.storage(&key)).to_owned(),
            range: region.range().map(|range| range.unpack()),
            wanted_followers: wanted_followers.unwrap_or(0),
            followers: followers.map(unknown).collect(),
            ..admin::Region::default()
        })
    });
    described.collect()
}

/// The stored state of all nodes at one revision.
struct StoredNodes {
    nodes: BTreeMap<NodeKey, Box<Node>>,
    /// Number of regions routed to each node.
    regions: HashMap<NodeKey, u64>,
    agenda: PendingWork,
}

impl StoredNodes {
    fn to_list(&self) -> Vec<admin::Node> {
        let nodes = self.nodes.iter().map(|(key, node)| {
            let process = node.labels.sender().unwrap_or_default();
            let is_datanode = key.role == Role::Datanode;
            let restarting_ms =
                self.operator_setting(key).map_or(0, |order| match order.restarting_left_ms {
                    // Older versions stored only a wall-clock deadline.
                    0 => order.restarting_until_ms.saturating_sub(wall_clock_ms()),
                    left_ms => left_ms,
                });
            admin::Node {
                node_id: key.id.0,
                cluster_id: key.cluster.0,
                role: key.role.name().to_owned(),
                addr: node.labels.addr().to_owned(),
                node_epoch: process.epoch,
                incarnation_nonce: process.nonce,
                connected: false,
                last_activity_ms: node.liveness.last_activity_ms(),
                regions: self.regions.get(key).copied().unwrap_or_default(),
                regions_writable: 0,
                persisted_stats: 0,
                version: node.labels.version().to_string(),
                persisted_term: node.lease_record_term().0,
                hostname: node.labels.hostname().to_string(),
                zone: node.labels.zone().to_owned(),
                host: node.labels.host().to_owned(),
                weight: node.labels.capacity(),
                max_regions: node.labels.max_regions(),
                health: if is_datanode { UNKNOWN.to_owned() } else { String::new() },
                duty: if is_datanode { self.duty(key).to_owned() } else { String::new() },
                heartbeats: 0,
                restarting_ms,
                storage: node.storage.id().to_string(),
                ..admin::Node::default()
            }
        });
        nodes.collect()
    }

    fn operator_setting(&self, node: &NodeKey) -> Option<&NodeOrderRecord> {
        let orders = &self.agenda.node_settings;
        let at = orders.binary_search_by_key(node, |(key, _)| *key).ok()?;
        orders.get(at).map(|(_, held)| &held.value)
    }

    /// Returns a datanode's scheduling state: "draining", "cordoned" or "open".
    fn duty(&self, node: &NodeKey) -> &'static str {
        let is_drained = self.agenda.procedures.iter().any(|held| {
            let of_cluster = held.value.cluster_id == node.cluster.0;
            of_cluster && matches!(&held.value.kind, Some(Kind::Drain(drain)) if drain.node_id == node.id.0)
        });
        match self.operator_setting(node) {
            _ if is_drained => "draining",
            Some(order) if order.cordoned => "cordoned",
            _ => "open",
        }
    }
}
