//! Tests of many datanodes that restart at the same time, and of the control loop without a lease.

use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use metasrv_proto::admin::NodeOrderRecord;
use metasrv_store::store::{ListPosition, Page, Record, StoreError};

use super::*;
use crate::commands::queue::CommandQueue;
use crate::context::Context;
use crate::controller::Controller;
use crate::state::ControlState;

/// Latency of a commit to a three-member etcd on ordinary disks.
const COMMIT_LATENCY: Duration = Duration::from_micros(1_500);

/// A store that delays and counts its transactions.
struct SlowStore {
    store: Arc<MemoryStore>,
    commits: AtomicUsize,
}

#[async_trait]
impl Store for SlowStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.store.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        self.store.list(prefix).await
    }

    async fn list_part(
        &self,
        prefix: &str,
        place: ListPosition<'_>,
        most: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.store.list_part(prefix, place, most).await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        tokio::time::sleep(COMMIT_LATENCY).await;
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.store.commit(txn).await
    }
}

/// Restarts `nodes` datanodes with `regions` regions each, all at once. Returns the virtual time until the
/// last new process may get leases, and the number of transactions.
async fn restart(nodes: u64, regions: u64) -> (Duration, usize) {
    let world = World::new(nodes, regions).await;
    world.leader.end();
    let slow = Arc::new(SlowStore { store: Arc::clone(&world.store), commits: AtomicUsize::new(0) });
    let (leader, _tasks) = lead_on(&world.store, slow.clone(), &world.pushers, &world.clock).await;
    // Wait until the leases of earlier terms have expired.
    tokio::time::sleep(Duration::from_secs(21)).await;
    let (began, before) = (world.clock.now(), slow.commits.load(Ordering::Relaxed));
    let restarted = (1..=nodes).map(async |id| {
        let successor = Incarnation { epoch: 8, nonce: id };
        while leader
            .registrar()
            .identify(&node(id), successor, "h:1", Handshake::default(), Duration::from_secs(1))
            .await
            != ProcessStatus::Current
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    futures_util::future::join_all(restarted).await;
    (world.clock.now().since(began), slow.commits.load(Ordering::Relaxed) - before)
}

/// Checks that after a power failure no datanode waits for the transactions of all others, on a store with
/// etcd's latency.
#[tokio::test(start_paused = true)]
async fn datanodes_that_restart_at_once_do_not_wait_for_one_another() {
    for (nodes, regions) in [(500, 1), (50, 100)] {
        let (took, commits) = restart(nodes, regions).await;
        let one_by_one = COMMIT_LATENCY * u32::try_from(commits).unwrap();
        assert!(took < one_by_one / 4, "{nodes} nodes: {took:?} for {commits} transactions");
    }
}

/// Checks that the control loop starts no work after leadership has ended, although an expired record is due
/// for removal. Such work would fail at once, and the loop would spin.
#[tokio::test(start_paused = true)]
async fn a_loop_without_a_lease_begins_nothing() {
    let (store, pushers) = (Arc::new(MemoryStore::default()), Arc::new(Pushers::default()));
    let clock: Arc<dyn Clock> = Arc::new(VirtualClock(tokio::time::Instant::now()));
    let over = NodeOrderRecord { restarting_until_ms: 1, ..NodeOrderRecord::default() };
    store.put(keys().node_settings(&node(1)), encode(&over)).await;
    for ends in [false, true] {
        let prepared = win_election(&store, store.clone(), &pushers, &clock).await;
        let StartedLeader { leader, mailbox, peers, pending_work: agenda, balance_timing, .. } =
            prepared.lead(clock.now());
        let state = ControlState::new(
            Context::new(Arc::clone(&leader), mailbox, peers, balance_timing),
            agenda,
            Vec::new(),
        );
        let mut controller = Controller { state, commands: CommandQueue::new().1 };
        if ends {
            leader.end();
        }
        let next = controller.tick();
        assert_eq!(controller.state.monitors.settings.tasks.is_empty(), ends);
        assert!(next > clock.now(), "it turns after a pause");
    }
}
