//! Tests the leader against an in-memory store with virtual time: which processes are recorded or must wait,
//! which epochs are raised, and what a successor inherits.

mod dropped;
mod expected;
mod inherited;
mod installation;
mod mirror;
mod opening;
mod restore;
mod settling;

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{Fence, NodeKey, RegionId, Role, Term};
use metasrv_core::lease::LeadershipLease;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    CandidateRecord, GivenUpRegion, NodeLeaseRecord, NodeRecord, RegionOutcome, RouteRecord, TermRecord,
};
use metasrv_store::schema::record::{decode, encode};
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Change, Compare, Outcome, Record, Store, Txn};
use tokio::task::JoinSet;

use super::*;
use crate::testing::*;

async fn lead(store: &Arc<MemoryStore>) -> (Arc<Leader>, JoinSet<()>) {
    let candidate = candidate(store);
    let now = candidate.clock.now();
    start(win(store, candidate).await.unwrap_or_else(|error| panic!("{error}")), now)
}

/// Starts a term without a control loop.
pub(crate) fn start(prepared: PreparedTerm, now: BootTime) -> (Arc<Leader>, JoinSet<()>) {
    let StartedLeader { leader, tasks, .. } = prepared.lead(now);
    (leader, tasks)
}

#[tokio::test(start_paused = true)]
async fn a_process_is_recorded_before_it_is_granted_anything() {
    let store = Arc::new(MemoryStore::default());
    routes(&store, 1, 1..4).await;
    let (leader, _tasks) = lead(&store).await;
    assert!(
        grant(&leader, &node(1), process(7), reported(1..4, 3)).is_none(),
        "granted before it was recorded"
    );
    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Current);
    let record: NodeRecord = stored(&store, keys().node(&node(1))).await;
    assert_eq!((record.node_epoch, record.incarnation_nonce), (7, 7));
    let granted = grant(&leader, &node(1), process(7), reported(1..4, 3)).unwrap();
    assert_eq!(granted.renewed, reported(1..4, 3));
    assert!(grant(&leader, &node(1), process(8), reported(1..4, 3)).is_none(), "another process");
    leader.leadership().stop_granting();
    assert!(
        grant(&leader, &node(1), process(7), reported(1..4, 3)).is_none(),
        "granted after it had stopped"
    );
}

#[tokio::test(start_paused = true)]
async fn an_open_is_repeated_at_once_after_its_stream_has_ended() {
    let store = Arc::new(MemoryStore::default());
    routes(&store, 1, 1..3).await;
    let (leader, _tasks) = lead(&store).await;
    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Current);
    let to_open = || grant(&leader, &node(1), process(7), Vec::new()).unwrap().to_open;
    assert_eq!((to_open(), to_open()), (reported(1..3, 3), Vec::new()));
    leader.reports().on_disconnect(&node(1));
    assert_eq!(to_open(), reported(1..3, 3));
}

#[tokio::test(start_paused = true)]
async fn a_route_passes_an_epoch_that_its_storage_keeps_refusing() {
    let store = Arc::new(MemoryStore::default());
    routes(&store, 1, 1..2).await;
    let (leader, _tasks) = lead(&store).await;
    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Current);
    let error = "another process has opened the region under epoch 3".to_owned();
    let refused = [RegionOutcome { region_id: 1, storage_epoch: 3, error, ..RegionOutcome::default() }];
    for is_repeated in [false, true] {
        leader.opener().record_open_outcomes(&node(1), process(7), &refused);
        tokio::time::sleep(Duration::from_millis(100)).await;
        let route: RouteRecord = stored(&store, keys().region(RegionId(1))).await;
        assert_eq!(route.epoch > 3, is_repeated);
    }
}

#[tokio::test(start_paused = true)]
async fn a_successor_gets_a_region_that_its_predecessor_has_given_up() {
    let store = Arc::new(MemoryStore::default());
    routes(&store, 1, 1..2).await;
    let (leader, _tasks) = lead(&store).await;
    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Current);
    assert_eq!(grant(&leader, &node(1), process(7), reported(1..2, 3)).unwrap().renewed.len(), 1);
    let given_up = [GivenUpRegion { region_id: 1, epoch: 3, why: "the disk has failed".to_owned() }];
    leader.leases().record_given_up(&mut leader.nodes().lock(&node(1)).unwrap(), process(7), &given_up);
    while identify(&leader, 1, 8).await != ProcessStatus::Current {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(grant(&leader, &node(1), process(8), Vec::new()).unwrap().to_open, reported(1..2, 4));
    assert_eq!(grant(&leader, &node(1), process(8), reported(1..2, 4)).unwrap().renewed, reported(1..2, 4));
}

