//! The content of the route table: all routes at one revision, and the recent changes. This module does no
//! I/O and reads no clock.
//!
//! | event in the store | effect on the table |
//! | --- | --- |
//! | a route is written | a change, unless datanode, epoch and label are the same |
//! | a route is deleted | a change that drops the region |
//! | a datanode's process exits | a change for each region that it leads |
//! | a datanode's address or zone changes | a change for each region whose route shows it |
//! | a datanode's records are deleted | its entry is freed later, once no route names it |
//! | a placement record is written or deleted | a change for its region, unless the datanodes are the same |
//! | a migration starts or ends | a change for its region |
//! | a keyspace is written or deleted | visible to lookups, but not streamed |
//! | the store is listed again | the difference becomes changes. A client that then connects with an older revision gets a snapshot |
//! | the store was rolled back (lower revision, lower epoch, or another installation) | a new era starts, and every client gets a snapshot |
//!
//! **Revisions.** Clients receive `revision`, the revision of the last change in the watched range, which
//! every replica's table eventually reaches. The watch resumes from `held`. After a list, `held` is the
//! store's own revision and may be higher. The table is complete up to `held`, but other replicas may never
//! report that number.
//!
//! A route takes 17 bytes, plus 2 to 8 in its datanode's index. A route in a keyspace takes 80 more for its
//! key range, and one with followers about 80 more for its placement.

mod listing;

use std::collections::BTreeMap;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId, Role};
use metasrv_proto::admin::procedure_record::Kind;
use metasrv_proto::admin::{
    InstallationRecord, KeyspaceRecord, NodeLeaseRecord, NodeRecord, PlacementRecord, ProcedureRecord, Route,
    RouteFollower, RouteRecord, RouteState,
};
use metasrv_proto::key::{KeyIndex, PackedRange};
use prost::Message;

use super::addresses::{DatanodeIndex, NodeNumber, RecordKind};
use super::entries::{Entry, PackedRoutes};
use super::labels::Labels;
use super::placements::Placements;
use super::ring::{ChangeRing, RING_CAPACITY, RouteDelta};
use crate::schema::keys::Keys;
use crate::schema::record::{self, RecordError};
use crate::store::Record;
use crate::store::reflector::{Event, OutOfOrder};
pub(super) use listing::Listing;

/// All routes at one store revision, and the recent changes from which clients can resume.
pub struct RouteTableState {
    pub(super) held: i64,
    pub(super) revision: i64,
    pub(super) installation: u64,
    pub(super) restore_nonce: u64,
    pub(super) lineage: u64,
    /// Counter that is incremented whenever everything sent to clients so far becomes invalid.
    pub(super) era: u64,
    pub(super) routes: PackedRoutes,
    pub(super) ring: ChangeRing,
    /// Lowest revision from which a client can resume after a rollback of the store. Lower revisions may have
    /// been used twice.
    ambiguous: i64,
    pub(super) addresses: DatanodeIndex,
    labels: Labels,
    moves: ActiveMigrations,
    placements: Placements,
    pub(super) keyspaces: BTreeMap<String, KeyspaceRecord>,
    pub(super) by_key: KeyIndex,
}

impl Default for RouteTableState {
    fn default() -> RouteTableState {
        RouteTableState::with_capacity(RING_CAPACITY)
    }
}

impl RouteTableState {
    /// Creates an empty table that retains up to `changes` recent changes.
    pub fn with_capacity(changes: usize) -> RouteTableState {
        RouteTableState {
            held: 0,
            revision: 0,
            installation: 0,
            restore_nonce: 0,
            lineage: 0,
            era: 0,
            routes: PackedRoutes::default(),
            ring: ChangeRing::new(changes),
            ambiguous: 0,
            addresses: DatanodeIndex::default(),
            labels: Labels::default(),
            moves: ActiveMigrations::default(),
            placements: Placements::default(),
            keyspaces: BTreeMap::new(),
            by_key: KeyIndex::default(),
        }
    }

