//! Pooled connections. A connection returns to its pool only when it is known to be outside a transaction.

use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use datanode::shard::{Error, PoolStatus, Result};
use deadpool::Runtime;
use deadpool::managed::{self, Metrics, Object, PoolError, RecycleError, RecycleResult};
use futures_util::FutureExt as _;
use futures_util::future::join;
use tokio::time::{sleep, timeout};
use tokio_postgres::SimpleQueryRow;

use crate::connect::{Connection, Connector};
use crate::error::{UNREPLICATED, statement_error};

/// Longest wait for a free connection. The shard layer usually gives up earlier.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// Time limit for a rollback. After that the connection is closed instead.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which a cancelled statement may stay without a response before its connection counts as silent.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection is closed after it has not been taken for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

struct Manager(Arc<Connector>);

impl managed::Manager for Manager {
    type Type = Connection;
    type Error = Error;

    async fn create(&self) -> Result<Connection> {
        // The handshake's future is large, and would otherwise be part of every request's future.
        self.0.connect().boxed().await
    }

    async fn recycle(&self, connection: &mut Connection, _: &Metrics) -> RecycleResult<Error> {
        if connection.is_reusable() { Ok(()) } else { Err(RecycleError::message("closed or retired")) }
    }
}

#[derive(Clone)]
pub(crate) struct Pool {
    connections: managed::Pool<Manager>,
    /// Number of running calls of [`Pool::get`].
    callers: Arc<AtomicUsize>,
}

/// Decrements a counter on drop.
struct Counted<'a>(&'a AtomicUsize);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Pool {
    pub fn new(connector: &Arc<Connector>, size: usize) -> Result<Pool> {
        let builder =
            managed::Pool::builder(Manager(Arc::clone(connector))).runtime(Runtime::Tokio1).max_size(size);
        // The most recently used connection has the warmest caches, and the others can then expire.
        let builder = builder.queue_mode(managed::QueueMode::Lifo).wait_timeout(Some(WAIT_TIMEOUT));
        let pool = builder.build().map_err(Error::failed)?;
        let weak = pool.weak();
        tokio::spawn(async move {
            loop {
                sleep(IDLE_TIMEOUT / 3).await;
                let Some(pool) = weak.upgrade() else { return };
                pool.retain(|connection, metrics| {
                    connection.is_reusable() && metrics.last_used() < IDLE_TIMEOUT
                });
            }
        });
        Ok(Pool { connections: pool, callers: Arc::default() })
    }

    pub async fn get(&self) -> Result<Lease> {
        self.callers.fetch_add(1, Ordering::Relaxed);
        let _counted = Counted(&self.callers);
        self.get_as_successor().await
    }

    /// Like [`Pool::get`], for a caller that a commit can also pass its connection to.
    pub async fn get_as_successor(&self) -> Result<Lease> {
        // Erasing the type also keeps the futures of a service below the compiler's recursion limit.
        match self.connections.get().boxed().await {
            Ok(connection) => Ok(Lease { connection: Some(connection), cancels: true }),
            Err(PoolError::Backend(error)) => Err(error),
            Err(error) => Err(Error::Retry(format!("no connection to PostgreSQL is free: {error}"))),
        }
    }

    pub fn has_free_connection(&self) -> bool {
        let status = self.connections.status();
        status.waiting == 0 && (status.available > 0 || status.size < status.max_size)
    }

    /// Returns whether a connection may go to a successor instead of the pool. That would starve other callers. It would also keep the
    /// pool from growing, because the successor abandons the connection that it is opening.
    pub fn may_keep_connection(&self) -> bool {
        let status = self.connections.status();
        status.size == status.max_size && self.callers.load(Ordering::Relaxed) == 0
    }

    pub fn status(&self) -> PoolStatus {
        let (found, mut status) = (self.connections.status(), PoolStatus::default());
        (status.max_connections, status.connections) = (found.max_size, found.size);
        (status.idle_connections, status.waiting) = (found.available, found.waiting);
        status
    }

    /// Calls [`Lease::run`] on the next free connection.
    pub async fn run(&self, sql: &str) -> Result<Vec<SimpleQueryRow>> {
        self.get().await?.run(sql).await
    }
}

/// A connection in use. Dropping it rolls back in the background, or closes the connection if that fails.
pub(crate) struct Lease {
    connection: Option<Object<Manager>>,
    cancels: bool,
}

impl Lease {
    /// Lets an abandoned statement continue on the server.
    pub fn without_cancel(mut self) -> Lease {
        self.cancels = false;
        self
    }

    /// Runs statements as one implicit transaction. The server finishes it without this process, so a pause here holds no lock.
    pub async fn run(self, sql: &str) -> Result<Vec<SimpleQueryRow>> {
        self.run_raw(sql).await?.map_err(|error| statement_error(&error))
    }

    /// Like [`Lease::run`], but returns the driver's error as the inner one.
    pub async fn run_raw(self, sql: &str) -> Result<Result<Vec<SimpleQueryRow>, tokio_postgres::Error>> {
        let rows = self.batch(&format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; {sql}")).await;
        let is_unreplicated = self.take_unreplicated_commit();
        self.release();
        if is_unreplicated { Err(Error::Retry(UNREPLICATED.to_owned())) } else { Ok(rows) }
    }

    /// Returns the connection to its pool. No transaction may be open.
    pub fn release(mut self) {
        self.connection = None;
    }
}

impl Deref for Lease {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.connection.as_ref().expect("a lease has its connection until it is consumed")
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        let (mut connection, cancels) = (CloseOnDrop(Some(connection)), self.cancels);
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move { connection.roll_back(cancels).await });
    }
}

struct CloseOnDrop(Option<Object<Manager>>);

impl CloseOnDrop {
    async fn roll_back(&mut self, cancels: bool) {
        let Some(connection) = &self.0 else { return };
        let is_clean = {
            let mut rollback = pin!(connection.batch("ROLLBACK"));
            let ended = timeout(ROLLBACK_TIMEOUT, &mut rollback).await;
            // A server process that waits for a lock or a standby outlives its connection, and such processes would use up the
            // server's limit. The cancel may arrive late, so the connection is closed in any case.
            if ended.is_err()
                && cancels
                && timeout(CANCEL_TIMEOUT, join(connection.cancel(), rollback)).await.is_err()
            {
                connection.retire_generation("a connection does not respond");
            }
            matches!(ended, Ok(Ok(_))) && !connection.take_unreplicated_commit()
        };
        if is_clean {
            self.0 = None;
        }
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        drop(self.0.take().map(Object::take));
    }
}
