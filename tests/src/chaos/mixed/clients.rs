//! The workload of a mixed round: clients that put, get and scan, and record each request in the history of its key.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metasrv_client::{CallError, KeyRange, Route, Served};
use metasrv_core::time::BootTime;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::frontend::Frontend;
use super::history::{Action, Destination, Operation, Outcome};
use super::keys::{KEYS, Key, keys_of};
use crate::wait::now;

/// Mean interval between two operations of a client. 48 clients average at most 1,920 operations a second.
const PACE: Duration = Duration::from_millis(25);

/// Most time that a client makes up for, by skipping its pauses, after it has waited for an unavailable key.
const MAX_BACKLOG: Duration = Duration::from_millis(500);

/// Operations on one key before a client picks another. A client also moves on after a failure, so that unavailable keys do not
/// hold up the whole workload.
const BURST: usize = 16;

/// Time limit of one operation, including the router's retries.
const TIMEOUT: Duration = Duration::from_millis(400);

/// The same for every eighth client, whose requests wait through short outages, and for the final check.
const LONG_TIMEOUT: Duration = Duration::from_secs(3);

/// Share of puts among the operations on a key, by the key's index modulo four. Rarely written keys stay absent for a while, and
/// show a lost write that the next put would otherwise hide.
const PUT_PERCENT: [u32; 4] = [60, 40, 10, 1];

/// Share of scans among the operations.
const SCAN_PERCENT: u32 = 10;

/// Most keys that one scan covers.
const SCAN_KEYS: usize = 12;

/// The `max_age` of a get in a round with followers, drawn uniformly. `None` reads at the leader, and zero is a strict read at any copy.
const MAX_AGES: [Option<Duration>; 8] = [
    None,
    None,
    None,
    Some(Duration::ZERO),
    Some(Duration::ZERO),
    Some(Duration::from_millis(50)),
    Some(Duration::from_millis(400)),
    Some(Duration::from_secs(2)),
];

/// Share of the scans that try a follower first, in a round with followers.
const FOLLOWER_SCAN_SHARE: f64 = 0.3;

/// The requests of one or more clients.
#[derive(Default)]
pub struct Recording {
    /// Each request, with the index of its key. A scan page has one entry for each key that it covered.
    pub operations: Vec<(usize, Operation)>,
    /// Acknowledged puts.
    pub puts: u64,
    /// Gets that returned a result.
    pub gets: u64,
    /// Scans that reached their end.
    pub scans: u64,
    /// Gets that a follower served.
    pub follower_gets: u64,
    /// Keys that scans returned although no client put them into that keyspace.
    pub foreign_keys: BTreeSet<String>,
}

impl Recording {
    /// Adds the requests of another client.
    pub fn extend(&mut self, other: Recording) {
        self.operations.extend(other.operations);
        self.puts += other.puts;
        self.gets += other.gets;
        self.scans += other.scans;
        self.follower_gets += other.follower_gets;
        self.foreign_keys.extend(other.foreign_keys);
    }
}

/// State that all clients of a round share.
struct Shared {
    origin: BootTime,
    next_value: AtomicU64,
    stopping: AtomicBool,
}

impl Shared {
    fn elapsed(&self) -> Duration {
        now().since(self.origin)
    }
}

/// The running clients. Dropping the value aborts them.
pub struct Workload {
    shared: Arc<Shared>,
    tasks: JoinSet<Recording>,
}

impl Workload {
    /// Starts `clients` clients, spread over the frontends. Recorded times count from `origin`. With `followers`, some
    /// reads may go to any copy.
    pub fn start(
        frontends: &[Arc<Frontend>],
        clients: usize,
        seed: u64,
        origin: BootTime,
        followers: bool,
    ) -> Workload {
        let shared =
            Arc::new(Shared { origin, next_value: AtomicU64::new(1), stopping: AtomicBool::new(false) });
        let mut workload = Workload { shared, tasks: JoinSet::new() };
        let mut seeds = StdRng::seed_from_u64(seed);
        for (number, frontend) in frontends.iter().cycle().take(clients).enumerate() {
            let timeout = if number % 8 == 0 { LONG_TIMEOUT } else { TIMEOUT };
            let client = Client { timeout, lags: number % 4 == 3, ..workload.client(frontend) };
            workload.tasks.spawn(client.run(StdRng::from_rng(&mut seeds), followers));
        }
        workload
    }

