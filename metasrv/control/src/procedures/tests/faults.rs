//! Injects a fault into each transaction of a migration in turn, with and without a leader change.

use metasrv_proto::admin::MigrateRegionRequest;
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Outcome, Store, StoreError, Txn};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::world::World;
use super::{INITIAL_EPOCH, REGION, millis};

/// The fate of one transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// The transaction is never applied, and its outcome is reported as unknown.
    RequestLost,
    /// The transaction is applied, and its outcome is reported as unknown.
    ResponseLost,
    /// The outcome is reported as unknown. The transaction reaches the store this many milliseconds later.
    Delayed(u64),
    /// The store rejects the transaction, and the leader knows that nothing was written.
    Rejected,
}

/// The delays put a transaction before its first resend, among later steps, and after the migration's end.
const FAULTS: [Fault; 6] = [
    Fault::RequestLost,
    Fault::ResponseLost,
    Fault::Delayed(1),
    Fault::Delayed(100),
    Fault::Delayed(30_000),
    Fault::Rejected,
];

/// A fault that is planned for one transaction of a procedure.
#[derive(Default)]
pub(super) struct FaultScript {
    /// The index of the transaction, and its fault.
    planned: Mutex<Option<(u64, Fault)>>,
    delayed: Mutex<Option<Txn>>,
    injected: Notify,
}

impl FaultScript {
    /// Returns the fault that is planned for the transaction with this index.
    pub(super) fn take(&self, index: u64) -> Option<Fault> {
        self.planned.lock().take_if(|(planned, _)| *planned == index).map(|(_, fault)| fault)
    }

    /// Commits a transaction with a fault, and wakes the test.
    pub(super) async fn inject(
        &self,
        fault: Fault,
        store: &MemoryStore,
        txn: Txn,
    ) -> Result<Outcome, StoreError> {
        self.injected.notify_one();
        match fault {
            Fault::Rejected => return Err(StoreError::OutOfSpace),
            Fault::RequestLost => {}
            Fault::ResponseLost => drop(store.commit(txn).await?),
            Fault::Delayed(_) => *self.delayed.lock() = Some(txn),
        }
        Err(StoreError::Unknown { operation: "commit", why: "a test".to_owned() })
    }
}

/// Requests a migration, and injects `fault` into its transaction `index`. Returns when the migration has
/// ended and a delayed transaction has reached the store.
async fn migrate_with_fault(world: &mut World, index: u64, fault: Fault, changes_leader: bool) {
    let (store, leader) = (world.store(), world.leader());
    *store.script.planned.lock() = Some((index, fault));
    let request = MigrateRegionRequest { region_id: REGION.0, to_node: Some(2), reason: String::new() };
    let caller = tokio::spawn(async move { leader.control().send(request).await });
    let injected = tokio::time::timeout(millis(60_000), store.script.injected.notified()).await;
    assert!(injected.is_ok(), "the migration has no transaction {index}");
    if changes_leader {
        world.change_leader().await;
    }
    if let Fault::Delayed(delay) = fault {
        tokio::time::sleep(millis(delay)).await;
        let txn = store.script.delayed.lock().take().unwrap();
        store.inner.commit(txn).await.unwrap();
    }
    let response = caller.await.unwrap();
    assert!(response.is_ok() || (index == 0 && (changes_leader || fault == Fault::Rejected)), "{response:?}");
    world.wait_until_idle().await;
}

/// Runs a migration once for each transaction, fault and leader change. Each run must store `events` once and
/// leave `owner` as the only writer under the next epoch.
async fn check_every_fault(prepare: fn(&World), events: [&str; 3], owner: u64) {
    let world = World::new(3, 2).await;
    prepare(&world);
    world.migrate().await;
    world.wait_until_idle().await;
    let transactions = world.store().procedure_commits();
    assert!(transactions >= 4, "{transactions} transactions");
    drop(world);

    for index in 0..transactions {
        for (fault, changes_leader) in FAULTS.into_iter().flat_map(|fault| [(fault, false), (fault, true)]) {
            // The test harness prints this line only after a failure.
            println!("transaction {index}: {fault:?}, leader change: {changes_leader}");
            let mut world = World::new(3, 2).await;
            prepare(&world);
            migrate_with_fault(&mut world, index, fault, changes_leader).await;
            let is_fenced = changes_leader && fault != Fault::ResponseLost;
            let (events, route) = match index == 0 && (is_fenced || fault == Fault::Rejected) {
                true => (&[][..], (1, INITIAL_EPOCH)),
                false => (&events[..], (owner, INITIAL_EPOCH + 1)),
            };
            let history = world.history().await;
            let stored = history.iter().filter(|event| event.region_id == REGION.0);
            assert_eq!(stored.map(|event| event.kind.as_str()).collect::<Vec<_>>(), events);
            assert_eq!(world.route(REGION).await, route);
            world.check(route.0).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_migration_ends_once_after_a_fault_in_any_transaction() {
    check_every_fault(|_| {}, ["migration_begun", "region_migrated", "migration_done"], 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_rollback_ends_once_after_a_fault_in_any_transaction() {
    let refuse = |world: &World| assert!(world.datanode(2, |node| node.refuses.insert("catch_up")));
    check_every_fault(refuse, ["migration_begun", "region_epoch_raised", "migration_undone"], 1).await;
}
