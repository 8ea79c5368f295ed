//! Opens with the routes of a metadata store that was rolled back, at epochs above those of the bucket.

use super::*;

/// Checks that the open fails with `finding`, and leaves the bucket as it was.
async fn assert_refused(world: &World, mut request: OpenRequest, finding: &str) {
    request.range_epoch = Some(Epoch(1));
    let process = world.process().await;
    let before = (world.objects("regions").await, world.objects("db").await);
    let error = process.try_open(&request).await.unwrap_err();
    assert!(error.message.contains(finding) && error.storage_epoch.is_none(), "{error:?}");
    assert_eq!((world.objects("regions").await, world.objects("db").await), before);
}

#[tokio::test(start_paused = true)]
async fn a_route_that_lacks_a_split_is_refused() {
    let world = World::new();
    let writer = world.process().await;
    writer.open(1, 1, "", "").await;
    writer.put(1, 1, "tom", "old").await;
    writer.take_over(2, 2, ("m", ""), 1, "m").await;
    writer.put(2, 2, "tom", "new").await;
    assert_refused(&world, request(1, 5, range("", "")), "region 2 had under epoch 2").await;
    writer.open(1, 2, "", "m").await;
    assert_refused(&world, request(1, 5, range("", "")), "region 1 had under epoch 2").await;
}

#[tokio::test(start_paused = true)]
async fn both_routes_that_lack_a_merge_are_refused() {
    let world = World::new();
    let writer = world.process().await;
    writer.open(1, 1, "", "m").await;
    writer.open(2, 1, "m", "").await;
    writer.put(2, 1, "tom", "old").await;
    writer.take_over(1, 2, ("", ""), 2, "m").await;
    writer.put(1, 2, "tom", "new").await;
    assert_refused(&world, request(1, 5, range("", "m")), "region 1 had under epoch 2").await;
    assert_refused(&world, request(2, 5, range("m", "")), "region 1 had under epoch 2").await;
    assert_eq!(writer.content(1).await, pairs([("tom", "new")]));
}

#[tokio::test(start_paused = true)]
async fn a_region_id_that_was_issued_again_is_refused() {
    let world = World::new();
    let plain = |region, epoch, created_at_ms| {
        let mut request = OpenRequest::new(RegionId(region), Epoch(epoch));
        request.created_at_ms = created_at_ms;
        request
    };
    let writer = world.process().await;
    writer.open(1, 1, "", "").await;
    for (region, created_at_ms) in [(2, Some(70)), (3, None)] {
        writer.try_open(&plain(region, 1, created_at_ms)).await.unwrap();
        writer.put(region, 1, "key", "value").await;
    }
    for epoch in [1, 5] {
        for region in 1..=3 {
            let mut other = request(region, epoch, KeyRange { keyspace_id: 2, ..range("", "") });
            other.loss_accepted = epoch == 5;
            assert_refused(&world, other, "issued twice").await;
        }
        assert_refused(&world, plain(1, epoch, Some(80)), "issued twice").await;
        assert_refused(&world, plain(2, epoch, Some(80)), "issued twice").await;
    }
    world.process().await.try_open(&plain(2, 2, Some(70))).await.unwrap();
}

/// The first process is cut off, and writes under epoch 2 after a failover that the store has lost.
#[tokio::test(start_paused = true)]
async fn an_epoch_that_was_issued_again_has_one_writer() {
    let world = World::new();
    let (cut_off, other) = (world.process().await, world.process().await);
    cut_off.open(1, 2, "", "").await;
    let error = other.try_open(&request(1, 2, range("", ""))).await.unwrap_err();
    assert_eq!(error.storage_epoch, Some(Epoch(2)));
    let split = request(2, 2, range("m", "")).with_take_over(part(1, 2, range("m", "")));
    assert_refused(&world, split, "region 1 had under epoch 2").await;
    cut_off.put(1, 2, "tom", "new").await;
}

#[tokio::test(start_paused = true)]
async fn a_candidate_on_a_copy_without_the_served_writes_is_refused() {
    use datanode::{Progress as _, Recovery as _};

    let world = World::new();
    let writer = world.process().await;
    writer.open(1, 1, "", "").await;
    writer.put(1, 1, "tom", "old").await;
    let copy = world.copy();
    writer.put(1, 1, "tom", "new").await;
    let mut candidate = request(1, 1, range("", ""));
    candidate.served = writer.regions.served().pop().map(|(_, served)| served);
    world.process().await.regions.check_served(&candidate).await.unwrap();
    let error = copy.process().await.regions.check_served(&candidate).await.unwrap_err();
    assert!(error.message.contains("the storage is older"), "{error:?}");
}

/// The bucket's clock is the real one, so the beacons stay fresh for a process whose own clock starts an hour earlier.
#[tokio::test(start_paused = true)]
async fn a_copy_of_the_cluster_is_admitted_only_after_the_original_has_stopped() {
    let mut world = World::new();
    world.start.0 -= Duration::from_secs(3_600);
    let admit = async |process: &Process, lineage| {
        crate::presence::admit_lineage(&process.regions.node, lineage).await
    };
    let (original, drill) = (world.process().await, world.process().await);
    admit(&original, 1).await.unwrap();
    admit(&world.process().await, 1).await.expect("another datanode of the same cluster");
    let error = admit(&drill, 2).await.unwrap_err().to_string();
    assert!(error.contains("lineage 0000000000000001"), "{error}");

    admit(&original, 3).await.expect("a datanode that has followed a restore");
    admit(&world.process().await, 3).await.expect("a new datanode of the restored cluster");
    admit(&drill, 2).await.unwrap_err();
    sleep(Duration::from_secs(7_200)).await;
    admit(&drill, 2).await.unwrap();
}
