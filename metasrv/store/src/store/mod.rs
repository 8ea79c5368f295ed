//! The [`Store`] trait for metadata, and its request, result and error types.
//!
//! | implementation | used for |
//! | --- | --- |
//! | `crate::etcd::store::EtcdStore` | replicas on etcd |
//! | [`embedded::EmbeddedStore`] | a single replica without etcd |
//! | [`memory::MemoryStore`] | tests, and the reference model for the other two |
//!
//! All three have etcd's semantics. Each successful transaction gets one revision, and each record has a
//! create and a mod revision. A transaction compares revisions first, then applies all its changes or none.
//! The same contract tests run against all three (`tests/linked/tests/store_contract.rs`).

pub mod embedded;
mod evaluation;
pub mod fenced;
pub mod memory;
#[cfg(any(test, feature = "testing"))]
pub mod quota;
pub mod reflector;
pub mod write_behind;

use async_trait::async_trait;

pub(crate) use evaluation::{Evaluation, evaluate};

/// Maximum number of changes in one transaction. etcd allows 128 operations and 128 compares, and the
/// leader's fence takes one compare.
pub const MAX_CHANGES: usize = 127;

/// Maximum total size of the keys and values in one transaction. etcd's default limit for a whole request is
/// 1.5 MiB.
pub const MAX_BYTES: usize = 1 << 20;

/// Maximum size of a key. A key appears up to three times in a request: in a compare, a change, and the read
/// after a failed compare. The two extra copies of 128 keys still fit beside [`MAX_BYTES`].
pub const MAX_KEY_BYTES: usize = 1 << 10;

/// Maximum number of records that [`Store::get_together`] returns for its prefix.
pub const MAX_PREFIX_RECORDS: usize = 1_000;

/// Maximum number of times that a list restarts because its revision was compacted.
const MAX_LIST_RESTARTS: usize = 5;

/// A stored key with its value and revisions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The full key, including the installation's prefix.
    pub key: String,
    /// The stored bytes.
    pub value: Vec<u8>,
    /// Revision at which the key was created.
    pub create_revision: i64,
    /// Revision at which the key was last modified.
    pub mod_revision: i64,
}

/// All records of a key range at one revision.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Page {
    /// The records, in key order.
    pub records: Vec<Record>,
    /// Store revision at which the records were read.
    pub revision: i64,
}

/// Receives the records of a list page by page, in key order, so that the list is never held in memory.
pub type PageVisitor<'a> = &'a mut (dyn FnMut(Vec<Record>) + Send);

/// Start position and direction of a partial list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ListPosition<'a> {
    /// From the first record, in ascending key order.
    First,
    /// From the first record above this key, in ascending key order.
    After(&'a str),
    /// From the last record, in descending key order.
    Last,
    /// From the last record below this key, in descending key order.
    Before(&'a str),
}

/// A precondition of a transaction. Revision 0 requires the key to be absent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Compare {
    /// Requires that the key was created at the given revision.
    CreateRevision {
        /// Key to compare.
        key: String,
        /// Expected create revision, or 0 for an absent key.
        revision: i64,
    },
    /// Requires that the key was last modified at the given revision.
    ModRevision {
        /// Key to compare.
        key: String,
        /// Expected mod revision, or 0 for an absent key.
        revision: i64,
    },
    /// Requires that the key was last modified at the given revision or later.
    ModRevisionAtLeast {
        /// Key to compare.
        key: String,
        /// Lowest acceptable mod revision.
        revision: i64,
    },
}

impl Compare {
    /// Returns the key that is compared.
    pub fn key(&self) -> &str {
        match self {
            Compare::CreateRevision { key, .. }
            | Compare::ModRevision { key, .. }
            | Compare::ModRevisionAtLeast { key, .. } => key,
        }
    }

