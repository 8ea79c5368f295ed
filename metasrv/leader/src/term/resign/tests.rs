//! Tests that a handover ends one term and begins the next atomically. The next leader must get exactly one
//! term and wait long enough, even if the successor dies, the election queue changes or the store's reply is
//! lost.
//!
//! The candidates use virtual time and an in-memory store with fault injection.

use std::sync::Arc;

use async_trait::async_trait;
use metasrv_core::lease::LeadershipLease;
use metasrv_core::older_leases::unrecorded_wait;
use metasrv_core::time::BootTime;
use metasrv_core::timing::{Timing, grant_wait};
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Outcome, Page};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::*;
use crate::testing::{keys, write};
use crate::{Candidate, Leader, Resignation, hand_over, resign, take_over};

const LEASE: Duration = Duration::from_secs(5);

/// A fault to inject into the next transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
enum CommitFault {
    /// The request is lost, and the transaction is not applied.
    RequestLost,
    /// The transaction is applied, but the reply is lost.
    AnswerLost,
    /// The transaction is rejected because the store is out of space.
    Full,
}

/// An in-memory store that can inject a fault into its next transaction.
#[derive(Default)]
struct FaultInjectingStore {
    inner: MemoryStore,
    fault: Mutex<Option<CommitFault>>,
}

#[async_trait]
impl Store for FaultInjectingStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.inner.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        self.inner.list(prefix).await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        let unknown = || StoreError::Unknown { operation: "commit", why: "lost".to_owned() };
        let fate = self.fault.lock().take();
        match fate {
            None => self.inner.commit(txn).await,
            Some(CommitFault::RequestLost) => Err(unknown()),
            Some(CommitFault::AnswerLost) => self.inner.commit(txn).await.and(Err(unknown())),
            Some(CommitFault::Full) => Err(StoreError::OutOfSpace),
        }
    }
}

/// A candidate with a key in the election queue.
struct QueuedReplica {
    candidate: Candidate,
    fence: Fence,
}

/// Adds the candidates `a`, `b` and `c` to the election queue, in that order.
async fn three_candidates(store: &Arc<FaultInjectingStore>) -> [QueuedReplica; 3] {
    [
        QueuedReplica::enqueue(store, "a").await,
        QueuedReplica::enqueue(store, "b").await,
        QueuedReplica::enqueue(store, "c").await,
    ]
}

impl QueuedReplica {
    async fn enqueue(store: &Arc<FaultInjectingStore>, name: &str) -> QueuedReplica {
        QueuedReplica::enqueue_with(store, name, |_| {}).await
    }

    async fn enqueue_with(
        store: &Arc<FaultInjectingStore>,
        name: &str,
        alter: impl FnOnce(&mut CandidateRecord),
    ) -> QueuedReplica {
        let mut record = CandidateRecord {
            name: name.to_owned(),
            addr: format!("{name}:1"),
            election_ttl_ms: 5_000,
            region_lease_ms: 5_000,
            ..CandidateRecord::default()
        };
        alter(&mut record);
        let key = format!("{}/{name}", keys().election());
        let put = Change::Put { key: key.clone(), value: record::encode(&record) };
        let create_revision = write(&store.inner, put).await;
        let candidate = Candidate::fresh(record, store.clone(), keys());
        QueuedReplica { candidate, fence: Fence { key, create_revision } }
    }

    async fn leave(&self, store: &FaultInjectingStore) {
        write(&store.inner, Change::Delete { key: self.fence.key.clone() }).await;
    }

    async fn lead(&self) -> (Arc<Leader>, JoinSet<()>) {
        let lease = Arc::new(LeadershipLease::new(BootTime::MAX, LEASE));
        let prepared = take_over(self.candidate.clone(), self.fence.clone(), lease, None).await;
        crate::tests::start(prepared.unwrap_or_else(|error| panic!("{error}")), self.candidate.clock.now())
    }

    async fn prepare(&self) -> Result<NextTerm, SuccessionError> {
        NextTerm::prepare(self.candidate.store.as_ref(), &keys(), &self.fence.key).await
    }

    async fn resign(&self, leader: &Leader, next: Option<&NextTerm>) -> Resignation {
        leader.leadership().stop_granting();
        let (fence, own) = leader.writer().resignation_record().await;
        leader.end();
        resign(self.candidate.store.as_ref(), &keys(), &fence, own, next).await
    }
}

async fn record_of(store: &FaultInjectingStore, term: u64) -> (TermRecord, i64) {
    let stored = store.get(&keys().term_record(Term(term))).await.unwrap().unwrap();
    (record::decode(&stored).unwrap(), stored.mod_revision)
}

fn remaining_wait(leader: &Leader) -> Duration {
    leader.leadership().old_leases_remaining(leader.clock().now())
}