    /// Returns an idle client whose values and times fit those of the running ones.
    pub fn client(&self, frontend: &Arc<Frontend>) -> Client {
        let (shared, frontend) = (Arc::clone(&self.shared), Arc::clone(frontend));
        Client { shared, frontend, timeout: LONG_TIMEOUT, lags: false, recording: Recording::default() }
    }

    /// Lets each client finish its current operation, and returns all requests.
    pub async fn stop(&mut self) -> Result<Recording, String> {
        self.shared.stopping.store(true, Ordering::Relaxed);
        let mut all = Recording::default();
        while let Some(joined) = self.tasks.join_next().await {
            all.extend(joined.map_err(|error| format!("a client failed: {error}"))?);
        }
        Ok(all)
    }
}

/// One sequential client.
pub struct Client {
    shared: Arc<Shared>,
    frontend: Arc<Frontend>,
    timeout: Duration,
    /// Sends each put and get to the key's former route first, like a frontend whose watch is behind. A router learns of a move
    /// within milliseconds, so without such clients a replaced datanode would rarely get a request.
    lags: bool,
    /// The requests so far.
    pub recording: Recording,
}

impl Client {
    async fn run(mut self, mut rng: StdRng, followers: bool) -> Recording {
        let mut due = Duration::ZERO;
        loop {
            let key = &KEYS[rng.random_range(0..KEYS.len())];
            for _ in 0..BURST {
                let elapsed = self.shared.elapsed();
                due = due.max(elapsed.saturating_sub(MAX_BACKLOG)) + PACE.mul_f64(rng.random_range(0.0..2.0));
                tokio::time::sleep(due.saturating_sub(elapsed)).await;
                if self.shared.stopping.load(Ordering::Relaxed) {
                    return self.recording;
                }
                let result = match rng.random_range(0..100) {
                    roll if roll < SCAN_PERCENT => {
                        let follower = (followers && rng.random_bool(FOLLOWER_SCAN_SHARE))
                            .then(|| rng.random::<u8>().into());
                        self.scan(key, rng.random_range(1..=SCAN_KEYS), follower).await
                    }
                    roll if roll < SCAN_PERCENT + PUT_PERCENT[key.index % 4] => self.put(key).await,
                    _ => {
                        self.get(key, MAX_AGES[rng.random_range(0..MAX_AGES.len())].filter(|_| followers))
                            .await
                    }
                };
                if result.is_err() {
                    break;
                }
            }
        }
    }

    /// Puts a new value. Each attempt of the router has its own value, so a refused attempt that takes effect is detected even if
    /// a later attempt succeeds.
    pub async fn put(&mut self, key: &Key) -> Result<(), CallError> {
        let (shared, frontend) = (&*self.shared, &*self.frontend);
        let mut attempts = Vec::new();
        let mut send = |route: Route| {
            let value = shared.next_value.fetch_add(1, Ordering::Relaxed);
            attempts.push((shared.elapsed(), value, destination(&route)));
            frontend.put(route, key, value)
        };
        // Not `call_idempotent`: a put that is applied twice can overwrite a later one.
        let result = match self.try_former_route(key, &mut send).await {
            Some(result) => result,
            None => frontend.router(key).call(key.name.as_bytes(), self.timeout, send).await,
        };
        let mut outcome = match result {
            Ok(()) => Outcome::Acknowledged,
            Err(CallError::Failed(_)) => Outcome::Unknown,
            // The router promises that every other error means that nothing was written.
            Err(_) => Outcome::Refused,
        };
        let mut end = shared.elapsed();
        for (start, value, destination) in attempts.into_iter().rev() {
            let action = Action::Put(value, outcome);
            self.recording.operations.push((key.index, Operation { start, end, action, destination }));
            // The router retries only after a refusal.
            (end, outcome) = (start, Outcome::Refused);
        }
        self.recording.puts += u64::from(result.is_ok());
        result
    }

