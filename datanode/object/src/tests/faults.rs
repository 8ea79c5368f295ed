//! Failing requests, outages, lost objects, and servers that cannot be used.

use async_trait::async_trait;
use futures_util::future::join_all;
use futures_util::stream::BoxStream;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, PutMode, PutMultipartOptions,
    PutOptions, PutPayload, PutResult, Result,
};

use super::*;

/// Gives the request with this number a verdict. Returns the count of requests.
fn fault_at(process: &Process, number: usize, verdict: Verdict, only: &'static str) -> Arc<AtomicUsize> {
    let seen = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&seen);
    process.store.set_hook(move |request| {
        let is_hit = request.method.contains(only) && counter.fetch_add(1, Ordering::SeqCst) == number;
        std::future::ready(if is_hit { verdict } else { Verdict::Pass })
    });
    seen
}

#[tokio::test(start_paused = true)]
async fn one_failed_request_costs_nothing() {
    for (verdict, method) in [(Verdict::Fail, ""), (Verdict::LoseAnswer, "PUT"), (Verdict::Conflict, "PUT")] {
        for number in 0.. {
            let world = World::new();
            let (old, a, b) = (world.process().await, world.process().await, world.process().await);
            old.open(1, 1, "", "").await;
            old.put(1, 1, "uma", "1").await;
            let seen = fault_at(&a, number, verdict, method);
            // metasrv repeats an open that failed.
            let open = async |request: OpenRequest| {
                if a.try_open(&request).await.is_err() {
                    a.try_open(&request).await.unwrap();
                }
            };
            open(request(1, 2, range("", ""))).await;
            a.put(1, 2, "ada", "2").await;
            a.put(1, 2, "zoe", "2").await;
            open(request(2, 3, range("m", "")).with_take_over(part(1, 3, range("m", "")))).await;
            open(request(1, 3, range("", "m"))).await;
            a.put(2, 3, "zoe", "3").await;
            a.put(1, 3, "bob", "3").await;
            b.open(2, 4, "m", "").await;
            b.open(1, 4, "", "m").await;
            assert_eq!(b.content(1).await, pairs([("ada", "2"), ("bob", "3")]), "{verdict:?} at {number}");
            assert_eq!(b.content(2).await, pairs([("uma", "1"), ("zoe", "3")]), "{verdict:?} at {number}");
            if seen.load(Ordering::SeqCst) <= number {
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_fails_calls_in_time_bounds_memory_and_ends_by_itself() {
    for hangs in [false, true] {
        let mut world = World::new();
        world.options.write_buffer_bytes = 16 << 20;
        let a = world.process().await;
        a.open(1, 1, "", "").await;
        a.put(1, 1, "ada", "1").await;
        if hangs {
            a.crash();
        } else {
            a.store.set_hook(|_| std::future::ready(Verdict::Fail));
        }
        let (began, value) = (Instant::now(), "v".repeat(1 << 20));
        let mut outcomes = BTreeMap::new();
        while began.elapsed() < Duration::from_secs(60) {
            let (round, keys): (_, Vec<String>) =
                (Instant::now(), (0..20).map(|number| format!("{:?}-{number}", began.elapsed())).collect());
            let puts = join_all(keys.iter().map(|key| a.try_put(1, 1, key, &value)));
            let (puts, confirmation) = tokio::join!(puts, a.regions.newest_epoch(RegionId(1)));
            assert!(round.elapsed() <= Duration::from_millis(5_010) && confirmation.is_err());
            assert!(
                puts.iter().filter(|put| **put == Err(Error::Overloaded)).count() >= 12,
                "at most 8 MiB wait"
            );
            outcomes.extend(keys.into_iter().zip(puts.into_iter().map(Result::unwrap_err)));
        }
        assert!(a.regions.outage().unwrap().starts_with("requests to the bucket have failed for"));
        a.store.clear_hook();
        sleep(Duration::from_secs(20)).await;
        assert_eq!(a.regions.outage(), None);
        a.put(1, 1, "ada", "2").await;
        let content = a.content(1).await;
        assert!(
            outcomes
                .iter()
                .all(|(key, error)| matches!(error, Error::Unknown(_)) || !content.contains_key(key))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_datanode_notices_an_outage() {
    let a = World::new().process().await;
    a.store.set_hook(|_| std::future::ready(Verdict::Fail));
    sleep(Duration::from_secs(35)).await;
    assert!(a.regions.outage().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_write_that_has_not_landed_is_not_read() {
    let a = World::new().process().await;
    a.open(1, 1, "", "").await;
    a.put(1, 1, "ada", "1").await;
    a.crash();
    assert!(matches!(a.try_put(1, 1, "ada", "2").await, Err(Error::Unknown(_))));
    assert_eq!(a.content(1).await, pairs([("ada", "1")]));
}

#[tokio::test(start_paused = true)]
async fn a_closed_engine_is_reopened_under_the_same_epoch() {
    let a = World::new().process().await;
    a.open(1, 1, "", "").await;
    a.put(1, 1, "ada", "1").await;
    a.regions.node.region(RegionId(1)).unwrap().claim().unwrap().cancel();
    sleep(Duration::from_secs(1)).await;
    assert!(a.regions.node.region(RegionId(1)).unwrap().claim().unwrap().is_open());
    a.put(1, 1, "bob", "1").await;
    assert_eq!(a.content(1).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn lost_objects_stop_a_region_until_the_loss_is_accepted() {
    let first_log_after_the_flush = "00000000000000000003.sst";
    let all = pairs([("ada", "1"), ("bob", "1"), ("eve", "1"), ("joe", "1")]);
    let cases = [
        ("db", "/manifest/", all.clone()),
        ("regions", "", all),
        ("db", first_log_after_the_flush, pairs([("ada", "1"), ("eve", "1"), ("joe", "1")])),
    ];
    for (prefix, lost, left) in cases {
        let world = World::new();
        let (a, b) = (world.process().await, world.process().await);
        a.open(1, 1, "", "").await;
        a.put(1, 1, "ada", "1").await;
        a.regions.flush(RegionId(1)).await.unwrap();
        for key in ["bob", "eve", "joe"] {
            a.put(1, 1, key, "1").await;
        }
        a.crash();
        world.delete(prefix, lost).await;
        let mut open = request(1, 2, range("", ""));
        let error = b.try_open(&open).await.expect_err(lost);
        assert!(error.message.contains("#give-up-data"), "{error}");
        (open.epoch, open.loss_accepted) = (Epoch(3), true);
        b.try_open(&open).await.unwrap();
        assert_eq!(b.content(1).await, left, "{lost}");
        b.put(1, 3, "new", "3").await;
        let live = crate::LiveRegions::new(INSTALLATION, [RegionId(1)]);
        assert_eq!(
            b.regions.sweep(async { Ok(live) }, Duration::ZERO, true).await.unwrap().bytes(),
            0,
            "what is left stays"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_accepted_loss_keeps_all_but_the_damaged_objects() {
    for folder in ["/wal/", "/manifest/"] {
        let world = World::new();
        let (a, b) = (world.process().await, world.process().await);
        a.open(1, 1, "", "").await;
        a.put_letters(1, 1, "1").await;
        a.write(1, 1, vec![Change::delete(b"a")]).await.unwrap();
        let last_log = world.last_object("db", "/wal/").await;
        if folder == "/manifest/" {
            a.regions.flush(RegionId(1)).await.unwrap();
        }
        a.crash();
        // The last log object has the delete, and the one before has the put of z.
        let damaged = match folder {
            "/wal/" => last_log.replace("28.sst", "27.sst"),
            _ => world.last_object("db", folder).await,
        };
        world.overwrite(&damaged, "damaged, but long enough for a footer").await;
        let mut open = request(1, 2, range("", ""));
        assert!(
            b.try_open(&open).await.unwrap_err().message.contains("data of region 1 is missing"),
            "{damaged}"
        );
        (open.epoch, open.loss_accepted) = (Epoch(3), true);
        b.try_open(&open).await.unwrap();
        assert_eq!(b.content(1).await, letters(if folder == "/wal/" { 'b'..='y' } else { 'b'..='z' }, "1"));
    }
}

/// The log has two real fences, and each of the objects around them is cut in turn.
#[tokio::test(start_paused = true)]
async fn a_cut_log_object_is_never_taken_for_a_fence() {
    let original = World::new();
    for (epoch, keys) in [(1, ["a", "b"]), (2, ["c", "d"])] {
        let process = original.process().await;
        // The flush of the replayed log never ends.
        process.store.set_hook(async |request| {
            if request.path.contains("/compacted/") {
                std::future::pending::<()>().await;
            }
            Verdict::Pass
        });
        process.open(1, epoch, "", "").await;
        for key in keys {
            process.put(1, epoch, key, "1").await;
        }
        process.crash();
    }
    let mut logs = original.sizes("db").await;
    logs.retain(|(path, size)| path.contains("/wal/") && *size > 0);
    assert_eq!(logs.len(), 4);
    for ((log, _), key) in logs.iter().zip(["a", "b", "c", "d"]) {
        // Only metasrv knows that the last object was not empty.
        for rest in ["", "1", "ten bytes!"].into_iter().filter(|rest| key != "d" || !rest.is_empty()) {
            let world = original.copy();
            world.overwrite(log, rest).await;
            let (process, mut open) = (world.process().await, request(1, 3, range("", "")));
            let error = process.try_open(&open).await.unwrap_err().message;
            assert!(
                error.contains("data of region 1 is missing") && error.contains("is cut"),
                "{log} {rest}: {error}"
            );
            (open.epoch, open.loss_accepted) = (Epoch(4), true);
            process.try_open(&open).await.unwrap();
            let mut expected = letters('a'..='d', "1");
            expected.remove(key);
            assert_eq!(process.content(1).await, expected, "{log} {rest}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_accepted_loss_drops_only_a_lost_table() {
    let world = World::new();
    let (a, b) = (world.process().await, world.process().await);
    a.open(1, 1, "", "").await;
    a.put(1, 1, "ada", "1").await;
    a.regions.flush(RegionId(1)).await.unwrap();
    let table = world.last_object("db", "/compacted/").await;
    a.put(1, 1, "bob", "1").await;
    a.regions.flush(RegionId(1)).await.unwrap();
    a.put(1, 1, "eve", "1").await;
    a.crash();
    world.delete("db", &table).await;
    b.open(1, 2, "", "").await;
    assert!(
        b.regions
            .scan(RegionId(1), b"", 0)
            .await
            .unwrap_err()
            .to_string()
            .contains("data of region 1 is missing")
    );
    let mut open = request(1, 3, range("", ""));
    open.loss_accepted = true;
    b.try_open(&open).await.unwrap();
    assert_eq!(b.content(1).await, pairs([("bob", "1"), ("eve", "1")]));
}

#[tokio::test(start_paused = true)]
async fn a_region_that_cannot_compact_leaves_the_write_buffer_to_its_neighbour() {
    let mut world = World::new();
    world.options.write_buffer_bytes = 16 << 20;
    let (a, b) = (world.process().await, world.process().await);
    a.open(1, 1, "", "m").await;
    a.put(1, 1, "a", "1").await;
    a.regions.flush(RegionId(1)).await.unwrap();
    a.crash();
    world.delete("db", "/compacted/").await;
    b.open(1, 2, "", "m").await;
    b.open(2, 1, "m", "").await;
    let (value, mut failures) = ("v".repeat(1 << 20), 0);
    for _ in 0..2_000 {
        failures += usize::from(b.try_put(1, 2, "a", &value).await.is_err());
        if failures == 30 {
            break;
        }
    }
    assert_eq!(failures, 30, "the damaged region never filled its level 0");
    for _ in 0..30 {
        b.put(2, 1, "z", &value).await;
    }
}

/// The state of a copy that was made during a merge: the record is from after it, and the databases are from before.
#[tokio::test(start_paused = true)]
async fn an_accepted_loss_falls_back_to_the_databases_from_before_a_merge() {
    let world = World::new();
    let (a, b) = (world.process().await, world.process().await);
    a.open(1, 1, "", "m").await;
    a.open(2, 1, "m", "").await;
    a.put_letters(1, 1, "1").await;
    a.put_letters(2, 1, "1").await;
    a.take_over(1, 2, ("", ""), 2, "m").await;
    a.crash();
    world.delete("db/1", "db/1/2-").await;
    let mut open = request(1, 3, range("", ""));
    open.loss_accepted = true;
    b.try_open(&open).await.unwrap();
    assert_eq!(b.content(1).await, letters('a'..='z', "1"));
}

#[tokio::test(start_paused = true)]
async fn a_writer_whose_clock_was_ahead_does_not_stop_its_successor() {
    for is_flushed in [false, true] {
        let mut world = World::new();
        let b = world.process().await;
        world.start.0 += Duration::from_secs(300);
        let a = world.process().await;
        a.open(1, 1, "", "").await;
        a.put(1, 1, "ada", "1").await;
        if is_flushed {
            a.regions.close(RegionId(1)).await.unwrap();
        }
        b.open(1, 2, "", "").await;
        b.put(1, 2, "bob", "2").await;
        b.compact(1).await;
        sleep(Duration::from_secs(3_600)).await;
        b.put(1, 2, "eve", "2").await;
        assert_eq!(b.content(1).await.len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_source_without_a_record_is_a_loss() {
    let a = World::new().process().await;
    let mut open = request(2, 2, range("m", "")).with_take_over(part(1, 2, range("m", "")));
    assert!(a.try_open(&open).await.unwrap_err().message.contains("data of region 2 is missing"));
    open.loss_accepted = true;
    a.try_open(&open).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_emptied_bucket_stops_writers_and_opens() {
    let world = World::new();
    let (a, b) = (world.process().await, world.process().await);
    a.open(1, 1, "", "").await;
    a.put(1, 1, "ada", "1").await;
    world.delete("", "").await;
    sleep(Duration::from_secs(1)).await;
    // No write waits for the read of the record, so the first one may pass.
    let _ = a.try_put(1, 1, "bob", "1").await;
    settle().await;
    assert!(a.try_put(1, 1, "eve", "1").await.is_err());
    assert!(
        b.try_open(&request(1, 2, range("", ""))).await.unwrap_err().message.contains("deleted or replaced")
    );
}

#[tokio::test(start_paused = true)]
async fn oversized_writes_are_refused() {
    let a = World::new().process().await;
    a.open(1, 1, "", "").await;
    assert!(matches!(
        a.try_put(1, 1, &"k".repeat(70_000), "v").await,
        Err(Error::TooLarge { what: "the key", .. })
    ));
    assert!(matches!(
        a.try_put(1, 1, "k", &"v".repeat(5 << 20)).await,
        Err(Error::TooLarge { what: "the write", .. })
    ));
    a.put(1, 1, "", "").await;
    assert_eq!(a.regions.get(RegionId(1), "k".repeat(70_000).as_bytes()).await, Ok(None));
    assert_eq!(a.content(1).await, pairs([("", "")]));
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Defect {
    IgnoresCreate,
    IgnoresUpdate,
    /// Accepts `If-Match` for a missing object, as MinIO does.
    UpdatesMissing,
    /// Checks a condition, and writes later without a lock.
    Races,
    DropsMetadata,
    ClockAhead,
}

#[derive(Debug)]
pub(super) struct Defective(pub Arc<InMemory>, pub Defect);

impl std::fmt::Display for Defective {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.1)
    }
}

#[async_trait]
impl ObjectStore for Defective {
    async fn put_opts(&self, path: &Path, payload: PutPayload, mut options: PutOptions) -> Result<PutResult> {
        match (self.1, &options.mode) {
            (Defect::IgnoresCreate, PutMode::Create) | (Defect::IgnoresUpdate, PutMode::Update(_)) => {
                options.mode = PutMode::Overwrite
            }
            (Defect::Races, PutMode::Create)
                if self.0.get_opts(path, GetOptions::default()).await.is_err() =>
            {
                settle().await;
                options.mode = PutMode::Overwrite;
            }
            (Defect::UpdatesMissing, PutMode::Update(_)) if self.0.head(path).await.is_err() => {
                options.mode = PutMode::Overwrite
            }
            (Defect::DropsMetadata, _) => options.attributes = Default::default(),
            _ => {}
        }
        self.0.put_opts(path, payload, options).await
    }
    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let mut found = self.0.get_opts(path, options).await?;
        found.meta.last_modified += Duration::from_secs(if self.1 == Defect::ClockAhead { 90 } else { 0 });
        Ok(found)
    }
    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.0.put_multipart_opts(path, options).await
    }
    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.0.delete_stream(paths)
    }
    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.0.list(prefix)
    }
    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.0.list_with_delimiter(prefix).await
    }
    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.0.copy_opts(from, to, options).await
    }
}

#[tokio::test(start_paused = true)]
async fn the_check_names_each_defect_of_a_server() {
    let cases = [
        (Defect::IgnoresCreate, "ignored If-None-Match"),
        (Defect::IgnoresUpdate, "ignored If-Match"),
        (Defect::Races, "2 of 2 concurrent writes with If-None-Match succeeded"),
        (Defect::DropsMetadata, "x-amz-meta"),
        (Defect::ClockAhead, "s behind the bucket's"),
    ];
    for (defect, expected) in cases {
        let store = Arc::new(Defective(Arc::default(), defect));
        let message =
            match ObjectRegions::connect(&Location::from_store(store.clone()), World::new().options).await {
                Ok(regions) if defect == Defect::ClockAhead => regions.warnings().concat(),
                Ok(_) => panic!("{defect:?} was accepted"),
                Err(error) => {
                    assert_eq!(store.list(None).count().await, 0, "a refused bucket stays empty");
                    error.to_string()
                }
            };
        assert!(message.contains(expected), "{defect:?}: {message}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_broken_connection_does_not_fail_the_first_start() {
    for verdict in [Verdict::Fail, Verdict::LoseAnswer] {
        for number in 0.. {
            let (store, writes) =
                (FaultyStore::new(Arc::new(InMemory::new())), Arc::new(AtomicUsize::new(0)));
            let counter = Arc::clone(&writes);
            store.set_hook(move |request| {
                // The S3 client resends the other requests by itself.
                let is_hit = ["PUT", "DELETE"].contains(&request.method)
                    && counter.fetch_add(1, Ordering::SeqCst) == number;
                std::future::ready(if is_hit { verdict } else { Verdict::Pass })
            });
            let started =
                ObjectRegions::connect(&Location::from_store(Arc::new(store)), World::new().options).await;
            assert_eq!(started.err(), None, "{verdict:?} at {number}");
            if writes.load(Ordering::SeqCst) <= number {
                break;
            }
        }
    }
}
