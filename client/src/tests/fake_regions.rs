//! Datanodes in memory that have the regions of one keyspace, split and merge them, and refuse what a region does not have, as the SDK does.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use metasrv_proto::admin::{KeyRange, Route as WireRoute, WatchRoutesResponse};
use metasrv_proto::key::refusal;
use tonic::Status;

use crate::routes::Shared;
use crate::{Route, RouteCache, Router, Served};

const KEYSPACE: u64 = 9;

/// How long a datanode takes to answer.
pub const ANSWER: Duration = Duration::from_millis(1);

/// How long something is tried.
pub const LIMIT: Duration = Duration::from_secs(5);

/// A key: one of 100,000, in their order.
pub fn key(number: usize) -> Vec<u8> {
    format!("{number:05}").into_bytes()
}

/// Bounds of regions for keys of [`key`], or for their hashes.
pub fn bounds(hashed: bool) -> [&'static [u8]; 3] {
    if hashed {
        [&[0x40, 0, 0, 0, 0, 0, 0, 0], &[0x80, 0, 0, 0, 0, 0, 0, 0], &[0xc0, 0, 0, 0, 0, 0, 0, 0]]
    } else {
        [b"25", b"50", b"75"]
    }
}

/// All datanodes, and the watch of their regions. Clones are the same ones.
#[derive(Clone)]
pub struct Regions {
    state: Arc<Mutex<State>>,
    watch: Arc<Shared>,
}

#[derive(Default)]
pub struct State {
    /// By the first place of each.
    regions: BTreeMap<Vec<u8>, WireRoute>,
    last_id: u64,
    /// What was put, and how often, by where it stands.
    pub puts: BTreeMap<Vec<u8>, (Vec<u8>, usize)>,
    /// Requests that have arrived.
    pub requests: usize,
    /// Changes that the watch was not told yet.
    untold: Vec<WatchRoutesResponse>,
    revision: u64,
}

impl Regions {
    /// With these bounds between them, on two datanodes in turn; the router knows all of them.
    pub fn new(hashed: bool, bounds: &[&[u8]]) -> (Regions, Router) {
        let (cache, watch) = RouteCache::of_a_test();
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
        watch.take(snapshot).unwrap();
        let regions = Regions { state: Arc::new(Mutex::new(state)), watch };
        (regions, Router::new("orders", KEYSPACE, hashed, &cache))
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// The watch tells of all changes so far.
    pub fn tell(&self) {
        let untold = std::mem::take(&mut self.state().untold);
        untold.into_iter().for_each(|message| self.watch.take(message).unwrap());
    }

    /// Drops the keyspace, and tells the watch.
    pub fn drop_keyspace(&self) {
        let mut state = self.state();
        let all = state.regions.values().map(|region| region.region_id).collect();
        state.change(vec![], all);
        state.puts.clear();
        drop(state);
        self.tell();
    }

    /// Creates the keyspace again with another id, and tells the watch.
    pub fn create_keyspace(&self, hashed: bool) {
        let mut state = self.state();
        let id = KEYSPACE + state.revision;
        let created = state.create(id, hashed, &bounds(hashed));
        state.change(created.into_values().collect(), vec![]);
        drop(state);
        self.tell();
    }

    /// Splits the region that has this place there; not where it begins there already.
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

    /// Merges the region that has this place with the next one, which comes to its datanode; not the last one.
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

    /// Puts all of these keys, or none.
    pub async fn put(&self, route: Route, keys: Vec<Vec<u8>>) -> Result<u64, Status> {
        tokio::time::sleep(ANSWER).await;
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

    /// The next keys of a range, so many at most, as far as the region has them.
    pub async fn read(
        &self,
        route: Route,
        wanted: KeyRange,
        most: usize,
    ) -> Result<Served<Vec<Vec<u8>>>, Status> {
        tokio::time::sleep(ANSWER).await;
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
    /// New regions for a keyspace, by their first places.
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
        self.untold.push(WatchRoutesResponse {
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

    /// Refuses what the region does not have; names the region of the same datanode that has it.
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
