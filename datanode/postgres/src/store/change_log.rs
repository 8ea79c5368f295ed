//! The [`ChangeLog`] in the tables `metasrv.logs` and `metasrv.changes`. `schema/2.sql` has its functions.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::shard::{ChangeLog, Claim, Error, KeyRange, LogEntry, LogHead, LogPage, LogPosition, Result};
use datanode::{Epoch, RegionId};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_postgres::SimpleQueryRow;

use super::serials::parse_state;
use super::{Postgres, claim_arguments, claimable, pool_share};
use crate::error::statement_error;
use crate::sql::{bytea, column, from_hex};
use crate::{Options, Tx};

/// Largest number of entries in a page. A follower's reads wait while it applies a page.
const PAGE_ENTRIES: u64 = 1_024;

/// Size of the changes at which a page ends.
const PAGE_BYTES: usize = 1 << 20;

/// Time limit of each statement that begins a snapshot. The caller's limit is that of a whole load.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3);

/// Largest number of logs that one sweep empties. The next sweep continues.
const MAX_SWEPT_LOGS: usize = 1_024;

/// Returns a statement that takes a row lock if `condition` holds, which writes to the WAL. The commit then waits for the disk and for synchronous standbys, and so proves that every
/// commit that was visible before is durable. A commit becomes visible without that if its server process is terminated while it waits.
fn await_durability(condition: &str) -> String {
    format!("SELECT FROM metasrv.storage WHERE {condition} FOR KEY SHARE")
}

/// The limits of a store's logs, and of the connections that followers use.
pub(super) struct LogLimits {
    /// The last two arguments of `metasrv.append`.
    size_arguments: String,
    snapshots: Arc<Semaphore>,
    queries: Semaphore,
}

impl LogLimits {
    /// Snapshots and queries each get a quarter of the pool, like the loads of owners.
    pub fn new(options: &Options, pool_size: usize) -> Result<LogLimits> {
        let (entries, bytes) = (options.max_log_entries, options.max_log_bytes);
        if ![entries, bytes].iter().all(|limit| (1..=1 << 40).contains(limit)) {
            return Err(Error::Failed(format!(
                "max_log_entries and max_log_bytes must be between 1 and 2^40, not {entries} and {bytes}"
            )));
        }
        let share = pool_share(pool_size);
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
        self.begin_fenced(claim).await
    }

    fn append(&self, tx: &mut Tx, change: Option<Vec<u8>>) {
        let change = change.map_or_else(|| "NULL".to_owned(), |change| bytea(&change));
        tx.append = Some(format!("{change}, {}", self.0.log.size_arguments));
    }

    async fn tail(&self, region: RegionId, time: Duration) -> Result<()> {
        let sql = format!("SELECT metasrv.tail({}, '{} ms')", region.0.cast_signed(), time.as_millis());
        self.run_for_follower(&sql).await.map(drop)
    }

