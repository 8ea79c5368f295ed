//! A sample client that writes numbers to keys in every region through a [`Router`], and reads each key back
//! before overwriting it. Every acknowledged write is thus verified a few seconds after it was made.
//!
//! Outside the tour, the client also reads one key often, so that the tools have a hot key to show.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dashmap::DashMap;
use futures_util::future::join_all;
use metasrv_base::peer::PeerConnector;
use metasrv_client::{
    FrontendOptions, FrontendTask, MetaClient, MetaClientConfig, Route, Router, is_misdirected,
};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use metasrv_proto::meta::Role;
use metasrv_tls::Dialer;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::certificates::Certificates;
use super::watch::KEYSPACE;

/// Number of concurrent write workers. Each has one request in flight.
const WORKERS: usize = 12;

/// Average time between two writes to one key. After this long, a put that got no response has settled, and
/// cannot overwrite the next one.
const REWRITE_INTERVAL: Duration = Duration::from_millis(3_200);

/// Average delay between two writes of a worker. The delay keeps a forgotten playground from filling the
/// disk.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// Average delay between two writes of a worker in the tour. A pause is measured from the first write that
/// waits, so the result can be too short by about this much.
const TOUR_WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// The key that is read far more often than all others.
const HOT_KEY: &[u8] = b"popular";

/// Interval between two reads of the hot key. The key then has most of its region's load, and datanodes
/// find it in their samples within seconds.
const HOT_READ_INTERVAL: Duration = Duration::from_millis(10);

/// Timeout of one request to a datanode. A slower datanode is presumed paused, and the request is retried on
/// the key's current route.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Statistics of the playground's writer, and the counters used to request a full read-back.
#[derive(Clone, Copy, Default, Debug)]
pub struct WriterStats {
    /// Number of puts that a datanode has acknowledged.
    pub acknowledged: u64,
    /// Number of acknowledged puts whose value was missing when read back.
    pub lost: u64,
    /// The longest time that a write had to wait.
    pub longest_gap: Duration,
    /// Id of the region of the write that waited longest.
    pub longest_gap_region: Option<u64>,
    /// The longest wait of a write since this field was last reset to zero.
    pub recent_gap: Duration,
    /// Number of full read-backs requested. Increment it to have every key read back now.
    pub checks_requested: u64,
    /// Set together with the final read-back request. The workers stop writing after that read-back.
    pub is_ending: bool,
    /// Number of requested read-backs that each worker has completed.
    checked: [u64; WORKERS],
}

impl WriterStats {
    /// Returns whether all workers have completed the latest requested read-back.
    pub fn is_checked(&self) -> bool {
        self.checked.iter().all(|checked| *checked == self.checks_requested)
    }
}

impl fmt::Display for WriterStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WriterStats { acknowledged, lost, longest_gap, .. } = self;
        write!(
            f,
            "writes  {acknowledged} acknowledged, longest pause {} ms, {lost} lost",
            longest_gap.as_millis()
        )
    }
}

/// Registers the writer as a frontend, so that `metactl node list` shows it. Its address is that of the console at `link`,
/// which is the only service of this process.
///
/// # Errors
/// Fails if an address is invalid or the certificates cannot be read.
pub fn register(
    replicas: Vec<String>,
    certificates: Option<&Certificates>,
    link: &str,
) -> Result<FrontendTask, String> {
    let mut config = MetaClientConfig::new(replicas, Role::Frontend, 0);
    config.tls = certificates.map(|it| it.client("frontend")).transpose()?;
    let client = MetaClient::try_new(config).map_err(|error| error.to_string())?;
    let mut options = FrontendOptions::new(link.split('/').nth(2).unwrap_or_default());
    env!("CARGO_PKG_VERSION").clone_into(&mut options.info.version);
    FrontendTask::start(client, options).map_err(|error| error.to_string())
}

/// The requests that the writer sends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Light writes, and reads of a hot key.
    Background,
    /// Frequent writes, for measuring pauses.
    Tour,
}

struct Writer {
    /// Average delay between two writes of a worker.
    interval: Duration,
    router: Router,
    peers: PeerConnector,
    channels: DashMap<Arc<str>, Channel>,
    tally: watch::Sender<WriterStats>,
}

/// Writes to the playground's keyspace, which has `regions` regions. Runs until dropped, or until the final
/// read-back.
pub async fn write(
    client: MetaClient,
    regions: usize,
    workload: Workload,
    tally: watch::Sender<WriterStats>,
) {
    let interval = if workload == Workload::Tour { TOUR_WRITE_INTERVAL } else { WRITE_INTERVAL };
    let keys_per_worker = usize::try_from(REWRITE_INTERVAL.as_millis() / interval.as_millis()).unwrap_or(1);
    let (router, keys) = loop {
        if let Ok(router) = client.keyspace(KEYSPACE, CALL_TIMEOUT * 10).await
            && let Some(keys) = generate_keys(&router, regions, WORKERS * keys_per_worker)
        {
            break (router, keys);
        }
        sleep(WRITE_INTERVAL).await;
    };
    let peers = PeerConnector::new(Dialer::default().secured(client.config().tls.clone()));
    let writer = Writer { interval, router, peers, channels: DashMap::new(), tally };
    let share = |lane: usize| {
        keys.get(lane * keys.len() / WORKERS..(lane + 1) * keys.len() / WORKERS).unwrap_or_default()
    };
    tokio::select! {
        _ = join_all((0..WORKERS).map(|lane| writer.run_worker(lane, share(lane)))) => {}
        () = writer.read_hot_key(), if workload == Workload::Background => {}
    }
}

