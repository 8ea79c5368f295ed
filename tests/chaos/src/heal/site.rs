//! A cluster in the shape of production: four pools with the certificates of `metactl init`, and default settings.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_tests::binaries::binary;
use metasrv_tests::etcd::Etcd;
use metasrv_tests::http::{Client, get};
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::replica::Replica;
use metasrv_tests::shard::database::Database;
use metasrv_tests::sidecar::{Apps, Sidecar};
use metasrv_tests::wait::{now, reach};
use metasrv_tls::{ClientTls, OwnCertificate, TlsFiles};
use serde_json::json;
use tempfile::TempDir;

use crate::text;

/// Number of regions in each keyspace.
pub const REGIONS: usize = 4;

/// Delay before a process that has exited by itself is started again.
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// The processes of one storage, which serve one keyspace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Pool {
    /// Sidecars with `--route`.
    Rooms,
    /// Sidecars with `--work`.
    Jobs,
    /// The key-value store.
    Users,
    /// `examples/accounts`.
    Accounts,
}

impl Pool {
    pub const ALL: [Pool; 4] = [Pool::Rooms, Pool::Jobs, Pool::Users, Pool::Accounts];

    pub fn keyspace(self) -> &'static str {
        ["rooms", "jobs", "users", "accounts"][self as usize]
    }
}

/// A place for one process of a pool.
pub struct Member {
    pub pool: Pool,
    pub addr: String,
    /// The knob of `app.py` that makes this a bad release.
    pub defect: Option<&'static str>,
    /// `None` while the member is meant to be down.
    pub process: Option<Process>,
    status_addr: String,
    exited_at: Option<BootTime>,
}

/// The running cluster. Dropping it kills the processes in the order of the fields.
pub struct Site {
    /// A member that is no sidecar has its index plus one as its id.
    pub members: Vec<Member>,
    pub replicas: Vec<Replica>,
    pub etcd: Etcd,
    /// The files and the database of each pool of sidecars. `accounts` shares the database of `rooms`.
    pub apps: BTreeMap<Pool, (Apps, Database)>,
    pub directory: TempDir,
}

impl Site {
    /// Starts etcd and the databases.
    pub async fn new() -> Result<Site, String> {
        let directory = metasrv_tests::machine::disks()?;
        let etcd = Etcd::start(1, directory.path()).await;
        let tls = "cluster/hosts/127.0.0.1/tls";
        let flags = format!(
            "--etcd-endpoints {} --installation 0000feed --tls-ca {tls}/ca.pem \
             --tls-certificate {tls}/replica.pem --tls-key {tls}/replica.key",
            etcd.endpoints().join(",")
        );
        let replica =
            |index| Replica::new(&format!("metasrv-{index}"), flags.split(' ').map(str::to_owned).collect());
        let replicas = (0..3).map(replica).collect();
        let mut site = Site { members: Vec::new(), replicas, etcd, apps: BTreeMap::new(), directory };
        for (pool, mode) in [(Pool::Rooms, "--route /keys/{key}"), (Pool::Jobs, "--work")] {
            let name = pool.keyspace();
            let flags = format!("{} --keyspace {name} --regions {REGIONS} {mode}", site.flags(name));
            let (apps, database) = (Apps::new(&site.directory.path().join(name), &flags), Database::start());
            Apps::create_table(&database).await;
            apps.set(json!({ "postgres": database.port, "again_ms": 1_000 }));
            site.apps.insert(pool, (apps, database));
        }
        Ok(site)
    }

    /// Starts the replicas and `size` processes of each pool. The sidecars create their own keyspaces.
    pub async fn populate(&mut self, size: u64) -> Result<(), String> {
        self.run("init --hosts 127.0.0.1 --installation 0000feed").await?;
        self.replicas.iter_mut().for_each(|replica| replica.start(self.directory.path()));
        self.command("wait --for leader --timeout 25s").await?;
        for (pool, name) in Pool::ALL.map(|pool| (pool, pool.keyspace())) {
            let is_sidecar = self.apps.contains_key(&pool);
            if is_sidecar {
                self.run(&format!("cert issue {name} --role sidecar --keyspace {name} --hosts 127.0.0.1"))
                    .await?;
            }
            for _ in 0..size {
                if !is_sidecar {
                    let id = self.members.len() + 1;
                    self.run(&format!(
                        "cert issue node-{id} --role datanode --node-id {id} --hosts 127.0.0.1"
                    ))
                    .await?;
                }
                self.add(pool, None);
            }
        }
        reach("all processes have joined", async || {
            let nodes = self.command("node list -o json").await?.rows();
            (nodes.iter().filter(|it| it["connected"] == true).count() == self.members.len())
                .then_some(())
                .ok_or(format!("{nodes:?}"))
        })
        .await?;
        for name in ["users", "accounts"] {
            self.command(&format!(
                "keyspace create {name} --hash --regions {REGIONS} --followers 1 --wait --timeout 25s"
            ))
            .await?;
        }
        Ok(())
    }

