//! Implements the metadata store on etcd's key-value and transaction APIs.
//!
//! Single records are read [through etcd's log](super::logged). A list is too large for that. It first gets the current
//! revision through the log, and accepts no page from an older one.

use std::time::Duration;

use async_trait::async_trait;
use etcd_client::{
    Client, CompareOp, GetOptions, KeyValue, PutOptions, SortOrder, SortTarget, TxnOp, TxnOpResponse,
};

use super::connection::{CALL_TIMEOUT, EtcdConnection, Members, kv};
use super::logged::force_log;
use super::paging::RangeSplitter;
use crate::store::{
    Change, Compare, ListPosition, MAX_PREFIX_RECORDS, Outcome, Page, PageVisitor, Record, Store, StoreError,
    Txn, check_key, restart_if_compacted,
};

/// Maximum number of records in one page of a list. A page of routes is about 0.5 MB.
const MAX_PAGE_RECORDS: i64 = 5_000;

/// Factor by which the page size shrinks after a page exceeds the message size limit or times out.
const PAGE_SHRINK_FACTOR: i64 = 32;

/// Maximum time to wait for one page of a list.
const MAX_PAGE_TIMEOUT: Duration = Duration::from_secs(8);

/// The size and the timeout of the next page of a list.
#[derive(Clone, Copy)]
struct PageLimits {
    records: i64,
    /// Set once a page has timed out. Each request is then sent only once, because etcd keeps working on an
    /// abandoned one, and copies would delay each other.
    timeout: Option<Duration>,
    /// The revision at the start of the list. A page from a member that has not reached it is stale.
    min_revision: i64,
}

impl PageLimits {
    /// Returns the limits with which to retry a failed page, or the error if a retry cannot help.
    fn after_error(self, error: StoreError) -> Result<PageLimits, StoreError> {
        let timeout = match error {
            _ if self.records <= 1 => return Err(error),
            StoreError::MessageTooLarge { .. } => self.timeout,
            StoreError::TimedOut { .. } => {
                Some(self.timeout.map_or(CALL_TIMEOUT, |last| last.saturating_mul(2).min(MAX_PAGE_TIMEOUT)))
            }
            _ => return Err(error),
        };
        Ok(PageLimits { records: self.records.div_euclid(PAGE_SHRINK_FACTOR).max(1), timeout, ..self })
    }
}

/// A [`Store`] backed by an etcd cluster.
pub struct EtcdStore {
    connection: EtcdConnection,
}

impl EtcdStore {
    /// Creates a store that connects on first use.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] if an endpoint is not a URL.
    pub fn new(members: impl Into<Members>) -> Result<EtcdStore, StoreError> {
        Ok(EtcdStore { connection: EtcdConnection::new(&members.into())? })
    }

