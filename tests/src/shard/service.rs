//! Three processes of `examples/accounts`, and depositors that check every answer.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;

use super::database::{Database, url_at};
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::http::Client;
use crate::metactl;
use crate::ports::free_port;
use crate::process::Process;
use crate::proxy::Proxy;
use crate::wait::{eventually, now};

/// Longest wait for the service to recover.
pub const RECOVERY: Duration = Duration::from_secs(45);

/// Number of concurrent depositors. Their accounts are `k00` to `k15`.
const DEPOSITORS: usize = 16;

/// The example in a real cluster. Its keyspace has one region, on node 1.
pub struct Service {
    /// The processes. Node `n` has index `n - 1` here and in `addrs`.
    pub nodes: Vec<Process>,
    /// The HTTP address of each node.
    pub addrs: Vec<String>,
    /// The proxy through which all nodes reach the database.
    pub proxy: Proxy,
    /// metasrv and etcd.
    pub cluster: Cluster,
    /// PostgreSQL.
    pub database: Database,
}

impl Service {
    /// Starts everything. Leases last two seconds.
    pub async fn start() -> Service {
        let database = Database::start();
        let cluster = Cluster::builder().replicas(1).timing("2s", "2s", "200ms").start().await;
        let proxy = Proxy::start(database.addr()).await;
        let mut service = Service { nodes: Vec::new(), addrs: Vec::new(), proxy, cluster, database };
        service.add_node().await;
        service.metactl("keyspace create accounts --range --wait").await;
        service.add_node().await;
        service.add_node().await;
        service
    }

    async fn add_node(&mut self) {
        let (id, metasrv) = (self.nodes.len() as u64 + 1, self.cluster.addrs().join(","));
        let (node, addr) = start_node(
            &Programs::default(),
            id,
            &metasrv,
            &url_at(self.proxy.port()),
            self.cluster.directory(),
        );
        self.nodes.push(node);
        self.addrs.push(addr);
        self.cluster.connected(&Vec::from_iter(1..=id)).await;
    }

    /// Runs `metactl` until it succeeds, and returns its output. A change is refused while another one has the region.
    pub async fn metactl(&self, line: &str) -> String {
        eventually(RECOVERY, line, async || match metactl::on(&self.cluster, line).await {
            run if run.code == 0 => Ok(run.data),
            run => Err(format!("{run:?}")),
        })
        .await
    }
}

/// Starts one process of the example, with its log in `directory`. Returns the process and its HTTP address.
pub fn start_node(
    programs: &Programs,
    id: u64,
    metasrv: &str,
    database: &str,
    directory: &Path,
) -> (Process, String) {
    let addr = format!("127.0.0.1:{}", free_port());
    let arguments = [&id.to_string(), &addr, metasrv, database];
    (Process::start(&format!("accounts-{id}"), &programs.path("accounts"), arguments, directory), addr)
}

/// Sends a request, and returns the status code and the trimmed body.
///
/// # Errors
/// The process does not answer.
pub async fn request(addr: &str, method: &str, path: &str, body: &str) -> Result<(u16, String), String> {
    let reply = Client::new(addr).request(method, path, body).await?;
    Ok((reply.status, reply.body.trim().to_owned()))
}

/// Each depositor adds 1 to its account through one node, and reads it through another. Both must return the number of its deposits.
pub struct Depositors {
    acknowledged: Arc<[AtomicI64; DEPOSITORS]>,
    is_stopping: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Depositors {
    /// Starts depositing through these addresses, and waits for the first deposits.
    pub async fn start(addrs: &[String]) -> Depositors {
        let (acknowledged, is_stopping) = Default::default();
        let mut all = Depositors { acknowledged, is_stopping, tasks: JoinSet::new() };
        for index in 0..DEPOSITORS {
            let (addrs, acknowledged) = (addrs.to_vec(), Arc::clone(&all.acknowledged));
            let is_stopping = Arc::clone(&all.is_stopping);
            all.tasks.spawn(async move {
                for count in (1..).take_while(|_| !is_stopping.load(Ordering::SeqCst)) {
                    let account = format!("/accounts/k{index:02}");
                    let written = until_answered(&addrs, "PUT", &format!("{account}/deposits/{count}")).await;
                    assert_eq!(written, count, "{account}: a deposit was lost or doubled");
                    acknowledged[index].store(count, Ordering::SeqCst);
                    assert_eq!(
                        until_answered(&addrs, "GET", &account).await,
                        count,
                        "{account}: a stale read"
                    );
                }
            });
        }
        all.progress().await;
        all
    }

    fn counts(&self) -> [i64; DEPOSITORS] {
        self.acknowledged.each_ref().map(|count| count.load(Ordering::SeqCst))
    }

    /// Waits until each depositor has begun and finished another deposit, and returns how long that took.
    pub async fn progress(&mut self) -> Duration {
        let (before, began) = (self.counts(), now());
        eventually(RECOVERY, "every depositor makes progress", async || {
            if let Some(ended) = self.tasks.try_join_next() {
                panic!("a depositor has ended: {ended:?}");
            }
            let counts = self.counts();
            let has_advanced = counts.iter().zip(before).all(|(now, before)| *now >= before + 2);
            if has_advanced { Ok(()) } else { Err(format!("from {before:?} to {counts:?}")) }
        })
        .await;
        now().since(began)
    }

    /// Stops, and checks that the database has exactly the acknowledged deposits.
    pub async fn finish(mut self, database: &Database) {
        self.progress().await;
        self.is_stopping.store(true, Ordering::SeqCst);
        std::mem::take(&mut self.tasks).join_all().await;
        for (index, count) in self.counts().into_iter().enumerate() {
            for column in ["balance FROM accounts", "count(*) FROM deposits"] {
                let sql = format!("SELECT {column} WHERE name = 'k{index:02}'");
                assert_eq!(database.number(&sql).await, count, "{sql}");
            }
        }
    }
}

/// Repeats a request at random nodes until one answers with a balance. Only "retry" and "unknown" are acceptable errors.
async fn until_answered(addrs: &[String], method: &str, path: &str) -> i64 {
    let began = now();
    loop {
        let addr = &addrs[rand::random_range(0..addrs.len())];
        let why = match request(addr, method, path, if method == "PUT" { "1" } else { "" }).await {
            Ok((200, balance)) => match balance.parse() {
                Ok(balance) => return balance,
                Err(_) => format!("an incomplete reply: {balance:?}"),
            },
            Ok((503 | 504, why)) | Err(why) => why,
            Ok(other) => panic!("{method} {path}: {other:?}"),
        };
        assert!(now().since(began) < RECOVERY, "{method} {path}: {why}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
