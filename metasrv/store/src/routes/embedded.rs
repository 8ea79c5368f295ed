//! Lists and watches a key range of the embedded store, to feed the route table in embedded mode.
//!
//! The source supports one consumer. It subscribes to commits before it lists, so no change falls between the
//! list and the watch. Commits that the list already contains are skipped. A consumer that lags by more than
//! 64 transactions must list again.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use crate::store::embedded::{CommittedTxn, EmbeddedStore};
use crate::store::reflector::{Event, ReflectorSource, Watch, WatchBatch, WatchEnd};
use crate::store::{PageVisitor, StoreError};

/// Interval between the empty progress responses of an idle watch.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

type Commits = broadcast::Receiver<Arc<CommittedTxn>>;

/// A key range of the embedded store that can be listed and watched.
pub struct EmbeddedSource {
    store: Arc<EmbeddedStore>,
    range: (String, String),
    /// The commit subscription opened before the last list. The next watch takes it.
    listening: Mutex<Option<Commits>>,
}

impl EmbeddedSource {
    /// Creates a source for a half-open key range.
    pub fn new(store: Arc<EmbeddedStore>, range: (String, String)) -> EmbeddedSource {
        EmbeddedSource { store, range, listening: Mutex::new(None) }
    }

    fn listening(&self) -> MutexGuard<'_, Option<Commits>> {
        self.listening.lock()
    }
}

#[async_trait]
impl ReflectorSource for EmbeddedSource {
    async fn list(&self, visit: PageVisitor<'_>) -> Result<i64, StoreError> {
        *self.listening() = Some(self.store.subscribe_commits());
        self.store.range(self.range.0.clone(), self.range.1.clone(), visit).await
    }

    async fn watch(&self, after: i64) -> Result<Box<dyn Watch>, StoreError> {
        let why = "the routes must be listed before they are watched".to_owned();
        let commits = self.listening().take().ok_or(StoreError::Unavailable { operation: "watch", why })?;
        Ok(Box::new(EmbeddedWatch { commits, range: self.range.clone(), after }))
    }

    async fn revision(&self) -> Result<i64, StoreError> {
        self.store.revision().await
    }

    fn rotate_endpoint(&self) {}
}

struct EmbeddedWatch {
    commits: Commits,
    range: (String, String),
    after: i64,
}

impl EmbeddedWatch {
    fn make_batch(&mut self, committed: &CommittedTxn) -> WatchBatch {
        let (from, end) = &self.range;
        let is_inside = |key: &str| from.as_str() <= key && key < end.as_str();
        let mut events = Vec::new();
        if committed.revision > self.after {
            self.after = committed.revision;
            let puts = committed.puts.iter().filter(|record| is_inside(&record.key)).cloned();
            events.extend(puts.map(Event::Put));
            let deleted = committed.deletes.iter().filter(|key| is_inside(key)).cloned();
            events.extend(deleted.map(|key| Event::Deleted { key, revision: committed.revision }));
        }
        WatchBatch { member_revision: self.after, events }
    }
}

#[async_trait]
impl Watch for EmbeddedWatch {
    async fn next(&mut self) -> Result<WatchBatch, WatchEnd> {
        match tokio::time::timeout(PROGRESS_INTERVAL, self.commits.recv()).await {
            Ok(Ok(committed)) => Ok(self.make_batch(&committed)),
            Ok(Err(RecvError::Lagged(_))) => Err(WatchEnd::Compacted),
            Ok(Err(RecvError::Closed)) => {
                let why = "the store is closed".to_owned();
                Err(StoreError::Unavailable { operation: "watch", why }.into())
            }
            Err(_) => Ok(WatchBatch { member_revision: self.after, events: Vec::new() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use metasrv_core::id::RegionId;

    use super::*;
    use crate::schema::keys::Keys;
    use crate::store::reflector::testing::list_whole;
    use crate::store::{Change, Store as _, Txn};

    fn source() -> (tempfile::TempDir, Arc<EmbeddedStore>, EmbeddedSource) {
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(EmbeddedStore::open(directory.path()).unwrap());
        let source = EmbeddedSource::new(Arc::clone(&store), Keys::new("/m").route_table_range());
        (directory, store, source)
    }

    async fn put(store: &EmbeddedStore, key: String) {
        let changes = vec![Change::Put { key, value: vec![1] }];
        store.commit(Txn { compares: vec![], changes }).await.unwrap();
    }

    fn region(id: u64) -> String {
        Keys::new("/m").region(RegionId(id))
    }

    #[tokio::test]
    async fn nothing_falls_between_the_list_and_the_watch() {
        let (_directory, store, source) = source();
        put(&store, region(1)).await;
        put(&store, Keys::new("/m").region_sequence()).await;
        let page = list_whole(&source).await;
        assert_eq!((page.records.len(), page.revision), (1, 2), "nothing but the range");
        put(&store, region(2)).await;
        let mut watch = source.watch(page.revision).await.unwrap();
        let heard = watch.next().await.unwrap();
        assert!(matches!(heard.events.as_slice(), [Event::Put(record)] if record.key == region(2)));
        let delete = Change::Delete { key: region(1) };
        store.commit(Txn { compares: vec![], changes: vec![delete] }).await.unwrap();
        let heard = watch.next().await.unwrap();
        assert_eq!(heard.events, [Event::Deleted { key: region(1), revision: 4 }]);
        assert_eq!(source.revision().await, Ok(4));
        assert!(source.watch(4).await.is_err(), "it was not listed again");
    }

    /// Checks that concurrent commits are all delivered, in revision order.
    #[tokio::test(flavor = "multi_thread")]
    async fn commits_are_told_in_their_order_and_all_of_them() {
        let (_directory, store, source) = source();
        let after = list_whole(&source).await.revision;
        let mut watch = source.watch(after).await.unwrap();
        let writers: Vec<_> = (1..=8)
            .map(|writer| {
                let store = Arc::clone(&store);
                tokio::spawn(async move {
                    for round in 0..5 {
                        put(&store, region(writer * 100 + round)).await;
                    }
                })
            })
            .collect();
        let mut revisions = Vec::new();
        while revisions.len() < 40 {
            revisions.extend(watch.next().await.unwrap().events.iter().map(Event::revision));
        }
        assert_eq!(revisions, Vec::from_iter(1..=40));
        for writer in writers {
            writer.await.unwrap();
        }
    }

    #[tokio::test]
    async fn whoever_lags_behind_lists_again_and_silence_is_a_sign_of_life() {
        let (_directory, store, source) = source();
        let after = list_whole(&source).await.revision;
        let mut watch = source.watch(after).await.unwrap();
        assert_eq!(watch.next().await, Ok(WatchBatch { member_revision: 0, events: vec![] }));
        for id in 0..100 {
            put(&store, region(id)).await;
        }
        assert_eq!(watch.next().await, Err(WatchEnd::Compacted));
        assert_eq!(list_whole(&source).await.records.len(), 100);
    }
}
