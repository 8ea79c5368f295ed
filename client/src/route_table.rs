//! The route table behind a route cache, and the rules for applying watch messages to it. This module does no
//! I/O and reads no clock.
//!
//! | message | effect |
//! | --- | --- |
//! | part of a snapshot | staged; readers see the old routes until the snapshot is complete |
//! | last part of a snapshot | replaces all routes atomically |
//! | changes | applied in order, with drops after updates |
//! | changes with a lower revision or epoch | rejected as a whole; the watcher then requests a snapshot from another replica |
//! | snapshot of another lineage | replaces all routes, whatever its revision |
//! | snapshot with a lower revision | rejected, unless the watch request carried the cached revision, in which case the replica has proof of a rollback |

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::identity::Identity;
use metasrv_proto::admin::{self, WatchRoutesResponse};
use metasrv_proto::key::{KeyIndex, PackedRange};

use crate::copies::Followers;

/// Maximum number of changes in a snapshot that are reported individually. More are reported as
/// [`RouteChange::Replaced`].
const MAX_INDIVIDUAL_CHANGES: usize = 1_024;

/// Number of interned texts, and of datanodes with TLS, below which unused ones are not collected.
const INTERN_GC_THRESHOLD: usize = 1_024;

/// The location of a region: the datanode that owns it, and the epoch of that assignment.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Route {
    /// Id of the region that this route locates.
    pub region_id: u64,
    /// Id of the datanode that owns the region.
    pub node_id: u64,
    /// Address of the writer, as `host:port`. Empty if not known yet.
    pub node_addr: Arc<str>,
    /// Epoch of the assignment. Of two routes for a region, the one with the higher epoch is newer.
    pub epoch: u64,
    /// Name of the region's group, or empty if it has none. For a region of a keyspace, this is the
    /// keyspace's name.
    pub group: Arc<str>,
    /// Store revision of the last change to this route.
    pub revision: u64,
    /// State of the region, as recorded in metasrv's store.
    pub state: RouteState,
    /// Datanodes that have the region open, or are opening it, without the right to write: first the target
    /// of a running migration, then the region's followers. Use `state` to detect a migration.
    pub followers: Vec<RouteFollower>,
    /// The cluster that sent this route. A request that follows the route names it to the datanode.
    pub identity: Identity,
}

impl Route {
    /// Creates the route of a serving region without a group or followers, as a test may need it.
    pub fn new(region_id: u64, node_id: u64, node_addr: &str, epoch: u64) -> Route {
        Route {
            region_id,
            node_id,
            node_addr: node_addr.into(),
            epoch,
            group: Arc::default(),
            revision: 0,
            state: RouteState::Serving,
            followers: Vec::new(),
            identity: Identity::UNKNOWN,
        }
    }

    /// Returns the installation and lineage of the cluster that sent this route.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the region's id as the typed [`RegionId`] that the datanode SDK uses.
    pub fn region(&self) -> RegionId {
        RegionId(self.region_id)
    }

    /// Returns the route's epoch as the typed [`Epoch`] that the datanode SDK uses.
    pub fn epoch(&self) -> Epoch {
        Epoch(self.epoch)
    }
}

/// The state of a region, as recorded in metasrv's store. Only the region's datanode knows whether it can
/// write right now.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum RouteState {
    /// The replica runs a newer version, and reported a state that this client does not know.
    #[default]
    Unknown,
    /// The route's datanode owns the region.
    Serving,
    /// The region is being migrated. Writes are rejected for a few milliseconds of the migration.
    Moving,
    /// The process of the route's datanode has certainly exited. The region is about to fail over.
    LeaderEnded,
}

/// A datanode that has a region open without the right to write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RouteFollower {
    /// Id of the follower's datanode.
    pub node_id: u64,
    /// Address of the follower's datanode, as `host:port`. Empty if not known yet.
    pub node_addr: Arc<str>,
}

/// A change of the cached routes, as delivered by [`RouteCache::watch`](crate::RouteCache::watch).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RouteChange {
    /// A region was created, or its route changed. Holds the new route.
    Changed(Route),
    /// A region no longer exists.
    Dropped {
        /// Id of the region that was removed.
        region_id: u64,
    },
    /// Too many routes changed to report them individually. Read all routes from the cache again.
    Replaced,
}