    /// Returns whether the precondition holds for `found`, the record stored under its key.
    pub fn holds(&self, found: Option<&Record>) -> bool {
        match self {
            Compare::CreateRevision { revision, .. } => {
                found.map_or(0, |found| found.create_revision) == *revision
            }
            Compare::ModRevision { revision, .. } => found.map_or(0, |found| found.mod_revision) == *revision,
            Compare::ModRevisionAtLeast { revision, .. } => {
                found.map_or(0, |found| found.mod_revision) >= *revision
            }
        }
    }
}

/// One change in a transaction. A transaction may change each key only once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Sets a key's value, and detaches the key from any etcd lease.
    Put {
        /// Key to write.
        key: String,
        /// Value to store.
        value: Vec<u8>,
    },
    /// Replaces the value of a key that must exist, and keeps its etcd lease.
    Update {
        /// Key to update.
        key: String,
        /// Value that replaces the stored one.
        value: Vec<u8>,
    },
    /// Deletes a key. Deleting an absent key is not an error.
    Delete {
        /// Key to delete.
        key: String,
    },
}

impl Change {
    /// Returns the key that is changed.
    pub fn key(&self) -> &str {
        match self {
            Change::Put { key, .. } | Change::Update { key, .. } | Change::Delete { key } => key,
        }
    }

    /// Returns the combined size of the key and the value.
    pub fn bytes(&self) -> usize {
        match self {
            Change::Put { key, value } | Change::Update { key, value } => {
                key.len().saturating_add(value.len())
            }
            Change::Delete { key } => key.len(),
        }
    }
}

/// A transaction, which applies all its changes if every compare holds, and none otherwise.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Txn {
    /// Preconditions that must all hold.
    pub compares: Vec<Compare>,
    /// Changes to apply if the preconditions hold.
    pub changes: Vec<Change>,
}

impl Txn {
    /// Validates the transaction against the limits that all store implementations share.
    ///
    /// # Errors
    /// [`StoreError::TooLarge`] or [`StoreError::Invalid`].
    pub fn check(&self) -> Result<(), StoreError> {
        let operations = self.changes.len().max(self.compares.len());
        if self.changes.len() > MAX_CHANGES || self.compares.len() > MAX_CHANGES + 1 {
            return Err(StoreError::TooLarge {
                what: format!("{operations} operations, but the limit is {MAX_CHANGES}"),
            });
        }
        let bytes = self.changes.iter().map(Change::bytes).fold(0_usize, usize::saturating_add);
        if bytes > MAX_BYTES {
            return Err(StoreError::TooLarge {
                what: format!("{bytes} bytes, but the limit is {MAX_BYTES}"),
            });
        }
        for key in self.compares.iter().map(Compare::key).chain(self.changes.iter().map(Change::key)) {
            check_key(key)?;
        }
        let mut keys: Vec<&str> = self.changes.iter().map(Change::key).collect();
        keys.sort_unstable();
        if let Some(pair) = keys.windows(2).find(|pair| pair.first() == pair.last()) {
            return Err(StoreError::Invalid {
                why: format!("the transaction changes the key {} twice", pair.first().unwrap_or(&"")),
            });
        }
        Ok(())
    }
}

/// Validates a key's length, so that all store implementations reject the same keys.
///
/// # Errors
/// [`StoreError::Invalid`] for an empty key, and [`StoreError::TooLarge`] for one above [`MAX_KEY_BYTES`].
pub(crate) fn check_key(key: &str) -> Result<(), StoreError> {
    match key.len() {
        0 => Err(StoreError::Invalid { why: "the key is empty".to_owned() }),
        1..=MAX_KEY_BYTES => Ok(()),
        bytes => Err(StoreError::TooLarge {
            what: format!("a key of {bytes} bytes, but the limit is {MAX_KEY_BYTES}"),
        }),
    }
}

/// The result of a transaction to which the store responded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// All changes were applied.
    Done {
        /// Store revision after the transaction.
        revision: i64,
    },
    /// A compare failed, and nothing was changed.
    Refused {
        /// The store's current revision.
        revision: i64,
        /// The record under each compare's key, in the order of the compares.
        found: Vec<Option<Record>>,
    },
}

