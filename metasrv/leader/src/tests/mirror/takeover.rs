//! Tests that a takeover never uses an incomplete mirror, and falls back to listing the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::id::{Fence, RegionId};
use metasrv_core::lease::LeadershipLease;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::CandidateRecord;
use metasrv_store::schema::record::encode;
use metasrv_store::store::{Change, Outcome, Page, PageVisitor, Record, Store, StoreError, Txn};

use super::{MirrorFixture, WatchBehavior, keys, node};
use crate::{Candidate, Leader, TakeoverError, take_over};

impl MirrorFixture {
    fn candidate(&self) -> Candidate {
        let record = CandidateRecord { name: "one".to_owned(), ..CandidateRecord::default() };
        Candidate {
            clock: self.clock.clone(),
            metrics: Arc::clone(&self.metrics),
            mirror: Some(self.mirror.clone()),
            ..Candidate::fresh(record, self.watched.store(), keys())
        }
    }

    /// Wins the election and starts leading.
    async fn lead(&self) -> Arc<Leader> {
        self.try_lead(self.candidate()).await.unwrap_or_else(|error| panic!("{error}"))
    }

    async fn try_lead(&self, candidate: Candidate) -> Result<Arc<Leader>, TakeoverError> {
        let key = format!("{}/1f", keys().election());
        let value = encode(&candidate.record);
        let create_revision = self.watched.write(Change::Put { key: key.clone(), value }).await;
        let lease = Arc::new(LeadershipLease::new(BootTime::MAX, Duration::from_secs(5)));
        let now = candidate.clock.now();
        Ok(take_over(candidate, Fence { key, create_revision }, lease, None).await?.lead(now).leader)
    }

    fn takeovers(&self, state: &str) -> u64 {
        self.metrics.takeovers.with_label_values(&[state]).get()
    }
}

fn regions(leader: &Leader) -> usize {
    leader.nodes().iter().map(|node| node.regions.len()).sum()
}

