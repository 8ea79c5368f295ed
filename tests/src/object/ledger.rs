//! Writers that overwrite and delete a fixed set of keys, and the check of what each key may hold afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_client::Route;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{DeleteRequest, PutRequest};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;
use tonic::Code;

use super::client::Keyspace;
use crate::wait::{now, reach};

/// The time limit of one write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause between two writes of one writer.
const PAUSE: Duration = Duration::from_millis(40);

/// Each writer has this many keys.
const KEYS_PER_WRITER: usize = 7;

/// One write that was not refused.
struct Write {
    /// `None` is a delete.
    value: Option<Vec<u8>>,
    /// `None` if the outcome is unknown.
    acknowledged_at: Option<BootTime>,
}

/// The keys that hold a value which they must not, and those that cannot be read.
#[derive(Default, Debug)]
pub struct Verdict {
    /// One line for each wrong key.
    pub wrong: Vec<String>,
    /// One line for each key that no datanode has served.
    pub unreadable: Vec<String>,
}

/// The writes to the keys of one keyspace. Clones share them.
#[derive(Clone)]
pub struct Ledger {
    name: String,
    writes: Arc<Mutex<BTreeMap<String, Vec<Write>>>>,
}

/// Running writers.
#[derive(Default)]
pub struct Running {
    tasks: JoinSet<()>,
    is_stopping: Arc<AtomicBool>,
}

impl Running {
    /// Waits for the last write of each writer.
    pub async fn stop(self) {
        self.is_stopping.store(true, Relaxed);
        self.tasks.join_all().await;
    }
}

impl Ledger {
    /// Returns the ledger of the keys `a0` to `z0`.
    pub fn new(keyspace: &str) -> Ledger {
        let writes = ('a'..='z').map(|letter| (format!("{letter}0"), Vec::new())).collect();
        Ledger { name: keyspace.to_owned(), writes: Arc::new(Mutex::new(writes)) }
    }

