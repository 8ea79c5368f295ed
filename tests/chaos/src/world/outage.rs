//! The ways in which a part of a [`World`] can fail. Every run injects its faults with [`World::fail`] and [`World::heal`].

use std::time::Duration;

use metasrv_core::quarantine::PROOF_TIME;
use metasrv_tests::place::Place;
use metasrv_tests::process::Process;
use metasrv_tests::proxy::Proxy;
use metasrv_tests::shard::replication::Replicated;
use metasrv_tests::wait::PATIENCE;
use rustix::process::Signal;

use super::World;

/// Pause between two kills whose write pause is measured. An earlier kill cannot be told from a region that kills its
/// processes, so the figure would include a back-off. `heal-quick-kills` checks such kills.
pub const BETWEEN_KILLS: Duration = PROOF_TIME.saturating_add(Duration::from_millis(1_500));

/// A part of the world that can fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Target {
    /// The datanode with this id.
    Datanode(u64),
    /// The replica with this index.
    Replica(usize),
    /// The etcd member with this index.
    Etcd(usize),
    /// The server of the storage.
    Storage,
}

impl std::fmt::Display for Target {
    /// Writes the name of the process's log file.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Target::Datanode(id) => write!(f, "datanode-{id}"),
            Target::Replica(index) => write!(f, "metasrv-{index}"),
            Target::Etcd(index) => write!(f, "etcd-{index}"),
            Target::Storage => write!(f, "storage"),
        }
    }
}

/// The way in which a target fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outage {
    /// SIGKILL, then a restart.
    Kill,
    /// SIGTERM, then a restart after the process has exited successfully.
    Terminate,
    /// SIGSTOP, then SIGCONT.
    Pause,
    /// All packets are dropped.
    Cut,
    /// Incoming packets are dropped.
    CutIn,
    /// Outgoing packets are dropped.
    CutOut,
    /// A datanode loses the replicas, or a replica loses etcd. Clients still reach the process.
    Partition,
    /// A datanode's traffic to the storage is held, and delivered afterwards.
    StorageHang,
    /// The open connections of all datanodes to the storage carry nothing. New connections work.
    Silence,
    /// The database's standby receives nothing, and catches up afterwards.
    ReplicationStall,
    /// The standby receives nothing. Then the primary crashes, and the standby is promoted.
    Promotion,
    /// At the end, the primary shuts down and returns as the standby of its standby. The database's name moves a second later.
    Switchover,
}

/// Time for which the database's name still leads to the old primary after a switchover.
const NAME_LAG: Duration = Duration::from_secs(1);

impl World {
    /// Begins an outage.
    pub fn fail(&mut self, target: Target, outage: Outage) -> Result<(), String> {
        match (outage, target) {
            (Outage::Kill, Target::Storage) => self.storage.kill(),
            (Outage::Kill, Target::Etcd(index)) => self.etcd.kill_member(index),
            (Outage::Kill, _) => self.take_process(target)?.kill(),
            (Outage::Terminate, _) => self.process(target)?.signal(Signal::TERM),
            (Outage::Pause, _) => self.process(target)?.signal(Signal::STOP),
            (Outage::Cut, _) => self.network.black_hole(self.place_of(target)?, &["INPUT", "OUTPUT"])?,
            (Outage::CutIn, _) => self.network.black_hole(self.place_of(target)?, &["INPUT"])?,
            (Outage::CutOut, _) => self.network.black_hole(self.place_of(target)?, &["OUTPUT"])?,
            (Outage::Partition, Target::Datanode(_)) => {
                self.network.partition(self.place_of(target)?, &self.replica_places)?
            }
            (Outage::Partition, _) => self.network.partition(self.place_of(target)?, &self.etcd_places)?,
            (Outage::StorageHang, _) => self.storage_proxy(target)?.hold(),
            (Outage::Silence, _) => self.storage_proxies().for_each(Proxy::forget),
            (Outage::ReplicationStall | Outage::Promotion, _) => self.replicated()?.link.hold(),
            (Outage::Switchover, _) => {}
        }
        Ok(())
    }

    /// Ends an outage. Returns `false` for a network fault that dropped no packet.
    pub async fn heal(&mut self, target: Target, outage: Outage) -> Result<bool, String> {
        match outage {
            Outage::Kill => self.restart(target).await?,
            Outage::Terminate => match self.take_process(target)?.ended(PATIENCE).await {
                status if status.success() => self.restart(target).await?,
                status => return Err(format!("{target} ended with {status} after SIGTERM")),
            },
            Outage::Pause => self.process(target)?.signal(Signal::CONT),
            Outage::Cut | Outage::CutIn | Outage::CutOut | Outage::Partition => {
                return Ok(self.network.heal(self.place_of(target)?)? > 0);
            }
            Outage::StorageHang => self.storage_proxy(target)?.release(),
            Outage::Silence => self.storage_proxies().for_each(Proxy::release),
            Outage::ReplicationStall => self.replicated()?.link.release(),
            Outage::Promotion => {
                self.replicated()?.fail_over().await;
                self.move_storage_name();
            }
            Outage::Switchover => {
                self.replicated()?.switch_over().await;
                tokio::time::sleep(NAME_LAG).await;
                self.move_storage_name();
            }
        }
        Ok(true)
    }

