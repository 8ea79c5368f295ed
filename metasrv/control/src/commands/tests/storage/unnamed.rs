//! Checks that a datanode without a storage id shares a storage only by the setting `unnamed-storage`.

use super::*;

/// Like [`World::with_storages`], with one region on each datanode and without the setting.
async fn undeclared(storages: &[&'static str]) -> World {
    UNNAMED_STORAGE.set(None);
    World::with_storages(storages, 1).await
}

impl World {
    /// Starts a leader with this setting.
    async fn declare(&mut self, storage: Option<&'static str>) {
        UNNAMED_STORAGE.set(storage);
        self.change_leader().await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_region_leaves_or_enters_an_undeclared_storage() {
    for storages in [["", ""], ["s", ""], ["", "s"]] {
        let world = undeclared(&storages).await;
        assert_refused(world.migrate(1, Some(2)).await, "--unnamed-storage");
        assert!(world.migrate(1, None).await.unwrap_err().to_string().contains("--unnamed-storage"));
        let drain = DrainNodeRequest { node_id: 1, reason: "x".to_owned(), ..Default::default() };
        assert_refused(world.leader.control().send(drain).await, "--unnamed-storage");
        assert_eq!(world.conditions(Kind::StorageMissing), [""; 0]);
        world.advance(60, [2]).await;
        assert_eq!(world.owner(1), 1, "{storages:?}");
        assert_eq!(world.conditions(Kind::StorageMissing).len(), 1, "{storages:?}");
        assert_eq!(world.accept_loss(1, false).await.refusal, "");
        assert_eq!((world.owner(1), world.lead_all(2).len()), (2, 2), "{storages:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_declaration_applies_to_a_datanode_that_has_already_died() {
    for (storages, declared, owner) in [
        (["", ""], "s", 2),
        (["s", ""], "s", 2),
        (["", "s"], "s", 2),
        (["s", ""], "t", 1),
        (["", "s"], "t", 1),
    ] {
        let mut world = undeclared(&storages).await;
        world.advance(30, [2]).await;
        assert_eq!(world.owner(1), 1);
        world.declare(Some(declared)).await;
        world.advance(60, [2]).await;
        assert_eq!(world.owner(1), owner, "{storages:?} with {declared}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_datanode_keeps_its_regions_only_if_it_returns_as_it_was() {
    let mut world = undeclared(&[""]).await;
    for (storage, led) in [("", 1), ("s", 0), ("", 1), ("s", 0)] {
        world.restart(1, storage).await;
        world.advance(20, [1]).await;
        assert_eq!(world.lead_all(1).len(), led, "with storage {storage:?}");
        world.change_leader().await;
        world.advance(20, [1]).await;
        assert_eq!(world.lead_all(1).len(), led, "with storage {storage:?} and the next leader");
    }
    // The operator declares that the name is only a new name.
    world.declare(Some("s")).await;
    world.advance(20, [1]).await;
    assert_eq!(world.lead_all(1).len(), 1);
    for (declared, storage, led) in [(Some("s"), "", 1), (Some("s"), "s", 1), (None, "", 0), (None, "s", 1)] {
        world.declare(declared).await;
        world.restart(1, storage).await;
        world.advance(20, [1]).await;
        assert_eq!(world.lead_all(1).len(), led, "with storage {storage:?} and {declared:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_the_declaration_ends_an_inherited_migration() {
    let mut world = World::with_storages(&["", ""], 1).await;
    assert_eq!(world.migrate(1, Some(2)).await, Ok(2));
    world.declare(None).await;
    world.advance(2, [1, 2]).await;
    let events = world.event_kinds().await;
    assert!(events.contains(&"migration_undone".to_owned()), "{events:?}");
    assert_eq!(world.owner(1), 1);
}
