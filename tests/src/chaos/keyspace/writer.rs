//! Writers that know keys and no regions: each puts rising numbers under a few keys of its own, through a router, as a frontend would.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metasrv_client::{Route, Router};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::Channel;

use crate::chaos::region::writer::connection;
use crate::wait::now;

/// Keys of one writer.
const KEYS: u64 = 8;

/// A put is tried for so long, whatever happens meanwhile.
const LIMIT: Duration = Duration::from_secs(60);

/// One attempt.
const CALL: Duration = Duration::from_secs(1);

/// Time between two puts where nobody looks.
pub const PACE: Duration = Duration::from_millis(250);

/// What a writer was told.
#[derive(Clone, Default, Debug)]
pub struct Told {
    /// When its last put was acknowledged.
    last: Option<BootTime>,
    /// The longest time between two since it was looked at.
    pub longest: Duration,
    /// The region and the epoch of the last one.
    pub by: (u64, u64),
    /// The last number that was acknowledged, by its key.
    acknowledged: BTreeMap<String, u64>,
}

impl Told {
    /// The highest number that was acknowledged.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.values().copied().max().unwrap_or_default()
    }
}

/// Connections by their addresses.
type Channels = Arc<Mutex<HashMap<Arc<str>, Channel>>>;

/// A writer for keys that begin like this.
pub struct Writer {
    pace: watch::Sender<Duration>,
    told: Arc<Mutex<Told>>,
}

/// All of them. They stop when this is dropped.
pub struct Writers {
    router: Router,
    channels: Channels,
    tasks: JoinSet<()>,
    writers: BTreeMap<String, Writer>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn channel(channels: &Channels, route: &Route) -> Result<Channel, Status> {
    let mut known = locked(channels);
    if let Some(channel) = known.get(&route.node_addr) {
        return Ok(channel.clone());
    }
    let channel =
        connection(&route.node_addr).ok_or_else(|| Status::unavailable("its address is not known yet"))?;
    known.insert(Arc::clone(&route.node_addr), channel.clone());
    Ok(channel)
}

async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let answer = tokio::time::timeout(CALL, call).await;
    answer.unwrap_or_else(|_| Err(Status::unavailable("it does not answer")))
}

impl Writers {
    /// Begins one for each of these beginnings of keys.
    pub fn start(router: Router, prefixes: impl Iterator<Item = String>) -> Writers {
        let (channels, mut tasks, mut writers) = (Channels::default(), JoinSet::new(), BTreeMap::new());
        for prefix in prefixes {
            let (pace, paces) = watch::channel(PACE);
            let told = Arc::new(Mutex::new(Told::default()));
            let (router, channels, reports) = (router.clone(), Arc::clone(&channels), Arc::clone(&told));
            tasks.spawn(write(router, channels, prefix.clone(), paces, reports));
            writers.insert(prefix, Writer { pace, told });
        }
        Writers { router, channels, tasks, writers }
    }

    /// From now on these write at this pace, and what was before is forgotten.
    pub fn begin(&self, prefixes: &[String], pace: Duration) {
        for writer in prefixes.iter().filter_map(|prefix| self.writers.get(prefix)) {
            writer.pace.send_replace(pace);
            locked(&writer.told).longest = Duration::ZERO;
        }
    }

    /// What this one was told.
    pub fn told(&self, prefix: &str) -> Told {
        self.writers.get(prefix).map(|writer| locked(&writer.told).clone()).unwrap_or_default()
    }

    /// Ends them, and reads back what was acknowledged; says what is missing.
    ///
    /// # Errors
    /// It cannot be read.
    pub async fn check(mut self) -> Result<Vec<String>, String> {
        self.tasks.shutdown().await;
        let mut lost = Vec::new();
        for (key, number) in
            self.writers.values().flat_map(|writer| locked(&writer.told).acknowledged.clone())
        {
            let (channels, asked) = (&self.channels, &key);
            let read = async |route: Route| {
                let mut client = KeyValueClient::new(channel(channels, &route)?);
                let request = GetRequest {
                    region_id: route.region_id,
                    key: asked.clone().into(),
                    ..GetRequest::default()
                };
                in_time(client.get(request)).await.map(|answer| answer.into_inner().value)
            };
            let found = self.router.call_idempotent(key.as_bytes(), LIMIT, read).await;
            let found = found.map_err(|error| format!("{key} cannot be read: {error}"))?;
            let found = found.and_then(|value| String::from_utf8(value).ok()?.parse::<u64>().ok());
            // A later put may have been written without an answer.
            if found.is_none_or(|found| found < number) {
                lost.push(format!("{key} has {found:?}, and {number} was acknowledged"));
            }
        }
        Ok(lost)
    }
}

async fn write(
    router: Router,
    channels: Channels,
    prefix: String,
    mut paces: watch::Receiver<Duration>,
    told: Arc<Mutex<Told>>,
) {
    for number in 1_u64.. {
        let began = tokio::time::Instant::now();
        let key = format!("{prefix}{}", number % KEYS);
        let (asked, all) = (&key, &channels);
        let put = async |route: Route| {
            let mut client = KeyValueClient::new(channel(all, &route)?);
            let (key, value) = (asked.clone().into(), number.to_string().into());
            let request = PutRequest { region_id: route.region_id, key, value };
            let answer = in_time(client.put(request)).await?;
            Ok((route.region_id, answer.into_inner().epoch))
        };
        let done = router.call_idempotent(key.as_bytes(), LIMIT, put).await;
        if let Ok(by) = done {
            let now = now();
            let mut told = locked(&told);
            let gap = told.last.map_or(Duration::ZERO, |last| now.since(last));
            (told.last, told.longest, told.by) = (Some(now), told.longest.max(gap), by);
            told.acknowledged.insert(key, number);
        }
        let pace = *paces.borrow_and_update();
        tokio::select! {
            () = tokio::time::sleep_until(began + pace) => {}
            changed = paces.changed() => if changed.is_err() { return },
        }
    }
}
