//! Backups and restores. `fixtures/backup-1` was written once by [`write_fixture`], and never changes.

use datanode::{Catalog as _, Recovery as _};
use metasrv_core::recovery::{Claim, Owner, Span, partition};

use super::faults::{Defect, Defective};
use super::*;
use crate::{BackupOptions, BackupReport, backup, restore, verify_backup};

/// Waits until the next backup gets another name than the last. Names are milliseconds of the real clock.
pub(super) async fn await_new_name() {
    let began = SystemTime::now();
    while began.elapsed().unwrap() < Duration::from_millis(1) {
        tokio::task::yield_now().await;
    }
}

pub(super) async fn back_up(from: &World, to: &World) -> Result<BackupReport, Error> {
    await_new_name().await;
    backup(&from.location(), &to.location(), &BackupOptions::default()).await
}

/// Restores the newest backup to an empty bucket.
pub(super) async fn restored(from: &Location, clock: &World) -> World {
    let world = World { start: clock.start, options: clock.options.clone(), ..World::new() };
    restore(from, &world.location(), &BackupOptions::default()).await.unwrap();
    world
}

/// Opens the regions as `metactl recover` does, lets compactions, collections and a sweep run, and returns all pairs.
pub(super) async fn recovered_content(world: &World) -> BTreeMap<String, String> {
    let (a, b) = (world.process().await, world.process().await);
    let stored = a.regions.stored_regions(RegionId(0), 100).await.unwrap();
    let claims = stored.iter().flat_map(|it| {
        it.ranges.iter().map(|(epoch, keys)| Claim::new(it.region, *epoch, Span::new(&keys.start, &keys.end)))
    });
    let mut opens = Vec::new();
    for ((span, owner), new_id) in partition(&claims.collect::<Vec<_>>()).into_iter().zip(50..) {
        let keys = KeyRange { start: span.start, end: span.end, ..range("", "") };
        opens.push(match owner.expect("no key lacks a region") {
            Owner::GivenUpBy(source) => {
                request(new_id, 100, keys.clone()).with_take_over(part(source.0, 100, keys))
            }
            owner => request(owner.source().0, 100, keys),
        });
    }
    for open in &opens {
        a.try_open(open).await.unwrap();
        a.grant(open.region.0, 100).await;
    }
    sleep(Duration::from_secs(30)).await;
    sweep(&a, &opens.iter().map(|open| open.region.0).collect::<Vec<_>>(), Duration::ZERO, true).await;
    let mut all = BTreeMap::new();
    for open in opens {
        b.try_open(&request(open.region.0, 101, open.range.unwrap())).await.unwrap();
        all.append(&mut b.content(open.region.0).await);
    }
    all
}

pub(super) fn quick_world() -> World {
    let mut world = World::new();
    (world.options.gc_delay, world.options.commit_interval) = (Duration::from_secs(3), Duration::ZERO);
    world
}

/// Leaves all letters in two regions: in tables, in an ancestor's tables and in logs.
pub(super) async fn filled(world: &World) -> Process {
    let a = world.process().await;
    a.regions.add_entry(INSTALLATION, "1-name-1-users").await.unwrap();
    a.open(1, 1, "", "").await;
    a.put_letters(1, 1, "1").await;
    a.write(1, 1, vec![Change::put(b"gone", "1")]).await.unwrap();
    a.open(1, 2, "", "m").await;
    a.take_over(2, 2, ("m", ""), 1, "m").await;
    a.write(1, 2, vec![Change::delete(b"gone")]).await.unwrap();
    a.put(2, 2, "z", "1").await;
    a
}

