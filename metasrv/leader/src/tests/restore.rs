//! Tests that a restore either completes or can be resumed after any interruption, and never reuses a term,
//! epoch or region id.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use metasrv_core::election::LeaseId;
use metasrv_core::id::{ClusterId, Fence, NodeId, NodeKey, RegionId, Term};
use metasrv_core::lease::LeadershipLease;
use metasrv_core::procedure::ProcedureId;
use metasrv_core::time::BootTime;
use metasrv_core::timing::{Timing, takeover_wait};
use metasrv_proto::admin::{
    CandidateRecord, CounterRecord, EventsRecord, InstallationRecord, NodeRecord, ProcedureRecord,
    RouteRecord, SpareRecord, TermRecord,
};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::snapshot::restore::*;
use metasrv_store::snapshot::{Snapshot, check};
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Change, Outcome, Page, Record, Store, StoreError, Txn};

use crate::{Candidate, TakeoverError, take_over};

const INSTALLATION_ID: u64 = 5;

fn keys() -> Keys {
    Keys::new("/m")
}

fn node() -> NodeKey {
    NodeKey::datanode(ClusterId(0), NodeId(1))
}

async fn put<M: prost::Message>(store: &dyn Store, key: String, message: &M) {
    let changes = vec![Change::Put { key, value: record::encode(message) }];
    store.commit(Txn { compares: Vec::new(), changes }).await.expect("it is taken");
}

async fn get<M: prost::Message + Default>(store: &dyn Store, key: String) -> Option<M> {
    store.get(&key).await.expect("it is read").map(|stored| record::decode(&stored).expect("it can be read"))
}

/// Creates a store with `regions` regions, whose highest term and epoch are both `number`.
async fn installation(regions: u64, number: u64, installation: u64) -> Arc<MemoryStore> {
    let (store, keys) = (MemoryStore::default(), keys());
    put(
        &store,
        keys.installation(),
        &InstallationRecord { installation, created_at_ms: 1, ..Default::default() },
    )
    .await;
    put(&store, keys.term_current(), &CounterRecord { value: number }).await;
    put(&store, keys.region_sequence(), &CounterRecord { value: regions }).await;
    put(&store, keys.node(&node()), &NodeRecord { node_epoch: 1, ..Default::default() }).await;
    let record =
        TermRecord { term: 1, election_ttl_ms: 7_000, region_lease_ms: 20_000, ..Default::default() };
    put(&store, keys.term_record(Term(1)), &record).await;
    for id in 1..=regions {
        let route = RouteRecord { node_id: 1, epoch: number, reason: "old".to_owned(), ..Default::default() };
        put(&store, keys.region(RegionId(id)), &route).await;
    }
    Arc::new(store)
}

async fn snapshot_of(store: &dyn Store) -> Snapshot {
    Snapshot::take(store, "/m", "memory").await.expect("there is something")
}

/// Restores `snapshot` into `store` with the given overwrite permissions.
async fn restore(
    store: &dyn Store,
    snapshot: &Snapshot,
    replace: bool,
    given_up: Option<u64>,
) -> Result<RestoreSummary, RestoreError> {
    restore_with(store, snapshot, (replace, given_up), &|_| {}).await
}

async fn restore_with(
    store: &dyn Store,
    snapshot: &Snapshot,
    (replace, given_up): (bool, Option<u64>),
    progress: &(dyn Fn(Progress) + Sync),
) -> Result<RestoreSummary, RestoreError> {
    let keys = keys();
    let digest = metasrv_store::snapshot::file::encode(snapshot).1;
    Restore {
        store,
        keys: &keys,
        guard: Guard::Queue,
        snapshot,
        digest,
        replace,
        given_up,
        least_wait: Duration::ZERO,
        reason: "drill",
        progress,
    }
    .run()
    .await
}

/// Returns all keys and values in the store, without revisions.
async fn values(store: &dyn Store) -> Vec<(String, Vec<u8>)> {
    let page = store.list("").await.expect("it is listed");
    page.records.into_iter().map(|record| (record.key, record.value)).collect()
}

