//! In-memory datanodes for router tests. They host one keyspace, split and merge its regions, and reject
//! foreign keys as the datanode SDK does.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_proto::admin::{KeyRange, Route as WireRoute, WatchRoutesResponse};
use metasrv_proto::key::refusal;
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

use crate::route_cache::SharedRoutes;
use crate::{Route, RouteCache, Router, Served};

const KEYSPACE: u64 = 9;

/// Time that a fake datanode takes to respond.
pub const RESPONSE_DELAY: Duration = Duration::from_millis(1);

/// Deadline for each routed call.
pub const LIMIT: Duration = Duration::from_secs(5);

/// Returns the key with this number. Keys below 100,000 sort in numeric order.
pub fn key(number: usize) -> Vec<u8> {
    format!("{number:05}").into_bytes()
}

/// Returns three split points that divide the keys from [`key`], or their hashes, into four regions.
pub fn bounds(hashed: bool) -> [&'static [u8]; 3] {
    if hashed {
        [&[0x40, 0, 0, 0, 0, 0, 0, 0], &[0x80, 0, 0, 0, 0, 0, 0, 0], &[0xc0, 0, 0, 0, 0, 0, 0, 0]]
    } else {
        [b"25", b"50", b"75"]
    }
}

/// All fake datanodes, and the route watch for their regions. Clones share the state.
#[derive(Clone)]
pub struct Regions {
    state: Arc<Mutex<State>>,
    watch: Arc<SharedRoutes>,
}

#[derive(Default)]
pub struct State {
    /// The regions, keyed by the start of their range.
    regions: BTreeMap<Vec<u8>, WireRoute>,
    last_id: u64,
    /// Each written key and its write count, keyed by position in the keyspace.
    pub puts: BTreeMap<Vec<u8>, (Vec<u8>, usize)>,
    /// Number of requests received.
    pub requests: usize,
    /// Route changes that have not been delivered to the watch yet.
    pending_changes: Vec<WatchRoutesResponse>,
    revision: u64,
}