/// The reason why a watch message was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum RouteUpdateError {
    #[error("received revision {theirs}, which is older than the cached revision {ours}")]
    LowerRevision { ours: u64, theirs: u64 },
    #[error(
        "received a snapshot at revision {theirs} from a replica that has not seen the cached revision \
         {ours}"
    )]
    LowerSnapshot { ours: u64, theirs: u64 },
    #[error("received epoch {theirs} for region {region_id}, which is older than the cached epoch {ours}")]
    LowerEpoch { region_id: u64, ours: u64, theirs: u64 },
    #[error("received route changes in the middle of a snapshot")]
    IncompleteSnapshot,
}

/// The routes of all regions at one store revision, indexed by region id and by key.
#[derive(Default)]
pub(crate) struct RouteTable {
    routes: HashMap<u64, Route>,
    followers: FollowersByRegion,
    /// The datanodes whose latest route announced TLS.
    tls_nodes: HashSet<u64>,
    /// Number of those that had a route at the last collection.
    tls_nodes_in_use: usize,
    revision: u64,
    /// The cluster that sent the latest message.
    sender: Identity,
    /// The cluster that the routes and the revision belong to.
    identity: Identity,
    /// The parts of a snapshot that is still being received.
    staged: Option<PartialSnapshot>,
    /// Whether the watched replica knows the table's revision. Only then is a snapshot with a lower revision
    /// accepted.
    replica_knows_revision: bool,
    by_key: KeyIndex,
    names: KeyspacesByName,
    interned: HashSet<Arc<str>>,
    /// Number of interned strings that were in use at the last collection.
    interned_in_use: usize,
    set_backs: u64,
    snapshots: u64,
}

impl RouteTable {
    pub(crate) fn get(&self, region_id: u64) -> Option<&Route> {
        self.routes.get(&region_id)
    }

    /// Returns the route of the region that contains the position `place` of a keyspace.
    pub(crate) fn find(&self, keyspace: u64, place: &[u8]) -> Option<&Route> {
        self.get(self.by_key.find(keyspace, place)?)
    }

    /// Returns the followers that may serve reads for `route`. Returns `None` if there are none, or if the
    /// table has another epoch, as for a route from a hint.
    pub(crate) fn followers(&self, route: &Route) -> Option<&Arc<Followers>> {
        let is_current = || self.get(route.region_id).is_some_and(|known| known.epoch == route.epoch);
        self.followers.0.get(&route.region_id).filter(|_| is_current())
    }

    pub(crate) fn has_tls(&self, node_id: u64) -> bool {
        self.tls_nodes.contains(&node_id)
    }

    /// Returns whether the table has any region of the keyspace with this id.
    pub(crate) fn has_keyspace(&self, keyspace: u64) -> bool {
        self.by_key.regions(keyspace).next().is_some()
    }

    /// Returns the keyspace that currently has this name, or `None` if none of its regions is known.
    pub(crate) fn keyspace(&self, name: &str) -> Option<KeyspaceIdentity> {
        self.names.0.get(name).copied().filter(|keyspace| self.has_keyspace(keyspace.id))
    }

    /// Like [`RouteTable::find`], but also returns the region's key range.
    pub(crate) fn range_at(&self, keyspace: u64, place: &[u8]) -> Option<(&Route, &PackedRange)> {
        let region_id = self.by_key.find(keyspace, place)?;
        Some((self.get(region_id)?, self.by_key.range(region_id)?))
    }

