//! Translates the errors of PostgreSQL into those of the shard layer.

use std::error::Error as _;

use datanode::Epoch;
use datanode::shard::Error;
use tokio_postgres::error::{DbError, Severity};

/// The SQLSTATE with which the functions in `schema/1.sql` refuse a claim. The detail is the stored epoch.
const FENCED: &str = "MS001";

/// The SQLSTATE with which those functions refuse a database or its settings.
const UNUSABLE: &str = "MS002";

pub(crate) const UNREPLICATED: &str =
    "PostgreSQL committed locally, but its wait for a synchronous standby was cancelled";

/// Returns the message with its causes. tokio-postgres alone prints only "db error".
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(db) = error.as_db_error() {
        let extras = db.detail().into_iter().chain(db.hint());
        let extras: String = extras.map(|extra| format!(". {}", extra.trim_end_matches('.'))).collect();
        return format!("{}{extras} (SQLSTATE {})", db.message(), db.code().code());
    }
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Returns whether the message of an error may quote a value. The listed classes name only objects and settings.
fn may_quote_values(code: &str, routine: Option<&str>) -> bool {
    const PLAIN_CLASSES: [&str; 15] =
        ["08", "0A", "21", "23", "25", "26", "28", "3D", "3F", "40", "42", "53", "55", "57", "58"];
    match routine {
        // The functions in the schema `metasrv` raise these codes.
        Some("exec_stmt_raise") => ![FENCED, UNUSABLE, "25006", "40001"].contains(&code),
        _ => !PLAIN_CLASSES.contains(&code.get(..2).unwrap_or_default()),
    }
}

/// Returns the text for metasrv's events and status. The parts that may quote rows are only logged.
fn summarize(error: &tokio_postgres::Error) -> String {
    let summary = error.as_db_error().and_then(|db| {
        let code = db.code().code();
        match may_quote_values(code, db.routine()) {
            true => Some(format!("a statement failed (SQLSTATE {code})")),
            false if db.detail().is_some() && code != FENCED => {
                Some(format!("{} (SQLSTATE {code})", db.message()))
            }
            false => None,
        }
    });
    let Some(summary) = summary else { return format!("PostgreSQL: {}", describe(error)) };
    tracing::warn!(error = describe(error), "a statement failed in PostgreSQL");
    format!("PostgreSQL: {summary}; the node's log has the details")
}

/// Classifies the failure of one of the service's statements. A handler passes [`Error::Rejected`] on to its client, so that has a
/// fixed text.
pub(crate) fn service_error(error: &tokio_postgres::Error) -> Error {
    let Error::Rejected(_) = classify(error, String::new()) else { return statement_error(error) };
    tracing::warn!(error = describe(error), "PostgreSQL rejected a statement");
    Error::rejected("the store rejected a value; the service's log has the cause")
}

/// Classifies the failure of a statement that commits nothing of the user's.
pub(crate) fn statement_error(error: &tokio_postgres::Error) -> Error {
    classify(error, summarize(error))
}

fn classify(error: &tokio_postgres::Error, message: String) -> Error {
    let Some(db) = error.as_db_error() else {
        let is_transport =
            error.is_closed() || error.source().is_some_and(|cause| cause.is::<std::io::Error>());
        return if is_transport { Error::Retry(message) } else { Error::Failed(message) };
    };
    let code = db.code().code();
    match (code, code.get(..2).unwrap_or_default()) {
        (FENCED, _) => {
            Error::Fenced { newest: Epoch(db.detail().and_then(|it| it.parse().ok()).unwrap_or(0)) }
        }
        // Invalid data, violated constraints, oversized values, and RAISE in the user's functions.
        (_, "22" | "23" | "54") | ("P0001", _) => Error::Rejected(message),
        // Lost connections, deadlocks, exhausted resources, shutdowns, lock timeouts, and a server that became read-only.
        (_, "08" | "40" | "53" | "57" | "58") | ("55P03" | "25006" | "25P03", _) => Error::Retry(message),
        _ if is_stale_statement(db) => Error::Retry(message),
        _ => Error::Failed(message),
    }
}

/// Classifies the failure of `COMMIT`. Only an ordinary error proves a rollback: a terminated session may have committed first.
pub(crate) fn commit_error(error: &tokio_postgres::Error) -> Error {
    let is_rolled_back = error.as_db_error().is_some_and(|db| {
        // A pooler reports the loss of its server connection in class 08.
        db.parsed_severity() == Some(Severity::Error) && !db.code().code().starts_with("08")
    });
    if is_rolled_back { statement_error(error) } else { Error::Unknown(summarize(error)) }
}

/// Returns whether a prepared statement failed because a table has changed, or because a pooler switched the session.
pub(crate) fn is_stale_statement(db: &DbError) -> bool {
    matches!(
        (db.code().code(), db.routine()),
        ("26000" | "42P05", _) | ("0A000", Some("RevalidateCachedQuery"))
    )
}
