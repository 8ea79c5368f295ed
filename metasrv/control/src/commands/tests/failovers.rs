//! Tests of failover, its pause and resume, and maintenance mode.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_pause_and_maintenance_survive_a_change_of_leader_and_a_pause_ends_by_itself() {
    let mut world = World::new(2, 0).await;
    assert_eq!(world.failover().await.verdict, "proceed");
    let paused = world.set_failover(Some(Order::PauseMs(60_000))).await.unwrap();
    assert_eq!(paused.verdict, "hold", "the answer shows what was ordered");
    assert!(paused.why.contains("a test") && paused.paused_until_ms > 0, "{paused:?}");
    let stored = world.store.get(&keys().failover_settings()).await.unwrap().unwrap();
    let stored: FailoverOrderRecord = decode(&stored).unwrap();
    assert_eq!(stored.paused_until_ms, paused.paused_until_ms);
    world.change_leader().await;
    world.send_heartbeats(1..=2).await;
    assert_eq!(world.failover().await.verdict, "hold", "the next leader does not know");
    world.advance(61, 1..=2).await;
    assert_eq!(world.failover().await.verdict, "proceed");

    let maintenance = async |world: &World, on| {
        let request = SetMaintenanceRequest { on, reason: "racks".to_owned() };
        world.leader.control().send(request).await.unwrap()
    };
    assert!(maintenance(&world, true).await.why.contains("racks"));
    world.change_leader().await;
    assert!(world.failover().await.maintenance);
    let rebalance = RebalanceRequest::default();
    let moved = world.leader.control().send(rebalance).await;
    assert_refused(moved, "maintenance");
    assert!(!maintenance(&world, false).await.maintenance);
    assert_eq!(
        world.event_kinds().await,
        ["failover_paused", "maintenance_on", "maintenance_off"],
        "a pause that ended by itself is no decision"
    );
}

#[tokio::test(start_paused = true)]
async fn a_pause_beyond_a_day_is_refused_and_an_order_without_a_choice_is_invalid() {
    let world = World::new(1, 0).await;
    assert_refused(world.set_failover(Some(Order::PauseMs(25 * 3_600_000))).await, "may last at most 24h");
    let none = world.set_failover(None).await;
    assert!(matches!(none, Err(ControlError::Invalid { field: "order", .. })), "{none:?}");
    assert!(world.event_kinds().await.is_empty());
}

/// Checks that a confirmed process exit starts a failover at once, without waiting for the periodic count of
/// datanodes.
#[tokio::test(start_paused = true)]
async fn a_certificate_is_acted_upon_without_waiting_for_the_next_count() {
    let world = World::new(3, 1).await;
    // Wait until the leases of earlier terms have expired.
    world.advance(21, 1..=3).await;
    for _ in 0..5 {
        world.leader.control_loop().wake_procedures();
        tokio::time::sleep(Duration::from_millis(13)).await;
    }
    let before = world.clock.now();
    assert!(
        world.leader.registrar().confirm_exit(&node(1), process(1).nonce, "a test").await.unwrap().is_some()
    );
    while world.leader.nodes().route_of(RegionId(101)).unwrap().0 == node(1) {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let waited = world.clock.now().since(before);
        assert!(waited < Duration::from_millis(5), "it waits for the next count: {waited:?}");
    }
}

/// Checks that the silence of an emptied or restarting datanode does not engage the brake. Of three
/// datanodes, one stops for such a reason and another dies at the same time.
#[tokio::test(start_paused = true)]
async fn a_node_that_was_emptied_or_announced_to_restart_holds_up_no_failover() {
    for is_emptied in [true, false] {
        let world = World::new(3, 1).await;
        // Wait until the leases of earlier terms have expired.
        world.advance(21, 1..=3).await;
        if is_emptied {
            world.drop_region(201).await.unwrap();
        } else {
            let request = AnnounceRestartRequest { node_id: 2, for_ms: 60_000, ..Default::default() };
            world.leader.control().send(request).await.unwrap();
        }
        let before = world.clock.now();
        while world.leader.nodes().route_of(RegionId(101)).unwrap().0 == node(1) {
            world.advance(1, [3]).await;
            let waited = world.clock.now().since(before);
            assert!(waited < Duration::from_secs(8), "{}", world.failover().await.why);
        }
        assert_eq!(world.failover().await.silent, 0, "the node that is left out has a reason");
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_that_waits_for_a_pause_says_so_in_the_words_of_its_cause() {
    let world = World::new(3, 1).await;
    world.set_failover(Some(Order::PauseMs(600_000))).await.unwrap();
    world.advance(20, 2..=3).await;
    let verdict = world.verdict(101).await;
    assert!(verdict.starts_with("the region waits: failovers are paused ("), "{verdict}");
    assert!(verdict.contains("a test") && verdict.contains("9m "), "{verdict}");
}

#[tokio::test(start_paused = true)]
async fn commands_for_a_record_that_changes_wait_and_not_without_limit() {
    use crate::commands::queue::MAX_WAITING;
    let world = World::new(1, 0).await;
    let pause = |seconds: usize| {
        let request = SetFailoverRequest {
            order: Some(Order::PauseMs(seconds as u64 * 1_000)),
            reason: seconds.to_string(),
        };
        world.leader.control().send(request)
    };
    // The first command changes the record, and the loop receives all others before that transaction runs.
    let replies = futures_util::future::join_all((1..=MAX_WAITING + 2).map(pause)).await;
    let (refused, executed) = replies.split_last().unwrap();
    assert_eq!(refused.as_ref().unwrap_err(), &ControlError::Busy);
    for (index, reply) in executed.iter().enumerate() {
        assert_eq!(reply.as_ref().unwrap().reason, (index + 1).to_string(), "commands keep their order");
    }
    assert!(pause(1).await.is_ok(), "the queue is empty again");
}
