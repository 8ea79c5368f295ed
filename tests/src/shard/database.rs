//! A PostgreSQL server on a free port, and plain connections to it.

use std::time::Duration;

use datanode::shard::wait_for_io;
use datanode_postgres::testing::TestServer;
use datanode_postgres::tokio_postgres::{self, Client, NoTls};

use crate::ports::free_port;
use crate::wait::eventually;

/// A running server.
pub struct Database {
    /// The PostgreSQL server's processes and data directory.
    pub server: TestServer,
    /// The port at which PostgreSQL listens on 127.0.0.1.
    pub port: u16,
}

impl Database {
    /// Starts a server with default settings.
    pub fn start() -> Database {
        let port = free_port();
        let server = TestServer::start_with(Some(port), "").expect("PostgreSQL starts; run `make postgres`");
        Database { server, port }
    }

    /// Returns the URL of the server.
    pub fn url(&self) -> String {
        self.server.url()
    }

    /// Returns the server's `host:port`.
    pub fn addr(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Opens a connection as the superuser.
    pub async fn client(&self) -> Client {
        let connected = wait_for_io(tokio_postgres::connect(&self.url(), NoTls)).await;
        let (client, connection) = connected.expect("PostgreSQL accepts a connection");
        tokio::spawn(connection);
        client
    }

    /// Runs statements on a connection of their own.
    pub async fn execute(&self, sql: &str) {
        let client = self.client().await;
        wait_for_io(client.batch_execute(sql)).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    }

    /// Returns the single `bigint` that a query yields.
    pub async fn number(&self, sql: &str) -> i64 {
        let client = self.client().await;
        wait_for_io(client.query_one(sql, &[]))
            .await
            .unwrap_or_else(|error| panic!("{sql}: {error:?}"))
            .get(0)
    }

    /// Waits until another session in `pg_stat_activity` meets `condition`.
    pub async fn wait_for_session(&self, condition: &str) {
        let sql =
            format!("SELECT count(*) FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND {condition}");
        let found = async || if self.number(&sql).await > 0 { Ok(()) } else { Err("there is none") };
        eventually(Duration::from_secs(30), condition, found).await;
    }
}

/// Returns the URL of a server, or of a proxy in front of it, at this port of 127.0.0.1.
pub fn url_at(port: u16) -> String {
    format!("postgres://postgres@127.0.0.1:{port}/postgres")
}
