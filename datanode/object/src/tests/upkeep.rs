//! Compaction, garbage collection, the write buffer and the sweep.

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

/// Number of keys and bytes per value in a test region: about 8 MB in total.
const DATA: (usize, usize) = (2_000, 4_000);
const LIVE: u64 = 8_000_000;

async fn filled(world: &World) -> Process {
    let a = world.process().await;
    a.open(1, 1, "", "").await;
    a.fill(1, 1, DATA.0, DATA.1).await;
    a
}

#[tokio::test(start_paused = true)]
async fn overwritten_and_deleted_data_is_freed_without_a_command() {
    let world = World::new();
    let a = filled(&world).await;
    for _ in 0..3 {
        sleep(Duration::from_secs(20)).await;
        a.fill(1, 1, DATA.0, DATA.1).await;
    }
    assert!(world.bytes("db").await > 4 * LIVE);
    sleep(HOUR).await;
    assert!(world.bytes("db").await < LIVE * 3 / 2, "{:?}", world.sizes("db").await);
    assert_eq!(a.content(1).await.len(), DATA.0);
    a.write(1, 1, (200..DATA.0).map(|number| Change::delete(format!("k{number:05}").as_bytes())).collect())
        .await
        .unwrap();
    sleep(HOUR).await;
    assert!(world.bytes("db").await < LIVE / 5, "{:?}", world.sizes("db").await);
    assert_eq!(a.content(1).await.len(), 200);
    a.store.take_requests();
    sleep(HOUR).await;
    assert!(
        a.store.take_requests().iter().all(|request| request.method == "GET"),
        "background work has ended"
    );
}

#[tokio::test(start_paused = true)]
async fn tables_that_are_replaced_after_the_last_write_are_freed() {
    let world = World::new();
    let a = filled(&world).await;
    for _ in 0..3 {
        sleep(Duration::from_secs(20)).await;
        a.compact(1).await;
    }
    sleep(HOUR).await;
    assert!(world.bytes("db").await < LIVE * 5 / 4, "{:?}", world.sizes("db").await);
    let b = world.process().await;
    b.open(1, 2, "", "").await;
    assert_eq!(b.content(1).await.len(), DATA.0);
}

#[tokio::test(start_paused = true)]
async fn a_parent_drops_the_keys_of_its_child() {
    let world = World::new();
    let (a, b) = (filled(&world).await, world.process().await);
    a.open(1, 2, "", "k01000").await;
    b.take_over(2, 2, ("k01000", ""), 1, "k01000").await;
    b.grant(2, 2).await;
    sleep(HOUR).await;
    assert!(world.bytes("db").await < LIVE * 5 / 4, "{:?}", world.sizes("db").await);
    assert_eq!((a.content(1).await.len(), b.content(2).await.len()), (1_000, 1_000));
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_writer_is_refused_after_collections() {
    let world = World::new();
    let (a, b) = (filled(&world).await, world.process().await);
    settle().await;
    // The old writer's reads fail, so only the fence can stop it.
    a.store.set_hook(|request| {
        std::future::ready(if request.method == "GET" { Verdict::Fail } else { Verdict::Pass })
    });
    b.open(1, 2, "", "").await;
    b.fill(1, 2, DATA.0, DATA.1).await;
    sleep(HOUR).await;
    assert_eq!(sweep(&b, &[], Duration::ZERO, true).await.regions, [RegionId(1)]);
    assert_eq!(world.bytes("db").await, 0);
    for (process, epoch) in [(&a, 1), (&b, 2)] {
        assert!(process.try_put(1, epoch, "late", "v").await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn memtables_stay_within_the_write_buffer() {
    let mut world = World::new();
    world.options.write_buffer_bytes = 16 << 20;
    let a = world.process().await;
    a.store.set_delay(Duration::from_millis(5));
    for region in 1..=12 {
        a.open(region, 1, "", "").await;
        a.fill(region, 1, 30, 100_000).await;
        assert!(a.regions.node.engines.unflushed_bytes() <= 10 << 20);
    }
}

#[tokio::test(start_paused = true)]
async fn a_steady_writer_keeps_few_tables() {
    let a = World::new().process().await;
    a.open(1, 1, "", "").await;
    let mut most = 0;
    for number in 0..64 * 40 {
        a.put(1, 1, &format!("k{number}"), "v").await;
        let engine = a.regions.node.region(RegionId(1)).unwrap().engine().unwrap();
        most = most.max(engine.with_manifest(|manifest| manifest.all_sst_views().count()));
    }
    assert!((8..=12).contains(&most), "{most}");
}

#[tokio::test(start_paused = true)]
async fn the_sweep_frees_merged_and_dropped_regions() {
    let world = World::new();
    let a = filled(&world).await;
    a.open(1, 2, "", "k01000").await;
    a.take_over(2, 2, ("k01000", ""), 1, "k01000").await;
    a.put(2, 2, "z", "v").await;
    // After a restore, region 2 has no route until recovery adopts it. The same holds for the source of a merge that is yet to run.
    assert_eq!(sweep(&a, &[1], Duration::ZERO, true).await.regions, []);
    a.take_over(1, 3, ("", ""), 2, "k01000").await;
    a.regions.close(RegionId(2)).await.unwrap();
    assert_eq!(
        sweep(&a, &[1], Duration::ZERO, true).await.kept,
        [(RegionId(2), "the region's merge has not finished")]
    );
    a.grant(1, 3).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(sweep(&a, &[1], 24 * HOUR, true).await.regions, []);
    let early = sweep(&a, &[1], Duration::ZERO, true).await;
    assert_eq!(
        (early.regions, early.databases),
        (vec![RegionId(2)], vec![]),
        "the merged region still reads both databases"
    );

    sleep(HOUR).await;
    let before = world.objects("").await;
    let planned = sweep(&a, &[1], Duration::ZERO, false).await;
    assert_eq!(world.objects("").await, before);
    assert_eq!(sweep(&a, &[1], Duration::ZERO, true).await.databases.len(), planned.databases.len());
    assert!(planned.bytes() > LIVE && world.bytes("db").await < LIVE * 5 / 4);
    assert_eq!(sweep(&a, &[1], Duration::ZERO, true).await, SweepReport::default());
    let b = world.process().await;
    b.open(1, 4, "", "").await;
    assert_eq!(b.content(1).await.len(), DATA.0 + 1);
    assert!(b.try_open(&request(2, 9, range("k01000", ""))).await.unwrap_err().message.contains("sweep"));

    let other = LiveRegions::new(INSTALLATION + 1, []);
    assert!(matches!(
        b.regions.sweep(async { Ok(other) }, Duration::ZERO, true).await,
        Err(Error::Invalid(_))
    ));
    sweep(&b, &[], Duration::ZERO, true).await;
    assert_eq!(world.bytes("db").await, 0);
}
