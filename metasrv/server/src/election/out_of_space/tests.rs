//! Tests that a reserved term can be led on a full store: only once, only by its owner, and not after a later
//! term.
//!
//! The candidates run on a store with a simulated quota, in virtual time.

use std::sync::Arc;

use metasrv_control::ActiveLeader;
use metasrv_core::id::Fence;
use metasrv_core::lease::LeadershipLease;
use metasrv_core::time::BootTime;
use metasrv_leader::{Leader, TakeoverError, take_over};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::terms::is_led_by_reservation;
use metasrv_store::store::quota::QuotaStore;
use metasrv_store::store::{Record, Store};
use tokio::task::JoinSet;

use super::*;

fn keys() -> Keys {
    Keys::new("/test")
}

/// A candidate with a key in the election queue.
struct QueuedCandidate {
    candidate: Candidate,
    candidacy: Candidacy,
}

async fn change(store: &QuotaStore, change: Change) -> i64 {
    match store.commit(Txn { compares: vec![], changes: vec![change] }).await {
        Ok(Outcome::Done { revision }) => revision,
        other => panic!("{other:?}"),
    }
}

/// Enqueues candidates "a", "b" and "c", in that order.
async fn enqueue_three(store: &Arc<QuotaStore>) -> [QueuedCandidate; 3] {
    [
        QueuedCandidate::enqueue(store, "a").await,
        QueuedCandidate::enqueue(store, "b").await,
        QueuedCandidate::enqueue(store, "c").await,
    ]
}

impl QueuedCandidate {
    async fn enqueue(store: &Arc<QuotaStore>, name: &str) -> QueuedCandidate {
        let record = CandidateRecord {
            name: name.to_owned(),
            addr: format!("{name}:1"),
            election_ttl_ms: 5_000,
            region_lease_ms: 5_000,
            ..CandidateRecord::default()
        };
        let key = format!("{}/{name}", keys().election());
        let put = Change::Put { key: key.clone(), value: record::encode(&record) };
        let create_revision = change(store, put).await;
        let candidate = Candidate::fresh(record, store.clone(), keys());
        QueuedCandidate { candidate, candidacy: Candidacy { key, create_revision, leader: Term(0) } }
    }

    async fn reserve(&self) -> ReserveOutcome {
        self.reserve_with(0).await
    }

    async fn reserve_with(&self, patience: u32) -> ReserveOutcome {
        reserve(&self.candidate, &self.candidacy, patience).await.unwrap_or_else(|error| panic!("{error}"))
    }

    async fn leave(&self, store: &QuotaStore) {
        change(store, Change::Delete { key: self.candidacy.key.clone() }).await;
    }

    async fn lead(&self) -> Result<(Arc<ActiveLeader>, JoinSet<()>), TakeoverError> {
        let fence =
            Fence { key: self.candidacy.key.clone(), create_revision: self.candidacy.create_revision };
        let lease = Arc::new(LeadershipLease::new(BootTime::MAX, Duration::from_secs(5)));
        let prepared = take_over(self.candidate.clone(), fence, lease, None).await?;
        Ok(metasrv_control::lead(prepared, self.candidate.clock.now()))
    }
}

async fn terms(store: &QuotaStore) -> StoredTerms {
    StoredTerms::read(store, &keys()).await.unwrap()
}

async fn stored<M: prost::Message + Default>(store: &QuotaStore, key: &str) -> M {
    let found: Option<Record> = store.get(key).await.unwrap();
    record::decode(&found.unwrap()).unwrap()
}

fn takeover_wait(leader: &Leader) -> Duration {
    leader.leadership().old_leases_remaining(leader.clock().now())
}

