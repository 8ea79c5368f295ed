//! A client of one keyspace, and writers that remember what was acknowledged.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metasrv_client::{CallError, MetaClient, Route, Router};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::Channel;

use crate::replica::channel;
use crate::wait::{now, reach};

/// The time limit of a call, including its retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit of a writer's put. A stopped datanode never answers, so the writer must move on.
const WRITER_TIMEOUT: Duration = Duration::from_secs(8);

/// The pause between two puts of one writer.
const WRITER_PAUSE: Duration = Duration::from_millis(10);

/// Calls the datanodes of one keyspace. Clones share their connections.
#[derive(Clone)]
pub struct Keyspace {
    router: Router,
    /// Addresses by node id, for datanodes whose own address cannot be reached from here.
    addresses: Arc<BTreeMap<u64, String>>,
    channels: Arc<Mutex<HashMap<String, Channel>>>,
}

impl Keyspace {
    /// Waits for the routes of a keyspace.
    ///
    /// # Errors
    /// The keyspace does not exist, or no replica answers.
    pub async fn connect(
        replicas: &[String],
        name: &str,
        addresses: BTreeMap<u64, String>,
    ) -> Result<Keyspace, String> {
        let client = MetaClient::frontend(replicas).map_err(|error| error.to_string())?;
        let router = client.keyspace(name, CALL_TIMEOUT).await.map_err(|error| error.to_string())?;
        Ok(Keyspace { router, addresses: Arc::new(addresses), channels: Arc::default() })
    }

    /// The route of a key. Panics if there is none.
    pub fn locate(&self, key: &str) -> Route {
        self.router.locate(key.as_bytes()).unwrap_or_else(|| panic!("{key} has no route"))
    }

    /// The router of the keyspace.
    pub fn router(&self) -> &Router {
        &self.router
    }

    /// A client of the route's datanode.
    pub fn datanode(&self, route: &Route) -> KeyValueClient<Channel> {
        let addr = self.addresses.get(&route.node_id).map_or(&*route.node_addr, String::as_str);
        KeyValueClient::new(
            self.channels.lock().entry(addr.to_owned()).or_insert_with(|| channel(addr)).clone(),
        )
    }

    /// Puts a value, and repeats the put after an unknown outcome.
    ///
    /// # Errors
    /// The put was not acknowledged within `limit`.
    pub async fn put_within(&self, key: &str, value: &[u8], limit: Duration) -> Result<(), CallError> {
        let send = async |route: Route| {
            let request = PutRequest { region_id: route.region_id, key: key.into(), value: value.to_vec() };
            match self.datanode(&route).put(route.request(request)).await {
                Err(status) if status.code() == tonic::Code::ResourceExhausted => {
                    Err(Status::unavailable(status.message()))
                }
                answer => answer,
            }
        };
        self.router.call_idempotent(key.as_bytes(), limit, send).await.map(drop)
    }

    /// The same with a long limit.
    ///
    /// # Errors
    /// The put was not acknowledged.
    pub async fn put(&self, key: &str, value: &[u8]) -> Result<(), String> {
        self.put_within(key, value, CALL_TIMEOUT).await.map_err(|error| format!("put {key}: {error}"))
    }

    /// Reads a key strictly.
    ///
    /// # Errors
    /// No datanode answered.
    pub async fn get(&self, key: &str) -> Result<Option<Vec<u8>>, String> {
        self.get_within(key, CALL_TIMEOUT).await
    }

    /// The same with another time limit.
    ///
    /// # Errors
    /// No datanode answered within `limit`.
    pub async fn get_within(&self, key: &str, limit: Duration) -> Result<Option<Vec<u8>>, String> {
        let send = async |route: Route| {
            let get = GetRequest { region_id: route.region_id, key: key.into(), max_age_ms: None };
            self.datanode(&route).get(route.request(get)).await
        };
        let answer = self.router.call_idempotent(key.as_bytes(), limit, send).await;
        answer.map(|answer| answer.into_inner().value).map_err(|error| format!("get {key}: {error}"))
    }
}

/// Writes new keys until it is finished or dropped. Each writer has its own prefix, and each value is its key.
pub struct Writers {
    keyspace: Keyspace,
    log: Arc<Mutex<Log>>,
    is_stopping: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

struct Log {
    acknowledged: Vec<String>,
    /// By writer: when its last acknowledged put began and ended.
    last: Vec<(BootTime, BootTime)>,
    longest_gap: Duration,
}

impl Writers {
    /// Starts one writer for each prefix.
    pub fn start(keyspace: &Keyspace, prefixes: impl IntoIterator<Item = impl Into<String>>) -> Writers {
        let prefixes: Vec<String> = prefixes.into_iter().map(Into::into).collect();
        let log = Log {
            acknowledged: Vec::new(),
            last: vec![(BootTime::ZERO, now()); prefixes.len()],
            longest_gap: Duration::ZERO,
        };
        let mut writers = Writers {
            keyspace: keyspace.clone(),
            log: Arc::new(Mutex::new(log)),
            is_stopping: Arc::default(),
            tasks: JoinSet::new(),
        };
        for (writer, prefix) in prefixes.into_iter().enumerate() {
            let (keyspace, log, is_stopping) =
                (keyspace.clone(), Arc::clone(&writers.log), Arc::clone(&writers.is_stopping));
            writers.tasks.spawn(async move {
                while !is_stopping.load(Relaxed) {
                    let began = now();
                    let key = format!("{prefix}-{}", began.as_nanos());
                    if keyspace.put_within(&key, key.as_bytes(), WRITER_TIMEOUT).await.is_ok() {
                        let mut log = log.lock();
                        let (_, previous) = std::mem::replace(&mut log.last[writer], (began, now()));
                        log.longest_gap = log.longest_gap.max(now().since(previous));
                        log.acknowledged.push(key);
                    }
                    tokio::time::sleep(WRITER_PAUSE).await;
                }
            });
        }
        writers
    }

    /// Waits until every writer has had a put acknowledged that began after this call. Returns the longest time between two
    /// acknowledgements of one writer since the previous call.
    ///
    /// # Errors
    /// A writer makes no progress.
    pub async fn progress(&self) -> Result<Duration, String> {
        let since = now();
        reach("every writer makes progress", async || {
            let mut log = self.log.lock();
            match log.last.iter().filter(|(began, _)| *began < since).count() {
                0 => Ok(std::mem::take(&mut log.longest_gap)),
                stuck => Err(format!("{stuck} do not")),
            }
        })
        .await
    }

    /// Stops the writers, and reads every acknowledged key. Returns their number, and those that are lost.
    ///
    /// # Errors
    /// A key cannot be read.
    pub async fn finish(mut self) -> Result<(usize, Vec<String>), String> {
        self.is_stopping.store(true, Relaxed);
        while self.tasks.join_next().await.is_some() {}
        let keys = std::mem::take(&mut self.log.lock().acknowledged);
        let check = async |key: &String| {
            self.keyspace
                .get(key)
                .await
                .map(|value| (value.as_deref() != Some(key.as_bytes())).then(|| key.clone()))
        };
        let lost: Vec<Option<String>> =
            stream::iter(&keys).map(check).buffer_unordered(64).try_collect().await?;
        Ok((keys.len(), lost.into_iter().flatten().collect()))
    }
}
