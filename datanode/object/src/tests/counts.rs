//! The requests of each operation, and its trips: the requests that must wait for each other.

use futures_util::future::join_all;

use super::*;

const TRIP: Duration = Duration::from_millis(30);

/// Values for a region of about 100 MB.
const LARGE: (usize, usize) = (1_600, 64_000);

/// Runs `work` with a delay on every request, and checks its cost.
async fn costs(
    process: &Process,
    name: &str,
    (most_trips, most_requests): (u32, usize),
    work: impl Future<Output = ()>,
) -> Vec<testing::Request> {
    settle().await;
    process.store.take_requests();
    process.store.set_delay(TRIP);
    let began = Instant::now();
    work.await;
    let (trips, requests) =
        (began.elapsed().div_duration_f64(TRIP).round() as u32, process.store.take_requests());
    sleep(10 * TRIP).await;
    process.store.set_delay(Duration::ZERO);
    println!("{name}: {trips} trips, {} requests", requests.len());
    assert!(
        trips <= most_trips && requests.len() <= most_requests,
        "{name}: {trips} trips, {} requests: {requests:?}",
        requests.len()
    );
    requests
}

#[tokio::test(start_paused = true)]
async fn a_new_region_and_its_puts() {
    let a = World::new().process().await;
    costs(&a, "open of a new region", (2, 2), a.open(1, 1, "", "")).await;
    costs(&a, "first put", (12, 21), a.put(1, 1, "k", "v")).await;
    let many = async {
        let keys: Vec<String> = (0..1_000).map(|number| number.to_string()).collect();
        join_all(keys.iter().map(|key| a.put(1, 1, key, "v"))).await;
    };
    let one = costs(&a, "put", (1, 2), a.put(1, 1, "k", "w")).await;
    for requests in [one, costs(&a, "1,000 puts", (1, 2), many).await] {
        assert_eq!(requests.iter().filter(|request| request.method == "PUT").count(), 1);
    }
    costs(&a, "a higher epoch", (1, 1), a.open(1, 2, "", "")).await;
}

#[tokio::test(start_paused = true)]
async fn a_busy_region_commits_once_in_each_interval() {
    let a = World::new().process().await;
    a.open(1, 1, "", "").await;
    a.store.set_delay(Duration::from_millis(2));
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(10) {
        a.put(1, 1, "k", "v").await;
    }
    let commits = a
        .store
        .take_requests()
        .iter()
        .filter(|request| request.method == "PUT" && request.path.contains("/wal/"))
        .count();
    assert!((100..=110).contains(&commits), "{commits}");
}

#[tokio::test(start_paused = true)]
async fn a_budget_limits_all_regions_together_and_delays_no_lone_writer() {
    let mut world = World::new();
    (world.options.commit_budget, world.options.commit_interval) = (Some(40), Duration::ZERO);
    let a = world.process().await;
    for region in 1..=30 {
        a.open(region, 1, "", "").await;
        a.put(region, 1, "k", "v").await;
    }
    a.store.set_delay(TRIP);
    let commits_in_10_s = async |regions: u64| {
        sleep(Duration::from_secs(5)).await;
        let (began, a) = (Instant::now(), &a);
        let write = async |region| {
            let mut commits = 0;
            while began.elapsed() < Duration::from_secs(10) {
                a.put(region, 1, "k", "v").await;
                commits += 1;
            }
            commits
        };
        join_all((1..=regions).map(write)).await.into_iter().sum::<u32>()
    };
    assert!(commits_in_10_s(1).await >= 320, "one trip for each put");
    let commits = commits_in_10_s(12).await;
    assert!((400..=460).contains(&commits), "{commits}");
    let commits = commits_in_10_s(30).await;
    assert!((520..=650).contains(&commits), "no region waits for over 500 ms: {commits}");
}