fn full_takeover_wait() -> Duration {
    Timing::default().takeover_wait()
}

#[tokio::test(start_paused = true)]
async fn the_successors_term_begins_in_the_transaction_that_ends_its_predecessors() {
    let store = Arc::new(FaultInjectingStore::default());
    let (a, b) = (QueuedReplica::enqueue(&store, "a").await, QueuedReplica::enqueue(&store, "b").await);
    let _c = QueuedReplica::enqueue(&store, "c").await;
    let (first, _tasks) = a.lead().await;
    let next = a.prepare().await.unwrap();
    assert_eq!((next.name.as_str(), next.term), ("b", Term(2)));
    assert!(matches!(a.resign(&first, Some(&next)).await, Resignation::HandedOver));

    let queue = store.list(&keys().election()).await.unwrap();
    let (ended, begun) = (record_of(&store, 1).await, record_of(&store, 2).await);
    assert!(ended.0.resigned && !begun.0.resigned && !begun.0.reserved);
    assert_eq!(
        (begun.0.name.as_str(), begun.0.election_ttl_ms, begun.0.region_lease_ms),
        ("b", 5_000, 5_000)
    );
    let [key_of_b, key_of_c] = &queue.records[..] else { panic!("{queue:?}") };
    let (in_b, in_c): (CandidateRecord, CandidateRecord) =
        (record::decode(key_of_b).unwrap(), record::decode(key_of_c).unwrap());
    assert_eq!((in_b.term, in_b.name.as_str(), in_c.term), (2, "b", 0));
    assert_eq!((ended.1, begun.1, key_of_b.mod_revision), (queue.revision, queue.revision, queue.revision));

    let (second, _tasks) = b.lead().await;
    assert_eq!(
        (second.leadership().term(), remaining_wait(&second)),
        (Term(2), grant_wait(LEASE)),
        "the first resigned"
    );
    assert_eq!(store.list("").await.unwrap().revision, queue.revision, "nothing had to be written to lead");
}

#[tokio::test(start_paused = true)]
async fn a_successor_that_dies_then_costs_its_term_and_holds_nobody_up() {
    let store = Arc::new(FaultInjectingStore::default());
    let [a, b, c] = three_candidates(&store).await;
    let (first, _tasks) = a.lead().await;
    let next = a.prepare().await.unwrap();
    assert!(matches!(a.resign(&first, Some(&next)).await, Resignation::HandedOver));
    b.leave(&store).await;
    let (third, _tasks) = c.lead().await;
    assert_eq!(
        (third.leadership().term(), remaining_wait(&third)),
        (Term(3), full_takeover_wait()),
        "the second may have been led"
    );
}

#[tokio::test(start_paused = true)]
async fn a_queue_or_terms_that_changed_meanwhile_cost_the_succession_and_not_the_resignation() {
    for case in ["gone", "again", "reserved", "counted"] {
        let store = Arc::new(FaultInjectingStore::default());
        let [a, b, c] = three_candidates(&store).await;
        let (first, _tasks) = a.lead().await;
        let next = a.prepare().await.unwrap();
        let successor = match case {
            "gone" => {
                b.leave(&store).await;
                c
            }
            "again" => {
                // A candidate may campaign again with the same lease, but gets a new position in the queue.
                b.leave(&store).await;
                drop(QueuedReplica::enqueue(&store, "b").await);
                c
            }
            "reserved" => {
                let value =
                    record::encode(&CandidateRecord { reserved_term: 2, ..b.candidate.record.clone() });
                write(&store.inner, Change::Update { key: b.fence.key.clone(), value }).await;
                b
            }
            _ => {
                let value = record::encode(&metasrv_proto::admin::CounterRecord { value: 7 });
                write(&store.inner, Change::Put { key: keys().term_current(), value }).await;
                b
            }
        };
        // A standby that prepared the handover before the change gets a conflict and writes nothing.
        let before = store.list("").await.unwrap().revision;
        let too_late = hand_over(store.as_ref(), &keys(), &next.ends, None, &next).await;
        assert!(matches!(too_late, Resignation::Conflict), "{case}: {too_late:?}");
        assert_eq!(store.list("").await.unwrap().revision, before, "{case}");
        assert!(matches!(a.resign(&first, Some(&next)).await, Resignation::Done), "{case}");
        assert!(store.get(&a.fence.key).await.unwrap().is_none(), "{case}: it is still there");
        assert!(record_of(&store, 1).await.0.resigned, "{case}");
        let (second, _tasks) = successor.lead().await;
        let expected = if case == "counted" {
            (Term(8), unrecorded_wait(LEASE, LEASE))
        } else {
            (Term(2), grant_wait(LEASE))
        };
        assert_eq!((second.leadership().term(), remaining_wait(&second)), expected, "{case}");
    }
}

