//! Splits, merges and their undo.

use datanode::{Recovery as _, RegionSizes as _, TakeOverCheck as _, TakeOverProposal};

use super::*;

async fn parent(world: &World) -> Process {
    let a = world.process().await;
    a.open(1, 1, "", "").await;
    a.put(1, 1, "ada", "1").await;
    a.put(1, 1, "uma", "1").await;
    a
}

#[tokio::test(start_paused = true)]
async fn a_split_takes_the_writes_that_are_only_in_the_log() {
    for (is_local, has_left_opened) in [(true, true), (true, false), (false, true), (false, false)] {
        let world = World::new();
        let a = parent(&world).await;
        let b = if is_local { a.clone() } else { world.process().await };
        if has_left_opened {
            a.open(1, 2, "", "m").await;
            a.put(1, 2, "bob", "2").await;
        }
        b.take_over(2, 2, ("m", ""), 1, "m").await;
        assert_eq!(b.content(2).await, pairs([("uma", "1")]));
        assert!(matches!(a.try_put(1, 1, "uma", "late").await, Err(Error::Fenced { .. })));
        a.open(1, 2, "", "m").await;
        a.put(1, 2, "bob", "2").await;
        assert_eq!(a.content(1).await, pairs([("ada", "1"), ("bob", "2")]));
        assert_eq!(a.try_put(1, 2, "uma", "2").await, Err(Error::OutOfRange(RegionId(1))));
        assert_eq!(a.regions.get(RegionId(1), b"uma").await, Err(Error::OutOfRange(RegionId(1))));
    }
}

/// The taker finishes after metasrv has decided to undo the split, so it never gets a lease.
#[tokio::test(start_paused = true)]
async fn an_undo_returns_the_keys_after_compactions() {
    let world = World::new();
    let (a, b) = (parent(&world).await, world.process().await);
    a.open(1, 2, "", "m").await;
    b.take_over(2, 2, ("m", ""), 1, "m").await;
    a.compact(1).await;
    sleep(Duration::from_secs(3_600)).await;
    a.open(1, 3, "", "").await;
    assert_eq!(a.content(1).await, pairs([("ada", "1"), ("uma", "1")]));
    let late = request(3, 2, range("m", "")).with_take_over(part(1, 2, range("m", "")));
    assert_eq!(b.try_open(&late).await.unwrap_err().storage_epoch, Some(Epoch(3)));
}

