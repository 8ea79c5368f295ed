//! A simulated frontend, whose clients write and read keys through the real router. One call in ten uses a
//! random earlier route instead of the current one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use metasrv_client::{Route, Router, is_misdirected};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use metasrv_tls::{DeferredClose, Dialer};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::operator::Desk;
use crate::pairs::{KEYS, MAX_AGE};
use crate::storage::Storage;

/// Timeout of one request to a datanode. `LIMIT` is the timeout of a whole call, including its retries.
const ANSWER: Duration = Duration::from_millis(1_500);
const LIMIT: Duration = Duration::from_secs(5);

/// The longest pause between two calls of a client, in milliseconds.
const IDLE_MS: u64 = 300;

/// The values of `max_age` for follower reads: strict, shorter than a long `follow`, about one follow
/// interval, and several intervals.
const MAX_AGES: [Duration; 4] =
    [Duration::ZERO, Duration::from_millis(100), Duration::from_millis(600), MAX_AGE];

/// Number of recent routes that are kept for calls with an outdated route.
const OLD: usize = 16;

/// The state that all clients of the keyspace share.
pub struct Frontend {
    /// Finds the datanode of a key.
    pub router: Router,
    /// Opens connections.
    pub dialer: Dialer,
    /// The storage, which issues the value of each put and collects violations.
    pub storage: Storage,
    /// The state that is shared with the simulator.
    pub desk: Arc<Desk>,
    /// Whether clients also read with a `max_age`.
    pub reads_followers: bool,
    /// The open connections, by datanode address.
    pub channels: Mutex<BTreeMap<String, Channel>>,
    /// The routes that recent calls have used.
    pub old: Mutex<Vec<Route>>,
}

impl Frontend {
    /// Runs one client, which cycles through the keys forever, starting at index `first`.
    pub async fn run(self: Arc<Frontend>, first: usize) {
        let session = self.router.tracking_writes();
        for turn in first..=usize::MAX {
            let (idle, reads) = {
                let mut random = rand::rng();
                (random.random_range(0..=IDLE_MS), random.random_bool(0.3))
            };
            tokio::time::sleep(Duration::from_millis(idle)).await;
            let key = KEYS[turn % KEYS.len()];
            // A failed call is ignored, because it acknowledges nothing. I13 requires that every key is
            // written again after the faults.
            if reads {
                let _ = self.get(key).await;
                self.read_any_copy(&self.router, key).await;
            } else if let Some(value) = self.put(&session, key).await {
                let now = self.desk.now.load(Ordering::Relaxed);
                self.desk.written_at.lock().insert(key, now);
                self.read_own_write(&session, key, value).await;
            }
        }
    }

    /// Reads a key through the router that has just written it, and records a result that misses that put.
    async fn read_own_write(&self, session: &Router, key: u8, written: u64) {
        if let Some(found) = self.read_any_copy(session, key).await.filter(|found| *found < written) {
            let what =
                format!("a client wrote put {written} of key {}, and then read put {found}", char::from(key));
            self.storage.follower_log(|log| log.broken.push(what));
        }
    }

    /// Reads a key at any copy, with a random bound that the datanode checks. Does nothing in a run without followers.
    async fn read_any_copy(&self, router: &Router, key: u8) -> Option<u64> {
        if !self.reads_followers {
            return None;
        }
        let max_age = *MAX_AGES.choose(&mut rand::rng())?;
        let get =
            |route: Route, max_age: Duration| self.get_at(route, key, max_age.as_millis().try_into().ok());
        let value = router.read(&[key], max_age, ANSWER, get).await.ok()??;
        value.try_into().ok().map(u64::from_be_bytes)
    }

    /// Writes a key, and returns the put's number if it was acknowledged.
    async fn put(&self, router: &Router, key: u8) -> Option<u64> {
        let number = self.storage.pairs(|pairs| pairs.draw(key));
        let value = number.to_be_bytes().to_vec();
        let put = async |route: Route| {
            let (route, channel) = self.way(route)?;
            let request = PutRequest { region_id: route.region_id, key: vec![key], value: value.clone() };
            let answer =
                tokio::time::timeout(ANSWER, KeyValueClient::new(channel).put(route.request(request))).await;
            self.heard(&route, answer).map(|_| number)
        };
        router.call_idempotent(&[key], LIMIT, put).await.ok()
    }

    async fn get(&self, key: u8) -> Option<Vec<u8>> {
        let get = |route: Route| self.get_at(route, key, None);
        self.router.call_idempotent(&[key], LIMIT, get).await.ok().flatten()
    }

    async fn get_at(
        &self,
        route: Route,
        key: u8,
        max_age_ms: Option<u64>,
    ) -> Result<Option<Vec<u8>>, Status> {
        let (route, channel) = self.way(route)?;
        let request = GetRequest { region_id: route.region_id, key: vec![key], max_age_ms };
        let answer =
            tokio::time::timeout(ANSWER, KeyValueClient::new(channel).get(route.request(request))).await;
        self.heard(&route, answer).map(|answer| answer.value)
    }

    /// Returns the route to use, and a connection to its datanode. One time in ten, a random recent route
    /// replaces `route`.
    fn way(&self, route: Route) -> Result<(Route, Channel), Status> {
        let mut random = rand::rng();
        let mut old = self.old.lock();
        if !old.contains(&route) {
            if old.len() >= OLD {
                old.remove(0);
            }
            old.push(route.clone());
        }
        let used = if random.random_bool(0.1) { old.choose(&mut random).cloned() } else { None };
        let used = used.unwrap_or(route);
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(&*used.node_addr) {
            return Ok((used, channel.clone()));
        }
        let endpoint = Endpoint::from_shared(format!("http://{}", used.node_addr))
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let channel = self.dialer.channel(&endpoint, &DeferredClose::default());
        channels.insert(used.node_addr.to_string(), channel.clone());
        Ok((used, channel))
    }

    /// Returns the result of a request. Discards the connection after a timeout, `UNAVAILABLE` or a wrong receiver,
    /// so that the next request reconnects.
    fn heard<T>(
        &self,
        route: &Route,
        answer: Result<Result<tonic::Response<T>, Status>, tokio::time::error::Elapsed>,
    ) -> Result<T, Status> {
        let answer = answer.unwrap_or_else(|_| Err(Status::unavailable("no answer")));
        if answer
            .as_ref()
            .is_err_and(|status| status.code() == tonic::Code::Unavailable || is_misdirected(status))
        {
            let mut channels = self.channels.lock();
            channels.remove(&*route.node_addr);
        }
        answer.map(tonic::Response::into_inner)
    }
}
