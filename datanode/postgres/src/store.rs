//! [`Postgres`]: fencing, and the record of ranges for recovery.

mod catalog;
mod change_log;
mod serials;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::shard::{ChangeLog, Claim, Error, KeyRange, KeyspaceKind, PoolStatus, Result, Serials, Store};
use datanode::{Catalog, Epoch, Recovery, RegionError, RegionId, StorageCheck, StorageOrigin, StoredRegion};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_postgres::SimpleQueryRow;

use self::change_log::LogLimits;
use crate::Tx;
use crate::config::{Options, RESERVED_CONNECTIONS, Settings};
use crate::connect::Connector;
use crate::epochs::EpochReader;
use crate::error::statement_error;
use crate::home::Home;
use crate::pool::{Lease, Pool};
use crate::schema::Setup;
use crate::sql::{bytea, column, from_hex, serial, text};
use crate::statements::{self, Statements};
use crate::successors::Successors;

/// Time that a new owner waits for a region's lock before it terminates the holder.
const RAISE_LOCK_WAIT: Duration = Duration::from_millis(200);

/// Time that the owner's next transaction waits for the region's lock before it terminates the holder. That
/// holder is an earlier transaction whose connection was lost or abandoned.
const BEGIN_LOCK_WAIT: Duration = Duration::from_secs(1);

/// Time limit for the statement that terminates a lock's holder. It is repeated while the lock is held.
const EVICT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for finding the identity of the database, including the wait for running nodes.
const HOME_TIMEOUT: Duration = Duration::from_secs(60);

/// A pool of connections to one database. Clones share the pool.
#[derive(Clone)]
pub struct Postgres(Arc<Inner>);

struct Inner {
    home: Home,
    setup: Setup,
    /// Whether `setup` must run again, after a restore. The task that runs it holds the lock.
    needs_setup: Arc<Mutex<bool>>,
    transactions: Pool,
    successors: Successors,
    /// The connection reserved for storage checks, and for raising epochs while all other connections are busy.
    reserve: Pool,
    /// The connection reserved for statements that never wait for a lock.
    monitor: Pool,
    epochs: EpochReader,
    statements: Arc<Statements>,
    log: LogLimits,
    /// The random key of the advisory lock that this store's checks hold.
    check_lock: i64,
}

impl std::fmt::Debug for Postgres {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Postgres").field(&self.0.home.id).finish()
    }
}

impl Postgres {
    /// Connects, creates the schema `metasrv` if it is missing, and runs your `schema` script in one transaction.
    ///
    /// `database` is a URL or a string of `key=value` pairs, and the `PG*` variables supply defaults, as for libpq. Of several hosts,
    /// the primary is used. Beyond loopback and Unix sockets, `sslmode` defaults to `verify-full`.
    ///
    /// `schema` runs when it is new to the database, or when a table is missing. Several nodes may run it, so write
    /// `CREATE TABLE IF NOT EXISTS`. Pass an empty script if another tool manages your tables.
    ///
    /// # Errors
    /// No primary can be reached, it has a setting that can lose commits, or it has a newer schema; or the script failed.
    pub async fn connect(database: &str, schema: &str) -> Result<Postgres> {
        Postgres::connect_with(database, schema, Options::default()).await
    }

    /// Like [`Postgres::connect`], with other options.
    ///
    /// # Errors
    /// As for [`Postgres::connect`].
    pub async fn connect_with(database: &str, schema: &str, mut options: Options) -> Result<Postgres> {
        let size = options.max_connections;
        if !(RESERVED_CONNECTIONS + 1..=10_000).contains(&size) {
            return Err(Error::Failed(format!("max_connections must be between 3 and 10,000, not {size}")));
        }
        let log = LogLimits::new(&options, size - RESERVED_CONNECTIONS)?;
        let settings = Settings::parse(database, |name| std::env::var(name).ok())?;
        options.trust_storage |= settings.trust_storage;
        options.adopt_rewinds |= settings.adopt_rewinds;
        let servers = settings.servers.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let statements = Arc::new(Statements::new(&options));
        let connector = Arc::new(Connector::new(settings)?);
        let setup = Setup { connector: Arc::clone(&connector), script: schema.to_owned(), options };
        setup.run().await?;
        let monitor = Pool::new(&connector, 1)?;
        let late =
            |_| Error::Retry(format!("PostgreSQL did not record its identity within {HOME_TIMEOUT:?}"));
        let home = timeout(HOME_TIMEOUT, Home::find(&monitor, &servers)).await.map_err(late)??;
        Ok(Postgres(Arc::new(Inner {
            home,
            setup,
            needs_setup: Arc::default(),
            transactions: Pool::new(&connector, size - RESERVED_CONNECTIONS)?,
            successors: Successors::default(),
            reserve: Pool::new(&connector, 1)?,
            epochs: EpochReader::spawn(monitor.clone(), Arc::clone(&statements)),
            monitor,
            statements,
            log,
            check_lock: datanode::new_incarnation().nonce.cast_signed(),
        })))
    }

