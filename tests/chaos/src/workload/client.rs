//! A client that puts, gets and scans through routers, and records each request in the history of its key.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_client::{CallError, KeyRange, MetaClient, Route, Router, Served};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, KeyValuePair, PutRequest, ScanRequest};
use metasrv_tests::wait::{PATIENCE, now};
use metasrv_tests::workload::writer::connection;
use parking_lot::Mutex;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::registers::{Register, registers_of};
use super::{KEYSPACES, Key};
use crate::check::history::{Action, Destination, Operation, Outcome, Recording};
use crate::status::evidence::Evidence;
use crate::text;
use crate::world::World;

/// Default time limit of a request, including the router's retries.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Pairs in one scan page of the range keyspace. Small, so that scans also continue inside a region.
const PAGE_PAIRS: u32 = 4;

/// Stands for stored bytes that are not a number. No put has this value, so the checker rejects the read.
const CORRUPT: u64 = u64::MAX;

/// The result of a get.
#[derive(Clone, Copy, Debug)]
pub struct Got {
    /// The value, unless the key is absent.
    pub value: Option<u64>,
    /// The datanode that served the get.
    pub node: u64,
    /// Whether another datanode owned the region, both before and after the get.
    pub by_follower: bool,
}

/// A client. Clones share its routes, its connections and its recording.
#[derive(Clone)]
pub struct Client {
    /// Time limit of a request, including the router's retries.
    pub timeout: Duration,
    /// The requests of all clients of the run.
    pub recording: Arc<Mutex<Recording>>,
    origin: BootTime,
    evidence: Arc<Mutex<Evidence>>,
    routers: Vec<Router>,
    channels: Arc<Mutex<HashMap<Arc<str>, Channel>>>,
}

impl Client {
    /// Connects with a route watch of its own, and waits for the routes of the first `keyspaces` of [`KEYSPACES`].
    pub async fn connect(world: &World, keyspaces: usize) -> Result<Client, String> {
        let meta = MetaClient::frontend(world.addrs()).map_err(text)?;
        let (routes, mut routers) = (meta.route_cache(0), Vec::new());
        for (name, _) in &KEYSPACES[..keyspaces] {
            let router = meta.keyspace_on(name, &routes, PATIENCE).await;
            routers.push(router.map_err(|error| format!("no router for keyspace {name}: {error}"))?);
        }
        Ok(Client {
            timeout: TIMEOUT,
            recording: Arc::default(),
            origin: world.origin,
            evidence: Arc::clone(&world.watch.evidence),
            routers,
            channels: Arc::default(),
        })
    }

