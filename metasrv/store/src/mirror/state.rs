//! The decoded metadata that a new leader starts from, at one store revision. This module does no I/O and
//! reads no clock.
//!
//! | field | keys | content |
//! | --- | --- | --- |
//! | processes | `node/…` | the process of each node that may be granted leases |
//! | leases | `lease/…` | the last heartbeat of each node |
//! | routes | `region/…` | the regions of each node, in the leader's own format, so that a takeover can move them |
//! | settings | `order/…` | operator settings for nodes, failover and balancing |
//! | fencing | `order/fencing` | whether datanodes may write past their leases |
//! | keyspaces | `keyspace/…` | the keyspaces, and whether they are complete |
//! | placements | `placement/…` | the datanodes that keep a copy of each region with followers |
//! | procedures | `procedure/…` | running migrations and drains |
//! | sequence | `sequence/region` | the last allocated region id |
//! | fences | `election/…` | the revisions and the term of each election key |
//!
//! Undecodable records are tracked separately. A leader continues without them, unless a newer version wrote
//! them.

use std::collections::{BTreeMap, HashMap, HashSet};

use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId, Term};
use metasrv_core::procedure::ProcedureId;
use metasrv_core::region_map::RegionMap;
use metasrv_proto::admin::{
    BalanceOrderRecord, CandidateRecord, CounterRecord, FailoverOrderRecord, KeyspaceRecord, NodeLeaseRecord,
    NodeOrderRecord, NodeRecord, PlacementRecord, ProcedureRecord, RouteRecord,
};
use prost::Message;
use roaring::RoaringTreemap;

use super::region_index::RegionIndex;
use crate::schema::keys::Keys;
use crate::schema::record::{self, RecordError, Versioned};
use crate::schema::region::{AttributeInterner, Region, RouteAttributes};
use crate::schema::storage_kinds::StorageKinds;
use crate::store::Record;
use crate::store::reflector::{Event, OutOfOrder};

/// The revisions and the term of a candidate's election key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CandidateKey {
    /// Revision at which the election key was created.
    pub create_revision: i64,
    /// Revision at which the election key was last modified.
    pub revision: i64,
    /// The term stored in the election key, or 0 if there is none or the value cannot be decoded.
    pub term: Term,
}

impl CandidateKey {
    fn from_record(stored: &Record) -> CandidateKey {
        let term = record::decode::<CandidateRecord>(stored).map_or(0, |candidate| candidate.term);
        let Record { create_revision, mod_revision: revision, .. } = *stored;
        CandidateKey { create_revision, revision, term: Term(term) }
    }
}

/// The reason why a stored record cannot be used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Unreadable {
    /// The key does not match the key scheme.
    Key,
    /// The value is corrupt or has a newer format.
    Record(RecordError),
}

/// The decoded metadata that a new leader starts from, at one store revision.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct MirroredState {
    /// Store revision that this state reflects.
    pub revision: i64,
    /// The record of each node, which names the process that may be granted leases.
    pub processes: HashMap<NodeKey, Versioned<NodeRecord>>,
    /// The lease record of each node.
    pub leases: HashMap<NodeKey, Versioned<NodeLeaseRecord>>,
    /// The routes of all regions, grouped by node.
    pub routes: HashMap<NodeKey, RegionMap<Region>>,
    /// Index from each region to its node.
    pub region_index: RegionIndex,
    /// Interner for the attributes of the routes.
    interner: AttributeInterner,
    /// The counter that holds the last allocated region id.
    pub sequence: Option<Versioned<CounterRecord>>,
    /// Operator settings for each node, such as cordons.
    pub node_settings: HashMap<NodeKey, Versioned<NodeOrderRecord>>,
    /// Operator settings that apply to all failovers.
    pub failover_settings: Option<Versioned<FailoverOrderRecord>>,
    /// The operator setting for automatic balancing.
    pub balance_settings: Option<Versioned<BalanceOrderRecord>>,
    /// The records that tell which storages fence.
    pub fencing: StorageKinds,
    /// The keyspace records, by name.
    pub keyspaces: BTreeMap<String, Versioned<KeyspaceRecord>>,
    /// The datanodes that keep a copy of each region with followers.
    pub placements: HashMap<RegionId, Versioned<PlacementRecord>>,
    /// The running migrations and drains, by id.
    pub procedures: BTreeMap<ProcedureId, Versioned<ProcedureRecord>>,
    /// The candidates in the leader election, by election key.
    pub fences: HashMap<String, CandidateKey>,
    /// The mod revision and the error of each undecodable record, by key.
    pub unreadable: BTreeMap<String, (i64, Unreadable)>,
}