#[tokio::test(start_paused = true)]
async fn without_space_a_reserved_term_is_led_and_made_known_when_there_is_space_again() {
    let store = Arc::new(QuotaStore::default());
    let [a, b, c] = enqueue_three(&store).await;
    let (first, _tasks) = a.lead().await.unwrap();
    assert_eq!((first.leadership().term(), takeover_wait(&first)), (Term(1), Duration::ZERO));
    assert_eq!(
        (b.reserve().await, c.reserve().await),
        (ReserveOutcome::Reserved(Term(2)), ReserveOutcome::Reserved(Term(3)))
    );
    assert_eq!(b.reserve().await, ReserveOutcome::NotNeeded);
    let named: CandidateRecord = stored(&store, &b.candidacy.key).await;
    assert_eq!((named.reserved_term, named.term), (2, 0));

    store.fill();
    first.end();
    a.leave(&store).await;
    let (second, mut tasks) = b.lead().await.unwrap();
    assert_eq!(second.leadership().term(), Term(2));
    assert_eq!(
        takeover_wait(&second),
        second.leadership().timing().takeover_wait(),
        "nothing is known of how the first ended"
    );
    assert_eq!(b.candidate.metrics.store_out_of_space.get(), 1);
    tokio::time::sleep(Duration::from_secs(60)).await;
    let unchanged: CandidateRecord = stored(&store, &b.candidacy.key).await;
    assert_eq!(unchanged.term, 0, "nothing can be put");

    second.end();
    tasks.shutdown().await;
    b.leave(&store).await;
    let (third, _tasks) = c.lead().await.unwrap();
    assert_eq!(
        (third.leadership().term(), takeover_wait(&third)),
        (Term(3), third.leadership().timing().takeover_wait())
    );
    store.make_room();
    tokio::time::sleep(Duration::from_secs(60)).await;
    let published: CandidateRecord = stored(&store, &c.candidacy.key).await;
    assert_eq!(published.term, 3);
    let own: TermRecord = stored(&store, &keys().term_record(Term(3))).await;
    assert_eq!((own.reserved, own.settled_below, own.name.as_str()), (false, 3, "c"));
    assert_eq!(c.candidate.metrics.store_out_of_space.get(), 0);
    let d = QueuedCandidate::enqueue(&store, "d").await;
    assert_eq!(d.reserve().await, ReserveOutcome::Reserved(Term(4)), "terms go on rising");
}

#[tokio::test(start_paused = true)]
async fn without_space_nobody_leads_who_has_nothing_reserved_or_whose_term_was_passed() {
    let store = Arc::new(QuotaStore::default());
    let [a, b, c] = enqueue_three(&store).await;
    let (_first, _tasks) = a.lead().await.unwrap();
    assert_eq!(
        (c.reserve().await, b.reserve().await),
        (ReserveOutcome::Reserved(Term(2)), ReserveOutcome::Reserved(Term(3)))
    );
    store.fill();
    let (second, _tasks) = b.lead().await.unwrap();
    assert_eq!(second.leadership().term(), Term(3));
    let Err(refused) = c.lead().await else { panic!("a term below the last was led") };
    assert!(matches!(refused, TakeoverError::NothingReserved), "{refused}");
    assert!(refused.to_string().contains("metactl etcd reclaim-space"), "the remedy is named: {refused}");
    store.make_room();
    let (third, _tasks) = c.lead().await.unwrap();
    assert_eq!(third.leadership().term(), Term(4));
}

#[tokio::test(start_paused = true)]
async fn candidates_reserve_in_the_order_of_the_queue() {
    let store = Arc::new(QuotaStore::default());
    let [a, b, c] = enqueue_three(&store).await;
    let (_first, _tasks) = a.lead().await.unwrap();
    assert_eq!(c.reserve_with(1).await, ReserveOutcome::Deferred, "the one ahead has nothing reserved");
    assert_eq!(c.reserve_with(0).await, ReserveOutcome::Reserved(Term(2)), "perhaps it never will");
    assert_eq!(b.reserve_with(1).await, ReserveOutcome::Reserved(Term(3)));
    assert_eq!(
        c.reserve_with(1).await,
        ReserveOutcome::Reserved(Term(4)),
        "the one ahead would end what it has"
    );
    assert_eq!(
        (b.reserve_with(1).await, c.reserve_with(1).await),
        (ReserveOutcome::NotNeeded, ReserveOutcome::NotNeeded)
    );
    store.fill();
    assert_eq!(b.lead().await.unwrap().0.leadership().term(), Term(3));
    let named: CandidateRecord = stored(&store, &c.candidacy.key).await;
    assert_eq!((c.lead().await.unwrap().0.leadership().term(), named.reserved_term), (Term(4), 4));
}

