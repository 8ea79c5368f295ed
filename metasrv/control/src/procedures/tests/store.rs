//! Tests of migrations on a store that is full, is slow, or loses replies.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use async_trait::async_trait;
use metasrv_core::grant::Reported;
use metasrv_core::id::Epoch;
use metasrv_leader::testing::grant;
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Change, Outcome, Page, Record, Store, StoreError, Txn};

use super::drains::{REGIONS, check, count, drain};
use super::faults::FaultScript;
use super::world::World;
use super::{INITIAL_EPOCH, REGION, keys, millis, node, process};

/// A memory store with injectable faults.
#[derive(Default)]
pub(super) struct UnreliableStore {
    pub(super) inner: MemoryStore,
    is_full: AtomicBool,
    /// Makes every second transaction commit but report an unknown outcome.
    loses_answers: AtomicBool,
    lost_the_last: AtomicBool,
    /// Delay before a transaction takes effect, in milliseconds.
    delay: AtomicU64,
    /// Number of shared commits with a route change that will lose their reply. The route is then rewritten,
    /// so that a retry conflicts.
    disturbances: AtomicU64,
    /// Number of transactions that changed a procedure's record.
    procedure_commits: AtomicU64,
    /// A fault for one transaction.
    pub(super) script: FaultScript,
}

impl UnreliableStore {
    /// Returns the number of transactions so far that change a procedure's record.
    pub(super) fn procedure_commits(&self) -> u64 {
        self.procedure_commits.load(Ordering::Relaxed)
    }

    /// Delays all later transactions by `ms` milliseconds.
    pub(super) fn slow_down(&self, ms: u64) {
        self.delay.store(ms, Ordering::Relaxed);
    }
}

#[async_trait]
impl Store for UnreliableStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.inner.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        self.inner.list(prefix).await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(StoreError::OutOfSpace);
        }
        let delay = self.delay.load(Ordering::Relaxed);
        if delay > 0 {
            tokio::time::sleep(millis(delay)).await;
        }
        let procedures =
            txn.changes.iter().filter(|change| change.key().starts_with(&keys().procedures())).count();
        let index = self.procedure_commits.fetch_add(u64::from(procedures > 0), Ordering::Relaxed);
        if procedures > 0
            && let Some(fault) = self.script.take(index)
        {
            return self.script.inject(fault, &self.inner, txn).await;
        }
        let route = txn.changes.first().filter(|change| change.key().starts_with(&keys().regions())).cloned();
        let outcome = self.inner.commit(txn).await;
        if let Some(Change::Put { key, value }) = route
            && procedures > 1
            && matches!(outcome, Ok(Outcome::Done { .. }))
            && self.disturbances.load(Ordering::Relaxed) > 0
        {
            self.disturbances.fetch_sub(1, Ordering::Relaxed);
            self.inner.put(key, value).await;
            return Err(StoreError::Unknown { operation: "commit", why: "a test".to_owned() });
        }
        let loses = self.loses_answers.load(Ordering::Relaxed);
        if loses && !self.lost_the_last.fetch_xor(true, Ordering::Relaxed) {
            return Err(StoreError::Unknown { operation: "commit", why: "a test".to_owned() });
        }
        outcome
    }
}

/// Returns a world whose migration is in the state `flushing`, and its store.
async fn flushing() -> (World, Arc<UnreliableStore>) {
    let world = World::new(3, 2).await;
    world.ignore("flush");
    world.migrate().await;
    world.wait_for_state("flushing").await;
    let store = world.store();
    (world, store)
}

fn is_renewed(world: &World) -> bool {
    let held = Reported { region: REGION, epoch: Epoch(INITIAL_EPOCH) };
    let granted = grant(&world.leader(), &node(1), process(1), vec![held]).unwrap();
    granted.renewed == [held]
}

/// Checks that the source keeps writing while the store refuses the transaction that stops it, and that the
/// migration continues later.
#[tokio::test(start_paused = true)]
async fn a_source_goes_on_writing_while_the_store_has_no_space_for_its_stop() {
    let (mut world, store) = flushing().await;
    store.is_full.store(true, Ordering::Relaxed);
    world.ignore_nothing();
    for _ in 0..40 {
        tokio::time::sleep(millis(250)).await;
        let now = world.now();
        assert!(world.datanode(1, |node| node.writes(REGION, now)), "it lost its lease for nothing");
    }
    assert!(is_renewed(&world));
    assert_eq!(world.received_at(1, "downgrade"), None, "told to stop before that was stored");
    store.is_full.store(false, Ordering::Relaxed);
    world.wait_until_idle().await;
    assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
    world.check(2).await;
}

/// Checks that grants stop when the transaction is sent. No successor would wait for a lease that is granted
/// between the send and the commit.
#[tokio::test(start_paused = true)]
async fn nothing_is_granted_from_when_the_stop_of_the_source_is_sent_to_the_store() {
    let (mut world, store) = flushing().await;
    store.delay.store(400, Ordering::Relaxed);
    assert!(is_renewed(&world));
    world.ignore_nothing();
    while is_renewed(&world) {
        tokio::time::sleep(millis(5)).await;
    }
    // The transaction is in flight, so the state has not changed yet.
    world.wait_for_state("flushing").await;
    let begun = world.now();
    while world.received_at(1, "downgrade").is_none() {
        assert!(!is_renewed(&world), "granted after it was sent");
        tokio::time::sleep(millis(5)).await;
    }
    assert!(world.now().since(begun) >= millis(300));
    world.wait_until_idle().await;
    assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
    world.check(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_migration_goes_on_where_the_store_loses_every_other_answer() {
    let (mut world, store) = flushing().await;
    store.loses_answers.store(true, Ordering::Relaxed);
    world.ignore_nothing();
    world.wait_until_idle().await;
    let kinds = world.event_kinds().await;
    assert_eq!(kinds, ["migration_begun", "region_migrated", "migration_done"], "each of them once");
    assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
    store.loses_answers.store(false, Ordering::Relaxed);
    world.check(2).await;
}

/// Checks that the starts and ends of a drain's migrations rarely need their own transactions. Without
/// fencing each migration needs two: one stops the source, and one changes the route.
#[tokio::test(start_paused = true)]
async fn a_drain_stores_begins_and_ends_with_the_steps_that_cannot_wait() {
    let mut world = World::new(4, REGIONS).await;
    let store = world.store();
    store.slow_down(5);
    drain(&world, false).await.unwrap();
    world.wait_until_idle().await;
    let sent = store.procedure_commits();
    assert!((2 * REGIONS..=2 * REGIONS + 8).contains(&sent), "{sent} transactions for {REGIONS} regions");
    store.slow_down(0);
    check(&mut world).await;
}

/// Checks that changes in a shared commit are stored exactly once when its reply is lost and the retry
/// conflicts.
#[tokio::test(start_paused = true)]
async fn migrations_that_share_a_transaction_each_find_out_what_became_of_it() {
    let mut world = World::new(4, REGIONS).await;
    let store = world.store();
    store.slow_down(5);
    store.disturbances.store(10, Ordering::Relaxed);
    drain(&world, false).await.unwrap();
    world.wait_until_idle().await;
    assert_eq!(store.disturbances.load(Ordering::Relaxed), 0);
    for kind in ["migration_begun", "region_migrated", "migration_done"] {
        assert_eq!(count(&world, kind).await, 20, "{kind}");
    }
    store.slow_down(0);
    check(&mut world).await;
}