impl MirroredState {
    /// Builds the state from listed records. Ignores keys that a leader does not load.
    pub fn from_records<'a>(
        keys: &Keys,
        revision: i64,
        records: impl IntoIterator<Item = &'a Record>,
    ) -> MirroredState {
        let mut state = MirroredState { revision, ..MirroredState::default() };
        state.extend(keys, records);
        state
    }

    /// Adds listed records to the state. Ignores keys that a leader does not load.
    pub fn extend<'a>(&mut self, keys: &Keys, records: impl IntoIterator<Item = &'a Record>) {
        for record in records {
            self.put(keys, record);
        }
    }

    /// Applies watch events, which must be in revision order and contain only complete revisions.
    ///
    /// # Errors
    /// [`OutOfOrder`] if the events do not follow the current revision. The state must then be discarded.
    pub fn apply(&mut self, keys: &Keys, events: &[Event]) -> Result<(), OutOfOrder> {
        let mut last = None;
        for event in events {
            let revision = event.revision();
            let follows = last.map_or(revision > self.revision, |last| revision >= last);
            if !follows {
                return Err(OutOfOrder { held: last.unwrap_or(self.revision), event: revision });
            }
            last = Some(revision);
            match event {
                Event::Put(record) => self.put(keys, record),
                Event::Deleted { key, .. } => self.remove(keys, key),
            }
        }
        self.revision = last.unwrap_or(self.revision);
        Ok(())
    }

    fn put(&mut self, keys: &Keys, record: &Record) {
        self.remove(keys, &record.key);
        let key = record.key.as_str();
        let unreadable = match KeyKind::from_key(keys, key) {
            KeyKind::Process(node) => decode_into_map(&mut self.processes, node, record),
            KeyKind::Lease(node) => decode_into_map(&mut self.leases, node, record),
            KeyKind::Route(region) => self.insert_route(region, record),
            KeyKind::Placement(region) => decode_into_map(&mut self.placements, region, record),
            KeyKind::Sequence => decode_into_slot(&mut self.sequence, record),
            KeyKind::NodeSettings(node) => decode_into_map(&mut self.node_settings, node, record),
            KeyKind::FailoverSettings => decode_into_slot(&mut self.failover_settings, record),
            KeyKind::BalanceSettings => decode_into_slot(&mut self.balance_settings, record),
            KeyKind::Storage(id) => decode_into_map(&mut self.fencing.storages, id, record),
            KeyKind::Fencing => match record::decode_fencing(record) {
                Ok(value) => {
                    self.fencing.switch = Some(Versioned { value, revision: record.mod_revision });
                    None
                }
                Err(error) => Some(Unreadable::Record(error)),
            },
            KeyKind::Procedure(id) => match record::decode(record) {
                Ok(value) => {
                    self.procedures.insert(id, Versioned { value, revision: record.mod_revision });
                    None
                }
                Err(error) => Some(Unreadable::Record(error)),
            },
            KeyKind::Keyspace => self.insert_keyspace(keys, record),
            KeyKind::Fence => {
                self.fences.insert(key.to_owned(), CandidateKey::from_record(record));
                None
            }
            KeyKind::Unknown => Some(Unreadable::Key),
            KeyKind::Other => None,
        };
        if let Some(unreadable) = unreadable {
            self.unreadable.insert(key.to_owned(), (record.mod_revision, unreadable));
        }
    }

    fn remove(&mut self, keys: &Keys, key: &str) {
        // The map of unreadable records is almost always empty, so this removal is cheap.
        self.unreadable.remove(key);
        match KeyKind::from_key(keys, key) {
            KeyKind::Process(node) => drop(self.processes.remove(&node)),
            KeyKind::Lease(node) => drop(self.leases.remove(&node)),
            KeyKind::Route(region) => self.remove_route(region),
            KeyKind::Placement(region) => drop(self.placements.remove(&region)),
            KeyKind::Sequence => self.sequence = None,
            KeyKind::NodeSettings(node) => drop(self.node_settings.remove(&node)),
            KeyKind::FailoverSettings => self.failover_settings = None,
            KeyKind::BalanceSettings => self.balance_settings = None,
            KeyKind::Fencing => self.fencing.switch = None,
            KeyKind::Storage(id) => drop(self.fencing.storages.remove(&id)),
            KeyKind::Procedure(id) => drop(self.procedures.remove(&id)),
            KeyKind::Keyspace => {
                keys.parse_keyspace(key).and_then(|name| self.keyspaces.remove(name));
            }
            KeyKind::Fence => drop(self.fences.remove(key)),
            KeyKind::Unknown | KeyKind::Other => {}
        }
    }

    /// Returns the number of nodes that have a record, a lease or a route.
    pub fn nodes(&self) -> usize {
        let keys = self.processes.keys().chain(self.leases.keys()).chain(self.routes.keys());
        keys.collect::<HashSet<_>>().len()
    }

    /// Returns a copy that contains only the undecodable records.
    pub fn only_unreadable(&self) -> MirroredState {
        MirroredState {
            revision: self.revision,
            unreadable: self.unreadable.clone(),
            ..MirroredState::default()
        }
    }

    /// Returns a cheap copy without the routes, which make up most of the state. Nodes that have routes keep
    /// an empty entry. Keyspaces, placements, election keys and the region id counter are also omitted.
    pub fn without_routes(&self) -> MirroredState {
        MirroredState {
            revision: self.revision,
            processes: self.processes.clone(),
            leases: self.leases.clone(),
            node_settings: self.node_settings.clone(),
            failover_settings: self.failover_settings.clone(),
            balance_settings: self.balance_settings.clone(),
            fencing: self.fencing.clone(),
            procedures: self.procedures.clone(),
            unreadable: self.unreadable.clone(),
            routes: self.routes.keys().map(|node| (*node, RegionMap::new())).collect(),
            ..MirroredState::default()
        }
    }

    /// Returns a node's address from its lease, or else from its node record.
    pub fn addr(&self, node: &NodeKey) -> Option<&str> {
        let lease = self.leases.get(node).map(|held| held.value.addr.as_str());
        lease.or_else(|| self.processes.get(node).map(|held| held.value.addr.as_str()))
    }

    /// Returns the id of the storage that holds a node's regions, or an empty string if the node reported
    /// none.
    pub fn storage(&self, node: &NodeKey) -> &str {
        self.processes.get(node).map_or("", |held| held.value.storage.as_str())
    }

    /// Returns the node that a region is routed to.
    pub fn node_of(&self, region: RegionId) -> Option<NodeKey> {
        self.region_index.get(region)
    }

    /// Returns the number of regions that have a route.
    pub fn regions(&self) -> usize {
        self.region_index.len()
    }

    fn insert_route(&mut self, id: RegionId, stored: &Record) -> Option<Unreadable> {
        let route: RouteRecord = match record::decode_route(stored) {
            Ok(route) => route,
            Err(error) => return Some(Unreadable::Record(error)),
        };
        let node = NodeKey::datanode(ClusterId(route.cluster_id), NodeId(route.node_id));
        let about = self.interner.intern(RouteAttributes::from_route(&route));
        let region = Region::new(Epoch(route.epoch), stored.mod_revision, route.created_at_ms, about);
        if self.node_of(id).is_some_and(|before| before != node) {
            self.remove_route(id);
        }
        self.region_index.insert(id, node);
        self.routes.entry(node).or_default().insert(id, region);
        None
    }

    fn insert_keyspace(&mut self, keys: &Keys, stored: &Record) -> Option<Unreadable> {
        let Some(name) = keys.parse_keyspace(&stored.key) else { return Some(Unreadable::Key) };
        match record::decode(stored) {
            Ok(value) => {
                self.keyspaces.insert(name.to_owned(), Versioned { value, revision: stored.mod_revision });
                None
            }
            Err(error) => Some(Unreadable::Record(error)),
        }
    }

    fn remove_route(&mut self, id: RegionId) {
        let Some(node) = self.region_index.remove(id) else { return };
        if let Some(regions) = self.routes.get_mut(&node) {
            regions.remove(&id);
            if regions.is_empty() {
                self.routes.remove(&node);
            }
        }
    }
}

