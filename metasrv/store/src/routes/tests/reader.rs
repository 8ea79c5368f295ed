//! Test doubles: a minimal route watch client that follows `docs/build/protocol.md`, and a simulated store
//! that logs its events.

use std::collections::BTreeMap;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_core::procedure::ProcedureId;
use metasrv_proto::admin::procedure_record::Kind;
use metasrv_proto::admin::{
    InstallationRecord, MigrationRecord, NodeLeaseRecord, NodeRecord, PlacementRecord, ProcedureRecord,
    RouteFollower, RouteRecord, RouteState, WatchRoutesResponse,
};
use prost::Message;

use super::super::cursor::{Cursor, NextMessage};
use super::super::table::RouteTableState;
use crate::schema::keys::Keys;
use crate::schema::record::encode;
use crate::store::reflector::Event;
use crate::store::{Page, Record};

/// Installation id used by all route tests.
pub const INSTALLATION: u64 = 7;

pub fn keys() -> Keys {
    Keys::new("/m")
}

/// A client's view of a route: node id, address, epoch, group label, state, followers and zone.
pub type RouteView = (u64, String, u64, String, RouteState, Vec<RouteFollower>, String);

/// A simulated store that logs each change as a watch event.
#[derive(Clone, Default)]
pub struct SimulatedStore {
    pub revision: i64,
    records: BTreeMap<String, Record>,
    pub log: Vec<Event>,
}

impl SimulatedStore {
    pub fn new() -> SimulatedStore {
        let mut events = SimulatedStore::default();
        events.put(
            keys().installation(),
            &InstallationRecord { installation: INSTALLATION, ..Default::default() },
        );
        events
    }

    pub fn put<M: Message>(&mut self, key: String, value: &M) {
        self.put_bytes(key, encode(value));
    }

    pub fn put_bytes(&mut self, key: String, value: Vec<u8>) {
        self.revision += 1;
        let record = Record { key, value, create_revision: 1, mod_revision: self.revision };
        self.records.insert(record.key.clone(), record.clone());
        self.log.push(Event::Put(record));
    }

    /// Applies previously logged events to the store.
    pub fn replay(&mut self, log: &[Event]) {
        for event in log {
            match event {
                Event::Put(record) => drop(self.records.insert(record.key.clone(), record.clone())),
                Event::Deleted { key, .. } => drop(self.records.remove(key)),
            }
            self.revision = event.revision();
            self.log.push(event.clone());
        }
    }

    /// Writes a route in cluster 0.
    pub fn route(&mut self, region: u64, node_id: u64, epoch: u64, group: &str) {
        let route = RouteRecord { node_id, epoch, group: group.to_owned(), ..RouteRecord::default() };
        self.put(keys().region(RegionId(region)), &route);
    }

    pub fn drop_route(&mut self, region: u64) {
        self.delete(keys().region(RegionId(region)));
    }

    fn delete(&mut self, key: String) {
        self.revision += 1;
        self.records.remove(&key);
        self.log.push(Event::Deleted { key, revision: self.revision });
    }

    /// Writes the record of a running node process with this address.
    pub fn address(&mut self, node: u64, addr: &str) {
        let node = NodeKey::datanode(ClusterId(0), NodeId(node));
        self.put(keys().node(&node), &NodeRecord { addr: addr.to_owned(), ..NodeRecord::default() });
    }

    /// Writes a node's lease record with this zone and no address.
    pub fn zone(&mut self, node: u64, zone: &str) {
        let node = NodeKey::datanode(ClusterId(0), NodeId(node));
        self.put(keys().lease(&node), &NodeLeaseRecord { zone: zone.to_owned(), ..Default::default() });
    }

    /// Deletes both records of a node.
    pub fn remove(&mut self, node: u64) {
        let node = NodeKey::datanode(ClusterId(0), NodeId(node));
        self.delete(keys().node(&node));
        self.delete(keys().lease(&node));
    }

    /// Writes a region's placement record, or deletes it if `nodes` is empty.
    pub fn place(&mut self, region: u64, nodes: &[u64]) {
        let key = keys().placement(RegionId(region));
        match nodes {
            [] => self.delete(key),
            _ => self.put(key, &PlacementRecord { node_ids: nodes.to_vec(), ..Default::default() }),
        }
    }

    /// Decodes the record under `key`. Returns the default if it is missing or undecodable.
    fn get<M: Message + Default>(&self, key: &str) -> M {
        self.records
            .get(key)
            .and_then(|record| crate::schema::record::decode(record).ok())
            .unwrap_or_default()
    }

    /// Marks a node's process as exited.
    pub fn end(&mut self, node: u64) {
        let key = keys().node(&NodeKey::datanode(ClusterId(0), NodeId(node)));
        let record = self.records.get(&key).map(|record| crate::schema::record::decode(record).unwrap());
        self.put(key, &NodeRecord { ended: "signal 9".to_owned(), ..record.unwrap_or_default() });
    }

    /// Writes a migration record for a region. The procedure id equals the region id.
    pub fn migrate(&mut self, region_id: u64, to_node: u64) {
        let migration = MigrationRecord { region_id, to_node, ..Default::default() };
        let record = ProcedureRecord { kind: Some(Kind::Migration(migration)), ..Default::default() };
        self.put(keys().procedure(ProcedureId(region_id)), &record);
    }

