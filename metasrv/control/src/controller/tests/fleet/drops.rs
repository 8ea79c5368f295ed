//! The writers of a keyspace that was dropped or lost stop before a new keyspace gets one.

use std::time::Duration;

use metasrv_core::id::{ClusterId, Epoch, RegionId};
use metasrv_leader::NewKeyspace;
use metasrv_proto::admin::{AutoSharding, MigrateRegionRequest};
use metasrv_store::store::Store as _;

use super::long_leases::roll_back;
use super::machine::{Spec, key};
use super::rollback::{lost_region, stored};
use super::world::{Installation, World, keys, sleep};

/// Describes a datanode that fences.
fn fencing() -> Spec {
    Spec { writes_until_refused: Some(true), ..Spec::default() }
}

/// Datanode 1 is frozen, so the drop waits for it before datanode 2 fences its regions. The leader ends during that wait.
#[tokio::test(start_paused = true)]
async fn a_new_leader_fences_every_region_of_an_interrupted_drop() {
    for (regions, ends_after_ms) in [(2, 100), (2, 500), (600, 10), (600, 100), (600, 500)] {
        for reconnects_late in [false, true] {
            let mut world = World::new(Installation::NewWithFencing, vec![Spec::default(); 2]).await;
            world.create_keyspace(regions, AutoSharding::Off).await;
            sleep(5).await;
            let (stranded, leader) = (world.regions_of(1), world.leader());
            world.machine(1, |machine| machine.is_frozen = true);
            let dropping = leader.keyspaces().drop_keyspace("orders", "");
            let dropped = tokio::time::timeout(Duration::from_millis(ends_after_ms), dropping).await;
            assert!(dropped.is_err(), "the drop of {regions} regions has ended within {ends_after_ms} ms");

            world.machine(2, |machine| machine.is_frozen = reconnects_late);
            world.change_leader().await;
            sleep(1).await;
            world.machine(2, |machine| machine.is_frozen = false);
            world.wait_until(30, |world| !world.leader().keyspaces().has_any()).await;
            let opened = world.machine(2, |machine| machine.opened.clone());
            let unfenced = stranded.iter().filter(|region| opened.get(region) < Some(&Epoch(2))).count();
            assert_eq!(unfenced, 0, "{regions} regions, {ends_after_ms} ms, late: {reconnects_late}");
        }
    }
}

/// The lost history has moved the region to datanode 2, which is frozen.
#[tokio::test(start_paused = true)]
async fn a_drop_after_a_rollback_fences_the_writers_of_lost_routes() {
    let mut world = World::new(Installation::New, vec![fencing(); 2]).await;
    world.create_keyspace(1, AutoSharding::Off).await;
    sleep(5).await;
    let (backup, region) = (world.store.list(&keys().all()).await.unwrap(), world.regions_of(1)[0]);
    world.migrate(region.0, 2).await;
    world.wait_until(10, |world| world.regions_of(1).is_empty()).await;
    sleep(2).await;
    world.machine(2, |machine| machine.is_frozen = true);
    world.machine(1, |machine| machine.opened.clear());
    roll_back(&world, backup).await;
    world.is_cold = true;
    world.change_leader().await;
    world.leader().keyspaces().drop_keyspace("orders", "").await.unwrap();
    assert!(world.machine(1, |machine| machine.opened[&region]) > Epoch(2));
}

/// The lost keyspace has region 2, which the leader fences once the leases of the routes that it knows have expired.
#[tokio::test(start_paused = true)]
async fn a_new_keyspace_waits_until_the_regions_that_a_rollback_has_lost_are_fenced() {
    let mut world = World::new(Installation::New, [Spec { listing: Some(Vec::new()), ..fencing() }]).await;
    world.create_keyspace(1, AutoSharding::Off).await;
    sleep(5).await;
    let kept = world.leader().nodes().find_route(RegionId(1)).unwrap().1.range().unwrap().unpack();
    world.machine(1, |machine| machine.spec.listing = Some(vec![stored(1, &[(1, kept)]), lost_region(2)]));
    world.change_leader().await;
    sleep(2).await;
    let (name, cluster, reason) = ("lost".to_owned(), ClusterId(0), String::new());
    let new = NewKeyspace { name, hashed: Some(1), bounds: Vec::new(), cluster, settings: None, reason };
    let (_, created) = world.leader().keyspaces().create_keyspace(&world.pushers, new).await.unwrap();
    let region = created[&key(1)][0].region;
    world.wait_until(30, |world| world.writable().contains(&region)).await;
    assert!(world.machine(1, |machine| machine.opened.contains_key(&RegionId(2))));
}

/// The restored keyspace has region 1, and the one that has replaced it in the lost history has region 2.
#[tokio::test(start_paused = true)]
async fn a_restored_keyspace_waits_until_the_regions_that_a_rollback_has_lost_are_fenced() {
    let spec = Spec { listing: Some(Vec::new()), ..fencing() };
    let mut world = World::new(Installation::NewWithFencing, [spec]).await;
    world.create_keyspace(1, AutoSharding::Off).await;
    sleep(5).await;
    let kept = world.leader().nodes().find_route(RegionId(1)).unwrap().1.range().unwrap().unpack();
    world.kill(1);
    world.is_cold = true;
    world.change_leader().await;
    world.start(1, Spec { listing: Some(vec![stored(1, &[(1, kept)]), lost_region(2)]), ..fencing() });
    world.wait_until(30, |world| world.machine(1, |it| it.datanode.regions.contains_key(&RegionId(1)))).await;
    assert!(world.machine(1, |machine| machine.opened.contains_key(&RegionId(2))));
}

/// The holder of the dropped keyspace is frozen, so the new one is held until that holder's lease has expired.
#[tokio::test(start_paused = true)]
async fn a_migration_opens_no_writer_of_a_held_keyspace() {
    let world = World::new(Installation::New, vec![Spec::default(); 3]).await;
    world.create_keyspace(3, AutoSharding::Off).await;
    sleep(5).await;
    world.machine(3, |machine| machine.is_frozen = true);
    world.leader().keyspaces().drop_keyspace("orders", "").await.unwrap();
    world.create_keyspace(1, AutoSharding::Off).await;
    let region = world.regions_of(1)[0];
    world.migrate(region.0, 2).await;
    sleep(2).await;
    assert_eq!(world.regions_of(2), [region]);
    let held = world.machine(2, |machine| machine.datanode.stats());
    assert!(held.iter().all(|it| it.epoch == 1), "{held:?}");
    world.wait_until(15, |world| world.writable().contains(&region)).await;
}

impl World {
    async fn migrate(&self, region_id: u64, to: u64) {
        self.send(MigrateRegionRequest { region_id, to_node: Some(to), reason: String::new() })
            .await
            .unwrap();
    }
}
