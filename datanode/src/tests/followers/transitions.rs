//! Promotion, demotion, candidates, closing and take-overs.

use super::*;
use crate::NotWritable;

const LEADER_6: Option<OpenMode> = Some(OpenMode { epoch: Epoch(6), kind: OpenAs::Writer });
const CANDIDATE_5: Option<OpenMode> = Some(OpenMode { epoch: Epoch(5), kind: OpenAs::Candidate });

#[tokio::test(start_paused = true)]
async fn a_promotion_voids_guards_and_cancels_a_running_follow() {
    for promote in [open, upgrade] {
        let rig = Rig::following().await;
        let guard = rig.keeper().follower_guard(REGION, None, SECOND).await.unwrap();
        *rig.server.script() = Script { follow_time: 20 * SECOND, open_time: SECOND, ..Script::default() };
        sleep(SECOND).await;
        rig.send(promote(target(1, 6)));
        sleep(MILLI).await;
        assert_eq!(rig.server.take(), ["follow 1@5", "upgrade 1@6"]);
        assert_eq!(guard.check(), Err(NotFollowing::Changed(REGION)));
        sleep(30 * SECOND).await;
        assert_eq!((rig.held(), rig.reported(), rig.server.take()), (LEADER_6, None, vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_promotion_finishes_a_running_load_and_skips_a_queued_one() {
    let rig = Rig::start().await;
    rig.server.script().load_time = 100 * SECOND;
    rig.run(follow_many(5)).await;
    assert_eq!(rig.server.take(), ["load 1@5", "load 2@5", "load 3@5", "load 4@5"]);
    rig.send(open(target(1, 6)));
    rig.run(open(target(5, 6))).await;
    assert_eq!(rig.server.take(), ["open 5@6"]);
    sleep(101 * SECOND).await;
    assert_eq!((rig.server.take_changes(), rig.held()), (vec!["upgrade 1@6".to_owned()], LEADER_6));
}

#[tokio::test(start_paused = true)]
async fn a_promotion_does_not_wait_behind_cold_opens() {
    let rig = Rig::following().await;
    rig.server.script().open_time = 100 * SECOND;
    rig.send(Action::OpenRegions(wire::OpenRegions { regions: (2..100).map(|id| target(id, 1)).collect() }));
    sleep(MILLI).await;
    rig.server.script().open_time = Duration::ZERO;
    rig.run(open(target(1, 6))).await;
}

#[tokio::test(start_paused = true)]
async fn an_accepted_loss_discards_the_copy() {
    let rig = Rig::following().await;
    rig.run(open(RegionTarget { loss_accepted: true, ..target(1, 6) })).await;
    assert_eq!(rig.server.take(), ["close 1", "open 1@6"]);
}

#[tokio::test(start_paused = true)]
async fn outdated_instructions_leave_a_follower_alone() {
    let rig = Rig::following().await;
    assert_eq!(rig.reject(open(target(1, 5))).await.storage_epoch, 5);
    for outdated in [upgrade, open_candidate, close] {
        rig.reject(outdated(target(1, 4))).await;
    }
    assert_eq!((rig.state(), rig.held(), rig.server.take()), (Some(FollowerState::Warm), None, vec![]));
}

#[tokio::test(start_paused = true)]
async fn late_instructions_leave_a_promoted_region_alone() {
    let rig = Rig::following().await;
    rig.server.script().open_time = SECOND;
    for action in
        [open(target(1, 6)), follow(target(1, 5)), follow(target(1, 6)), close_follower(target(1, 6))]
    {
        rig.send(action);
    }
    sleep(3 * SECOND).await;
    for late in [follow(target(1, 5)), follow(target(1, 6)), close(target(1, 5))] {
        rig.reject(late).await;
    }
    rig.run(close_follower(target(1, 5))).await;
    assert_eq!((rig.server.take(), rig.state()), (vec!["upgrade 1@6".to_owned()], None));
    assert_eq!(rig.keeper().write_guard(REGION).unwrap().epoch(), Epoch(6));
}

#[tokio::test(start_paused = true)]
async fn a_follower_is_a_candidate_at_once_and_keeps_following() {
    let rig = Rig::following().await;
    rig.run(open_candidate(RegionTarget { range: Some(range("", "m")), ..target(1, 6) })).await;
    assert_eq!(rig.held(), Some(OpenMode::candidate(Epoch(6))));
    let guard = rig.keeper().follower_guard(REGION, Some(b"z"), SECOND).await.unwrap();
    assert_eq!((guard.epoch(), guard.range()), (Epoch(5), None), "only FollowRegions changes them");
    rig.run(catch_up(target(1, 6))).await;
    assert!(guard.check().is_err(), "a catch-up shows writes without checking the epoch");
    rig.server.script().follow_result = Ok(FollowOutcome::OtherEpoch(Epoch(6)));
    let read = rig.keeper().follower_guard(REGION, Some(b"z"), 10 * SECOND).await;
    assert!(matches!(read, Err(NotFollowing::TooStale { .. })), "{read:?}");
    assert_eq!(rig.reported(), Some((5, FollowerState::Warm)));
    rig.run(upgrade(target(1, 7))).await;
    assert_eq!(rig.server.take(), ["catch up 1", "follow 1@5", "upgrade 1@7"]);
}

#[tokio::test(start_paused = true)]
async fn a_queued_follower_loads_once_as_a_candidate() {
    let rig = Rig::start().await;
    rig.server.script().load_time = 100 * SECOND;
    rig.run(follow_many(5)).await;
    rig.server.take();
    rig.server.script().load_time = Duration::ZERO;
    rig.run(open_candidate(target(5, 5))).await;
    assert_eq!(rig.server.take(), ["load 5@5", "follow 5@5"]);
    sleep(200 * SECOND).await;
    assert_eq!(rig.server.take_changes(), [""; 0]);
}

/// Each instruction for a region that is both a candidate and a follower ends one role, and keeps the data.
#[tokio::test(start_paused = true)]
async fn each_role_of_a_copy_ends_separately() {
    let rig = Rig::start().await;
    rig.run(open_candidate(target(1, 5))).await;
    rig.run(follow(target(1, 5))).await;
    assert_eq!((rig.held(), rig.state()), (None, Some(FollowerState::Warm)));
    rig.run(open_candidate(target(1, 5))).await;
    rig.run(follow(target(1, 5))).await;
    assert_eq!((rig.held(), rig.state()), (None, Some(FollowerState::Warm)));
    rig.run(open_candidate(target(1, 5))).await;
    for _ in 0..2 {
        rig.leader().closeable = vec![1];
        sleep(2 * SECOND).await;
        assert_eq!((rig.held(), rig.state()), (None, Some(FollowerState::Warm)));
    }
    rig.run(open_candidate(target(1, 5))).await;
    rig.run(close_follower(target(1, 5))).await;
    assert_eq!((rig.held(), rig.state()), (CANDIDATE_5, None));
    assert_eq!(rig.server.take_changes(), ["load 1@5"]);
}

#[tokio::test(start_paused = true)]
async fn closing_ends_the_follower_and_its_guards() {
    for (is_candidate, closing) in
        [(false, close_follower(target(1, 5))), (false, close(target(1, 5))), (true, close(target(1, 5)))]
    {
        let rig = Rig::following().await;
        if is_candidate {
            rig.run(open_candidate(target(1, 5))).await;
        }
        let guard = rig.keeper().follower_guard(REGION, None, SECOND).await.unwrap();
        rig.run(closing).await;
        sleep(5 * SECOND).await;
        assert_eq!((rig.held(), rig.reported(), rig.server.take()), (None, None, vec!["close 1".to_owned()]));
        assert!(guard.check().is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_close_waits_for_a_running_load() {
    let rig = Rig::start().await;
    rig.server.script().load_time = 10 * SECOND;
    rig.run(follow(target(1, 5))).await;
    rig.send(close_follower(target(1, 5)));
    rig.send(follow(target(1, 6)));
    sleep(21 * SECOND).await;
    assert_eq!(rig.server.take_changes(), ["load 1@5", "close 1", "load 1@6"]);
    assert_eq!(rig.reported(), Some((6, FollowerState::Warm)));
}

#[tokio::test(start_paused = true)]
async fn a_failed_copy_is_no_candidate() {
    let rig = Rig::following().await;
    rig.run(open_candidate(target(1, 5))).await;
    rig.server.script().follow_result = Err(RegionError::new("broken"));
    sleep(1_100 * MILLI).await;
    assert_eq!(rig.held(), None);
    rig.reject(catch_up(target(1, 5))).await;
}

/// The data is kept if the writes end in time. A write that hangs could still change it.
#[tokio::test(start_paused = true)]
async fn a_former_leader_ends_its_writes_before_it_follows() {
    for (write_time, calls) in [(500 * MILLI, &["load 1@6"][..]), (5 * SECOND, &["close 1", "load 1@6"])] {
        let rig = Rig::start().await;
        rig.run(open(target(1, 5))).await;
        let write = rig.keeper().write_guard(REGION).unwrap();
        rig.server.take();
        rig.send(follow(target(1, 6)));
        sleep(400 * MILLI).await;
        assert_eq!(rig.keeper().write_guard(REGION).err(), Some(NotWritable::Downgraded(REGION)));
        assert_eq!(rig.server.take(), [""; 0]);
        sleep(write_time).await;
        drop(write);
        sleep(400 * MILLI).await;
        assert_eq!(rig.server.take_changes(), calls);
        assert_eq!((rig.held(), rig.reported()), (None, Some((6, FollowerState::Warm))));
        assert_eq!(rig.leader().requests.last().unwrap().region_set.as_ref().unwrap().count, 0);
        rig.run(open(target(1, 7))).await;
        assert_eq!(rig.keeper().write_guard(REGION).unwrap().epoch(), Epoch(7));
    }
}

fn split_from_region_1() -> Action {
    let takes_over = Some(wire::RegionPart { region_id: 1, epoch: 6, range: Some(range("m", "")) });
    open(RegionTarget { range: Some(range("m", "")), takes_over, ..target(2, 6) })
}

/// The default `take_over` opens the source as a leader.
#[tokio::test(start_paused = true)]
async fn a_followed_source_of_a_take_over_is_reopened_as_a_candidate() {
    let rig = Rig::following().await;
    let guard = rig.keeper().follower_guard(REGION, None, SECOND).await.unwrap();
    rig.server.script().open_time = 2 * SECOND;
    rig.send(split_from_region_1());
    sleep(3 * SECOND).await;
    assert!(guard.check().is_err());
    let read = rig.keeper().follower_guard(REGION, None, 60 * SECOND).await;
    assert_eq!(read.err(), Some(NotFollowing::Loading(REGION)));
    sleep(1_500 * MILLI).await;
    assert_eq!(rig.server.take(), ["open 2@6", "open 1@6", "load 1@5", "follow 1@5"]);
}

#[tokio::test(start_paused = true)]
async fn no_follower_starts_during_a_take_over_from_its_region() {
    let rig = Rig::start().await;
    rig.server.script().open_time = SECOND;
    rig.send(split_from_region_1());
    sleep(MILLI).await;
    rig.reject(follow(target(1, 6))).await;
    sleep(3 * SECOND).await;
    rig.run(follow(target(1, 6))).await;
    assert_eq!(rig.server.take_changes(), ["open 2@6", "open 1@6", "close 1", "load 1@6"]);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_closes_followers_last() {
    let rig = Rig::following().await;
    rig.run(open(target(2, 1))).await;
    let write = rig.keeper().write_guard(RegionId(2)).unwrap();
    let read = async {
        sleep(5 * SECOND).await;
        let guard = rig.keeper().follower_guard(REGION, None, Duration::ZERO).await.unwrap();
        drop(write);
        guard
    };
    let (_, guard) = tokio::join!(rig.task.shutdown(20 * SECOND), read);
    assert_eq!(rig.server.take_changes(), ["open 2@1", "close 1"]);
    assert!(guard.check().is_err() && rig.keeper().followers().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_stopped_task_follows_nothing() {
    let rig = Rig::following().await;
    rig.task.stop();
    sleep(5 * SECOND).await;
    assert_eq!((rig.state(), rig.server.take()), (None, vec![]));
}
