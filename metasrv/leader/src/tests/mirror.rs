//! Tests that a standby's mirror converges to the store's content, even if its watch misbehaves.

mod takeover;

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use metasrv_base::clock::VirtualClock;
use metasrv_base::metrics::Metrics;
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_proto::admin::RouteRecord;
use metasrv_store::mirror::state::MirroredState;
use metasrv_store::mirror::*;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::encode;
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::reflector::{Event, ReflectorSource, Watch, WatchBatch, WatchEnd};
use metasrv_store::store::{Change, Outcome, Page, Record, Store, StoreError, Txn};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::Leader;

pub(crate) fn keys() -> Keys {
    Keys::new("/m")
}

pub(crate) fn node(id: u64) -> NodeKey {
    NodeKey::datanode(ClusterId(0), NodeId(id))
}

fn route(node_id: u64, epoch: u64) -> Vec<u8> {
    encode(&RouteRecord { node_id, epoch, ..RouteRecord::default() })
}

/// The simulated behaviour of a watch.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum WatchBehavior {
    Good,
    /// The watch delivers nothing.
    Silent,
    /// The watch delivers progress notifications with the current revision, but no events.
    Deaf,
    /// The watch delivers progress notifications with a stale revision, and no events.
    Stuck,
    /// The watch fails because its revision was compacted.
    Compacted,
    /// No etcd member responds, even after switching members.
    Down,
}

/// An in-memory store with a watch whose behaviour the test controls.
pub(crate) struct WatchedStore {
    pub(super) store: Mutex<Arc<MemoryStore>>,
    behavior: AtomicU8,
    pub(super) lists: AtomicUsize,
    moves: AtomicUsize,
}

impl WatchedStore {
    pub(crate) fn store(&self) -> Arc<MemoryStore> {
        Arc::clone(&self.store.lock())
    }

    pub(crate) fn set_behavior(&self, manner: WatchBehavior) {
        self.behavior.store(manner as u8, Ordering::SeqCst);
    }

    fn behavior(&self) -> u8 {
        self.behavior.load(Ordering::SeqCst)
    }

