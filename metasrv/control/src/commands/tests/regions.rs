//! Tests of creating, dropping, explaining and moving regions.

use metasrv_leader::testing::grant;
use metasrv_proto::admin::{KeyRange, KeyspaceRecord, KeyspaceState, MergeRequest, SplitRequest};
use metasrv_store::schema::record::encode_route;

use super::*;
use metasrv_leader::{KeyspaceError, NewKeyspace};

#[tokio::test(start_paused = true)]
async fn where_no_node_can_take_a_region_each_ones_reason_is_said() {
    let world = World::new(2, 0).await;
    world.cordon(1, true).await.unwrap();
    // Datanode 2 stays connected but sends no heartbeats.
    world.advance(4, [1]).await;
    let refusal = world.create(new_regions(1)).await.unwrap_err();
    let expected =
        "no datanode of cluster 0 can take a region: datanode 2 is suspect; datanode 1 is cordoned";
    assert_eq!(refusal.to_string(), expected);
    assert_eq!(world.history().await.len(), 1, "nothing was created");
}

#[tokio::test(start_paused = true)]
async fn regions_of_a_group_are_spread_over_nodes_before_loads_are_compared() {
    let world = World::new(3, 0).await;
    // Fill datanodes 1 and 2 with regions that have no group.
    for id in [1, 2] {
        world.create(NewRegions { on: Some(NodeId(id)), ..new_regions(30) }).await.unwrap();
    }
    let spread = async |group| {
        let created = world.create(NewRegions { group, ..new_regions(6) }).await.unwrap();
        (1..=3).map(|id| created.iter().filter(|on| **on == node(id)).count()).collect::<Vec<_>>()
    };
    assert_eq!(spread("").await, [0, 0, 6]);
    assert_eq!(
        spread("logs").await,
        [1, 1, 4],
        "with balancing on, the share wins once each host has the group"
    );
    let advise = metasrv_proto::admin::SetBalanceRequest { mode: "advise".to_owned(), reason: String::new() };
    world.leader.control().send(advise).await.unwrap();
    assert_eq!(spread("metrics").await, [2, 2, 2]);
    assert_eq!(spread("metrics").await, [2, 2, 2], "those that are there count");
}

#[tokio::test(start_paused = true)]
async fn a_dropped_region_has_no_route_and_its_node_is_told_to_close_it() {
    let world = World::new(1, 2).await;
    let held = |region| metasrv_core::grant::Reported {
        region: RegionId(region),
        epoch: metasrv_core::id::Epoch(3),
    };
    let grant = || grant(&world.leader, &node(1), process(1), vec![held(101), held(102)]).unwrap();
    assert_eq!(grant().closeable, []);
    assert_eq!(world.drop_region(101).await, Ok(3));
    assert_eq!(world.store.get(&keys().region(RegionId(101))).await.unwrap(), None);
    let granted = grant();
    assert_eq!((granted.renewed, granted.closeable), (vec![held(102)], vec![RegionId(101)]));
    assert!(matches!(world.drop_region(101).await, Err(ControlError::NotFound(_))));
    let told = world.history().await.pop().unwrap();
    let expected = ("region_dropped", 101, 1, 3, "unused");
    assert_eq!(
        (told.kind.as_str(), told.region_id, told.from_node_id, told.epoch, told.why.as_str()),
        expected
    );
}

#[tokio::test(start_paused = true)]
async fn a_route_that_was_changed_by_hand_is_not_dropped_unseen() {
    let world = World::new(1, 1).await;
    let route = RouteRecord { node_id: 1, epoch: 8, term: 1, ..RouteRecord::default() };
    world.store.put(keys().region(RegionId(101)), encode(&route)).await;
    assert!(matches!(world.drop_region(101).await, Err(ControlError::Store(_))));
    assert_eq!(world.drop_region(101).await, Ok(8), "what was found counts from then on");
}

