//! Tests of `call_many` and `call_many_idempotent`, with virtual time and in-memory datanodes.

use std::collections::BTreeMap;

use metasrv_proto::key::place;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tonic::{Code, Status};

use super::fake_regions::{LIMIT, RESPONSE_DELAY, Regions, bounds, key};
use crate::{CallError, Part, Route, Router};

/// Returns the result for each key. Panics if a key is in two parts.
fn by_key<T: Clone>(parts: &[Part<Vec<u8>, T>]) -> BTreeMap<Vec<u8>, Result<T, String>> {
    let mut all = BTreeMap::new();
    for part in parts {
        for key in &part.keys {
            let outcome = part.result.as_ref().map(T::clone).map_err(ToString::to_string);
            assert!(all.insert(key.clone(), outcome).is_none(), "{key:?} is in two parts");
        }
    }
    all
}

/// Checks that 1,000 keys take one request per region, and that each key is written exactly once while
/// regions split and merge and the watch lags.
#[tokio::test(start_paused = true)]
async fn many_keys_take_a_request_for_each_region() {
    for hashed in [false, true] {
        let (regions, router) = Regions::new(hashed, &bounds(hashed));
        let keys: Vec<Vec<u8>> = (0..1_000).map(|number| key(number * 100)).collect();
        let put_all = async |router: Router, regions: Regions, keys: Vec<Vec<u8>>| {
            let put = async |route, keys| regions.put(route, keys).await;
            router.call_many(&keys, LIMIT, put).await
        };
        let parts = put_all(router.clone(), regions.clone(), keys.clone()).await;
        assert_eq!((parts.len(), regions.state().requests), (4, 4));
        assert_eq!(by_key(&parts).len(), 1_000);
        let mut random = StdRng::seed_from_u64(7);
        for round in 2..50 {
            let (router, to, keys) = (router.clone(), regions.clone(), keys.clone());
            let putting = tokio::spawn(async move {
                router.call_many(&keys, LIMIT, async |route, keys| to.put(route, keys).await).await
            });
            for _ in 0..random.random_range(0..4) {
                tokio::time::sleep(RESPONSE_DELAY / 3).await;
                let at = place(&key(random.random_range(0..100_000)), hashed).into_owned();
                if random.random_bool(0.5) { regions.split(&at) } else { regions.merge(&at) }
            }
            tokio::time::sleep(RESPONSE_DELAY * random.random_range(0..20)).await;
            regions.flush_changes();
            let parts = putting.await.unwrap();
            let outcomes = by_key(&parts);
            assert!(outcomes.len() == 1_000 && outcomes.values().all(Result::is_ok), "{outcomes:?}");
            let state = regions.state();
            assert!(state.puts.values().all(|(_, times)| *times == round), "round {round}");
        }
    }
}

/// Checks that each part reports its own error. Of four regions, one has a full disk, one has no writer, and
/// one hangs.
#[tokio::test(start_paused = true)]
async fn each_part_fails_alone() {
    let (regions, router) = Regions::new(false, &bounds(false));
    let keys: Vec<Vec<u8>> = [1, 30_000, 60_000, 90_000, 2].map(key).to_vec();
    let put = async |route: Route, keys| match route.region_id {
        2 => Err(Status::resource_exhausted("the disk is full")),
        3 => Err(Status::failed_precondition("no writer")),
        4 => std::future::pending().await,
        _ => regions.put(route, keys).await,
    };
    let parts = router.call_many(&keys, LIMIT, put).await;
    let [one, two, three, four] = &parts[..] else { panic!("{parts:?}") };
    assert!(one.keys == [key(1), key(2)] && matches!(one.result, Ok(1)), "{one:?}");
    assert!(
        matches!(&two.result, Err(CallError::Failed(status)) if status.code() == Code::ResourceExhausted)
    );
    assert!(matches!(&three.result, Err(CallError::TimedOut { why, .. }) if why == "no writer"));
    assert!(
        matches!(&four.result, Err(CallError::Failed(status)) if status.code() == Code::DeadlineExceeded)
    );
    assert!(router.call_many(&[] as &[&str], LIMIT, async |_, _| Ok(())).await.is_empty());
}

/// Writes one key to each of four regions, and replaces the first response of regions 2 to 4 with an error.
/// Checks that `call_many` returns every error. `call_many_idempotent` must instead repeat the requests that
/// failed with `UNAVAILABLE` or `UNKNOWN`, and no others.
#[tokio::test(start_paused = true)]
async fn only_idempotent_calls_are_repeated_after_a_lost_response() {
    let keys = [1, 30_000, 60_000, 90_000].map(key);
    let first_responses = [Code::Ok, Code::Unavailable, Code::Unknown, Code::Internal];
    for (is_idempotent, expected_codes, expected_puts) in [
        (false, first_responses, [1, 1, 1, 1]),
        (true, [Code::Ok, Code::Ok, Code::Ok, Code::Internal], [1, 2, 2, 1]),
    ] {
        let (regions, router) = Regions::new(false, &bounds(false));
        let puts = |key: &Vec<u8>| regions.state().puts[key].1;
        let put = async |route: Route, sent: Vec<Vec<u8>>| {
            let code = first_responses[keys.iter().position(|key| *key == sent[0]).unwrap()];
            let epoch = regions.put(route, sent.clone()).await?;
            let fails = code != Code::Ok && puts(&sent[0]) == 1;
            if fails { Err(Status::new(code, "failed after the write")) } else { Ok(epoch) }
        };
        let parts = if is_idempotent {
            router.call_many_idempotent(&keys, LIMIT, put).await
        } else {
            router.call_many(&keys, LIMIT, put).await
        };
        let codes = parts.iter().map(|part| match &part.result {
            Ok(_) => Code::Ok,
            Err(CallError::Failed(status)) => status.code(),
            Err(other) => panic!("{other}"),
        });
        assert_eq!(codes.collect::<Vec<_>>(), expected_codes, "idempotent: {is_idempotent}");
        assert_eq!(keys.each_ref().map(puts), expected_puts, "idempotent: {is_idempotent}");
    }
}
