//! Tests of the router while regions split, merge and hang, with virtual time and in-memory datanodes.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::admin::GetRequest;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::key::place;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::fake_regions::{LIMIT, RESPONSE_DELAY, Regions, bounds, key};
use crate::{CallError, KeyRange, Route};

/// Checks that route hints alone keep rejected requests rare during splits, and that a key's epoch never
/// decreases. The watch delivers only the first snapshot, while ten writers make 10,000 writes and split a
/// region 20 times.
#[tokio::test(start_paused = true)]
async fn a_router_without_its_watch_learns_of_splits_from_datanodes() {
    for hashed in [false, true] {
        let (regions, router) = Regions::new(hashed, &bounds(hashed));
        let epochs: RefCell<HashMap<Vec<u8>, u64>> = RefCell::default();
        let put = async |number: usize| {
            // Each of 4,999 keys is written two or three times.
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

/// Checks that a hint with a lower epoch, or for another keyspace, is ignored, and that the watch wins once
/// it has caught up.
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
    regions.flush_changes();
    assert_eq!((at(b"02"), at(b"00")), ((1, 3, 2), (1, 3, 2)));
    // Simulate a late response from before the merge.
    let range = KeyRange {
        keyspace_id: router.initial_keyspace.id,
        start: b"01".to_vec(),
        end: b"25".to_vec(),
        hashed: false,
    };
    let late = |epoch, keyspace_id| metasrv_proto::admin::Route {
        region_id: 5,
        epoch,
        range: Some(KeyRange { keyspace_id, ..range.clone() }),
        ..Default::default()
    };
    let asked = Route { epoch: 1, ..router.locate(b"02").unwrap() };
    for named in [late(2, router.initial_keyspace.id), late(9, router.initial_keyspace.id + 1)] {
        router.record_hint(&asked, &metasrv_proto::key::refusal(String::new(), &named));
        assert_eq!(at(b"02"), (1, 3, 2), "{named:?}");
    }
}

/// Checks that a call never reports "not executed" after an attempt with an unknown outcome.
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

/// Returns the status of a request whose stream the server resets with this HTTP/2 error code.
async fn status_after_reset(reason: u8) -> Status {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let serve = async {
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await.unwrap();
        let (mut preface, mut header) = ([0; 24], [0; 9]);
        socket.read_exact(&mut preface).await.unwrap();
        while header[3] != HEADERS {
            socket.read_exact(&mut header).await.unwrap();
            socket.read_exact(&mut vec![0; header[2].into()]).await.unwrap();
        }
        socket.write_all(&[0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, reason]).await.unwrap();
        socket
    };
    let mut client = KeyValueClient::new(endpoint.connect_lazy());
    tokio::join!(client.get(GetRequest::default()), serve).0.unwrap_err()
}

#[tokio::test]
async fn a_broken_connection_is_retried_whatever_its_status_code() {
    let (_regions, router) = Regions::new(false, &[]);
    let once = |status: &Status| {
        let mut first = Some(status.clone());
        move |_: Route| std::future::ready(first.take().map_or(Ok(()), Err))
    };
    for (reason, code) in [(8, Code::Cancelled), (2, Code::Internal)] {
        let broken = status_after_reset(reason).await;
        assert_eq!(broken.code(), code);
        router.call_idempotent(b"a", LIMIT, once(&broken)).await.unwrap();
        let mut read = once(&broken);
        router.read(b"a", Duration::ZERO, LIMIT, |route, _| read(route)).await.unwrap();
        router.call(b"a", LIMIT, once(&broken)).await.unwrap_err();
        let from_datanode = Status::new(code, "no");
        router.call_idempotent(b"a", LIMIT, once(&from_datanode)).await.unwrap_err();
    }
}

/// Checks that the futures of `call` and `call_idempotent` are `Send`, so that servers can run them in
/// spawned tasks.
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

/// Checks that a hung region and a region without a writer do not delay calls to other regions, and that at
/// most 256 calls wait per region.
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
    let within = RESPONSE_DELAY + Duration::from_millis(5 + 1);
    assert!(others.iter().all(|(ended, after)| ended.is_ok() && *after <= within), "{slowest:?}");
}

#[tokio::test(start_paused = true)]
async fn a_router_ignores_another_keyspace_that_has_got_its_id() {
    let (_regions, orders) = Regions::new(true, &bounds(true));
    let jobs = crate::Router::new("jobs", orders.initial_keyspace.id, true, &orders.routes);
    assert!(orders.locate(b"a").is_some() && jobs.locate(b"a").is_none());
}
