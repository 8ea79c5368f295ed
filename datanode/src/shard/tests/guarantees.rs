//! Tests of the shard layer's guarantees for reads and writes.

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::memory::PANICS_IN_APPLY;
use super::*;
use crate::RegionServer as _;

#[tokio::test(start_paused = true)]
async fn memory_changes_only_after_a_commit() {
    let World { nodes, stores, metasrv: _metasrv, .. } = World::start().await;
    let rejected = nodes[0].write("a", async |turn| -> Result<(_, ())> {
        turn.tx.set(turn.place, 7);
        Err(Error::rejected("no"))
    });
    assert_eq!(rejected.await, Err(Error::rejected("no")));

    stores[0].link().commit_time = SECOND;
    let write = spawn_increment(&nodes[0], "a", Duration::ZERO);
    sleep(SECOND / 2).await;
    assert_eq!((count(&nodes[0], "a").await, stores[0].row("a")), (Ok(0), 0));
    assert_eq!(write.await.unwrap(), Ok(1));
    assert_eq!(count(&nodes[0], "a").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn a_state_lives_for_one_epoch() {
    let World { metasrv, nodes, regions, .. } = World::start().await;
    for (expected, owner) in (1..).zip([2, 1, 2, 1]) {
        metasrv.move_region(regions[0], owner).await.unwrap();
        assert_eq!(increment(&nodes[owner as usize - 1], "a").await, Ok(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn splits_and_merges_under_writers_lose_nothing() {
    let World { metasrv, nodes, regions, stores } = World::start().await;
    let writers = ["a", "c", "e", "g"].map(async |key| {
        let mut acknowledged = 0;
        for _ in 0..300 {
            if let Ok(written) = increment_slowly(&nodes[0], key, 3 * MILLISECOND).await {
                acknowledged += 1;
                assert_eq!(written, acknowledged);
            } else {
                sleep(20 * MILLISECOND).await;
            }
            assert_eq!(count(&nodes[0], key).await.unwrap_or(acknowledged), acknowledged);
        }
        assert!(acknowledged >= 290 && stores[0].row(key) == acknowledged, "{key}: {acknowledged}");
    });
    let changes = async {
        for at in [b"b", b"d", b"f", b"c", b"e", b"g"] {
            let right = metasrv.split(regions[0], at).await.unwrap();
            metasrv.merge(regions[0], right).await.unwrap();
        }
    };
    tokio::join!(join_all(writers), changes);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_is_settled_before_the_next_request() {
    let World { nodes, stores, metasrv: _metasrv, .. } = World::start().await;
    stores[0].link().load_time = SECOND;
    for (has_landed, expected) in [(true, 1), (false, 1), (true, 2)] {
        stores[0].link().lose_commit = Some(has_landed);
        assert!(matches!(increment(&nodes[0], "a").await, Err(Error::Unknown(_))));
        assert_eq!(count(&nodes[0], "a").await, Ok(expected));
    }
    stores[0].link().lose_commit = Some(true);
    assert!(increment(&nodes[0], "a").await.is_err());
    assert_eq!(increment(&nodes[0], "a").await, Ok(4));
}

#[tokio::test(start_paused = true)]
async fn a_reload_outlives_the_requests_that_wait_for_it() {
    let World { nodes, stores, metasrv: _metasrv, .. } = World::start().await;
    let loads = stores[0].link().loads;
    stores[0].link().load_time = 5 * SECOND;
    stores[0].link().lose_commit = Some(true);
    assert!(increment(&nodes[0], "a").await.is_err());
    assert_retry(increment(&nodes[0], "a").await, "within 3s");
    assert_eq!(increment(&nodes[0], "a").await, Ok(2));
    assert_eq!(stores[0].link().loads, loads + 1);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_write_is_rolled_back_or_finished() {
    let World { nodes, stores, metasrv: _metasrv, .. } = World::start().await;
    let loads = stores[0].link().loads;
    stores[0].link().commit_time = 10 * MILLISECOND;
    for (dropped_after, expected) in [(5, 1), (15, 3)] {
        let write = increment_slowly(&nodes[0], "a", 10 * MILLISECOND);
        assert!(timeout(dropped_after * MILLISECOND, write).await.is_err());
        assert_eq!(increment(&nodes[0], "a").await, Ok(expected));
    }
    assert_eq!((stores[0].row("a"), stores[0].link().loads), (3, loads));
}

#[tokio::test(start_paused = true)]
async fn a_key_is_written_only_in_its_region() {
    let World { metasrv, nodes, regions, stores } = World::start().await;
    assert_eq!((increment(&nodes[0], "a").await, increment(&nodes[0], "g").await), (Ok(1), Ok(1)));
    let right = metasrv.split(regions[0], b"f").await.unwrap();
    metasrv.move_region(right, 2).await.unwrap();
    assert_retry(increment(&nodes[0], "g").await, "");
    assert_retry(count(&nodes[1], "a").await, "does not own the key");
    assert_eq!((increment(&nodes[1], "g").await, stores[0].row("g")), (Ok(2), 2));
    assert_eq!(nodes[0].read("a", |state| state.0.len()).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn a_region_runs_one_write_at_a_time_and_reads_do_not_wait() {
    let options = NodeOptions { max_queued_writes: 4, ..NodeOptions::default() };
    let World { nodes, metasrv: _metasrv, .. } = World::start_with(options).await;
    let writes = [(); 4].map(|()| spawn_increment(&nodes[0], "a", SECOND / 2));
    sleep(MILLISECOND).await;
    let began = Instant::now();
    assert_retry(increment(&nodes[0], "b").await, "4 writes are");
    assert_eq!((count(&nodes[0], "a").await, increment(&nodes[0], "z").await), (Ok(0), Ok(1)));
    assert!(began.elapsed() < 10 * MILLISECOND);
    let counts: Vec<_> = join_all(writes).await.into_iter().map(|count| count.unwrap().unwrap()).collect();
    assert_eq!(counts, [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_replaced_node_refuses_reads_and_writes() {
    let World { metasrv, nodes, .. } =
        World::start_on(Memory::default().fencing(true), NodeOptions::default()).await;
    metasrv.advance(2 * SECOND).await;
    metasrv.disconnect(1);
    metasrv.advance(10 * SECOND).await;
    assert_eq!((increment(&nodes[1], "a").await, increment(&nodes[1], "z").await), (Ok(1), Ok(1)));
    assert!(matches!(count(&nodes[0], "a").await, Err(Error::Fenced { .. })));
    assert!(matches!(increment(&nodes[0], "z").await, Err(Error::Fenced { .. })));
    assert_retry(count(&nodes[0], "z").await, "given up");
}

#[tokio::test(start_paused = true)]
async fn a_bounded_read_asks_the_store_once_for_each_age() {
    let World { metasrv, nodes, stores, regions } = World::start().await;
    let read = async || nodes[0].read_within("a", SECOND, |state| state.get("a")).await;
    for _ in 0..30 {
        assert_eq!(read().await, Ok(0));
        sleep(SECOND / 10).await;
    }
    assert_eq!(stores[0].link().epoch_queries, 3);
    assert_eq!(read().await, Ok(0));
    metasrv.split(regions[0], b"f").await.unwrap();
    assert_eq!((increment(&nodes[0], "a").await, read().await), (Ok(1), Ok(1)));
    stores[0].link().is_down = true;
    sleep(SECOND).await;
    assert_retry(read().await, "unavailable");
}

#[tokio::test(start_paused = true)]
async fn a_write_ends_within_its_limits() {
    let World { nodes, stores, metasrv: _metasrv, .. } = World::start().await;
    let began = Instant::now();
    assert_retry(increment_slowly(&nodes[0], "a", 60 * SECOND).await, "unavailable");
    stores[0].link().commit_time = 60 * SECOND;
    assert!(matches!(increment(&nodes[0], "a").await, Err(Error::Unknown(_))));
    assert_eq!(began.elapsed().as_secs(), 6);
    stores[0].link().commit_time = Duration::ZERO;
    assert_eq!(increment(&nodes[0], "a").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn hanging_writes_do_not_undo_a_migration() {
    for is_fenced in [false, true] {
        let World { metasrv, nodes, regions, .. } =
            World::start_on(Memory::default().fencing(is_fenced), NodeOptions::default()).await;
        metasrv.advance(2 * SECOND).await;
        let writes = [(); 16].map(|()| spawn_increment(&nodes[0], "a", 60 * SECOND));
        let began = Instant::now();
        metasrv.move_region(regions[0], 2).await.unwrap();
        assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
        join_all(writes).await.into_iter().for_each(|write| assert_retry(write.unwrap(), ""));
        assert_eq!(increment(&nodes[1], "a").await, Ok(1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_work_writes_nothing() {
    let World { nodes, stores, metasrv: _metasrv, .. } = World::start().await;
    let write = nodes[0].write("a", async |turn| -> Result<(_, ())> {
        turn.tx.set(turn.place, 7);
        panic!("planted");
    });
    assert!(matches!(write.await, Err(Error::Failed(_))));
    assert_eq!((stores[0].row("a"), increment(&nodes[0], "a").await), (0, Ok(1)));
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_apply_discards_the_state() {
    let World { nodes, metasrv: _metasrv, .. } = World::start().await;
    for expected in 1..=2 {
        assert_eq!(increment(&nodes[0], "a").await, Ok(expected));
        assert_eq!(increment(&nodes[0], PANICS_IN_APPLY).await, Ok(expected));
        assert_eq!(count(&nodes[0], "a").await, Ok(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn requests_and_bytes_are_counted() {
    let World { nodes, regions, metasrv: _metasrv, .. } = World::start().await;
    increment(&nodes[0], "a").await.unwrap();
    let stat = || nodes[0].shared.server.stats().into_iter().find(|it| it.region == regions[0]).unwrap();
    stat();
    increment(&nodes[0], "b").await.unwrap();
    join_all(["a", "b", "c"].map(|key| count(&nodes[0], key))).await;
    let counted = stat();
    assert_eq!((counted.wcus, counted.rcus, counted.approximate_bytes, stat().rcus), (1, 3, 200, 0));
}

#[tokio::test(start_paused = true)]
async fn a_change_that_disagrees_with_the_store_fails_the_test() {
    for change in [None, Some(("a".to_owned(), 3))] {
        let metasrv = TestMetasrv::start();
        let node = metasrv.node::<Counters>(1, Memory::default()).await.unwrap();
        metasrv.create_keyspace("counters", &[]).await.unwrap();
        assert_eq!(increment(&node, "a").await, Ok(1));
        let wrong = node.clone();
        let write = tokio::spawn(async move {
            wrong.write("a", async |turn| Ok((change, turn.tx.set(turn.place, 2)))).await
        });
        let message = *write.await.unwrap_err().into_panic().downcast::<String>().unwrap();
        assert!(message.contains(r#"loaded: Counters({"a": 2})"#), "{message}");
        assert!(spawn_increment(&node, "a", Duration::ZERO).await.is_err(), "a retry hides nothing");
    }
}
