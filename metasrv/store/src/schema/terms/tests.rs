//! Checks that a store with thousands of term records is loaded with few reads and gives the same results.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;

use super::*;
use crate::store::memory::MemoryStore;
use crate::store::{Outcome, Page, Txn};

const L: Duration = Duration::from_secs(5);

/// A memory store that counts the records it returns.
#[derive(Default)]
struct CountingStore {
    inner: MemoryStore,
    read: AtomicUsize,
}

impl CountingStore {
    fn count(&self, records: usize) {
        self.read.fetch_add(records, Ordering::SeqCst);
    }
}

#[async_trait]
impl Store for CountingStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.count(1);
        self.inner.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        let page = self.inner.list(prefix).await?;
        self.count(page.records.len());
        Ok(page)
    }

    async fn list_part(
        &self,
        prefix: &str,
        place: ListPosition<'_>,
        most: usize,
    ) -> Result<Vec<Record>, StoreError> {
        let part = self.inner.list_part(prefix, place, most).await?;
        self.count(part.len());
        Ok(part)
    }

    async fn get_together(
        &self,
        keys: &[&str],
        prefix: &str,
    ) -> Result<(Vec<Option<Record>>, Vec<Record>), StoreError> {
        let found = self.inner.get_together(keys, prefix).await?;
        self.count(keys.len() + found.1.len());
        Ok(found)
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        self.inner.commit(txn).await
    }
}

fn keys() -> Keys {
    Keys::new("/m")
}

async fn put(store: &CountingStore, key: String, value: Vec<u8>) {
    let changes = vec![Change::Put { key, value }];
    store.commit(Txn { compares: Vec::new(), changes }).await.unwrap();
}

async fn record(store: &CountingStore, term: u64, settled_below: u64) {
    let millis = u64::try_from(L.as_millis()).unwrap();
    let record = TermRecord {
        term,
        settled_below,
        election_ttl_ms: millis,
        region_lease_ms: millis,
        resigned: true,
        ..TermRecord::default()
    };
    put(store, keys().term_record(Term(term)), record::encode(&record)).await;
}

/// Fills a store with a record for each of `terms`, and loads it. Also returns the number of records read.
async fn read(terms: impl Iterator<Item = u64>, settled: u64, counted: Option<u64>) -> (StoredTerms, usize) {
    let store = Arc::new(CountingStore::default());
    for term in terms {
        record(&store, term, if term == settled { settled } else { 0 }).await;
    }
    if let Some(value) = counted {
        put(&store, keys().term_current(), record::encode(&CounterRecord { value })).await;
    }
    let stored = StoredTerms::read(store.as_ref(), &keys()).await.unwrap();
    (stored, store.read.load(Ordering::SeqCst))
}

#[tokio::test]
async fn the_last_of_many_terms_is_found_and_few_are_read() {
    for counted in [Some(20_000), Some(7), None] {
        let (stored, cost) = read(1..=20_000, 19_990, counted).await;
        assert_eq!(stored.last(), Term(20_000), "{counted:?}");
        assert!(cost < 3_500, "{cost} records were read for {counted:?}");
        let own = Timing::default();
        let wait = metasrv_core::timing::grant_wait(L);
        assert_eq!(
            stored.wait(Term(20_001), &own),
            TakeoverWait::Known(wait),
            "all since the settled one have resigned"
        );
    }
    let gaps = (1..=9_000).filter(|term| term % 3 != 0 && !(4_000..7_000).contains(term));
    assert_eq!(read(gaps, 0, None).await.0.last(), Term(8_999));
}

#[tokio::test]
async fn records_that_count_and_were_not_read_are_told_of() {
    let own = Timing::default();
    assert_eq!(read(1..=5_000, 0, Some(5_000)).await.0.wait(Term(5_001), &own), TakeoverWait::Unread);
    assert_eq!(read(1..=5_000, 100, Some(5_000)).await.0.wait(Term(5_001), &own), TakeoverWait::Unread);
    assert!(matches!(read(1..=900, 0, Some(900)).await.0.wait(Term(901), &own), TakeoverWait::Known(_)));
}