/// Error from a store request that was rejected or got no response.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreError {
    /// The request was sent, but no response arrived. It may have been applied, or may still be.
    #[error("{operation}: no response, so the outcome is unknown: {why}")]
    Unknown {
        /// The operation that failed.
        operation: &'static str,
        /// Description of the underlying failure.
        why: String,
    },
    /// The store was unreachable or not ready. Nothing was changed.
    #[error("{operation}: the store is not available: {why}")]
    Unavailable {
        /// The operation that failed.
        operation: &'static str,
        /// Description of the underlying failure.
        why: String,
    },
    /// A read or a connection attempt got no response before its deadline. Nothing was changed.
    #[error("{operation}: the store is not available: {why}")]
    TimedOut {
        /// The operation that failed.
        operation: &'static str,
        /// The deadline, and the endpoint if it is known.
        why: String,
    },
    /// Another process has locked the embedded store. Nothing was changed.
    #[error("{operation}: the store is not available: {why}")]
    Locked {
        /// The operation that failed.
        operation: &'static str,
        /// Description of the lock conflict.
        why: String,
    },
    /// The store denies the request, for example for lack of permission, and will do so until it is
    /// reconfigured. Nothing was changed.
    #[error("{operation}: the store refused the request: {why}")]
    Refused {
        /// The operation that failed.
        operation: &'static str,
        /// The store's error message.
        why: String,
    },
    /// The store has no space left for writes. Nothing was changed.
    #[error(
        "the store is out of space. For etcd, run `metactl etcd reclaim-space`. For an embedded store, \
         free space on its disk"
    )]
    OutOfSpace,
    /// The request exceeds the store's limits. Nothing was changed.
    #[error("too large for one transaction: {what}")]
    TooLarge {
        /// Description of the size or count that exceeds the limit.
        what: String,
    },
    /// The request is invalid. Nothing was changed.
    #[error("invalid request: {why}")]
    Invalid {
        /// The reason why the request is invalid.
        why: String,
    },
    /// A read failed because etcd has compacted the requested revision.
    #[error("etcd has compacted the requested revision: {why}")]
    Compacted {
        /// The error message from etcd.
        why: String,
    },
    /// A gRPC message exceeded the size limit. A read of fewer records may succeed.
    #[error("a message exceeds the size limit of gRPC: {why}")]
    MessageTooLarge {
        /// The message of the gRPC status.
        why: String,
    },
    /// Stored data cannot be decoded.
    #[error("cannot decode stored data: {why}")]
    Corrupt {
        /// Location and description of the corruption.
        why: String,
    },
}

impl StoreError {
    /// Returns whether the store was unreachable or not ready, for any reason. The request changed nothing.
    pub fn is_unavailable(&self) -> bool {
        matches!(
            self,
            StoreError::Unavailable { .. } | StoreError::TimedOut { .. } | StoreError::Locked { .. }
        )
    }

    /// Returns whether the store gave no answer: it was unavailable, or the outcome is unknown.
    pub fn is_unanswered(&self) -> bool {
        self.is_unavailable() || matches!(self, StoreError::Unknown { .. })
    }

    /// Returns whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            StoreError::Unknown { .. }
            | StoreError::Unavailable { .. }
            | StoreError::TimedOut { .. }
            | StoreError::Locked { .. }
            | StoreError::Refused { .. }
            | StoreError::OutOfSpace => true,
            StoreError::TooLarge { .. }
            | StoreError::Invalid { .. }
            | StoreError::Compacted { .. }
            | StoreError::MessageTooLarge { .. }
            | StoreError::Corrupt { .. } => false,
        }
    }
}