#[tokio::test(start_paused = true)]
async fn a_hand_off_survives_a_merge_of_its_source() {
    for is_undone in [false, true] {
        let world = World::new();
        let a = parent(&world).await;
        a.put(1, 1, "joe", "1").await;
        a.open(1, 2, "", "m").await;
        a.open(1, 3, "", "f").await;
        a.take_over(3, 3, ("f", "m"), 1, "f").await;
        a.take_over(1, 4, ("", "m"), 3, "f").await;
        a.compact(1).await;
        if is_undone {
            a.open(1, 5, "", "").await;
            assert_eq!(a.content(1).await, pairs([("ada", "1"), ("joe", "1"), ("uma", "1")]));
        } else {
            a.take_over(2, 2, ("m", ""), 1, "m").await;
            assert_eq!(a.content(2).await, pairs([("uma", "1")]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_taker_does_not_wait_for_a_dead_leader_of_its_source() {
    let world = World::new();
    let (_old, dead, b) = (parent(&world).await, world.process().await, world.process().await);
    // The dying leader's swap of the record is its sixth request.
    let _gate = dead.stop_after(6);
    let _stuck = dead.start_open(request(1, 2, range("", "m"))).await;
    assert_eq!(b.regions.newest_epoch(RegionId(1)).await, Ok(Epoch(2)));
    b.take_over(2, 2, ("m", ""), 1, "m").await;
    assert_eq!(b.content(2).await, pairs([("uma", "1")]));
}

#[tokio::test(start_paused = true)]
async fn recovery_lists_every_range_that_can_still_own_a_key() {
    let world = World::new();
    let a = parent(&world).await;
    let listed = async |after, limit| {
        let regions = a.regions.stored_regions(RegionId(after), limit).await.unwrap();
        regions.into_iter().map(|it| (it.region.0, it.ranges, it.unrecorded_writes)).collect::<Vec<_>>()
    };
    a.open(1, 2, "", "m").await;
    assert_eq!(listed(0, 9).await, [(1, vec![(Epoch(1), range("", "")), (Epoch(2), range("", "m"))], false)]);
    a.take_over(10, 2, ("m", ""), 1, "m").await;
    a.grant(10, 2).await;
    a.try_open(&OpenRequest::new(RegionId(2), Epoch(1))).await.unwrap();
    a.put(2, 1, "plain", "1").await;
    sleep(Duration::from_secs(5)).await;
    // An open without a range records nothing, erases nothing, and takes no write.
    a.try_open(&OpenRequest::new(RegionId(1), Epoch(3))).await.unwrap();
    assert!(a.try_put(1, 3, "ada", "2").await.is_err());
    assert_eq!(listed(0, 2).await, [(1, vec![(Epoch(2), range("", "m"))], false), (2, vec![], true)]);
    assert_eq!(listed(2, 2).await, [(10, vec![(Epoch(2), range("m", ""))], false)]);
}

#[tokio::test(start_paused = true)]
async fn each_part_of_a_split_reports_its_own_size() {
    for hashed in [false, true] {
        let a = World::new().process().await;
        let all = KeyRange { hashed, ..range("", "") };
        a.try_open(&request(1, 1, all.clone())).await.unwrap();
        a.fill(1, 1, 4_000, 1_000).await;
        let halves = a.regions.halves(RegionId(1), &all).await.unwrap();
        let (bound, percent) = halves.bound().unwrap();
        assert!((45..=55).contains(&percent), "{halves:?}");
        let (left, right) =
            (KeyRange { end: bound.to_vec(), ..all.clone() }, KeyRange { start: bound.to_vec(), ..all });
        a.try_open(&request(1, 2, left)).await.unwrap();
        a.try_open(&request(2, 2, right.clone()).with_take_over(part(1, 2, right))).await.unwrap();
        sleep(Duration::from_secs(3)).await;
        for region in [1, 2] {
            assert!((1_800_000..2_300_000).contains(&a.size(region)), "{}", a.size(region));
            assert!((1_800..2_200).contains(&a.content(region).await.len()));
        }
        assert_eq!(a.content(1).await.len() + a.content(2).await.len(), 4_000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_with_many_ancestors_declines_until_it_has_compacted() {
    let a = World::new().process().await;
    a.open(1, 1, "", "").await;
    for region in 1..=8 {
        a.put(region, region, &format!("z{region}"), "v").await;
        let at = format!("k{region}");
        a.take_over(region + 1, region + 1, (&at, ""), region, &at).await;
    }
    let proposal = TakeOverProposal::split(part(9, 10, range("x", "")));
    assert!(a.regions.check_take_over(&proposal).await.unwrap_err().message.contains("compaction"));
    sleep(Duration::from_secs(4)).await;
    a.regions.check_take_over(&proposal).await.unwrap();
    assert_eq!(a.content(9).await.len(), 8);
}

/// Process `a` still remembers the hand-off of an earlier split at the same key.
#[tokio::test(start_paused = true)]
async fn a_taker_does_not_use_a_remembered_hand_off_of_an_earlier_split() {
    let world = World::new();
    let (a, b) = (parent(&world).await, world.process().await);
    a.open(1, 2, "", "m").await;
    b.take_over(2, 2, ("m", ""), 1, "m").await;
    b.take_over(1, 3, ("", ""), 2, "m").await;
    b.put(1, 3, "uma", "3").await;
    a.take_over(3, 4, ("m", ""), 1, "m").await;
    assert_eq!(a.content(3).await, pairs([("uma", "3")]));
}