    /// Returns the name of the keyspace.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn writes(&self) -> MutexGuard<'_, BTreeMap<String, Vec<Write>>> {
        self.writes.lock()
    }

    fn keys(&self) -> Vec<String> {
        self.writes().keys().cloned().collect()
    }

    /// Connects with new routes.
    ///
    /// # Errors
    /// The keyspace does not exist, or no replica answers.
    pub async fn connect(&self, replicas: &[String]) -> Result<Keyspace, String> {
        Keyspace::connect(replicas, &self.name, BTreeMap::new()).await
    }

    /// Returns the number of writes that were acknowledged after `since`.
    pub fn acknowledged(&self, since: BootTime) -> usize {
        self.writes().values().flatten().filter(|write| write.acknowledged_at > Some(since)).count()
    }

    /// Sends one write to a route. Every fifth write is a delete, unless the key's datanode has none. Returns whether it was acknowledged.
    async fn write(&self, keyspace: &Keyspace, route: &Route, key: &str) -> bool {
        let number: u32 = rand::random();
        let (mut datanode, region_id) = (keyspace.datanode(route), route.region_id);
        let value = (!number.is_multiple_of(5)).then(|| format!("{}-{key}-{number}", self.name).into_bytes());
        self.writes()
            .entry(key.to_owned())
            .or_default()
            .push(Write { value: value.clone(), acknowledged_at: None });
        let send = async {
            match value {
                Some(value) => datanode.put(PutRequest { region_id, key: key.into(), value }).await.map(drop),
                None => datanode.delete(DeleteRequest { region_id, key: key.into() }).await.map(drop),
            }
        };
        let result = tokio::time::timeout(WRITE_TIMEOUT, send).await;
        let mut writes = self.writes();
        let Some(writes) = writes.get_mut(key) else { return false };
        match &result {
            Ok(Ok(())) => writes.last_mut().into_iter().for_each(|write| write.acknowledged_at = Some(now())),
            Ok(Err(status)) if matches!(status.code(), Code::FailedPrecondition | Code::Unimplemented) => {
                drop(writes.pop())
            }
            _ => {}
        }
        matches!(result, Ok(Ok(())))
    }

    async fn write_routed(&self, keyspace: &Keyspace, key: &str) -> bool {
        let Some(route) =
            keyspace.router().locate(key.as_bytes()).filter(|route| !route.node_addr.is_empty())
        else {
            return false;
        };
        self.write(keyspace, &route, key).await
    }

    /// Writes each key once. No writer may run.
    ///
    /// # Errors
    /// A key cannot be written.
    pub async fn write_all(&self, replicas: &[String]) -> Result<(), String> {
        let keyspace = self.connect(replicas).await?;
        let write = async |key: String| {
            reach("a key is written", async || {
                self.write_routed(&keyspace, &key).await.then_some(()).ok_or(key.clone())
            })
            .await
        };
        join_all(self.keys().into_iter().map(write)).await.into_iter().collect()
    }

    /// Starts writers that follow the routes.
    pub fn start_writers(&self, keyspace: &Keyspace, running: &mut Running) {
        for keys in self.keys().chunks(KEYS_PER_WRITER) {
            let (ledger, keyspace, keys) = (self.clone(), keyspace.clone(), keys.to_vec());
            let is_stopping = Arc::clone(&running.is_stopping);
            running.tasks.spawn(async move {
                for key in keys.iter().cycle().take_while(|_| !is_stopping.load(Relaxed)) {
                    ledger.write_routed(&keyspace, key).await;
                    tokio::time::sleep(PAUSE).await;
                }
            });
        }
    }

    /// Starts a writer of a new key of datanode `node`, which never learns another route. Returns whether `node` has a key.
    pub fn start_stale_writer(&self, keyspace: &Keyspace, node: u64, running: &mut Running) -> bool {
        let keys = self.keys().into_iter().map(|key| format!("{key}-stale"));
        let mut routed = keys.filter_map(|key| Some((keyspace.router().locate(key.as_bytes())?, key)));
        let Some((route, key)) = routed.find(|(route, _)| route.node_id == node) else { return false };
        let (ledger, keyspace, is_stopping) =
            (self.clone(), keyspace.clone(), Arc::clone(&running.is_stopping));
        running.tasks.spawn(async move {
            while !is_stopping.load(Relaxed) {
                ledger.write(&keyspace, &route, &key).await;
                tokio::time::sleep(PAUSE).await;
            }
        });
        true
    }

    /// Reads each key within `limit`. It must hold the last write that was acknowledged before `since`, a later one, or one of unknown
    /// outcome. No writer may run.
    pub async fn check(&self, keyspace: &Keyspace, since: BootTime, limit: Duration) -> Verdict {
        let read = async |key: String| (keyspace.get_within(&key, limit).await, key);
        let mut verdict = Verdict::default();
        for (found, key) in join_all(self.keys().into_iter().map(read)).await {
            let all = self.writes();
            let writes = all.get(&key).map_or(&[][..], Vec::as_slice);
            let required =
                writes.iter().rposition(|write| write.acknowledged_at.is_some_and(|at| at <= since));
            let is_allowed = |(index, write): &(usize, &Write)| {
                Some(*index) >= required || write.acknowledged_at.is_none()
            };
            let mut allowed = writes.iter().enumerate().filter(is_allowed);
            match found {
                Err(why) => verdict.unreadable.push(why),
                Ok(found)
                    if allowed.any(|(_, write)| write.value == found)
                        || (required.is_none() && found.is_none()) => {}
                Ok(found) => {
                    let found = found.map(|value| String::from_utf8_lossy(&value).into_owned());
                    verdict.wrong.push(format!("{key} of {} is {found:?}", self.name));
                }
            }
        }
        verdict
    }

    /// Panics unless each key can be read, and passes [`Ledger::check`].
    pub async fn assert_intact(&self, replicas: &[String], since: BootTime) {
        let keyspace = self.connect(replicas).await.expect("the keyspace exists");
        let verdict = self.check(&keyspace, since, Duration::from_secs(40)).await;
        assert!(verdict.wrong.is_empty() && verdict.unreadable.is_empty(), "{verdict:?}");
    }
}