    /// Begins an outage, and ends it at once.
    pub async fn bounce(&mut self, target: Target, outage: Outage) -> Result<(), String> {
        self.fail(target, outage)?;
        self.heal(target, outage).await.map(drop)
    }

    /// Kills all replicas, erases etcd, and starts the replicas again.
    pub async fn erase_metadata(&mut self) -> Result<(), String> {
        (0..self.replicas.len()).try_for_each(|index| self.fail(Target::Replica(index), Outage::Kill))?;
        self.etcd.erase().await;
        for index in 0..self.replicas.len() {
            self.restart(Target::Replica(index)).await?;
            self.replicas[index].answers().await;
        }
        Ok(())
    }

    /// Resets every connection to a replica's gRPC port, as a restarting load balancer does.
    pub fn reset_connections(&self, replica: usize) -> Result<(), String> {
        self.network.reset_connections(&self.replica_places[replica], self.replicas[replica].grpc_port)
    }

    /// Restarts each datanode and replica that has exited without being told to, and returns them.
    pub async fn restart_crashed(&mut self) -> Result<Vec<Target>, String> {
        let datanodes = self.datanodes.iter_mut().map(|node| (Target::Datanode(node.id), &mut node.process));
        let replicas = (0..)
            .zip(&mut self.replicas)
            .map(|(index, replica)| (Target::Replica(index), &mut replica.process));
        let crashed: Vec<Target> = datanodes
            .chain(replicas)
            .filter_map(|(target, process)| (!process.as_mut()?.is_running()).then_some(target))
            .collect();
        for target in &crashed {
            self.restart(*target).await?;
        }
        Ok(crashed)
    }

    /// Returns the running process of a target.
    pub fn process(&self, target: Target) -> Result<&Process, String> {
        let process = match target {
            Target::Datanode(id) => self.datanodes[self.index_of(id)?].process.as_ref(),
            Target::Replica(index) => self.replicas[index].process.as_ref(),
            Target::Etcd(index) => Some(self.etcd.process(index)),
            Target::Storage => None,
        };
        process.ok_or_else(|| format!("{target} has no process to signal"))
    }

    /// Returns the address of a datanode.
    pub fn addr_of(&self, id: u64) -> Result<&str, String> {
        Ok(&self.datanodes[self.index_of(id)?].addr)
    }

    async fn restart(&mut self, target: Target) -> Result<(), String> {
        match target {
            Target::Datanode(id) => self.start_datanode(self.index_of(id)?),
            Target::Replica(index) => self.replicas[index].start(self.directory.path()),
            Target::Etcd(index) => self.etcd.start_member(index),
            Target::Storage => self.storage.restart().await?,
        }
        Ok(())
    }

    fn take_process(&mut self, target: Target) -> Result<Process, String> {
        let process = match target {
            Target::Datanode(id) => self.index_of(id).map(|index| self.datanodes[index].process.take())?,
            Target::Replica(index) => self.replicas[index].process.take(),
            Target::Etcd(_) | Target::Storage => None,
        };
        process.ok_or_else(|| format!("{target} has no process to stop"))
    }

    fn place_of(&self, target: Target) -> Result<&Place, String> {
        match target {
            Target::Datanode(id) => Ok(&self.datanodes[self.index_of(id)?].place),
            Target::Replica(index) => Ok(&self.replica_places[index]),
            Target::Etcd(index) => Ok(&self.etcd_places[index]),
            Target::Storage => Err("the storage has no network namespace".to_owned()),
        }
    }

    fn storage_proxy(&self, target: Target) -> Result<&Proxy, String> {
        let node = self.datanodes.iter().find(|node| Target::Datanode(node.id) == target);
        node.and_then(|node| node.storage_proxy.as_ref())
            .ok_or_else(|| format!("{target} has no proxy to the storage"))
    }

    fn storage_proxies(&self) -> impl Iterator<Item = &Proxy> {
        self.datanodes.iter().filter_map(|node| node.storage_proxy.as_ref())
    }

    fn move_storage_name(&self) {
        self.storage_proxies().for_each(|proxy| proxy.retarget(self.storage.server().unwrap_or_default()));
    }

    fn replicated(&mut self) -> Result<&mut Replicated, String> {
        self.storage.replicated().ok_or_else(|| "the storage has no standby".to_owned())
    }

    fn index_of(&self, id: u64) -> Result<usize, String> {
        self.datanodes
            .iter()
            .position(|node| node.id == id)
            .ok_or_else(|| format!("there is no datanode {id}"))
    }
}