    pub(crate) fn routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.values()
    }

    pub(crate) fn len(&self) -> usize {
        self.routes.len()
    }

    /// Returns the store revision up to which the table has all changes, or 0 before the first snapshot.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the cluster that the routes and the revision belong to.
    pub(crate) fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns how many snapshots lowered the revision or an epoch, which indicates a rollback of the store.
    pub(crate) fn set_backs(&self) -> u64 {
        self.set_backs
    }

    /// Returns the number of snapshots that were applied.
    pub(crate) fn snapshots(&self) -> u64 {
        self.snapshots
    }

    /// Prepares for a new stream that resumes after the revision `after`. Discards any incomplete snapshot.
    pub(crate) fn begin_stream(&mut self, after: u64) {
        self.staged = None;
        self.replica_knows_revision = after >= self.revision;
    }

    /// Applies a watch message, and returns the changes to report to subscribers.
    pub(crate) fn apply(
        &mut self,
        message: WatchRoutesResponse,
    ) -> Result<Vec<RouteChange>, RouteUpdateError> {
        self.sender = Identity::new(message.installation, message.lineage);
        let WatchRoutesResponse { revision, snapshot, complete, changed, dropped_region_ids, .. } = message;
        self.collect_tls_nodes();
        if !snapshot {
            return self.apply_changes(revision, changed, dropped_region_ids);
        }
        let mut staged = self.staged.take().unwrap_or_default();
        for route in changed {
            staged.by_key.set_range(route.region_id, route.range.as_ref());
            staged.names.insert(&route);
            staged.followers.set(route.region_id, self.convert_followers(&route));
            let route = self.convert_route(route);
            staged.routes.insert(route.region_id, route);
        }
        for region_id in dropped_region_ids {
            staged.by_key.set_range(region_id, None);
            staged.followers.set(region_id, None);
            staged.routes.remove(&region_id);
        }
        if complete {
            return self.apply_snapshot(revision, staged);
        }
        self.staged = Some(staged);
        Ok(Vec::new())
    }

    /// Forgets the datanodes that no route names, once their number may have doubled.
    fn collect_tls_nodes(&mut self) {
        if self.tls_nodes.len() > INTERN_GC_THRESHOLD.max(self.tls_nodes_in_use.saturating_mul(2)) {
            let routes = self.routes.values().chain(self.staged.iter().flat_map(|it| it.routes.values()));
            self.tls_nodes =
                routes.map(|route| route.node_id).filter(|id| self.tls_nodes.contains(id)).collect();
            self.tls_nodes_in_use = self.tls_nodes.len();
        }
    }

    fn apply_changes(
        &mut self,
        revision: u64,
        changed: Vec<admin::Route>,
        dropped: Vec<u64>,
    ) -> Result<Vec<RouteChange>, RouteUpdateError> {
        if self.staged.is_some() {
            return Err(RouteUpdateError::IncompleteSnapshot);
        }
        if revision < self.revision {
            return Err(RouteUpdateError::LowerRevision { ours: self.revision, theirs: revision });
        }
        // Validate all changes before applying any. A partly applied message would be a state that the store
        // never had.
        let mut epochs = HashMap::new();
        for admin::Route { region_id, epoch, .. } in &changed {
            let known = epochs.get(region_id).copied();
            let ours = known.or_else(|| self.get(*region_id).map(|route| route.epoch)).unwrap_or(0);
            if *epoch < ours {
                return Err(RouteUpdateError::LowerEpoch { region_id: *region_id, ours, theirs: *epoch });
            }
            epochs.insert(*region_id, *epoch);
        }
        let mut told = Vec::with_capacity(changed.len().saturating_add(dropped.len()));
        for route in changed {
            self.by_key.set_range(route.region_id, route.range.as_ref());
            self.names.insert(&route);
            let followers = self.convert_followers(&route);
            self.followers.set(route.region_id, followers);
            let route = self.convert_route(route);
            self.routes.insert(route.region_id, route.clone());
            told.push(RouteChange::Changed(route));
        }
        for region_id in dropped {
            self.by_key.set_range(region_id, None);
            self.followers.set(region_id, None);
            if let Some(route) = self.routes.remove(&region_id) {
                if self.keyspace(&route.group).is_none() {
                    self.names.0.remove(&*route.group);
                }
                told.push(RouteChange::Dropped { region_id });
            }
        }
        (self.revision, self.identity) = (revision, self.identity.or(self.sender));
        self.replica_knows_revision = true;
        Ok(told)
    }

    fn apply_snapshot(
        &mut self,
        revision: u64,
        PartialSnapshot { routes: staged, followers, by_key, names }: PartialSnapshot,
    ) -> Result<Vec<RouteChange>, RouteUpdateError> {
        let is_other_cluster = !self.identity.matches(self.sender);
        if revision < self.revision && !self.replica_knows_revision && !is_other_cluster {
            return Err(RouteUpdateError::LowerSnapshot { ours: self.revision, theirs: revision });
        }
        let went_back =
            |route: &Route| self.get(route.region_id).is_some_and(|before| route.epoch < before.epoch);
        if is_other_cluster || revision < self.revision || staged.values().any(went_back) {
            self.set_backs = self.set_backs.saturating_add(1);
        }
        let changed = staged.values().filter(|route| self.get(route.region_id) != Some(route));
        let mut told: Vec<RouteChange> = changed.cloned().map(RouteChange::Changed).collect();
        let dropped = self.routes.keys().filter(|region_id| !staged.contains_key(region_id));
        told.extend(dropped.map(|region_id| RouteChange::Dropped { region_id: *region_id }));
        if told.len() > MAX_INDIVIDUAL_CHANGES {
            told = vec![RouteChange::Replaced];
        }
        (self.routes, self.followers, self.by_key, self.names) = (staged, followers, by_key, names);
        (self.revision, self.identity) = (revision, self.sender);
        self.replica_knows_revision = true;
        self.snapshots = self.snapshots.saturating_add(1);
        Ok(told)
    }

    fn convert_route(&mut self, route: admin::Route) -> Route {
        let state = match route.state() {
            admin::RouteState::Unspecified => RouteState::Unknown,
            admin::RouteState::Serving => RouteState::Serving,
            admin::RouteState::Moving => RouteState::Moving,
            admin::RouteState::LeaderEnded => RouteState::LeaderEnded,
        };
        let followers = route.followers.iter().map(|follower| {
            let node_addr = self.intern(&follower.node_addr);
            RouteFollower { node_id: follower.node_id, node_addr }
        });
        let followers = followers.collect();
        match route.node_has_tls {
            true => self.tls_nodes.insert(route.node_id),
            false => self.tls_nodes.remove(&route.node_id),
        };
        Route {
            region_id: route.region_id,
            node_id: route.node_id,
            node_addr: self.intern(&route.node_addr),
            epoch: route.epoch,
            group: self.intern(&route.group),
            revision: route.revision,
            state,
            followers,
            identity: self.sender,
        }
    }

    /// Returns the followers of a route that tail the region and have an address, or `None` if none does.
    fn convert_followers(&mut self, route: &admin::Route) -> Option<Followers> {
        let readable =
            route.followers.iter().filter(|follower| follower.tails && !follower.node_addr.is_empty());
        let followers = readable.map(|follower| {
            let node_addr = self.intern(&follower.node_addr);
            (RouteFollower { node_id: follower.node_id, node_addr }, self.intern(&follower.zone))
        });
        let followers: Box<[_]> = followers.collect();
        (!followers.is_empty()).then(|| Followers::new(self.intern(&route.zone), followers))
    }

    /// Returns a shared copy of an address, zone or group name, so that each distinct string is stored once.
    fn intern(&mut self, text: &str) -> Arc<str> {
        if let Some(known) = self.interned.get(text) {
            return Arc::clone(known);
        }
        if self.interned.len() > INTERN_GC_THRESHOLD.max(self.interned_in_use.saturating_mul(2)) {
            self.interned.retain(|text| Arc::strong_count(text) > 1);
            self.interned_in_use = self.interned.len();
        }
        let text: Arc<str> = Arc::from(text);
        self.interned.insert(Arc::clone(&text));
        text
    }
}

