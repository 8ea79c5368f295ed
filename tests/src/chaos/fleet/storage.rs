//! The storages of a fleet, each with the program that serves regions on it and the requests that this program takes.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use datanode_postgres::testing::TestServer;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metasrv_client::{MetaClient, Route, Router};
use tempfile::TempDir;
use tonic::Status;

use crate::binaries::{Programs, binary};
use crate::chaos::servers::{PATIENCE, reach};
use crate::cluster::Cluster;
use crate::datanode::Datanode;
use crate::machine;
use crate::object::client::Keyspace;
use crate::object::s3::{self, S3Server};
use crate::ports::free_port;
use crate::process::Process;
use crate::shard::database::{Database, url_at};
use crate::shard::service::request;

/// The keyspace on every storage. `examples/accounts` requires this name.
pub const KEYSPACE: &str = "accounts";

/// Seven nodes use up to 16 connections each. An opening gate also delivers the connections that its node has abandoned.
const POSTGRES_SETTINGS: &str = "max_connections = 400";

/// Number of concurrent reads of one region's keys.
const CONCURRENT_READS: usize = 16;

/// The values of `--storage`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub enum StorageKind {
    /// The reference datanode on a shared directory
    Directory,
    /// The reference datanode on MinIO
    S3,
    /// `examples/accounts` on PostgreSQL
    Postgres,
}

impl fmt::Display for StorageKind {
    /// Writes the value as `--storage` takes it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        clap::ValueEnum::to_possible_value(self).map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// An empty storage. Its server stops on drop.
pub enum Storage {
    /// A directory in memory.
    Directory(TempDir),
    /// MinIO, and the directory of its files.
    S3(S3Server, TempDir),
    /// PostgreSQL.
    Postgres(Database),
}

impl Storage {
    /// Starts a server.
    ///
    /// # Errors
    /// The server is not installed, or does not start.
    pub async fn start(kind: StorageKind) -> Result<Storage, String> {
        match kind {
            StorageKind::Directory => machine::disks().map(Storage::Directory),
            StorageKind::S3 if s3::is_missing() => Err("no S3 server is installed: make s3".to_owned()),
            StorageKind::S3 => {
                let directory = machine::disks()?;
                Ok(Storage::S3(S3Server::start(directory.path()).await, directory))
            }
            StorageKind::Postgres => {
                let port = free_port();
                // The start blocks for seconds, and other fleets are starting on this task.
                let server = tokio::task::spawn_blocking(move || {
                    TestServer::start_with(Some(port), POSTGRES_SETTINGS)
                });
                let server = server.await.map_err(|error| error.to_string())?;
                let server = server.map_err(|error| format!("PostgreSQL does not start: {error}"))?;
                Ok(Storage::Postgres(Database { server, port }))
            }
        }
    }

    /// Returns the server's `host:port`. A directory has no server.
    pub fn addr(&self) -> Option<String> {
        match self {
            Storage::Directory(_) => None,
            Storage::S3(server, _) => Some(server.addr()),
            Storage::Postgres(database) => Some(format!("127.0.0.1:{}", database.port)),
        }
    }

    /// Starts a datanode that listens at `port` and logs to `logs`. It reaches the storage at `gate_port`, or else directly.
    pub fn start_datanode(
        &self,
        metasrv: &[String],
        logs: &Path,
        id: u64,
        port: u16,
        gate_port: Option<u16>,
    ) -> Process {
        let start_reference = |bucket, arguments: &[String]| {
            let programs = Programs::default();
            let mut datanode = Datanode { id, port, process: None, programs, is_apart: true, bucket };
            datanode.start(metasrv, arguments, logs);
            datanode.process.expect("the datanode was started")
        };
        match self {
            Storage::Directory(directory) => {
                start_reference(Vec::new(), &["--shared".to_owned(), directory.path().display().to_string()])
            }
            Storage::S3(server, _) => {
                let addr = gate_port.map_or_else(|| server.addr(), |port| format!("127.0.0.1:{port}"));
                start_reference(s3::datanode_environment(&format!("http://{addr}"), "fleet"), &[])
            }
            Storage::Postgres(database) => {
                let url = url_at(gate_port.unwrap_or(database.port));
                let arguments = [id.to_string(), format!("127.0.0.1:{port}"), metasrv.join(","), url];
                Process::start(&format!("datanode-{id}"), &binary("accounts"), arguments, logs)
            }
        }
    }

