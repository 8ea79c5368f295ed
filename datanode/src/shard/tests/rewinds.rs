//! A store that has lost served writes holds their regions, unless it adopts rewinds.

use std::time::Duration;

use super::memory::{Database, Memory};
use super::{SECOND, World, count, increment};
use crate::shard::NodeOptions;

/// Counts "ada" up to 2, and returns the backup in which it is 1. No heartbeat has reported the second write yet.
async fn written_twice(adopts_rewinds: bool) -> (World, Database) {
    let world = World::start_on(Memory::with_serials(adopts_rewinds), NodeOptions::default()).await;
    assert_eq!(increment(&world.nodes[0], "ada").await, Ok(1));
    world.metasrv.advance(3 * SECOND).await;
    let backup = world.stores[0].backup();
    assert_eq!(increment(&world.nodes[0], "ada").await, Ok(2));
    (world, backup)
}

/// Tries every kind of request for `key` on every node, for longer than a failover takes.
async fn assert_held(world: &World, key: &str) {
    for _ in 0..30 {
        for node in &world.nodes {
            assert!(count(node, key).await.is_err() && increment(node, key).await.is_err());
            assert!(node.read_within(key, Duration::ZERO, |state| state.get(key)).await.is_err());
        }
        world.metasrv.advance(SECOND / 2).await;
    }
}

/// Returns the counter from the owner of the first region.
async fn served(world: &World, key: &str) -> u64 {
    world.metasrv.writable(&world.regions).await.unwrap();
    let owner = world.nodes.iter().find(|node| node.id() == world.owner()).unwrap();
    count(owner, key).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_rewound_region_is_held_until_it_is_recovered() {
    let (world, backup) = written_twice(false).await;
    world.stores[0].restore(backup);
    assert_held(&world, "ada").await;
    assert_eq!(count(&world.nodes[0], "zoe").await, Ok(0), "the other region has lost nothing");
    let error = world.metasrv.writable(&world.regions).await.unwrap_err().to_string();
    assert!(error.contains("the storage is older"), "{error}");
    world.metasrv.recover().await.unwrap();
    assert_eq!(served(&world, "ada").await, 1);
}

#[tokio::test(start_paused = true)]
async fn the_hold_ends_when_the_newer_store_is_back() {
    let (world, backup) = written_twice(false).await;
    let newer = world.stores[0].backup();
    world.stores[0].restore(backup);
    assert_held(&world, "ada").await;
    world.stores[0].restore(newer);
    assert_eq!(served(&world, "ada").await, 2);
}

/// The owner dies before it can notice the rewind, so only its follower and metasrv know the lost write.
#[tokio::test(start_paused = true)]
async fn a_follower_neither_serves_nor_takes_over_a_rewound_region() {
    let (mut world, backup) = written_twice(false).await;
    world.metasrv.add_follower(world.regions[0], 2).await.unwrap();
    let tailed = world.stores[0].backup();
    assert_eq!(increment(&world.nodes[0], "ada").await, Ok(3));
    world.metasrv.advance(3 * SECOND).await;
    drop(world.nodes.remove(0));
    for older in [tailed, backup] {
        world.stores[0].restore(older);
        assert_held(&world, "ada").await;
    }
    world.metasrv.recover().await.unwrap();
    assert_eq!(served(&world, "ada").await, 1);
}

/// Without probes, the source notices nothing by itself.
#[tokio::test(start_paused = true)]
async fn a_migration_does_not_hide_a_rewind() {
    let options = NodeOptions { probe_interval: None, ..NodeOptions::default() };
    let world = World::start_on(Memory::with_serials(false), options).await;
    let backup = world.stores[0].backup();
    assert_eq!(increment(&world.nodes[0], "ada").await, Ok(1));
    world.stores[0].restore(backup);
    assert!(world.metasrv.move_region(world.regions[0], 2).await.is_err());
    assert_held(&world, "ada").await;
}

#[tokio::test(start_paused = true)]
async fn a_split_does_not_hide_a_rewind() {
    let (world, backup) = written_twice(false).await;
    world.metasrv.advance(3 * SECOND).await;
    world.stores[0].restore(backup);
    assert!(world.metasrv.split(world.regions[0], b"ab").await.is_err());
    assert_held(&world, "ada").await;
}

#[tokio::test(start_paused = true)]
async fn a_store_can_adopt_rewinds_at_once() {
    let (mut world, backup) = written_twice(true).await;
    let route = world.metasrv.route(world.regions[0]);
    world.stores[0].restore(backup.clone());
    world.metasrv.advance(3 * SECOND).await;
    assert_eq!(increment(&world.nodes[0], "ada").await, Ok(2));
    assert_eq!(world.metasrv.route(world.regions[0]), route, "the region is reloaded in place");

    world.metasrv.advance(3 * SECOND).await;
    drop(world.nodes.remove(0));
    world.stores[0].restore(backup);
    world.metasrv.advance(10 * SECOND).await;
    assert_eq!(served(&world, "ada").await, 1);
}
