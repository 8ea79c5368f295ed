//! The store's own frequent statements, and the decision whether to prepare them.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::Options;
use crate::error::is_stale_statement;
use crate::pool::Connection;

/// Under a stricter level, the snapshot would be older than a commit that the lock has waited for.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Unlike a statement prepared through the protocol, these can share one message with `BEGIN` or `COMMIT`. They survive a rollback.
/// A session that has the fence also has the check, because the check is prepared first.
const PREPARE_TRANSACTION: &str = "PREPARE metasrv_check_settings (boolean) AS SELECT metasrv.check_settings($1); \
                                   PREPARE metasrv_fence (bigint, bigint, bigint) AS SELECT metasrv.fence($1, $2, $3); ";

const PREPARE_LOG: &str = "PREPARE metasrv_append (bigint, bytea, bigint, bigint) AS SELECT metasrv.append($1, $2, $3, $4); \
                           PREPARE metasrv_fence_logged (bigint, bigint, bigint) AS SELECT metasrv.fence_logged($1, $2, $3); ";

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
        let execute = format!("EXECUTE metasrv_epochs('{{{regions}}}')");
        if !self.is_caching() {
            format!("{SELECT_EPOCHS} ('{{{regions}}}')")
        } else if std::mem::replace(&mut connection.cache().is_epoch_query_prepared, true) {
            execute
        } else {
            format!("PREPARE metasrv_epochs (bigint[]) AS {SELECT_EPOCHS} ($1); {execute}")
        }
    }

    /// Returns the SQL that begins a transaction and calls `metasrv.fence` or `metasrv.fence_logged` with `arguments`. The caller must
    /// send it on `connection`.
    pub fn begin(&self, connection: &Connection, is_logged: bool, arguments: &str) -> String {
        let fence = if is_logged { "fence_logged" } else { "fence" };
        if !self.is_caching() {
            return format!("{BEGIN}; SELECT metasrv.{fence}({arguments})");
        }
        let mut cache = connection.cache();
        let is_fence_prepared = std::mem::replace(&mut cache.is_fence_prepared, true);
        let is_log_prepared = !is_logged || std::mem::replace(&mut cache.is_log_prepared, true);
        let prepare = if is_fence_prepared { "" } else { PREPARE_TRANSACTION };
        let prepare_log = if is_log_prepared { "" } else { PREPARE_LOG };
        format!("{BEGIN}; {prepare}{prepare_log}EXECUTE metasrv_{fence}({arguments})")
    }

    /// Returns the SQL that checks the server's settings and commits. With `append`, it first calls `metasrv.append` with those arguments.
    pub fn commit(&self, append: Option<&str>) -> Cow<'_, str> {
        match (self.is_caching(), append) {
            (true, None) => Cow::from(&self.prepared_commit),
            (false, None) => Cow::from(&self.commit),
            (true, Some(arguments)) => {
                format!("EXECUTE metasrv_append({arguments}); {}", self.prepared_commit).into()
            }
            (false, Some(arguments)) => format!("SELECT metasrv.append({arguments}); {}", self.commit).into(),
        }
    }
}