/// Checks that restoring an older snapshot raises terms, epochs and region ids above all values used since.
#[tokio::test(start_paused = true)]
async fn an_older_snapshot_is_raised_above_all_that_was_seen() {
    let store = installation(3, 4, INSTALLATION_ID).await;
    let migration = ProcedureRecord { id: (4 << 32) | 1, ..Default::default() };
    put(&*store, keys().procedure(ProcedureId(migration.id)), &migration).await;
    put(&*store, keys().term_record(Term(5)), &TermRecord { term: 5, reserved: true, ..Default::default() })
        .await;
    put(&*store, keys().term_spare(Term(5)), &SpareRecord { key: "gone".to_owned() }).await;
    let snapshot = snapshot_of(&*store).await;
    // After the snapshot, regions are created, moved and dropped, and the leader changes.
    put(&*store, keys().region_sequence(), &CounterRecord { value: 900 }).await;
    put(&*store, keys().region(RegionId(900)), &RouteRecord { epoch: 77, ..Default::default() }).await;
    put(&*store, keys().term_current(), &CounterRecord { value: 60 }).await;
    let drop = vec![Change::Delete { key: keys().region(RegionId(2)) }];
    store.commit(Txn { compares: Vec::new(), changes: drop }).await.expect("it is taken");

    let restored = restore(&*store, &snapshot, true, None).await.expect("it is restored");
    let floors = restored.floors;
    assert!(floors.term > 60 && floors.epoch > 77 && floors.region_id > 900, "{floors:?}");
    assert_eq!((restored.procedures, restored.resumed), (1, false));
    let longest = takeover_wait(Duration::from_secs(7), Duration::from_secs(20));
    let raised: TermRecord =
        get(&*store, keys().term_record(Term(floors.term))).await.expect("it is written");
    assert!(Duration::from_millis(raised.unrecorded_wait_ms) >= longest, "{raised:?}");

    assert_eq!(
        get::<CounterRecord>(&*store, keys().term_current()).await.map(|it| it.value),
        Some(floors.term)
    );
    assert_eq!(
        get::<CounterRecord>(&*store, keys().region_sequence()).await.map(|it| it.value),
        Some(floors.region_id)
    );
    for id in 1..=3 {
        let route: RouteRecord = get(&*store, keys().region(RegionId(id))).await.expect("it is back");
        assert_eq!((route.epoch, route.node_id, route.reason.as_str()), (floors.epoch, 1, "old"));
    }
    let gone = [
        keys().region(RegionId(900)),
        keys().procedure(ProcedureId(migration.id)),
        keys().term_spare(Term(5)),
        keys().term_record(Term(5)),
        keys().restore_mark(),
    ];
    for key in gone {
        assert_eq!(store.get(&key).await, Ok(None), "{key}");
    }
    let told: EventsRecord =
        get(&*store, keys().timeline_entry((floors.term << 32) | 1)).await.expect("it is told");
    assert_eq!(told.events[0].kind, "store_restored");
    assert!(told.events[0].why.ends_with("left out: 1; drill"), "{told:?}");
    assert_eq!(check::check_store(&*store, &keys()).await.expect("it is read").findings, []);

    let again = restore(&*store, &snapshot, true, None).await.expect("it is restored again").floors;
    assert!(again.term > floors.term && again.epoch > floors.epoch && again.region_id > floors.region_id);
}

/// Checks that a restore which would overwrite data needs explicit permission, and that a refused restore
/// changes nothing.
#[tokio::test(start_paused = true)]
async fn what_is_there_is_not_replaced_unasked() {
    let snapshot = snapshot_of(&*installation(1, 1, INSTALLATION_ID).await).await;
    let (own, other) = (installation(2, 2, INSTALLATION_ID).await, installation(2, 2, 6).await);
    let before = values(&*own).await;
    assert!(matches!(
        restore(&*own, &snapshot, false, None).await,
        Err(RestoreError::NotEmpty { records: 7, installation: INSTALLATION_ID })
    ));
    assert_eq!(values(&*own).await, before);

    let refused = restore(&*other, &snapshot, true, None).await;
    assert_eq!(refused, Err(RestoreError::OtherInstallation { there: 6, snapshot: INSTALLATION_ID }));
    assert!(matches!(
        restore(&*other, &snapshot, true, Some(7)).await,
        Err(RestoreError::OtherInstallation { .. })
    ));
    assert!(restore(&*other, &snapshot, true, Some(6)).await.is_ok());

    let empty = MemoryStore::default();
    assert!(restore(&empty, &snapshot, false, None).await.is_ok(), "nothing is lost there");
    // A restore must not touch another installation's prefix in the same store.
    put(&empty, Keys::new("/m2").installation(), &InstallationRecord::default()).await;
    assert!(restore(&empty, &snapshot, true, None).await.is_ok());
    assert!(empty.get(&Keys::new("/m2").installation()).await.expect("it is read").is_some());
}

