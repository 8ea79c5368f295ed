//! Tests of followers: what they load, what that costs, and that they leave the writer alone.

use datanode::{FollowOutcome, Following as _, OpenOptions};

use super::*;
use crate::testing::Request;

const REGION: RegionId = RegionId(1);

/// The number of keys of a test region. With values of 10 kB, it needs two requests for blocks.
const KEYS: usize = 600;

impl Process {
    async fn start_following(&self, region: u64, epoch: u64) {
        self.regions.open(RegionId(region), OpenOptions::new(Epoch(epoch))).await.unwrap();
        self.follow(region, epoch).await;
    }

    /// Follows once, and returns the requests of that call.
    async fn follow(&self, region: u64, epoch: u64) -> Vec<Request> {
        self.store.take_requests();
        let outcome = self.regions.follow(RegionId(region), Epoch(epoch), None).await;
        assert_eq!(outcome, Ok(FollowOutcome::Current));
        settle().await;
        let requests = self.store.take_requests();
        assert_eq!(count(&requests, "PUT") + count(&requests, "DELETE"), 0, "{requests:?}");
        requests
    }

    /// Gets every tenth key, and returns the number of requests for tables.
    async fn table_reads(&self, region: u64, keys: std::ops::Range<usize>) -> usize {
        self.store.take_requests();
        for number in keys.step_by(10) {
            let found = self.regions.get(RegionId(region), format!("k{number:05}").as_bytes()).await;
            assert_eq!(found.unwrap().unwrap().len(), 10_000);
        }
        table_requests(&self.store.take_requests())
    }

    async fn load(&self, region: u64, epoch: u64) {
        self.fill(region, epoch, KEYS, 10_000).await;
        self.regions.flush(RegionId(region)).await.unwrap();
    }
}

fn count(requests: &[Request], method: &str) -> usize {
    requests.iter().filter(|request| request.method == method).count()
}

fn table_requests(requests: &[Request]) -> usize {
    requests.iter().filter(|request| request.path.contains("/compacted/")).count()
}

/// Returns the writer of region 1 under epoch 1, whose keys are in one table, and its warm follower.
async fn writer_and_follower(world: &World) -> (Process, Process) {
    let (writer, follower) = (world.process().await, world.process().await);
    writer.open(1, 1, "", "").await;
    writer.load(1, 1).await;
    follower.start_following(1, 1).await;
    (writer, follower)
}

#[tokio::test(start_paused = true)]
async fn a_promoted_follower_reads_from_its_cache_and_a_cold_successor_does_not() {
    let world = World::new();
    let (writer, follower) = writer_and_follower(&world).await;
    assert!(!follower.regions.abilities().following.unwrap().serves_reads());
    assert!(follower.regions.get(REGION, b"k00000").await.is_err() && follower.regions.stats().is_empty());
    assert_eq!(follower.regions.loads(), 1);
    writer.put(1, 1, "last", "v").await;
    writer.crash();
    follower.open(1, 2, "", "").await;
    assert_eq!(follower.table_reads(1, 0..KEYS).await, 0);
    assert!(follower.regions.get(REGION, b"last").await.unwrap().is_some());
    assert_eq!(follower.regions.stats().len(), 1);

    let cold = world.process().await;
    cold.open(1, 3, "", "").await;
    assert!(cold.table_reads(1, 0..KEYS).await >= KEYS / 10);
}

#[tokio::test(start_paused = true)]
async fn a_follow_costs_two_requests_when_idle_and_three_more_for_each_new_table() {
    let world = World::new();
    let (writer, follower) = writer_and_follower(&world).await;
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    sleep(Duration::from_secs(60)).await;
    follower.follow(1, 1).await;
    let before = tasks();
    for _ in 0..120 {
        sleep(follower.regions.follow_interval()).await;
        let methods: Vec<_> = follower.follow(1, 1).await.iter().map(|request| request.method).collect();
        assert_eq!(methods, ["GET", "HEAD"]);
    }
    writer.fill(1, 1, 100, 10_000).await;
    writer.regions.flush(REGION).await.unwrap();
    let requests = follower.follow(1, 1).await;
    assert_eq!(table_requests(&requests), 3, "{requests:?}");
    assert!(count(&requests, "LIST") == 1 && requests.len() <= 9 + 3, "{requests:?}");
    assert!(tasks() <= before, "a reader's task is still running");
}

/// The follower misses so many manifests that the successor of its own is deleted.
#[tokio::test(start_paused = true)]
async fn a_follower_delays_no_collection_and_survives_it() {
    let world = World::new();
    let (writer, follower) = writer_and_follower(&world).await;
    let old = world.sizes("db").await;
    let old_table = old.iter().find(|(path, _)| path.contains("/compacted/")).unwrap();
    writer.load(1, 1).await;
    writer.compact(1).await;
    sleep(3 * world.options.gc_delay).await;
    testing::collect_garbage(&writer.regions, REGION).await.unwrap();
    assert!(!world.sizes("db").await.contains(old_table));
    follower.follow(1, 1).await;
    writer.put(1, 1, "still", "the writer").await;
    follower.open(1, 2, "", "").await;
    assert_eq!(follower.table_reads(1, 0..KEYS).await, 0);
}

