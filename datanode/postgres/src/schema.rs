//! Creates and migrates the schema `metasrv`, and runs the user's schema script.

use datanode::shard::{Error, Result};

use crate::Options;
use crate::pool::Pool;
use crate::sql::column;

/// The script that leads to each version, starting with version 1. Each sets `metasrv.storage.version`.
const MIGRATIONS: [&str; 2] = [include_str!("schema/1.sql"), include_str!("schema/2.sql")];

/// Serializes schema changes between nodes that start together. The number is "metasrv" in ASCII.
const LOCK: &str = "SET LOCAL lock_timeout = '20s'; SET LOCAL client_min_messages = warning; \
                    SELECT pg_advisory_xact_lock(30792297518625398)";

const HAS_SCHEMA: &str =
    "EXISTS (SELECT FROM pg_tables WHERE schemaname = 'metasrv' AND tablename = 'storage')";

/// The first version with `gen_random_uuid`.
const MIN_SERVER_VERSION: u32 = 130_000;

/// Prepares the database, and returns its storage id.
pub(crate) async fn prepare(pool: &Pool, user_schema: &str, options: &Options) -> Result<String> {
    let sql = format!(
        "SELECT current_setting('server_version_num'), current_setting('transaction_read_only'), {HAS_SCHEMA}"
    );
    let server = first(pool.run(&sql).await?)?;
    if column::<u32>(&server, 0)? < MIN_SERVER_VERSION {
        return Err(Error::failed("this PostgreSQL server is too old; use version 13 or newer"));
    }
    if column::<String>(&server, 1)? == "on" {
        return Err(Error::failed(
            "the PostgreSQL server is read-only; connect to the primary, or add target_session_attrs=read-write",
        ));
    }
    // A current schema is left alone, so the role needs no right to create objects then.
    let version = if column::<char>(&server, 2)? == 't' { read_storage(pool).await?.1 } else { 0 };
    for (from, script) in MIGRATIONS.iter().enumerate().skip(version) {
        // Another node may have migrated meanwhile.
        let migrate = format!(
            "{LOCK}; DO $migrate$ DECLARE stored integer := 0; BEGIN
                 IF {HAS_SCHEMA} THEN SELECT version INTO stored FROM metasrv.storage; END IF;
                 IF stored = {from} THEN EXECUTE $script${script}$script$; END IF;
             END $migrate$"
        );
        pool.run(&migrate).await.map_err(|error| in_step("cannot create the schema metasrv", error))?;
    }
    let (id, _) = read_storage(pool).await?;
    pool.run(&format!("SELECT metasrv.check_settings({})", options.trust_storage)).await?;
    // The explicit block also ends a transaction that the script has left open. After a failure the caller drops the pool.
    let script = format!("BEGIN; {LOCK}; {user_schema}\n; COMMIT");
    pool.run(&script).await.map_err(|error| in_step("the service's schema script failed", error))?;
    refuse_unlogged_tables(pool, options.allow_unlogged_tables).await?;
    Ok(id)
}

async fn read_storage(pool: &Pool) -> Result<(String, usize)> {
    let row = first(pool.run("SELECT id, version FROM metasrv.storage").await?)?;
    let (version, supported): (usize, usize) = (column(&row, 1)?, MIGRATIONS.len());
    if version > supported {
        return Err(Error::Failed(format!(
            "the schema metasrv has version {version}, and this program supports {supported}; upgrade datanode-postgres"
        )));
    }
    Ok((column(&row, 0)?, version))
}

async fn refuse_unlogged_tables(pool: &Pool, allows_user_tables: bool) -> Result<()> {
    let sql = format!(
        "SELECT class.oid::regclass FROM pg_class class JOIN pg_namespace namespace ON namespace.oid = relnamespace
         WHERE relpersistence = 'u' AND relkind = 'r'
             AND (nspname = 'metasrv' OR NOT {allows_user_tables} AND nspname = ANY (current_schemas(false))) LIMIT 1"
    );
    let Some(row) = pool.run(&sql).await?.pop() else { return Ok(()) };
    let table: String = column(&row, 0)?;
    Err(Error::Failed(format!(
        "table {table} is unlogged, so a crash empties it. Run `ALTER TABLE {table} SET LOGGED`, or set \
         Options::allow_unlogged_tables if the service does not use it"
    )))
}

fn first<T>(rows: Vec<T>) -> Result<T> {
    rows.into_iter().next().ok_or_else(|| Error::failed("metasrv.storage is empty; restore the database"))
}

fn in_step(step: &str, error: Error) -> Error {
    match error {
        Error::Retry(cause) => Error::Retry(format!("{step}: {cause}")),
        other => Error::Failed(format!("{step}: {other}")),
    }
}
