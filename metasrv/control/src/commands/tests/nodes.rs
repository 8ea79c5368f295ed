//! Tests of the commands that cordon, restart, drain and decommission datanodes.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_cordon_is_written_once_told_once_and_in_force_under_the_next_leader() {
    let mut world = World::new(3, 0).await;
    world.cordon(2, true).await.unwrap();
    world.cordon(2, true).await.unwrap();
    assert_eq!(world.event_kinds().await, ["node_cordoned"], "idempotent");
    assert!(matches!(world.cordon(9, true).await, Err(ControlError::NotFound(_))));
    world.change_leader().await;
    world.send_heartbeats(1..=3).await;
    let created = world.create(new_regions(20)).await.unwrap();
    assert!(!created.contains(&node(2)) && created.contains(&node(1)), "{created:?}");
    let named = world.create(NewRegions { on: Some(NodeId(2)), ..new_regions(1) }).await;
    assert!(matches!(named, Err(CreateError::Unfit { .. })), "{named:?}");
    world.cordon(2, false).await.unwrap();
    assert!(world.create(new_regions(20)).await.unwrap().contains(&node(2)));
    let kinds = world.event_kinds().await;
    assert_eq!(kinds.iter().filter(|kind| *kind == "node_uncordoned").count(), 1);
    assert_eq!(kinds.iter().filter(|kind| *kind == "region_created").count(), 40);
}

#[tokio::test(start_paused = true)]
async fn a_node_is_forgotten_only_once_it_is_cordoned_empty_and_stopped() {
    let mut world = World::new(1, 1).await;
    let stream = world.connect(1);
    assert_refused(world.decommission(1).await, "is not cordoned");
    world.cordon(1, true).await.unwrap();
    assert_refused(world.decommission(1).await, "still has 1 region. Run `metactl node drain 1 --wait`");
    assert_eq!(world.drop_region(101).await, Ok(3));
    assert_refused(world.decommission(1).await, "is connected");
    world.pushers.unregister(&node(1), stream);
    world.decommission(1).await.unwrap();
    assert!(matches!(world.decommission(1).await, Err(ControlError::NotFound(_))), "forgotten twice");
    world.leader.writer().drain(Duration::from_secs(1)).await;
    for key in [keys().node(&node(1)), keys().lease(&node(1))] {
        assert_eq!(world.store.get(&key).await.unwrap(), None, "{key}");
    }
    assert_eq!(world.event_kinds().await, ["node_cordoned", "region_dropped", "node_decommissioned"]);
    world.change_leader().await;
    assert!(world.leader.nodes().is_empty());
}

/// Checks that a decommissioned datanode that returns gets no regions until it is uncordoned, under the same
/// leader and under the next one.
#[tokio::test(start_paused = true)]
async fn a_decommissioned_node_that_comes_back_is_told_of_and_gets_no_regions() {
    for changes_leader in [false, true] {
        let mut world = World::new(2, 0).await;
        let stream = world.connect(1);
        world.cordon(1, true).await.unwrap();
        world.pushers.unregister(&node(1), stream);
        world.decommission(1).await.unwrap();
        world.leader.writer().drain(Duration::from_secs(1)).await;
        if changes_leader {
            world.change_leader().await;
        }
        world.connect(1);
        for _ in 0..2 {
            world.send_heartbeats([1, 2]).await;
            assert!(!world.create(new_regions(4)).await.unwrap().contains(&node(1)), "placed on it");
            world.advance(2, [1, 2]).await;
        }
        let mut kinds = world.event_kinds().await;
        kinds.retain(|kind| kind != "region_created");
        assert_eq!(
            kinds,
            ["node_cordoned", "node_decommissioned", "node_joined", "node_returned"],
            "told once"
        );
        world.cordon(1, false).await.unwrap();
        assert!(world.create(new_regions(4)).await.unwrap().contains(&node(1)));
        assert_eq!(
            world.store.get(&keys().node_settings(&node(1))).await.unwrap(),
            None,
            "remembered for ever"
        );
    }
}