/// Checks that a restore never deletes another installation nested under its prefix, even with permission to
/// replace and a prefix that resembles its own keys.
#[tokio::test(start_paused = true)]
async fn an_installation_below_the_prefix_is_not_deleted() {
    for below in ["/m/v1", "/m/v1/region"] {
        let store = installation(2, 2, INSTALLATION_ID).await;
        let snapshot = snapshot_of(&*store).await;
        let key = Keys::new(below).region(RegionId(1));
        put(&*store, key.clone(), &RouteRecord::default()).await;
        let before = values(&*store).await;
        let refused = restore(&*store, &snapshot, true, None).await;
        assert_eq!(refused, Err(RestoreError::NotOurs(vec![key.clone()])));
        assert_eq!(values(&*store).await, before);
        let gone = vec![Change::Delete { key }];
        store.commit(Txn { compares: Vec::new(), changes: gone }).await.expect("it is taken");
        assert!(restore(&*store, &snapshot, true, None).await.is_ok());
    }
}

/// Checks that an emptied store still counts as empty for a restore after replicas have led in it, but not
/// after a datanode has joined.
#[tokio::test(start_paused = true)]
async fn a_store_in_which_replicas_only_led_is_taken_for_an_empty_one() {
    let snapshot = snapshot_of(&*installation(2, 2, INSTALLATION_ID).await).await;
    let emptied = Arc::new(MemoryStore::default());
    assert!(begin_term(Arc::clone(&emptied)).await.is_ok());
    assert!(get::<InstallationRecord>(&*emptied, keys().installation()).await.is_some());
    assert!(restore(&*emptied, &snapshot, false, None).await.is_ok());
    let back: InstallationRecord = get(&*emptied, keys().installation()).await.expect("it is back");
    assert_eq!(back.installation, INSTALLATION_ID);

    let joined = Arc::new(MemoryStore::default());
    assert!(begin_term(Arc::clone(&joined)).await.is_ok());
    put(&*joined, keys().node(&node()), &NodeRecord::default()).await;
    assert!(matches!(
        restore(&*joined, &snapshot, false, None).await,
        Err(RestoreError::OtherInstallation { .. })
    ));
}

/// Checks that a restore is refused if a replica is in the election queue, either before or while the restore
/// marker is written.
#[tokio::test(start_paused = true)]
async fn a_replica_in_the_queue_is_named_and_nothing_is_changed() {
    let store = installation(1, 1, INSTALLATION_ID).await;
    let snapshot = snapshot_of(&*store).await;
    let candidate = CandidateRecord { name: "m1".to_owned(), addr: "a:1".to_owned(), ..Default::default() };
    put(&*store, keys().candidate(LeaseId(7)), &candidate).await;
    let before = values(&*store).await;
    let refused = restore(&*store, &snapshot, true, None).await;
    assert_eq!(refused, Err(RestoreError::Alive(vec!["m1 (a:1)".to_owned()])));
    assert_eq!(values(&*store).await, before);

    let late = InterruptedStore {
        inner: installation(1, 1, INSTALLATION_ID).await,
        left: AtomicUsize::new(usize::MAX),
        late: Some(candidate),
    };
    let before = values(&*late.inner).await;
    let refused = restore(&late, &snapshot, true, None).await;
    assert!(matches!(refused, Err(RestoreError::Alive(_))), "{refused:?}");
    assert_eq!(values(&*late.inner).await.len(), before.len() + 1, "the mark is gone again");
}

/// A store that accepts `left` transactions and then fails. If `late` is set, that candidate joins the
/// election just before each commit.
struct InterruptedStore {
    inner: Arc<MemoryStore>,
    left: AtomicUsize,
    late: Option<CandidateRecord>,
}

