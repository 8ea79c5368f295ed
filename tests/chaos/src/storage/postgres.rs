//! The shard layer on PostgreSQL. The datanode is `kv-shard`.

use std::ops::Range;

use datanode_postgres::testing::TestServer;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::shard::database::Database;
use metasrv_tests::shard::replication::{Replicated, Standby};
use tokio::task::{block_in_place, spawn_blocking};

use super::{Launch, Storage};
use crate::text;
use crate::workload::KEYSPACES;

/// Seven nodes use up to 16 connections each. A released proxy also delivers the connections that its node has abandoned.
const SETTINGS: &str = "max_connections = 400";

pub(super) enum Postgres {
    Single(Database),
    Replicated(Box<Replicated>),
}

impl Postgres {
    pub async fn start(standby: Option<Standby>) -> Result<Postgres, String> {
        if let Some(mode) = standby {
            return Ok(Postgres::Replicated(Box::new(Replicated::start(mode, SETTINGS).await)));
        }
        let port = free_port();
        // The start blocks for seconds, and other worlds may be starting on this task.
        let server =
            spawn_blocking(move || TestServer::start_with(Some(port), SETTINGS)).await.map_err(text)?;
        let server = server.map_err(|error| format!("PostgreSQL does not start: {error}"))?;
        Ok(Postgres::Single(Database { server, port }))
    }

    fn primary(&self) -> &Database {
        match self {
            Postgres::Single(database) => database,
            Postgres::Replicated(servers) => &servers.primary,
        }
    }

    fn primary_server(&mut self) -> &mut TestServer {
        match self {
            Postgres::Single(database) => &mut database.server,
            Postgres::Replicated(servers) => &mut servers.primary.server,
        }
    }
}

#[async_trait::async_trait(?Send)]
impl Storage for Postgres {
    fn start_datanode(&self, launch: &Launch<'_>) -> Process {
        // A node of the shard layer serves one keyspace.
        let (keyspace, _) =
            KEYSPACES[usize::from(launch.setup.has_two_keyspaces && launch.id.is_multiple_of(2))];
        // From a network namespace, the server's address is not one of loopback.
        let mut url = format!("postgres://postgres@{}/postgres?sslmode=disable", launch.server);
        // No operator takes part in a run, so the nodes must continue after a failover that loses writes.
        if launch.setup.standby == Some(Standby::Async) {
            url.push_str("&adopt_rewinds=true");
        }
        let arguments = [keyspace, &launch.id.to_string(), launch.addr, &launch.metasrv, &url];
        launch.start("kv-shard", arguments.map(str::to_owned).into(), &[])
    }

    fn server(&self) -> Option<String> {
        Some(self.primary().addr())
    }

    fn kill(&mut self) {
        self.primary_server().crash();
    }

    async fn restart(&mut self) -> Result<(), String> {
        block_in_place(|| self.primary_server().restart()).map_err(text)
    }

    fn replicated(&mut self) -> Option<&mut Replicated> {
        if let Postgres::Replicated(servers) = self { Some(servers) } else { None }
    }

    async fn wrong_balances(&self) -> Result<Vec<String>, String> {
        let (client, mut wrong) = (self.primary().client().await, Vec::new());
        let tables = client.query("SELECT name FROM metasrv.keyspaces", &[]).await.map_err(text)?;
        for table in tables.iter().map(|row| row.get::<_, String>(0)) {
            let sql = format!(
                "SELECT format('key %s has the balance %s, and %s deposits', encode(key, 'escape'), balance, coalesce(deposits, 0))
                 FROM {table} FULL JOIN (SELECT key, count(*) AS deposits FROM {table}_deposits GROUP BY key) sums USING (key)
                 WHERE coalesce(balance, 0) <> coalesce(deposits, 0)"
            );
            wrong.extend(
                client.query(&sql, &[]).await.map_err(text)?.iter().map(|row| row.get::<_, String>(0)),
            );
        }
        Ok(wrong)
    }

    async fn fill(&self, _: u64, prefix: &str, numbers: Range<u64>) -> Result<(), String> {
        let (first, last) = (numbers.start, numbers.end - 1);
        let insert = format!(
            "INSERT INTO ranged SELECT key, key, '1' FROM (SELECT convert_to('{prefix}' || lpad(number::text, 16, '0'), 'UTF8') AS key \
             FROM generate_series({first}, {last}) number) keys"
        );
        // The server would otherwise vacuum and write the new rows during a measurement.
        for sql in [insert.as_str(), "VACUUM ANALYZE ranged", "CHECKPOINT"] {
            self.primary()
                .client()
                .await
                .batch_execute(sql)
                .await
                .map_err(|error| format!("{sql}: {error:?}"))?;
        }
        Ok(())
    }

    /// A read of the shard layer may use only the data of one key.
    fn can_scan(&self) -> bool {
        false
    }
}
