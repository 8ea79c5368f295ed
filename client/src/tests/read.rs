//! Tests of reads at followers, with virtual time and scripted datanodes. No metasrv is reachable in them.

use std::collections::{BTreeMap, HashMap};
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::admin::{self, KeyRange, WatchRoutesResponse};
use metasrv_proto::key::refusal;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::fake_regions::{LIMIT, Regions, bounds};
use crate::route_cache::SharedRoutes;
use crate::{CallError, Route, RouteCache, Router};

const AGE: Duration = Duration::from_secs(5);

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The behaviour of a datanode. Without one, a datanode responds after 1 ms.
#[derive(Clone, Copy)]
enum Fault {
    Fails(Code),
    Hangs,
    Takes(Duration),
}

/// Regions 1 to 3, with the keys `[1]` to `[3]`. Datanode 1 leads them, and datanodes 2 and 3 follow. Datanode
/// N is in zone `zN`.
struct Cluster {
    router: Router,
    watch: Arc<SharedRoutes>,
    faults: Mutex<HashMap<u64, Fault>>,
    /// The datanode of each attempt.
    attempts: Mutex<Vec<u64>>,
}

fn route(region: u8, epoch: u64, leader: u64, followers: &[u64]) -> admin::Route {
    let follower = |node: &u64| admin::RouteFollower {
        node_id: *node,
        node_addr: format!("n{node}:1"),
        zone: format!("z{node}"),
        tails: true,
    };
    admin::Route {
        region_id: region.into(),
        node_id: leader,
        node_addr: format!("n{leader}:1"),
        zone: format!("z{leader}"),
        epoch,
        followers: followers.iter().map(follower).collect(),
        range: Some(KeyRange { keyspace_id: 9, start: vec![region], end: vec![region + 1], hashed: false }),
        ..Default::default()
    }
}

impl Cluster {
    fn new() -> Cluster {
        let (cache, watch) = RouteCache::for_test();
        let changed = (1..=3).map(|region| route(region, 1, 1, &[2, 3])).collect();
        let all = WatchRoutesResponse {
            revision: 1,
            snapshot: true,
            complete: true,
            changed,
            ..Default::default()
        };
        watch.apply(all).unwrap();
        let router = Router::new("orders", 9, false, &cache);
        Cluster { router, watch, faults: Mutex::default(), attempts: Mutex::default() }
    }

    fn publish(&self, route: admin::Route) {
        let change =
            WatchRoutesResponse { revision: 2, complete: true, changed: vec![route], ..Default::default() };
        self.watch.apply(change).unwrap();
    }

    /// Replaces the faults of all datanodes.
    fn set_faults(&self, faults: &[(u64, Fault)]) {
        *self.faults.lock() = faults.iter().copied().collect();
    }

    /// Returns the id of the datanode that served the request.
    async fn serve(&self, to: Route) -> Result<u64, Status> {
        assert_eq!(*to.node_addr, format!("n{}:1", to.node_id));
        self.attempts.lock().push(to.node_id);
        let fault = self.faults.lock().get(&to.node_id).copied();
        match fault.unwrap_or(Fault::Takes(ms(1))) {
            Fault::Fails(code) => return Err(Status::new(code, "scripted")),
            Fault::Hangs => pending().await,
            Fault::Takes(time) => sleep(time).await,
        }
        Ok(to.node_id)
    }

    async fn read(&self, region: u8) -> Result<u64, CallError> {
        self.router.read(&[region], AGE, LIMIT, async |to, _| self.serve(to).await).await
    }

    /// Reads a region `reads` times, and counts the results by datanode.
    async fn served(&self, region: u8, reads: usize) -> Vec<(u64, usize)> {
        let mut counts = BTreeMap::new();
        for _ in 0..reads {
            *counts.entry(self.read(region).await.unwrap()).or_default() += 1;
        }
        counts.into_iter().collect()
    }

    fn attempts_at(&self, node: u64) -> usize {
        self.attempts.lock().iter().filter(|at| **at == node).count()
    }
}

