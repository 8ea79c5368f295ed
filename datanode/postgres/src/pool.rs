//! Pooled connections. A connection returns to its pool only when it is known to be outside a transaction.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use datanode::shard::{Error, Result, wait_for_io};
use deadpool::Runtime;
use deadpool::managed::{self, Metrics, Object, PoolError, RecycleError, RecycleResult};
use tokio::task::JoinHandle;
use tokio_postgres::{Client, Config, SimpleQueryMessage, SimpleQueryRow, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::config::servers;
use crate::error::{describe, statement_error};

/// Longest wait for a free connection. The shard layer usually gives up earlier.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// Time limit for a rollback. After that the connection is closed instead.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Connection {
    pub client: Client,
    driver: JoinHandle<()>,
    cache: Mutex<StatementCache>,
}

#[derive(Default)]
pub(crate) struct StatementCache {
    pub statements: HashMap<String, Statement>,
    /// Whether the statements that begin and commit a transaction have been prepared.
    pub is_fence_prepared: bool,
    /// Whether the statements of a transaction with a change log have been prepared.
    pub is_log_prepared: bool,
    pub is_epoch_query_prepared: bool,
    /// The server process that ran the last transaction.
    pub backend_pid: Option<i32>,
}

impl Connection {
    pub fn cache(&self) -> MutexGuard<'_, StatementCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends statements in one message, and returns the rows of all of them.
    pub async fn batch(&self, sql: &str) -> Result<Vec<SimpleQueryRow>, tokio_postgres::Error> {
        let messages = wait_for_io(self.client.simple_query(sql)).await?.into_iter();
        Ok(messages
            .filter_map(|it| if let SimpleQueryMessage::Row(row) = it { Some(row) } else { None })
            .collect())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Closes the socket even while a request is pending.
        self.driver.abort();
    }
}

#[derive(Clone)]
pub(crate) struct Connector {
    pub config: Config,
    pub tls: MakeRustlsConnect,
}

impl managed::Manager for Connector {
    type Type = Connection;
    type Error = tokio_postgres::Error;

    async fn create(&self) -> Result<Connection, tokio_postgres::Error> {
        // The handshake's future is large, and would otherwise be part of every request's future.
        let (client, connection) = wait_for_io(Box::pin(self.config.connect(self.tls.clone()))).await?;
        let driver = tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::warn!(error = describe(&error), "a connection to PostgreSQL has failed");
            }
        });
        Ok(Connection { client, driver, cache: Mutex::default() })
    }

    async fn recycle(
        &self,
        connection: &mut Connection,
        _: &Metrics,
    ) -> RecycleResult<tokio_postgres::Error> {
        if connection.client.is_closed() { Err(RecycleError::message("closed")) } else { Ok(()) }
    }
}

#[derive(Clone)]
pub(crate) struct Pool(managed::Pool<Connector>);

impl Pool {
    pub fn new(connector: &Connector, size: usize) -> Result<Pool> {
        // tokio-postgres applies its timeout to each host, and not to the login.
        let hosts = u32::try_from(connector.config.get_hosts().len()).unwrap_or(u32::MAX).max(1);
        let create_timeout = connector.config.get_connect_timeout().map(|limit| limit.saturating_mul(hosts));
        let builder = managed::Pool::builder(connector.clone()).runtime(Runtime::Tokio1).max_size(size);
        // The most recently used connection has the warmest caches.
        let builder = builder.queue_mode(managed::QueueMode::Lifo).wait_timeout(Some(WAIT_TIMEOUT));
        builder.create_timeout(create_timeout).build().map(Pool).map_err(Error::failed)
    }

    pub async fn get(&self) -> Result<Lease> {
        let cause = match Box::pin(self.0.get()).await {
            Ok(connection) => return Ok(Lease(Some(connection))),
            Err(PoolError::Backend(error)) => describe(&error),
            Err(error) => error.to_string(),
        };
        let servers = servers(&self.0.manager().config);
        Err(Error::Retry(format!("cannot connect to PostgreSQL at {servers}: {cause}")))
    }

    pub fn has_free_connection(&self) -> bool {
        let status = self.0.status();
        status.waiting == 0 && (status.available > 0 || status.size < status.max_size)
    }

    /// Calls [`Lease::run`] on the next free connection.
    pub async fn run(&self, sql: &str) -> Result<Vec<SimpleQueryRow>> {
        self.get().await?.run(sql).await
    }
}

/// A connection in use. Dropping it rolls back in the background, or closes the connection if that fails.
pub(crate) struct Lease(Option<Object<Connector>>);

impl Lease {
    /// Runs statements as one implicit transaction. The server finishes it without this process, so a pause here holds no lock.
    pub async fn run(self, sql: &str) -> Result<Vec<SimpleQueryRow>> {
        self.run_raw(sql).await.map_err(|error| statement_error(&error))
    }

    /// Like [`Lease::run`], but returns the driver's error.
    pub async fn run_raw(self, sql: &str) -> Result<Vec<SimpleQueryRow>, tokio_postgres::Error> {
        let rows = self.batch(&format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; {sql}")).await;
        self.release();
        rows
    }

    /// Returns the connection to its pool. No transaction may be open.
    pub fn release(mut self) {
        self.0 = None;
    }
}

impl Deref for Lease {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.0.as_ref().expect("a lease has its connection until it is consumed")
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Some(connection) = self.0.take() else { return };
        let mut connection = CloseOnDrop(Some(connection));
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move { connection.roll_back().await });
    }
}

struct CloseOnDrop(Option<Object<Connector>>);

impl CloseOnDrop {
    async fn roll_back(&mut self) {
        let Some(connection) = &self.0 else { return };
        if let Ok(Ok(_)) = tokio::time::timeout(ROLLBACK_TIMEOUT, connection.batch("ROLLBACK")).await {
            self.0 = None;
        }
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        drop(self.0.take().map(Object::take));
    }
}