/// Checks that an empty datanode is removed after a long silence, and that a datanode with regions, a setting
/// or recent heartbeats is kept.
#[tokio::test(start_paused = true)]
async fn a_silent_node_that_has_nothing_is_forgotten_after_a_day() {
    let mut world = World::new(4, 0).await;
    let created = world.create(NewRegions { on: Some(NodeId(3)), ..new_regions(1) }).await.unwrap();
    assert_eq!(created, [node(3)]);
    world.cordon(4, true).await.unwrap();
    for id in 1..=4 {
        let stream = world.connect(id);
        world.pushers.unregister(&node(id), stream);
    }
    world.leader.writer().drain(Duration::from_secs(1)).await;
    world.change_leader().await;
    // Without the pause the region would fail over, and its datanode would be empty too.
    world.set_failover(Some(Order::PauseMs(3_600_000))).await.unwrap();
    let known = || {
        let mut known: Vec<u64> = world.leader.nodes().iter().map(|entry| entry.key().id.0).collect();
        known.sort_unstable();
        known
    };
    world.advance(590, [2]).await;
    assert_eq!(known(), [1, 2, 3, 4], "the leader has hardly listened");
    world.advance(80, [2]).await;
    assert_eq!(known(), [2, 3, 4]);
    world.leader.writer().drain(Duration::from_secs(1)).await;
    for key in [keys().node(&node(1)), keys().lease(&node(1)), keys().stats(&node(1))] {
        assert_eq!(world.store.get(&key).await.unwrap(), None, "{key}");
    }
    let told = world.history().await.into_iter().filter(|event| event.kind == "node_forgotten");
    assert_eq!(told.map(|event| event.node_id).collect::<Vec<_>>(), [1]);
    // The removed datanode returns as a new one, and is recorded before it gets any region.
    world.send_heartbeats([1]).await;
    assert!(world.store.get(&keys().node(&node(1))).await.unwrap().is_some());
    assert_eq!(known(), [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn orders_that_change_one_record_at_the_same_time_are_carried_out_one_after_another() {
    let world = World::new(2, 0).await;
    let orders = [true, false, true, false, true].map(|cordoned| world.cordon(1, cordoned));
    for outcome in futures_util::future::join_all(orders).await {
        outcome.unwrap();
    }
    let expected = ["node_cordoned", "node_uncordoned", "node_cordoned", "node_uncordoned", "node_cordoned"];
    assert_eq!(world.event_kinds().await, expected);
    assert!(world.store.get(&keys().node_settings(&node(1))).await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn an_announced_restart_keeps_the_regions_and_its_record_goes_at_its_time() {
    let world = World::new(2, 1).await;
    let announce = async |for_ms| {
        let request = AnnounceRestartRequest { node_id: 1, for_ms, ..Default::default() };
        world.leader.control().send(request).await.unwrap().until_ms
    };
    assert_eq!(announce(0).await, 0, "nothing to take back");
    assert!(announce(60_000).await > 0);
    world.advance(30, [2]).await;
    let verdict = world.verdict(101).await;
    assert!(verdict.contains("has announced a restart, and has another"), "{verdict}");
    assert_eq!(world.leader.nodes().route_of(RegionId(101)).unwrap().0, node(1));
    world.advance(35, [2]).await;
    assert_eq!(world.leader.nodes().route_of(RegionId(101)).unwrap().0, node(2), "it waits for ever");
    assert_eq!(world.store.get(&keys().node_settings(&node(1))).await.unwrap(), None);
    assert_eq!(world.event_kinds().await, ["restart_announced", "node_lost", "region_failed_over"]);
}

/// Checks that a datanode with an announced restart gets no new or migrated regions, also under the next
/// leader, and that each refusal gives the reason.
#[tokio::test(start_paused = true)]
async fn a_node_that_is_about_to_restart_gets_no_regions_until_it_is_back() {
    let mut world = World::new(3, 1).await;
    let request = AnnounceRestartRequest { node_id: 2, for_ms: 60_000, ..Default::default() };
    world.leader.control().send(request).await.unwrap();
    for _ in 0..2 {
        let created = world.create(new_regions(10)).await.unwrap();
        assert!(!created.contains(&node(2)), "{created:?}");
        let named = world.create(NewRegions { on: Some(NodeId(2)), ..new_regions(1) }).await;
        assert!(
            matches!(
                named,
                Err(CreateError::Unfit { why: metasrv_core::placement::Exclusion::Restarting, .. })
            ),
            "{named:?}"
        );
        assert_refused(world.migrate(101, Some(2)).await, "it has announced a restart");
        let request = ExplainRegionRequest { region_id: 101 };
        let explained = world.leader.control().send(request).await.unwrap();
        let opinion = explained.placement.iter().find(|opinion| opinion.node_id == 2).unwrap();
        assert_eq!(
            (opinion.outcome.as_str(), opinion.why.as_str()),
            ("excluded", "it has announced a restart")
        );
        world.change_leader().await;
        world.send_heartbeats(1..=3).await;
    }
    world.advance(61, 1..=3).await;
    let created = world.create(new_regions(10)).await.unwrap();
    assert!(created.contains(&node(2)), "{created:?}");
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_of_a_drain_names_every_move_and_begins_nothing() {
    let world = World::new(3, 4).await;
    let drain = async |dry_run| {
        let request = DrainNodeRequest { node_id: 1, dry_run, ..Default::default() };
        world.leader.control().send(request).await
    };
    let planned = drain(true).await.unwrap();
    let to: Vec<u64> = planned.moves.iter().map(|planned| planned.to_node).collect();
    assert_eq!(to, [2, 3, 2, 3], "counted as they are placed");
    assert_eq!((planned.procedure_id, planned.stuck.len()), (0, 0));
    for id in [2, 3] {
        world.cordon(id, true).await.unwrap();
    }
    assert_refused(drain(false).await, "datanodes 2 and 3 are cordoned");
    assert_eq!(drain(true).await.unwrap().stuck.len(), 4, "a dry run says it of each region");
    assert_eq!(world.event_kinds().await, ["node_cordoned", "node_cordoned"]);
    world.cordon(3, false).await.unwrap();
    assert_ne!(drain(false).await.unwrap().procedure_id, 0);
    let kinds = world.event_kinds().await;
    assert!(kinds.windows(2).any(|pair| pair == ["drain_begun", "node_cordoned"]), "{kinds:?}");
    let again = CordonNodeRequest { node_id: 1, cordoned: false, ..Default::default() };
    let again = world.leader.control().send(again).await;
    assert_refused(again, "is being drained. Cancel the drain first: `metactl procedure cancel ");
    assert_refused(world.decommission(1).await, "still has 4 regions");
}

/// Checks that a process that shuts down is drained without a cordon, and that the drain ends with the
/// process. A wrong nonce, maintenance mode or an announced restart refuses the request.
#[tokio::test(start_paused = true)]
async fn a_process_that_is_about_to_end_is_drained_and_its_node_is_not_cordoned() {
    let world = World::new(2, 2).await;
    let leave = async |id: u64, nonce: u64| {
        let request = LeaveRequest { node_id: id, incarnation_nonce: nonce, ..Default::default() };
        world.leader.control().send(request).await
    };
    let maintain = async |on: bool| {
        let request = SetMaintenanceRequest { on, reason: "a test".to_owned() };
        world.leader.control().send(request).await.unwrap()
    };
    let announce = async |for_ms: u64| {
        let request = AnnounceRestartRequest { node_id: 1, for_ms, ..Default::default() };
        world.leader.control().send(request).await.unwrap()
    };
    assert_refused(leave(1, 2).await, "not come from the current process");
    maintain(true).await;
    assert_refused(leave(1, 1).await, "maintenance");
    maintain(false).await;
    announce(60_000).await;
    assert_refused(leave(1, 1).await, "restart");
    announce(0).await;
    for _ in 0..2 {
        leave(1, 1).await.unwrap();
        world.advance(1, [1, 2]).await;
    }
    assert_refused(leave(2, 2).await, "cannot be drained");
    let count = |kinds: &[String], wanted: &str| kinds.iter().filter(|kind| *kind == wanted).count();
    let kinds = world.event_kinds().await;
    assert_eq!((count(&kinds, "drain_begun"), count(&kinds, "migration_begun")), (1, 2), "{kinds:?}");
    assert!(world.leader.registrar().confirm_exit(&node(1), 1, "a test").await.unwrap().is_some());
    world.advance(2, [2]).await;
    let kinds = world.event_kinds().await;
    assert_eq!((count(&kinds, "drain_cancelled"), count(&kinds, "node_cordoned")), (1, 0), "{kinds:?}");
}
