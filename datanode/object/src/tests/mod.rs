//! Tests on a store in memory, mostly on a paused clock. `tests/tests/object_storage.rs` has those on a real S3 server.

mod backups;
mod contract;
mod counts;
mod faults;
mod following;
mod foreign;
mod gaps;
mod histories;
mod layout;
mod races;
mod ranges;
mod rewinds;
mod rollbacks;
mod storage_checks;
mod sweeps;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use datanode::{
    Epoch, KeyRange, OpenRequest, RegionError, RegionId, RegionPart, RegionRole, RegionServer as _,
};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::testing::{self, FaultyStore, Verdict};
use crate::{Change, Error, LiveRegions, Location, ObjectRegions, Options, SweepReport};

const INSTALLATION: u64 = 7;

/// One bucket, and the time that its processes share.
struct World {
    store: Arc<InMemory>,
    start: (SystemTime, Instant),
    options: Options,
}

/// One datanode process.
#[derive(Clone)]
struct Process {
    regions: Arc<ObjectRegions>,
    store: FaultyStore,
}

impl World {
    fn new() -> World {
        let options = Options { runtime: Some(tokio::runtime::Handle::current()), ..Options::default() };
        World { store: Arc::default(), start: (SystemTime::now(), Instant::now()), options }
    }

    fn options(&self) -> Options {
        Options { start_time: Some(self.start.0 + self.start.1.elapsed()), ..self.options.clone() }
    }

    async fn process(&self) -> Process {
        self.process_on(self.store.clone()).await
    }

    /// Starts a process that reaches the bucket through `server`.
    async fn process_on(&self, server: Arc<dyn ObjectStore>) -> Process {
        let store = FaultyStore::new(server);
        let regions = ObjectRegions::connect(&Location::from_store(Arc::new(store.clone())), self.options())
            .await
            .unwrap();
        regions.node.bind_installation(INSTALLATION, false).await.unwrap();
        Process { regions: Arc::new(regions), store }
    }

    async fn objects(&self, prefix: &str) -> Vec<ObjectMeta> {
        self.store.list(Some(&prefix.into())).try_collect().await.unwrap()
    }

    async fn sizes(&self, prefix: &str) -> Vec<(String, u64)> {
        self.objects(prefix).await.iter().map(|object| (object.location.to_string(), object.size)).collect()
    }

    async fn bytes(&self, prefix: &str) -> u64 {
        self.objects(prefix).await.iter().map(|object| object.size).sum()
    }

    /// Returns the last path in order that contains `part`.
    async fn last_object(&self, prefix: &str, part: &str) -> String {
        self.sizes(prefix)
            .await
            .into_iter()
            .map(|(path, _)| path)
            .filter(|path| path.contains(part))
            .max()
            .unwrap()
    }

    async fn overwrite(&self, path: &str, content: &'static str) {
        self.store.head(&path.into()).await.unwrap();
        self.store.put(&path.into(), content.into()).await.unwrap();
    }

    /// Returns a world with a copy of this bucket.
    fn copy(&self) -> World {
        World { store: Arc::new(self.store.fork()), start: self.start, options: self.options.clone() }
    }

    fn location(&self) -> Location {
        Location::from_store(self.store.clone())
    }

    async fn delete(&self, prefix: &str, part: &str) {
        let paths = self
            .objects(prefix)
            .await
            .into_iter()
            .map(|object| object.location)
            .filter(|path| path.as_ref().contains(part));
        let paths: Vec<_> = paths.map(Ok).collect();
        assert!(!paths.is_empty(), "{prefix} has no object with {part}");
        self.store
            .delete_stream(futures_util::stream::iter(paths).boxed())
            .try_collect::<Vec<_>>()
            .await
            .unwrap();
    }
}

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange { keyspace_id: 1, start: start.into(), end: end.into(), hashed: false }
}

fn request(region: u64, epoch: u64, keys: KeyRange) -> OpenRequest {
    let mut request = OpenRequest::new(RegionId(region), Epoch(epoch)).with_range(keys);
    request.installation = INSTALLATION;
    request
}

fn part(from: u64, epoch: u64, keys: KeyRange) -> RegionPart {
    RegionPart { from: RegionId(from), epoch: Epoch(epoch), range: keys }
}

