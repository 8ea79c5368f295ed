//! The cluster of one mixed round: three etcd members, three replicas and six datanodes, each in its own network namespace.

use metasrv_client::MetaClient;
use metasrv_proto::admin::{
    CancelProcedureRequest, CordonNodeRequest, CreateKeyspaceRequest, Event, KeyspaceSettings,
    ListEventsRequest,
};
use rustix::process::Signal;

use super::keys::{KEYS_PER_KEYSPACE, KEYSPACES, keys_of};
use super::schedule::Outage;
use super::storage::{Storage, StorageKind};
use crate::chaos::network::Direction;
use crate::chaos::region::datanode::Datanode;
use crate::chaos::servers::{Quota, Servers, reach};
use crate::place::Place;
use crate::process::Process;

/// Number of datanodes.
const DATANODES: u8 = 6;

/// Number of regions that each keyspace starts with.
const REGIONS: u8 = 6;

/// The last byte of a datanode's address is this number plus its id.
const HOST_OFFSET: u8 = 31;

/// The reason given with each operator command.
pub const REASON: &str = "chaos";

/// A process that a fault can hit, by its index. The id of a datanode is its index plus one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Target {
    Datanode(usize),
    Replica(usize),
    Etcd(usize),
}

impl std::fmt::Display for Target {
    /// Writes the name of the process's log file.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Target::Datanode(index) => write!(f, "datanode-{}", index + 1),
            Target::Replica(index) => write!(f, "metasrv-{index}"),
            Target::Etcd(index) => write!(f, "etcd-{index}"),
        }
    }
}

/// The processes of a round. They are killed on drop, in the order of the fields.
pub struct World {
    datanodes: Vec<Datanode>,
    /// The storage under test.
    pub storage: Box<dyn Storage>,
    /// Replicas, etcd, the network and the directory of the logs.
    pub servers: Servers,
}

impl World {
    /// Starts all processes on an empty storage.
    pub async fn start(storage: StorageKind) -> Result<World, String> {
        let mut servers = Servers::start(Quota::Usual).await?;
        let storage = storage.start(&mut servers).await?;
        let mut datanodes = Vec::new();
        for id in 1..=DATANODES {
            let place = servers.network.place(&format!("node{id}"), HOST_OFFSET + id)?;
            let (directory, arguments) = (servers.directory.path(), storage.datanode_arguments());
            let mut datanode = Datanode::on_storage(id.into(), place, &servers.addrs(), directory, arguments);
            datanode.environment = storage.datanode_environment();
            datanode.start(directory);
            datanodes.push(datanode);
        }
        Ok(World { datanodes, storage, servers })
    }

    /// Waits for a leader and all datanodes, then creates the keyspaces, with this number of followers for each region.
    pub async fn create_keyspaces(&self, followers: u32) -> Result<(), String> {
        let client = MetaClient::frontend(self.servers.addrs()).map_err(|error| error.to_string())?;
        self.recovered(&client).await?;
        for (keyspace, (name, hashed)) in KEYSPACES.into_iter().enumerate() {
            let mut request = CreateKeyspaceRequest { name: name.to_owned(), hashed, ..Default::default() };
            request.settings = Some(KeyspaceSettings { followers, ..Default::default() });
            if hashed {
                request.regions = REGIONS.into();
            } else {
                let firsts = keys_of(keyspace).iter().step_by(KEYS_PER_KEYSPACE / usize::from(REGIONS));
                request.bounds = firsts.skip(1).map(|key| key.place.clone()).collect();
            }
            let created = client.keyspaces().create(request).await;
            created.map_err(|error| format!("cannot create keyspace {name}: {error}"))?;
        }
        Ok(())
    }

    /// Begins an outage of a process.
    pub fn fail(&mut self, target: Target, outage: Outage) -> Result<(), String> {
        let Servers { network, replica_places, etcd_places, .. } = &self.servers;
        match (outage, target) {
            (Outage::Kill, Target::Datanode(index)) => self.datanodes[index].kill(),
            (Outage::Kill, Target::Replica(index)) => self.servers.replicas[index].kill(),
            (Outage::Kill, Target::Etcd(index)) => self.servers.etcd.kill_member(index),
            (Outage::Pause, _) => self.signal(target, Signal::STOP),
            (Outage::Cut, _) => network.black_hole(self.place(target), Direction::Both)?,
            (Outage::Partition, Target::Datanode(_)) => {
                network.partition(self.place(target), replica_places)?
            }
            (Outage::Partition, _) => network.partition(self.place(target), etcd_places)?,
        }
        Ok(())
    }