    /// Returns the flags with which a program reaches the replicas as this client.
    pub fn flags(&self, client: &str) -> String {
        format!(
            "--metasrv {} --bundle {}/cluster/clients/{client}",
            self.addrs().join(","),
            self.directory.path().display()
        )
    }

    pub fn addrs(&self) -> Vec<String> {
        self.replicas.iter().map(Replica::addr).collect()
    }

    /// Returns the operator's certificate.
    pub fn tls(&self, protocol: &'static [u8]) -> Result<ClientTls, String> {
        let bundle = self.directory.path().join("cluster/clients/admin");
        let own =
            Some(OwnCertificate { certificate: bundle.join("client.pem"), key: bundle.join("client.key") });
        ClientTls::with_protocol(TlsFiles { ca: bundle.join("ca.pem"), own }, protocol).map_err(text)
    }

    async fn run(&self, line: &str) -> Result<Run, String> {
        let mut command = metactl::command(line);
        command.current_dir(self.directory.path());
        let run = metactl::run(command).await;
        if run.code == 0 { Ok(run) } else { Err(format!("metactl {line}: {}{}", run.data, run.said)) }
    }

    /// Runs a command of `metactl` that must succeed.
    pub async fn command(&self, line: &str) -> Result<Run, String> {
        self.run(&format!("{line} {}", self.flags("admin"))).await
    }

    /// Starts one more member, and returns its index.
    pub fn add(&mut self, pool: Pool, defect: Option<&'static str>) -> usize {
        let [addr, status_addr] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
        self.members.push(Member { pool, addr, defect, process: None, status_addr, exited_at: None });
        self.start(self.members.len() - 1);
        self.members.len() - 1
    }

    /// Kills a member's process if it has one, and starts another. A sidecar gets a new id and address.
    pub fn start(&mut self, index: usize) {
        self.kill(index);
        let (id, metasrv, database) = (index + 1, self.addrs().join(","), self.apps[&Pool::Rooms].1.url());
        let member = &mut self.members[index];
        member.exited_at = None;
        if let Some((apps, _)) = self.apps.get_mut(&member.pool) {
            let command: Vec<&str> = ["python3", "app.py"].into_iter().chain(member.defect).collect();
            let Sidecar { process, addr, .. } =
                apps.spawn_command(&format!("--http-addr {}", member.status_addr), &command);
            (member.process, member.addr) = (Some(process), addr);
            return;
        }
        let (program, own) = match member.pool {
            Pool::Users => ("datanode", format!("run --data node-{id} --shared regions --grpc-addr")),
            _ => ("accounts", format!("--database {database} --addr")),
        };
        let tls = format!("cluster/clients/node-{id}");
        let line = format!(
            "{own} {} --node-id {id} --metasrv {metasrv} --tls-ca {tls}/ca.pem --tls-certificate {tls}/client.pem --tls-key {tls}/client.key",
            member.addr
        );
        member.process = Some(Process::start(
            &format!("node-{id}"),
            &binary(program),
            line.split(' '),
            self.directory.path(),
        ));
    }

    /// Sends SIGKILL to a member, which then stays down.
    pub fn kill(&mut self, index: usize) {
        self.members[index].process = None;
    }

    /// Returns the members of a pool that are meant to run.
    pub fn running(&self, pool: Pool) -> Vec<usize> {
        (0..self.members.len())
            .filter(|it| self.members[*it].pool == pool && self.members[*it].process.is_some())
            .collect()
    }

    /// Restarts the processes that have exited, as systemd does.
    pub fn supervise(&mut self) {
        for index in 0..self.members.len() {
            let Member { process: Some(process), exited_at, .. } = &mut self.members[index] else { continue };
            if !process.is_running() && now().since(*exited_at.get_or_insert_with(now)) >= RESTART_DELAY {
                self.start(index);
            }
        }
    }

    /// Probes `/ready` of a member that has that path.
    pub async fn readiness(&self, index: usize) -> Result<(), String> {
        let Member { pool, addr, status_addr, .. } = &self.members[index];
        let reply = match pool {
            Pool::Users => return Ok(()),
            Pool::Accounts => {
                Client::new(addr).with_tls(self.tls(b"http/1.1")?).request("GET", "/ready", "").await?
            }
            Pool::Rooms | Pool::Jobs => get(status_addr, "/ready").await?,
        };
        if reply.status == 200 { Ok(()) } else { Err(format!("{pool:?} at {addr}: {reply}")) }
    }

    /// Kills the leader, and starts its replica again.
    pub async fn restart_leader(&mut self) -> Result<(), String> {
        let leader = self.command("wait --for leader --timeout 25s -o json").await?.json();
        let replica = self
            .replicas
            .iter_mut()
            .find(|it| leader["name"] == it.name)
            .ok_or("an unknown replica leads")?;
        replica.kill();
        replica.start(self.directory.path());
        Ok(())
    }
}
