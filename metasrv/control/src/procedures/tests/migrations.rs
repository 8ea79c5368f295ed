//! Tests of migrations that succeed under one leader.

use metasrv_core::grant::Reported;
use metasrv_core::id::Epoch;
use metasrv_leader::testing::grant;

use super::world::World;
use super::{INITIAL_EPOCH, REGION, millis, node, process};

#[tokio::test(start_paused = true)]
async fn a_migration_runs_through_all_states_and_the_region_is_led_under_the_next_epoch() {
    let mut world = World::new(3, 2).await;
    let id = world.migrate().await;
    world.wait_until_idle().await;
    assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
    let told = |of: u64| {
        let told = world.datanode(of, |node| node.received.clone());
        told.into_iter().map(|(_, name, _)| name).collect::<Vec<_>>()
    };
    assert_eq!(told(1), ["flush", "downgrade", "close"]);
    assert_eq!(told(2), ["open_candidate", "catch_up", "upgrade"]);
    let history = world.history().await;
    let of_it: Vec<_> = history
        .iter()
        .map(|event| {
            (event.kind.as_str(), event.from_node_id, event.node_id, event.epoch, event.procedure_id)
        })
        .collect();
    let expected = [
        ("migration_begun", 1, 2, INITIAL_EPOCH, id),
        ("region_migrated", 1, 2, INITIAL_EPOCH + 1, id),
        ("migration_done", 1, 2, INITIAL_EPOCH + 1, id),
    ];
    assert_eq!(of_it, expected);
    assert!(world.datanode(1, |node| !node.regions.contains_key(&REGION)), "the source kept its copy");
    assert_eq!(world.list_procedures().await, []);
    world.check(2).await;
}

#[tokio::test(start_paused = true)]
async fn the_target_leads_only_after_a_slow_source_has_stopped() {
    for stop_ms in [3_000, 20_000] {
        let mut world = World::new(3, 2).await;
        let stops_at = world.now() + millis(stop_ms);
        world.datanode(1, |node| node.stops_at = stops_at);
        world.migrate().await;
        world.wait_until_idle().await;
        assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
        assert!(world.received_at(2, "upgrade") >= Some(stops_at), "{stop_ms}");
        world.check(2).await;
    }
}

/// Checks that no step waits for a tick between the last write under the old epoch and the first lease under
/// the new one. In virtual time all these steps must happen at the same instant.
#[tokio::test(start_paused = true)]
async fn nothing_waits_for_a_tick_while_a_region_has_no_writer() {
    let mut world = World::new(3, 2).await;
    // Start between two ticks.
    tokio::time::sleep(millis(37)).await;
    world.migrate().await;
    world.wait_until_idle().await;
    let stopped = world.received_at(1, "downgrade").unwrap();
    assert_eq!(world.received_at(2, "catch_up"), Some(stopped));
    assert_eq!(world.received_at(2, "upgrade"), Some(stopped));
    let granted = world.leader().nodes().get(&node(2)).unwrap().regions.granted_at(&REGION);
    assert!(granted.is_some());
    let lease_until = world.datanode(2, |node| node.regions[&REGION].writable_until);
    assert!(lease_until >= stopped + world.leader().leadership().timing().region_lease);
    world.check(2).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_is_granted_between_the_commits_of_the_downgrade_and_of_the_route() {
    let mut world = World::new(3, 2).await;
    world.ignore("downgrade");
    world.ignore("catch_up");
    world.migrate().await;
    world.wait_for_state("downgrading").await;
    tokio::time::sleep(millis(800)).await;
    world.datanode(1, |node| node.ignores.clear());
    world.wait_for_state("catching_up").await;
    let before = world.heartbeats_in_gap();
    assert!(before >= 3, "only {before} heartbeats while the source is to stop");
    tokio::time::sleep(millis(700)).await;
    let then = world.heartbeats_in_gap();
    assert!(then >= before + 3, "only {then} heartbeats until the target has caught up");
    assert_eq!(world.route(REGION).await, (1, INITIAL_EPOCH));
    // The source's other region keeps its lease.
    let other = metasrv_core::id::RegionId(102);
    let now = world.now();
    assert!(world.datanode(1, |node| node.writes(other, now) && !node.writes(REGION, now)));
    world.ignore_nothing();
    world.wait_until_idle().await;
    assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
    world.check(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_region_is_renewed_until_its_source_is_to_stop() {
    let mut world = World::new(3, 2).await;
    world.ignore("flush");
    world.migrate().await;
    world.wait_for_state("flushing").await;
    let held = Reported { region: REGION, epoch: Epoch(INITIAL_EPOCH) };
    let granted = grant(&world.leader(), &node(1), process(1), vec![held]).unwrap();
    assert_eq!(granted.renewed, [held]);
    let granted = grant(&world.leader(), &node(2), process(2), vec![held]).unwrap();
    assert_eq!((granted.renewed, granted.closeable), (vec![], vec![]), "the candidate's copy is in use");
    world.ignore_nothing();
    world.wait_until_idle().await;
    world.check(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_source_that_never_flushes_is_waited_for_and_then_stopped() {
    let mut world = World::new(3, 2).await;
    world.ignore("flush");
    world.migrate().await;
    world.wait_until_idle().await;
    let (flush, downgrade) =
        (world.received_at(1, "flush").unwrap(), world.received_at(1, "downgrade").unwrap());
    let waited = downgrade.since(flush);
    assert!(waited >= millis(10_000) && waited < millis(10_500), "{waited:?}");
    assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
    world.check(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_source_that_dies_in_the_gap_keeps_nobody_from_leading() {
    let mut world = World::new(3, 2).await;
    world.ignore("downgrade");
    world.migrate().await;
    world.wait_for_state("downgrading").await;
    world.datanode(1, |node| node.is_silent = true);
    // The source's process has ended, so it has no open regions.
    world.datanode(1, |node| node.regions.clear());
    world.confirm_exit(1).await;
    world.wait_until_idle().await;
    assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
    assert_eq!(world.received_at(1, "close"), None, "a process that has ended is told nothing");
    world.check(2).await;
}