    /// Applies watch events, which must contain only complete revisions. Returns the number of route changes.
    ///
    /// # Errors
    /// [`OutOfOrder`] if the events do not follow the table's revision.
    pub fn apply(&mut self, keys: &Keys, events: &[Event]) -> Result<usize, OutOfOrder> {
        self.sweep_datanodes();
        let (mut last, head) = (None, self.ring.head());
        for event in events {
            let revision = event.revision();
            if !last.map_or(revision > self.held, |last| revision >= last) {
                return Err(OutOfOrder { held: last.unwrap_or(self.held), event: revision });
            }
            last = Some(revision);
            match event {
                Event::Put(record) => self.put(keys, record),
                Event::Deleted { key, .. } => {
                    if let Some(region) = keys.parse_region(key) {
                        self.drop_route(region.0, revision);
                    } else if let Some(procedure) = keys.parse_procedure(key) {
                        let region = self.moves.end(procedure.0);
                        self.touch(region, revision);
                    } else if let Some(region) = keys.parse_placement(key) {
                        self.put_placement(region.0, &[], revision);
                    } else if let Some(name) = keys.parse_keyspace(key) {
                        self.keyspaces.remove(name);
                    } else if let Some((node, kind)) = parse_node_key(keys, key) {
                        self.addresses.set_stored(node, kind, false);
                    }
                }
            }
        }
        self.held = last.unwrap_or(self.held);
        self.revision = self.revision.max(self.held);
        Ok(usize::try_from(self.ring.head().saturating_sub(head)).unwrap_or(usize::MAX))
    }

    /// Frees the entries of departed datanodes. Call this before a batch of changes, which clients then get in full.
    fn sweep_datanodes(&mut self) {
        self.ring.evict_before(self.addresses.sweep(self.moves.targets.values().copied()));
    }

    fn put(&mut self, keys: &Keys, record: &Record) {
        let at = record.mod_revision;
        if let Some(region) = keys.parse_region(&record.key) {
            if let Some(route) = read_route(record) {
                // A region's key range changes only together with its epoch, so `put_route` can ignore it.
                self.by_key.set_range(region.0, route.range.as_ref());
                self.put_route(region.0, node_of(&route), route.epoch, &route.group, at);
            }
        } else if let Some(name) = keys.parse_keyspace(&record.key) {
            if let Some(keyspace) = read::<KeyspaceRecord>(record) {
                self.keyspaces.insert(name.to_owned(), keyspace);
            }
        } else if let Some(heard) = decode_node_update(keys, record) {
            self.update_node(&heard, at);
        } else if let Some(region) = keys.parse_placement(&record.key) {
            self.put_placement(region.0, &read_placement(record), at);
        } else if let Some(procedure) = keys.parse_procedure(&record.key) {
            let region = match read::<ProcedureRecord>(record).as_ref().and_then(migration_target) {
                Some((region, to)) => {
                    let to = self.addresses.number(to);
                    self.moves.begin(procedure.0, region, to)
                }
                None => self.moves.end(procedure.0),
            };
            self.touch(region, at);
        } else if record.key == keys.installation()
            && let Some(installation) = read::<InstallationRecord>(record)
        {
            (self.installation, self.restore_nonce) = (installation.installation, installation.restore_nonce);
        }
    }

    fn update_node(&mut self, heard: &NodeUpdate, at: i64) {
        self.addresses.set_stored(heard.node, heard.kind, true);
        let moved = self.addresses.update_address(heard.node, &heard.addr, heard.at);
        let moved =
            heard.has_tls.and_then(|has_tls| self.addresses.set_has_tls(heard.node, has_tls)).or(moved);
        let ended = heard.ended.and_then(|ended| self.addresses.set_ended(heard.node, ended));
        let rezoned = heard.zone.as_ref().and_then(|zone| self.addresses.set_zone(heard.node, zone));
        let Some(number) = moved.or(ended).or(rezoned) else { return };
        let mut regions: Vec<u64> = self.addresses.regions(number).iter().map(|region| region.0).collect();
        if moved.or(ended).is_none() {
            // Only a route with followers shows the zone of its datanode.
            regions.retain(|region| !self.placements.nodes(*region).is_empty());
        }
        if moved.or(rezoned).is_some() {
            let is_in_cluster = |region: &u64| {
                let leader =
                    self.routes.get(RegionId(*region)).and_then(|entry| self.addresses.node(entry.node));
                leader.is_some_and(|leader| leader.cluster == heard.node.cluster)
            };
            regions.extend(self.placements.regions_on(heard.node.id).filter(is_in_cluster));
        }
        if moved.is_some() {
            regions.extend(self.moves.regions_moving_to(number));
        }
        regions.sort_unstable();
        regions.dedup();
        for region in regions {
            self.touch(Some(region), at);
        }
    }

    /// Sets the datanodes that keep a region open. The list is kept even without a route, because a
    /// transaction may write the route after it.
    fn put_placement(&mut self, region: u64, node_ids: &[u64], at: i64) {
        if self.placements.set(region, node_ids) {
            self.touch(Some(region), at);
        }
    }

    /// Records a change of a region at revision `at`, so that its route is sent to clients again.
    fn touch(&mut self, region: Option<u64>, at: i64) {
        if let Some((region, mut entry)) =
            region.and_then(|region| Some((region, self.routes.get(RegionId(region))?)))
        {
            entry.revision = at;
            self.routes.insert(RegionId(region), entry);
            self.ring.push(to_delta(region, &entry));
        }
    }

