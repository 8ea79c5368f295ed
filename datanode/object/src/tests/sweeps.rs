//! The sweep: its marks, what it may touch, and its bad days.

use datanode::Catalog as _;

use super::*;

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// Leaves region 1 with all letters, the merged region 2, and region 3 of another keyspace.
async fn merged(world: &World) -> Process {
    let a = world.process().await;
    a.open(1, 1, "", "").await;
    a.put_letters(1, 1, "1").await;
    a.open(1, 2, "", "m").await;
    a.take_over(2, 2, ("m", ""), 1, "m").await;
    a.put_letters(2, 2, "1").await;
    a.take_over(1, 3, ("", ""), 2, "m").await;
    a.grant(1, 3).await;
    a.regions.close(RegionId(2)).await.unwrap();
    a.try_open(&request(3, 1, KeyRange { keyspace_id: 2, ..range("", "") })).await.unwrap();
    a.put(3, 1, "other", "1").await;
    a.compact(3).await;
    sleep(Duration::from_secs(3_600)).await;
    a
}

/// Requires that only the database of region 1 has data, and that it is intact.
async fn assert_swept(world: &World) {
    let mut left = world.sizes("db").await;
    left.retain(|(path, size)| *size > 0 && !path.starts_with("db/1/3-"));
    assert_eq!(left, []);
    let b = world.process().await;
    b.open(1, 9, "", "").await;
    assert_eq!(b.content(1).await, letters('a'..='z', "1"));
}

#[tokio::test(start_paused = true)]
async fn data_is_deleted_only_if_it_is_unchanged_since_an_earlier_mark() {
    let mut world = World::new();
    let a = merged(&world).await;
    let mut sweep_after = async |time: Duration| {
        world.start.0 += time;
        sweep(&world.process().await, &[1], DAY, true).await
    };
    let first = sweep_after(30 * DAY).await;
    assert!(first.regions.is_empty() && first.databases.is_empty() && first.marked_bytes > 0, "{first:?}");
    assert_eq!(sweep_after(DAY / 2).await.bytes(), 0);
    // A write does not change the record.
    a.put(3, 1, "other", "2").await;
    assert_eq!(sweep_after(DAY / 2).await.regions, [RegionId(2)]);
    assert_eq!(sweep_after(DAY).await.regions, [RegionId(3)]);
    assert_swept(&world).await;
}

#[tokio::test(start_paused = true)]
async fn after_a_restore_only_the_bucket_can_show_a_drop() {
    let world = World::new();
    let a = merged(&world).await;
    let sweep = async || {
        let live = LiveRegions::new(INSTALLATION, [RegionId(1)]).with_complete_up_to(RegionId(0));
        a.regions.sweep(async { Ok(live) }, Duration::ZERO, true).await.unwrap()
    };
    let report = sweep().await;
    assert!(matches!(report.kept[..], [(RegionId(3), why)] if why.contains("metactl recover")), "{report:?}");
    assert_eq!(report.regions, [RegionId(2)]);
    // The drop of a keyspace that has a route was undone by the restore.
    for entry in ["1-dropped-1-1000", "1-dropped-2-1000"] {
        a.regions.add_entry(INSTALLATION, entry).await.unwrap();
    }
    assert_eq!(sweep().await.regions, [RegionId(3)]);
    assert_swept(&world).await;
}

#[tokio::test(start_paused = true)]
async fn regions_of_an_unknown_installation_are_not_swept() {
    let world = World::new();
    merged(&world).await.crash();
    world.store.delete(&"storage".into()).await.unwrap();
    let regions = ObjectRegions::connect(&world.location(), world.options()).await.unwrap();
    let before = world.sizes("").await;
    let swept = regions.sweep(async { Ok(LiveRegions::new(8, [])) }, Duration::ZERO, true).await;
    assert!(swept.unwrap_err().to_string().contains("metactl recover"));
    assert_eq!(world.sizes("").await, before);
}