    /// Returns the etcd cluster id from the response to a read of `key`. The key need not exist, but this
    /// process must be allowed to read it.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub async fn cluster_id(&self, key: &str) -> Result<u64, StoreError> {
        let answer = self
            .connection
            .call_with_retry("get", CALL_TIMEOUT, |client| async move {
                kv(&client).get(key, Some(GetOptions::new().with_count_only())).await
            })
            .await?;
        Ok(answer.header().map_or(0, etcd_client::ResponseHeader::cluster_id))
    }

    /// Returns the limits for the first page of a list that begins now.
    async fn begin_list(&self, records: i64) -> Result<PageLimits, StoreError> {
        let answer = self.connection.read_logged("list", Vec::new()).await?;
        let min_revision = answer.header().map_or(0, etcd_client::ResponseHeader::revision);
        Ok(PageLimits { records, timeout: None, min_revision })
    }

    /// Reads one page of `from..end` at `revision`, where 0 means the latest. Returns the records, the
    /// response's revision, and whether more records follow.
    ///
    /// In descending order, etcd reads the whole range for each page.
    async fn read_page(
        &self,
        from: &[u8],
        end: &[u8],
        order: SortOrder,
        revision: i64,
        limits: PageLimits,
    ) -> Result<(Vec<Record>, i64, bool), StoreError> {
        let read = |client: Client| {
            let options = GetOptions::new()
                .with_range(end)
                .with_limit(limits.records)
                .with_revision(revision)
                .with_sort(SortTarget::Key, order);
            let from = from.to_owned();
            async move {
                let page = kv(&client).get(from, Some(options)).await?;
                match page.header().is_some_and(|header| header.revision() < limits.min_revision) {
                    true => Err(tonic::Status::unavailable("the member returned stale data").into()),
                    false => Ok(page),
                }
            }
        };
        let mut answer = match limits.timeout {
            None => self.connection.call_with_retry("list", CALL_TIMEOUT, read).await?,
            Some(timeout) => match self.connection.call_once("list", timeout, read).await {
                // A read changes nothing, so its outcome is never unknown.
                Err(StoreError::Unknown { operation, why }) => Err(StoreError::TimedOut { operation, why }),
                result => result,
            }?,
        };
        let at = answer.header().map_or(0, etcd_client::ResponseHeader::revision);
        let records: Result<Vec<Record>, StoreError> = answer.take_kvs().iter().map(to_record).collect();
        Ok((records?, at, answer.more()))
    }

    /// Passes all records in `first..end` to `visit`, in key order. Returns the one revision that they are from.
    pub(super) async fn range(
        &self,
        first: &str,
        end: &[u8],
        visit: PageVisitor<'_>,
    ) -> Result<i64, StoreError> {
        self.read_pages(first, end, RangeSplitter::new(first), usize::MAX, true, visit).await
    }

    /// Returns up to `most` records of `from..end` in ascending order, limited to one page.
    async fn read_ascending(
        &self,
        from: &str,
        end: &[u8],
        parts: RangeSplitter,
        most: usize,
    ) -> Result<Vec<Record>, StoreError> {
        let most = most.min(usize::try_from(MAX_PAGE_RECORDS).unwrap_or(usize::MAX));
        // etcd rejects an empty range, and treats a limit of 0 as unlimited.
        if most == 0 || (end != [0] && from.as_bytes() >= end) {
            return Ok(Vec::new());
        }
        let mut records = Vec::new();
        self.read_pages(from, end, parts, most, false, &mut |page| records.extend(page)).await?;
        Ok(records)
    }

    /// Passes the first `most` records of `first..end` to `visit`, and returns the revision of the first page.
    /// Unless `at_one_revision` is set, each page is read at the latest revision.
    async fn read_pages(
        &self,
        first: &str,
        end: &[u8],
        mut parts: RangeSplitter,
        most: usize,
        at_one_revision: bool,
        visit: PageVisitor<'_>,
    ) -> Result<i64, StoreError> {
        let (mut first_revision, mut left) = (0, most);
        let mut from = first.as_bytes().to_vec();
        let mut limits = self.begin_list(MAX_PAGE_RECORDS).await?;
        loop {
            limits.records = limits.records.min(i64::try_from(left).unwrap_or(i64::MAX)).max(1);
            let stop = parts.end(&from, end);
            let revision = if at_one_revision { first_revision } else { 0 };
            let (records, at, more) =
                match self.read_page(&from, &stop, SortOrder::Ascend, revision, limits).await {
                    Ok(read) => read,
                    Err(error) => {
                        limits = limits.after_error(error)?;
                        continue;
                    }
                };
            if first_revision == 0 {
                first_revision = at;
            }
            let keys: Vec<&str> = records.iter().map(|record| record.key.as_str()).collect();
            parts.record_page(&keys, usize::try_from(limits.records).unwrap_or(usize::MAX), more);
            from = match records.last() {
                // Appending a zero byte gives the smallest key after the last one read.
                Some(last) if more => format!("{}\0", last.key).into_bytes(),
                _ => stop.clone(),
            };
            left = left.saturating_sub(records.len());
            visit(records);
            if (!more && stop == end) || left == 0 {
                return Ok(first_revision);
            }
            // Grow the page size again, so that one timeout does not slow down the rest of a long list.
            limits.records = limits.records.saturating_mul(2).min(MAX_PAGE_RECORDS);
        }
    }
}