    /// Ends an outage. Returns `false` for a network fault that dropped no packet.
    pub fn heal(&mut self, target: Target, outage: Outage) -> Result<bool, String> {
        match outage {
            Outage::Kill => self.restart(target),
            Outage::Pause => self.signal(target, Signal::CONT),
            Outage::Cut | Outage::Partition => {
                let (network, place) = (&self.servers.network, self.place(target));
                let dropped = network.dropped_packets(place);
                network.heal(place)?;
                return Ok(dropped? > 0);
            }
        }
        Ok(true)
    }

    /// Restarts each datanode and replica that has exited without being killed, and returns them.
    pub fn restart_crashed(&mut self) -> Vec<Target> {
        let datanodes = self.datanodes.iter_mut().map(Datanode::has_exited).enumerate();
        let replicas = self.servers.replicas.iter_mut().map(|replica| replica.process.as_mut());
        let replicas = replicas.map(|process| process.is_some_and(|process| !Process::is_running(process)));
        let crashed: Vec<Target> = datanodes
            .filter_map(|(index, exited)| exited.then_some(Target::Datanode(index)))
            .chain(
                replicas.enumerate().filter_map(|(index, exited)| exited.then_some(Target::Replica(index))),
            )
            .collect();
        crashed.iter().for_each(|target| self.restart(*target));
        crashed
    }

    /// Waits until etcd takes writes, all replicas have joined, all datanodes are alive and uncordoned, and no procedure runs.
    pub async fn recovered(&self, client: &MetaClient) -> Result<(), String> {
        self.servers.whole().await?;
        reach("every datanode is alive and uncordoned", async || {
            let nodes = client.admin().list_nodes().await.map_err(|error| error.to_string())?.nodes;
            let mut ready = 0;
            for node in nodes.iter().filter(|node| node.role == "datanode") {
                if node.duty != "open" {
                    end_drain(client, node.node_id).await?;
                } else if node.connected && node.health == "alive" {
                    ready += 1;
                }
            }
            if ready == DATANODES { Ok(()) } else { Err(format!("{ready} of {DATANODES} are")) }
        })
        .await?;
        reach("no procedure runs", async || {
            let listed = client.operations().procedures().await.map_err(|error| error.to_string())?;
            listed.procedures.first().map_or(Ok(()), |procedure| Err(format!("{procedure:?}")))
        })
        .await
    }

    fn restart(&mut self, target: Target) {
        match target {
            Target::Datanode(index) => self.datanodes[index].start(self.servers.directory.path()),
            Target::Replica(index) => self.servers.start_replica(index),
            Target::Etcd(index) => self.servers.etcd.start_member(index),
        }
    }

    fn signal(&self, target: Target, signal: Signal) {
        match target {
            Target::Datanode(index) => self.datanodes[index].signal(signal),
            Target::Replica(index) => self.servers.replicas[index].process().signal(signal),
            Target::Etcd(index) => self.servers.etcd.process(index).signal(signal),
        }
    }

    fn place(&self, target: Target) -> &Place {
        match target {
            Target::Datanode(index) => &self.datanodes[index].place,
            Target::Replica(index) => &self.servers.replica_places[index],
            Target::Etcd(index) => &self.servers.etcd_places[index],
        }
    }
}

/// Cancels the datanode's drain if it still runs, and uncordons the datanode.
pub async fn end_drain(client: &MetaClient, node_id: u64) -> Result<(), String> {
    let (operations, reason) = (client.operations(), REASON.to_owned());
    let running = operations.procedures().await.map_err(|error| error.to_string())?.procedures;
    for drain in running.iter().filter(|procedure| procedure.kind == "drain") {
        let request = CancelProcedureRequest { id: drain.id, reason: reason.clone() };
        operations.cancel_procedure(request).await.map_err(|error| error.to_string())?;
    }
    let request = CordonNodeRequest { node_id, cluster_id: 0, cordoned: false, reason };
    operations.cordon_node(request).await.map_err(|error| error.to_string())
}

/// Appends the events that are newer than the last one in `events`.
pub async fn read_events(client: &MetaClient, events: &mut Vec<Event>) -> Result<(), String> {
    loop {
        let request =
            ListEventsRequest { after: events.last().map_or(0, |last| last.id), ..Default::default() };
        match client.operations().events(request).await.map_err(|error| error.to_string())? {
            page if page.is_empty() => return Ok(()),
            page => events.extend(page),
        }
    }
}