#[tokio::test(start_paused = true)]
async fn a_successor_waits_for_the_lease_and_gets_raised_epochs() {
    let store = Arc::new(MemoryStore::default());
    routes(&store, 1, 1..301).await;
    let (leader, _tasks) = lead(&store).await;
    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Current);
    assert!(grant(&leader, &node(1), process(7), reported(1..301, 3)).is_some());
    let granted_at = leader.clock().now();
    assert_eq!(identify(&leader, 1, 8).await, ProcessStatus::Waiting);
    assert!(grant(&leader, &node(1), process(7), reported(1..301, 3)).is_none(), "the predecessor is done");
    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Stale(8));
    while identify(&leader, 1, 8).await != ProcessStatus::Current {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(leader.clock().now().since(granted_at) >= leader.leadership().timing().grant_wait());
    for region in 1..301 {
        let route: RouteRecord = stored(&store, keys().region(RegionId(region))).await;
        assert_eq!(route.epoch, 4);
    }
    let granted = grant(&leader, &node(1), process(8), reported(1..301, 3)).unwrap();
    assert_eq!((granted.renewed, granted.to_open), (vec![], reported(1..301, 4)), "opened anew, not renewed");
}

#[tokio::test(start_paused = true)]
async fn many_nodes_are_recorded_and_one_with_a_meddled_record_holds_nobody_up() {
    let store = Arc::new(MemoryStore::default());
    let (leader, _tasks) = lead(&store).await;
    // Simulate an external write of a node record that names a newer process than the running one.
    let meddled = NodeRecord { node_epoch: 9, incarnation_nonce: 9, ..NodeRecord::default() };
    write(&store, Change::Put { key: keys().node(&node(5)), value: encode(&meddled) }).await;
    let all = async || {
        let asked = (1..=300).map(|id| identify(&leader, id, 7));
        futures_util::future::join_all(asked).await
    };
    let first = all().await;
    assert!(first.contains(&ProcessStatus::Current), "nobody at all was recorded");
    let second = all().await;
    for (id, identity) in (1..=300).zip(second) {
        let expected = if id == 5 { ProcessStatus::Stale(9) } else { ProcessStatus::Current };
        assert_eq!(identity, expected, "node {id}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_ahead_of_its_routes_proves_a_rollback() {
    let store = Arc::new(MemoryStore::default());
    routes(&store, 1, 1..3).await;
    let (leader, _tasks) = lead(&store).await;
    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Current);
    let granted = grant(&leader, &node(1), process(7), reported(1..3, 10)).unwrap();
    assert_eq!(granted.renewed, [], "renewed under an epoch that is not committed");
    assert!(leader.leadership().hold().is_for_rollback(leader.clock().now()));
    let evidence = &leader.recovery().status().rollback;
    assert!(evidence.proof.is_some() && evidence.epoch.0 == 10);
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_fence_is_gone_records_nobody_and_ends() {
    let store = Arc::new(MemoryStore::default());
    let (leader, _tasks) = lead(&store).await;
    write(&store, Change::Delete { key: keys().embedded_fence() }).await;
    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Waiting);
    assert!(!leader.leadership().leads(leader.clock().now()));
    assert_eq!(store.get(&keys().node(&node(1))).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_successor_waits_by_how_its_predecessor_ended() {
    let store = Arc::new(MemoryStore::default());
    let waits = |leader: &Leader| leader.leadership().old_leases_remaining(leader.clock().now());
    let (first, _tasks) = lead(&store).await;
    assert_eq!(waits(&first), Duration::ZERO);
    first.end();
    let (second, _tasks) = lead(&store).await;
    assert_eq!(
        (second.leadership().term(), waits(&second)),
        (Term(2), first.leadership().timing().takeover_wait())
    );
    // The second leader resigns before its wait ends, so the first leader's leases may still be valid.
    second.end();
    let (fence, own) = second.writer().resignation_record().await;
    let resigned = resign(store.as_ref(), &keys(), &fence, own, None).await;
    assert!(matches!(resigned, Resignation::Done), "{resigned:?}");
    let (third, _tasks) = lead(&store).await;
    assert_eq!(waits(&third), first.leadership().timing().takeover_wait());
    tokio::time::sleep(first.leadership().timing().takeover_wait() + Duration::from_millis(100)).await;
    let record: TermRecord = stored(&store, keys().term_record(Term(3))).await;
    assert_eq!(record.settled_below, 3, "it is recorded that earlier terms are over");
    third.end();
    let (fence, own) = third.writer().resignation_record().await;
    resign(store.as_ref(), &keys(), &fence, own, None).await;
    let (fourth, _tasks) = lead(&store).await;
    assert_eq!(waits(&fourth), first.leadership().timing().grant_wait(), "only what the third granted");
    let resigned_twice = resign(store.as_ref(), &keys(), &fence, None, None).await;
    assert!(matches!(resigned_twice, Resignation::FenceGone), "{resigned_twice:?}");
}

#[tokio::test(start_paused = true)]
async fn a_node_known_from_its_lease_alone_is_known_but_holds_nothing() {
    let store = Arc::new(MemoryStore::default());
    let lease =
        NodeLeaseRecord { addr: "h:1".to_owned(), node_epoch: 7, term: 1, ..NodeLeaseRecord::default() };
    write(&store, Change::Put { key: keys().lease(&node(1)), value: encode(&lease) }).await;
    write(&store, Change::Put { key: keys().lease(&node(2)), value: b"garbage".to_vec() }).await;
    let (leader, _tasks) = lead(&store).await;
    {
        let known = leader.nodes().get(&node(1)).unwrap();
        assert_eq!((known.labels.addr(), known.labels.sender().map(|it| it.epoch)), ("h:1", Some(7)));
        assert_eq!(known.process.current(), None, "nothing may be granted to it before it is recorded");
    }
    // A heartbeat replaces the node's lease record, whether or not that was readable.
    for id in [1, 2] {
        leader.reports().on_heartbeat(&node(id), Some(process(7)), "h:2", None, leader.clock().now(), 1);
    }
    leader.writer().drain(TIMEOUT).await;
    for id in [1, 2] {
        let record: NodeLeaseRecord = stored(&store, keys().lease(&node(id))).await;
        assert_eq!((record.addr.as_str(), record.term), ("h:2", 1));
    }
}

#[tokio::test(start_paused = true)]
async fn frontends_are_known_to_the_next_leader_and_forgotten_when_they_left_or_did_not_come_back() {
    let store = Arc::new(MemoryStore::default());
    let frontend = |id| NodeKey { role: Role::Frontend, ..node(id) };
    let heard = |leader: &Leader, key: NodeKey| {
        leader.reports().on_heartbeat(&key, None, "h:1", None, leader.clock().now(), 1);
    };
    let leased = async || store.list(&keys().leases()).await.unwrap().records.len();
    let (first, _tasks) = lead(&store).await;
    let ids: Vec<NodeKey> = (0..4).map(|_| frontend(first.reports().allocate_frontend_id().0)).collect();
    for key in ids.iter().chain([&node(1)]) {
        heard(&first, *key);
    }
    first.writer().drain(TIMEOUT).await;
    assert_eq!(leased().await, 5);
    for key in [ids[3], node(1)] {
        first.reports().on_disconnect(&key);
    }
    first.writer().drain(TIMEOUT).await;
    assert_eq!(leased().await, 4, "the frontend that left is forgotten, the datanode is not");
    first.end();
    first.reports().on_disconnect(&ids[2]);
    let (second, _tasks) = lead(&store).await;
    assert_eq!(second.nodes().len(), 4, "streams that ended with the term are no reason to forget");
    heard(&second, ids[0]);
    tokio::time::sleep(second.leadership().timing().takeover_wait() + Duration::from_secs(1)).await;
    assert_eq!(second.nodes().len(), 2, "those that did not come back are forgotten");
    assert!(second.nodes().contains_key(&ids[0]) && second.nodes().contains_key(&node(1)));
    assert_eq!(leased().await, 2);
}

#[tokio::test(start_paused = true)]
async fn what_cannot_be_understood_is_not_led() {
    let later = |key: String| Change::Put { key, value: vec![3, 8, 1] };
    let garbage = |key: String| Change::Put { key, value: b"garbage".to_vec() };
    for change in [
        later(keys().region(RegionId(1))),
        later(keys().node(&node(1))),
        later(keys().term_current()),
        later(keys().installation()),
        later(keys().region_sequence()),
        // Corruption of these two records is fatal, because no other record identifies the term or the
        // installation.
        garbage(keys().term_current()),
        garbage(keys().installation()),
    ] {
        let store = Arc::new(MemoryStore::default());
        write(&store, change.clone()).await;
        assert!(win(&store, candidate(&store)).await.is_err(), "led in spite of {change:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn taking_over_publishes_the_term_in_the_key_and_keeps_the_fence() {
    let store = Arc::new(MemoryStore::default());
    let (leader, _tasks) = lead(&store).await;
    let compare = Compare::CreateRevision {
        key: leader.leadership().fence().key.clone(),
        revision: leader.leadership().fence().create_revision,
    };
    let found: Option<Record> = store.get(&leader.leadership().fence().key).await.unwrap();
    assert!(compare.holds(found.as_ref()), "taking over changed the fence itself");
    let published: CandidateRecord = decode(&found.unwrap()).unwrap();
    assert_eq!(published.term, leader.leadership().term().0, "the key says which term is led");
}
