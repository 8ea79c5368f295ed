//! Tests of the ability [`Following`] on a directory.

use super::*;

const REGION: RegionId = RegionId(1);

fn put(regions: &Regions, epoch: u64, key: &[u8]) {
    regions.read(REGION, |store| store.put_without_lease(Epoch(epoch), key, b"v")).unwrap().unwrap();
}

fn has(regions: &Regions, key: &[u8]) -> bool {
    regions.read(REGION, |store| store.get(key)).unwrap().is_some()
}

/// Returns the leader of epoch 1, which has written the key `a`, and its follower.
async fn leader_and_follower(place: &std::path::Path) -> (Regions, Regions) {
    let (leader, follower) = (regions(place, 1), regions(place, 2));
    leader.open_for_writing(&OpenRequest::new(REGION, Epoch(1))).await.unwrap();
    put(&leader, 1, b"a");
    follower.open(REGION, OpenOptions::new(Epoch(1))).await.unwrap();
    (leader, follower)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_and_its_follower_change_places_without_a_load() {
    let place = tempfile::tempdir().unwrap();
    let (first, second) = leader_and_follower(place.path()).await;
    put(&first, 1, b"b");
    let following = second.abilities().following.unwrap();
    assert_eq!(following.follow(REGION, Epoch(1), None).await, Ok(FollowOutcome::Current));
    assert!(has(&second, b"b"));
    second.open(REGION, OpenOptions::new(Epoch(1))).await.unwrap();
    assert_eq!((first.stats().len(), second.stats().len()), (1, 0));

    second.open_for_writing(&OpenRequest::new(REGION, Epoch(2))).await.unwrap();
    assert_eq!(second.stats()[0].rcus, 0, "reads of the follower are no load of the writer");
    first.open(REGION, OpenOptions::new(Epoch(2))).await.unwrap();
    put(&second, 2, b"c");
    assert_eq!(first.follow(REGION, Epoch(2), None).await, Ok(FollowOutcome::Current));
    assert!(has(&first, b"c") && first.stats().is_empty());
    assert_eq!((first.loads(), second.loads()), (0, 1));

    first.close(REGION).await.unwrap();
    assert!(first.follow(REGION, Epoch(2), None).await.is_err());
    first.open(REGION, OpenOptions::new(Epoch(2))).await.unwrap();
    assert_eq!(first.loads(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unmounted_storage_keeps_the_copy_and_lost_files_fail_it() {
    let place = tempfile::tempdir().unwrap();
    let (_leader, follower) = leader_and_follower(place.path()).await;
    let (shared, aside) = (place.path().join("shared"), place.path().join("aside"));
    std::fs::rename(&shared, &aside).unwrap();
    let outcome = follower.follow(REGION, Epoch(1), None).await.unwrap();
    assert!(matches!(&outcome, FollowOutcome::Unavailable(why) if why.contains("Remount it")), "{outcome:?}");
    std::fs::rename(&aside, &shared).unwrap();
    assert_eq!(follower.follow(REGION, Epoch(1), None).await, Ok(FollowOutcome::Current));
    std::fs::remove_dir_all(shared.join("1")).unwrap();
    let lost = follower.follow(REGION, Epoch(1), None).await.unwrap_err();
    assert!(lost.message.contains("missing or damaged"), "{lost}");
}

/// Drops each follow after its first poll, so that its blocking work races with the promotion.
#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_follow_does_not_disturb_a_promotion() {
    use futures_util::FutureExt as _;
    let place = tempfile::tempdir().unwrap();
    let (mut leader, mut follower) = leader_and_follower(place.path()).await;
    for epoch in 1..=10_u8 {
        let next = u64::from(epoch) + 1;
        put(&leader, next - 1, &[epoch]);
        drop(follower.follow(REGION, Epoch(next - 1), None).now_or_never());
        follower.open_for_writing(&OpenRequest::new(REGION, Epoch(next))).await.unwrap();
        assert!((1..=epoch).all(|key| has(&follower, &[key])));
        leader.open(REGION, OpenOptions::new(Epoch(next))).await.unwrap();
        std::mem::swap(&mut leader, &mut follower);
    }
    assert_eq!(leader.loads() + follower.loads(), 1);
}

/// A follower becomes a migration's candidate without an open, so its last refresh may predate a merge.
#[tokio::test(flavor = "multi_thread")]
async fn a_refresh_does_not_vouch_for_a_candidate_of_another_epoch() {
    let (place, hour) = (tempfile::tempdir().unwrap(), Duration::from_secs(3_600));
    let (leader, candidate) = leader_and_follower(place.path()).await;
    candidate.refresh(REGION, Epoch(1), hour).await.unwrap();
    leader.open_for_writing(&OpenRequest::new(REGION, Epoch(2))).await.unwrap();
    put(&leader, 2, b"b");
    for (epoch, is_found) in [(1, false), (2, true)] {
        candidate.refresh(REGION, Epoch(epoch), hour).await.unwrap();
        assert_eq!(has(&candidate, b"b"), is_found);
    }
}