/// Three regions are read in turn, which would pin each to one copy if they shared a counter.
#[tokio::test(start_paused = true)]
async fn each_copy_of_each_region_serves_an_equal_share() {
    let cluster = Cluster::new();
    let mut counts: HashMap<(u8, u64), usize> = HashMap::new();
    for region in (1..=3).cycle().take(90) {
        *counts.entry((region, cluster.read(region).await.unwrap())).or_default() += 1;
    }
    assert!(counts.len() == 9 && counts.values().all(|count| *count == 10), "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn reads_stay_in_the_callers_zone_while_its_copy_works() {
    let mut cluster = Cluster::new();
    for node in 1..=3 {
        cluster.router = cluster.router.in_zone(&format!("z{node}"));
        assert_eq!(cluster.served(1, 6).await, [(node, 6)]);
        let by_id = cluster.router.routes.read(1, AGE, LIMIT, async |to, _| cluster.serve(to).await).await;
        assert_eq!(by_id.unwrap(), node);
    }
    cluster.set_faults(&[(3, Fault::Fails(Code::Unavailable))]);
    assert_eq!(cluster.served(1, 6).await, [(1, 3), (2, 3)]);
    cluster.router = cluster.router.in_zone("elsewhere");
    assert_eq!(cluster.served(1, 6).await, [(1, 3), (2, 3)]);
}

#[tokio::test(start_paused = true)]
async fn only_copies_that_can_serve_are_tried_and_writes_go_to_the_leader() {
    let cluster = Cluster::new();
    let mut changed = route(1, 1, 1, &[4, 2, 3]);
    changed.followers[0].tails = false;
    changed.followers[2].node_addr.clear();
    cluster.publish(changed.clone());
    assert_eq!(cluster.served(1, 6).await, [(1, 3), (2, 3)]);
    for _ in 0..3 {
        let written = cluster.router.call_idempotent(&[1], LIMIT, |to| cluster.serve(to)).await;
        assert_eq!(written.unwrap(), 1);
    }
    cluster.publish(admin::Route { state: admin::RouteState::LeaderEnded.into(), ..changed });
    assert_eq!(cluster.served(1, 6).await, [(2, 6)]);
    cluster.publish(route(1, 1, 1, &[]));
    assert_eq!(cluster.served(1, 6).await, [(1, 6)]);
}

/// A refusal concerns one region, and a broken connection the whole datanode.
#[tokio::test(start_paused = true)]
async fn a_copy_that_fails_costs_no_time_and_is_avoided_for_a_second() {
    for (code, other_region) in [(Code::FailedPrecondition, 3), (Code::Unavailable, 2), (Code::Cancelled, 2)]
    {
        let (cluster, began) = (Cluster::new(), Instant::now());
        cluster.set_faults(&[(2, Fault::Fails(code))]);
        cluster.served(1, 30).await;
        assert_eq!((began.elapsed(), cluster.attempts_at(2)), (ms(30), 1), "{code:?}");
        cluster.set_faults(&[]);
        assert_eq!(cluster.served(2, 6).await.len(), other_region, "{code:?}");
        assert_eq!(cluster.served(1, 900).await, [(1, 450), (3, 450)]);
        sleep(ms(100)).await;
        assert_eq!(cluster.served(1, 30).await, [(1, 10), (2, 10), (3, 10)]);
    }
}

/// Ten readers run for 5 s. Each may meet the hung leader once, and after that only single probes do.
#[tokio::test(start_paused = true)]
async fn a_hung_datanode_delays_few_reads_and_those_briefly() {
    let (cluster, began) = (Cluster::new(), Instant::now());
    cluster.set_faults(&[(1, Fault::Hangs)]);
    let reader = async |reader: u8| {
        while began.elapsed() < ms(5_000) {
            let sent = Instant::now();
            cluster.read(reader % 3 + 1).await.unwrap();
            assert!(sent.elapsed() <= ms(21), "{:?}", sent.elapsed());
            sleep(ms(5)).await;
        }
    };
    join_all((0..10).map(reader)).await;
    assert!((5..=20).contains(&cluster.attempts_at(1)), "{}", cluster.attempts_at(1));
    cluster.set_faults(&[]);
    sleep(ms(1_000)).await;
    assert_eq!(cluster.served(1, 30).await, [(1, 10), (2, 10), (3, 10)]);
}

/// During a failover the followers refuse for a moment, while the old leader still hangs.
#[tokio::test(start_paused = true)]
async fn refusing_copies_are_retried_while_another_attempt_hangs() {
    let (cluster, began) = (Cluster::new(), Instant::now());
    let refuses = Fault::Fails(Code::FailedPrecondition);
    cluster.set_faults(&[(1, Fault::Hangs), (2, refuses), (3, refuses)]);
    let recover = async {
        sleep(ms(500)).await;
        cluster.set_faults(&[(1, Fault::Hangs), (2, refuses)]);
    };
    assert_eq!(tokio::join!(cluster.read(1), recover).0.unwrap(), 3);
    assert!(began.elapsed() <= ms(601), "{:?}", began.elapsed());
    assert!(cluster.attempts_at(1) == 1 && cluster.attempts_at(2) <= 12, "{:?}", cluster.attempts);
}

#[tokio::test(start_paused = true)]
async fn a_read_without_followers_leaves_a_hung_leader_after_a_failover() {
    let cluster = Cluster::new();
    cluster.publish(route(1, 1, 1, &[]));
    cluster.set_faults(&[(1, Fault::Hangs)]);
    let fail_over = async {
        sleep(ms(500)).await;
        cluster.publish(route(1, 2, 2, &[]));
    };
    assert_eq!(tokio::join!(cluster.read(1), fail_over).0.unwrap(), 2);
    assert_eq!(*cluster.attempts.lock(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn reads_that_are_always_slow_are_soon_sent_only_once() {
    let cluster = Cluster::new();
    cluster.set_faults(&[1, 2, 3].map(|node| (node, Fault::Takes(ms(300)))));
    cluster.served(1, 10).await;
    cluster.attempts.lock().clear();
    assert_eq!(cluster.served(1, 90).await, [(1, 30), (2, 30), (3, 30)]);
    assert_eq!(cluster.attempts.lock().len(), 90);
}

#[tokio::test(start_paused = true)]
async fn a_read_that_no_copy_serves_ends_within_its_limit() {
    for (fault, code, most_attempts) in [
        (Fault::Hangs, Code::DeadlineExceeded, 3),
        (Fault::Fails(Code::NotFound), Code::NotFound, 1),
        (Fault::Fails(Code::Unavailable), Code::Unavailable, 330),
        (Fault::Fails(Code::FailedPrecondition), Code::Aborted, 330),
    ] {
        let (cluster, began) = (Cluster::new(), Instant::now());
        cluster.set_faults(&[1, 2, 3].map(|node| (node, fault)));
        assert_eq!(Status::from(cluster.read(1).await.unwrap_err()).code(), code);
        assert!(began.elapsed() <= LIMIT && cluster.attempts.lock().len() <= most_attempts, "{code:?}");
    }
    let unknown = Cluster::new().read(7).await;
    assert!(matches!(unknown, Err(CallError::TimedOut { .. })), "{unknown:?}");
}

/// The read runs in a spawned task, which also checks that its future is `Send`.
#[tokio::test(start_paused = true)]
async fn a_read_follows_the_hint_of_a_leader() {
    let (regions, router) = Regions::new(false, &bounds(false));
    regions.split(b"01");
    let read = tokio::spawn(async move {
        router.read(b"02", AGE, LIMIT, async |to, _| regions.put(to, vec![b"02".to_vec()]).await).await
    });
    assert_eq!(read.await.unwrap().unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_hint_of_a_follower_does_not_redirect_writes() {
    let router = Cluster::new().router.in_zone("z2");
    let hint = admin::Route { region_id: 8, node_addr: String::new(), ..route(1, 2, 0, &[]) };
    let call =
        |to: Route, _| ready(if to.node_id == 2 { Err(refusal(String::new(), &hint)) } else { Ok(()) });
    router.read(&[1], AGE, LIMIT, call).await.unwrap();
    assert_eq!(router.locate(&[1]).map(|route| (route.region_id, route.node_id)), Some((1, 1)));
}

/// Returns the age that a read of `router` sends now.
async fn sent_age(router: &Router) -> Duration {
    router.read(&[2], AGE, LIMIT, |_, age| ready(Ok(age))).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_tracking_router_reads_with_less_than_the_time_since_its_write() {
    let plain = Cluster::new().router;
    let session = plain.tracking_writes();
    assert_eq!(sent_age(&session).await, AGE);
    let write = async |_| {
        sleep(ms(700)).await;
        Ok(())
    };
    plain.call(&[1], LIMIT, write).await.unwrap();
    session.clone().call(&[1], LIMIT, write).await.unwrap();
    assert_eq!(sent_age(&session).await, Duration::ZERO, "the time counts from the end of the write");
    assert_eq!((sent_age(&plain).await, sent_age(&session.tracking_writes()).await), (AGE, AGE));
    sleep(ms(110)).await;
    assert_eq!(sent_age(&session.in_zone("z2")).await, ms(107));
    let mut ages = Vec::new();
    let hang_once = |_, age| {
        ages.push(age);
        sleep_then_succeed(if ages.len() == 1 { LIMIT } else { Duration::ZERO })
    };
    session.read(&[1], AGE, LIMIT, hang_once).await.unwrap();
    assert_eq!(ages, [ms(107), ms(127)], "each attempt has its own age");
    sleep(AGE).await;
    assert_eq!(sent_age(&session).await, AGE);
}

async fn sleep_then_succeed(time: Duration) -> Result<(), Status> {
    sleep(time).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn every_call_that_may_have_written_is_tracked() {
    let sessions = [(); 4].map(|()| Cluster::new().router.tracking_writes());
    let [lost, cancelled, idempotent, many] = &sessions;
    lost.call(&[1], LIMIT, |_| ready(Err::<(), _>(Status::unavailable("lost")))).await.unwrap_err();
    assert_eq!(sent_age(lost).await, Duration::ZERO);
    timeout(ms(100), cancelled.call(&[1], LIMIT, |_| sleep_then_succeed(LIMIT))).await.unwrap_err();
    assert_eq!(sent_age(cancelled).await, Duration::ZERO);
    idempotent.call_idempotent(&[1], LIMIT, |_| sleep_then_succeed(ms(100))).await.unwrap();
    assert_eq!(sent_age(idempotent).await, Duration::ZERO);
    many.call_many(&[[1], [2]], LIMIT, |_, _| sleep_then_succeed(ms(100))).await;
    assert_eq!(sent_age(many).await, Duration::ZERO);
}
