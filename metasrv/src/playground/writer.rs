//! A client as a user would write it: it puts numbers under keys of every region through a [`Router`], and reads each back before it writes over it.
//! So every acknowledged write is checked, some seconds after it was made.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dashmap::DashMap;
use futures_util::future::join_all;
use metasrv_client::{MetaClient, Route, Router};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use metasrv_tls::Dialer;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::watch::KEYSPACE;
use crate::peer::Peers;

/// Writes that are under way at the same time.
const LANES: usize = 12;

/// Keys of a lane, at least. A put that got no answer has long been settled when its key is due again.
const KEYS: usize = 16;

/// Between two writes of a lane: a playground that is forgotten must not fill a disk.
const PACE: Duration = Duration::from_millis(200);

/// A datanode that takes longer is paused; the request is sent again, to wherever the key is by then.
const CALL: Duration = Duration::from_millis(500);

/// What the writer has seen.
#[derive(Clone, Copy, Default, Debug)]
pub struct Tally {
    /// Puts that a datanode has acknowledged.
    pub acknowledged: u64,
    /// Those of them that were not there when they were read back.
    pub lost: u64,
    /// The longest that a write had to wait.
    pub longest_gap: Duration,
    /// The region of that write.
    pub longest_gap_region: Option<u64>,
    /// The longest wait since somebody set this to zero.
    pub recent_gap: Duration,
    /// Raised to have every key read back now.
    pub checks_wanted: u64,
    /// Set with the last check: nothing is written after it.
    pub is_ending: bool,
    /// How many of these checks each lane has done.
    checked: [u64; LANES],
}

impl Tally {
    /// Whether every key was read back since that was last wanted.
    pub fn is_checked(&self) -> bool {
        self.checked.iter().all(|checked| *checked == self.checks_wanted)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { acknowledged, lost, longest_gap, .. } = self;
        write!(
            f,
            "writes  {acknowledged} acknowledged, longest gap {} ms, {lost} lost",
            longest_gap.as_millis()
        )
    }
}

struct Writer {
    router: Router,
    peers: Peers,
    channels: DashMap<Arc<str>, Channel>,
    tally: watch::Sender<Tally>,
}

/// Writes to a keyspace of so many regions until it is dropped.
pub async fn write(client: MetaClient, regions: usize, tally: watch::Sender<Tally>) {
    let (router, keys) = loop {
        if let Ok(router) = client.keyspace(KEYSPACE, CALL * 10).await
            && let Some(keys) = keys(&router, regions)
        {
            break (router, keys);
        }
        sleep(PACE).await;
    };
    let peers = Peers::new(Dialer::default().secured(client.config().tls.clone()));
    let writer = Writer { router, peers, channels: DashMap::new(), tally };
    let share = |lane: usize| {
        keys.get(lane * keys.len() / LANES..(lane + 1) * keys.len() / LANES).unwrap_or_default()
    };
    join_all((0..LANES).map(|lane| writer.lane(lane, share(lane)))).await;
}

/// Equally many of each region, region by region. `None`: not all routes are known yet.
fn keys(router: &Router, regions: usize) -> Option<Vec<Vec<u8>>> {
    let each = (LANES * KEYS).div_ceil(regions);
    let mut found: BTreeMap<u64, Vec<Vec<u8>>> = BTreeMap::new();
    // Hashes are divided evenly: the chance that a region gets none is below one in a million.
    for key in (0..regions * (each * 2 + 14)).map(|number| format!("key-{number}").into_bytes()) {
        let keys = found.entry(router.locate(&key)?.region_id).or_default();
        keys.extend((keys.len() < each).then_some(key));
    }
    Some(found.into_values().flatten().collect())
}

impl Writer {
    async fn lane(&self, lane: usize, keys: &[Vec<u8>]) {
        let mut unread: HashMap<&[u8], Vec<u8>> = HashMap::new();
        for (number, key) in keys.iter().cycle().enumerate() {
            let Tally { checks_wanted, checked, is_ending, .. } = *self.tally.borrow();
            if checked[lane] < checks_wanted {
                for (key, value) in std::mem::take(&mut unread) {
                    // What is there now has to be there after the next fault, too.
                    unread.extend(self.is_there(key, &value).await.then_some((key, value)));
                }
                self.tally.send_modify(|tally| tally.checked[lane] = checks_wanted);
            }
            if is_ending {
                return;
            }
            let (began, value) = (Instant::now(), number.to_string().into_bytes());
            if let Some(before) = unread.insert(key, value.clone()) {
                self.is_there(key, &before).await;
            }
            self.ask(key, Some(&value)).await;
            self.tally.send_modify(|tally| {
                tally.acknowledged += 1;
                tally.recent_gap = tally.recent_gap.max(began.elapsed());
                if tally.recent_gap > tally.longest_gap {
                    tally.longest_gap = tally.recent_gap;
                    tally.longest_gap_region = self.router.locate(key).map(|route| route.region_id);
                }
            });
            sleep(PACE.mul_f64(rand::random_range(0.5..1.5))).await;
        }
    }

    async fn is_there(&self, key: &[u8], value: &[u8]) -> bool {
        let is_there = self.ask(key, None).await.as_deref() == Some(value);
        self.tally.send_modify(|tally| tally.lost += u64::from(!is_there));
        is_there
    }

    /// Puts a value, or gets it, however long that takes.
    async fn ask(&self, key: &[u8], put: Option<&[u8]>) -> Option<Vec<u8>> {
        let call = |route: Route| async move {
            let answer = timeout(CALL, self.send(&route, key.to_vec(), put)).await;
            answer.unwrap_or_else(|_| Err(Status::unavailable("no answer"))).inspect_err(|status| {
                self.channels.remove_if(&route.node_addr, |_, _| status.code() != Code::FailedPrecondition);
            })
        };
        loop {
            match self.router.call_idempotent(key, CALL * 20, call).await {
                Ok(value) => return value,
                Err(_) => sleep(PACE).await,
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
                datanode.put(PutRequest { region_id, key, value: value.to_vec() }).await.map(|_| None)
            }
            None => {
                Ok(datanode.get(GetRequest { region_id, key, max_age_ms: None }).await?.into_inner().value)
            }
        }
    }
}
