//! The [`ChangeLog`] in the tables `metasrv.logs` and `metasrv.changes`. `schema/2.sql` has its functions.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::shard::{ChangeLog, Claim, Error, KeyRange, LogEntry, LogHead, LogPage, LogPosition, Result};
use datanode::{Epoch, RegionId};
use tokio::sync::Semaphore;
use tokio_postgres::SimpleQueryRow;

use super::{Postgres, claim_arguments, claimable};
use crate::error::statement_error;
use crate::sql::{bytea, column, from_hex};
use crate::{Options, Tx};

/// Largest number of entries in a page. A follower's reads wait while it applies a page.
const PAGE_ENTRIES: u64 = 1_024;

/// Size of the changes at which a page ends.
const PAGE_BYTES: usize = 1 << 20;

/// Largest number of logs that one sweep empties. The next sweep continues.
const MAX_SWEPT_LOGS: usize = 1_024;

/// The limits of a store's logs, and of the connections that followers use.
pub(super) struct LogLimits {
    /// The last two arguments of `metasrv.append`.
    size_arguments: String,
    snapshots: Arc<Semaphore>,
    queries: Semaphore,
}

impl LogLimits {
    /// Snapshots and queries each get a quarter of the pool, which leaves half of it to writers.
    pub fn new(options: &Options, pool_size: usize) -> Result<LogLimits> {
        let (entries, bytes) = (options.max_log_entries, options.max_log_bytes);
        if ![entries, bytes].iter().all(|limit| (1..=1 << 40).contains(limit)) {
            return Err(Error::Failed(format!(
                "max_log_entries and max_log_bytes must be between 1 and 2^40, not {entries} and {bytes}"
            )));
        }
        let share = (pool_size / 4).max(1);
        Ok(LogLimits {
            size_arguments: format!("{entries}, {bytes}"),
            snapshots: Arc::new(Semaphore::new(share)),
            queries: Semaphore::new(share),
        })
    }
}

impl Postgres {
    /// Runs short statements within the followers' share of the pool.
    async fn run_for_follower(&self, sql: &str) -> Result<Vec<SimpleQueryRow>> {
        let _permit = self.0.log.queries.acquire().await.map_err(Error::failed)?;
        self.0.transactions.run(sql).await
    }
}

#[async_trait]
impl ChangeLog<Tx> for Postgres {
    async fn raise_and_inherit(&self, claim: Claim, range: &KeyRange) -> Result<bool> {
        let (storage, range) = (self.storage_arguments(claim.installation), range_arguments(range));
        let sql = format!("SELECT metasrv.raise_and_inherit({storage}, {}, {range})", claim_arguments(claim));
        is_true(&self.take_regions(&sql, &claimable(claim)).await?)
    }

    async fn start_log(&self, claim: Claim, range: &KeyRange) -> Result<()> {
        let sql = format!("SELECT metasrv.start_log({}, {})", claim_arguments(claim), range_arguments(range));
        self.take_regions(&sql, &claimable(claim)).await.map(drop)
    }

    async fn begin_logged(&self, claim: Claim) -> Result<(Tx, bool)> {
        self.begin_fenced(claim, true).await
    }

    fn append(&self, tx: &mut Tx, change: Option<Vec<u8>>) {
        let change = change.map_or_else(|| "NULL".to_owned(), |change| bytea(&change));
        tx.append_on_commit(&format!("{change}, {}", self.0.log.size_arguments));
    }

    async fn tail(&self, region: RegionId, time: Duration) -> Result<()> {
        let sql = format!("SELECT metasrv.tail({}, '{} ms')", region.0.cast_signed(), time.as_millis());
        self.run_for_follower(&sql).await.map(drop)
    }

    async fn begin_snapshot(&self, region: RegionId) -> Result<(Tx, LogPage)> {
        let permit = Arc::clone(&self.0.log.snapshots).acquire_owned().await.map_err(Error::failed)?;
        let lease = self.0.transactions.get().await?;
        let sql = format!("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {}", select_head(region));
        let rows = lease.batch(&sql).await.map_err(|error| statement_error(&error))?;
        let backend_pid = column(rows.first().ok_or_else(on_standby)?, 11)?;
        let tx = Tx::new(lease, region, backend_pid, Arc::clone(&self.0.statements));
        Ok((tx.with_permit(permit), parse_page(&rows)?))
    }

