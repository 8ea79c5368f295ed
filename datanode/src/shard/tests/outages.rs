//! Tests of outages of a store that has a check. `TestMetasrv` moves no region because of failed checks, so
//! each move here is one that a node caused.

use super::*;

/// Returns a world whose checks have passed for a while, and whose store then became unavailable to node 1.
async fn cut_off(options: NodeOptions) -> World {
    let world = World::start_on(Memory::with_check(), options).await;
    world.metasrv.advance(10 * SECOND).await;
    assert_eq!(increment(&world.nodes[0], "a").await, Ok(1));
    world.stores[0].link().is_down = true;
    world
}

#[tokio::test(start_paused = true)]
async fn an_outage_for_all_nodes_keeps_every_route_and_loses_nothing() {
    let world = cut_off(NodeOptions::default()).await;
    // The store fails during a commit, so the reload that follows fails before any check has.
    world.stores[0].link().is_down = false;
    world.stores[0].link().commit_time = 60 * SECOND;
    let write = spawn_increment(&world.nodes[0], "a", Duration::ZERO);
    world.metasrv.advance(3 * SECOND - MILLISECOND).await;
    world.stores.iter().for_each(|store| store.link().is_down = true);
    assert!(matches!(write.await.unwrap(), Err(Error::Unknown(_))));
    let route = world.metasrv.route(world.regions[0]);
    for second in 0..120 {
        // Node 2 regains the store first, and metasrv then stops asking for checks.
        if second < 95 {
            world.nodes[0].shared.keeper.health.note_checks_wanted();
        } else {
            world.stores[1].link().is_down = false;
        }
        assert_retry(increment(&world.nodes[0], "a").await, "unavailable");
        world.metasrv.advance(SECOND).await;
    }
    assert!(world.nodes[0].write_health().failed_checks > 100);

    *world.stores[0].link() = Default::default();
    assert_eq!(increment(&world.nodes[0], "a").await, Ok(2));
    world.metasrv.advance(100 * SECOND).await;
    assert_eq!(world.metasrv.route(world.regions[0]), route);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_fails_alone_waits_for_metasrv_and_then_gives_way() {
    let world = cut_off(NodeOptions::default()).await;
    world.metasrv.advance(19 * SECOND).await;
    assert_eq!(world.owner(), 1);
    world.metasrv.advance(4 * SECOND).await;
    assert_eq!((world.owner(), increment(&world.nodes[1], "a").await), (2, Ok(2)));

    world.stores[0].link().is_down = false;
    world.metasrv.move_region(world.regions[0], 1).await.unwrap();
    assert_eq!(increment(&world.nodes[0], "a").await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn no_checks_are_reported_without_a_check_or_without_probes() {
    let without_probes = cut_off(NodeOptions { probe_interval: None, ..NodeOptions::default() }).await;
    for world in [without_probes, World::start().await] {
        world.metasrv.advance(10 * SECOND).await;
        assert!(!world.nodes[0].shared.server.has_check());
        assert_eq!(world.nodes[0].write_health(), crate::WriteHealth::default());
    }
}