    fn put_route(&mut self, region: u64, node: NodeKey, epoch: u64, group: &str, at: i64) {
        let node = self.addresses.number(node);
        let before = self.routes.get(RegionId(region));
        if before.is_some_and(|before| {
            before.node == node && before.epoch == epoch && self.labels.text(before.label) == group
        }) {
            return;
        }
        // Acquire the new label before releasing the old one, because they are usually the same.
        let label = self.labels.acquire(group, self.ring.first());
        let entry = Entry { epoch, revision: at, node, label };
        self.routes.insert(RegionId(region), entry);
        self.ring.push(to_delta(region, &entry));
        self.addresses.add_region(node, RegionId(region));
        if let Some(before) = before {
            if before.node != node {
                self.addresses.remove_region(before.node, RegionId(region), self.ring.head());
            }
            self.labels.release(before.label, self.ring.head());
        }
    }

    fn drop_route(&mut self, region: u64, at: i64) {
        let Some(entry) = self.routes.remove(RegionId(region)) else { return };
        self.by_key.set_range(region, None);
        self.ring.push(RouteDelta { dropped: true, ..to_delta(region, &Entry { revision: at, ..entry }) });
        self.addresses.remove_region(entry.node, RegionId(region), self.ring.head());
        self.labels.release(entry.label, self.ring.head());
    }

    /// Returns a region's route in API form, whichever cluster the region belongs to.
    pub(super) fn route_of(&self, region: RegionId) -> Option<Route> {
        let entry = &self.routes.get(region)?;
        self.route_to_proto(self.addresses.node(entry.node)?.cluster, region.0, entry)
    }

    /// Converts a route to its API form. Returns `None` if its datanode is not in `cluster`.
    pub(super) fn route_to_proto(&self, cluster: ClusterId, region: u64, entry: &Entry) -> Option<Route> {
        let node = self.addresses.node(entry.node).filter(|node| node.cluster == cluster)?;
        // For clients, a migration is over once the route names the target.
        let target = self.moves.target(region).filter(|target| *target != entry.node);
        let state = match target {
            _ if self.addresses.has_ended(entry.node) => RouteState::LeaderEnded,
            Some(_) => RouteState::Moving,
            None => RouteState::Serving,
        };
        let followers = self.followers(region, node, target);
        let has_followers = followers.iter().any(|follower| follower.tails);
        Some(Route {
            region_id: region,
            node_id: node.id.0,
            node_addr: self.addresses.addr(entry.node).to_owned(),
            node_has_tls: self.addresses.has_tls(entry.node),
            epoch: entry.epoch,
            group: self.labels.text(entry.label).to_owned(),
            revision: unsigned(entry.revision),
            state: state.into(),
            followers,
            range: self.by_key.range(region).map(PackedRange::unpack),
            zone: if has_followers { self.addresses.zone(entry.node) } else { "" }.to_owned(),
        })
    }

    /// Returns the target of a region's migration, then the other datanodes of its placement record except
    /// `leader`.
    fn followers(&self, region: u64, leader: NodeKey, target: Option<NodeNumber>) -> Vec<RouteFollower> {
        let target = target.and_then(|target| self.addresses.node(target)).map(|target| target.id);
        let placed = self.placements.nodes(region);
        let others = placed.iter().copied().filter(|node| *node != leader.id && Some(*node) != target);
        let to_proto = |node: NodeId| {
            let (number, tails) =
                (self.addresses.find(NodeKey::datanode(leader.cluster, node)), placed.contains(&node));
            RouteFollower {
                node_id: node.0,
                node_addr: number.map_or("", |number| self.addresses.addr(number)).to_owned(),
                zone: number.filter(|_| tails).map_or("", |number| self.addresses.zone(number)).to_owned(),
                tails,
            }
        };
        target.into_iter().chain(others).map(to_proto).collect()
    }

    /// Returns whether a change concerns a region of `cluster`.
    pub(super) fn is_in_cluster(&self, cluster: ClusterId, change: &RouteDelta) -> bool {
        self.addresses.node(change.node).is_some_and(|node| node.cluster == cluster)
    }
}

/// A datanode's address, attributes and process state, taken from its node record or lease record.
struct NodeUpdate {
    node: NodeKey,
    kind: RecordKind,
    addr: String,
    at: i64,
    /// Whether the process has exited. `None` for a lease record, which does not carry that.
    ended: Option<bool>,
    /// The datanode's zone. `None` for a node record, which does not carry it.
    zone: Option<String>,
    /// Whether the datanode's port expects TLS. `None` for a node record, which does not carry that.
    has_tls: Option<bool>,
}

