//! The store's own frequent statements, and the decision whether to prepare them.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::Options;
use crate::connect::Connection;
use crate::error::is_stale_statement;

/// Under a stricter level, the snapshot would be older than a commit that the lock has waited for.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Unlike a statement prepared through the protocol, these can share one message with `BEGIN` or `COMMIT`. They survive a rollback.
/// A session that has the beginning also has the end, because the end is prepared first.
///
/// In the usual case, `metasrv_lock` and `metasrv_state` do the work of `metasrv.begin_write`, and `metasrv_advance` that of
/// `metasrv.end_write`, without the cost of PL/pgSQL. The state is read by a statement of its own, so that its snapshot includes a
/// `metasrv.tail` that has ended just before the lock.
///
/// Statements on `metasrv.serials` are planned without sequential scans, and then restore that setting. A scan is the cheaper plan for
/// a small table, but it would read every dead version that an old snapshot retains.
const PREPARE_TRANSACTION: &str = "\
    PREPARE metasrv_end (boolean, bigint, bigint, bytea, bigint, bigint) AS SELECT metasrv.end_write($1, $2, $3, $4, $5, $6); \
    PREPARE metasrv_advance (boolean, bigint, bigint) AS UPDATE metasrv.serials SET number = $3 WHERE region = $2 AND CASE \
        WHEN set_config('enable_seqscan', NULL, true) IS NOT NULL AND NOT is_stale AND start_place IS NOT NULL \
            AND current_setting('synchronous_commit') NOT IN ('off', 'local') \
            AND ($1 OR current_setting('fsync') = 'on' AND current_setting('full_page_writes') = 'on') THEN true \
        ELSE metasrv.end_write($1, $2, $3, NULL, NULL, NULL) IS NULL END; \
    PREPARE metasrv_lock (bigint, bigint, bigint) AS SELECT pg_backend_pid(), set_config('enable_seqscan', 'off', true) \
        FROM metasrv.regions WHERE id = $1 AND epoch = $2 AND owner = $3 FOR UPDATE SKIP LOCKED; \
    PREPARE metasrv_state (bigint, bigint, bigint) AS SELECT \
        EXISTS (SELECT FROM metasrv.logs WHERE region = $1 AND tailed_until IS NOT NULL), number, set_config('enable_seqscan', NULL, true) \
        FROM metasrv.serials WHERE region = $1 AND epoch = $2 AND owner = $3 AND NOT is_stale AND start_place IS NOT NULL; ";

const SELECT_EPOCHS: &str = "\
    SELECT id, regions.epoch, regions.owner, metasrv.signed_serial(serials, regions.epoch, regions.owner) \
    FROM metasrv.regions LEFT JOIN metasrv.serials ON region = id WHERE metasrv.require_primary() AND id = ANY";

/// The decision whether to prepare statements, shared by all connections of a store.
pub(crate) struct Statements {
    /// Never changes from false to true, so a transaction that commits with a prepared statement has also begun with one.
    is_caching: AtomicBool,
    trust_storage: bool,
}

impl Statements {
    pub fn new(options: &Options) -> Statements {
        Statements {
            is_caching: AtomicBool::new(options.cache_statements),
            trust_storage: options.trust_storage,
        }
    }

    /// Returns whether connections keep prepared statements.
    pub fn is_caching(&self) -> bool {
        self.is_caching.load(Ordering::Relaxed)
    }

    /// Behind a pooler, a cached name could refer to the statement of another process.
    pub fn stop_caching(&self) {
        if self.is_caching.swap(false, Ordering::Relaxed) {
            tracing::warn!(
                "a connection pooler shares PostgreSQL sessions between clients; set \
                 Options::cache_statements to false"
            );
        }
    }

    /// Stops caching if `result` shows that the session lacks a prepared statement, or already has its name. Returns true in that case.
    pub fn stop_caching_if_stale<T>(&self, result: &Result<T, tokio_postgres::Error>) -> bool {
        let is_stale =
            result.as_ref().is_err_and(|error| error.as_db_error().is_some_and(is_stale_statement));
        if is_stale {
            self.stop_caching();
        }
        is_stale
    }

    /// Returns the SQL that reads the epochs of the comma-separated `regions`. The caller must send it on `connection`.
    pub fn select_epochs(&self, connection: &Connection, regions: &str) -> String {
        let execute = format!("EXECUTE metasrv_owners('{{{regions}}}')");
        if !self.is_caching() {
            format!("{SELECT_EPOCHS} ('{{{regions}}}')")
        } else if std::mem::replace(&mut connection.cache().is_epoch_query_prepared, true) {
            execute
        } else {
            format!("PREPARE metasrv_owners (bigint[]) AS {SELECT_EPOCHS} ($1); {execute}")
        }
    }

    /// Returns the SQL that ends a transaction, and the number of its statements. After a failed statement, a plain COMMIT would roll
    /// back and report success. This SQL fails instead. `has_serial` tells whether the transaction has found the claim's serial.
    pub fn commit(
        &self,
        region: i64,
        has_serial: bool,
        serial: Option<u64>,
        append: Option<&str>,
    ) -> (String, usize) {
        let trust = self.trust_storage;
        if let Some(serial) = serial.filter(|_| has_serial && append.is_none() && self.is_caching()) {
            return (
                format!(
                    "SET LOCAL enable_seqscan = off; EXECUTE metasrv_advance({trust}, {region}, {serial}); COMMIT"
                ),
                3,
            );
        }
        let call = if self.is_caching() { "EXECUTE metasrv_end" } else { "SELECT metasrv.end_write" };
        let serial = serial.map_or_else(|| "NULL".to_owned(), |serial| serial.to_string());
        (format!("{call}({trust}, {region}, {serial}, {}); COMMIT", append.unwrap_or("NULL, NULL, NULL")), 2)
    }
}

/// Returns the SQL that begins a transaction and calls `metasrv.begin_write` for a claim.
pub(crate) fn begin(claim: &str) -> String {
    format!("{BEGIN}; SELECT * FROM metasrv.begin_write({claim}, true)")
}

/// Returns the SQL that tries the same with prepared statements, and waits for no row lock. It yields two rows if the claim has locked
/// its region and has a valid serial. Otherwise the caller must roll back, and use [`begin`].
pub(crate) fn try_begin(claim: &str) -> String {
    format!("{BEGIN}; EXECUTE metasrv_lock({claim}); EXECUTE metasrv_state({claim})")
}

/// Adds the preparation of the statements to a result of [`try_begin`], if `connection` lacks them. The caller must send it there.
pub(crate) fn with_preparation(connection: &Connection, sql: String) -> String {
    let is_prepared = std::mem::replace(&mut connection.cache().is_fence_prepared, true);
    if is_prepared { sql } else { sql.replacen("EXECUTE", &format!("{PREPARE_TRANSACTION}EXECUTE"), 1) }
}
