//! Creates and migrates the schema `metasrv`, and runs the user's schema script.

use std::sync::Arc;
use std::time::Duration;

use datanode::shard::{Error, Result};
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::error::SqlState;

use crate::Options;
use crate::connect::Connector;
use crate::error::statement_error;
use crate::pool::Pool;
use crate::sql::{bytea, column};

/// Fails unless the database refuses a transaction of an older epoch. The statement changes and locks nothing.
const CHECK_FENCE: &str = "DO $check$ DECLARE stored metasrv.regions; BEGIN
    SELECT * INTO stored FROM metasrv.regions LIMIT 1;
    PERFORM metasrv.begin_write(coalesce(stored.id, 0), coalesce(stored.epoch, 0) - 1, coalesce(stored.owner, 0), false);
    RAISE SQLSTATE 'MS002' USING MESSAGE = 'the database accepts a write of an older epoch',
        HINT = 'Undo the changes to the functions metasrv.begin_write and metasrv.fence';
    EXCEPTION WHEN SQLSTATE 'MS001' THEN NULL; END $check$";

/// The script that leads to each version, starting with version 1. Each sets `metasrv.storage.version`.
const MIGRATIONS: [&str; 2] = [include_str!("schema/1.sql"), include_str!("schema/2.sql")];

/// The same for `metasrv.additions.version`. Older nodes ignore the additions, so a database may have a higher version.
const ADDITIONS: [&str; 2] = [include_str!("schema/additions-1.sql"), include_str!("schema/additions-2.sql")];

/// Takes the place of the first script's `CREATE SCHEMA IF NOT EXISTS`, which needs the right to create schemas even if an
/// administrator has created this one.
const CREATE_SCHEMA: &str = "DO $schema$ BEGIN
        IF to_regnamespace('metasrv') IS NULL THEN CREATE SCHEMA metasrv; END IF;
    EXCEPTION WHEN insufficient_privilege THEN
        RAISE SQLSTATE 'MS002' USING MESSAGE = format(
            '%s. As an administrator, run: CREATE SCHEMA metasrv AUTHORIZATION %I', SQLERRM, current_user);
    END $schema$;";

/// Serializes schema changes between nodes that start together. The number is "metasrv" in ASCII.
const LOCK: &str = "SET LOCAL lock_timeout = '20s'; SET LOCAL client_min_messages = warning; \
                    SELECT pg_advisory_xact_lock(30792297518625398)";

/// Longest wait of the user's script for a lock. The writes of all nodes queue behind that wait.
const SCRIPT_LOCK_TIMEOUT: &str = "100ms";

/// Pause before the script runs again after it has not got a lock.
const SCRIPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time limit for preparing the database, including the user's script.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The first version with `gen_random_uuid`.
const MIN_SERVER_VERSION: u32 = 130_000;

/// The inputs for preparing a database.
pub(crate) struct Setup {
    pub connector: Arc<Connector>,
    /// The user's schema script.
    pub script: String,
    pub options: Options,
}

impl Setup {
    /// Prepares the database.
    pub async fn run(&self) -> Result<()> {
        // The script may change the settings of its session, so the connection serves nothing else.
        let (pool, deadline) = (Pool::new(&self.connector, 1)?, Instant::now() + SETUP_TIMEOUT);
        let prepare = async {
            migrate(&pool).await?;
            pool.run(&format!("SELECT metasrv.check_settings({})", self.options.trust_storage)).await?;
            pool.run(CHECK_FENCE).await?;
            let ran = run_script(&pool, &self.script, deadline).await;
            ran.map_err(|error| in_step("the service's schema script failed", error))?;
            refuse_unlogged_tables(&pool, self.options.allow_unlogged_tables).await
        };
        let late =
            |_| Error::Retry(format!("PostgreSQL did not prepare the schema within {SETUP_TIMEOUT:?}"));
        timeout(SETUP_TIMEOUT, prepare).await.map_err(late)?
    }
}

fn has_table(name: &str) -> String {
    format!("EXISTS (SELECT FROM pg_tables WHERE schemaname = 'metasrv' AND tablename = '{name}')")
}