#[tokio::test(start_paused = true)]
async fn a_full_bucket_is_swept() {
    let world = World::new();
    merged(&world).await.crash();
    let store = FaultyStore::new(world.store.clone());
    store.set_hook(|request| {
        std::future::ready(if request.method == "PUT" { Verdict::Full } else { Verdict::Pass })
    });
    let regions =
        ObjectRegions::connect_existing(&Location::from_store(Arc::new(store.clone())), world.options())
            .await;
    let full = Process { regions: Arc::new(regions.unwrap()), store };
    assert!(sweep(&full, &[1], DAY, true).await.problems.concat().contains("--keep 0s"));
    let report = sweep(&full, &[1], Duration::ZERO, true).await;
    assert!(report.regions.len() == 2 && report.problems.is_empty(), "{report:?}");
    assert_swept(&world).await;
    let open = request(3, 5, KeyRange { keyspace_id: 2, ..range("", "") });
    assert!(world.process().await.try_open(&open).await.is_err(), "the deleted region does not open empty");
}

#[tokio::test(start_paused = true)]
async fn a_damaged_object_holds_only_what_depends_on_it() {
    let original = World::new();
    merged(&original).await.crash();
    for (prefix, part) in
        [("db/3", "/manifest/"), ("db/2", "/manifest/"), ("db/1", "/manifest/"), ("regions", "3")]
    {
        let world = original.copy();
        let part = if prefix == "db/1" {
            format!("{}{part}", &world.sizes("db/1").await[0].0[..23])
        } else {
            part.to_owned()
        };
        world.overwrite(&world.last_object(prefix, &part).await, "{").await;
        let report = sweep(&world.process().await, &[1], Duration::ZERO, true).await;
        assert_eq!(report.problems.len(), usize::from(prefix == "regions"), "{prefix}: {report:?}");
        if prefix == "regions" {
            world.delete("db/3", "").await;
        }
        assert_swept(&world).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_sweep_loses_nothing_and_is_finished_by_the_next() {
    let original = World::new();
    merged(&original).await.crash();
    for passing in 0.. {
        let world = original.copy();
        let interrupted = world.process().await;
        let gate = interrupted.stop_after(passing);
        let first =
            tokio::time::timeout(Duration::from_secs(1), sweep(&interrupted, &[1], Duration::ZERO, true))
                .await;
        interrupted.crash();
        sweep(&world.process().await, &[1], Duration::ZERO, true).await;
        assert_swept(&world).await;
        if first.is_ok() {
            return assert!(passing > 50 && !gate.has_held(), "{passing}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_opener_that_stalls_across_a_sweep_acknowledges_nothing() {
    for (passing, keeps_boundary) in (0..30).flat_map(|passing| [(passing, true), (passing, false)]) {
        let mut world = World::new();
        world.options.gc_delay = Duration::from_secs(3);
        let (a, stalled) = (world.process().await, world.process().await);
        a.open(1, 1, "", "m").await;
        a.open(2, 1, "m", "").await;
        a.put_letters(2, 1, "1").await;
        let gate = stalled.stop_after(passing);
        let open = stalled.start_open(request(2, 2, range("m", ""))).await;
        a.open(2, 3, "m", "").await;
        a.take_over(1, 4, ("", ""), 2, "m").await;
        a.grant(1, 4).await;
        a.regions.close(RegionId(2)).await.unwrap();
        sleep(Duration::from_secs(9)).await;
        sweep(&a, &[1], Duration::ZERO, true).await;
        assert_eq!(world.bytes("db/2").await, 0, "{passing}");
        // A released sweep leaves no boundary.
        if !keeps_boundary {
            world.delete("db/2", "boundary").await;
        }
        gate.open().await;
        let _ = open.await.unwrap();
        assert!(stalled.try_put(2, 2, "z", "lost").await.is_err(), "after {passing} requests");
    }
}

#[tokio::test(start_paused = true)]
async fn the_requests_of_an_idle_sweep_do_not_grow_with_the_merges() {
    let a = World::new().process().await;
    a.open(1, 1, "", "").await;
    a.put_letters(1, 1, "1").await;
    let mut counts = Vec::new();
    for cycle in 1..=4 {
        let (child, epoch) = (cycle + 1, 2 * cycle);
        a.open(1, epoch, "", "m").await;
        a.take_over(child, epoch, ("m", ""), 1, "m").await;
        a.take_over(1, epoch + 1, ("", ""), child, "m").await;
        a.grant(1, epoch + 1).await;
        a.regions.close(RegionId(child)).await.unwrap();
        sleep(Duration::from_secs(3_600)).await;
        for _ in 0..3 {
            a.store.take_requests();
            sweep(&a, &[1], Duration::ZERO, true).await;
        }
        counts.push(a.store.take_requests().len());
    }
    assert!(counts.iter().all(|count| *count <= 6), "{counts:?}");
}
