//! The follower set in heartbeats, the capability, and warming up.

use metasrv_proto::admin::{Capability, FollowerSet};
use metasrv_proto::meta::HeartbeatRequest;
use prost::Message as _;

use super::leader::LeaderState;
use super::*;

/// Returns the requests of the next `seconds`.
async fn requests_during(rig: &Rig, seconds: u32) -> Vec<HeartbeatRequest> {
    rig.leader().requests.clear();
    sleep(seconds * SECOND).await;
    rig.leader().requests.clone()
}

#[tokio::test(start_paused = true)]
async fn a_server_without_the_ability_announces_and_reports_nothing() {
    let rig =
        Rig::start_with(Script { can_follow: false, ..Script::default() }, LeaderState::default()).await;
    assert!(rig.keeper().is_warmed_up() && rig.task.warmed_up(Duration::ZERO).await);
    rig.run(open(target(1, 5))).await;
    rig.reject(follow(target(1, 6))).await;
    assert!(rig.keeper().write_guard(REGION).is_ok());
    let requests = rig.leader().requests.clone();
    assert!(!requests[0].capabilities.contains(&Capability::Followers.into()));
    assert!(requests.iter().all(|request| request.follower_set.is_none()));
}

#[tokio::test(start_paused = true)]
async fn a_process_warms_up_once_the_leader_says_so() {
    let rig = Rig::start_with(Script::default(), LeaderState::default()).await;
    let handshake = rig.leader().requests[0].clone();
    assert!(handshake.capabilities.contains(&Capability::Followers.into()));
    let empty = FollowerSet { complete: true, warming_up: true, ..FollowerSet::default() };
    assert_eq!(handshake.follower_set.as_deref(), Some(&empty));
    let unlimited = tokio::spawn(rig.task.warmed_up(Duration::MAX));
    assert!(!rig.task.warmed_up(5 * SECOND).await && !rig.keeper().is_warmed_up());
    assert!(
        rig.leader().requests.iter().all(|it| it.follower_set.as_ref().is_some_and(|set| set.warming_up))
    );

    rig.leader().is_ready = true;
    assert!(rig.task.warmed_up(2 * SECOND).await && unlimited.await.unwrap());
    rig.leader().requests.clear();
    rig.break_stream().await;
    sleep(10 * SECOND).await;
    assert!(rig.keeper().is_warmed_up() && rig.task.streams() == 2);
    assert!(rig.leader().requests.iter().all(|request| request.follower_set.is_none()));
}

#[tokio::test(start_paused = true)]
async fn a_thousand_quiet_followers_add_less_than_a_tenth_to_heartbeats() {
    let rig = Rig::start().await;
    // Let the timestamps reach the length that they keep for both measurements.
    sleep(17 * SECOND).await;
    let without = requests_during(&rig, 9).await;
    rig.run(follow_many(1_000)).await;
    sleep(1_500 * MILLI).await;
    let with = requests_during(&rig, 9).await;
    let sets: Vec<_> = with.iter().filter_map(|request| request.follower_set.as_deref()).collect();
    assert_eq!((without.len(), with.len(), sets.len()), (9, 9, 3));
    assert!(
        sets.iter().all(|set| set.followers.is_empty() && (1..=1_000).contains(&set.max_lag_ms)),
        "{sets:?}"
    );
    let [without, with] = [without, with].map(|all| all.iter().map(|it| it.encoded_len()).sum::<usize>());
    assert!(with * 10 <= without * 11, "{with} bytes with followers, {without} without");
    let leader = rig.leader();
    assert_eq!((leader.followers.len(), leader.mismatches), (1_000, 0));
}

#[tokio::test(start_paused = true)]
async fn changes_of_many_followers_share_heartbeats() {
    let rig = Rig::start().await;
    rig.server.script().load_time = 10 * MILLI;
    rig.run(follow_many(1_000)).await;
    let requests = requests_during(&rig, 3).await;
    assert!((8..=15).contains(&requests.len()), "{} heartbeats", requests.len());
    let leader = rig.leader();
    assert!(leader.followers.values().eq(&[(5, FollowerState::Warm); 1_000]) && leader.mismatches == 0);
}

#[tokio::test(start_paused = true)]
async fn the_list_is_sent_on_request_and_in_a_handshake() {
    let rig = Rig::following().await;
    rig.leader().followers.insert(9, (1, FollowerState::Warm));
    sleep(3_100 * MILLI).await;
    assert_eq!(rig.leader().mismatches, 1);
    assert!(rig.leader().followers.keys().eq(&[1]));
    rig.break_stream().await;
    assert_eq!((rig.task.streams(), rig.reported()), (2, Some((5, FollowerState::Warm))));
    assert_eq!(rig.leader().mismatches, 1);
}