    /// Returns a client of the datanodes.
    ///
    /// # Errors
    /// The keyspace does not exist, or no replica responds.
    pub async fn client(&self, cluster: &Cluster) -> Result<Client, String> {
        match self {
            Storage::Directory(_) | Storage::S3(..) => {
                Keyspace::connect(&cluster.addrs(), KEYSPACE, [].into()).await.map(Client::KeyValue)
            }
            Storage::Postgres(_) => {
                let client = MetaClient::frontend(cluster.addrs()).map_err(|error| error.to_string())?;
                client
                    .keyspace(KEYSPACE, PATIENCE)
                    .await
                    .map(Client::Accounts)
                    .map_err(|error| error.to_string())
            }
        }
    }

    /// Reads back puts 1 to `acknowledged` of the writer `name`, and returns how many are lost.
    ///
    /// # Errors
    /// A read fails.
    pub async fn count_lost(
        &self,
        client: &Client,
        name: &str,
        acknowledged: usize,
    ) -> Result<usize, String> {
        match (self, client) {
            (Storage::Postgres(database), Client::Accounts(router)) => {
                let sql = "SELECT id FROM deposits WHERE name = $1";
                let rows = database.client().await.query(sql, &[&name]).await;
                let rows = rows.map_err(|error| format!("{sql}: {error}"))?;
                let stored: BTreeSet<String> = rows.iter().map(|row| row.get(0)).collect();
                let missing = (1..=acknowledged).filter(|number| !stored.contains(&number.to_string()));
                // A writer with a stale state keeps a deposit's row, but overwrites its part of the balance.
                let balance = reach("the balance is read", async || read_balance(router, name).await).await?;
                Ok(missing.count().max(acknowledged.saturating_sub(balance)))
            }
            (_, Client::KeyValue(keyspace)) => {
                let is_lost = async |number| {
                    let key = key_of(name, number);
                    keyspace.get(&key).await.map(|value| value.as_deref() != Some(key.as_bytes()))
                };
                let reads = stream::iter(1..=acknowledged).map(is_lost).buffer_unordered(CONCURRENT_READS);
                reads.try_fold(0, async |lost, is_lost| Ok(lost + usize::from(is_lost))).await
            }
            (_, Client::Accounts(_)) => Err("the client is of another storage".to_owned()),
        }
    }
}

/// Sends each request to the datanode that owns its key.
#[derive(Clone)]
pub enum Client {
    /// A client of the reference datanode. Each put writes a new key.
    KeyValue(Keyspace),
    /// A client of `examples/accounts`. Each put deposits 1.
    Accounts(Router),
}

impl Client {
    /// Sends put `number` of the writer `name`, and returns whether it was acknowledged within `limit`. Idempotent.
    pub async fn put(&self, name: &str, number: usize, limit: Duration) -> bool {
        match self {
            Client::KeyValue(keyspace) => {
                let key = key_of(name, number);
                keyspace.put_within(&key, key.as_bytes(), limit).await.is_ok()
            }
            Client::Accounts(router) => {
                let path = format!("/accounts/{name}/deposits/{number}");
                let send = |route| send_http(route, "PUT", path.clone(), "1");
                router.call_idempotent(name.as_bytes(), limit, send).await.is_ok()
            }
        }
    }
}

/// Returns the key of a put to the reference datanode. The value equals the key.
pub fn key_of(name: &str, number: usize) -> String {
    format!("{name}-{number}")
}

async fn read_balance(router: &Router, name: &str) -> Result<usize, String> {
    let send = |route| send_http(route, "GET", format!("/accounts/{name}"), "");
    let body =
        router.call_idempotent(name.as_bytes(), PATIENCE, send).await.map_err(|error| error.to_string())?;
    body.parse().map_err(|_| format!("{name} has the balance {body:?}"))
}

async fn send_http(
    route: Route,
    method: &'static str,
    path: String,
    body: &'static str,
) -> Result<String, Status> {
    to_status(request(&route.node_addr, method, &path, body).await)
}

/// Maps a response of `examples/accounts` to the codes by which the router retries.
///
/// # Errors
/// The request failed, or its status is not 200.
pub fn to_status(response: Result<(u16, String), String>) -> Result<String, Status> {
    match response {
        Ok((200, body)) => Ok(body),
        Ok((503, why)) => Err(Status::failed_precondition(why)),
        Ok((504, why)) | Err(why) => Err(Status::unavailable(why)),
        Ok((status, why)) => Err(Status::aborted(format!("{status} {why}"))),
    }
}