    /// Returns the arguments of `metasrv.check_storage`.
    fn storage_arguments(&self, installation: u64) -> String {
        format!(
            "{}, '{}', {}",
            text(&self.0.home.id),
            installation.cast_signed(),
            self.0.setup.options.trust_storage
        )
    }

    /// Begins a transaction and locks the claim's region. Also returns whether the region's log is tailed.
    async fn begin_fenced(&self, claim: Claim) -> Result<(Tx, bool)> {
        let (lease, rollback) = if self.0.statements.is_caching() {
            let sql = statements::try_begin(&claim_arguments(claim));
            let (lease, rows) = match self.0.successors.wait(&self.0.transactions, &sql).await? {
                (lease, Some(rows)) => (lease, Ok(rows)),
                (lease, None) => {
                    let rows = lease.batch(&statements::with_preparation(&lease, sql)).await;
                    (lease, rows)
                }
            };
            if !self.0.statements.stop_caching_if_stale(&rows)
                && let [lock, state] = &rows.map_err(|error| statement_error(&error))?[..]
            {
                let mut tx = self.new_tx(lease, claim.region, column(lock, 0)?);
                tx.serial_at_begin = serial(state, 1)?;
                return Ok((tx, column::<char>(state, 0)? == 't'));
            }
            (lease, "ROLLBACK; ")
        } else {
            (self.0.transactions.get().await?, "")
        };
        let sql = format!("{rollback}{}", statements::begin(&claim_arguments(claim)));
        let rows = Box::pin(self.evicting(|| claimable(claim), BEGIN_LOCK_WAIT, lease.batch(&sql))).await?;
        let row = rows.map_err(|error| statement_error(&error))?.pop();
        let row = row.ok_or_else(|| Error::failed("metasrv.begin_write returned no row"))?;
        let signed_pid: i32 = column(&row, 0)?;
        let mut tx = self.new_tx(lease, claim.region, signed_pid.saturating_abs());
        tx.serial_at_begin = serial(&row, 1)?;
        Ok((tx, signed_pid < 0))
    }

    fn new_tx(&self, lease: Lease, region: RegionId, backend_pid: i32) -> Tx {
        Tx::new(lease, region, backend_pid, Arc::clone(&self.0.statements), self.0.monitor.clone())
    }

    /// Returns a pool in which a statement need not wait for a transaction to end.
    fn unblocked_pool(&self) -> &Pool {
        if self.0.transactions.has_free_connection() { &self.0.transactions } else { &self.0.reserve }
    }

    /// Runs a statement that takes regions from the owners that match `victims`.
    async fn take_regions(&self, sql: &str, victims: &str) -> Result<Vec<SimpleQueryRow>> {
        self.evicting(|| victims.to_owned(), RAISE_LOCK_WAIT, self.unblocked_pool().run(sql)).await?
    }

    /// Awaits `request`. Meanwhile it terminates connections that have held the lock of a row that matches `victims` for `max_hold`.
    ///
    /// Timeouts on the server do not suffice: a client that is paused while it receives rows is neither idle nor interruptible.
    /// The request keeps its place in the lock's queue, so later writers cannot starve it.
    async fn evicting<T>(
        &self,
        victims: impl Fn() -> String,
        max_hold: Duration,
        request: impl Future<Output = T>,
    ) -> Result<T> {
        let evict = async {
            loop {
                sleep(max_hold).await;
                if let Err(Error::Failed(cause)) = Box::pin(self.evict(&victims(), max_hold)).await {
                    return Error::Failed(format!(
                        "cannot terminate the connection that holds a region's lock; give all nodes the same login role. {cause}"
                    ));
                }
            }
        };
        tokio::select! {
            biased;
            output = request => Ok(output),
            error = evict => Err(error),
        }
    }

