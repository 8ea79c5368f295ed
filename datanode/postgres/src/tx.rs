//! [`Tx`]: the user's statements inside a fenced transaction.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use datanode::RegionId;
use datanode::shard::{Error, Result, Serial, wait_for_io};
use futures_util::TryStreamExt as _;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Row, RowStream, SimpleQueryRow};

use crate::error::{UNREPLICATED, commit_error, is_stale_statement, service_error, statement_error};
use crate::pool::{Lease, Pool};
use crate::sql::ends_transaction;
use crate::statements::Statements;
use crate::successors::Successor;

/// Number of prepared statements at which a connection's cache is emptied.
const MAX_CACHED_STATEMENTS: usize = 256;

/// Interval at which a statement without a response is looked up on the server.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

type Params<'a> = &'a [&'a (dyn ToSql + Sync)];

/// A `READ COMMITTED` transaction that holds the lock of its region. The runtime commits it or rolls it back. When a follower or a
/// migration's target loads, the transaction is a read-only snapshot without that lock.
///
/// Each method takes one statement with parameters `$1`, `$2` and so on. Its errors are:
///
/// | error | cause |
/// | --- | --- |
/// | [`Error::Rejected`] | a violated constraint, an invalid value, or `RAISE`; the text is fixed, and PostgreSQL's is logged |
/// | [`Error::Retry`] | a lost connection, a deadlock, or a server without resources |
/// | [`Error::Failed`] | invalid SQL, a parameter of the wrong type, or a statement such as `COMMIT` that would leave the fence |
///
/// After an error the transaction cannot commit, unless you roll back to a savepoint.
pub struct Tx {
    lease: Lease,
    region: RegionId,
    statements: Arc<Statements>,
    monitor: Pool,
    pub(crate) serial_at_begin: Serial,
    /// The serial that the commit sets.
    pub(crate) new_serial: Option<u64>,
    /// The change and the log's limits, if the commit calls `metasrv.append`.
    pub(crate) append: Option<String>,
    /// Counts a snapshot against the followers' share of the pool.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl Tx {
    pub(crate) fn new(
        lease: Lease,
        region: RegionId,
        backend_pid: i32,
        statements: Arc<Statements>,
        monitor: Pool,
    ) -> Tx {
        if lease.cache().backend_pid.replace(backend_pid).is_some_and(|previous| previous != backend_pid) {
            statements.stop_caching();
        }
        let (serial_at_begin, new_serial, append, permit) = (Serial::NONE, None, None, None);
        Tx { lease, region, statements, monitor, serial_at_begin, new_serial, append, permit }
    }

    /// Runs a statement, and returns the number of rows that it affected.
    ///
    /// # Errors
    /// See [`Tx`].
    pub async fn execute(&self, sql: &str, params: Params<'_>) -> Result<u64> {
        self.for_each(sql, params, drop).await
    }

    /// Runs a statement, and returns its rows.
    ///
    /// # Errors
    /// See [`Tx`].
    pub async fn query(&self, sql: &str, params: Params<'_>) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        self.for_each(sql, params, |row| rows.push(row)).await?;
        Ok(rows)
    }

    /// Runs a statement that returns at most one row.
    ///
    /// # Errors
    /// See [`Tx`]. [`Error::Failed`] if there are more rows.
    pub async fn query_opt(&self, sql: &str, params: Params<'_>) -> Result<Option<Row>> {
        let mut rows = self.query(sql, params).await?;
        match rows.len() {
            0 | 1 => Ok(rows.pop()),
            count => Err(misuse(sql, &format!("expected one row, but the query returned {count}"))),
        }
    }

    /// Runs a statement that returns exactly one row.
    ///
    /// # Errors
    /// See [`Tx`]. [`Error::Failed`] for any other number of rows.
    pub async fn query_one(&self, sql: &str, params: Params<'_>) -> Result<Row> {
        let row = self.query_opt(sql, params).await?;
        row.ok_or_else(|| misuse(sql, "expected one row, but the query returned none"))
    }

    /// Passes each row to `visit` as it arrives, so that a large `load` does not hold all rows in memory. Returns the number of
    /// affected rows.
    ///
    /// # Errors
    /// See [`Tx`].
    pub async fn for_each(&self, sql: &str, params: Params<'_>, mut visit: impl FnMut(Row)) -> Result<u64> {
        if ends_transaction(sql) {
            return Err(misuse(
                sql,
                "only the shard layer may end the transaction. Remove the statement that does",
            ));
        }
        let has_progress = AtomicBool::new(false);
        let run = async {
            let mut rows = pin!(self.send(sql, params).await?);
            while let Some(row) = rows.try_next().await? {
                has_progress.store(true, Ordering::Relaxed);
                visit(row);
            }
            Ok(rows.rows_affected().unwrap_or(0))
        };
        let ran = tokio::select! {
            biased;
            ran = wait_for_io(run) => ran,
            error = self.silence(&has_progress) => return Err(error),
        };
        ran.map_err(|error: tokio_postgres::Error| {
            match error.as_db_error().filter(|db| is_stale_statement(db)).map(|db| db.code().code()) {
                Some("0A000") => self.lease.cache().statements.clear(),
                Some(_) => self.statements.stop_caching(),
                None => {}
            }
            service_error(&error)
        })
    }

    /// Resolves if no row arrives while the server's process is gone, or waits for this client. A load may run for minutes, so a time
    /// limit would not tell a silent connection from a slow query.
    async fn silence(&self, has_progress: &AtomicBool) -> Error {
        // A response may be on its way during one check.
        let mut suspicions = 0;
        while suspicions < 2 {
            sleep(SILENCE_CHECK_INTERVAL).await;
            let is_suspect =
                !has_progress.swap(false, Ordering::Relaxed) && Box::pin(self.is_server_idle()).await;
            suspicions = if is_suspect && !has_progress.load(Ordering::Relaxed) { suspicions + 1 } else { 0 };
        }
        Error::Retry("PostgreSQL: the connection has gone silent".to_owned())
    }

    async fn is_server_idle(&self) -> bool {
        let Some(pid) = self.lease.cache().backend_pid else { return false };
        let sql = format!(
            "SELECT FROM pg_stat_activity WHERE pid = {pid} AND wait_event_type IS DISTINCT FROM 'Client'"
        );
        matches!(timeout(SILENCE_CHECK_INTERVAL, self.monitor.run(&sql)).await, Ok(Ok(busy)) if busy.is_empty())
    }

    async fn send(&self, sql: &str, params: Params<'_>) -> Result<RowStream, tokio_postgres::Error> {
        let client = &self.lease.client;
        if !self.statements.is_caching() {
            // The named statement only supplies the types. It is closed at once, while the session is still ours.
            let statement = client.prepare(sql).await?;
            if statement.params().len() != params.len() {
                return client.query_raw(&statement, params.iter().copied()).await;
            }
            let typed: Vec<_> = params.iter().copied().zip(statement.params().iter().cloned()).collect();
            drop(statement);
            return client.query_typed_raw(sql, typed).await;
        }
        let cached = self.lease.cache().statements.get(sql).cloned();
        let statement = match cached {
            Some(statement) => statement,
            None => {
                let statement = client.prepare(sql).await?;
                let statements = &mut self.lease.cache().statements;
                if statements.len() >= MAX_CACHED_STATEMENTS {
                    statements.clear();
                }
                statements.insert(sql.to_owned(), statement.clone());
                statement
            }
        };
        client.query_raw(&statement, params.iter().copied()).await
    }

    /// Fails if a table that the transaction has read was rewritten or created after its snapshot, which then sees the table empty.
    pub(crate) async fn check_tables(&self) -> Result<()> {
        // The query sees pg_class as of the snapshot, and the function sees the present.
        let sql = "SELECT relation::regclass FROM pg_locks LEFT JOIN pg_class class ON class.oid = relation
             WHERE pid = pg_backend_pid() AND locktype = 'relation'
                 AND (class.oid IS NULL OR nullif(relfilenode, 0) <> pg_relation_filenode(relation)) LIMIT 1";
        match self.lease.batch(sql).await {
            Ok(rows) => match rows.first().and_then(|row| row.get(0)) {
                Some(table) => Err(Error::Retry(format!("{table} was rewritten during the load"))),
                None => Ok(()),
            },
            // The load has ignored a failed statement, which released the locks.
            Err(error) if error.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION) => Ok(()),
            Err(error) => Err(statement_error(&error)),
        }
    }

    /// Rolls back, and runs `query` on the same server.
    pub(crate) async fn roll_back_and_run(self, query: &str) -> Result<Vec<SimpleQueryRow>> {
        let rows =
            self.lease.batch(&format!("ROLLBACK; {query}")).await.map_err(|error| statement_error(&error))?;
        self.lease.release();
        Ok(rows)
    }

    /// Commits, and begins the transaction of a successor in the same message.
    pub(crate) async fn commit(self, take_successor: impl FnOnce() -> Option<Successor>) -> Result<()> {
        let (region, has_serial) = (self.region.0.cast_signed(), self.serial_at_begin != Serial::NONE);
        let (mut sql, statements) =
            self.statements.commit(region, has_serial, self.new_serial, self.append.as_deref());
        let successor =
            (self.statements.is_caching() && self.lease.is_reusable()).then(take_successor).flatten();
        if let Some(successor) = &successor {
            sql.extend(["; ", &successor.sql]);
        }
        let (succeeded, rows) = self.lease.batch_counted(&sql).await;
        let is_unreplicated = self.lease.take_unreplicated_commit();
        match (rows, successor) {
            (Err(error), _) if succeeded < statements => return Err(commit_error(&error)),
            // The commit has succeeded. The lease rolls back the rest, and the successor begins again.
            (Err(_), _) => {}
            (Ok(mut rows), Some(successor)) => {
                // Only `metasrv.end_write` yields a row, which has one column.
                rows.retain(|row| row.len() > 1);
                successor.hand_over(self.lease, rows);
            }
            (Ok(_), None) => self.lease.release(),
        }
        if is_unreplicated { Err(Error::Unknown(UNREPLICATED.to_owned())) } else { Ok(()) }
    }
}

/// Returns the error for a statement that was used wrongly. The statement may contain values, so it is only logged.
fn misuse(sql: &str, why: &str) -> Error {
    tracing::warn!(sql, "{why}");
    Error::failed(why)
}