/// Brings the schema `metasrv` up to date.
async fn migrate(pool: &Pool) -> Result<()> {
    let sql = format!("SELECT current_setting('server_version_num'), {}", has_table("storage"));
    let server = first(pool.run(&sql).await?)?;
    if column::<u32>(&server, 0)? < MIN_SERVER_VERSION {
        return Err(Error::failed("this PostgreSQL server is too old; use version 13 or newer"));
    }
    let version = if column::<char>(&server, 1)? == 't' { read_version(pool).await? } else { 0 };
    apply(pool, "storage", &MIGRATIONS, version).await?;
    let version = match pool.run(&format!("SELECT WHERE {}", has_table("additions"))).await?.is_empty() {
        true => 0,
        false => column(&first(pool.run("SELECT version FROM metasrv.additions").await?)?, 0)?,
    };
    apply(pool, "additions", &ADDITIONS, version).await?;
    read_version(pool).await.map(drop)
}

/// Runs the scripts above `version`, which is stored in `table`. A current schema is left alone, so the role needs no right to create
/// objects then.
async fn apply(pool: &Pool, table: &str, scripts: &[&str], version: usize) -> Result<()> {
    for (from, script) in scripts.iter().enumerate().skip(version) {
        let script = script.replace("CREATE SCHEMA IF NOT EXISTS metasrv;", CREATE_SCHEMA);
        // Another node may have migrated meanwhile.
        let migrate = format!(
            "{LOCK}; DO $migrate$ DECLARE stored integer := 0; BEGIN
                 IF {} THEN SELECT version INTO stored FROM metasrv.{table}; END IF;
                 IF stored = {from} THEN EXECUTE $script${script}$script$; END IF;
             END $migrate$",
            has_table(table)
        );
        pool.run(&migrate)
            .await
            .map_err(|error| in_step("cannot create or upgrade the schema metasrv", error))?;
    }
    Ok(())
}

/// Runs the user's script, unless it has run before and nothing that existed then is missing. Even a statement with `IF NOT EXISTS`
/// may wait for a table's lock.
async fn run_script(pool: &Pool, script: &str, deadline: Instant) -> Result<()> {
    if script.trim().is_empty() {
        return Ok(());
    }
    let hash = format!(
        "sha256({} || convert_to(current_setting('search_path') || current_user, 'UTF8'))",
        bytea(script.as_bytes())
    );
    let hash: String = column(&first(pool.run(&format!("SELECT encode({hash}, 'hex')")).await?)?, 0)?;
    let relations = "ARRAY(SELECT format('%I.%I', nspname, relname) FROM pg_class JOIN pg_namespace namespace ON namespace.oid = relnamespace
        WHERE nspname !~ '^(pg_|information_schema$|metasrv$)' AND NOT relispartition AND pg_has_role(relowner, 'USAGE'))";
    let has_run = format!(
        "SELECT FROM metasrv.scripts WHERE hash = decode('{hash}', 'hex')
             AND NOT EXISTS (SELECT unnest(relations) EXCEPT SELECT unnest({relations}))"
    );
    // The explicit block also ends a transaction that the script has left open.
    let run = format!(
        "BEGIN; {LOCK}; SET LOCAL lock_timeout = '{SCRIPT_LOCK_TIMEOUT}'; {script}\n;
         INSERT INTO metasrv.scripts VALUES (decode('{hash}', 'hex'), {relations})
             ON CONFLICT (hash) DO UPDATE SET relations = excluded.relations; COMMIT"
    );
    while pool.run(&has_run).await?.is_empty() {
        let lease = pool.get().await?;
        match lease.batch(&format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; {run}")).await {
            Ok(_) => {
                lease.release();
                break;
            }
            Err(error) if error.code() != Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                return Err(statement_error(&error));
            }
            Err(_) if Instant::now() + 2 * SCRIPT_RETRY_DELAY < deadline => drop(lease),
            Err(_) => {
                return Err(Error::Retry(
                    "another session keeps a table locked. Find it in pg_stat_activity, and start this node when it has ended".to_owned(),
                ));
            }
        }
        tracing::info!("the schema script waits for a lock that another session holds");
        sleep(SCRIPT_RETRY_DELAY).await;
    }
    Ok(())
}

async fn read_version(pool: &Pool) -> Result<usize> {
    let row = first(pool.run("SELECT version FROM metasrv.storage").await?)?;
    let (version, supported): (usize, usize) = (column(&row, 0)?, MIGRATIONS.len());
    if version > supported {
        return Err(Error::Failed(format!(
            "the schema metasrv has version {version}, and this program supports {supported}; upgrade datanode-postgres"
        )));
    }
    Ok(version)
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
