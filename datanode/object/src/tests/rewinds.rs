//! A bucket that was replaced by an older copy, and copies in other places.

use datanode::{DurableState, Progress as _, Recovery as _};

use super::*;

fn served(process: &Process, region: u64) -> Option<DurableState> {
    process.regions.served().into_iter().find(|(id, _)| id.0 == region).map(|(_, served)| served)
}

fn request_from(region: u64, epoch: u64, keys: KeyRange, served: Option<DurableState>) -> OpenRequest {
    let mut request = request(region, epoch, keys);
    request.served = served;
    request
}

/// Requires that the open fails as behind, and fails again under a higher epoch.
async fn assert_behind(world: &World, mut request: OpenRequest) {
    let process = world.process().await;
    for _ in 0..2 {
        let error = process.try_open(&request).await.unwrap_err().message;
        assert!(error.starts_with("the storage is older"), "{error}");
        request.epoch = request.epoch.next();
    }
}

#[tokio::test(start_paused = true)]
async fn a_bucket_from_before_a_split_is_refused_for_both_parts() {
    let world = World::new();
    let a = world.process().await;
    a.open(1, 1, "", "").await;
    a.put_letters(1, 1, "1").await;
    let older = world.copy();
    a.open(1, 2, "", "m").await;
    a.take_over(2, 2, ("m", ""), 1, "m").await;
    for (region, keys) in [(1, range("", "m")), (2, range("m", ""))] {
        let open = request_from(region, 3, keys, served(&a, region));
        assert_behind(&older, open.clone()).await;
        world.process().await.try_open(&open).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_bucket_that_lacks_one_write_is_refused_also_after_a_fence() {
    for is_flushed in [false, true] {
        let world = World::new();
        let a = world.process().await;
        a.open(1, 1, "", "").await;
        a.put(1, 1, "ada", "1").await;
        if is_flushed {
            a.regions.flush(RegionId(1)).await.unwrap();
        }
        let older = world.copy();
        a.put(1, 1, "ada", "2").await;
        assert_behind(&older, request_from(1, 2, range("", ""), served(&a, 1))).await;
        let mut split = request(2, 2, range("m", "")).with_take_over(part(1, 2, range("m", "")));
        split.source_served = served(&a, 1);
        assert_behind(&older, split).await;
        older.process().await.try_open(&OpenRequest::new(RegionId(1), Epoch(5))).await.unwrap();
        assert_behind(&older, request_from(1, 6, range("", ""), served(&a, 1))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_that_has_read_the_head_early_is_not_behind() {
    let world = World::new();
    let (a, b) = (world.process().await, world.process().await);
    a.open(1, 1, "", "").await;
    for (writer, target, epoch) in [(&a, &b, 1), (&b, &a, 2)] {
        target.regions.open(RegionId(1), datanode::OpenOptions::new(Epoch(epoch))).await.unwrap();
        writer.put_letters(1, epoch, "1").await;
        target.try_open(&request_from(1, epoch + 1, range("", ""), served(writer, 1))).await.unwrap();
        assert_eq!(target.content(1).await.len(), 26);
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_from_before_a_merge_is_refused_without_a_served_state() {
    let world = World::new();
    let a = world.process().await;
    a.open(1, 1, "", "m").await;
    a.open(2, 1, "m", "").await;
    a.put_letters(1, 1, "1").await;
    let older = world.copy();
    a.take_over(1, 2, ("", ""), 2, "m").await;
    a.crash();
    assert_behind(&older, request(1, 3, range("", ""))).await;
}

#[tokio::test(start_paused = true)]
async fn a_writer_stops_when_its_record_is_replaced_by_an_older_one() {
    let world = World::new();
    let a = world.process().await;
    a.open(1, 1, "", "").await;
    a.put(1, 1, "ada", "1").await;
    let path = crate::records::path(RegionId(1));
    let older = world.store.get(&path).await.unwrap().bytes().await.unwrap();
    a.open(1, 2, "", "").await;
    world.store.put(&path, older.into()).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    // No write waits for the read of the record, so the first one may pass.
    let _ = a.try_put(1, 2, "bob", "1").await;
    settle().await;
    assert!(a.try_put(1, 2, "eve", "1").await.is_err());
}

#[tokio::test]
async fn a_copy_in_another_place_is_another_storage() {
    let directory = tempfile::tempdir().unwrap();
    let identify = async |name: &str| {
        let location = format!("file://{}/{name}", directory.path().display()).parse().unwrap();
        let regions = ObjectRegions::connect(&location, World::new().options).await.unwrap();
        (regions.storage().unwrap().id, regions.abilities().storage_origin.unwrap().copy_of.clone())
    };
    let run = |program: &str, arguments: &[&str]| {
        assert!(
            std::process::Command::new(program)
                .args(arguments)
                .current_dir(&directory)
                .status()
                .unwrap()
                .success()
        );
    };
    let original = identify("a").await;
    run("cp", &["-r", "a", "b"]);
    let copy = identify("b").await;
    assert_eq!((original.1.as_ref(), copy.1.as_ref()), (None, Some(&original.0)));
    assert!(copy.0 != original.0 && copy.0.len() == 32 && identify("b").await == copy, "{copy:?}");
    run("mv", &["a", "moved"]);
    assert_eq!(identify("moved").await, original);
    run("cp", &["-r", "b", "a"]);
    assert_eq!(identify("a").await, original, "a restore to the same path");
}

#[tokio::test(start_paused = true)]
async fn a_damaged_record_stops_the_listing_only_if_it_may_hide_a_merge() {
    let world = World::new();
    let a = world.process().await;
    a.open(1, 1, "", "m").await;
    a.open(2, 1, "m", "").await;
    a.try_open(&request(3, 1, KeyRange { keyspace_id: 2, ..range("", "") })).await.unwrap();
    a.put_letters(2, 1, "1").await;
    a.take_over(1, 2, ("", ""), 2, "m").await;
    let list = async || a.regions.stored_regions(RegionId(0), 10).await;
    world.overwrite(crate::records::path(RegionId(3)).as_ref(), "{").await;
    assert_eq!(list().await.unwrap().iter().map(|it| it.ranges.len()).collect::<Vec<_>>(), [1, 1, 0]);
    world.overwrite(crate::records::path(RegionId(1)).as_ref(), "{").await;
    assert!(list().await.unwrap_err().message.contains("keys of region 2"));
}
