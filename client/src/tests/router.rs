//! The router beside regions that are split, merged, and hang. Time is virtual, and datanodes are in memory.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::key::place;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::fake_regions::{ANSWER, LIMIT, Regions, bounds, key};
use crate::{CallError, KeyRange, Route};

/// Goal: without its watch, a router sends hardly a request in vain beside splits, and never one for a key under a lower epoch than an earlier one. Method: a
/// watch that tells nothing after the first snapshot; ten writers put 10,000 keys, and the key that was put last is where a region is split, 20 times.
#[tokio::test(start_paused = true)]
async fn a_router_without_its_watch_learns_of_splits_from_datanodes() {
    for hashed in [false, true] {
        let (regions, router) = Regions::new(hashed, &bounds(hashed));
        let epochs: RefCell<HashMap<Vec<u8>, u64>> = RefCell::default();
        let put = async |number: usize| {
            // Two puts or three for each of 4,999 keys.
            let key = key(number * 7919 % 4_999 * 20);
            let put = async |route: Route| {
                let before = epochs.borrow_mut().insert(key.clone(), route.epoch);
                assert!(before.is_none_or(|before| before <= route.epoch), "{before:?} {route:?}");
                regions.put(route, vec![key.clone()]).await
            };
            router.call(&key, LIMIT, put).await.unwrap();
            if number % 500 == 250 {
                regions.split(&place(&key, hashed));
            }
        };
        let writers = (0..10).map(async |writer| {
            for number in 0..1_000 {
                put(number * 10 + writer).await;
            }
        });
        join_all(writers).await;
        let state = regions.state();
        assert_eq!(state.puts.values().map(|(_, times)| times).sum::<usize>(), 10_000);
        assert!(state.requests < 11_000, "{} requests", state.requests);
        assert!(state.requests >= 10_020, "no split was met: {} requests", state.requests);
    }
}

/// Goal: a datanode that names a region of a lower epoch, or of another keyspace, is not listened to; the watch has the last word where it tells as much.
/// Method: one key, whose region is split and merged while the watch lags behind.
#[tokio::test(start_paused = true)]
async fn the_higher_epoch_counts_whoever_tells_it() {
    let (regions, router) = Regions::new(false, &bounds(false));
    let put = async |key: &[u8]| {
        router.call(key, LIMIT, async |route| regions.put(route, vec![key.to_vec()]).await).await
    };
    let at =
        |key: &[u8]| router.locate(key).map(|route| (route.region_id, route.epoch, route.node_id)).unwrap();
    regions.split(b"01");
    assert_eq!((put(b"02").await.unwrap(), at(b"02"), at(b"00")), (2, (5, 2, 2), (1, 1, 2)));
    regions.merge(b"00");
    regions.tell();
    assert_eq!((at(b"02"), at(b"00")), ((1, 3, 2), (1, 3, 2)));
    // An answer from before the merge arrives late.
    let range =
        KeyRange { keyspace_id: router.first.id, start: b"01".to_vec(), end: b"25".to_vec(), hashed: false };
    let late = |epoch, keyspace_id| metasrv_proto::admin::Route {
        region_id: 5,
        epoch,
        range: Some(KeyRange { keyspace_id, ..range.clone() }),
        ..Default::default()
    };
    let asked = Route { epoch: 1, ..router.locate(b"02").unwrap() };
    for named in [late(2, router.first.id), late(9, router.first.id + 1)] {
        router.hear(&asked, &metasrv_proto::key::refusal(String::new(), &named));
        assert_eq!(at(b"02"), (1, 3, 2), "{named:?}");
    }
}

/// Goal: an error that says that nothing was done is right. Method: a connection that breaks once, and a region without a writer afterwards.
#[tokio::test(start_paused = true)]
async fn what_may_have_been_done_is_not_called_undone() {
    let (_, router) = Regions::new(false, &[]);
    let mut answers = vec![Status::unavailable("the connection broke")];
    let mut call =
        |_| std::future::ready(Err(answers.pop().unwrap_or(Status::failed_precondition("no writer"))));
    let ended: Result<(), _> = router.call_idempotent(b"a", LIMIT, &mut call).await;
    assert!(
        matches!(&ended, Err(CallError::Failed(status)) if status.code() == Code::Unavailable),
        "{ended:?}"
    );
    let ended: Result<(), _> = router.call_idempotent(b"a", LIMIT, &mut call).await;
    assert!(matches!(&ended, Err(CallError::TimedOut { why, .. }) if why == "no writer"), "{ended:?}");
}

/// Goal: servers answer requests in tasks, so that calls have to move between threads. Method: both kinds in a task; it compiles.
#[tokio::test(start_paused = true)]
async fn calls_run_in_tasks() {
    let (regions, router) = Regions::new(true, &bounds(true));
    let put = tokio::spawn(async move {
        let key = key(1);
        let put = async |route| regions.put(route, vec![key.clone()]).await;
        router.call(&key, LIMIT, put).await.unwrap() + router.call_idempotent(&key, LIMIT, put).await.unwrap()
    });
    assert_eq!(put.await.unwrap(), 2);
}

/// Goal: a region that hangs slows calls to no other one, and holds so many calls and no more. Method: one region does not answer a thousand calls, another
/// has no writer; the others are without one for a moment, so that calls to them wait too.
#[tokio::test(start_paused = true)]
async fn a_region_that_hangs_slows_no_other() {
    let (regions, router) = Regions::new(false, &bounds(false));
    let began = Instant::now();
    let put = async |number: usize| {
        let refused = Cell::new(false);
        let key = key(number);
        let put = async |route: Route| match route.region_id {
            1 => std::future::pending().await,
            2 => Err(Status::failed_precondition("no writer")),
            _ if !refused.replace(true) => Err(Status::failed_precondition("in a moment")),
            _ => regions.put(route, vec![key.clone()]).await,
        };
        let ended = router.call(&key, LIMIT, put).await;
        (ended, began.elapsed())
    };
    let all = join_all([0, 25_000, 50_000, 75_000].into_iter().flat_map(|from| {
        let calls = if from < 50_000 { 1_000 } else { 200 };
        (from..from + calls).map(&put)
    }));
    let ended = all.await;
    let (silent, rest) = ended.split_at(1_000);
    let (without, others) = rest.split_at(1_000);
    assert!(silent.iter().all(|(ended, _)| matches!(ended, Err(CallError::Failed(_)))));
    let busy = without.iter().filter(|(ended, _)| matches!(ended, Err(CallError::Busy { region_id: 2 })));
    assert_eq!(busy.clone().count(), 1_000 - 256);
    assert!(busy.clone().all(|(_, after)| after.is_zero()), "they are told at once");
    let slowest = others.iter().map(|(ended, after)| (ended.is_ok(), *after)).max_by_key(|(_, after)| *after);
    let within = ANSWER + Duration::from_millis(5 + 1);
    assert!(others.iter().all(|(ended, after)| ended.is_ok() && *after <= within), "{slowest:?}");
}
