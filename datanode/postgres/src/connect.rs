//! Finds the primary among the servers of a connection string, and opens a [`Connection`] to it.

use std::collections::HashMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use datanode::shard::{Error, Result, wait_for_io};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::{AsyncMessage, Client, SimpleQueryMessage, SimpleQueryRow, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::config::{Server, Settings};
use crate::error::describe;
use crate::tls::{cure, ssl_mode};

/// Time after which the next server is tried while the previous attempt continues. Callers give up long before a frozen server's
/// connection times out.
const STAGGER: Duration = Duration::from_millis(500);

/// Opens the connections of one store.
pub(crate) struct Connector {
    settings: Settings,
    /// Index of the server that was last found to be the primary. It is tried first.
    primary: AtomicUsize,
    /// Connections of an earlier generation are not reused.
    generation: Arc<AtomicU64>,
}

impl Connector {
    /// Fails if a certificate file is unusable.
    pub fn new(settings: Settings) -> Result<Connector> {
        settings.tls.connector(settings.tls.mode_for(None), Arc::default())?;
        let (primary, generation) = Default::default();
        Ok(Connector { settings, primary, generation })
    }

    pub async fn connect(&self) -> Result<Connection> {
        let (servers, first) = (&self.settings.servers, self.primary.load(Ordering::Relaxed));
        let in_order = servers.iter().enumerate().cycle().skip(first).take(servers.len());
        let attempts = in_order.map(|(index, server)| async move {
            let limit = self.settings.connect_timeout;
            let connected = timeout(limit, self.connect_to(server)).await;
            let connected = connected.unwrap_or_else(|_| Err(format!("no response within {limit:?}")));
            connected.map(|connection| (index, connection)).map_err(|why| format!("{server}: {why}"))
        });
        let found = wait_for_io(first_success(attempts.collect())).await;
        let (index, connection) =
            found.map_err(|why| Error::Retry(format!("cannot connect to PostgreSQL at {why}")))?;
        if self.primary.swap(index, Ordering::Relaxed) != index {
            tracing::info!(server = %servers[index], "found the primary of PostgreSQL");
        }
        Ok(connection)
    }

    /// Tries each address of a server, because one name may stand for a primary and its standbys.
    async fn connect_to(&self, server: &Server) -> Result<Connection, String> {
        let addresses = match server.address {
            None if !server.is_socket() => {
                let found = metasrv_tls::resolve::host(&server.host, server.port)
                    .await
                    .map_err(|error| error.to_string())?;
                found.iter().map(|address| Some(address.ip())).collect()
            }
            address => vec![address],
        };
        first_success(addresses.into_iter().map(|address| self.connect_at(server, address)).collect()).await
    }

    /// Connects to one address, which is `None` for a Unix socket. Fails unless the server accepts writes.
    async fn connect_at(&self, server: &Server, address: Option<IpAddr>) -> Result<Connection, String> {
        let (settings, has_tls) = (&self.settings, Arc::<AtomicBool>::default());
        let mode = settings.tls.mode_for(address);
        let tls = settings.tls.connector(mode, Arc::clone(&has_tls)).map_err(|error| error.to_string())?;
        let mut config = settings.common.clone();
        config.host(&server.host).port(server.port);
        config.ssl_mode(if server.is_socket() { SslMode::Disable } else { ssl_mode(mode) });
        address.map(|address| config.hostaddr(address));
        settings.password(server).map(|password| config.password(password));
        let generation = self.generation.load(Ordering::Relaxed);
        let mut connected = config.connect(tls.clone()).await;
        // As in libpq, `prefer` falls back to plaintext if the handshake fails, or if pg_hba.conf allows only plaintext.
        let may_fall_back = config.get_ssl_mode() == SslMode::Prefer && settings.tls.root_cert.is_none();
        let is_due_to_tls = |error: &tokio_postgres::Error| {
            error.to_string().contains("TLS")
                || (error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
                    && has_tls.load(Ordering::Relaxed))
        };
        if may_fall_back
            && connected.as_ref().is_err_and(is_due_to_tls)
            && let Ok(plain) = config.ssl_mode(SslMode::Disable).connect(tls.clone()).await
        {
            connected = Ok(plain);
        }
        let (client, mut driver) = connected.map_err(|error| match cure(&error) {
            Some(cure) => format!("{} (sslmode={mode}); {cure}", describe(&error)),
            None => describe(&error),
        })?;

        let (mut task, has_unreplicated_commit) = (JoinSet::new(), Arc::<AtomicBool>::default());
        let is_unreplicated = Arc::clone(&has_unreplicated_commit);
        task.spawn(async move {
            while let Some(message) = poll_fn(|context| driver.poll_message(context)).await {
                match message {
                    Ok(AsyncMessage::Notice(notice)) if notice.routine() == Some("SyncRepWaitForLSN") => {
                        is_unreplicated.store(true, Ordering::Release);
                    }
                    Ok(_) => {}
                    Err(error) => {
                        return tracing::warn!(
                            error = describe(&error),
                            "a connection to PostgreSQL has failed"
                        );
                    }
                }
            }
        });
        let current = Arc::clone(&self.generation);
        let connection = Connection {
            client,
            tls,
            _driver: task,
            cache: Mutex::default(),
            has_unreplicated_commit,
            generation,
            current,
        };
        let read_only =
            connection.batch("SHOW transaction_read_only").await.map_err(|error| describe(&error))?;
        if read_only.first().and_then(|row| row.get(0)) != Some("off") {
            return Err(
                "the server is read-only; add the primary to the hosts of the connection string".to_owned()
            );
        }
        Ok(connection)
    }
}

/// Starts the attempts in order: each when an earlier one has failed, or after [`STAGGER`]. Returns the first success, or all errors.
async fn first_success<T>(attempts: Vec<impl Future<Output = Result<T, String>>>) -> Result<T, String> {
    let (mut waiting, mut running, mut errors) = (attempts.into_iter(), FuturesUnordered::new(), Vec::new());
    loop {
        running.extend(waiting.next());
        tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some(Ok(value)) => return Ok(value),
                Some(Err(error)) => errors.push(error),
                None => break,
            },
            () = sleep(STAGGER), if waiting.len() > 0 => {}
        }
    }
    errors.dedup();
    Err(errors.join("; "))
}

