//! Buckets that earlier versions wrote must keep opening. `fixtures/layout-1` was written once by [`write_fixture`], and never changes.
//! Neither does `fixtures/slatedb-0.18`, in which `datanode run` has left one region with a table and a log.

use std::path::{Path, PathBuf};

use super::backups::{back_up, restored};
use super::*;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(name)
}

fn hashed() -> KeyRange {
    KeyRange { keyspace_id: 2, hashed: true, ..range("", "") }
}

/// Leaves a compacted table, a clone, an unfinished split, a hash region, and writes that are only in the log.
#[tokio::test(start_paused = true)]
#[ignore = "writes the fixture of a new layout"]
async fn write_fixture() {
    assert!(!fixture("layout-1").exists(), "a fixture is never rewritten");
    let world = World::new();
    let a = world.process().await;
    a.open(1, 1, "", "").await;
    for key in ["ada", "bob", "joe", "uma"] {
        a.put(1, 1, key, "1").await;
    }
    a.compact(1).await;
    a.open(1, 2, "", "m").await;
    a.take_over(2, 2, ("m", ""), 1, "m").await;
    a.put(2, 2, "zoe", "2").await;
    a.open(1, 3, "", "f").await;
    a.write(1, 3, vec![Change::delete(b"bob")]).await.unwrap();
    a.try_open(&request(4, 1, hashed())).await.unwrap();
    a.put(4, 1, "eve", "1").await;
    for object in world.objects("").await {
        let file = fixture("layout-1").join(object.location.as_ref());
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, world.store.get(&object.location).await.unwrap().bytes().await.unwrap())
            .unwrap();
    }
}

async fn load_fixture(name: &str) -> World {
    let files = object_store::local::LocalFileSystem::new_with_prefix(fixture(name)).unwrap();
    let mut world = World::new();
    // The engine refuses a clock that is behind its data.
    world.start.0 = world.start.0.max(SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000));
    for object in files.list(None).try_collect::<Vec<_>>().await.unwrap() {
        let bytes = files.get(&object.location).await.unwrap().bytes().await.unwrap();
        world.store.put(&object.location, bytes.into()).await.unwrap();
    }
    world
}

#[tokio::test(start_paused = true)]
async fn layout_1_opens_whole() {
    let a = load_fixture("layout-1").await.process().await;
    a.take_over(3, 3, ("f", "m"), 1, "f").await;
    a.open(1, 4, "", "f").await;
    a.open(2, 4, "m", "").await;
    a.try_open(&request(4, 2, hashed())).await.unwrap();
    assert_eq!(a.content(1).await, pairs([("ada", "1")]));
    assert_eq!(a.content(2).await, pairs([("uma", "1"), ("zoe", "2")]));
    assert_eq!(a.content(3).await, pairs([("joe", "1")]));
    assert_eq!(a.regions.get(RegionId(4), b"eve").await.unwrap().unwrap(), "1");
}

#[tokio::test(start_paused = true)]
async fn a_cold_region_of_an_earlier_engine_is_rewritten_once_and_so_is_its_restored_backup() {
    let (world, archive) = (load_fixture("slatedb-0.18").await, World::new());
    assert_eq!(back_up(&world, &archive).await.unwrap().outdated_tables, 1);
    let open = |epoch| request(1, epoch, KeyRange { keyspace_id: 4_860_850_905, ..range("", "") });
    for world in [restored(&archive.location(), &world).await, world] {
        let (a, newer) = (world.process().await, World::new());
        a.try_open(&open(9)).await.unwrap();
        sleep(world.options.gc_delay / 2).await;
        assert_eq!(back_up(&world, &newer).await.unwrap().outdated_tables, 1);
        sleep(world.options.gc_delay).await;
        assert_eq!(back_up(&world, &newer).await.unwrap().outdated_tables, 0);
        let table = world.last_object("db", "compacted").await;
        sleep(world.options.gc_delay * 3).await;
        assert_eq!(world.last_object("db", "compacted").await, table);

        let b = restored(&newer.location(), &world).await.process().await;
        b.try_open(&open(10)).await.unwrap();
        for process in [a, b] {
            assert_eq!(process.content(1).await, pairs([("ada", "1"), ("bob", "1"), ("joe", "1")]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_newer_layout_and_foreign_objects_are_refused() {
    let cases = [
        (r#"{"layout":2}"#, "Upgrade the datanode"),
        ("", "is damaged"),
        ("\u{feff}<html>", "is damaged"),
        (r#"{"layout":1}"#, "is damaged"),
    ];
    for (content, expected) in cases {
        let world = World::new();
        let a = world.process().await;
        for path in ["regions/00000000000000000001", "storage"] {
            world.store.put(&path.into(), content.into()).await.unwrap();
        }
        assert!(a.try_open(&request(1, 1, range("", ""))).await.unwrap_err().message.contains(expected));
        let connected =
            ObjectRegions::connect(&Location::from_store(world.store.clone()), world.options()).await;
        assert!(connected.err().unwrap().to_string().contains(expected));
    }
}
