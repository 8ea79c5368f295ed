//! A frontend: clients that write and read by key, through the real router. Now and then one goes by a route of some time ago.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use metasrv_client::{Route, Router};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use metasrv_tls::{DeferredClose, Dialer};
use rand::Rng as _;
use rand::seq::IndexedRandom as _;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::operator::Desk;
use crate::pairs::KEYS;
use crate::storage::Storage;

/// A client waits so long for a datanode before it tries another one, and so long altogether.
const ANSWER: Duration = Duration::from_millis(1_500);
const LIMIT: Duration = Duration::from_secs(5);

/// The longest pause between two calls of a client, in milliseconds.
const IDLE_MS: u64 = 300;

/// Old routes that are remembered.
const OLD: usize = 16;

/// See the module.
pub struct Frontend {
    /// Finds the datanode of a key.
    pub router: Router,
    /// Opens connections.
    pub dialer: Dialer,
    /// Where values come from.
    pub storage: Storage,
    /// Shared with the simulation.
    pub desk: Arc<Desk>,
    /// By address.
    pub channels: Mutex<BTreeMap<String, Channel>>,
    /// Routes that calls went by.
    pub old: Mutex<Vec<Route>>,
}

impl Frontend {
    /// One client, which goes from key to key for ever.
    pub async fn run(self: Arc<Frontend>, first: usize) {
        for turn in first.. {
            let (idle, reads) = {
                let mut random = rand::rng();
                (random.random_range(0..=IDLE_MS), random.random_bool(0.3))
            };
            tokio::time::sleep(Duration::from_millis(idle)).await;
            let key = KEYS[turn % KEYS.len()];
            // What is refused, or not answered, is not acknowledged; and in the end every key has to be written to.
            if reads {
                let _ = self.get(key).await;
            } else if self.put(key).await.is_some() {
                let now = self.desk.now.load(Ordering::Relaxed);
                self.desk.written_at.lock().unwrap_or_else(PoisonError::into_inner).insert(key, now);
            }
        }
    }

    async fn put(&self, key: u8) -> Option<u64> {
        let value = self.storage.pairs(|pairs| pairs.draw(key)).to_be_bytes().to_vec();
        let put = async |route: Route| {
            let (route, channel) = self.way(route)?;
            let request = PutRequest { region_id: route.region_id, key: vec![key], value: value.clone() };
            let answer = tokio::time::timeout(ANSWER, KeyValueClient::new(channel).put(request)).await;
            self.heard(&route, answer).map(|answer| answer.epoch)
        };
        self.router.call_idempotent(&[key], LIMIT, put).await.ok()
    }

    async fn get(&self, key: u8) -> Option<Vec<u8>> {
        let get = async |route: Route| {
            let (route, channel) = self.way(route)?;
            let request = GetRequest { region_id: route.region_id, key: vec![key], max_age_ms: None };
            let answer = tokio::time::timeout(ANSWER, KeyValueClient::new(channel).get(request)).await;
            self.heard(&route, answer).map(|answer| answer.value)
        };
        self.router.call_idempotent(&[key], LIMIT, get).await.ok().flatten()
    }

    /// The connection to take, and the route: this one, or an old one.
    fn way(&self, route: Route) -> Result<(Route, Channel), Status> {
        let mut random = rand::rng();
        let mut old = self.old.lock().unwrap_or_else(PoisonError::into_inner);
        if !old.contains(&route) {
            if old.len() >= OLD {
                old.remove(0);
            }
            old.push(route.clone());
        }
        let used = if random.random_bool(0.1) { old.choose(&mut random).cloned() } else { None };
        let used = used.unwrap_or(route);
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(&*used.node_addr) {
            return Ok((used, channel.clone()));
        }
        let endpoint = Endpoint::from_shared(format!("http://{}", used.node_addr))
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let channel = self.dialer.channel(&endpoint, &DeferredClose::default());
        channels.insert(used.node_addr.to_string(), channel.clone());
        Ok((used, channel))
    }

    /// A connection that is silent, or has failed, is not used again.
    fn heard<T>(
        &self,
        route: &Route,
        answer: Result<Result<tonic::Response<T>, Status>, tokio::time::error::Elapsed>,
    ) -> Result<T, Status> {
        let answer = answer.unwrap_or_else(|_| Err(Status::unavailable("no answer")));
        if answer.as_ref().is_err_and(|status| status.code() == tonic::Code::Unavailable) {
            let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
            channels.remove(&*route.node_addr);
        }
        answer.map(tonic::Response::into_inner)
    }
}