#[tokio::test(start_paused = true)]
async fn an_explanation_says_who_holds_a_region_what_it_waits_for_and_where_it_would_go() {
    let world = World::new(3, 1).await;
    assert!(world.verdict(101).await.contains("has not been instructed to open the region yet"));
    let reported =
        vec![metasrv_core::grant::Reported { region: RegionId(101), epoch: metasrv_core::id::Epoch(3) }];
    assert!(grant(&world.leader, &node(1), process(1), reported).is_some());
    let verdict = world.verdict(101).await;
    assert!(verdict.starts_with("datanode 1 holds the region under epoch 3"), "{verdict}");

    world.create(NewRegions { on: Some(NodeId(2)), ..new_regions(5) }).await.unwrap();
    world.cordon(3, true).await.unwrap();
    let request = ExplainRegionRequest { region_id: 101 };
    let explained = world.leader.control().send(request).await.unwrap();
    let opinions: Vec<(u64, &str)> =
        explained.placement.iter().map(|opinion| (opinion.node_id, opinion.outcome.as_str())).collect();
    assert_eq!(opinions, [(2, "best"), (1, "holds"), (3, "excluded")]);
    assert_eq!(explained.placement[2].why, "it is cordoned");
    assert_eq!((explained.node_id, explained.epoch, explained.node_health.as_str()), (1, 3, "alive"));

    // All datanodes go silent, so the brake engages and the explanation reports it.
    world.advance(6, []).await;
    let verdict = world.verdict(101).await;
    assert!(verdict.contains("failovers are on hold: 3 of 3"), "{verdict}");
    let failover = world.failover().await;
    assert_eq!((failover.verdict.as_str(), failover.nodes, failover.silent), ("hold", 3, 3));
    assert!(failover.waiting.iter().any(|stuck| stuck.region_id == 101), "{failover:?}");
    let missing = ExplainRegionRequest { region_id: 9 };
    let missing = world.leader.control().send(missing).await;
    assert!(matches!(missing, Err(ControlError::NotFound(_))));
}