    /// Terminates the connections that have held the lock of a row that matches `victims` for `max_hold`.
    async fn evict(&self, victims: &str, max_hold: Duration) -> Result<()> {
        // The functions that raise epochs hold their locks only for their own commit. A login that has switched to the
        // tables' owner can see and terminate its own sessions only after it has switched back, and may then lack the
        // right to read the tables.
        let sql = format!(
            "SELECT set_config('metasrv.locks', coalesce(string_agg(id || ':' || xmax::text, ','), ''), true)
                 FROM metasrv.regions WHERE {victims};
             SELECT set_config('role', 'none', true) WHERE NOT pg_has_role('pg_signal_backend', 'USAGE');
             SELECT split_part(held, ':', 1), holder.pid, pg_terminate_backend(holder.pid)
             FROM unnest(string_to_array(current_setting('metasrv.locks'), ',')) held
             JOIN pg_stat_activity holder ON holder.backend_xid::text = split_part(held, ':', 2)
             WHERE holder.query !~ '^SET TRANSACTION[^;]*; SELECT metasrv[.]'
                 AND coalesce(holder.xact_start < clock_timestamp() - interval '{} ms', true)",
            max_hold.as_millis()
        );
        let lease = self.0.monitor.get().await?;
        // The waiting request can finish, and drop this future, before the answer arrives. The task still logs the termination.
        let task = tokio::spawn(async move {
            let Ok(rows) = timeout(EVICT_TIMEOUT, lease.run(&sql)).await else { return Ok(()) };
            for row in rows?.iter().filter(|row| row.len() > 1) {
                let (region, pid) = (row.get(0), row.get(1));
                tracing::warn!(region, pid, "terminated a connection that held a region's lock");
            }
            Ok(())
        });
        task.await.unwrap_or(Ok(()))
    }
}

/// Returns the number of connections for one kind of background work: the loads of owners, the loads of followers, or their queries.
/// The three leave at least a quarter of the pool to writers.
fn pool_share(pool_size: usize) -> usize {
    (pool_size / 4).max(1)
}

/// Returns the arguments of `metasrv.fence`.
fn claim_arguments(claim: Claim) -> String {
    format!("{}, {}, {}", claim.region.0.cast_signed(), claim.epoch.0, claim.process.cast_signed())
}

/// Matches the claim's region while no other process has it under this epoch or a higher one.
fn claimable(claim: Claim) -> String {
    let (region, epoch, process) = (claim.region.0.cast_signed(), claim.epoch.0, claim.process.cast_signed());
    format!("(regions.id = {region} AND (epoch < {epoch} OR epoch = {epoch} AND owner = {process}))")
}

impl Store for Postgres {
    type Tx = Tx;

    fn id(&self) -> String {
        self.0.home.id.clone()
    }

    fn origin(&self) -> Option<&StorageOrigin> {
        Some(&self.0.home.origin)
    }

    fn instance(&self) -> Option<&str> {
        Some(&self.0.home.instance)
    }

    fn writes_until_refused(&self) -> bool {
        true
    }

    async fn raise(&self, claim: Claim) -> Result<()> {
        let storage = self.storage_arguments(claim.installation);
        let sql = format!("SELECT metasrv.raise_epoch({storage}, {})", claim_arguments(claim));
        self.take_regions(&sql, &claimable(claim)).await.map(drop)
    }

