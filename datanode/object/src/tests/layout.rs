//! Buckets that earlier versions wrote must keep opening. `fixtures/layout-1` was written once by [`write_fixture`], and never changes.

use std::path::{Path, PathBuf};

use super::*;

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/layout-1")
}

fn hashed() -> KeyRange {
    KeyRange { keyspace_id: 2, hashed: true, ..range("", "") }
}

/// Leaves a compacted table, a clone, an unfinished split, a hash region, and writes that are only in the log.
#[tokio::test(start_paused = true)]
#[ignore = "writes the fixture of a new layout"]
async fn write_fixture() {
    assert!(!fixture().exists(), "a fixture is never rewritten");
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
        let file = fixture().join(object.location.as_ref());
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, world.store.get(&object.location).await.unwrap().bytes().await.unwrap())
            .unwrap();
    }
}

async fn load_fixture() -> World {
    let files = object_store::local::LocalFileSystem::new_with_prefix(fixture()).unwrap();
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
    let a = load_fixture().await.process().await;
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