/// Generates about `total` keys, evenly divided among the regions and ordered by region. Returns `None` if some
/// routes are not known yet.
fn generate_keys(router: &Router, regions: usize, total: usize) -> Option<Vec<Vec<u8>>> {
    let each = total.div_ceil(regions);
    let mut found: BTreeMap<u64, Vec<Vec<u8>>> = BTreeMap::new();
    // Hashes are distributed evenly, so the chance that a region gets no key is below one in a million.
    for key in (0..regions * (each * 2 + 14)).map(|number| format!("key-{number}").into_bytes()) {
        let keys = found.entry(router.locate(&key)?.region_id).or_default();
        keys.extend((keys.len() < each).then_some(key));
    }
    Some(found.into_values().flatten().collect())
}

impl Writer {
    async fn run_worker(&self, lane: usize, keys: &[Vec<u8>]) {
        let mut unread: HashMap<&[u8], Vec<u8>> = HashMap::new();
        for (number, key) in keys.iter().cycle().enumerate() {
            let WriterStats { checks_requested: checks_wanted, checked, is_ending, .. } =
                *self.tally.borrow();
            if checked[lane] < checks_wanted {
                for (key, value) in std::mem::take(&mut unread) {
                    // Keep the verified value, because it must also survive the next fault.
                    unread.extend(self.verify_value(key, &value).await.then_some((key, value)));
                }
                self.tally.send_modify(|tally| tally.checked[lane] = checks_wanted);
            }
            if is_ending {
                return;
            }
            let (began, value) = (Instant::now(), number.to_string().into_bytes());
            if let Some(before) = unread.insert(key, value.clone()) {
                self.verify_value(key, &before).await;
            }
            self.send_with_retry(key, Some(&value)).await;
            self.tally.send_modify(|tally| {
                tally.acknowledged += 1;
                tally.recent_gap = tally.recent_gap.max(began.elapsed());
                if tally.recent_gap > tally.longest_gap {
                    tally.longest_gap = tally.recent_gap;
                    tally.longest_gap_region = self.router.locate(key).map(|route| route.region_id);
                }
            });
            sleep(self.interval.mul_f64(rand::random_range(0.5..1.5))).await;
        }
    }

    /// Stores the hot key, and then reads it until dropped. Its value is not verified, so users may change it.
    async fn read_hot_key(&self) {
        self.send_with_retry(HOT_KEY, Some(b"the playground reads this key all the time")).await;
        let mut ticks = tokio::time::interval(HOT_READ_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.send_with_retry(HOT_KEY, None).await;
        }
    }

    async fn verify_value(&self, key: &[u8], value: &[u8]) -> bool {
        let is_there = self.send_with_retry(key, None).await.as_deref() == Some(value);
        self.tally.send_modify(|tally| tally.lost += u64::from(!is_there));
        is_there
    }

    /// Puts the value `put`, or gets the key's value if `put` is `None`. Retries until the request succeeds.
    async fn send_with_retry(&self, key: &[u8], put: Option<&[u8]>) -> Option<Vec<u8>> {
        let call = |route: Route| async move {
            let answer = timeout(CALL_TIMEOUT, self.send(&route, key.to_vec(), put)).await;
            answer.unwrap_or_else(|_| Err(Status::unavailable("the request timed out"))).inspect_err(
                |status| {
                    let is_usable = status.code() == Code::FailedPrecondition && !is_misdirected(status);
                    self.channels.remove_if(&route.node_addr, |_, _| !is_usable);
                },
            )
        };
        loop {
            match self.router.call_idempotent(key, CALL_TIMEOUT * 20, call).await {
                Ok(value) => return value,
                Err(_) => sleep(WRITE_INTERVAL).await,
            }
        }
    }

    async fn send(&self, route: &Route, key: Vec<u8>, put: Option<&[u8]>) -> Result<Option<Vec<u8>>, Status> {
        let known = self.channels.get(&route.node_addr).map(|channel| channel.clone());
        let channel = match known {
            Some(channel) => channel,
            None => self.peers.connect(&route.node_addr).await.map_err(Status::unavailable)?,
        };
        self.channels.insert(Arc::clone(&route.node_addr), channel.clone());
        let (mut datanode, region_id) = (KeyValueClient::new(channel), route.region_id);
        match put {
            Some(value) => {
                let request = route.request(PutRequest { region_id, key, value: value.to_vec() });
                datanode.put(request).await.map(|_| None)
            }
            None => {
                let request = route.request(GetRequest { region_id, key, max_age_ms: None });
                Ok(datanode.get(request).await?.into_inner().value)
            }
        }
    }
}
