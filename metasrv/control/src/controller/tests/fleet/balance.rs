//! Joins, restarts, crashes, modes, pins and limits.

use std::collections::BTreeSet;

use metasrv_base::conditions::Kind;
use metasrv_core::id::RegionId;
use metasrv_proto::admin::{
    AutoSharding, ConfigureKeyspaceRequest, DrainNodeRequest, GetBalanceRequest, MigrateRegionRequest,
    RebalanceRequest, SetBalanceRequest, SetMaintenanceRequest, UnpinRegionsRequest, Zones,
};
use metasrv_proto::meta::NodeInfo;
use metasrv_store::store::Store as _;

use super::machine::{Spec, key};
use super::world::{DELAY, Installation, ROUND, WARM_UP, World, keys, sleep};

fn labelled(zone: &str, weight: u32) -> Spec {
    Spec { info: NodeInfo { zone: zone.to_owned(), weight, ..NodeInfo::default() }, ..Spec::default() }
}

async fn set_mode(world: &World, mode: &str) -> String {
    world.send(SetBalanceRequest { mode: mode.to_owned(), reason: String::new() }).await.unwrap().mode
}

#[tokio::test(start_paused = true)]
async fn a_joining_datanode_is_filled_after_the_delay_with_the_least_moves() {
    for auto in [AutoSharding::Off, AutoSharding::On] {
        let mut world = World::even(Installation::New, 12, auto).await;
        world.start(13, Spec::default());
        sleep(DELAY - 1).await;
        let shown = world.send(GetBalanceRequest::default()).await.unwrap();
        assert!(shown.moves.is_empty() && shown.left_out[0].contains("takes part in"), "{shown:?}");
        sleep(ROUND + 5).await;
        assert!(world.is_even(), "{auto:?}: {:?}", world.counts());
        assert_eq!(world.moves().await.len(), 12 * 16 / 13, "{auto:?}");
        world.assert_at_rest().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_joining_datanode_gets_its_share_of_a_busy_keyspace() {
    let load_of: fn(RegionId) -> i64 = |region| 20 + (region.0 as i64 * 37 % 11) * 15;
    let mut world = World::new(Installation::New, vec![Spec::default(); 12]).await;
    *world.machines.load_of.lock() = load_of;
    world.create_keyspace(192, AutoSharding::On).await;
    sleep(WARM_UP + ROUND).await;
    world.start(13, Spec::default());
    sleep(DELAY + 10 * ROUND).await;
    let load = |id| world.regions_of(id).into_iter().map(load_of).sum::<i64>();
    let (own, all) = (load(13), (1..=13).map(load).sum::<i64>());
    assert!(own * 13 * 100 >= all * 75, "{own} of {all}");
    assert_eq!(world.condition(Kind::ShardingFails), None);
}

#[tokio::test(start_paused = true)]
async fn a_rolling_restart_ends_even_with_the_least_moves() {
    let mut world = World::even(Installation::New, 6, AutoSharding::Off).await;
    for id in 1..=6 {
        world.stop(id).await;
        world.start(id, Spec::default());
        sleep(20).await;
    }
    sleep(DELAY).await;
    assert_eq!(world.counts(), [16; 6]);
    let moves = world.moves().await.len();
    assert!(moves as f64 <= 1.1 * (1.0 + 2.0 / 6.0) * 96.0, "{moves} moves");
    world.assert_at_rest().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_finishes_filling_and_moves_no_region_twice() {
    let mut world = World::even(Installation::New, 12, AutoSharding::Off).await;
    world.start(13, Spec::default());
    world.wait_until(DELAY + 5, |world| world.regions_of(13).len() >= 5).await;
    world.change_leader().await;
    sleep(WARM_UP - 5).await;
    assert!(world.regions_of(13).len() < 10, "a new leader waits: {:?}", world.counts());
    sleep(ROUND).await;
    assert!(world.is_even(), "{:?}", world.counts());
    let moves = world.moves().await;
    assert_eq!((moves.len(), moves.iter().map(|it| it.region_id).collect::<BTreeSet<_>>().len()), (14, 14));
}

#[tokio::test(start_paused = true)]
async fn a_datanode_that_keeps_crashing_stays_empty() {
    let mut world = World::even(Installation::New, 4, AutoSharding::Off).await;
    for _ in 0..36 {
        world.kill(4);
        sleep(8).await;
        world.start(4, Spec::default());
        sleep(DELAY * 17 / 10).await;
    }
    assert_eq!(world.failovers().await.len(), 2 * 16, "it is filled after the first crash only");
}

#[tokio::test(start_paused = true)]
async fn placement_leaves_the_planner_nothing_to_do() {
    let zones = ["a", "a", "a", "a", "b", "c"];
    for (weights, regions, expected) in
        [([1; 6], 96, [16; 6]), ([1, 2, 1, 2, 1, 2], 72, [8, 16, 8, 16, 8, 16])]
    {
        let world =
            World::new(Installation::New, zones.iter().zip(weights).map(|(it, w)| labelled(it, w))).await;
        world.create_keyspace(regions, AutoSharding::Off).await;
        assert_eq!(world.counts(), expected);
        world.assert_at_rest().await;
    }
    let world = World::new(Installation::New, zones.map(|zone| labelled(zone, 1))).await;
    for group in 0..8 {
        world.create(3, &format!("g{group}"), None).await.unwrap();
    }
    world.assert_at_rest().await;
    assert_eq!(world.counts(), [2, 2, 2, 2, 8, 8], "each group of three stays in three zones");
    assert!(world.condition(Kind::BalanceBlocked).is_some_and(|it| it.contains("fewer zones")));
}

#[tokio::test(start_paused = true)]
async fn an_existing_installation_only_advises_until_it_is_switched_on() {
    let mut world =
        World::new(Installation::Existing, ["a", "a", "a", "b"].map(|zone| labelled(zone, 1))).await;
    world.create_keyspace(48, AutoSharding::Off).await;
    world.assert_at_rest().await;
    assert_eq!(world.counts(), [8, 8, 8, 24], "placement is as before");
    assert!(world.condition(Kind::FleetUneven).is_some_and(|it| it.contains("`metactl balance on`")));
    let shown = world.send(GetBalanceRequest::default()).await.unwrap();
    assert_eq!((shown.mode.as_str(), shown.is_default, shown.moves.len()), ("advise", true, 12));

    assert_eq!(set_mode(&world, "off").await, "off");
    world.change_leader().await;
    world.assert_at_rest().await;
    assert_eq!(world.condition(Kind::FleetUneven), None);
    let maintenance = |on| SetMaintenanceRequest { on, reason: String::new() };
    world.send(maintenance(true)).await.unwrap();
    assert_eq!(set_mode(&world, "on").await, "on");
    world.assert_at_rest().await;
    world.send(maintenance(false)).await.unwrap();
    world.wait_until(ROUND + 5, |world| world.counts() == [12; 4]).await;

    assert_eq!(set_mode(&world, "reset").await, "advise");
    assert_eq!(world.store.get(&keys().balance_settings()).await.unwrap(), None);
    assert!(world.send(SetBalanceRequest { mode: "On".to_owned(), reason: String::new() }).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn pinned_regions_stay_until_they_are_unpinned_drained_or_failed_over() {
    let mut world = World::new(Installation::New, vec![Spec::default(); 3]).await;
    let pinned = |world: &World| {
        let is_pinned =
            |id: &u64| world.leader().nodes().find_route(RegionId(*id)).unwrap().1.attributes.pinned;
        (1..=9).filter(is_pinned).collect::<Vec<_>>()
    };
    world.create(9, "", Some(1)).await.unwrap();
    sleep(2).await;
    world.send(MigrateRegionRequest { region_id: 9, to_node: Some(2), reason: String::new() }).await.unwrap();
    world.change_leader().await;
    world.assert_at_rest().await;
    assert_eq!((world.counts(), pinned(&world).len()), (vec![8, 1, 0], 9));
    assert!(
        world.send(GetBalanceRequest::default()).await.unwrap().left_out[0].contains("metactl region unpin")
    );
    let requested = world.send(RebalanceRequest { dry_run: true, ..Default::default() }).await.unwrap();
    assert_eq!(requested.moves.len(), 5, "an operator's request moves pinned regions");

    let unpin = || UnpinRegionsRequest { region_ids: vec![1, 2], reason: String::new() };
    let epoch = world.leader().nodes().route_of(RegionId(1));
    assert_eq!(world.send(unpin()).await.unwrap().region_ids, [1, 2]);
    assert_eq!(world.leader().nodes().route_of(RegionId(1)), epoch);
    assert_eq!(world.send(unpin()).await.unwrap().region_ids, [0; 0]);
    sleep(ROUND + 5).await;
    assert_eq!(world.regions_of(1).len(), 6);
    world.kill(2);
    sleep(10).await;
    assert_eq!(pinned(&world), [3, 4, 5, 6, 7, 8]);
    world.send(DrainNodeRequest { node_id: 1, ..Default::default() }).await.unwrap();
    sleep(10).await;
    assert_eq!(pinned(&world), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn no_region_moves_to_a_datanode_that_names_no_storage_or_another_or_cannot_be_reached() {
    let unnamed = Spec { storage: "", ..Spec::default() };
    let (other, deaf) =
        (Spec { storage: "other", ..Spec::default() }, Spec { listens: false, ..Spec::default() });
    for (first, second, why) in [
        (Spec::default(), unnamed, "another storage"),
        (Spec::default(), other, "another storage"),
        (Spec::default(), deaf, "it is impaired"),
    ] {
        let mut world = World::new(Installation::New, [first]).await;
        world.create(8, "", None).await.unwrap();
        world.start(2, second);
        world.assert_at_rest().await;
        let shown = world.send(GetBalanceRequest::default()).await.unwrap();
        assert!(shown.moves.is_empty() && shown.left_out[0].contains(why), "{shown:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_regions_holds_for_creation_failover_and_balancing() {
    let limited =
        |max_regions| Spec { info: NodeInfo { max_regions, ..NodeInfo::default() }, ..Spec::default() };
    let mut world = World::new(Installation::New, [limited(4), limited(10), limited(10)]).await;
    let spare = |world: &World| world.leader().metrics().fleet_spare_nodes.get();
    assert!(world.create(25, "", None).await.unwrap_err().to_string().contains("room for only 24 of 25"));
    assert!(world.create(5, "", Some(1)).await.unwrap_err().to_string().contains("limit of regions"));
    world.create(14, "", None).await.unwrap();
    sleep(5).await;
    assert_eq!((world.counts(), spare(&world)), (vec![4, 5, 5], 1));
    world.create(4, "g", None).await.unwrap();
    world.assert_at_rest().await;
    assert_eq!((world.counts(), spare(&world)), (vec![4, 7, 7], 0));
    world.kill(3);
    sleep(15).await;
    assert_eq!((world.counts(), spare(&world)), (vec![4, 10], -1));
    assert_eq!(world.status().await.1, [("node_lost".to_owned(), 3), ("no_target".to_owned(), 0)]);
    world.start(4, limited(0));
    world.wait_until(DELAY + ROUND + 5, |world| world.counts() == [4, 7, 7]).await;
}

#[tokio::test(start_paused = true)]
async fn regions_leave_a_zone_that_their_keyspace_no_longer_allows() {
    let world = World::new(Installation::New, ["a", "b", "b"].map(|zone| labelled(zone, 1))).await;
    world.create_keyspace(12, AutoSharding::Off).await;
    let zones = Some(Zones { names: vec!["b".to_owned()] });
    let change = ConfigureKeyspaceRequest { name: "orders".to_owned(), zones, ..Default::default() };
    world.leader().keyspaces().configure_keyspace(&change).await.unwrap();
    world.wait_until(WARM_UP + 5, |world| world.counts() == [0, 6, 6]).await;
    world.assert_at_rest().await;
}

#[tokio::test(start_paused = true)]
async fn a_datanode_whose_moves_are_undone_is_tried_less_and_less() {
    let mut world = World::even(Installation::New, 3, AutoSharding::Off).await;
    world.start(4, Spec::default());
    world.machine(4, |machine| machine.datanode.refuses.insert("open_candidate"));
    sleep(20 * DELAY).await;
    let undone = world.events("migration_undone").await.len();
    assert!((3..=24).contains(&undone), "{undone} moves were undone");
    world.machine(4, |machine| machine.datanode.refuses.clear());
    world.wait_until(32 * DELAY, World::is_even).await;
}

#[tokio::test(start_paused = true)]
async fn the_planner_uses_half_of_the_limits_and_writes_nothing_at_rest() {
    let mut world = World::even(Installation::New, 4, AutoSharding::Off).await;
    world.start(5, Spec::default());
    world.machine(5, |machine| machine.datanode.ignores.insert("open_candidate"));
    sleep(DELAY + 5).await;
    assert_eq!(world.leader().nodes().get(&key(5)).unwrap().regions.watched().len(), 2);
    world.machine(5, |machine| machine.datanode.ignores.clear());
    world.wait_until(5 * DELAY, World::is_even).await;
    sleep(10).await;
    // Lease and stats records are written in every mode.
    let stored = async || {
        let all = world.store.list(&keys().all()).await.unwrap().records;
        all.into_iter()
            .filter(|it| !it.key.contains("/lease/") && !it.key.contains("/stats/"))
            .collect::<Vec<_>>()
    };
    let before = stored().await;
    world.assert_at_rest().await;
    assert_eq!(stored().await, before);
}
