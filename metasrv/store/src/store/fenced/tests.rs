//! Checks that a fenced write is applied at most once, and never after the fence is gone, even if responses
//! are lost.

use std::collections::VecDeque;

use async_trait::async_trait;
use metasrv_base::clock::VirtualClock;
use metasrv_core::time::BootTime;
use parking_lot::Mutex;
use proptest::prelude::*;

use super::*;
use crate::store::Page;
use crate::store::memory::MemoryStore;

/// The simulated outcome of one commit call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CallOutcome {
    Answered,
    /// The request is lost, so the transaction is not applied.
    RequestLost,
    /// The transaction is applied, but the response is lost.
    AnswerLost,
    /// The store is unreachable, and the caller knows that nothing was sent.
    NotSent,
    Full,
}

/// A store whose next commits have scripted outcomes. Later commits behave normally.
#[derive(Default)]
struct LossyStore {
    inner: MemoryStore,
    fates: Mutex<VecDeque<CallOutcome>>,
    /// Number of the commit call before which the fence key is deleted.
    deposed_before: Mutex<Option<usize>>,
    calls: Mutex<usize>,
    /// A change by the next leader, applied together with the deletion of the fence key.
    successor_writes: Mutex<Option<Change>>,
}

#[async_trait]
impl Store for LossyStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.inner.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        self.inner.list(prefix).await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        let call = {
            let mut calls = self.calls.lock();
            *calls += 1;
            *calls
        };
        if *self.deposed_before.lock() == Some(call) {
            let delete = Change::Delete { key: FENCE.to_owned() };
            let theirs = self.successor_writes.lock().take();
            let changes = [delete].into_iter().chain(theirs).collect();
            self.inner.commit(Txn { compares: vec![], changes }).await?;
        }
        let unknown = || StoreError::Unknown { operation: "commit", why: "lost".to_owned() };
        let fate = self.fates.lock().pop_front().unwrap_or(CallOutcome::Answered);
        match fate {
            CallOutcome::Answered => self.inner.commit(txn).await,
            CallOutcome::RequestLost => Err(unknown()),
            CallOutcome::AnswerLost => self.inner.commit(txn).await.and(Err(unknown())),
            CallOutcome::NotSent => {
                Err(StoreError::Unavailable { operation: "commit", why: "refused".to_owned() })
            }
            CallOutcome::Full => Err(StoreError::OutOfSpace),
        }
    }
}

const FENCE: &str = "/fence";
const TTL: Duration = Duration::from_secs(5);

async fn setup(fates: &[CallOutcome]) -> (Arc<LossyStore>, Arc<LeadershipLease>, FencedStore) {
    let store = Arc::new(LossyStore::default());
    store.inner.commit(Txn { compares: vec![], changes: vec![put(FENCE, "us").change] }).await.unwrap();
    store.fates.lock().extend(fates);
    let lease = Arc::new(LeadershipLease::new(BootTime::ZERO, TTL));
    let fence = Fence { key: FENCE.to_owned(), create_revision: 1 };
    let clock = Arc::new(VirtualClock(tokio::time::Instant::now()));
    let fenced = FencedStore::new(store.clone(), fence, Arc::clone(&lease), clock);
    (store, lease, fenced)
}

/// Sets up a store whose first commit has the outcome `first`, and whose fence is deleted before the second.
/// The next leader then writes `theirs` to `/a`, if given.
async fn setup_deposed_after(
    first: CallOutcome,
    theirs: Option<&'static str>,
) -> (Arc<LossyStore>, Arc<LeadershipLease>, FencedStore) {
    let (store, lease, fenced) = setup(&[first]).await;
    *store.deposed_before.lock() = Some(2);
    *store.successor_writes.lock() = theirs.map(|theirs| put("/a", theirs).change);
    (store, lease, fenced)
}

/// Returns a put that requires the key to be absent.
fn put(key: &str, value: &str) -> Write {
    Write {
        change: Change::Put { key: key.to_owned(), value: value.as_bytes().to_vec() },
        expected_mod_revision: 0,
    }
}

fn run_with_paused_time<F: Future<Output = ()>>(test: impl FnOnce() -> F) {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
        .block_on(test());
}