impl Regions {
    /// Creates regions split at `bounds`, alternating between two datanodes. Returns them with a router that
    /// has all their routes.
    pub fn new(hashed: bool, bounds: &[&[u8]]) -> (Regions, Router) {
        let (cache, watch) = RouteCache::for_test();
        let mut state = State::default();
        state.regions = state.create(KEYSPACE, hashed, bounds);
        state.revision = 1;
        let all = state.regions.values().cloned().collect();
        let snapshot = WatchRoutesResponse {
            revision: 1,
            snapshot: true,
            complete: true,
            changed: all,
            ..WatchRoutesResponse::default()
        };
        watch.apply(snapshot).unwrap();
        let regions = Regions { state: Arc::new(Mutex::new(state)), watch };
        (regions, Router::new("orders", KEYSPACE, hashed, &cache))
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Delivers all pending route changes to the watch.
    pub fn flush_changes(&self) {
        let untold = std::mem::take(&mut self.state().pending_changes);
        untold.into_iter().for_each(|message| self.watch.apply(message).unwrap());
    }

    /// Drops the keyspace, and delivers the change to the watch.
    pub fn drop_keyspace(&self) {
        let mut state = self.state();
        let all = state.regions.values().map(|region| region.region_id).collect();
        state.change(vec![], all);
        state.puts.clear();
        drop(state);
        self.flush_changes();
    }

    /// Creates the keyspace again with another id, and delivers the change to the watch.
    pub fn create_keyspace(&self, hashed: bool) {
        let mut state = self.state();
        let id = KEYSPACE + state.revision;
        let created = state.create(id, hashed, &bounds(hashed));
        state.change(created.into_values().collect(), vec![]);
        drop(state);
        self.flush_changes();
    }

    /// Splits the region that contains `at` at that position. Does nothing if a region already starts there.
    pub fn split(&self, at: &[u8]) {
        let mut state = self.state();
        let (_, parent) = state.regions.range(..=at.to_vec()).next_back().unwrap();
        let mut left = parent.clone();
        let mut right = parent.clone();
        if left.range.as_ref().unwrap().start == at {
            return;
        }
        state.last_id += 1;
        right.region_id = state.last_id;
        for half in [&mut left, &mut right] {
            half.epoch += 1;
        }
        left.range.as_mut().unwrap().end = at.to_vec();
        right.range.as_mut().unwrap().start = at.to_vec();
        state.change(vec![left, right], vec![]);
    }

    /// Merges the region that contains `at` with its right neighbour, on the left region's datanode. Does
    /// nothing for the last region.
    pub fn merge(&self, at: &[u8]) {
        let mut state = self.state();
        let mut left = state.regions.range(..=at.to_vec()).next_back().unwrap().1.clone();
        let Some(right) = state.regions.get(&left.range.as_ref().unwrap().end).cloned() else { return };
        if left.range.as_ref().unwrap().end.is_empty() {
            return;
        }
        left.epoch = left.epoch.max(right.epoch) + 1;
        left.range.as_mut().unwrap().end = right.range.unwrap().end;
        state.change(vec![left], vec![right.region_id]);
    }

    /// Writes all keys atomically, and returns the region's epoch.
    pub async fn put(&self, route: Route, keys: Vec<Vec<u8>>) -> Result<u64, Status> {
        tokio::time::sleep(RESPONSE_DELAY).await;
        let mut state = self.state();
        state.requests += 1;
        for key in &keys {
            state.admit(&route, |range| range.place(key).into_owned())?;
        }
        let region = state.region(route.region_id).unwrap();
        let (epoch, range) = (region.epoch, region.range.clone().unwrap());
        for key in keys {
            let place = range.place(&key).into_owned();
            state.puts.entry(place).or_insert((key, 0)).1 += 1;
        }
        Ok(epoch)
    }

    /// Reads at most `most` keys from the start of a range, up to the end of the region.
    pub async fn read(
        &self,
        route: Route,
        wanted: KeyRange,
        most: usize,
    ) -> Result<Served<Vec<Vec<u8>>>, Status> {
        tokio::time::sleep(RESPONSE_DELAY).await;
        let mut state = self.state();
        state.requests += 1;
        state.admit(&route, |_| wanted.start.clone())?;
        let range = state.region(route.region_id).unwrap().range.clone().unwrap();
        let has = |place: &[u8]| range.has(place) && wanted.has(place);
        let mut following = state.puts.range(wanted.start.clone()..).filter(|(place, _)| has(place));
        let found = following.by_ref().take(most).map(|(_, (key, _))| key.clone()).collect();
        let end = following.next().map_or(range.end.clone(), |(place, _)| place.clone());
        Ok(Served { found, end })
    }
}

impl State {
    /// Creates the regions of a keyspace, keyed by the start of their range.
    fn create(&mut self, keyspace_id: u64, hashed: bool, bounds: &[&[u8]]) -> BTreeMap<Vec<u8>, WireRoute> {
        let mut regions = BTreeMap::new();
        let starts = [&b""[..]].into_iter().chain(bounds.iter().copied());
        let ends = bounds.iter().copied().chain([&b""[..]]);
        for (start, end) in starts.zip(ends) {
            self.last_id += 1;
            let range = KeyRange { keyspace_id, start: start.to_vec(), end: end.to_vec(), hashed };
            let node_id = self.last_id % 2 + 1;
            let route = WireRoute {
                region_id: self.last_id,
                node_id,
                node_addr: format!("n{node_id}:1"),
                epoch: 1,
                group: "orders".to_owned(),
                range: Some(range),
                ..WireRoute::default()
            };
            regions.insert(start.to_vec(), route);
        }
        regions
    }

    fn change(&mut self, changed: Vec<WireRoute>, dropped_region_ids: Vec<u64>) {
        self.regions.retain(|_, region| !dropped_region_ids.contains(&region.region_id));
        for route in &changed {
            self.regions.insert(route.range.as_ref().unwrap().start.clone(), route.clone());
        }
        self.revision += 1;
        self.pending_changes.push(WatchRoutesResponse {
            revision: self.revision,
            complete: true,
            changed,
            dropped_region_ids,
            ..WatchRoutesResponse::default()
        });
    }

    fn region(&self, region_id: u64) -> Option<&WireRoute> {
        self.regions.values().find(|region| region.region_id == region_id)
    }

    /// Rejects a key that the region does not contain. Adds a route hint if another region of the same
    /// datanode contains it.
    fn admit(&self, asked: &Route, place: impl Fn(&KeyRange) -> Vec<u8>) -> Result<(), Status> {
        let region = self.region(asked.region_id).filter(|region| region.node_id == asked.node_id);
        let Some(region) = region else {
            return Err(Status::failed_precondition(format!("region {} is not open", asked.region_id)));
        };
        let range = region.range.as_ref().unwrap();
        let place = place(range);
        if range.has(&place) {
            return Ok(());
        }
        let words = format!("region {} does not have this key", asked.region_id);
        let has =
            |other: &&WireRoute| other.node_id == asked.node_id && other.range.as_ref().unwrap().has(&place);
        match self.regions.values().find(has) {
            Some(has) => {
                Err(refusal(words, &WireRoute { node_id: 0, node_addr: String::new(), ..has.clone() }))
            }
            None => Err(Status::failed_precondition(words)),
        }
    }
}