/// A key-value store for metadata with etcd's semantics. Reads are linearizable, and every call has its own
/// deadline.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Returns the record under `key`. Rejects an empty or oversized key, as a transaction does.
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError>;

    /// Returns all records whose keys start with `prefix`, in byte order, at one revision. An empty prefix
    /// matches every record.
    async fn list(&self, prefix: &str) -> Result<Page, StoreError>;

    /// Passes the result of [`Store::list`] to `visit`, and returns its revision. After an error, some pages may
    /// have been visited.
    async fn list_pages(&self, prefix: &str, visit: PageVisitor<'_>) -> Result<i64, StoreError> {
        let Page { records, revision } = self.list(prefix).await?;
        visit(records);
        Ok(revision)
    }

    /// Returns up to `most` current records under `prefix`, starting at `place`. Use it for lists that are
    /// too large to hold in memory.
    ///
    /// Fewer records may be returned if they are large. An empty result marks the end of the list.
    async fn list_part(
        &self,
        prefix: &str,
        place: ListPosition<'_>,
        most: usize,
    ) -> Result<Vec<Record>, StoreError> {
        let mut records = self.list(prefix).await?.records;
        match place {
            ListPosition::First => {}
            ListPosition::After(key) => records.retain(|record| record.key.as_str() > key),
            ListPosition::Last => records.reverse(),
            ListPosition::Before(key) => {
                records.retain(|record| record.key.as_str() < key);
                records.reverse();
            }
        }
        records.truncate(most);
        Ok(records)
    }

    /// Returns the records under `keys`, and the first [`MAX_PREFIX_RECORDS`] records under the non-empty
    /// `prefix`. Takes one round trip if the store supports that.
    async fn get_together(
        &self,
        keys: &[&str],
        prefix: &str,
    ) -> Result<(Vec<Option<Record>>, Vec<Record>), StoreError> {
        check_key(prefix)?;
        let mut found = Vec::with_capacity(keys.len());
        for key in keys {
            found.push(self.get(key).await?);
        }
        let records = self.list(prefix).await?.records;
        Ok((found, records.into_iter().take(MAX_PREFIX_RECORDS).collect()))
    }

    /// Commits a transaction. After [`StoreError::Unknown`], the transaction may have been applied, or may
    /// still be.
    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError>;
}

/// Runs `list`, and runs it again if the store compacts its revision between two pages.
///
/// # Errors
/// Any other error of `list`, or [`StoreError::Compacted`] if five restarts were not enough.
pub async fn restart_if_compacted<T, F: Future<Output = Result<T, StoreError>>>(
    list: impl Fn() -> F,
) -> Result<T, StoreError> {
    for _ in 0..MAX_LIST_RESTARTS {
        match list().await {
            Err(StoreError::Compacted { .. }) => {}
            result => return result,
        }
    }
    list().await
}

/// Calls `see` for each record under `prefix` in key order, reading at most `part` records at a time. The
/// records are not all from one revision.
///
/// # Errors
/// Fails if a read fails. Some records may have been visited by then.
pub async fn for_each_record(
    store: &dyn Store,
    prefix: &str,
    part: usize,
    mut see: impl FnMut(&Record),
) -> Result<(), StoreError> {
    let mut last = None::<String>;
    loop {
        let place = last.as_deref().map_or(ListPosition::First, ListPosition::After);
        let mut records = store.list_part(prefix, place, part).await?;
        records.iter().for_each(&mut see);
        let Some(record) = records.pop() else { return Ok(()) };
        last = Some(record.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_specific_error_is_retried_like_its_general_case() {
        let (operation, why) = ("get", || "cause".to_owned());
        let unavailable = StoreError::Unavailable { operation, why: why() };
        let invalid = StoreError::Invalid { why: why() };
        for (specific, general) in [
            (StoreError::TimedOut { operation, why: why() }, &unavailable),
            (StoreError::Locked { operation, why: why() }, &unavailable),
            (StoreError::Compacted { why: why() }, &invalid),
            (StoreError::MessageTooLarge { why: why() }, &invalid),
        ] {
            assert!(specific.to_string().ends_with(": cause"), "{specific}");
            assert_eq!(specific.is_retryable(), general.is_retryable(), "{specific:?}");
            assert_eq!(specific.is_unavailable(), *general == unavailable, "{specific:?}");
            assert_eq!(specific.is_unanswered(), *general == unavailable, "{specific:?}");
        }
        let unknown = StoreError::Unknown { operation, why: why() };
        assert!(unknown.is_unanswered() && !unknown.is_unavailable());
    }
}