#[tokio::test(start_paused = true)]
async fn a_second_backup_copies_only_the_changes_and_each_can_be_restored() {
    let (world, backups) = (quick_world(), World::new());
    let a = filled(&world).await;
    a.fill(1, 2, 1_000, 1_000).await;
    a.compact(1).await;
    let before = world.objects("").await;
    let first = back_up(&world, &backups).await.unwrap();
    assert_eq!(world.objects("").await, before, "a backup only reads");
    a.put(1, 2, "a", "2").await;
    let second = back_up(&world, &backups).await.unwrap();
    assert!(first.copied_bytes > 1_000_000 && second.copied_bytes < 1_000, "{first:?} {second:?}");
    for (name, value) in [(Some(first.name), "1"), (None, "2")] {
        let (target, options) = (quick_world(), BackupOptions { name, ..BackupOptions::default() });
        restore(&backups.location(), &target.location(), &options).await.unwrap();
        assert_eq!(target.process().await.regions.entries().await.unwrap(), ["1-name-1-users"]);
        let content = recovered_content(&target).await;
        assert_eq!((content.len(), content["a"].as_str()), (1_026, value));
    }
}

/// Pauses the backup before each of its requests. Meanwhile the regions merge or split, and the replaced data is deleted.
#[tokio::test(start_paused = true)]
async fn a_backup_that_is_overtaken_at_any_request_has_every_key() {
    for merges in [false, true] {
        for passing in 0.. {
            let (world, backups) = (quick_world(), World::new());
            let (a, reader) = (filled(&world).await, world.process().await);
            let gate = reader.stop_after(passing);
            let (from, to) = (Location::from_store(Arc::new(reader.store.clone())), backups.location());
            let change = async {
                settle().await;
                if merges {
                    a.take_over(1, 3, ("", ""), 2, "m").await;
                    a.regions.close(RegionId(2)).await.unwrap();
                } else {
                    a.open(1, 3, "", "f").await;
                    a.take_over(3, 3, ("f", "m"), 1, "f").await;
                }
                for (region, epoch) in [(1, 3), (2, 2), (3, 3)] {
                    a.grant(region, epoch).await;
                }
                sleep(Duration::from_secs(9)).await;
                sweep(&a, if merges { &[1] } else { &[1, 2, 3] }, Duration::ZERO, true).await;
                let has_held = gate.has_held();
                gate.open().await;
                has_held
            };
            let options = BackupOptions::default();
            let (report, has_held) = tokio::join!(backup(&from, &to, &options), change);
            report.unwrap_or_else(|error| panic!("{merges} {passing}: {error}"));
            assert_eq!(
                recovered_content(&restored(&to, &world).await).await,
                letters('a'..='z', "1"),
                "{merges} {passing}"
            );
            if !has_held {
                assert!(passing > 20, "{passing}");
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_ends_although_a_region_moves_during_every_listing() {
    let (world, backups) = (quick_world(), World::new());
    let (a, store) = (filled(&world).await, FaultyStore::new(world.store.clone()));
    let (b, (ask, mut asked)) = (world.process().await, tokio::sync::mpsc::channel(1));
    store.set_hook(move |request| {
        let (done, moved) = tokio::sync::oneshot::channel::<()>();
        if request.method == "LIST" && request.path.starts_with(crate::records::FOLDER) {
            ask.try_send(done).unwrap();
        }
        async {
            let _ = moved.await;
            Verdict::Pass
        }
    });
    let mut epoch = 2;
    let moves = async {
        while let Some(_done) = asked.recv().await {
            epoch += 1;
            [&a, &b][epoch as usize % 2].open(2, epoch, "m", "").await;
        }
    };
    let (from, to, options) =
        (Location::from_store(Arc::new(store)), backups.location(), BackupOptions::default());
    tokio::select! {
        report = backup(&from, &to, &options) => drop(report.unwrap()),
        () = moves => unreachable!(),
    }
    assert!((4..8).contains(&epoch), "{epoch}");
    assert_eq!(recovered_content(&restored(&to, &world).await).await, letters('a'..='z', "1"));
}

/// Pauses a split or merge before each of its requests, and takes a backup.
#[tokio::test(start_paused = true)]
async fn a_backup_of_an_unfinished_change_has_every_key() {
    let split = [
        request(1, 3, range("", "f")),
        request(3, 3, range("f", "m")).with_take_over(part(1, 3, range("f", "m"))),
    ];
    let merge = [request(1, 3, range("", "")).with_take_over(part(2, 3, range("m", "")))];
    for change in [&split[..], &merge] {
        for passing in 0.. {
            let (world, backups) = (quick_world(), World::new());
            let a = filled(&world).await;
            let gate = a.stop_after(passing);
            for open in change {
                a.start_open(open.clone()).await;
            }
            let has_held = gate.has_held();
            back_up(&world, &backups).await.unwrap();
            let content = recovered_content(&restored(&backups.location(), &world).await).await;
            assert_eq!(content, letters('a'..='z', "1"), "{passing}");
            if !has_held {
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_backup_or_restore_is_not_taken_for_a_whole_one_and_can_be_repeated() {
    let (world, options) = (quick_world(), BackupOptions::default());
    filled(&world).await.crash();
    let cut_off = |target: &World, passing: usize| {
        let (store, seen) = (FaultyStore::new(target.store.clone()), Arc::new(AtomicUsize::new(0)));
        store.set_hook(move |request| {
            let is_cut = request.method == "PUT" && seen.fetch_add(1, Ordering::SeqCst) >= passing;
            std::future::ready(if is_cut { Verdict::Full } else { Verdict::Pass })
        });
        Location::from_store(Arc::new(store))
    };
    let mut backups = World::new();
    for passing in 0.. {
        backups = World::new();
        if backup(&world.location(), &cut_off(&backups, passing), &options).await.is_ok() {
            break;
        }
        assert!(verify_backup(&backups.location(), &options).await.is_err(), "{passing}");
        back_up(&world, &backups).await.unwrap();
        verify_backup(&backups.location(), &options).await.unwrap();
    }
    for passing in 0.. {
        let target = quick_world();
        let is_whole = restore(&backups.location(), &cut_off(&target, passing), &options).await.is_ok();
        if !is_whole {
            assert!(
                ObjectRegions::connect_existing(&target.location(), target.options()).await.is_err(),
                "{passing}"
            );
            restore(&backups.location(), &target.location(), &options).await.unwrap();
        }
        assert_eq!(recovered_content(&target).await, letters('a'..='z', "1"), "{passing}");
        if is_whole {
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_over_a_slow_link_sends_each_object_once() {
    let (world, backups) = (World::new(), World::new());
    let a = world.process().await;
    a.open(1, 1, "", "").await;
    a.write(1, 1, vec![Change::put(b"large", vec![7; 730 << 10])]).await.unwrap();
    let large: Vec<String> =
        world.sizes("db").await.into_iter().filter(|it| it.1 > 700 << 10).map(|it| it.0).collect();
    let (link, slow) =
        (FaultyStore::new(backups.store.clone()), large[0].rsplit('/').next().unwrap().to_owned());
    // At 1 Mbit/s, one of 16 such copies takes a minute and a half.
    link.set_hook(move |request| {
        let is_slow =
            request.method == "PUT" && request.path.contains("/wal/") && request.path.ends_with(&slow);
        async move {
            sleep(Duration::from_secs(if is_slow { 96 } else { 0 })).await;
            Verdict::Pass
        }
    });
    let began = Instant::now();
    backup(&world.location(), &Location::from_store(Arc::new(link.clone())), &BackupOptions::default())
        .await
        .unwrap();
    assert_eq!(began.elapsed().as_secs() / 96, 1);
}

#[tokio::test(start_paused = true)]
async fn damage_and_mistaken_places_are_named() {
    let (world, backups, mut options) = (quick_world(), World::new(), BackupOptions::default());
    filled(&world).await.crash();
    let fails = |result: Result<BackupReport, Error>, part: &str| {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    };
    fails(back_up(&backups, &world).await, "no datanode has used");
    fails(back_up(&world, &world).await, "it holds a storage");
    fails(verify_backup(&world.location(), &options).await, "no backup");
    back_up(&world, &backups).await.unwrap();
    fails(restore(&backups.location(), &world.location(), &options).await, "it holds regions");
    let without_id = world.copy();
    without_id.store.delete(&"storage".into()).await.unwrap();
    fails(restore(&backups.location(), &without_id.location(), &options).await, "it holds regions");
    fails(restore(&backups.location(), &backups.location(), &options).await, "it holds backups");
    let other = World::new();
    other.store.put(&"photos/a".into(), "1".into()).await.unwrap();
    fails(back_up(&world, &other).await, "other data, such as \"photos\"");
    other.process().await;
    fails(back_up(&other, &backups).await, "another storage");
    let refused = ObjectRegions::connect(&backups.location(), backups.options()).await.err().unwrap();
    assert!(refused.to_string().contains("holds backups"), "{refused}");

    let table = backups.last_object("data", "/compacted/").await;
    let size = backups.store.head(&table.as_str().into()).await.unwrap().size;
    backups.store.put(&table.as_str().into(), vec![0; size as usize].into()).await.unwrap();
    fails(verify_backup(&backups.location(), &options).await, &table);
    options.verify_all = true;
    backup(&world.location(), &backups.location(), &options).await.unwrap();
    verify_backup(&backups.location(), &options).await.unwrap();

    world.delete("db/2", "/manifest/").await;
    fails(back_up(&world, &backups).await, "--without-region 2");
    options.without_regions.insert(RegionId(2));
    let partial = backup(&world.location(), &backups.location(), &options).await.unwrap();
    assert_eq!((partial.regions, partial.without_regions), (1, vec![RegionId(2)]));
    for (content, expected) in [("{", "is damaged"), (r#"{"format":2}"#, "Upgrade the datanode")] {
        backups.overwrite(&backups.last_object("backups", "").await, content).await;
        fails(verify_backup(&backups.location(), &options).await, expected);
    }
}

/// Law: no three of these steps between the erasure of a prefix and its datanode's restart block the restore. A new epoch
/// together with a background flush would block it, and the user then has to empty the prefix again.
#[tokio::test(start_paused = true)]
async fn an_erased_prefix_is_restored_after_any_steps_of_its_last_datanode() {
    #[derive(Clone, Copy, Debug)]
    enum Step {
        Write,
        RaiseEpoch,
        Close,
        Wait,
    }
    let steps = [Step::Write, Step::RaiseEpoch, Step::Close, Step::Wait];
    for number in 0..steps.len().pow(3) {
        let steps = [0, 1, 2].map(|place| steps[number / steps.len().pow(place) % steps.len()]);
        let (world, backups) = (quick_world(), World::new());
        let a = world.process_on(Arc::new(Defective(world.store.clone(), Defect::UpdatesMissing))).await;
        a.open(1, 1, "", "").await;
        a.put_letters(1, 1, "1").await;
        back_up(&world, &backups).await.unwrap();
        world.delete("", "").await;

        let mut epoch = 1;
        for step in steps {
            match step {
                Step::Write => drop(a.try_put(1, epoch, "a", "lost").await),
                Step::RaiseEpoch => {
                    epoch += 1;
                    drop(a.try_open(&request(1, epoch, range("", ""))).await);
                }
                Step::Close => a.regions.close(RegionId(1)).await.unwrap(),
                Step::Wait => sleep(Duration::from_secs(60)).await,
            }
        }
        a.crash();
        ObjectRegions::connect(&world.location(), world.options()).await.unwrap();

        let restored = restore(&backups.location(), &world.location(), &BackupOptions::default()).await;
        assert!(restored.is_ok(), "{steps:?}: {restored:?}, {:?}", world.sizes("").await);
        assert_eq!(recovered_content(&world).await, letters('a'..='z', "1"), "{steps:?}");
    }
}

pub(super) fn fixture() -> Location {
    let directory = format!("{}/fixtures/backup-1", env!("CARGO_MANIFEST_DIR"));
    Location::from_store(Arc::new(object_store::local::LocalFileSystem::new_with_prefix(directory).unwrap()))
}

#[tokio::test]
#[ignore = "writes the fixture of a new format"]
async fn write_fixture() {
    std::fs::create_dir(format!("{}/fixtures/backup-1", env!("CARGO_MANIFEST_DIR")))
        .expect("a fixture is never rewritten");
    let world = quick_world();
    filled(&world).await.crash();
    backup(&world.location(), &fixture(), &BackupOptions::default()).await.unwrap();
}

#[tokio::test]
async fn a_backup_of_format_1_restores_whole() {
    let world = restored(&fixture(), &quick_world()).await;
    tokio::time::pause();
    assert_eq!(recovered_content(&world).await, letters('a'..='z', "1"));
}
