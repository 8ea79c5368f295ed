//! Room for the next failover, and datanodes that fail together.

use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_proto::admin::AutoSharding;
use metasrv_proto::meta::NodeInfo;

use super::impairment::{fenced, fleet};
use super::machine::Spec;
use super::world::{Installation, ROUND, World, sleep};

#[tokio::test(start_paused = true)]
async fn a_fleet_without_room_for_one_failover_is_reported() {
    for (max_regions, is_reported) in [(23, true), (24, false)] {
        let limited = Spec { info: NodeInfo { max_regions, ..NodeInfo::default() }, ..Spec::default() };
        let world = fleet(Installation::New, vec![limited; 3]).await;
        sleep(5 * ROUND).await;
        assert_eq!(world.condition(Kind::NoSuccessor).is_some(), is_reported, "{max_regions}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_that_cannot_fail_over_pauses_no_balancing() {
    let mut world = World::even(Installation::New, 1, AutoSharding::Off).await;
    world.start(2, Spec { storage: "other", ..Spec::default() });
    sleep(5).await;
    world.create(1, "", Some(2)).await.unwrap();
    sleep(5).await;
    world.kill(2);
    world.start(3, Spec::default());
    world.wait_until(20 * ROUND, |world| world.counts() == [8, 8]).await;
}

#[tokio::test(start_paused = true)]
async fn no_region_goes_to_a_datanode_that_fails_a_moment_later() {
    let mut world = fenced(6).await;
    // Datanode 2 freezes just after a heartbeat. When datanode 1 dies, the next one is overdue, but not by enough
    // for a suspicion.
    tokio::time::sleep(Duration::from_millis(100)).await;
    world.machine(2, |machine| machine.is_frozen = true);
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    world.kill(1);
    world.wait_until(20, |world| world.regions_of(1).is_empty()).await;
    let failovers = world.failovers().await;
    assert!(failovers.iter().all(|event| event.node_id != 2), "{failovers:?}");
}

#[tokio::test(start_paused = true)]
async fn the_brake_counts_datanodes_whose_regions_have_just_moved() {
    let mut world = fenced(6).await;
    for id in 1..=3 {
        world.kill(id);
        sleep(1).await;
    }
    assert_eq!([1, 2, 3].map(|id| world.regions_of(id).is_empty()), [true, true, false]);
    assert_eq!(world.events("brake_engaged").await.len(), 1);
}
