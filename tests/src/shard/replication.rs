//! A PostgreSQL primary with a streaming standby, and the ways in which they change roles.

use std::io::Write as _;
use std::time::Duration;

use datanode_postgres::testing::TestServer;
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::block_in_place;

use super::database::{Database, url_at};
use crate::ports::free_port;
use crate::proxy::Proxy;
use crate::wait::eventually;

const LIMIT: Duration = Duration::from_secs(60);

/// When a primary acknowledges a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Standby {
    /// After the standby has flushed the commit
    Sync,
    /// Without waiting for the standby
    Async,
}

/// Two servers. The methods need a multi-thread runtime.
pub struct Replicated {
    /// The current primary.
    pub primary: Database,
    /// The current standby.
    pub standby: Database,
    /// The standby's connection to the primary. Holding it stalls replication.
    pub link: Proxy,
}

impl Replicated {
    /// Starts both servers, with `settings` appended to their configuration.
    pub async fn start(mode: Standby, settings: &str) -> Replicated {
        let names = if mode == Standby::Sync { "walreceiver" } else { "" };
        let settings = format!("{settings}\nsynchronous_standby_names = '{names}'\nwal_keep_size = 256MB");
        let port = free_port();
        let server = block_in_place(|| TestServer::start_with(Some(port), &settings));
        let primary = Database { server: server.expect("PostgreSQL starts; run `make postgres`"), port };
        let (standby, link) = start_standby(&primary).await;
        Replicated { primary, standby, link }
    }

    /// Waits until the standby has every commit so far, and stalls replication. A failover then rewinds the database to this point.
    pub async fn stall(&self) {
        let client = self.primary.client().await;
        let end: String =
            client.query_one("SELECT pg_current_wal_flush_lsn()::text", &[]).await.expect("a row").get(0);
        wait_for_standby(&self.primary, &format!("flush_lsn >= '{end}'")).await;
        self.link.hold();
    }

    /// Crashes the primary, promotes the standby, and gives it a new standby. Whatever a stalled link holds is lost.
    pub async fn fail_over(&mut self) {
        block_in_place(|| self.primary.server.crash());
        self.link.disconnect();
        self.promote().await;
        (self.standby, self.link) = start_standby(&self.primary).await;
    }

    /// Shuts the primary down cleanly, promotes the standby, and restarts the old primary as its standby. No commit is lost.
    pub async fn switch_over(&mut self) {
        let data = self.primary.server.directory().join("data");
        let lock = std::fs::read_to_string(data.join("postmaster.pid")).expect("the primary runs");
        let pid = lock.lines().next().and_then(|pid| Pid::from_raw(pid.parse().ok()?)).expect("a process id");
        kill_process(pid, Signal::INT).expect("the primary runs");
        let has_stopped = async || if data.join("postmaster.pid").exists() { Err("it runs") } else { Ok(()) };
        eventually(LIMIT, "the primary has shut down", has_stopped).await;
        self.promote().await;

        self.link = Proxy::start(self.primary.addr()).await;
        std::fs::write(data.join("standby.signal"), "").expect("the directory is writable");
        let config = std::fs::File::options().append(true).open(data.join("postgresql.auto.conf"));
        let source = format!("primary_conninfo = '{}'", url_at(self.link.port()));
        writeln!(config.expect("the file exists"), "{source}").expect("the file is writable");
        block_in_place(|| self.standby.server.restart()).expect("the old primary restarts");
        wait_for_standby(&self.primary, "true").await;
    }

    async fn promote(&mut self) {
        assert_eq!(
            self.standby.number("SELECT pg_promote()::int::bigint").await,
            1,
            "the promotion finishes"
        );
        std::mem::swap(&mut self.primary, &mut self.standby);
    }
}

async fn start_standby(primary: &Database) -> (Database, Proxy) {
    let (link, port) = (Proxy::start(primary.addr()).await, free_port());
    let server = block_in_place(|| TestServer::start_standby(port, &url_at(link.port())));
    let standby = Database { server: server.expect("the standby starts"), port };
    wait_for_standby(primary, "true").await;
    (standby, link)
}

async fn wait_for_standby(primary: &Database, condition: &str) {
    let sql = format!("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND {condition}");
    eventually(LIMIT, &sql, async || if primary.number(&sql).await > 0 { Ok(()) } else { Err("no standby") })
        .await;
}