    async fn begin(&self, claim: Claim) -> Result<Tx> {
        Ok(self.begin_fenced(claim).await?.0)
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        tx.commit(|| self.0.successors.take(&self.0.transactions)).await
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch> {
        Ok(self.0.epochs.get(region).await?.map_or(Epoch(0), |owner| owner.epoch))
    }

    fn merges_epoch_queries(&self) -> bool {
        true
    }

    async fn probe(&self, installation: u64) -> Result<()> {
        let storage = self.storage_arguments(installation);
        let sql = format!(
            "SELECT metasrv.check_storage({storage}); SELECT WHERE to_regclass('metasrv.home') IS NULL"
        );
        let lacks_additions = self.0.monitor.run(&sql).await?.len() > 1;
        let mut needs_setup = Arc::clone(&self.0.needs_setup).lock_owned().await;
        *needs_setup |= lacks_additions;
        if !*needs_setup {
            drop(needs_setup);
            return self.0.monitor.run(&self.0.home.follow_statement()).await.map(drop);
        }
        tracing::warn!("the database was restored from before an upgrade; creating the missing objects");
        // The service's script may take longer than the caller waits for a probe.
        let store = self.clone();
        let task = tokio::spawn(async move { store.0.setup.run().await.map(|()| *needs_setup = false) });
        task.await.map_err(|error| Error::Retry(error.to_string()))?
    }

    async fn record_range(&self, claim: Claim, keyspace: &str, range: &KeyRange) -> Result<()> {
        let (name, id) = (text(keyspace), range.keyspace_id.cast_signed());
        let (arguments, start, end) = (claim_arguments(claim), bytea(&range.start), bytea(&range.end));
        let sql = format!(
            "SELECT metasrv.record_range({arguments}, {name}, {id}, {}, {start}, {end})",
            range.hashed
        );
        let replaced = format!(
            "regions.id IN (SELECT region FROM metasrv.ranges WHERE keyspace = {name} AND keyspace_id <> {id})"
        );
        self.take_regions(&sql, &format!("({} OR {replaced})", claimable(claim))).await.map(drop)
    }

    fn recovery(&self) -> Option<&dyn Recovery> {
        Some(self)
    }

    fn catalog(&self) -> Option<&dyn Catalog> {
        Some(self)
    }

    fn storage_check(&self) -> Option<&dyn StorageCheck> {
        Some(self)
    }

    fn change_log(&self) -> Option<&dyn ChangeLog<Tx>> {
        Some(self)
    }

    fn serials(&self) -> Option<&dyn Serials<Tx>> {
        Some(self)
    }

    async fn check_snapshot(&self, tx: &Tx) -> Result<()> {
        tx.check_tables().await
    }

    async fn keyspace_kind(&self, keyspace: &str) -> Result<Option<KeyspaceKind>> {
        let sql = format!("SELECT hashed FROM metasrv.keyspaces WHERE name = {}", text(keyspace));
        let hashed = self.0.monitor.run(&sql).await?.first().map(|row| column::<char>(row, 0)).transpose()?;
        Ok(hashed.map(|hashed| if hashed == 't' { KeyspaceKind::Hash } else { KeyspaceKind::Range }))
    }

    fn max_concurrent_loads(&self) -> Option<usize> {
        Some(pool_share(self.0.transactions.status().max_connections))
    }

    fn pool_status(&self) -> Option<PoolStatus> {
        Some(self.0.transactions.status())
    }
}

#[async_trait]
impl StorageCheck for Postgres {
    /// Commits a row lock. Taking the lock writes to the WAL, so the commit waits for the flush and for synchronous standbys. It
    /// leaves no dead row, and conflicts with no other statement of the store.
    async fn check_storage(&self) -> Result<(), RegionError> {
        // A server process that hangs in its commit outlives its connection. Its advisory lock keeps later checks from hanging too,
        // which would use up the server's connections. They fail at once instead, so that process is not cancelled.
        let sql = format!(
            "SELECT metasrv.check_storage({}); {}; SELECT 1 FROM metasrv.storage WHERE pg_try_advisory_xact_lock('{}'::bigint) FOR KEY SHARE",
            self.storage_arguments(0),
            self.0.home.follow_statement(),
            self.0.check_lock
        );
        match self.0.reserve.get().await?.without_cancel().run(&sql).await?.as_slice() {
            [_settings, _home, _locked] => Ok(()),
            _ => Err(RegionError::new(
                "PostgreSQL has not finished the commit of an earlier check. Check its disk and its synchronous standbys",
            )),
        }
    }
}

#[async_trait]
impl Recovery for Postgres {
    async fn stored_regions(&self, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>, RegionError> {
        let page = format!("id > {} ORDER BY id LIMIT {}", after.0, limit.min(1 << 31));
        Ok(list_regions(&self.0.reserve, &page).await?)
    }

    async fn stored_region(&self, region: RegionId) -> Result<Option<StoredRegion>, RegionError> {
        Ok(list_regions(&self.0.monitor, &format!("id = {}", region.0.cast_signed())).await?.pop())
    }
}

/// Returns the regions that a `WHERE` clause selects, with their ranges.
async fn list_regions(pool: &Pool, selection: &str) -> Result<Vec<StoredRegion>> {
    let sql = format!(
            "SELECT page.id, page.epoch, ranges.epoch, keyspace_id, hashed, encode(start_place, 'hex'), encode(end_place, 'hex')
         FROM (SELECT id, epoch FROM metasrv.regions WHERE {selection}) page
         LEFT JOIN metasrv.ranges ON region = page.id ORDER BY page.id, ranges.epoch"
        );
    let mut regions: Vec<StoredRegion> = Vec::new();
    for row in pool.run(&sql).await? {
        let id = RegionId(column(&row, 0)?);
        let mut region = match regions.pop_if(|last| last.region == id) {
            Some(region) => region,
            None => StoredRegion::new(id, Epoch(column(&row, 1)?)),
        };
        if row.get(2).is_some() {
            let range = KeyRange {
                keyspace_id: column::<i64>(&row, 3)?.cast_unsigned(),
                hashed: column::<char>(&row, 4)? == 't',
                start: from_hex(&column::<String>(&row, 5)?)?,
                end: from_hex(&column::<String>(&row, 6)?)?,
            };
            region.ranges.push((Epoch(column(&row, 2)?), range));
        }
        regions.push(region);
    }
    Ok(regions)
}