    pub(crate) async fn write(&self, change: Change) -> i64 {
        match self.store().commit(Txn { compares: vec![], changes: vec![change] }).await {
            Ok(Outcome::Done { revision }) => revision,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn route(&self, region: u64) -> i64 {
        self.write(Change::Put { key: keys().region(RegionId(region)), value: route(region, 1) }).await
    }
}

struct WatchedSource(Arc<WatchedStore>);

impl std::ops::Deref for WatchedSource {
    type Target = Arc<WatchedStore>;

    fn deref(&self) -> &Arc<WatchedStore> {
        &self.0
    }
}

#[async_trait]
impl ReflectorSource for WatchedSource {
    async fn list(&self, visit: metasrv_store::store::PageVisitor<'_>) -> Result<i64, StoreError> {
        self.lists.fetch_add(1, Ordering::SeqCst);
        if self.behavior() == WatchBehavior::Down as u8 {
            return Err(StoreError::Unavailable { operation: "list", why: "nobody answers".to_owned() });
        }
        self.store().list_pages("/m/v1/", visit).await
    }

    async fn watch(&self, after: i64) -> Result<Box<dyn Watch>, StoreError> {
        let seen = self.store().list("/m/v1/").await?;
        Ok(Box::new(PollingWatch { watched: Arc::clone(self), after, seen }))
    }

    async fn revision(&self) -> Result<i64, StoreError> {
        Ok(self.store().list("/m/v1/").await?.revision)
    }

    fn rotate_endpoint(&self) {
        self.moves.fetch_add(1, Ordering::SeqCst);
        if self.behavior() != WatchBehavior::Down as u8 {
            self.set_behavior(WatchBehavior::Good);
        }
    }
}

/// A watch that polls the in-memory store for changes.
struct PollingWatch {
    watched: Arc<WatchedStore>,
    after: i64,
    seen: Page,
}

#[async_trait]
impl Watch for PollingWatch {
    async fn next(&mut self) -> Result<WatchBatch, WatchEnd> {
        for round in 1_u64.. {
            tokio::time::sleep(Duration::from_millis(5)).await;
            let manner = self.watched.behavior();
            let alive = round.is_multiple_of(200);
            if manner == WatchBehavior::Down as u8 {
                WatchedSource(Arc::clone(&self.watched)).list(&mut drop).await?;
            }
            if manner == WatchBehavior::Compacted as u8 {
                return Err(WatchEnd::Compacted);
            }
            let now = self.watched.store().list("/m/v1/").await?;
            let deaf = manner == WatchBehavior::Deaf as u8;
            if alive && (deaf || manner == WatchBehavior::Stuck as u8) {
                let member_revision = if deaf { now.revision } else { self.after };
                return Ok(WatchBatch { member_revision, events: vec![] });
            }
            if manner == WatchBehavior::Good as u8 && (alive || now.revision > self.after) {
                if now.revision <= self.after {
                    return Ok(WatchBatch { member_revision: now.revision, events: vec![] });
                }
                let mut puts: Vec<Record> = now.records.clone();
                puts.retain(|record| record.mod_revision > self.after);
                puts.sort_by_key(|record| record.mod_revision);
                let gone = self
                    .seen
                    .records
                    .iter()
                    .filter(|before| now.records.iter().all(|record| record.key != before.key));
                let gone =
                    gone.map(|before| Event::Deleted { key: before.key.clone(), revision: now.revision });
                let events = puts.into_iter().map(Event::Put).chain(gone).collect();
                let member_revision = now.revision;
                (self.after, self.seen) = (now.revision, now);
                return Ok(WatchBatch { member_revision, events });
            }
        }
        unreachable!("there are enough numbers")
    }
}

pub(crate) struct MirrorFixture {
    pub(super) watched: Arc<WatchedStore>,
    pub(super) mirror: Mirror,
    clock: Arc<VirtualClock>,
    metrics: Arc<Metrics>,
    pub(super) leader: watch::Sender<Option<Arc<Leader>>>,
    pub(super) running: JoinHandle<()>,
}

impl Drop for MirrorFixture {
    fn drop(&mut self) {
        self.running.abort();
    }
}

impl MirrorFixture {
    pub(crate) fn new() -> MirrorFixture {
        let watched = Arc::new(WatchedStore {
            store: Mutex::default(),
            behavior: AtomicU8::new(WatchBehavior::Good as u8),
            lists: AtomicUsize::new(0),
            moves: AtomicUsize::new(0),
        });
        let clock = Arc::new(VirtualClock(tokio::time::Instant::now()));
        let metrics = Arc::new(Metrics::new());
        let mirror = Mirror::new(keys(), clock.clone(), Arc::clone(&metrics));
        let (sender, leader) = watch::channel(None);
        let source: Arc<dyn ReflectorSource> = Arc::new(WatchedSource(Arc::clone(&watched)));
        let running = tokio::spawn(follow(mirror.clone(), source, leader));
        MirrorFixture { watched, mirror, clock, metrics, leader: sender, running }
    }

    pub(crate) fn restarts(&self, reason: &str) -> u64 {
        self.metrics.mirror_restarts.with_label_values(&[reason]).get()
    }

    pub(crate) fn routes(&self) -> Option<usize> {
        self.mirror.with_state(MirroredState::regions).map(|(regions, _)| regions)
    }

    /// Waits until the mirror has `routes` routes. Returns the elapsed virtual time.
    pub(crate) async fn wait_for_routes(&self, routes: usize) -> Duration {
        let since = tokio::time::Instant::now();
        while self.routes() != Some(routes) {
            assert!(since.elapsed() < Duration::from_secs(60), "{:?} routes, not {routes}", self.routes());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        since.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_falls_silent_is_replaced_and_misses_nothing() {
    let followed = MirrorFixture::new();
    followed.watched.route(1).await;
    followed.wait_for_routes(1).await;
    for (manner, reason, limit) in [(WatchBehavior::Silent, "silent", 4), (WatchBehavior::Stuck, "behind", 6)]
    {
        followed.watched.set_behavior(manner);
        let routes = followed.routes().unwrap() + 1;
        followed.watched.route(u64::try_from(routes).unwrap()).await;
        let took = followed.wait_for_routes(routes).await;
        assert!(took < Duration::from_secs(limit), "{reason}: {took:?}");
        assert_eq!(followed.restarts(reason), 1, "{reason}");
    }
    assert_eq!(followed.watched.moves.load(Ordering::SeqCst), 2, "another member was asked each time");
}

/// Checks that a silent watch on an idle store causes no repeated listing, and that the next change still
/// reaches the mirror.
#[tokio::test(start_paused = true)]
async fn silence_is_no_fault_where_there_is_nothing_to_tell() {
    let followed = MirrorFixture::new();
    followed.watched.route(1).await;
    followed.wait_for_routes(1).await;
    followed.watched.set_behavior(WatchBehavior::Silent);
    let lists = followed.watched.lists.load(Ordering::SeqCst);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((followed.watched.lists.load(Ordering::SeqCst), followed.restarts("silent")), (lists, 0));
    followed.watched.route(2).await;
    let took = followed.wait_for_routes(2).await;
    assert!(took < Duration::from_secs(3), "{took:?}");
    assert_eq!(followed.restarts("silent"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_lives_and_delivers_nothing_is_found_out() {
    let followed = MirrorFixture::new();
    followed.watched.route(1).await;
    followed.wait_for_routes(1).await;
    followed.watched.set_behavior(WatchBehavior::Deaf);
    followed.watched.route(2).await;
    let took = followed.wait_for_routes(2).await;
    assert!(took < Duration::from_secs(15), "{took:?}");
    assert_eq!(followed.restarts("quiet"), 1);
}

#[tokio::test(start_paused = true)]
async fn deletes_that_were_compacted_away_are_not_missed() {
    let followed = MirrorFixture::new();
    for region in 1..=3 {
        followed.watched.route(region).await;
    }
    followed.wait_for_routes(3).await;
    followed.watched.set_behavior(WatchBehavior::Compacted);
    let delete = Change::Delete { key: keys().region(RegionId(2)) };
    followed.watched.write(delete).await;
    followed.wait_for_routes(2).await;
    assert!(followed.restarts("compacted") >= 1);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_was_set_back_is_read_again() {
    let followed = MirrorFixture::new();
    for region in 1..=9 {
        followed.watched.route(region).await;
    }
    followed.wait_for_routes(9).await;
    *followed.watched.store.lock() = Arc::default();
    followed.watched.route(1).await;
    followed.wait_for_routes(1).await;
    assert_eq!(followed.restarts("set_back"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_mirror_says_where_it_stands_and_how_old_that_is() {
    let followed = MirrorFixture::new();
    assert_eq!(followed.mirror.freshness(), None, "nothing was read yet");
    let revision = followed.watched.route(1).await;
    followed.wait_for_routes(1).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    let standing = followed.mirror.freshness().unwrap();
    assert_eq!(i64::try_from(standing.revision).unwrap(), revision);
    assert!(standing.as_of_ms_ago <= 1_100, "confirmed every second: {standing:?}");
    followed.running.abort();
    tokio::time::sleep(Duration::from_secs(30)).await;
    let standing = followed.mirror.freshness().unwrap();
    assert!((30_000..32_000).contains(&standing.as_of_ms_ago), "{standing:?}");
}