#[async_trait]
impl Store for InterruptedStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.inner.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        self.inner.list(prefix).await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        if self.left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_err() {
            return Err(StoreError::OutOfSpace);
        }
        if let Some(candidate) = &self.late {
            put(&*self.inner, keys().candidate(LeaseId(7)), candidate).await;
        }
        self.inner.commit(txn).await
    }
}

async fn begin_term(store: Arc<MemoryStore>) -> Result<Term, TakeoverError> {
    let record = CandidateRecord { name: "m1".to_owned(), ..Default::default() };
    let key = keys().candidate(LeaseId(9));
    put(&*store, key.clone(), &record).await;
    let create_revision = store.get(&key).await.expect("it is read").map_or(0, |it| it.create_revision);
    let timing = Timing::default();
    let lease = Arc::new(LeadershipLease::new(BootTime::MAX, timing.election_ttl));
    let candidate = Candidate::fresh(record, Arc::clone(&store) as Arc<dyn Store>, keys());
    let taken = take_over(candidate, Fence { key: key.clone(), create_revision }, lease, None).await;
    let gone = vec![Change::Delete { key }];
    store.commit(Txn { compares: Vec::new(), changes: gone }).await.expect("it is taken");
    taken.map(|prepared| prepared.term())
}

/// Checks that after an interruption at any transaction, no replica can lead and the restore can be resumed.
/// The 300 regions span several batches.
#[tokio::test(start_paused = true)]
async fn broken_off_anywhere_nobody_leads_and_it_goes_on_to_the_same_end() {
    let snapshot = snapshot_of(&*installation(300, 4, INSTALLATION_ID).await).await;
    let mut broken = 0;
    loop {
        let inner = installation(500, 9, INSTALLATION_ID).await;
        let store =
            InterruptedStore { inner: Arc::clone(&inner), left: AtomicUsize::new(broken), late: None };
        match restore(&store, &snapshot, true, None).await {
            Ok(_) => break,
            Err(error) => assert_eq!(error, RestoreError::Store(StoreError::OutOfSpace)),
        }
        let led = begin_term(Arc::clone(&inner)).await;
        if broken == 0 {
            assert!(led.is_ok(), "nothing was begun");
        } else {
            assert!(matches!(led, Err(TakeoverError::Restoring)), "after {broken} transactions");
            let other = snapshot_of(&*installation(1, 1, INSTALLATION_ID).await).await;
            assert_eq!(restore(&*inner, &other, false, None).await, Err(RestoreError::OtherRestore));
            let replaced = restore(&*inner, &other, true, None).await.expect("another one takes over").floors;
            assert!(replaced.term > 9 && replaced.epoch > 9 && replaced.region_id > 500, "{replaced:?}");
            let again = installation(500, 9, INSTALLATION_ID).await;
            let store =
                InterruptedStore { inner: Arc::clone(&again), left: AtomicUsize::new(broken), late: None };
            assert!(restore(&store, &snapshot, true, None).await.is_err());
            let done = restore(&*again, &snapshot, false, None).await.expect("it goes on");
            assert!(done.resumed && done.floors.region_id > 500 && done.floors.epoch > 9, "{done:?}");
            assert_eq!(check::check_store(&*again, &keys()).await.expect("it is read").findings, []);
            assert!(begin_term(again).await.is_ok_and(|term| term.0 > done.floors.term));
        }
        broken += 1;
    }
    assert!(broken >= 6, "two marks, some batches, the end: {broken}");
}

/// Checks that only one of two concurrent restores completes. The second takes over the restore marker from
/// the first.
#[tokio::test(start_paused = true)]
async fn whoever_is_overtaken_writes_nothing_more() {
    let store = installation(1, 1, INSTALLATION_ID).await;
    let snapshot = snapshot_of(&*store).await;
    let second = std::sync::OnceLock::new();
    let overtake = |progress| {
        if matches!(progress, Progress::Writing { .. }) {
            second.get_or_init(|| restore(&*store, &snapshot, false, None).now_or_never());
        }
    };
    let first = restore_with(&*store, &snapshot, (true, None), &overtake).await;
    let second = second.into_inner().flatten().expect("the second restore has run");
    assert_eq!(first, Err(RestoreError::Overtaken));
    assert!(second.is_ok_and(|restored| restored.resumed));
}
