//! Tests of a node's startup and shutdown, failing loads, and an unavailable store.

use std::convert::Infallible;
use std::future::pending;

use tokio::time::sleep;

use super::*;
use crate::Epoch;
use crate::shard::{Claim, Store as _};

#[tokio::test(start_paused = true)]
async fn a_region_is_not_writable_before_it_is_loaded() {
    let (metasrv, store) = (TestMetasrv::start(), Memory::default());
    store.link().load_time = 20 * SECOND;
    let node = metasrv.node::<Counters>(1, store.clone()).await.unwrap();
    let began = tokio::time::Instant::now();
    metasrv.create_keyspace("counters", &[]).await.unwrap();
    assert!(began.elapsed() >= 20 * SECOND);
    assert_eq!((count(&node, "a").await, store.link().loads), (Ok(0), 1));
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_load_is_reported_and_a_failed_reload_moves_the_region() {
    let world = World::start().await;
    world.stores[0].link().panics_in_load = true;
    world.stores[0].link().lose_commit = Some(true);
    assert!(increment(&world.nodes[0], "a").await.is_err());
    // The route changes at the leader's next tick, and the new owner learns of it at its next heartbeat.
    world.metasrv.advance(SECOND + 100 * MILLISECOND).await;
    assert_eq!((world.owner(), increment(&world.nodes[1], "a").await), (2, Ok(2)));

    let error = world.metasrv.move_region(world.regions[0], 1).await.unwrap_err();
    assert!(error.to_string().contains("Shard::load panicked: planted panic in load"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_node_without_its_store_gives_way() {
    let world = World::start().await;
    world.stores[0].link().is_down = true;
    world.metasrv.advance(2 * SECOND - MILLISECOND).await;
    assert_eq!(world.owner(), 1);
    world.metasrv.advance(2 * SECOND).await;
    assert_eq!(
        (increment(&world.nodes[1], "a").await, increment(&world.nodes[1], "z").await),
        (Ok(1), Ok(1))
    );

    let error = world.metasrv.move_region(world.regions[0], 1).await.unwrap_err();
    assert!(error.to_string().contains("the link is down"), "{error}");
    assert_eq!((world.owner(), increment(&world.nodes[1], "a").await), (2, Ok(2)));
}

#[tokio::test(start_paused = true)]
async fn without_probes_a_node_keeps_its_regions() {
    let world = World::start_with(NodeOptions { probe_interval: None, ..NodeOptions::default() }).await;
    world.stores[0].link().is_down = true;
    world.metasrv.advance(30 * SECOND).await;
    assert_retry(increment(&world.nodes[0], "a").await, "unavailable");
    world.stores[0].link().is_down = false;
    assert_eq!(increment(&world.nodes[0], "a").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn a_node_gets_only_its_own_keyspace() {
    let metasrv = TestMetasrv::start();
    let _node = metasrv.node::<Counters>(1, Memory::default()).await.unwrap();
    assert!(metasrv.create_keyspace("orders", &[]).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn start_fails_with_its_cause() {
    let (metasrv, store) = (TestMetasrv::start(), Memory::default());
    let start = async |id, options| {
        metasrv.node_with::<Counters>(id, "node:1", store.clone(), options).await.unwrap_err().to_string()
    };
    let options = NodeOptions { commit_timeout: Duration::MAX, ..NodeOptions::default() };
    assert!(start(1, options).await.contains("commit_timeout"));
    metasrv.disconnect(2);
    assert!(start(2, NodeOptions::default()).await.contains("did not accept datanode 2 within 30s"));
    store.link().is_down = true;
    assert!(start(3, NodeOptions::default()).await.contains("the link is down"));
}

#[tokio::test(start_paused = true)]
async fn an_orderly_stop_serves_while_the_regions_leave() {
    let World { nodes, stores, metasrv: _metasrv, .. } = World::start().await;
    let handed_over = std::cell::Cell::new(None);
    let server = async {
        while increment(&nodes[0], "a").await.is_ok() {
            sleep(MILLISECOND).await;
        }
        handed_over.set(Some((stores[0].row("a") + 1, increment(&nodes[1], "a").await)));
        pending::<Result<(), Infallible>>().await
    };
    assert_eq!(nodes[0].run_until(server, sleep(SECOND)).await, Ok(()));
    let (expected, written) = handed_over.take().expect("the server ran until the region had moved");
    assert_eq!(written, Ok(expected));
    assert_eq!(increment(&nodes[1], "z").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn a_failed_server_stops_its_node_in_order() {
    let world = World::start().await;
    let ended = world.nodes[0].run_until(async { Err("out of files") }, pending()).await;
    assert_eq!((ended, world.owner()), (Err(Error::failed("the server failed: out of files")), 2));
}

#[tokio::test(start_paused = true)]
async fn a_region_that_is_fenced_without_metasrv_is_opened_again() {
    let world = World::start().await;
    let own = world.nodes[0].shared.server.region(world.regions[0]).unwrap().claim;
    world.stores[0].raise(Claim { epoch: Epoch(7), process: 1, ..own }).await.unwrap();
    assert_eq!(increment(&world.nodes[0], "a").await, Err(Error::Fenced { newest: Epoch(7) }));
    world.metasrv.advance(10 * SECOND).await;
    assert_eq!(increment(&world.nodes[1], "a").await, Ok(1));
}
