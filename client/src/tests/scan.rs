//! Tests of scans while regions split and merge, with virtual time and in-memory datanodes.

use metasrv_proto::key::place;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tonic::Status;

use super::fake_regions::{LIMIT, RESPONSE_DELAY, Regions, bounds, key};
use crate::{CallError, KeyRange, Served};

/// Checks that a scan returns each key once and in order, in range and hash keyspaces, while regions split
/// and merge at random and the watch lags.
#[tokio::test(start_paused = true)]
async fn a_scan_finds_each_key_once() {
    for seed in 0..40 {
        let hashed = seed % 2 == 0;
        let (regions, router) = Regions::new(hashed, &bounds(hashed));
        let (apart, page) = if seed < 2 { (1, 1_000) } else { (50, 100) };
        let keys: Vec<Vec<u8>> = (0..100_000).step_by(apart).map(key).collect();
        router.call_many(&keys, LIMIT, async |route, keys| regions.put(route, keys).await).await;
        let mut in_order = keys.clone();
        in_order.sort_by_cached_key(|key| place(key, hashed).into_owned());
        let changing = {
            let (regions, mut random) = (regions.clone(), StdRng::seed_from_u64(seed));
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(RESPONSE_DELAY.mul_f64(random.random_range(0.1..4.0))).await;
                    let at = place(&key(random.random_range(0..100_000)), hashed).into_owned();
                    match random.random_range(0..5) {
                        0 | 1 => regions.split(&at),
                        2 | 3 => regions.merge(&at),
                        _ => regions.flush_changes(),
                    }
                }
            })
        };
        let mut random = StdRng::seed_from_u64(seed);
        let mut found = Vec::new();
        let mut scan = router.scan(b"", b"");
        while let Some(keys) = {
            let most = random.random_range(1..page);
            scan.next(LIMIT, async |route, range| regions.read(route, range, most).await).await.unwrap()
        } {
            found.extend(keys);
        }
        changing.abort();
        assert!(found == in_order, "seed {seed}: {} of {} keys", found.len(), keys.len());
        assert!(scan.rest().is_none());
    }
}

/// Checks that a scan respects its bounds, keeps its position after an error or an empty page, and can be
/// resumed from `rest`.
#[tokio::test(start_paused = true)]
async fn a_scan_goes_on_where_it_was() {
    let (regions, router) = Regions::new(false, &bounds(false));
    let keys: Vec<Vec<u8>> = (0..100).map(|number| key(number * 1_000)).collect();
    router.call_many(&keys, LIMIT, async |route, keys| regions.put(route, keys).await).await;
    let read = async |route, range| regions.read(route, range, 20).await;
    let mut scan = router.scan(&key(10_000), &key(60_000));
    let mut found = scan.next(LIMIT, read).await.unwrap().unwrap();
    assert_eq!(found, keys[10..25], "its region ends there");
    let full = async |_, _| Err::<Served<()>, _>(Status::internal("the disk is broken"));
    assert!(matches!(scan.next(LIMIT, full).await, Err(CallError::Failed(_))));
    let nothing = async |_, range: KeyRange| Ok(Served { found: (), end: range.start });
    let ended = scan.next(LIMIT, nothing).await;
    assert!(
        matches!(&ended, Err(CallError::TimedOut { why, .. }) if why.contains("returned no part of")),
        "{ended:?}"
    );
    let rest = scan.rest().unwrap().clone();
    assert!(router.scan(b"b", b"a").next(LIMIT, read).await.unwrap().is_none());
    // Resume in a spawned task, which also checks that the scan is `Send`.
    let other = tokio::spawn(async move {
        let (mut other, mut found) = (router.scan(&rest.start, &rest.end), Vec::new());
        let read = async |route, range| regions.read(route, range, 20).await;
        while let Some(keys) = other.next(LIMIT, read).await.unwrap() {
            found.extend(keys);
        }
        found
    });
    found.extend(other.await.unwrap());
    assert_eq!(found, keys[10..60]);
}
