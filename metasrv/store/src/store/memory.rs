//! An in-memory store for unit tests. It is also the reference model for the etcd and embedded stores.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};

use super::{Change, Evaluation, Outcome, Page, Record, Store, StoreError, Txn, check_key, evaluate};

/// A [`Store`] that keeps its records in memory.
#[derive(Default, Debug)]
pub struct MemoryStore {
    state: Mutex<State>,
    /// Whether transactions fail with [`StoreError::OutOfSpace`].
    full: AtomicBool,
    /// The first changed key of each transaction that was rejected as out of space.
    refused: Mutex<Vec<String>>,
}

#[derive(Default, Debug)]
struct State {
    revision: i64,
    records: BTreeMap<String, Record>,
}

#[async_trait]
impl Store for MemoryStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        check_key(key)?;
        Ok(self.lock().records.get(key).cloned())
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        let state = self.lock();
        let range = state.records.range(prefix.to_owned()..);
        let records =
            range.take_while(|(key, _)| key.starts_with(prefix)).map(|(_, record)| record.clone()).collect();
        Ok(Page { records, revision: state.revision })
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        if self.full.load(Ordering::SeqCst) {
            let key = txn.changes.into_iter().next().map(|change| match change {
                Change::Put { key, .. } | Change::Update { key, .. } | Change::Delete { key } => key,
            });
            self.refused.lock().extend(key);
            return Err(StoreError::OutOfSpace);
        }
        let mut state = self.lock();
        let revision = state.revision.saturating_add(1);
        match evaluate(txn, revision, |key| Ok(state.records.get(key).cloned()))? {
            Evaluation::Refused(found) => Ok(Outcome::Refused { revision: state.revision, found }),
            Evaluation::Apply { puts, deletes } => {
                if puts.is_empty() && deletes.is_empty() {
                    return Ok(Outcome::Done { revision: state.revision });
                }
                state.revision = revision;
                for key in deletes {
                    state.records.remove(&key);
                }
                for record in puts {
                    state.records.insert(record.key.clone(), record);
                }
                Ok(Outcome::Done { revision })
            }
        }
    }
}

impl MemoryStore {
    /// Sets whether transactions fail with [`StoreError::OutOfSpace`].
    pub fn set_full(&self, full: bool) {
        self.full.store(full, Ordering::SeqCst);
    }

    /// Returns the number of transactions rejected as out of space whose first changed key starts with
    /// `prefix`.
    pub fn refused(&self, prefix: &str) -> usize {
        let refused = self.refused.lock();
        refused.iter().filter(|key| key.starts_with(prefix)).count()
    }

    /// Writes one record unconditionally, and returns the new revision.
    #[cfg(any(test, feature = "testing"))]
    #[allow(clippy::panic, reason = "only tests call this")]
    pub async fn put(&self, key: String, value: Vec<u8>) -> i64 {
        match self.commit(Txn { compares: Vec::new(), changes: vec![Change::Put { key, value }] }).await {
            Ok(Outcome::Done { revision }) => revision,
            other => panic!("{other:?}"),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