/// A list that replaces a [`MirroredState`], page by page.
///
/// Routes and placements make up most of the state, and are replaced in place. Until the list ends, the state
/// therefore has routes of two revisions. The other records are collected here.
#[derive(Default)]
pub(super) struct Reload {
    others: MirroredState,
    /// The regions whose routes were listed.
    routed: RoaringTreemap,
    /// The regions whose placements were listed.
    placed: RoaringTreemap,
}

impl Reload {
    /// Decodes one page of the list.
    pub fn add(&mut self, state: &mut MirroredState, keys: &Keys, records: &[Record]) {
        for record in records {
            let (listed, region, error) = match KeyKind::from_key(keys, &record.key) {
                KeyKind::Route(region) => (&mut self.routed, region, state.insert_route(region, record)),
                KeyKind::Placement(region) => {
                    (&mut self.placed, region, decode_into_map(&mut state.placements, region, record))
                }
                _ => {
                    self.others.put(keys, record);
                    continue;
                }
            };
            match error {
                Some(error) => {
                    drop(self.others.unreadable.insert(record.key.clone(), (record.mod_revision, error)))
                }
                None => drop(listed.insert(region.0)),
            }
        }
    }

    /// Makes `state` equal to the list, which was read at `revision`.
    pub fn finish(self, state: &mut MirroredState, revision: i64) {
        let regions = state.region_index.iter().map(|(region, _)| region);
        let dropped: Vec<RegionId> = regions.filter(|region| !self.routed.contains(region.0)).collect();
        dropped.into_iter().for_each(|region| state.remove_route(region));
        state.placements.retain(|region, _| self.placed.contains(region.0));
        let MirroredState { routes, region_index, interner, placements, .. } = std::mem::take(state);
        *state = MirroredState { revision, routes, region_index, interner, placements, ..self.others };
    }
}