fn pairs<const N: usize>(pairs: [(&str, &str); N]) -> BTreeMap<String, String> {
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// Returns one key for each letter, all with this value.
fn letters(letters: std::ops::RangeInclusive<char>, value: &str) -> BTreeMap<String, String> {
    letters.map(|letter| (letter.to_string(), value.to_owned())).collect()
}

async fn sweep(process: &Process, routed: &[u64], keep: Duration, delete: bool) -> SweepReport {
    let live = LiveRegions::new(INSTALLATION, routed.iter().copied().map(RegionId));
    process.regions.sweep(async { Ok(live) }, keep, delete).await.unwrap()
}

impl Process {
    async fn try_open(&self, request: &OpenRequest) -> Result<(), RegionError> {
        self.regions.open_for_writing(request).await
    }

    async fn open(&self, region: u64, epoch: u64, start: &str, end: &str) {
        self.try_open(&request(region, epoch, range(start, end))).await.unwrap();
    }

    /// Opens a region that takes `from`'s keys from `at` to the end of its own range.
    async fn take_over(&self, region: u64, epoch: u64, (start, end): (&str, &str), from: u64, at: &str) {
        self.try_open(&request(region, epoch, range(start, end)).with_take_over(part(
            from,
            epoch,
            range(at, end),
        )))
        .await
        .unwrap();
    }

    async fn grant(&self, region: u64, epoch: u64) {
        self.regions.set_role(RegionId(region), Epoch(epoch), RegionRole::Writer).await;
    }

    async fn write(&self, region: u64, epoch: u64, changes: Vec<Change>) -> Result<(), Error> {
        testing::write(&self.regions, RegionId(region), Epoch(epoch), changes).await
    }

    async fn try_put(&self, region: u64, epoch: u64, key: &str, value: &str) -> Result<(), Error> {
        self.write(region, epoch, vec![Change::put(key.as_bytes(), value.to_owned())]).await
    }

    async fn put(&self, region: u64, epoch: u64, key: &str, value: &str) {
        self.try_put(region, epoch, key, value).await.unwrap();
    }

    /// Puts each letter of the region's range, one by one.
    async fn put_letters(&self, region: u64, epoch: u64, value: &str) {
        for key in letters('a'..='z', "").keys() {
            assert!(
                matches!(self.try_put(region, epoch, key, value).await, Ok(()) | Err(Error::OutOfRange(_))),
                "{key}"
            );
        }
    }

    /// Writes `count` keys from `k00000` on, with values of `bytes` bytes.
    async fn fill(&self, region: u64, epoch: u64, count: usize, bytes: usize) {
        let value = bytes::Bytes::from(vec![b'v'; bytes]);
        let changes: Vec<Change> =
            (0..count).map(|number| Change::put(format!("k{number:05}").as_bytes(), value.clone())).collect();
        for chunk in changes.chunks((2 << 20) / (bytes + 200)) {
            self.write(region, epoch, chunk.to_vec()).await.unwrap();
        }
    }

    async fn content(&self, region: u64) -> BTreeMap<String, String> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let (mut all, mut start) = (BTreeMap::new(), String::new());
        loop {
            let page = self.regions.scan(RegionId(region), start.as_bytes(), 0).await.unwrap();
            for (key, value) in &page.pairs {
                assert_eq!(all.insert(text(key), text(value)), None, "a scan repeats a key");
                start = text(key) + "\0";
            }
            if !page.more {
                return all;
            }
        }
    }

    fn size(&self, region: u64) -> i64 {
        self.regions.stats().iter().find(|stat| stat.region == RegionId(region)).unwrap().approximate_bytes
    }

    async fn compact(&self, region: u64) {
        testing::compact(&self.regions, RegionId(region)).await.unwrap();
    }

    /// Makes all later requests hang, as those of a dead process do.
    fn crash(&self) {
        self.store.set_hook(|_| std::future::pending());
    }

    /// Lets `passing` requests pass, and holds all later ones until the gate is opened.
    fn stop_after(&self, passing: usize) -> Gate {
        let (open, seen) = (watch::Sender::new(false), Arc::new(AtomicUsize::new(0)));
        let gate = Gate { open: open.clone(), seen: Arc::clone(&seen), passing };
        self.store.set_hook(move |_| {
            let (is_held, mut open) = (seen.fetch_add(1, Ordering::SeqCst) >= passing, open.subscribe());
            async move {
                if is_held {
                    open.wait_for(|open| *open).await.unwrap();
                }
                Verdict::Pass
            }
        });
        gate
    }

    /// Starts an open, and returns when it has finished or is stuck.
    async fn start_open(&self, request: OpenRequest) -> tokio::task::JoinHandle<Result<(), RegionError>> {
        let this = self.clone();
        let task = tokio::spawn(async move { this.try_open(&request).await });
        settle().await;
        task
    }
}

struct Gate {
    open: watch::Sender<bool>,
    seen: Arc<AtomicUsize>,
    passing: usize,
}

impl Gate {
    fn has_held(&self) -> bool {
        self.seen.load(Ordering::SeqCst) > self.passing
    }

    async fn open(&self) {
        self.open.send_replace(true);
        settle().await;
    }
}

/// On a paused clock, this returns only when no task can run.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}
