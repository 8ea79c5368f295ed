//! The store's own frequent statements, and the decision whether to prepare them.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::Options;
use crate::connect::Connection;
use crate::error::is_stale_statement;

/// Under a stricter level, the snapshot would be older than a commit that the lock has waited for.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Unlike a statement prepared through the protocol, these can share one message with `BEGIN` or `COMMIT`. They survive a rollback.
/// A session that has the beginning also has the end, because the end is prepared first.
const PREPARE_TRANSACTION: &str = "\
    PREPARE metasrv_end (boolean, bigint, bigint, bytea, bigint, bigint) AS SELECT metasrv.end_write($1, $2, $3, $4, $5, $6); \
    PREPARE metasrv_begin (bigint, bigint, bigint, boolean) AS SELECT * FROM metasrv.begin_write($1, $2, $3, $4); ";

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

    /// Returns the SQL that begins a transaction and calls `metasrv.begin_write` for a claim. The caller must send it on `connection`.
    pub fn begin(&self, connection: &Connection, claim: &str, is_logged: bool) -> String {
        if !self.is_caching() {
            return format!("{BEGIN}; SELECT * FROM metasrv.begin_write({claim}, {is_logged})");
        }
        let is_prepared = std::mem::replace(&mut connection.cache().is_fence_prepared, true);
        let prepare = if is_prepared { "" } else { PREPARE_TRANSACTION };
        format!("{BEGIN}; {prepare}EXECUTE metasrv_begin({claim}, {is_logged})")
    }

    /// Returns the SQL that calls `metasrv.end_write` and commits. After a failed statement, a plain COMMIT would roll back and report
    /// success. The call fails instead.
    pub fn commit(&self, region: i64, serial: Option<u64>, append: Option<&str>) -> String {
        let call = if self.is_caching() { "EXECUTE metasrv_end" } else { "SELECT metasrv.end_write" };
        let serial = serial.map_or_else(|| "NULL".to_owned(), |serial| serial.to_string());
        format!(
            "{call}({}, {region}, {serial}, {}); COMMIT",
            self.trust_storage,
            append.unwrap_or("NULL, NULL, NULL")
        )
    }
}