    async fn begin_snapshot(&self, region: RegionId) -> Result<(Tx, LogPage)> {
        let permit = Arc::clone(&self.0.log.snapshots).acquire_owned().await.map_err(Error::failed)?;
        let lease = self.0.transactions.get().await?;
        let sql = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ; {}; SET TRANSACTION READ ONLY",
            select_head(region)
        );
        let late =
            |_| Error::Retry(format!("PostgreSQL did not begin a snapshot within {SNAPSHOT_TIMEOUT:?}"));
        let rows = timeout(SNAPSHOT_TIMEOUT, lease.batch(&sql)).await.map_err(late)?;
        let rows = rows.map_err(|error| statement_error(&error))?;
        let backend_pid = column(rows.first().ok_or_else(no_head)?, 11)?;
        let mut tx = self.new_tx(lease, region, backend_pid);
        tx.permit = Some(permit);
        // The snapshot may hold the last free connection. After a failover in between, the follower finds a gap in the log.
        timeout(SNAPSHOT_TIMEOUT, self.unblocked_pool().run(&await_durability("true")))
            .await
            .map_err(late)??;
        Ok((tx, parse_page(&rows)?))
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

/// Returns a query for one row with the region's epoch and log. It fails on a standby, which may lag.
fn select_head(region: RegionId) -> String {
    format!(
        "SELECT coalesce(regions.epoch, 0), keyspace_id, hashed, encode(logs.start_place, 'hex'), encode(logs.end_place, 'hex'),
             tailed_until IS NOT NULL, last_index, stamp, inherited_epoch, inherited_index, inherited_stamp, pg_backend_pid(),
             CASE WHEN previous_epoch = inherited_epoch THEN previous_number
                 ELSE greatest(metasrv.signed_serial(serials, inherited_epoch, serials.owner), 0) END,
             serials.epoch, serials.number
         FROM (SELECT WHERE metasrv.require_primary()) primary_server LEFT JOIN metasrv.regions ON id = {}
         LEFT JOIN metasrv.logs ON logs.region = id AND logs.epoch = regions.epoch LEFT JOIN metasrv.serials ON serials.region = id",
        region.0.cast_signed()
    )
}

/// Returns statements that select a page of entries, and wait until it is durable unless it is empty.
fn select_entries(region: RegionId, after: u64) -> String {
    let entries = format!(
        "FROM metasrv.changes WHERE region = {} AND index > {after} AND index <= {}",
        region.0.cast_signed(),
        after.saturating_add(PAGE_ENTRIES)
    );
    format!(
        "SELECT index, stamp, previous_stamp, encode(change, 'hex') FROM (
             SELECT *, sum(octet_length(change)) OVER (ORDER BY index) - octet_length(change) AS bytes_before {entries}
         ) page WHERE bytes_before < {PAGE_BYTES} ORDER BY index; {}",
        await_durability(&format!("EXISTS (SELECT {entries})"))
    )
}

fn no_head() -> Error {
    Error::failed("the query for a region's log returned no row")
}

/// Parses the row of [`select_head`], followed by those of [`select_entries`].
fn parse_page(rows: &[SimpleQueryRow]) -> Result<LogPage> {
    let (head, entries) = rows.split_first().ok_or_else(no_head)?;
    let entries = entries.iter().filter(|row| !row.is_empty()).map(|row| {
        let position = parse_position(row, 0)?;
        let previous =
            LogPosition::new(position.index.saturating_sub(1), column::<i64>(row, 2)?.cast_unsigned());
        Ok(LogEntry::new(previous, position, from_hex(&column::<String>(row, 3)?)?))
    });
    let log = head.get(1).map(|_| parse_head(head)).transpose()?;
    let mut page = LogPage::new(Epoch(column(head, 0)?), log, entries.collect::<Result<_>>()?);
    page.stored_state = Some(parse_state(head, 13)?);
    Ok(page)
}

fn parse_head(row: &SimpleQueryRow) -> Result<LogHead> {
    let range = KeyRange {
        keyspace_id: column::<i64>(row, 1)?.cast_unsigned(),
        hashed: column::<char>(row, 2)? == 't',
        start: from_hex(&column::<String>(row, 3)?)?,
        end: from_hex(&column::<String>(row, 4)?)?,
    };
    let end = (column::<char>(row, 5)? == 't').then_some(parse_position(row, 6)?);
    let inherited = match row.get(8) {
        Some(_) => Some((Epoch(column(row, 8)?), parse_position(row, 9)?)),
        None => None,
    };
    let mut head = LogHead::new(range, end, inherited);
    head.inherited_serial = row.get(12).map_or(Ok(0), |_| column(row, 12))?;
    Ok(head)
}

/// Parses an index, and the stamp in the next column.
fn parse_position(row: &SimpleQueryRow, first_column: usize) -> Result<LogPosition> {
    Ok(LogPosition::new(column(row, first_column)?, column::<i64>(row, first_column + 1)?.cast_unsigned()))
}
