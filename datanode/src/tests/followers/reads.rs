//! Reads at a follower.

use futures_util::future::join_all;

use super::leader::LeaderState;
use super::*;

/// Returns the result of a read, and the time that it waited.
async fn timed_read(rig: &Rig, max_age: Duration) -> (Result<(), NotFollowing>, Duration) {
    let began = Instant::now();
    let guard = rig.keeper().follower_guard(REGION, None, max_age).await;
    (guard.and_then(|guard| guard.check()), began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn a_read_follows_only_if_the_lag_exceeds_its_bound() {
    let rig = Rig::following().await;
    sleep(500 * MILLI).await;
    for max_age in [600 * MILLI, Duration::MAX] {
        assert_eq!(timed_read(&rig, max_age).await, (Ok(()), Duration::ZERO));
    }
    assert_eq!(rig.server.take(), [""; 0]);
    for max_age in [400 * MILLI, Duration::ZERO, Duration::ZERO] {
        assert_eq!(timed_read(&rig, max_age).await, (Ok(()), Duration::ZERO));
        assert_eq!(rig.server.take(), ["follow 1@5"]);
    }
}

#[tokio::test(start_paused = true)]
async fn strict_reads_share_the_first_follow_that_begins_after_them() {
    let rig = Rig::following().await;
    rig.server.script().follow_time = 100 * MILLI;
    let later = async {
        sleep(30 * MILLI).await;
        join_all((0..50).map(|_| timed_read(&rig, Duration::ZERO))).await
    };
    let (first, later) = tokio::join!(timed_read(&rig, Duration::ZERO), later);
    assert_eq!(first, (Ok(()), 100 * MILLI));
    assert_eq!(later, vec![(Ok(()), 170 * MILLI); 50]);
    assert_eq!(rig.server.take(), ["follow 1@5"; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_read_is_refused_once_its_follow_has_failed_or_taken_too_long() {
    let rig = Rig::following().await;
    rig.server.script().follow_result = Ok(FollowOutcome::OtherEpoch(Epoch(6)));
    let why = "the storage is at epoch 6, not 5".to_owned();
    let refused = NotFollowing::TooStale { region: REGION, why };
    assert_eq!(timed_read(&rig, Duration::ZERO).await, (Err(refused.clone()), Duration::ZERO));
    assert_eq!(tonic::Status::from(refused).code(), tonic::Code::FailedPrecondition);

    rig.server.script().follow_time = 20 * SECOND;
    for waited in [SECOND, Duration::ZERO] {
        let (read, time) = timed_read(&rig, Duration::ZERO).await;
        assert!(matches!(read, Err(NotFollowing::TooStale { .. })) && time == waited, "{read:?} {time:?}");
    }
    assert_eq!(timed_read(&rig, 5 * SECOND).await, (Ok(()), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_loading_copy_refuses_at_once() {
    let rig = Rig::start().await;
    assert_eq!(timed_read(&rig, SECOND).await, (Err(NotFollowing::NoFollower(REGION)), Duration::ZERO));
    *rig.server.script() = Script { load_time: 10 * SECOND, follow_time: 10 * SECOND, ..Script::default() };
    rig.run(follow(target(1, 5))).await;
    for _ in 0..2 {
        assert_eq!(
            timed_read(&rig, Duration::MAX).await,
            (Err(NotFollowing::Loading(REGION)), Duration::ZERO)
        );
        sleep(10 * SECOND).await;
    }
    assert_eq!(timed_read(&rig, Duration::MAX).await, (Ok(()), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn reads_need_a_storage_that_fences_and_serves_them() {
    for script in
        [Script { fences: false, ..Script::default() }, Script { serves_reads: false, ..Script::default() }]
    {
        let rig = Rig::start_with(script, LeaderState::ready()).await;
        rig.run(follow(target(1, 5))).await;
        assert_eq!(rig.state(), Some(FollowerState::Warm));
        assert_eq!(timed_read(&rig, SECOND).await.0, Err(NotFollowing::ServesNoReads(REGION)));
    }
}

#[tokio::test(start_paused = true)]
async fn keys_are_checked_against_the_range() {
    let rig = Rig::start().await;
    for (epoch, hashed) in [(5, false), (6, true)] {
        let lower_half = KeyRange { end: vec![0x80], hashed, ..range("", "") };
        rig.run(follow(RegionTarget { range: Some(lower_half.clone()), ..target(1, epoch) })).await;
        let mut admitted = Vec::new();
        for key in 0..=u8::MAX {
            match rig.keeper().follower_guard(REGION, Some(&[key]), SECOND).await {
                Ok(guard) if guard.range() == Some(&lower_half) => admitted.push(key),
                read => assert_eq!(
                    read.err(),
                    Some(NotFollowing::OtherRegion { region: REGION, epoch: Epoch(epoch) })
                ),
            }
        }
        assert!(admitted.iter().copied().eq((0..=u8::MAX).filter(|key| lower_half.has_key(&[*key]))));
        assert_eq!(admitted.into_iter().eq(0..0x80), !hashed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_epoch_voids_guards_and_the_lag() {
    let rig = Rig::following().await;
    let guard = rig.keeper().follower_guard(REGION, None, SECOND).await.unwrap();
    rig.server.script().follow_time = 105 * MILLI;
    rig.run(follow(target(1, 6))).await;
    assert_eq!(guard.check(), Err(NotFollowing::Changed(REGION)));
    assert_eq!(timed_read(&rig, 60 * SECOND).await, (Ok(()), 100 * MILLI));
}

#[tokio::test(start_paused = true)]
async fn a_reload_voids_guards_under_the_same_epoch() {
    let rig = Rig::following().await;
    let guard = rig.keeper().follower_guard(REGION, None, SECOND).await.unwrap();
    rig.server.script().follow_result = Err(RegionError::new("broken"));
    assert_eq!(timed_read(&rig, Duration::ZERO).await.0, Err(NotFollowing::Loading(REGION)));
    *rig.server.script() = Script::default();
    sleep(SECOND).await;
    assert_eq!((rig.state(), guard.check()), (Some(FollowerState::Warm), Err(NotFollowing::Changed(REGION))));
}

#[tokio::test(start_paused = true)]
async fn reads_need_no_metasrv() {
    let rig = Rig::following().await;
    rig.leader().is_down = true;
    rig.break_stream().await;
    sleep(60 * SECOND).await;
    assert_eq!(timed_read(&rig, 2 * SECOND).await, (Ok(()), Duration::ZERO));
    assert_eq!(timed_read(&rig, Duration::ZERO).await, (Ok(()), Duration::ZERO));
}
