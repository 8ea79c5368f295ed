//! Checks that a refused connection counts as a datanode's death only if a firewall cannot be the cause.

use super::*;

/// Returns four datanodes with one region each, under a new leader. The previous leader had reached all their
/// ports.
async fn after_leader_change(refusing: &[u64]) -> World {
    let mut world = World::with_fencers(&["s"; 4], 1, 1..=4).await;
    world.advance(2, 1..=4).await;
    world.leader.writer().drain(Duration::from_secs(1)).await;
    // The brake would hide a wrong verdict on several datanodes.
    world.set_failover(Some(Order::ResumeMs(600_000))).await.unwrap();
    REFUSING_NODES.set(refusing.to_vec());
    world.change_leader().await;
    assert_eq!(world.leader.nodes().get(&node(1)).unwrap().liveness.port(), ProbeState::Inherited);
    world
}

fn owners(world: &World) -> Vec<u64> {
    (1..=4).map(|region| world.owner(region)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_behind_a_firewall_fails_nobody_over() {
    for refusing in [&[1, 2, 3, 4][..], &[1, 2]] {
        let world = after_leader_change(refusing).await;
        // The datanodes connect to the new leader one after another.
        world.advance(1, [4]).await;
        world.advance(12, 1..=4).await;
        assert_eq!(owners(&world), [1, 2, 3, 4]);
        assert_eq!(world.conditions(Kind::PortUnreachable).len(), refusing.len());
        world.leader.reports().on_disconnect(&node(1));
        world.advance(1, 2..=4).await;
        assert_eq!(owners(&world), [1, 2, 3, 4], "a broken stream is no proof either");
        REFUSING_NODES.take();
        world.advance(12, 1..=4).await;
        assert_eq!(world.conditions(Kind::PortUnreachable), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_datanode_that_died_with_the_leader_is_failed_over_at_once() {
    let world = after_leader_change(&[1]).await;
    world.advance(1, 2..=4).await;
    assert_ne!(world.owner(1), 1);
}

#[tokio::test(start_paused = true)]
async fn a_firewall_that_is_added_later_makes_the_port_unknown() {
    let world = after_leader_change(&[]).await;
    world.advance(1, 1..=4).await;
    REFUSING_NODES.set(vec![1]);
    world.advance(14, 1..=4).await;
    assert!(world.conditions(Kind::PortUnreachable)[0].contains("h:1"));
    world.leader.reports().on_disconnect(&node(1));
    world.advance(1, 2..=4).await;
    assert_eq!(world.owner(1), 1);
}

#[tokio::test(start_paused = true)]
async fn the_port_of_an_earlier_process_is_not_inherited() {
    let mut world = after_leader_change(&[]).await;
    world.restart(1, "s").await;
    world.send_heartbeats([1]).await;
    // The new process is recorded, but its lease is not written yet.
    world.change_leader().await;
    assert_eq!(world.leader.nodes().get(&node(1)).unwrap().liveness.port(), ProbeState::Unknown);
}
