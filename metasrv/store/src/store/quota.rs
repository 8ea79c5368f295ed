//! A memory store for tests that simulates an exceeded etcd quota and concurrent writers.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use async_trait::async_trait;

use super::memory::MemoryStore;
use super::{Change, Outcome, Page, Record, Store, StoreError, Txn};

/// A memory store that can run out of space like etcd: puts fail, while reads and deletes succeed.
#[derive(Default)]
pub struct QuotaStore {
    inner: MemoryStore,
    full: AtomicBool,
    /// Number of upcoming transactions before which [`CONTENDED_KEY`] is rewritten.
    interferences: AtomicUsize,
}

/// The key that a simulated concurrent writer rewrites to cause a transaction conflict.
pub const CONTENDED_KEY: &str = "/test/v1/term/current";

impl QuotaStore {
    /// Makes all later puts fail with [`StoreError::OutOfSpace`].
    pub fn fill(&self) {
        self.full.store(true, Ordering::SeqCst);
    }

    /// Makes the store accept puts again.
    pub fn make_room(&self) {
        self.full.store(false, Ordering::SeqCst);
    }

    /// Rewrites [`CONTENDED_KEY`] before each of the next `times` transactions, as a concurrent writer would.
    pub fn interfere(&self, times: usize) {
        self.interferences.store(times, Ordering::SeqCst);
    }

    async fn touch(&self) -> Result<(), StoreError> {
        let Some(found) = self.inner.get(CONTENDED_KEY).await? else { return Ok(()) };
        let change = Change::Put { key: found.key, value: found.value };
        self.inner.commit(Txn { compares: vec![], changes: vec![change] }).await.map(drop)
    }
}

#[async_trait]
impl Store for QuotaStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.inner.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        self.inner.list(prefix).await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        let puts = txn.changes.iter().any(|change| !matches!(change, Change::Delete { .. }));
        if puts && self.full.load(Ordering::SeqCst) {
            return Err(StoreError::OutOfSpace);
        }
        if self
            .interferences
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1))
            .is_ok()
        {
            self.touch().await?;
        }
        self.inner.commit(txn).await
    }
}