    /// Gets the key. Records only the attempt that succeeded, whose interval is narrower than that of the whole call.
    /// With `max_age`, any copy may serve the get.
    pub async fn get(&mut self, key: &Key, max_age: Option<Duration>) -> Result<(), CallError> {
        let (shared, frontend) = (&*self.shared, &*self.frontend);
        let send = |route: Route, sent_age: Option<Duration>| async move {
            let (start, destination) = (shared.elapsed(), destination(&route));
            let value = frontend.get(route, key, sent_age).await?;
            let action = match max_age {
                None => Action::Get(value),
                Some(Duration::ZERO) => Action::AnyCopyRead(value),
                Some(max_age) => Action::BoundedGet(value, max_age),
            };
            Ok(Operation { start, end: shared.elapsed(), action, destination })
        };
        let (router, name) = (frontend.router(key), key.name.as_bytes());
        let operation = match (self.try_former_route(key, &mut |route| send(route, max_age)).await, max_age) {
            (Some(result), _) => result?,
            (None, None) => router.call_idempotent(name, self.timeout, |route| send(route, None)).await?,
            (None, Some(max_age)) => {
                router.read(name, max_age, self.timeout, |route, age| send(route, Some(age))).await?
            }
        };
        let Destination { node, region, epoch } = operation.destination;
        let is_follower =
            |route: Route| (route.region_id, route.epoch) == (region, epoch) && route.node_id != node;
        self.recording.follower_gets += u64::from(frontend.locate(key).is_some_and(is_follower));
        self.recording.operations.push((key.index, operation));
        self.recording.gets += 1;
        Ok(())
    }

    /// Scans `count` keys from `first` on, or up to the end of the keyspace. Each page counts as a read of every key that the scan
    /// advanced over, so a key that the page omits is recorded as absent. `follower` picks the follower that is tried first.
    async fn scan(&mut self, first: &Key, count: usize, follower: Option<usize>) -> Result<(), CallError> {
        let (shared, frontend) = (&*self.shared, &*self.frontend);
        let keys = keys_of(first.keyspace);
        let after = first.after(count);
        let end = if after.index > first.index { after.place.as_slice() } else { &[] };
        let send = |route: Route, rest: KeyRange| async move {
            let read_page = |route: Route, rest, allow_follower| async move {
                let (start, destination) = (shared.elapsed(), destination(&route));
                let Served { found, end } = frontend.scan_page(route, rest, allow_follower).await?;
                Ok::<_, Status>(Served {
                    found: (found, start, shared.elapsed(), destination, allow_follower),
                    end,
                })
            };
            if let Some(copy) = follower.and_then(|pick| route_to_follower(&route, pick))
                && let Ok(page) = read_page(copy, rest.clone(), true).await
            {
                return Ok(page);
            }
            read_page(route, rest, false).await
        };
        let mut scan = frontend.router(first).scan(&first.place, end);
        while let Some(before) = scan.rest().cloned() {
            let Some(page) = scan.next(self.timeout, send).await? else { break };
            let (values, start, end, destination, at_follower) = page;
            let is_left = |key: &Key| scan.rest().is_some_and(|rest| rest.has(&key.place));
            for key in keys.iter().filter(|key| before.has(&key.place) && !is_left(key)) {
                let value = values.get(key.name.as_bytes()).copied();
                let action = if at_follower { Action::AnyCopyRead(value) } else { Action::Scan(value) };
                self.recording.operations.push((key.index, Operation { start, end, action, destination }));
            }
            let foreign = values.keys().filter(|name| keys.iter().all(|key| key.name.as_bytes() != *name));
            self.recording.foreign_keys.extend(foreign.map(|name| name.escape_ascii().to_string()));
        }
        self.recording.scans += 1;
        Ok(())
    }

    /// Sends a request to the key's former route if this client lags. Returns `None` if the request was not sent or was refused.
    async fn try_former_route<T, F: Future<Output = Result<T, Status>>>(
        &self,
        key: &Key,
        send: &mut impl FnMut(Route) -> F,
    ) -> Option<Result<T, CallError>> {
        let former = self.frontend.former_route(key).filter(|_| self.lags)?;
        let response = tokio::time::timeout(self.timeout, send(former)).await;
        match response
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("the former datanode did not respond")))
        {
            Err(status) if status.code() == Code::FailedPrecondition => None,
            response => Some(response.map_err(CallError::Failed)),
        }
    }
}

/// Returns the route with one of its followers in the place of its leader.
fn route_to_follower(route: &Route, pick: usize) -> Option<Route> {
    let follower = &route.followers[pick.checked_rem(route.followers.len())?];
    Some(Route { node_id: follower.node_id, node_addr: Arc::clone(&follower.node_addr), ..route.clone() })
}

fn destination(route: &Route) -> Destination {
    Destination { node: route.node_id, region: route.region_id, epoch: route.epoch }
}