#[tokio::test(start_paused = true)]
async fn a_migration_is_refused_to_where_it_is_and_to_nodes_that_take_nothing() {
    let world = World::new(5, 1).await;
    world.cordon(2, true).await.unwrap();
    world.advance(3, [1, 2, 4, 5]).await;
    assert_refused(world.migrate(101, Some(1)).await, "already");
    assert_refused(world.migrate(101, Some(2)).await, "it is cordoned");
    assert_refused(world.migrate(101, Some(3)).await, "it is suspect");
    let drain = DrainNodeRequest { node_id: 5, ..Default::default() };
    world.leader.control().send(drain).await.unwrap();
    assert_refused(world.migrate(101, Some(5)).await, "it is being drained");
    assert!(matches!(world.migrate(101, Some(9)).await, Err(ControlError::NotFound(_))));
    assert!(matches!(world.migrate(9, None).await, Err(ControlError::NotFound(_))));
    world.cordon(4, true).await.unwrap();
    let nowhere = world.migrate(101, None).await;
    assert!(matches!(nowhere, Err(ControlError::Exhausted(_))), "{nowhere:?}");
    assert!(world.history().await.iter().all(|event| event.region_id != 101), "it was begun and undone");
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_of_rebalancing_names_regions_of_the_fullest_node() {
    let world = World::new(2, 0).await;
    world.create(NewRegions { on: Some(NodeId(1)), group: "metrics", ..new_regions(4) }).await.unwrap();
    world.create(NewRegions { on: Some(NodeId(1)), ..new_regions(4) }).await.unwrap();
    let request = RebalanceRequest { dry_run: true, ..Default::default() };
    let planned = world.leader.control().send(request).await.unwrap();
    let moves: Vec<(u64, u64)> = planned.moves.iter().map(|moved| (moved.from_node, moved.to_node)).collect();
    assert_eq!(moves, [(1, 2); 4], "until both have the same");
    let distinct: std::collections::BTreeSet<u64> =
        planned.moves.iter().map(|moved| moved.region_id).collect();
    assert_eq!(distinct.len(), 4);
}

/// Checks that the next leader deletes a half-created keyspace with its region, and keeps a complete
/// keyspace.
#[tokio::test(start_paused = true)]
async fn what_is_not_whole_goes_with_the_next_leader() {
    let mut world = World::new(2, 0).await;
    let new = |name: &str, regions| NewKeyspace {
        name: name.to_owned(),
        hashed: Some(regions),
        bounds: Vec::new(),
        cluster: metasrv_core::id::ClusterId(0),
        settings: None,
        reason: String::new(),
    };
    let (made, regions) =
        world.leader.keyspaces().create_keyspace(&world.pushers, new("whole", 4)).await.unwrap();
    assert_eq!((made.regions, regions.len(), made.incomplete), (4, 2, false));
    assert!(matches!(
        world.leader.keyspaces().create_keyspace(&world.pushers, new("whole", 4)).await,
        Err(KeyspaceError::Taken(_))
    ));
    let record =
        KeyspaceRecord { id: 77, state: KeyspaceState::Creating.into(), ..KeyspaceRecord::default() };
    world.store.put(keys().keyspace("half"), encode(&record)).await;
    let range = KeyRange { keyspace_id: 77, start: Vec::new(), end: vec![1], hashed: false };
    let route = RouteRecord { node_id: 1, epoch: 1, term: 1, range: Some(range), ..RouteRecord::default() };
    world.store.put(keys().region(RegionId(900)), encode_route(&route)).await;
    world.change_leader().await;
    world.advance(2, [1, 2]).await;
    assert_eq!(world.store.get(&keys().keyspace("half")).await.unwrap(), None);
    assert_eq!(world.leader.nodes().route_of(RegionId(900)), None);
    assert_eq!(world.store.list(&keys().regions()).await.unwrap().records.len(), 4, "the other one is whole");
    assert_refused(world.drop_region(1).await, "metactl keyspace drop whole");
    assert_eq!(world.leader.keyspaces().drop_keyspace("whole", "a test").await.unwrap(), 4);
    assert_eq!(world.store.list(&keys().regions()).await.unwrap().records.len(), 0);
    assert!(matches!(
        world.leader.keyspaces().drop_keyspace("whole", "").await,
        Err(KeyspaceError::Missing(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_name_is_refused_with_the_names_that_exist() {
    let world = World::new(2, 1).await;
    let message = |error: ControlError| match error {
        ControlError::NotFound(message) => message,
        other => panic!("{other:?}"),
    };
    assert_eq!(
        message(world.drop_region(7).await.unwrap_err()),
        "there is no region 7. Existing regions: 101, 201"
    );
    let datanodes = "there is no datanode 9. Existing datanodes: 1, 2";
    assert_eq!(message(world.cordon(9, true).await.unwrap_err()), datanodes);
    assert_eq!(message(world.migrate(101, Some(9)).await.unwrap_err()), datanodes);
    let cancel = metasrv_proto::admin::CancelProcedureRequest { id: 9, reason: String::new() };
    let cancelled = world.leader.control().send(cancel).await;
    assert_eq!(message(cancelled.unwrap_err()), "procedure 9 is not running. No procedure is running");
    let dropped = world.leader.keyspaces().drop_keyspace("ordres", "").await;
    assert_eq!(dropped.unwrap_err().to_string(), "there is no keyspace \"ordres\". There are no keyspaces");
}

#[tokio::test(start_paused = true)]
async fn errors_about_the_bounds_of_a_hash_keyspace_speak_of_hashes() {
    let world = World::new(1, 0).await;
    let (name, cluster) = ("users".to_owned(), metasrv_core::id::ClusterId(0));
    let (bounds, reason) = (Vec::new(), String::new());
    let new = NewKeyspace { name, hashed: Some(2), bounds, cluster, settings: None, reason };
    world.leader.keyspaces().create_keyspace(&world.pushers, new).await.unwrap();
    let control = world.leader.control();
    let split = SplitRequest { keyspace: "users".into(), at: "user-17".into(), ..SplitRequest::default() };
    let error = control.send(split).await.unwrap_err().to_string();
    assert!(error.contains("a hash of exactly 8 bytes") && error.ends_with("this one has 7"), "{error}");
    let merge = MergeRequest { keyspace: "users".into(), at: "customer".into(), reason: String::new() };
    let error = control.send(merge).await.unwrap_err().to_string();
    assert!(error.contains("begins at 0x637573746f6d6572."), "{error}");
}