#[tokio::test(start_paused = true)]
async fn a_write_fails_once_the_store_lacks_the_last_change() {
    let (store, lease, fenced) = setup(&[]).await;
    let fenced = fenced.with_last_change("/last".to_owned(), Vec::new());
    let changed_at = fenced.commit_change(vec![put("/a", "1")]).await.unwrap();
    fenced.commit(vec![put("/b", "1")]).await.unwrap();
    let stored = store.get("/last").await.unwrap().unwrap();
    assert_eq!((fenced.last_change(), stored.mod_revision), (changed_at, changed_at));

    let rollback = ["/a", "/last"].map(|key| Change::Delete { key: key.to_owned() });
    store.inner.commit(Txn { compares: vec![], changes: rollback.into() }).await.unwrap();
    assert_eq!(fenced.commit(vec![put("/c", "1")]).await, Err(CommitError::TermOver));
    assert!(!lease.holds(BootTime::ZERO) && store.get("/c").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_transaction_of_only_deletes_is_a_change_unless_the_store_is_full() {
    let (store, _, fenced) = setup(&[]).await;
    let fenced = fenced.with_last_change("/last".to_owned(), Vec::new());
    let created_at = fenced.commit_change(vec![put("/a", "1")]).await.unwrap();
    let delete = Write { change: Change::Delete { key: "/a".to_owned() }, expected_mod_revision: created_at };
    let deleted_at = fenced.commit_change(vec![delete.clone()]).await.unwrap();
    let stored = store.get("/last").await.unwrap().unwrap();
    assert_eq!((fenced.last_change(), stored.mod_revision), (deleted_at, deleted_at));

    let (store, _, fenced) = setup(&[CallOutcome::Full]).await;
    let fenced = fenced.with_last_change("/last".to_owned(), Vec::new());
    let expected_mod_revision = store.inner.put("/a".to_owned(), Vec::new()).await;
    fenced.commit_change(vec![Write { expected_mod_revision, ..delete }]).await.unwrap();
    assert_eq!((store.get("/a").await.unwrap(), fenced.last_change()), (None, 0));
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_is_settled_by_sending_the_same_again() {
    for lost in [CallOutcome::RequestLost, CallOutcome::AnswerLost] {
        let (store, _, fenced) = setup(&[lost, lost, CallOutcome::NotSent, CallOutcome::Full]).await;
        let revision = fenced.commit(vec![put("/a", "1"), put("/b", "1")]).await.unwrap();
        for key in ["/a", "/b"] {
            let found = store.get(key).await.unwrap().unwrap();
            assert_eq!(
                (found.create_revision, found.mod_revision),
                (revision, revision),
                "{lost:?}: done twice"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_that_somebody_else_changed_is_a_conflict_and_nothing_is_changed() {
    for fates in [&[][..], &[CallOutcome::RequestLost]] {
        let (store, lease, fenced) = setup(fates).await;
        store
            .inner
            .commit(Txn { compares: vec![], changes: vec![put("/b", "theirs").change] })
            .await
            .unwrap();
        let refused = fenced.commit(vec![put("/a", "1"), put("/b", "1")]).await;
        let Err(CommitError::Conflict { found }) = refused else { panic!("{refused:?}") };
        assert_eq!(found[0], None);
        assert_eq!(found[1].as_ref().map(|found| found.value.as_slice()), Some(&b"theirs"[..]));
        assert_eq!(store.get("/a").await, Ok(None));
        assert!(lease.holds(BootTime::ZERO), "a conflict is no loss of the fence");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_fence_ends_leadership_at_once_and_for_good() {
    for fates in [&[][..], &[CallOutcome::RequestLost], &[CallOutcome::NotSent]] {
        let (store, lease, fenced) = setup(fates).await;
        *store.deposed_before.lock() = Some(fates.len() + 1);
        assert_eq!(fenced.commit(vec![put("/a", "1")]).await, Err(CommitError::TermOver));
        assert_eq!(store.get("/a").await, Ok(None), "written after the fence was gone");
        assert!(!lease.holds(BootTime::ZERO));
        fenced.lost().await;
        assert_eq!(fenced.commit(vec![put("/a", "1")]).await, Err(CommitError::TermOver));
        assert_eq!(store.get("/a").await, Ok(None), "sent after the end");
    }
}

/// Checks that a write reports its outcome whenever it is knowable, after the response and then the fence
/// were lost. The outcome is unknown only if the next leader has overwritten the record.
#[tokio::test(start_paused = true)]
async fn what_was_written_before_the_fence_went_is_told_as_written() {
    let (_, lease, fenced) = setup_deposed_after(CallOutcome::AnswerLost, None).await;
    assert_eq!(fenced.commit(vec![put("/a", "1")]).await, Ok(2));
    assert!(!lease.holds(BootTime::ZERO), "the term is over all the same");

    for first in [CallOutcome::AnswerLost, CallOutcome::RequestLost] {
        let (_, _, fenced) = setup_deposed_after(first, Some("theirs")).await;
        assert_eq!(fenced.commit(vec![put("/a", "1")]).await, Err(CommitError::LeadershipEnded), "{first:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_fence_that_was_made_again_is_another_ones() {
    let (store, lease, fenced) = setup(&[]).await;
    for changes in [vec![Change::Delete { key: FENCE.to_owned() }], vec![put(FENCE, "them").change]] {
        store.inner.commit(Txn { compares: vec![], changes }).await.unwrap();
    }
    assert_eq!(fenced.commit(vec![put("/a", "1")]).await, Err(CommitError::TermOver));
    assert!(!lease.holds(BootTime::ZERO));
}

#[tokio::test(start_paused = true)]
async fn without_an_answer_it_ends_with_leadership() {
    let (_, lease, fenced) = setup(&[CallOutcome::RequestLost; 1_000]).await;
    assert_eq!(fenced.commit(vec![put("/a", "1")]).await, Err(CommitError::LeadershipEnded));
    assert!(!lease.holds(BootTime::ZERO + TTL));
}

/// Checks that a write to an unreachable store fails even if the leadership lease never expires.
#[tokio::test(start_paused = true)]
async fn a_write_that_cannot_be_sent_is_refused_in_time() {
    let (store, _, mut fenced) = setup(&[CallOutcome::NotSent; 1_000]).await;
    fenced.lease = Arc::new(LeadershipLease::new(BootTime::MAX, TTL));
    let refused = fenced.commit(vec![put("/a", "1")]).await;
    assert!(matches!(refused, Err(CommitError::Refused(StoreError::Unavailable { .. }))), "{refused:?}");
    assert!(*store.calls.lock() < 50, "it does not spin");
    assert_eq!(store.get("/a").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn what_can_never_be_done_is_refused_and_changes_nothing() {
    let (store, _, fenced) = setup(&[]).await;
    let twice = fenced.commit(vec![put("/a", "1"), put("/a", "2")]).await;
    assert!(matches!(twice, Err(CommitError::Refused(StoreError::Invalid { .. }))), "{twice:?}");
    let full = setup(&[CallOutcome::Full]).await.2.commit(vec![put("/a", "1")]).await;
    assert_eq!(full, Err(CommitError::Refused(StoreError::OutOfSpace)));
    assert_eq!(store.get("/a").await, Ok(None));
    assert_eq!(fenced.commit(vec![]).await, Ok(0));
}

fn any_outcome() -> impl Strategy<Value = CallOutcome> {
    prop_oneof![
        Just(CallOutcome::Answered),
        Just(CallOutcome::RequestLost),
        Just(CallOutcome::AnswerLost),
        Just(CallOutcome::NotSent),
        Just(CallOutcome::Full),
    ]
}

proptest! {
    /// Increments a counter under random failures and a random loss of the fence. Checks that no value is
    /// skipped or written twice.
    #[test]
    fn any_loss_leaves_a_write_done_once_or_not_at_all(
        fates in prop::collection::vec(any_outcome(), 0..20),
        deposed_before in prop::option::of(1_usize..20),
    ) {
        run_with_paused_time(async || {
            let (store, lease, fenced) = setup(&fates).await;
            *store.deposed_before.lock() = deposed_before;
            let (mut revision, mut count) = (0, 0_u32);
            for _ in 0..8 {
                let change = Change::Put { key: "/count".to_owned(), value: (count + 1).to_string().into_bytes() };
                let result = fenced.commit(vec![Write { change, expected_mod_revision: revision }]).await;
                let found = store.get("/count").await.unwrap();
                match result {
                    Ok(done) => {
                        count += 1;
                        revision = done;
                        let found = found.unwrap();
                        assert_eq!((found.value, found.mod_revision), (count.to_string().into_bytes(), done));
                    }
                    Err(CommitError::Refused(StoreError::OutOfSpace)) => {
                        assert_eq!(found.map_or(0, |found| found.mod_revision), revision, "refused, and done");
                    }
                    Err(CommitError::TermOver) => {
                        assert!(!lease.holds(fenced.clock.now()));
                        assert_eq!(found.map_or(0, |found| found.mod_revision), revision, "over, and done");
                        break;
                    }
                    Err(CommitError::LeadershipEnded) => {
                        assert!(!lease.holds(fenced.clock.now()));
                        break;
                    }
                    Err(other) => panic!("nobody else writes here: {other}"),
                }
            }
        });
    }
}