/// The kind of record that a key holds, with the id parsed from the key.
#[derive(Clone, Debug)]
enum KeyKind {
    Process(NodeKey),
    Lease(NodeKey),
    Route(RegionId),
    Placement(RegionId),
    Sequence,
    NodeSettings(NodeKey),
    FailoverSettings,
    BalanceSettings,
    Fencing,
    Storage(String),
    Procedure(ProcedureId),
    /// A keyspace record. The name is parsed from the key separately.
    Keyspace,
    Fence,
    /// A malformed key under a known prefix.
    Unknown,
    /// A key that a new leader does not load.
    Other,
}

impl KeyKind {
    fn from_key(keys: &Keys, key: &str) -> KeyKind {
        if key.starts_with(&keys.leases()) {
            keys.parse_lease(key).map_or(KeyKind::Unknown, KeyKind::Lease)
        } else if key.starts_with(&keys.regions()) {
            keys.parse_region(key).map_or(KeyKind::Unknown, KeyKind::Route)
        } else if key.starts_with(&keys.nodes()) {
            keys.parse_node(key).map_or(KeyKind::Unknown, KeyKind::Process)
        } else if key.starts_with(&keys.all_node_settings()) {
            keys.parse_node_settings(key).map_or(KeyKind::Unknown, KeyKind::NodeSettings)
        } else if key.starts_with(&keys.placements()) {
            keys.parse_placement(key).map_or(KeyKind::Unknown, KeyKind::Placement)
        } else if key.starts_with(&keys.procedures()) {
            keys.parse_procedure(key).map_or(KeyKind::Unknown, KeyKind::Procedure)
        } else if key.starts_with(&keys.keyspaces()) {
            KeyKind::Keyspace
        } else if key == keys.failover_settings() {
            KeyKind::FailoverSettings
        } else if key == keys.balance_settings() {
            KeyKind::BalanceSettings
        } else if key == keys.fencing() {
            KeyKind::Fencing
        } else if let Some(id) = keys.parse_storage(key) {
            KeyKind::Storage(id)
        } else if key == keys.region_sequence() {
            KeyKind::Sequence
        } else if key.strip_prefix(&keys.election()).is_some_and(|rest| rest.starts_with('/')) {
            KeyKind::Fence
        } else {
            KeyKind::Other
        }
    }
}

/// Decodes a record into `map`. Returns the error if decoding fails.
fn decode_into_map<K: Eq + std::hash::Hash, T: Message + Default>(
    map: &mut HashMap<K, Versioned<T>>,
    key: K,
    record: &Record,
) -> Option<Unreadable> {
    match record::decode(record) {
        Ok(value) => {
            map.insert(key, Versioned { value, revision: record.mod_revision });
            None
        }
        Err(error) => Some(Unreadable::Record(error)),
    }
}

/// Decodes a singleton record into `place`. Returns the error if decoding fails.
fn decode_into_slot<T: Message + Default>(
    place: &mut Option<Versioned<T>>,
    record: &Record,
) -> Option<Unreadable> {
    match record::decode(record) {
        Ok(value) => {
            *place = Some(Versioned { value, revision: record.mod_revision });
            None
        }
        Err(error) => Some(Unreadable::Record(error)),
    }
}

#[cfg(test)]
mod tests;