fn to_delta(region: u64, entry: &Entry) -> RouteDelta {
    let Entry { epoch, revision, node, label } = *entry;
    RouteDelta { revision, region, epoch, node, label, dropped: false }
}

fn node_of(route: &RouteRecord) -> NodeKey {
    NodeKey::datanode(ClusterId(route.cluster_id), NodeId(route.node_id))
}

/// Returns the datanode that a key belongs to, and the kind of its record.
fn parse_node_key(keys: &Keys, key: &str) -> Option<(NodeKey, RecordKind)> {
    let lease = keys.parse_lease(key).map(|node| (node, RecordKind::Lease));
    lease
        .or_else(|| Some((keys.parse_node(key)?, RecordKind::Node)))
        .filter(|(node, _)| node.role == Role::Datanode)
}

fn decode_node_update(keys: &Keys, record: &Record) -> Option<NodeUpdate> {
    let ((node, kind), at) = (parse_node_key(keys, &record.key)?, record.mod_revision);
    let (addr, ended, zone, has_tls) = match kind {
        RecordKind::Lease => {
            read::<NodeLeaseRecord>(record).map(|it| (it.addr, None, Some(it.zone), Some(it.port_has_tls)))?
        }
        RecordKind::Node => {
            read::<NodeRecord>(record).map(|it| (it.addr, Some(!it.ended.is_empty()), None, None))?
        }
    };
    Some(NodeUpdate { node, kind, addr, at, ended, zone, has_tls })
}

/// Returns the region and the target datanode of a migration, or `None` for any other procedure.
fn migration_target(record: &ProcedureRecord) -> Option<(u64, NodeKey)> {
    match &record.kind {
        Some(Kind::Migration(migration)) => {
            let to = NodeKey::datanode(ClusterId(record.cluster_id), NodeId(migration.to_node));
            Some((migration.region_id, to))
        }
        _ => None,
    }
}

/// Decodes a record, or logs an error and returns `None`. The route table skips a record of a newer format,
/// whereas a new leader reports it and refuses to lead.
fn read<M: Message + Default>(record: &Record) -> Option<M> {
    log_if_undecodable(record::decode(record))
}

fn read_route(record: &Record) -> Option<RouteRecord> {
    log_if_undecodable(record::decode_route(record))
}

/// Returns the node ids of a placement record. An undecodable record counts as absent.
fn read_placement(record: &Record) -> Vec<u64> {
    read::<PlacementRecord>(record).map(|placement| placement.node_ids).unwrap_or_default()
}

fn log_if_undecodable<M>(decoded: Result<M, RecordError>) -> Option<M> {
    decoded
        .inspect_err(|error| tracing::error!(%error, "the route table skips a record that cannot be decoded"))
        .ok()
}

/// Converts a store revision to the unsigned form that the API uses.
pub(super) fn unsigned(revision: i64) -> u64 {
    u64::try_from(revision).unwrap_or(0)
}

/// The target datanodes of the running migrations. A region has at most one migration at a time.
#[derive(Clone, Default)]
pub struct ActiveMigrations {
    by_procedure: BTreeMap<u64, u64>,
    targets: BTreeMap<u64, NodeNumber>,
}

impl ActiveMigrations {
    /// Records that a procedure migrates `region` to the datanode `to`. Returns the region if its target
    /// changed.
    pub fn begin(&mut self, procedure: u64, region: u64, to: NodeNumber) -> Option<u64> {
        self.by_procedure.insert(procedure, region);
        (self.targets.insert(region, to) != Some(to)).then_some(region)
    }

    /// Removes a finished procedure. Returns its region if it was a running migration.
    pub fn end(&mut self, procedure: u64) -> Option<u64> {
        let region = self.by_procedure.remove(&procedure)?;
        self.targets.remove(&region).map(|_| region)
    }

    /// Returns the datanode to which a region is being migrated.
    pub fn target(&self, region: u64) -> Option<NodeNumber> {
        self.targets.get(&region).copied()
    }

    /// Returns the regions that are being migrated to a datanode.
    pub fn regions_moving_to(&self, node: NodeNumber) -> impl Iterator<Item = u64> {
        self.targets.iter().filter(move |(_, target)| **target == node).map(|(region, _)| *region)
    }

    /// Returns the regions whose migration targets differ between `self` and `other`.
    pub fn difference(&self, other: &ActiveMigrations) -> Vec<u64> {
        let regions = self.targets.keys().chain(other.targets.keys());
        let mut regions: Vec<u64> =
            regions.filter(|region| self.target(**region) != other.target(**region)).copied().collect();
        regions.sort_unstable();
        regions.dedup();
        regions
    }
}