#[tokio::test(start_paused = true)]
async fn an_open_after_a_close_and_reads() {
    for (count, bytes) in [(100, 10), LARGE] {
        let world = World::new();
        let (a, b, c) = (world.process().await, world.process().await, world.process().await);
        a.open(1, 1, "", "").await;
        a.fill(1, 1, count, bytes).await;
        a.compact(1).await;
        a.put(1, 1, "last", "v").await;
        a.regions.close(RegionId(1)).await.unwrap();
        costs(&b, "open after a close", (16, 24), b.open(1, 2, "", "")).await;
        let strict_read = async || {
            assert_eq!(b.regions.get(RegionId(1), b"k00050").await.unwrap().unwrap().len(), bytes);
            assert_eq!(b.regions.newest_epoch(RegionId(1)).await, Ok(Epoch(2)));
        };
        costs(&b, "cold strict read", (5, 8), strict_read()).await;
        costs(&b, "cached strict read", (1, 1), strict_read()).await;

        b.put(1, 2, "last", "w").await;
        c.regions.open(RegionId(1), datanode::OpenOptions::new(Epoch(2))).await.unwrap();
        b.regions.flush(RegionId(1)).await.unwrap();
        costs(&c, "upgrade of a candidate", (12, 20), c.open(1, 3, "", "")).await;

        c.put(1, 3, "last", "x").await;
        c.regions.flush(RegionId(1)).await.unwrap();
        b.regions.open(RegionId(1), datanode::OpenOptions::new(Epoch(3))).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        b.regions.read_up_to(RegionId(1), None).await.unwrap();
        costs(&b, "migration to a follower", (12, 20), b.open(1, 4, "", "")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_open_after_a_crash() {
    let world = World::new();
    let (a, b) = (world.process().await, world.process().await);
    a.open(1, 1, "", "").await;
    // The 64th log object starts a flush, so 63 and the fence are the most that a successor replays.
    for number in 0..63 {
        a.put(1, 1, &number.to_string(), "v").await;
    }
    a.crash();
    costs(&b, "open after a crash", (23, 159), b.open(1, 2, "", "")).await;
    assert_eq!(b.content(1).await.len(), 63);
}

#[tokio::test(start_paused = true)]
async fn a_split_and_a_merge_copy_no_data() {
    let world = World::new();
    let a = world.process().await;
    a.open(1, 1, "", "").await;
    a.fill(1, 1, LARGE.0, LARGE.1).await;
    a.compact(1).await;
    a.put(1, 1, "z", "v").await;
    let before = world.bytes("db").await;
    let left = costs(&a, "left part of a split", (6, 42), a.open(1, 2, "", "k00800")).await;
    costs(&a, "right part of a split", (31, 42 - left.len()), a.take_over(2, 2, ("k00800", ""), 1, "k00800"))
        .await;
    assert!(world.bytes("db").await < before + 100_000);
    a.compact(2).await;
    a.put(1, 2, "a", "v").await;
    a.put(2, 2, "y", "v").await;
    let before = world.bytes("db").await;
    costs(&a, "merge", (47, 62), a.take_over(1, 3, ("", ""), 2, "k00800")).await;
    assert!(world.bytes("db").await < before + 100_000);
    assert_eq!(a.content(1).await.len(), LARGE.0 + 3);
}

#[tokio::test(start_paused = true)]
async fn an_idle_region_only_polls_its_manifest() {
    const REGIONS: u64 = 20;
    let a = World::new().process().await;
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    for region in 1..=REGIONS {
        a.open(region, 1, "", "").await;
        a.put(region, 1, "k", "v").await;
    }
    sleep(Duration::from_secs(1)).await;
    assert!(tasks() - before <= 10 * REGIONS as usize, "{} tasks", tasks() - before);
    a.store.take_requests();
    sleep(Duration::from_secs(3_600)).await;
    let (probes, polls): (Vec<_>, Vec<_>) =
        a.store.take_requests().into_iter().partition(|request| request.path == "storage");
    assert!(polls.iter().all(|request| request.method == "GET"), "{polls:?}");
    assert!(
        polls.len() <= 24 * REGIONS as usize && probes.len() <= 120,
        "{} polls, {} probes",
        polls.len(),
        probes.len()
    );
}
