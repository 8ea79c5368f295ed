//! The store's own frequent statements, and the decision whether to prepare them.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::Options;
use crate::error::is_stale_statement;
use crate::pool::Connection;

/// Under a stricter level, the snapshot would be older than a commit that the lock has waited for.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Unlike a statement prepared through the protocol, these can share one message with `BEGIN` or `COMMIT`. They survive a rollback.
/// A session that has the fence also has the check, because the check is prepared first.
const PREPARE_TRANSACTION: &str = "PREPARE metasrv_check_settings (boolean) AS SELECT metasrv.check_settings($1); \
                                   PREPARE metasrv_fence (bigint, bigint, bigint) AS SELECT metasrv.fence($1, $2, $3)";

/// A standby may not have seen the latest raise, so it returns no rows.
const SELECT_EPOCHS: &str =
    "SELECT id, epoch FROM metasrv.regions WHERE NOT pg_is_in_recovery() AND id = ANY";

/// The decision whether to prepare statements, shared by all connections of a store.
pub(crate) struct Statements {
    /// Never changes from false to true, so a transaction that commits with a prepared statement has also begun with one.
    is_caching: AtomicBool,
    commit: String,
    prepared_commit: String,
}

impl Statements {
    pub fn new(options: &Options) -> Statements {
        // After a failed statement, a plain COMMIT would roll back and report success. The check fails instead.
        Statements {
            is_caching: AtomicBool::new(options.cache_statements),
            commit: format!("SELECT metasrv.check_settings({}); COMMIT", options.trust_storage),
            prepared_commit: format!("EXECUTE metasrv_check_settings({}); COMMIT", options.trust_storage),
        }
    }

    /// Returns whether connections keep prepared statements.
    pub fn is_caching(&self) -> bool {
        self.is_caching.load(Ordering::Relaxed)
    }

    /// Behind a pooler, a cached name could refer to the statement of another process.
    pub fn stop_caching(&self) {
        if self.is_caching.swap(false, Ordering::Relaxed) {
            tracing::warn!("a pooler shares the server's sessions; set Options::cache_statements to false");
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
        let execute = format!("EXECUTE metasrv_epochs('{{{regions}}}')");
        if !self.is_caching() {
            format!("{SELECT_EPOCHS} ('{{{regions}}}')")
        } else if std::mem::replace(&mut connection.cache().is_epoch_query_prepared, true) {
            execute
        } else {
            format!("PREPARE metasrv_epochs (bigint[]) AS {SELECT_EPOCHS} ($1); {execute}")
        }
    }

    /// Returns the SQL that begins a transaction and calls `metasrv.fence` with `arguments`. The caller must send it on `connection`.
    pub fn begin(&self, connection: &Connection, arguments: &str) -> String {
        if !self.is_caching() {
            format!("{BEGIN}; SELECT metasrv.fence({arguments})")
        } else if std::mem::replace(&mut connection.cache().is_fence_prepared, true) {
            format!("{BEGIN}; EXECUTE metasrv_fence({arguments})")
        } else {
            format!("{BEGIN}; {PREPARE_TRANSACTION}; EXECUTE metasrv_fence({arguments})")
        }
    }

    /// Returns the SQL that checks the server's settings and commits.
    pub fn commit(&self) -> &str {
        if self.is_caching() { &self.prepared_commit } else { &self.commit }
    }
}
