//! Tests how term records determine a new leader's wait, and when they are deleted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_store::store::StoreError;

use super::*;

async fn earlier_term(store: &MemoryStore, term: u64, region_lease_ms: u64) {
    let record = TermRecord { term, election_ttl_ms: 5_000, region_lease_ms, ..TermRecord::default() };
    write(store, Change::Put { key: keys().term_record(Term(term)), value: encode(&record) }).await;
}

async fn recorded(store: &MemoryStore) -> Vec<u64> {
    let records = store.list(&keys().term_records()).await.unwrap().records;
    records.iter().filter_map(|record| Some(keys().parse_term_record(&record.key)?.0)).collect()
}

/// Checks that a leader waits for the longest lease among thousands of earlier terms, and then deletes their
/// records. The longest lease is in an old term, which the leader reads only after it starts leading.
#[tokio::test(start_paused = true)]
async fn a_leader_waits_by_every_record_and_then_deletes_them() {
    let store = Arc::new(MemoryStore::default());
    for term in 1..=2_500 {
        earlier_term(&store, term, if term == 7 { 60_000 } else { 5_000 }).await;
    }
    let (leader, _tasks) = lead(&store).await;
    let began = leader.clock().now();
    assert_eq!(
        (leader.leadership().term(), leader.leadership().old_leases_expired_at()),
        (Term(2_501), BootTime::MAX),
        "unknown"
    );
    tokio::time::sleep(Duration::from_millis(10)).await;
    let longest = metasrv_core::timing::takeover_wait(Duration::from_secs(5), Duration::from_secs(60));
    assert_eq!(leader.leadership().old_leases_expired_at(), began + longest);
    tokio::time::sleep(longest.saturating_sub(Duration::from_secs(1))).await;
    assert_eq!(recorded(&store).await.len(), 2_501, "a successor would wait by them");
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(recorded(&store).await, [2_501]);
    let (next, _tasks) = lead(&store).await;
    let wait = next.leadership().old_leases_remaining(next.clock().now());
    assert_eq!(wait, next.leadership().timing().takeover_wait(), "for this one alone");
}

/// Checks that a node cannot exhaust the terms by reporting ever higher ones.
#[tokio::test(start_paused = true)]
async fn a_term_that_follows_a_raise_believes_the_next_one_when_it_is_settled() {
    let store = Arc::new(MemoryStore::default());
    let (first, _tasks) = lead(&store).await;
    first.writer().observe_term(Term(500));
    first.writer().superseded().await;
    first.end();
    let (second, _tasks) = lead(&store).await;
    assert_eq!(second.leadership().term(), Term(501));
    let counter =
        async || stored::<metasrv_proto::admin::CounterRecord>(&store, keys().term_current()).await.value;
    second.writer().observe_term(Term(900));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(counter().await, 501);
    tokio::time::sleep(second.leadership().old_leases_remaining(second.clock().now())).await;
    second.writer().observe_term(Term(u64::MAX));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(counter().await, 501, "no use leads there");
    second.writer().observe_term(Term(900));
    second.writer().superseded().await;
    assert_eq!(counter().await, 900);
}

/// An in-memory store whose commits hang while `is_silent` is set.
#[derive(Default)]
struct HangingStore {
    inner: MemoryStore,
    is_silent: AtomicBool,
}

#[async_trait::async_trait]
impl Store for HangingStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.inner.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<metasrv_store::store::Page, StoreError> {
        self.inner.list(prefix).await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        while self.is_silent.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.inner.commit(txn).await
    }
}

/// Checks that a leader can resign while a write of its term record hangs.
#[tokio::test(start_paused = true)]
async fn a_hand_over_does_not_wait_for_a_write_without_an_answer() {
    let store = Arc::new(HangingStore::default());
    earlier_term(&store.inner, 1, 5_000).await;
    let key = keys().embedded_fence();
    let put = Change::Put { key: key.clone(), value: encode(&CandidateRecord::default()) };
    let fence = Fence { key, create_revision: write(&store.inner, put).await };
    let candidate = Candidate::fresh(CandidateRecord::default(), store.clone(), keys());
    let lease = Arc::new(LeadershipLease::new(BootTime::MAX, Duration::from_secs(5)));
    let now = candidate.clock.now();
    let prepared = take_over(candidate, fence, lease, None).await.unwrap_or_else(|error| panic!("{error}"));
    let (leader, _tasks) = start(prepared, now);
    store.is_silent.store(true, Ordering::SeqCst);
    tokio::time::sleep(leader.leadership().old_leases_remaining(now) + Duration::from_secs(1)).await;

    let asked = leader.clock().now();
    let (fence, own) = leader.writer().resignation_record().await;
    assert!(own.is_none() && leader.clock().now().since(asked) < Duration::from_secs(1));
    leader.end();
    store.is_silent.store(false, Ordering::SeqCst);
    let resigned = resign(store.as_ref(), &keys(), &fence, own, None).await;
    assert!(matches!(resigned, Resignation::Done), "{resigned:?}");
}