/// The parts of a snapshot that have been received so far.
#[derive(Default)]
struct PartialSnapshot {
    routes: HashMap<u64, Route>,
    followers: FollowersByRegion,
    by_key: KeyIndex,
    names: KeyspacesByName,
}

/// The followers that may serve reads. They are kept apart from the routes, so that a region without followers
/// takes no memory for them.
#[derive(Default)]
struct FollowersByRegion(HashMap<u64, Arc<Followers>>);

impl FollowersByRegion {
    fn set(&mut self, region_id: u64, followers: Option<Followers>) {
        match followers {
            Some(followers) => self.0.insert(region_id, Arc::new(followers)),
            None => self.0.remove(&region_id),
        };
    }
}

/// The id and key order of a keyspace. A keyspace that is dropped and created again has a new identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KeyspaceIdentity {
    pub(crate) id: u64,
    pub(crate) hashed: bool,
}

/// Keyspaces by name. The group of a route with a range is the name of its keyspace.
#[derive(Default)]
struct KeyspacesByName(HashMap<String, KeyspaceIdentity>);

impl KeyspacesByName {
    fn insert(&mut self, route: &admin::Route) {
        let Some(range) = &route.range else { return };
        let keyspace = KeyspaceIdentity { id: range.keyspace_id, hashed: range.hashed };
        if self.0.get(&route.group) != Some(&keyspace) {
            self.0.insert(route.group.clone(), keyspace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that lookups by key follow the regions through a snapshot, a split and drops.
    #[test]
    fn a_key_is_found_where_its_region_is() {
        let ranged = |region_id, epoch, start: &str, end: &str| {
            let range =
                admin::KeyRange { keyspace_id: 9, start: start.into(), end: end.into(), hashed: false };
            admin::Route { range: Some(range), ..route(region_id, 1, epoch) }
        };
        let mut table = RouteTable::default();
        table.begin_stream(0);
        table.apply(snapshot(5, vec![ranged(1, 1, "", "g"), ranged(2, 1, "g", ""), route(3, 1, 1)])).unwrap();
        let find = |table: &RouteTable, key: &str| table.find(9, key.as_bytes()).map(|route| route.region_id);
        assert_eq!(["", "f", "g"].map(|key| find(&table, key)), [Some(1), Some(1), Some(2)]);
        assert_eq!(table.find(8, b"f"), None);
        table.apply(changes(6, vec![ranged(1, 2, "", "c"), ranged(4, 1, "c", "g")], &[2])).unwrap();
        assert_eq!(["b", "c", "g"].map(|key| find(&table, key)), [Some(1), Some(4), None]);
        table.apply(changes(7, vec![], &[1, 4])).unwrap();
        assert!(find(&table, "b").is_none() && table.by_key.is_empty());
    }

    fn route(region_id: u64, node_id: u64, epoch: u64) -> admin::Route {
        let node_addr = format!("n{node_id}:1");
        admin::Route { region_id, node_id, node_addr, epoch, ..admin::Route::default() }
    }

    fn changes(revision: u64, changed: Vec<admin::Route>, dropped: &[u64]) -> WatchRoutesResponse {
        let dropped_region_ids = dropped.to_vec();
        WatchRoutesResponse { revision, complete: true, changed, dropped_region_ids, ..Default::default() }
    }

    fn snapshot(revision: u64, changed: Vec<admin::Route>) -> WatchRoutesResponse {
        WatchRoutesResponse { snapshot: true, complete: revision > 0, ..changes(revision, changed, &[]) }
    }

    fn known(table: &RouteTable) -> Vec<(u64, u64, u64)> {
        let mut known: Vec<_> =
            table.routes().map(|route| (route.region_id, route.node_id, route.epoch)).collect();
        known.sort_unstable();
        known
    }

    #[test]
    fn a_snapshot_counts_when_it_is_complete_and_not_before() {
        let mut table = RouteTable::default();
        table.begin_stream(0);
        table.apply(snapshot(5, vec![route(1, 1, 1), route(2, 1, 1)])).unwrap();
        table.begin_stream(5);
        table.apply(snapshot(0, vec![route(1, 2, 2)])).unwrap();
        assert_eq!((known(&table), table.revision()), (vec![(1, 1, 1), (2, 1, 1)], 5));
        let told = table.apply(snapshot(9, vec![route(3, 2, 1)])).unwrap();
        assert_eq!((known(&table), table.revision()), (vec![(1, 2, 2), (3, 2, 1)], 9));
        assert_eq!(told.len(), 3, "two changed, one dropped: {told:?}");
        assert!(told.contains(&RouteChange::Dropped { region_id: 2 }));
    }

    #[test]
    fn a_snapshot_that_was_left_half_done_is_void() {
        let mut table = RouteTable::default();
        table.begin_stream(0);
        table.apply(snapshot(0, vec![route(1, 1, 1)])).unwrap();
        table.begin_stream(0);
        table.apply(snapshot(5, vec![route(2, 1, 1)])).unwrap();
        assert_eq!(known(&table), [(2, 1, 1)]);
    }

    #[test]
    fn changes_are_taken_in_order_and_drops_count_last() {
        let mut table = RouteTable::default();
        table.begin_stream(0);
        table.apply(snapshot(5, vec![route(1, 1, 1)])).unwrap();
        let told =
            table.apply(changes(8, vec![route(1, 2, 2), route(1, 3, 3), route(2, 1, 1)], &[2, 9])).unwrap();
        assert_eq!((known(&table), table.revision(), told.len()), (vec![(1, 3, 3)], 8, 4));
        assert_eq!(table.apply(changes(8, vec![], &[])), Ok(vec![]), "a sign of life");
    }

    #[test]
    fn nothing_goes_back_and_a_message_is_taken_whole_or_not_at_all() {
        let mut table = RouteTable::default();
        table.begin_stream(0);
        table.apply(snapshot(5, vec![route(1, 1, 3), route(2, 1, 1)])).unwrap();
        let lower = table.apply(changes(6, vec![route(2, 2, 2), route(1, 2, 2)], &[]));
        assert_eq!(lower, Err(RouteUpdateError::LowerEpoch { region_id: 1, ours: 3, theirs: 2 }));
        let within = table.apply(changes(6, vec![route(2, 2, 9), route(2, 2, 2)], &[]));
        assert!(matches!(within, Err(RouteUpdateError::LowerEpoch { region_id: 2, .. })));
        let early = table.apply(changes(4, vec![], &[]));
        assert_eq!(early, Err(RouteUpdateError::LowerRevision { ours: 5, theirs: 4 }));
        assert_eq!((known(&table), table.revision()), (vec![(1, 1, 3), (2, 1, 1)], 5));
        table.apply(snapshot(0, vec![])).unwrap();
        assert_eq!(table.apply(changes(7, vec![], &[])), Err(RouteUpdateError::IncompleteSnapshot));
    }

    #[test]
    fn a_lower_snapshot_is_believed_of_a_replica_that_knows_what_we_know_and_of_no_other() {
        let mut table = RouteTable::default();
        table.begin_stream(0);
        table.apply(snapshot(5, vec![route(1, 1, 3)])).unwrap();
        table.begin_stream(0);
        let uninformed = table.apply(snapshot(4, vec![route(1, 1, 2)]));
        assert_eq!(
            uninformed,
            Err(RouteUpdateError::LowerSnapshot { ours: 5, theirs: 4 }),
            "it may only lag behind"
        );
        table.begin_stream(5);
        table.apply(snapshot(4, vec![route(1, 1, 2)])).unwrap();
        assert_eq!((known(&table), table.revision(), table.set_backs()), (vec![(1, 1, 2)], 4, 1));
    }

    #[test]
    fn large_differences_are_told_as_a_whole() {
        let mut table = RouteTable::default();
        table.begin_stream(0);
        let routes = (1..=2_000).map(|region_id| route(region_id, 1, 1)).collect();
        assert_eq!(table.apply(snapshot(5, routes)), Ok(vec![RouteChange::Replaced]));
    }

    #[test]
    fn only_datanodes_with_a_route_are_remembered_for_their_tls() {
        let mut table = RouteTable::default();
        let with_tls = |region, id| admin::Route { node_has_tls: true, ..route(region, id, id) };
        table.begin_stream(0);
        table.apply(snapshot(1, vec![with_tls(1, 1), route(3, 50_000, 1)])).unwrap();
        for id in 2..30_000 {
            table.apply(changes(id, vec![with_tls(2, id)], &[])).unwrap();
            assert!(table.has_tls(1) && table.has_tls(id) && !table.has_tls(50_000));
            assert!(table.tls_nodes.len() <= INTERN_GC_THRESHOLD + 1);
        }
    }

    #[test]
    fn texts_that_nobody_uses_go() {
        let mut table = RouteTable::default();
        table.begin_stream(0);
        table.apply(snapshot(1, vec![route(1, 1, 1)])).unwrap();
        for epoch in 2..10_000 {
            table.apply(changes(epoch, vec![route(1, epoch, epoch)], &[])).unwrap();
        }
        assert!(table.interned.len() <= 2 * INTERN_GC_THRESHOLD, "{}", table.interned.len());
    }
}