    /// Returns a clone with another time limit.
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout, ..self.clone() }
    }

    /// Returns a clone whose reads see its own writes.
    pub fn session(&self) -> Client {
        Client { routers: self.routers.iter().map(Router::tracking_writes).collect(), ..self.clone() }
    }

    /// Returns the key's current route, as far as the router knows.
    pub fn locate(&self, key: &Key) -> Result<Route, String> {
        self.routers[key.keyspace]
            .locate(key.name.as_bytes())
            .ok_or_else(|| format!("{} has no route", key.name))
    }

    /// Puts a new value, at `first` if that route does not refuse it. The router retries only refused attempts. Each attempt has
    /// its own value, so a refused attempt that takes effect is detected even if a later attempt succeeds.
    pub async fn put(&self, key: &Key, first: Option<Route>) -> Result<(), CallError> {
        let (began, mut last) = (now(), None);
        let mut send = |route: Route| {
            let (attempt, response) = self.send_put(key, route);
            if let Some(previous) = last.replace(attempt) {
                self.recording.lock().conclude(key, previous, Outcome::Refused, self.elapsed());
            }
            response
        };
        let result = match self.try_route(first, &mut send).await {
            Some(result) => result,
            None => self.routers[key.keyspace].call(key.name.as_bytes(), self.timeout, send).await,
        };
        // The router promises that every error but `Failed` means that nothing was written.
        if let (Err(CallError::TimedOut { .. } | CallError::Busy { .. }), Some(last)) = (&result, last) {
            self.recording.lock().conclude(key, last, Outcome::Refused, self.elapsed());
        }
        self.evidence.lock().record(key, began, result.is_ok(), now());
        result.map(drop)
    }

    /// Like [`Client::put`], but also retries after an unknown outcome. Returns the writer that acknowledged the put.
    pub async fn put_idempotent(&self, key: &Key) -> Result<Destination, CallError> {
        let (began, send) = (now(), |route| self.send_put(key, route).1);
        let result =
            self.routers[key.keyspace].call_idempotent(key.name.as_bytes(), self.timeout, send).await;
        self.evidence.lock().record(key, began, result.is_ok(), now());
        result
    }

    /// Stores a value without recording the put.
    pub async fn overwrite(&self, key: &Key, value: u64) -> Result<(), CallError> {
        let send = |route| self.store(route, key, value);
        self.routers[key.keyspace].call(key.name.as_bytes(), self.timeout, send).await.map(drop)
    }

    /// Gets the key, at `first` if that route does not refuse it. With `max_age`, any copy may serve the get. Records only the
    /// attempt that succeeded, whose interval is narrower than that of the whole call.
    pub async fn get(
        &self,
        key: &Key,
        max_age: Option<Duration>,
        first: Option<Route>,
    ) -> Result<Got, CallError> {
        let send = |route: Route, sent_age: Option<Duration>| async move {
            let (start, destination) = (self.elapsed(), Destination::from_route(&route));
            let max_age_ms = sent_age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
            let request = GetRequest { region_id: route.region_id, key: key.name.clone().into(), max_age_ms };
            let request = route.request(request);
            let value = self.datanode(&route)?.get(request).await?.into_inner().value.as_deref().map(decode);
            let action = match max_age {
                None => Action::Get(value),
                Some(Duration::ZERO) => Action::AnyCopyRead(value),
                Some(max_age) => Action::BoundedGet(value, max_age),
            };
            self.recording.lock().push(key, Operation { start, end: self.elapsed(), action, destination });
            Ok((value, route.node_id))
        };
        let (router, name) = (&self.routers[key.keyspace], key.name.as_bytes());
        let leader = || router.locate(name).map(|route| route.node_id);
        let leader_before = leader();
        let (value, node) = match (self.try_route(first, &mut |route| send(route, max_age)).await, max_age) {
            (Some(result), _) => result?,
            (None, None) => router.call_idempotent(name, self.timeout, |route| send(route, None)).await?,
            (None, Some(max_age)) => {
                router.read(name, max_age, self.timeout, |route, age| send(route, Some(age))).await?
            }
        };
        let by_follower = max_age.is_some() && leader_before != Some(node) && leader() != Some(node);
        let counts = &mut self.recording.lock().counts;
        counts.gets += 1;
        counts.follower_gets += u64::from(by_follower);
        Ok(Got { value, node, by_follower })
    }

    /// Scans `count` registers from `first` on, or up to the end of the keyspace. Each page counts as a read of every register that
    /// the scan advanced over, so one that the page omits is recorded as absent. `follower` picks the follower that is tried first.
    pub async fn scan(
        &self,
        first: &Register,
        count: usize,
        follower: Option<usize>,
    ) -> Result<(), CallError> {
        let (registers, after) = (registers_of(first.key.keyspace), first.after(count));
        let end = if after.index > first.index { after.place.as_slice() } else { &[] };
        let send = |route: Route, rest: KeyRange| async move {
            if let Some(copy) = follower.and_then(|pick| route_to_follower(&route, pick))
                && let Ok(page) = self.read_page(copy, rest.clone(), true).await
            {
                return Ok(page);
            }
            self.read_page(route, rest, false).await
        };
        let mut scan = self.routers[first.key.keyspace].scan(&first.place, end);
        while let Some(before) = scan.rest().cloned() {
            let Some(Page { values, read, at_follower }) = scan.next(self.timeout, send).await? else {
                break;
            };
            let is_left = |register: &Register| scan.rest().is_some_and(|rest| rest.has(&register.place));
            let mut recording = self.recording.lock();
            for Register { key, .. } in registers.iter().filter(|it| before.has(&it.place) && !is_left(it)) {
                let value = values.get(key.name.as_bytes()).copied();
                let action = if at_follower { Action::AnyCopyRead(value) } else { Action::Scan(value) };
                recording.push(key, Operation { action, ..read });
            }
            let foreign =
                values.keys().filter(|name| registers.iter().all(|it| it.key.name.as_bytes() != *name));
            recording.foreign_keys.extend(foreign.map(|name| name.escape_ascii().to_string()));
        }
        self.recording.lock().counts.scans += 1;
        Ok(())
    }

    /// Records an attempt at a put as unknown, so that the history stays true if the response is dropped. Returns the attempt's
    /// position in the key's history, and the response.
    fn send_put(
        &self,
        key: &Key,
        route: Route,
    ) -> (usize, impl Future<Output = Result<Destination, Status>>) {
        let (attempt, value) =
            self.recording.lock().begin_put(key, self.elapsed(), Destination::from_route(&route));
        let response = async move {
            let writer = self.store(route, key, value).await?;
            self.recording.lock().conclude(key, attempt, Outcome::Acknowledged, self.elapsed());
            Ok(writer)
        };
        (attempt, response)
    }

    async fn store(&self, route: Route, key: &Key, value: u64) -> Result<Destination, Status> {
        let request = PutRequest {
            region_id: route.region_id,
            key: key.name.clone().into(),
            value: value.to_string().into(),
        };
        Ok(match self.datanode(&route)?.put(route.request(request)).await?.into_inner().epoch {
            // The datanode does not report its epoch.
            0 => Destination::from_route(&route),
            epoch => Destination { epoch, ..Destination::from_route(&route) },
        })
    }

    /// Reads one page of a strict scan, from the start of `rest`. Only the leader serves it unless `at_follower` is set.
    async fn read_page(
        &self,
        route: Route,
        rest: KeyRange,
        at_follower: bool,
    ) -> Result<Served<Page>, Status> {
        // The order within a hashed region depends on the storage, so a page is the whole region.
        let (start, limit) = if rest.hashed { (Vec::new(), 0) } else { (rest.start.clone(), PAGE_PAIRS) };
        let request =
            ScanRequest { region_id: route.region_id, start, limit, max_age_ms: at_follower.then_some(0) };
        let start = self.elapsed();
        let page = self.datanode(&route)?.scan(route.request(request)).await?.into_inner();
        let read = Operation {
            start,
            end: self.elapsed(),
            action: Action::Scan(None),
            destination: Destination::from_route(&route),
        };
        let Some(range) = page.range.filter(|range| range.has(&rest.start)) else {
            return Err(Status::failed_precondition("the region no longer has the scan's first key"));
        };
        let end = match page.pairs.last() {
            Some(last) if page.more && !rest.hashed => [last.key.as_slice(), &[0]].concat(),
            _ => range.end,
        };
        let values =
            page.pairs.into_iter().map(|KeyValuePair { key, value }| (key, decode(&value))).collect();
        Ok(Served { found: Page { values, read, at_follower }, end })
    }

    /// Sends a request past the router. Returns `None` if there is no route, or the request was refused.
    async fn try_route<T, F: Future<Output = Result<T, Status>>>(
        &self,
        route: Option<Route>,
        send: &mut impl FnMut(Route) -> F,
    ) -> Option<Result<T, CallError>> {
        let response = tokio::time::timeout(self.timeout, send(route?)).await;
        match response
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("the former datanode did not respond")))
        {
            Err(status) if status.code() == Code::FailedPrecondition => None,
            response => Some(response.map_err(CallError::Failed)),
        }
    }

    fn datanode(&self, route: &Route) -> Result<KeyValueClient<Channel>, Status> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(&route.node_addr) {
            return Ok(KeyValueClient::new(channel.clone()));
        }
        // Nothing is sent without an address, so this is a refusal.
        let channel = connection(&route.node_addr)
            .ok_or_else(|| Status::failed_precondition("the datanode's address is not known yet"))?;
        channels.insert(Arc::clone(&route.node_addr), channel.clone());
        Ok(KeyValueClient::new(channel))
    }

    fn elapsed(&self) -> Duration {
        now().since(self.origin)
    }
}

/// One page of a scan.
struct Page {
    values: HashMap<Vec<u8>, u64>,
    /// The times and the destination of the request.
    read: Operation,
    at_follower: bool,
}

/// Returns the route with one of its followers in the place of its writer.
fn route_to_follower(route: &Route, pick: usize) -> Option<Route> {
    let follower = &route.followers[pick.checked_rem(route.followers.len())?];
    let mut route = route.clone();
    (route.node_id, route.node_addr) = (follower.node_id, Arc::clone(&follower.node_addr));
    Some(route)
}

fn decode(value: &[u8]) -> u64 {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).unwrap_or(CORRUPT)
}