#[tokio::test(start_paused = true)]
async fn a_takeover_gets_the_state_from_its_mirror_and_the_mirror_begins_again() {
    let followed = MirrorFixture::new();
    followed.watched.route(1).await;
    followed.wait_for_routes(1).await;
    // This route is written just before the election win, so the mirror has not seen it yet.
    followed.watched.route(2).await;
    let lists = followed.watched.lists.load(Ordering::SeqCst);
    let leader = followed.lead().await;
    assert_eq!((followed.takeovers("mirror"), followed.takeovers("list")), (1, 0));
    assert_eq!(regions(&leader), 2);
    assert_eq!(followed.watched.lists.load(Ordering::SeqCst), lists, "nothing was listed");
    assert_eq!(followed.routes(), None, "the state was moved out");
    // The leader is never published, as after a failed takeover, so the mirror reloads.
    followed.wait_for_routes(2).await;
    assert_eq!(followed.restarts("taken"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_leader_has_no_mirror_and_has_one_again_when_it_leads_no_longer() {
    let followed = MirrorFixture::new();
    followed.watched.route(1).await;
    followed.wait_for_routes(1).await;
    let leader = followed.lead().await;
    followed.leader.send_replace(Some(leader));
    let lists = followed.watched.lists.load(Ordering::SeqCst);
    followed.watched.route(2).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(followed.mirror.freshness(), None);
    assert_eq!(followed.watched.lists.load(Ordering::SeqCst), lists, "the store was read for nothing");
    followed.leader.send_replace(None);
    assert!(followed.wait_for_routes(2).await < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_takeover_lists_where_the_mirror_lags_or_holds_nothing() {
    for manner in [WatchBehavior::Deaf, WatchBehavior::Silent] {
        let followed = MirrorFixture::new();
        followed.watched.route(1).await;
        followed.wait_for_routes(1).await;
        followed.watched.set_behavior(manner);
        followed.watched.route(2).await;
        let since = tokio::time::Instant::now();
        let leader = followed.lead().await;
        assert!(since.elapsed() < Duration::from_millis(200), "{:?}", since.elapsed());
        assert_eq!((followed.takeovers("mirror"), followed.takeovers("list")), (0, 1));
        assert_eq!(regions(&leader), 2, "led with what the mirror had");
    }
    let followed = MirrorFixture::new();
    followed.running.abort();
    followed.watched.route(1).await;
    assert_eq!(regions(followed.lead().await.as_ref()), 1);
    assert_eq!(followed.takeovers("list"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_higher_revision_alone_is_not_enough_for_a_takeover() {
    let followed = MirrorFixture::new();
    for region in 1..=50 {
        followed.watched.route(region).await;
    }
    followed.wait_for_routes(50).await;
    // Simulate restoring an old backup: the mirror's revision is far ahead of the store's.
    followed.running.abort();
    *followed.watched.store.lock() = Arc::default();
    followed.watched.route(1).await;
    let leader = followed.lead().await;
    assert_eq!(regions(&leader), 1, "led with regions that the store does not have");
    assert_eq!(followed.takeovers("list"), 1);
}

#[tokio::test(start_paused = true)]
async fn what_was_held_before_the_store_was_set_back_is_not_led_with_though_the_revisions_agree() {
    let followed = MirrorFixture::new();
    followed.watched.route(1).await;
    let key = format!("{}/1f", keys().election());
    // Before the rollback, the election key changes at the same revision that the takeover's first
    // transaction will get.
    let value = encode(&followed.candidate().record);
    assert_eq!(followed.watched.write(Change::Put { key, value }).await, 2);
    tokio::time::sleep(Duration::from_secs(1)).await;
    followed.wait_for_routes(1).await;
    followed.watched.set_behavior(WatchBehavior::Down);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(followed.mirror.freshness().is_some_and(|standing| standing.revision == 2), "it is still held");
    *followed.watched.store.lock() = Arc::default();
    let leader = followed.lead().await;
    assert_eq!(regions(&leader), 0, "led with regions that the store does not have");
    assert_eq!(followed.takeovers("list"), 1);
}

#[tokio::test(start_paused = true)]
async fn what_a_later_version_wrote_stops_a_takeover_and_garbage_does_not() {
    let (garbage, later) = (b"garbage".to_vec(), vec![3, 8, 1]);
    for (key, value, stops) in [
        (keys().region(RegionId(7)), &later, true),
        (keys().node(&node(7)), &later, true),
        (keys().region_sequence(), &later, true),
        (keys().region(RegionId(7)), &garbage, false),
        (keys().node(&node(7)), &garbage, false),
        (keys().region_sequence(), &garbage, false),
        (format!("{}zzz", keys().regions()), &garbage, false),
        (keys().lease(&node(7)), &later, false),
        (keys().lease(&node(7)), &garbage, false),
    ] {
        let followed = MirrorFixture::new();
        followed.watched.route(1).await;
        followed.wait_for_routes(1).await;
        followed.watched.write(Change::Put { key: key.clone(), value: value.clone() }).await;
        let candidate = followed.candidate();
        let fence = format!("{}/1f", keys().election());
        let put = Change::Put { key: fence.clone(), value: encode(&candidate.record) };
        let create_revision = followed.watched.write(put).await;
        let lease = Arc::new(LeadershipLease::new(BootTime::MAX, Duration::from_secs(5)));
        let taken = take_over(candidate, Fence { key: fence, create_revision }, lease, None).await;
        assert_eq!(followed.takeovers("mirror"), 1);
        assert_eq!(taken.is_err(), stops, "{key}");
        if let Err(error) = taken {
            assert!(error.to_string().contains(&key), "{error}");
        }
    }
}

/// A store that fails a number of lists of the routes after their first page, as etcd does after a compaction.
struct CompactingStore {
    store: Arc<dyn Store>,
    compactions_left: AtomicUsize,
}

#[async_trait]
impl Store for CompactingStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.store.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        self.store.list(prefix).await
    }

    async fn list_pages(&self, prefix: &str, visit: PageVisitor<'_>) -> Result<i64, StoreError> {
        let revision = self.store.list_pages(prefix, visit).await?;
        if prefix != keys().regions() || self.compactions_left.load(Ordering::SeqCst) == 0 {
            return Ok(revision);
        }
        self.compactions_left.fetch_sub(1, Ordering::SeqCst);
        Err(StoreError::Compacted { why: "required revision has been compacted".to_owned() })
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        self.store.commit(txn).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_takeover_restarts_its_list_after_a_compaction_up_to_five_times() {
    for (compactions, expected_regions) in [(1, Some(2)), (5, Some(2)), (6, None)] {
        let followed = MirrorFixture::new();
        followed.running.abort();
        followed.watched.route(1).await;
        followed.watched.route(2).await;
        let store = CompactingStore { store: followed.watched.store(), compactions_left: compactions.into() };
        let leader = followed.try_lead(Candidate { store: Arc::new(store), ..followed.candidate() }).await;
        assert_eq!(leader.ok().as_deref().map(regions), expected_regions, "{compactions} compactions");
    }
}