/// Checks that an unknown commit outcome neither leaves a term without a leader nor gives it to two, whether
/// or not the transaction was applied. The leader's lease is then revoked, as after every resignation.
#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_leads_to_one_term_either_way() {
    for (fate, in_key, wait) in
        [(CommitFault::AnswerLost, 2, grant_wait(LEASE)), (CommitFault::RequestLost, 0, full_takeover_wait())]
    {
        let store = Arc::new(FaultInjectingStore::default());
        let (a, b) = (QueuedReplica::enqueue(&store, "a").await, QueuedReplica::enqueue(&store, "b").await);
        let (first, _tasks) = a.lead().await;
        let next = a.prepare().await.unwrap();
        *store.fault.lock() = Some(fate.clone());
        assert!(matches!(a.resign(&first, Some(&next)).await, Resignation::Unknown(_)), "{fate:?}");
        a.leave(&store).await;
        let key = store.get(&b.fence.key).await.unwrap().unwrap();
        assert_eq!(record::decode::<CandidateRecord>(&key).unwrap().term, in_key, "{fate:?}");
        // A delayed copy of the request that arrives after the revocation must change nothing.
        let mut late = Txn::default();
        late.compares
            .push(Compare::CreateRevision { key: a.fence.key.clone(), revision: a.fence.create_revision });
        next.add_to(&mut late);
        assert!(matches!(store.commit(late).await, Ok(Outcome::Refused { .. })), "{fate:?}");
        let (second, _tasks) = b.lead().await;
        assert_eq!((second.leadership().term(), remaining_wait(&second)), (Term(2), wait), "{fate:?}");
    }
}

/// Checks that a winner begins a higher term if the handed-over one does not fit: either the winner grants
/// longer leases than the record states, or the term counter has moved past it.
#[tokio::test(start_paused = true)]
async fn a_begun_term_that_does_not_fit_is_passed_over() {
    for passed in [false, true] {
        let store = Arc::new(FaultInjectingStore::default());
        let (a, mut b) =
            (QueuedReplica::enqueue(&store, "a").await, QueuedReplica::enqueue(&store, "b").await);
        let (first, _tasks) = a.lead().await;
        let next = a.prepare().await.unwrap();
        assert!(matches!(a.resign(&first, Some(&next)).await, Resignation::HandedOver));
        if passed {
            let value = record::encode(&metasrv_proto::admin::CounterRecord { value: 3 });
            write(&store.inner, Change::Put { key: keys().term_current(), value }).await;
        } else {
            b.candidate.record.region_lease_ms = 60_000;
        }
        let (second, _tasks) = b.lead().await;
        assert_eq!(second.leadership().term(), Term(if passed { 4 } else { 3 }));
        let wait = if passed { unrecorded_wait(LEASE, LEASE) } else { full_takeover_wait() };
        assert_eq!(remaining_wait(&second), wait, "the term in between may have been led");
        let last = record_of(&store, second.leadership().term().0).await.0;
        assert_eq!(last.region_lease_ms, b.candidate.record.region_lease_ms);
    }
}

#[tokio::test(start_paused = true)]
async fn without_space_a_successor_has_its_reserved_term_and_no_other() {
    let store = Arc::new(FaultInjectingStore::default());
    let (a, b) = (QueuedReplica::enqueue(&store, "a").await, QueuedReplica::enqueue(&store, "b").await);
    let (first, _tasks) = a.lead().await;
    let next = a.prepare().await.unwrap();
    *store.fault.lock() = Some(CommitFault::Full);
    assert!(matches!(a.resign(&first, Some(&next)).await, Resignation::Unknown(StoreError::OutOfSpace)));
    assert!(store.get(&a.fence.key).await.unwrap().is_some(), "its release is what ends it");
    let key = store.get(&b.fence.key).await.unwrap().unwrap();
    assert_eq!(record::decode::<CandidateRecord>(&key).unwrap().term, 0);
}

/// Checks that adding the term to a successor's record preserves fields that the predecessor does not know.
#[test]
fn a_term_is_added_to_a_record_and_nothing_of_it_is_lost() {
    let known = CandidateRecord { name: "b".to_owned(), reserved_term: 7, term: 0, ..Default::default() };
    // An unknown protobuf field: number 100, encoded as a varint.
    let unknown = [0xa0, 0x06, 0x2a];
    let stored = [record::encode(&known), unknown.to_vec()].concat();
    let value = with_term(&stored, Term(300));
    assert!(value.starts_with(&stored));
    let key = Record { key: "/test".to_owned(), value, create_revision: 1, mod_revision: 1 };
    assert_eq!(record::decode(&key), Ok(CandidateRecord { term: 300, ..known }));
}
