//! Checks that a command's effect survives a leader change, and that an event is recorded only once it is
//! true.

use metasrv_proto::admin::NodeLeaseRecord;

use super::*;

async fn decommissioned() -> World {
    let mut world = World::with_storages(&["s", "s"], 0).await;
    world.leader.writer().drain(Duration::from_secs(1)).await;
    assert!(world.store.get(&keys().lease(&node(1))).await.unwrap().is_some());
    let stream = world.connect(1);
    world.cordon(1, true).await.unwrap();
    world.pushers.unregister(&node(1), stream);
    world.decommission(1).await.unwrap();
    world.leader.end();
    world
}

#[tokio::test(start_paused = true)]
async fn a_decommission_deletes_the_lease_before_it_is_answered() {
    let mut world = decommissioned().await;
    assert_eq!(world.store.get(&keys().lease(&node(1))).await.unwrap(), None);
    world.change_leader().await;
    assert!(!world.leader.nodes().contains_key(&node(1)));
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_an_older_leader_left_does_not_bring_the_node_back() {
    let mut world = decommissioned().await;
    world.store.put(keys().lease(&node(1)), encode(&NodeLeaseRecord::default())).await;
    world.change_leader().await;
    assert!(!world.leader.nodes().contains_key(&node(1)));
    world.leader.writer().drain(Duration::from_secs(1)).await;
    assert_eq!(world.store.get(&keys().lease(&node(1))).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_knows_which_keyspaces_a_node_serves() {
    let mut world = World::with_storages(&["s"], 0).await;
    let info = metasrv_proto::meta::NodeInfo { keyspaces: vec!["orders".to_owned()], ..Default::default() };
    world.leader.reports().on_heartbeat(&node(1), Some(process(1)), "h:9", Some(&info), world.clock.now(), 1);
    world.leader.writer().drain(Duration::from_secs(1)).await;
    world.change_leader().await;
    assert_eq!(*world.leader.nodes().get(&node(1)).unwrap().labels.keyspaces(), ["orders"]);
}

#[tokio::test(start_paused = true)]
async fn a_failover_ends_when_its_regions_are_writable() {
    let world = World::with_storages(&["s", "s"], 2).await;
    world.advance(30, [2]).await;
    assert_eq!(world.routed(2).len(), 4);
    assert!(!world.event_kinds().await.contains(&"regions_writable".to_owned()));
    world.lead_all(2);
    world.advance(1, [2]).await;
    let history = world.history().await;
    let of = |kind: &str| history.iter().find(|event| event.kind == kind).unwrap();
    let (moved, writable) = (of("region_failed_over"), of("regions_writable"));
    assert_eq!((writable.from_node_id, writable.cause_id), (1, moved.cause_id));
    assert!(writable.why.starts_with("2 regions of datanode 1 opened in 2"), "{}", writable.why);
}

#[tokio::test(start_paused = true)]
async fn datanodes_that_stop_in_order_do_not_engage_the_next_leaders_brake() {
    let mut world = World::with_storages(&["s"; 4], 2).await;
    for id in [1, 2] {
        let request = LeaveRequest { node_id: id, incarnation_nonce: id, ..LeaveRequest::default() };
        world.leader.control().send(request).await.unwrap();
    }
    world.advance(1, 1..=4).await;
    world.change_leader().await;
    world.advance(15, [3, 4]).await;
    assert_eq!(world.routed(3).len() + world.routed(4).len(), 8);
    assert!(!world.event_kinds().await.contains(&"brake_engaged".to_owned()));
}