/// The region is rewritten until its replaced tables would have filled the cache twice.
#[tokio::test(start_paused = true)]
async fn replaced_tables_do_not_keep_new_ones_out_of_the_cache() {
    let mut world = World::new();
    world.options.cache_bytes = 16 << 20;
    let (writer, follower) = writer_and_follower(&world).await;
    for _ in 0..4 {
        writer.load(1, 1).await;
        writer.compact(1).await;
        follower.follow(1, 1).await;
    }
    follower.open(1, 2, "", "").await;
    assert_eq!(follower.table_reads(1, 0..KEYS).await, 0);
}

/// Half of the cache holds the blocks of one region. With two followers, each keeps only its index and filter.
#[tokio::test(start_paused = true)]
async fn followers_share_half_of_the_cache_and_a_closed_one_frees_its_share() {
    let mut world = World::new();
    world.options.cache_bytes = 16 << 20;
    let (writer, follower) = writer_and_follower(&world).await;
    writer.open(2, 1, "", "").await;
    writer.load(2, 1).await;
    follower.regions.open(RegionId(2), OpenOptions::new(Epoch(1))).await.unwrap();
    assert_eq!(table_requests(&follower.follow(2, 1).await), 2);
    assert_eq!(table_requests(&follower.follow(1, 1).await), 0);
    follower.regions.close(RegionId(2)).await.unwrap();
    assert_eq!(table_requests(&follower.follow(1, 1).await), 2, "the blocks were evicted, and fit again");
    follower.regions.close(REGION).await.unwrap();
    settle().await;
    follower.open(1, 2, "", "").await;
    assert_eq!(follower.table_reads(1, 0..1).await, 3, "the filter, the index and a block");
}

#[tokio::test(start_paused = true)]
async fn followers_go_on_through_a_split_and_a_merge() {
    let world = World::new();
    let (writer, left) = writer_and_follower(&world).await;
    writer.open(1, 2, "", "k00300").await;
    writer.take_over(2, 2, ("k00300", ""), 1, "k00300").await;
    assert_eq!(left.regions.follow(REGION, Epoch(1), None).await, Ok(FollowOutcome::OtherEpoch(Epoch(2))));
    left.follow(1, 2).await;
    let right = world.process().await;
    right.start_following(2, 2).await;
    right.open(2, 3, "k00300", "").await;
    assert_eq!(right.table_reads(2, 300..KEYS).await, 0);

    writer.take_over(1, 4, ("", ""), 2, "k00300").await;
    left.follow(1, 4).await;
    left.open(1, 5, "", "").await;
    assert_eq!(left.table_reads(1, 0..300).await, 0);
    // The merged region refers to the one table twice, and the engine warms only the first view of a table.
    left.compact(1).await;
    right.start_following(1, 5).await;
    right.open(1, 6, "", "").await;
    assert_eq!(right.table_reads(1, 0..KEYS).await, 0);
}

#[tokio::test(start_paused = true)]
async fn an_outage_keeps_the_copy_and_a_hung_follow_does_not_delay_a_promotion() {
    let world = World::new();
    let (writer, follower) = writer_and_follower(&world).await;
    writer.load(1, 1).await;
    for part in ["regions/", "/manifest", "/compacted/"] {
        follower.store.set_hook(move |request| async move {
            if request.path.contains(part) { Verdict::Fail } else { Verdict::Pass }
        });
        let outcome = follower.regions.follow(REGION, Epoch(1), None).await;
        assert!(matches!(outcome, Ok(FollowOutcome::Unavailable(_))), "{part}: {outcome:?}");
    }
    follower.crash();
    let follow = follower.regions.follow(REGION, Epoch(1), None);
    assert!(tokio::time::timeout(Duration::from_millis(100), follow).await.is_err());
    follower.store.clear_hook();
    let began = Instant::now();
    follower.open(1, 2, "", "").await;
    assert!(began.elapsed() < Duration::from_millis(100));
    assert!(follower.regions.open(REGION, OpenOptions::new(Epoch(1))).await.is_err());
    follower.put(1, 2, "k", "v").await;
}

#[tokio::test(start_paused = true)]
async fn a_former_writer_follows_and_takes_no_more_writes() {
    let world = World::new();
    let (writer, follower) = writer_and_follower(&world).await;
    follower.open(1, 2, "", "").await;
    writer.start_following(1, 2).await;
    assert!(writer.try_put(1, 1, "late", "v").await.is_err() && writer.regions.stats().is_empty());
    follower.put(1, 2, "new", "v").await;
    writer.open(1, 3, "", "").await;
    assert_eq!(writer.content(1).await.len(), KEYS + 1);
}

/// A log object vanishes long after the follower's open has checked the log.
#[tokio::test(start_paused = true)]
async fn a_late_promotion_notices_a_gap_in_the_log() {
    let world = World::new();
    let (writer, follower) = writer_and_follower(&world).await;
    sleep(Duration::from_secs(60)).await;
    writer.put(1, 1, "lost", "v").await;
    let logs = world.sizes("db").await;
    let (newest, _) = logs.iter().rfind(|(path, _)| path.contains("/wal/")).unwrap();
    writer.put(1, 1, "behind", "v").await;
    writer.crash();
    world.delete("db", newest).await;
    let refused = follower.try_open(&request(1, 2, range("", ""))).await.unwrap_err();
    assert!(refused.message.contains(".sst is missing"), "{refused}");
}