#[async_trait]
impl Store for EtcdStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        check_key(key)?;
        self.connection.get_logged("get", key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        restart_if_compacted(|| async {
            let mut records = Vec::new();
            let revision = self.list_pages(prefix, &mut |page| records.extend(page)).await?;
            Ok(Page { records, revision })
        })
        .await
    }

    async fn list_pages(&self, prefix: &str, visit: PageVisitor<'_>) -> Result<i64, StoreError> {
        // etcd does not allow an empty key. The smallest key is a single zero byte.
        let first = if prefix.is_empty() { "\0" } else { prefix };
        self.range(first, &prefix_end(prefix), visit).await
    }

    async fn list_part(
        &self,
        prefix: &str,
        place: ListPosition<'_>,
        most: usize,
    ) -> Result<Vec<Record>, StoreError> {
        let first = if prefix.is_empty() { "\0" } else { prefix };
        let end = match place {
            ListPosition::First => {
                return self
                    .read_ascending(first, &prefix_end(prefix), RangeSplitter::new(first), most)
                    .await;
            }
            ListPosition::After(key) => {
                // Appending a zero byte gives the smallest key after `key`.
                let from = format!("{key}\0").max(first.to_owned());
                return self
                    .read_ascending(&from, &prefix_end(prefix), RangeSplitter::after(key, most), most)
                    .await;
            }
            ListPosition::Last => prefix_end(prefix),
            ListPosition::Before(key) => key.as_bytes().to_vec(),
        };
        let records = i64::try_from(most).unwrap_or(i64::MAX).min(MAX_PAGE_RECORDS);
        // etcd rejects an empty range, and treats a limit of 0 as unlimited.
        if records == 0 || (end != [0] && first.as_bytes() >= end.as_slice()) {
            return Ok(Vec::new());
        }
        let mut limits = self.begin_list(records).await?;
        loop {
            match self.read_page(first.as_bytes(), &end, SortOrder::Descend, 0, limits).await {
                Ok((records, ..)) => return Ok(records),
                Err(error) => limits = limits.after_error(error)?,
            }
        }
    }

    async fn get_together(
        &self,
        keys: &[&str],
        prefix: &str,
    ) -> Result<(Vec<Option<Record>>, Vec<Record>), StoreError> {
        keys.iter().chain([&prefix]).try_for_each(|key| check_key(key))?;
        let mut reads: Vec<TxnOp> = keys.iter().map(|key| TxnOp::get(*key, None)).collect();
        let most = i64::try_from(MAX_PREFIX_RECORDS).unwrap_or(i64::MAX);
        reads.push(TxnOp::get(prefix, Some(GetOptions::new().with_prefix().with_limit(most))));
        let answer = self.connection.read_logged("get", reads).await?;
        let mut answers = answer.op_responses().into_iter().map(|response| match response {
            TxnOpResponse::Get(found) => found.kvs().iter().map(to_record).collect(),
            _ => Ok(Vec::new()),
        });
        let found: Result<Vec<Option<Record>>, StoreError> =
            answers.by_ref().take(keys.len()).map(|records| Ok(records?.into_iter().next())).collect();
        Ok((found?, answers.next().transpose()?.unwrap_or_default()))
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        txn.check()?;
        let compares: Vec<etcd_client::Compare> = txn.compares.iter().map(to_compare).collect();
        let changes: Vec<TxnOp> = match txn.changes.is_empty() {
            true => force_log(),
            false => txn.changes.iter().map(to_operation).collect(),
        };
        let reads: Vec<TxnOp> = txn.compares.iter().map(|compare| TxnOp::get(compare.key(), None)).collect();
        let request = etcd_client::Txn::new().when(compares).and_then(changes).or_else(reads);
        let answer = self
            .connection
            .call_once("commit", CALL_TIMEOUT, |client| {
                let request = request.clone();
                async move { kv(&client).txn(request).await }
            })
            .await?;
        let revision = answer.header().map_or(0, etcd_client::ResponseHeader::revision);
        if answer.succeeded() {
            return Ok(Outcome::Done { revision });
        }
        let found: Result<Vec<Option<Record>>, StoreError> = answer
            .op_responses()
            .iter()
            .map(|response| match response {
                TxnOpResponse::Get(found) => found.kvs().first().map(to_record).transpose(),
                _ => Ok(None),
            })
            .collect();
        Ok(Outcome::Refused { revision, found: found? })
    }
}

/// Returns the exclusive end of the range of keys that start with `prefix`, by incrementing the prefix's last
/// byte.
fn prefix_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last.saturating_add(1));
            return end;
        }
    }
    // In etcd, a range end of a single zero byte means that there is no upper bound.
    vec![0]
}

/// Converts an etcd key-value pair to a [`Record`].
///
/// # Errors
/// [`StoreError::Corrupt`] if the key is not UTF-8. metasrv never writes such a key.
pub fn to_record(stored: &KeyValue) -> Result<Record, StoreError> {
    let key = String::from_utf8(stored.key().to_vec()).map_err(|error| StoreError::Corrupt {
        why: format!("a key under the prefix is not valid UTF-8: {error}"),
    })?;
    Ok(Record {
        key,
        value: stored.value().to_vec(),
        create_revision: stored.create_revision(),
        mod_revision: stored.mod_revision(),
    })
}

fn to_compare(compare: &Compare) -> etcd_client::Compare {
    match compare {
        Compare::CreateRevision { key, revision } => {
            etcd_client::Compare::create_revision(key.as_str(), CompareOp::Equal, *revision)
        }
        Compare::ModRevision { key, revision } => {
            etcd_client::Compare::mod_revision(key.as_str(), CompareOp::Equal, *revision)
        }
        Compare::ModRevisionAtLeast { key, revision } => {
            etcd_client::Compare::mod_revision(key.as_str(), CompareOp::Greater, revision.saturating_sub(1))
        }
    }
}

fn to_operation(change: &Change) -> TxnOp {
    match change {
        Change::Put { key, value } => TxnOp::put(key.as_str(), value.as_slice(), None),
        Change::Update { key, value } => {
            TxnOp::put(key.as_str(), value.as_slice(), Some(PutOptions::new().with_ignore_lease()))
        }
        Change::Delete { key } => TxnOp::delete(key.as_str(), None),
    }
}