    /// Deletes the migration record of a region.
    pub fn migrated(&mut self, region: u64) {
        self.delete(keys().procedure(ProcedureId(region)));
    }

    pub fn page(&self) -> Page {
        Page { records: self.records.values().cloned().collect(), revision: self.revision }
    }

    /// Returns the events after `revision`.
    pub fn after(&self, revision: i64) -> &[Event] {
        &self.log[self.log.partition_point(|event| event.revision() <= revision)..]
    }

    /// Returns the routes that an up-to-date client should have.
    pub fn expected_routes(&self) -> BTreeMap<u64, RouteView> {
        let (mut nodes, mut moves) = (BTreeMap::new(), BTreeMap::new());
        for record in self.records.values() {
            if let Some(node) = keys().parse_node(&record.key) {
                let process: NodeRecord = crate::schema::record::decode(record).unwrap();
                nodes.insert(node.id.0, process);
            } else if keys().parse_procedure(&record.key).is_some() {
                let record: ProcedureRecord = crate::schema::record::decode(record).unwrap();
                let Some(Kind::Migration(migration)) = record.kind else { continue };
                moves.insert(migration.region_id, migration.to_node);
            }
        }
        let routes = self.records.values().filter_map(|record| {
            let region = keys().parse_region(&record.key)?;
            let route: RouteRecord = crate::schema::record::decode(record).unwrap();
            let node = nodes.get(&route.node_id).cloned().unwrap_or_default();
            let target = moves.get(&region.0).copied().filter(|target| *target != route.node_id);
            let state = match target {
                _ if !node.ended.is_empty() => RouteState::LeaderEnded,
                Some(_) => RouteState::Moving,
                None => RouteState::Serving,
            };
            let key = |id| NodeKey::datanode(ClusterId(0), NodeId(id));
            let zone = |id| self.get::<NodeLeaseRecord>(&keys().lease(&key(id))).zone;
            let placed = self.get::<PlacementRecord>(&keys().placement(region)).node_ids;
            let mut followers: Vec<RouteFollower> = Vec::new();
            for node_id in target.into_iter().chain(placed.clone()).filter(|id| *id != route.node_id) {
                if followers.iter().all(|follower| follower.node_id != node_id) {
                    let node_addr = nodes.get(&node_id).cloned().unwrap_or_default().addr;
                    let tails = placed.contains(&node_id);
                    let zone = if tails { zone(node_id) } else { String::new() };
                    followers.push(RouteFollower { node_id, node_addr, zone, tails });
                }
            }
            let zone = if followers.iter().any(|it| it.tails) { zone(route.node_id) } else { String::new() };
            Some((region.0, (route.node_id, node.addr, route.epoch, route.group, state, followers, zone)))
        });
        routes.collect()
    }

    /// Applies all events that the route table has not received yet.
    pub fn deliver_to(&self, board: &mut RouteTableState) {
        board.apply(&keys(), self.after(board.held)).unwrap();
    }
}

/// A minimal route watch client that validates each message.
#[derive(Default)]
pub struct Reader {
    pub routes: BTreeMap<u64, RouteView>,
    pub revision: u64,
    /// The routes of a snapshot that is not complete yet.
    staged: Option<BTreeMap<u64, RouteView>>,
    pub complete: bool,
    pub snapshots: usize,
    /// The (region, epoch) pairs in the order in which they were received.
    pub received: Vec<(u64, u64)>,
}

impl Reader {
    pub fn take(&mut self, message: &WatchRoutesResponse) {
        assert_eq!(message.installation, INSTALLATION);
        if message.snapshot && self.staged.is_none() {
            self.staged = Some(BTreeMap::new());
            self.snapshots += 1;
        }
        assert!(message.snapshot || self.staged.is_none(), "a snapshot goes on to its end");
        let routes = self.staged.as_mut().unwrap_or(&mut self.routes);
        for route in &message.changed {
            let (followers, zone) = (route.followers.clone(), route.zone.clone());
            let (addr, group) = (route.node_addr.clone(), route.group.clone());
            let known = (route.node_id, addr, route.epoch, group, route.state(), followers, zone);
            let before = routes.insert(route.region_id, known);
            assert!(before.is_none_or(|before| before.2 <= route.epoch), "an epoch went back: {route:?}");
            self.received.push((route.region_id, route.epoch));
        }
        for region in &message.dropped_region_ids {
            routes.remove(region);
        }
        self.complete = message.complete;
        if message.complete
            && let Some(staged) = self.staged.take()
        {
            self.routes = staged;
        }
        assert!(self.staged.is_none() || message.revision == 0, "half a snapshot has no revision");
        if message.revision > 0 {
            self.revision = message.revision;
        }
    }

    /// Simulates a broken stream, which discards an incomplete snapshot.
    pub fn disconnect(&mut self) {
        self.staged = None;
    }

    /// Reads messages until none is left, or the snapshot cannot be completed.
    pub fn drain(&mut self, board: &RouteTableState, cursor: &mut Cursor) -> NextMessage {
        loop {
            match board.advance(cursor) {
                NextMessage::Message(message) => self.take(&message),
                other => return other,
            }
        }
    }

    /// Starts a new stream from the client's last revision.
    pub fn connect(&mut self, board: &RouteTableState) -> Cursor {
        self.disconnect();
        board.begin(ClusterId(0), i64::try_from(self.revision).unwrap(), INSTALLATION).0
    }
}