    async fn read_log(&self, region: RegionId, after: Option<u64>) -> Result<LogPage> {
        let entries = after.map(|after| select_entries(region, after)).unwrap_or_default();
        let sql =
            format!("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; {}; {entries}", select_head(region));
        parse_page(&self.run_for_follower(&sql).await?)
    }

    async fn sweep(&self) -> Result<()> {
        // Each log gets its own transaction, because the region's next raise waits for it.
        for _ in 0..MAX_SWEPT_LOGS {
            if !is_true(&self.run_for_follower("SELECT metasrv.sweep_log()").await?)? {
                break;
            }
        }
        Ok(())
    }
}

fn range_arguments(range: &KeyRange) -> String {
    format!(
        "{}, {}, {}, {}",
        range.keyspace_id.cast_signed(),
        range.hashed,
        bytea(&range.start),
        bytea(&range.end)
    )
}

fn is_true(rows: &[SimpleQueryRow]) -> Result<bool> {
    Ok(rows.first().map(|row| column::<char>(row, 0)).transpose()? == Some('t'))
}

/// Returns a query for one row with the region's epoch and log. A standby may lag, so it returns no row.
fn select_head(region: RegionId) -> String {
    format!(
        "SELECT coalesce(regions.epoch, 0), keyspace_id, hashed, encode(start_place, 'hex'), encode(end_place, 'hex'),
             tailed_until IS NOT NULL, last_index, stamp, inherited_epoch, inherited_index, inherited_stamp, pg_backend_pid()
         FROM (SELECT WHERE NOT pg_is_in_recovery()) primary_server LEFT JOIN metasrv.regions ON id = {}
         LEFT JOIN metasrv.logs ON region = id AND logs.epoch = regions.epoch",
        region.0.cast_signed()
    )
}

fn select_entries(region: RegionId, after: u64) -> String {
    format!(
        "SELECT index, stamp, previous_stamp, encode(change, 'hex') FROM (
             SELECT *, sum(octet_length(change)) OVER (ORDER BY index) - octet_length(change) AS bytes_before
             FROM metasrv.changes WHERE region = {} AND index > {after} AND index <= {} AND NOT pg_is_in_recovery()
         ) page WHERE bytes_before < {PAGE_BYTES} ORDER BY index",
        region.0.cast_signed(),
        after.saturating_add(PAGE_ENTRIES)
    )
}

fn on_standby() -> Error {
    Error::Retry("the PostgreSQL server is a standby; connect to the primary".to_owned())
}

/// Parses the row of [`select_head`], followed by those of [`select_entries`].
fn parse_page(rows: &[SimpleQueryRow]) -> Result<LogPage> {
    let (head, entries) = rows.split_first().ok_or_else(on_standby)?;
    let entries = entries.iter().map(|row| {
        let position = parse_position(row, 0)?;
        let previous =
            LogPosition::new(position.index.saturating_sub(1), column::<i64>(row, 2)?.cast_unsigned());
        Ok(LogEntry::new(previous, position, from_hex(&column::<String>(row, 3)?)))
    });
    let log = head.get(1).map(|_| parse_head(head)).transpose()?;
    Ok(LogPage::new(Epoch(column(head, 0)?), log, entries.collect::<Result<_>>()?))
}

fn parse_head(row: &SimpleQueryRow) -> Result<LogHead> {
    let range = KeyRange {
        keyspace_id: column::<i64>(row, 1)?.cast_unsigned(),
        hashed: column::<char>(row, 2)? == 't',
        start: from_hex(&column::<String>(row, 3)?),
        end: from_hex(&column::<String>(row, 4)?),
    };
    let end = (column::<char>(row, 5)? == 't').then_some(parse_position(row, 6)?);
    let inherited = match row.get(8) {
        Some(_) => Some((Epoch(column(row, 8)?), parse_position(row, 9)?)),
        None => None,
    };
    Ok(LogHead::new(range, end, inherited))
}

/// Parses an index, and the stamp in the next column.
fn parse_position(row: &SimpleQueryRow, first_column: usize) -> Result<LogPosition> {
    Ok(LogPosition::new(column(row, first_column)?, column::<i64>(row, first_column + 1)?.cast_unsigned()))
}
