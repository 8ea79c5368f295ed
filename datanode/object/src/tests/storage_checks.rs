//! The storage check under a real heartbeat task: its cost, and a bucket that hangs for two minutes.

use datanode::HeartbeatTask;
use datanode::testing::TestMetasrv;

use super::*;
use crate::CHECK_FOLDER;

const SECOND: Duration = Duration::from_secs(1);

struct Datanode {
    process: Process,
    task: HeartbeatTask,
}

impl Datanode {
    async fn start(world: &mut World, metasrv: &TestMetasrv, id: u64) -> Datanode {
        world.options.node_id = Some(id);
        let store = FaultyStore::new(world.store.clone());
        let location = Location::from_store(Arc::new(store.clone()));
        let regions = Arc::new(ObjectRegions::connect(&location, world.options()).await.unwrap());
        let task = metasrv.datanode(id, regions.clone()).await.unwrap();
        regions.attach(task.keeper());
        Datanode { process: Process { regions, store }, task }
    }

    async fn put(&self, region: RegionId, key: &str) -> Result<(), Error> {
        self.process.regions.put(self.task.keeper().write_guard(region)?, key.as_bytes(), "v").await
    }

    fn take_checks(&self) -> usize {
        self.process.store.take_requests().iter().filter(|it| it.path.starts_with(CHECK_FOLDER)).count()
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_datanode_checks_every_ten_seconds_and_a_busy_one_never() {
    let (mut world, metasrv) = (World::new(), TestMetasrv::start());
    let node = Datanode::start(&mut world, &metasrv, 7).await;
    let region = metasrv.create_keyspace("users", &[]).await.unwrap()[0];
    sleep(10 * SECOND).await;
    node.take_checks();
    sleep(600 * SECOND).await;
    assert_eq!(node.take_checks(), 2 * 60, "a put and a get each");
    let path = format!("scratch/checks/7-{}", node.process.regions.node.stored_id);
    assert_eq!(world.sizes("scratch").await, [(path, 16_384)]);

    let before = node.task.keeper().write_health().passed_checks;
    for _ in 0..120 {
        node.put(region, "k").await.unwrap();
        sleep(SECOND / 2).await;
    }
    assert_eq!(node.take_checks(), 0);
    assert!(node.task.keeper().write_health().passed_checks >= before + 59);
}

#[tokio::test(start_paused = true)]
async fn the_check_fails_if_only_reads_fail() {
    let (mut world, metasrv) = (World::new(), TestMetasrv::start());
    let node = Datanode::start(&mut world, &metasrv, 1).await;
    node.process.store.set_hook(|request| {
        std::future::ready(if request.method == "GET" { Verdict::Fail } else { Verdict::Pass })
    });
    sleep(30 * SECOND).await;
    assert!(node.task.keeper().write_health().failed_checks >= 5);
}

/// In the first round the held requests are answered at the end. In the second they never are.
#[tokio::test(start_paused = true)]
async fn a_region_is_writable_under_the_same_epoch_soon_after_a_hang() {
    let (mut world, metasrv) = (World::new(), TestMetasrv::start());
    let node = Datanode::start(&mut world, &metasrv, 1).await;
    let region = metasrv.create_keyspace("users", &[]).await.unwrap()[0];
    let route = metasrv.route(region);
    for (is_answered, limit) in [(true, 2 * SECOND), (false, 12 * SECOND)] {
        let acknowledged = format!("before {is_answered}");
        node.put(region, &acknowledged).await.unwrap();
        let (gate, began) = (node.process.stop_after(0), Instant::now());
        while began.elapsed() < 120 * SECOND {
            assert!(node.put(region, "during").await.is_err());
            let failed = node.task.keeper().write_health().failed_checks;
            assert!(failed >= 5 || began.elapsed() < 9 * SECOND, "{failed} after {:?}", began.elapsed());
        }
        node.process.store.clear_hook();
        if is_answered {
            gate.open().await;
        }
        let returned = Instant::now();
        while node.put(region, "after").await.is_err() && returned.elapsed() < limit {}
        assert!(returned.elapsed() < limit, "{:?}", returned.elapsed());
        sleep_until_passed(&node, returned + 5 * SECOND).await;
        assert!(node.process.content(region.0).await.contains_key(&acknowledged));
        sleep(30 * SECOND).await;
        assert_eq!(metasrv.route(region), route);
    }
}

async fn sleep_until_passed(node: &Datanode, deadline: Instant) {
    while node.task.keeper().write_health().passed_checks == 0 {
        assert!(Instant::now() < deadline, "the checks still fail");
        sleep(SECOND / 10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_that_failed_over_during_a_hang_closes_and_can_come_back() {
    let world = World::new();
    let (a, b) = (world.process().await, world.process().await);
    a.open(1, 1, "", "").await;
    a.put(1, 1, "first", "a").await;
    let gate = a.stop_after(0);
    assert!(a.try_put(1, 1, "late", "a").await.is_err());
    b.open(1, 2, "", "").await;
    b.put(1, 2, "second", "b").await;
    let began = Instant::now();
    a.regions.close(RegionId(1)).await.unwrap();
    assert!(began.elapsed() < 3 * SECOND, "{:?}", began.elapsed());

    sleep(120 * SECOND).await;
    gate.open().await;
    a.open(1, 3, "", "").await;
    a.put(1, 3, "third", "a").await;
    assert_eq!(a.content(1).await, pairs([("first", "a"), ("second", "b"), ("third", "a")]));
}
