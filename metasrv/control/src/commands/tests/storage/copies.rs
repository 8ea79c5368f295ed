//! Checks that a datanode on a copied disk gets none of the original's regions, although it reports the same
//! storage id.

use super::*;

impl World {
    /// Returns a world in which these nodes share storage `s` on the instance `original`, and each leads one
    /// region.
    async fn on_one_disk(nodes: u64) -> World {
        let mut world = World::new(0, 0).await;
        for id in 1..=nodes {
            world.start_on(id, "original").await;
            world.create(NewRegions { on: Some(NodeId(id)), ..new_regions(1) }).await.unwrap();
            world.lead_all(id);
        }
        world
    }

    /// Starts a new process of a node, with storage `s` on this instance.
    async fn start_on(&mut self, id: u64, instance: &'static str) {
        self.instances.insert(id, instance);
        self.restart(id, "s").await;
        self.send_heartbeats([id]).await;
    }

    /// Returns the storage id under which the datanode's current process is recorded.
    fn recorded_storage(&self, id: u64) -> Option<String> {
        let entry = self.leader.nodes().get(&node(id))?;
        (entry.process.current() == Some(self.process(id))).then(|| entry.storage.id().to_string())
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_gets_no_region_until_the_original_is_mounted() {
    let mut world = World::on_one_disk(1).await;
    world.start_on(2, "copy").await;
    assert_eq!(world.recorded_storage(2), None);
    world.advance(3, [1, 2]).await;
    assert_eq!(world.recorded_storage(2).unwrap(), "s+copy@copy");
    assert!(world.conditions(Kind::StorageCopied)[0].starts_with("datanode-2"));
    assert_refused(world.migrate(1, Some(2)).await, "datanode 2 cannot take region 1");

    // The original dies. The verdict survives a new leader, a restart, a new node id and a reboot.
    world.change_leader().await;
    world.advance(20, [2]).await;
    for (id, instance) in [(2, "copy"), (3, "copy"), (2, "copy after a reboot")] {
        world.start_on(id, instance).await;
        world.advance(20, [id]).await;
        assert_eq!((world.recorded_storage(id).unwrap().as_str(), world.owner(1)), ("s+copy@copy", 1));
    }

    world.start_on(2, "original").await;
    world.advance(35, [2]).await;
    assert_eq!((world.recorded_storage(2).unwrap().as_str(), world.owner(1)), ("s", 2));
    assert_eq!(world.conditions(Kind::StorageCopied), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn one_heartbeat_of_the_original_is_enough() {
    let mut world = World::on_one_disk(1).await;
    world.start_on(2, "copy").await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    world.send_heartbeats([1]).await;
    world.leader.registrar().confirm_exit(&node(1), 1, "a test").await.unwrap();
    world.advance(20, [2]).await;
    assert_eq!(world.owner(1), 1);
}

#[tokio::test(start_paused = true)]
async fn a_rebooted_machine_is_no_copy() {
    for returning in [&[1, 2][..], &[1]] {
        let mut world = World::on_one_disk(2).await;
        world.advance(20, [1, 2]).await;
        for id in returning {
            world.start_on(*id, "rebooted").await;
        }
        world.advance(20, returning.iter().copied()).await;
        assert!(returning.iter().all(|id| world.recorded_storage(*id).unwrap() == "s"));
        assert_eq!(returning.iter().map(|id| world.lead_all(*id).len()).sum::<usize>(), 2);
        assert_eq!(world.conditions(Kind::StorageCopied), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_datanode_that_restarts_on_a_copy_loses_its_regions_to_the_original() {
    let mut world = World::on_one_disk(2).await;
    world.start_on(2, "copy").await;
    world.advance(20, [1, 2]).await;
    assert_eq!((world.owner(1), world.owner(2)), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn two_copies_that_start_together_are_told_apart() {
    let mut world = World::new(0, 0).await;
    for (id, instance) in [(1, "one"), (2, "other")] {
        world.instances.insert(id, instance);
        world.restart(id, "s").await;
    }
    tokio::join!(world.send_heartbeats([1]), world.send_heartbeats([2]));
    assert_eq!(world.recorded_storage(2), None);
    world.advance(2, [1, 2]).await;
    assert_eq!([1, 2].map(|id| world.recorded_storage(id).unwrap()), ["s", "s+copy@other"]);
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_arrived_while_the_original_was_away_is_separated_later() {
    for restarts in [false, true] {
        let mut world = World::on_one_disk(1).await;
        world.advance(20, []).await;
        world.set_failover(Some(Order::PauseMs(60_000))).await.unwrap();
        world.start_on(2, "copy").await;
        assert_eq!(world.recorded_storage(2).unwrap(), "s");
        if restarts {
            world.start_on(1, "original").await;
        }
        world.advance(3, [1, 2]).await;
        world.change_leader().await;
        world.advance(90, [2]).await;
        assert_eq!((world.recorded_storage(2).unwrap().as_str(), world.owner(1)), ("s+copy@copy", 1));
    }
}
