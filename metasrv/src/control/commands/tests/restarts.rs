//! Many datanodes that restart at the same time.

use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;

use metasrv_proto::admin::NodeOrderRecord;

use super::*;
use crate::control::Control;
use crate::control::sharding::Sharding;
use crate::store::{Page, Place, Record, StoreError};

/// A commit to an etcd of three members on usual disks.
const COMMIT: Duration = Duration::from_micros(1_500);

/// A store that takes its time for each transaction, and counts them.
struct Slow {
    store: Arc<MemoryStore>,
    commits: AtomicUsize,
}

#[async_trait]
impl Store for Slow {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.store.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        self.store.list(prefix).await
    }

    async fn list_part(
        &self,
        prefix: &str,
        place: Place<'_>,
        most: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.store.list_part(prefix, place, most).await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        tokio::time::sleep(COMMIT).await;
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.store.commit(txn).await
    }
}

/// Restarts so many nodes with so many regions each at once. Says how long it takes until the last new process may be granted leases,
/// in virtual time, and how many transactions that needs.
async fn restart(nodes: u64, regions: u64) -> (Duration, usize) {
    let world = World::new(nodes, regions).await;
    world.leader.end();
    let slow = Arc::new(Slow { store: Arc::clone(&world.store), commits: AtomicUsize::new(0) });
    let (leader, _tasks) = lead_on(&world.store, slow.clone(), &world.pushers, &world.clock).await;
    // What earlier terms may have granted is over.
    tokio::time::sleep(Duration::from_secs(21)).await;
    let (began, before) = (world.clock.now(), slow.commits.load(Ordering::Relaxed));
    let restarted = (1..=nodes).map(async |id| {
        let successor = Incarnation { epoch: 8, nonce: id };
        while leader.identify(&node(id), successor, "h:1", Handshake::default(), Duration::from_secs(1)).await
            != Identity::Current
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    futures_util::future::join_all(restarted).await;
    (world.clock.now().since(began), slow.commits.load(Ordering::Relaxed) - before)
}

/// Goal: after a power failure no datanode waits for the transactions of all others. Method: five hundred that restart at once, with one
/// region each and with more than a transaction takes, before a store that takes as long as etcd.
#[tokio::test(start_paused = true)]
async fn datanodes_that_restart_at_once_do_not_wait_for_one_another() {
    for (nodes, regions) in [(500, 1), (50, 100)] {
        let (took, commits) = restart(nodes, regions).await;
        let one_by_one = COMMIT * u32::try_from(commits).unwrap();
        assert!(took < one_by_one / 4, "{nodes} nodes: {took:?} for {commits} transactions");
    }
}

/// Goal: a loop whose leadership is over begins nothing: it would fail at once and be begun again, without a pause. Method: a record
/// has to go since its restart is over; the lease ends before the loop has heard of it.
#[tokio::test(start_paused = true)]
async fn a_loop_without_a_lease_begins_nothing() {
    let (store, pushers) = (Arc::new(MemoryStore::default()), Arc::new(Pushers::default()));
    let clock: Arc<dyn Clock> = Arc::new(Virtual(tokio::time::Instant::now()));
    let over = NodeOrderRecord { restarting_until_ms: 1, ..NodeOrderRecord::default() };
    store.put(keys().node_order(&node(1)), encode(&over)).await;
    for ends in [false, true] {
        let prepared = win(&store, store.clone(), &pushers, &clock).await;
        let Started { leader, mailbox, peers, agenda, sharding_round, .. } = prepared.lead(clock.now());
        let begin = (agenda, Sharding::new(sharding_round, clock.now()));
        let mut control = Control::new(Arc::clone(&leader), (mailbox, peers), begin, clock.now());
        if ends {
            leader.end();
        }
        let next = control.turn();
        assert_eq!(control.work.is_empty(), ends);
        assert!(next > clock.now(), "it turns after a pause");
    }
}