/// A connection to the server that was the primary when it was opened. Dropping it closes the socket, even during a request.
pub(crate) struct Connection {
    pub client: Client,
    tls: MakeRustlsConnect,
    _driver: JoinSet<()>,
    cache: Mutex<StatementCache>,
    has_unreplicated_commit: Arc<AtomicBool>,
    generation: u64,
    /// The connector's generation.
    current: Arc<AtomicU64>,
}

#[derive(Default)]
pub(crate) struct StatementCache {
    pub statements: HashMap<String, Statement>,
    /// Whether the statements that begin and commit a transaction have been prepared.
    pub is_fence_prepared: bool,
    pub is_epoch_query_prepared: bool,
    /// The server process that ran the last transaction.
    pub backend_pid: Option<i32>,
}

impl Connection {
    pub fn cache(&self) -> MutexGuard<'_, StatementCache> {
        self.cache.lock()
    }

    /// Sends statements in one message, and returns the rows of all of them.
    pub async fn batch(&self, sql: &str) -> Result<Vec<SimpleQueryRow>, tokio_postgres::Error> {
        self.batch_counted(sql).await.1
    }

    /// Like [`Connection::batch`], and also returns the number of statements that have succeeded.
    pub async fn batch_counted(
        &self,
        sql: &str,
    ) -> (usize, Result<Vec<SimpleQueryRow>, tokio_postgres::Error>) {
        let mut succeeded = 0;
        let rows = wait_for_io(async {
            let (mut messages, mut rows) = (pin!(self.client.simple_query_raw(sql).await?), Vec::new());
            while let Some(message) = messages.try_next().await? {
                match message {
                    SimpleQueryMessage::Row(row) => rows.push(row),
                    SimpleQueryMessage::CommandComplete(_) => succeeded += 1,
                    _ => {}
                }
            }
            Ok::<_, tokio_postgres::Error>(rows)
        })
        .await;
        if rows.as_ref().is_err_and(|error| error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION)) {
            self.retire_generation("the server has become read-only");
        }
        (succeeded, rows)
    }

    /// Returns whether a commit has ended without its synchronous standbys since the last call. If that wait is cancelled, the server
    /// reports success, and only warns.
    pub fn take_unreplicated_commit(&self) -> bool {
        self.has_unreplicated_commit.swap(false, Ordering::Acquire)
    }

    pub fn is_reusable(&self) -> bool {
        !self.client.is_closed() && self.generation == self.current.load(Ordering::Relaxed)
    }

    /// Keeps all connections of this generation from being reused. They lead the same way, and each would fail a request of its own.
    pub fn retire_generation(&self, why: &str) {
        if self.current.fetch_max(self.generation + 1, Ordering::Relaxed) == self.generation {
            tracing::warn!(why, "replacing all connections to PostgreSQL");
        }
    }

    /// Asks the server to cancel the running statement. That needs a new connection.
    pub async fn cancel(&self) {
        // After a failure the server process runs until its statement ends, or until a raise terminates it.
        let _ = wait_for_io(self.client.cancel_token().cancel_query(self.tls.clone())).await;
    }
}
