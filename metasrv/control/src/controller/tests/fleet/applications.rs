//! Applications whose keyspace is missing, or on the storage of other datanodes.

use metasrv_base::conditions::Kind;
use metasrv_proto::admin::AutoSharding;
use metasrv_proto::meta::NodeInfo;

use super::machine::{Spec, key};
use super::world::{Installation, World, sleep};

/// Asserts that datanode 2 is ready, or else that `fault` is the only condition about its keyspace.
async fn assert_fault(world: &World, fault: Option<Kind>) {
    sleep(7).await;
    for kind in [Kind::KeyspaceMissing, Kind::KeyspaceMisplaced] {
        assert_eq!(world.condition(kind).is_some(), fault == Some(kind), "{kind:?}");
    }
    let obstacle = world.readiness_obstacle(2, world.machine(2, |it| it.datanode.process));
    assert_eq!(obstacle.is_empty(), fault.is_none(), "{obstacle}");
}

/// A lease record or a stored migration can outlive a sidecar, and gives the next leader an entry without a storage.
#[tokio::test(start_paused = true)]
async fn the_remains_of_a_sidecar_leave_the_node_table() {
    let world = World::new(Installation::New, [Spec::default()]).await;
    let remains = [key(metasrv_core::automatic_id::new("jobs", 7).0), key(9)];
    sleep(30).await;
    remains.iter().for_each(|key| world.leader().registrar().reconcile_node(key, None));
    sleep(5).await;
    assert_eq!(remains.map(|key| world.leader().nodes().contains_key(&key)), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn an_application_is_ready_only_while_its_keyspace_is_on_its_storage() {
    let mut world = World::new(Installation::New, [Spec::default()]).await;
    world.create_keyspace(4, AutoSharding::Off).await;
    let info = NodeInfo { keyspaces: vec!["orders".to_owned()], ..NodeInfo::default() };
    world.start(2, Spec { info, storage: "own", needs_keyspace: true, ..Spec::default() });
    assert_fault(&world, Some(Kind::KeyspaceMisplaced)).await;

    world.leader().keyspaces().drop_keyspace("orders", "").await.unwrap();
    assert_fault(&world, Some(Kind::KeyspaceMissing)).await;
    world.change_leader().await;
    assert_fault(&world, Some(Kind::KeyspaceMissing)).await;

    world.create_keyspace(4, AutoSharding::Off).await;
    assert_fault(&world, None).await;
}
