//! Loading, tailing, errors and their limits.

use super::*;

#[tokio::test(start_paused = true)]
async fn four_copies_load_at_once_however_long_it_takes() {
    let rig = Rig::start().await;
    rig.server.script().load_time = 300 * SECOND;
    rig.run(follow_many(6)).await;
    sleep(299 * SECOND).await;
    assert_eq!(rig.server.take().len(), 4);
    assert_eq!(rig.reported(), Some((5, FollowerState::Loading)));
    assert!(rig.keeper().is_empty(), "followers are not in the region set");
    sleep(302 * SECOND).await;
    assert_eq!(rig.server.take_changes().len(), 2);
    assert!(rig.leader().followers.values().eq(&[(5, FollowerState::Warm); 6]));
}

#[tokio::test(start_paused = true)]
async fn a_load_waits_for_opens_of_writers_but_not_forever() {
    for (open_time, waited) in [(10 * SECOND, 10 * SECOND), (900 * SECOND, 30 * SECOND)] {
        let rig = Rig::start().await;
        rig.server.script().open_time = open_time;
        rig.send(open(target(2, 1)));
        rig.run(follow(target(1, 5))).await;
        sleep(waited - 100 * MILLI).await;
        assert_eq!(rig.server.take(), ["open 2@1"]);
        sleep(200 * MILLI).await;
        assert_eq!(rig.server.take_changes(), ["load 1@5"]);
    }
}

#[tokio::test(start_paused = true)]
async fn loads_do_not_delay_the_open_of_a_writer() {
    let rig = Rig::start().await;
    rig.server.script().load_time = 300 * SECOND;
    rig.run(follow_many(500)).await;
    rig.run(open(target(501, 1))).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_follows_once_per_interval_and_at_once_under_a_new_epoch() {
    let rig = Rig::following().await;
    sleep(3 * SECOND).await;
    assert_eq!(rig.server.take(), ["follow 1@5"; 3]);
    rig.server.script().follow_time = 20 * SECOND;
    sleep(SECOND).await;
    rig.server.script().follow_time = 100 * MILLI;
    rig.run(follow(RegionTarget { range: Some(range("", "m")), ..target(1, 6) })).await;
    assert_eq!(rig.server.take(), ["follow 1@5", "follow 1@6 to m"]);
    assert_eq!(rig.keeper().followers()[0].lag, None, "the old epoch's lag does not count");
    sleep(400 * MILLI).await;
    assert_eq!(rig.reported(), Some((6, FollowerState::Warm)));
    rig.reject(follow(target(1, 5))).await;
}

#[tokio::test(start_paused = true)]
async fn errors_reopen_the_copy_with_back_off_and_the_third_fails_it() {
    let rig = Rig::following().await;
    rig.server.script().follow_result = Err(RegionError::new("a gap in the log"));
    sleep(2 * SECOND).await;
    assert_eq!(rig.server.take_changes(), ["close 1", "load 1@5", "close 1"]);
    assert_eq!(rig.reported(), Some((5, FollowerState::Loading)));
    sleep(SECOND).await;
    assert_eq!(rig.reported(), Some((5, FollowerState::Failed)));
    let sets = rig.leader().requests.clone().into_iter().filter_map(|request| request.follower_set);
    assert_eq!(sets.flat_map(|set| set.followers).last().unwrap().error, "a gap in the log");

    rig.server.script().load_result = Err(RegionError::new("no space"));
    sleep(60 * SECOND).await;
    rig.server.take();
    sleep(60 * SECOND).await;
    assert_eq!(rig.server.take(), ["load 1@5", "close 1", "load 1@5", "close 1"]);
    *rig.server.script() = Script::default();
    sleep(31 * SECOND).await;
    assert_eq!(rig.reported(), Some((5, FollowerState::Warm)));
}

#[tokio::test(start_paused = true)]
async fn another_epoch_and_an_unavailable_storage_are_no_failures() {
    for outcome in [FollowOutcome::OtherEpoch(Epoch(6)), FollowOutcome::Unavailable("down".to_owned())] {
        let rig = Rig::following().await;
        rig.server.script().follow_result = Ok(outcome);
        sleep(20 * SECOND).await;
        assert_eq!(rig.server.take(), ["follow 1@5"; 20]);
        assert_eq!(rig.reported(), Some((5, FollowerState::Loading)));
    }
}

/// A hung call is dropped after 30 s. The next one gets twice as long, so a copy that is far behind catches up.
#[tokio::test(start_paused = true)]
async fn a_hung_follow_turns_the_copy_loading_and_is_retried() {
    let rig = Rig::following().await;
    rig.server.script().follow_time = 45 * SECOND;
    sleep(2_900 * MILLI).await;
    assert_eq!(rig.reported(), Some((5, FollowerState::Warm)));
    sleep(200 * MILLI).await;
    assert_eq!(rig.reported(), Some((5, FollowerState::Loading)));
    sleep(30 * SECOND).await;
    assert_eq!(rig.server.take(), ["follow 1@5"; 2]);
    rig.server.script().follow_time = Duration::ZERO;
    sleep(42 * SECOND).await;
    assert_eq!(rig.server.take(), [""; 0]);
    sleep(2 * SECOND).await;
    assert_eq!(rig.reported(), Some((5, FollowerState::Warm)));
}

#[tokio::test(start_paused = true)]
async fn concurrent_follows_are_limited() {
    let rig = Rig::start().await;
    rig.server.script().follow_time = 25 * SECOND;
    rig.run(follow_many(400)).await;
    sleep(20 * SECOND).await;
    assert_eq!(rig.server.take().iter().filter(|call| call.starts_with("follow")).count(), 64 + 256);
}
