//! Tests of a router whose keyspace is dropped and created again, with virtual time and in-memory datanodes.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Code;

use super::fake_regions::{LIMIT, Regions, bounds, key};
use crate::{CallError, Router, Scan};

async fn put(regions: &Regions, router: &Router, number: usize) -> Result<u64, CallError> {
    router.call(&key(number), LIMIT, async |route| regions.put(route, vec![key(number)]).await).await
}

async fn next(regions: &Regions, scan: &mut Scan) -> Result<Option<Vec<Vec<u8>>>, CallError> {
    scan.next(LIMIT, async |route, range| regions.read(route, range, 100).await).await
}

async fn rest(regions: &Regions, scan: &mut Scan) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    while let Some(keys) = next(regions, scan).await.unwrap() {
        found.extend(keys);
    }
    found.sort();
    found
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_call_fails_at_once_without_a_keyspace_and_finds_the_next_one() {
    for (before, after) in [(false, false), (false, true), (true, false), (true, true)] {
        let (regions, router) = Regions::new(before, &bounds(before));
        let keys = [key(1), key(40_000), key(90_000)];
        let put_all = async || router.call_many(&keys, LIMIT, |route, keys| regions.put(route, keys)).await;
        regions.drop_keyspace();
        let (began, mut scan) = (Instant::now(), router.scan(b"", b""));
        let (one, mut many, read) =
            tokio::join!(put(&regions, &router, 1), put_all(), next(&regions, &mut scan));
        assert!(began.elapsed() <= Duration::from_millis(250), "{:?}", began.elapsed());
        for error in [one.unwrap_err(), many.remove(0).result.unwrap_err(), read.unwrap_err()] {
            let is_clear = error.to_string().contains("keyspace orders does not exist");
            assert!(is_clear && matches!(error, CallError::TimedOut { .. }), "{error:?}");
        }
        assert_eq!(router.locate(&key(1)), None);

        regions.create_keyspace(after);
        assert!(router.locate(&key(1)).is_some_and(|route| route.region_id > 4));
        put(&regions, &router, 1).await.unwrap();
        assert!(put_all().await.iter().all(|part| part.result.is_ok()));
        assert_eq!(rest(&regions, &mut scan).await, keys);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_in_flight_go_to_the_new_keyspace() {
    let (regions, router) = Regions::new(false, &bounds(false));
    let (keys, mut scan) = ([key(2), key(60_000)], router.scan(b"", b""));
    let replace = async {
        regions.drop_keyspace();
        sleep(Duration::from_millis(100)).await;
        regions.create_keyspace(true);
    };
    let many = router.call_many(&keys, LIMIT, |route, keys| regions.put(route, keys));
    let (one, many, read, ()) =
        tokio::join!(biased; put(&regions, &router, 1), many, next(&regions, &mut scan), replace);
    assert!(
        one.is_ok() && read.is_ok() && many.iter().all(|part| part.result.is_ok()),
        "{one:?} {read:?} {many:?}"
    );
    assert_eq!(regions.state().puts.len(), 3);
}

/// Checks that an old hint is ignored even though its epoch is higher than those of the new keyspace.
#[tokio::test(start_paused = true)]
async fn a_hint_for_the_dropped_keyspace_is_not_used() {
    let (regions, router) = Regions::new(false, &bounds(false));
    regions.split(&key(10));
    assert_eq!(put(&regions, &router, 20).await.unwrap(), 2);
    regions.drop_keyspace();
    regions.create_keyspace(false);
    assert_eq!(put(&regions, &router, 20).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_scan_keeps_its_position_unless_the_order_of_keys_changes() {
    let (regions, router) = Regions::new(false, &bounds(false));
    let mut scan = router.scan(b"", b"");
    next(&regions, &mut scan).await.unwrap();
    let mut other = scan.clone();
    regions.drop_keyspace();
    regions.create_keyspace(false);
    for number in [1, 60_000] {
        put(&regions, &router, number).await.unwrap();
    }
    assert_eq!(rest(&regions, &mut scan).await, [key(60_000)]);
    regions.drop_keyspace();
    regions.create_keyspace(true);
    let ended = next(&regions, &mut other).await;
    assert!(matches!(&ended, Err(CallError::Failed(status)) if status.code() == Code::Aborted), "{ended:?}");
}
