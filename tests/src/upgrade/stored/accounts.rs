//! Writes the archive of `examples/accounts`: a dump of its PostgreSQL database, and the embedded store of its metasrv.

use std::path::Path;

use metasrv_client::MetaClient;

use super::disk::pack;
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::copies::wait_until_warm;
use crate::process::Process;
use crate::shard::database::Database;
use crate::shard::service::{RECOVERY, request, start_node};
use crate::upgrade::user::User;
use crate::wait::eventually;

/// Number of deposits of 10 in each account of the archive. Their ids count from 1.
pub const DEPOSITS: i64 = 4;

/// Two processes of the example.
pub struct Accounts {
    processes: [(Process, String); 2],
    meta: MetaClient,
}

impl Accounts {
    /// Starts the processes, with their logs in `directory`.
    pub fn start(programs: &Programs, metasrv: &str, database: &Database, directory: &Path) -> Accounts {
        let processes = [1, 2].map(|id| start_node(programs, id, metasrv, &database.url(), directory));
        Accounts { processes, meta: MetaClient::frontend([metasrv]).expect("a valid address") }
    }

    /// Waits until every region has a warm follower, so that its changes are logged. Then sends a request for each account to each
    /// process, and checks the balance in the response.
    pub async fn expect(&self, method: &str, suffix: &str, body: &str, balance: i64) {
        wait_until_warm(&self.meta, 1).await.unwrap_or_else(|why| panic!("{why}"));
        for name in ["ada", "grace", "niklaus", "tony", "zo%C3%AB"] {
            let path = format!("/accounts/{name}{suffix}");
            for (_, addr) in &self.processes {
                let send = async || match request(addr, method, &path, body).await? {
                    (503 | 504, why) => Err(why),
                    response => Ok(response),
                };
                assert_eq!(eventually(RECOVERY, &path, send).await, (200, balance.to_string()), "{path}");
            }
        }
    }
}

/// Writes the archive. Deposits alternate with splits and a merge, and all processes are killed at the end.
pub async fn write(programs: &Programs, archive: &Path) {
    let database = Database::start();
    let builder = Cluster::builder().etcd(0).timing("2s", "5s", "1s");
    let mut cluster = builder.programs(std::slice::from_ref(programs)).start().await;
    let accounts = Accounts::start(programs, &cluster.addrs()[0], &database, cluster.directory());
    cluster.connected(&[1, 2]).await;
    let user = User::new(programs, &cluster.addrs());
    user.metactl("balance advise").await;
    let steps: [_; DEPOSITS as usize] = [
        "create accounts --range --followers 1 --yes",
        "split accounts --at m",
        "split accounts --at s",
        "merge accounts --at s",
    ];
    for (id, step) in (1..).zip(steps) {
        user.metactl(&format!("keyspace {step} --wait")).await;
        accounts.expect("PUT", &format!("/deposits/{id}"), "10", 10 * id).await;
    }
    cluster.replicas[0].kill();
    drop(accounts);
    let dump = std::process::Command::new("pg_dump").args(["--inserts", &database.url()]).output();
    let dump = dump.expect("pg_dump is installed");
    assert!(dump.status.success(), "{dump:?}");
    // Only psql understands the lines that begin with a backslash.
    let sql = String::from_utf8_lossy(&dump.stdout);
    let sql: String = sql.split_inclusive('\n').filter(|line| !line.starts_with('\\')).collect();
    std::fs::write(cluster.directory().join("database.sql"), sql).expect("the directory is writable");
    pack(archive, cluster.directory(), &["embedded", "database.sql"]).await;
}