#[tokio::test(start_paused = true)]
async fn with_space_the_next_term_is_led_whatever_was_reserved() {
    let store = Arc::new(QuotaStore::default());
    let [a, b, c] = enqueue_three(&store).await;
    let (first, _tasks) = a.lead().await.unwrap();
    assert_eq!(
        (b.reserve().await, c.reserve().await),
        (ReserveOutcome::Reserved(Term(2)), ReserveOutcome::Reserved(Term(3)))
    );
    first.end();
    a.leave(&store).await;
    // Candidate c takes over before b, although b reserved the next term.
    let (second, _tasks) = c.lead().await.unwrap();
    assert_eq!(second.leadership().term(), Term(2));
    let record: TermRecord = stored(&store, &keys().term_record(Term(2))).await;
    assert_eq!((record.name.as_str(), record.reserved), ("c", false));
    assert_eq!(b.reserve().await, ReserveOutcome::Reserved(Term(4)), "the term that was its own is led");
    c.leave(&store).await;
    let d = QueuedCandidate::enqueue(&store, "d").await;
    assert_eq!(
        d.reserve().await,
        ReserveOutcome::Reserved(Term(5)),
        "what is left behind stands before a candidate's"
    );
    b.leave(&store).await;
    d.leave(&store).await;
    let e = QueuedCandidate::enqueue(&store, "e").await;
    assert_eq!(e.reserve().await, ReserveOutcome::Reserved(Term(3)), "what is left behind is used again");
}

#[tokio::test(start_paused = true)]
async fn a_reservation_that_is_faster_costs_a_takeover_an_attempt_and_not_the_win() {
    let store = Arc::new(QuotaStore::default());
    let [a, b] = [QueuedCandidate::enqueue(&store, "a").await, QueuedCandidate::enqueue(&store, "b").await];
    let (first, _tasks) = a.lead().await.unwrap();
    first.end();
    a.leave(&store).await;
    store.interfere(3);
    assert_eq!(b.lead().await.unwrap().0.leadership().term(), Term(2));
    store.interfere(1);
    let c = QueuedCandidate::enqueue(&store, "c").await;
    store.interfere(1);
    assert_eq!(c.reserve().await, ReserveOutcome::Conflict);
    assert_eq!(c.reserve().await, ReserveOutcome::Reserved(Term(3)));
}

#[tokio::test(start_paused = true)]
async fn what_was_reserved_up_to_a_term_that_a_node_has_seen_is_void() {
    let store = Arc::new(QuotaStore::default());
    let [a, b, c, d] = [
        QueuedCandidate::enqueue(&store, "a").await,
        QueuedCandidate::enqueue(&store, "b").await,
        QueuedCandidate::enqueue(&store, "c").await,
        QueuedCandidate::enqueue(&store, "d").await,
    ];
    let (first, _tasks) = a.lead().await.unwrap();
    for queued in [&b, &c, &d] {
        queued.reserve().await;
    }
    // The term counter is already at 4.
    first.writer().observe_term(Term(3));
    first.writer().superseded().await;
    let stored = terms(&store).await;
    assert_eq!((stored.last(), stored.spare_of(&d.candidacy.key)), (Term(3), Some(Term(4))));
    assert_eq!(stored.numbers().iter().map(|numbers| numbers.term).collect::<Vec<_>>(), [Term(1), Term(4)]);
    // The region id sequence jumps ahead, because regions created before the store was rolled back are
    // unknown.
    let sequence = store.get(&keys().region_sequence()).await.unwrap().unwrap();
    let sequence: metasrv_proto::admin::CounterRecord = record::decode(&sequence).unwrap();
    assert_eq!(sequence.value, metasrv_store::snapshot::floors::region_id_floor(0));
    first.end();
    a.leave(&store).await;
    let (second, _tasks) = b.lead().await.unwrap();
    let timing = second.leadership().timing();
    assert_eq!(
        (second.leadership().term(), takeover_wait(&second)),
        (Term(4), metasrv_core::older_leases::unrecorded_wait(timing.election_ttl, timing.region_lease))
    );
}

#[tokio::test(start_paused = true)]
async fn who_leads_a_reserved_term_is_seen_by_its_spare() {
    let store = Arc::new(QuotaStore::default());
    let [a, b, c] = enqueue_three(&store).await;
    let led = async |term| is_led_by_reservation(store.as_ref(), &keys(), Term(term)).await.unwrap();
    let (_first, _tasks) = a.lead().await.unwrap();
    b.reserve().await;
    c.reserve().await;
    assert!(!led(1).await && !led(2).await && !led(3).await, "reserved, and not led");
    store.fill();
    let (_second, _tasks) = b.lead().await.unwrap();
    assert!(led(2).await && !led(3).await);
    let (_third, _tasks) = c.lead().await.unwrap();
    assert!(!led(2).await && led(3).await, "a later one is led");
}
