//! The cluster of every run: etcd, replicas, a storage and datanodes, all as real processes.

pub mod gateway;
pub mod network;
pub mod outage;
mod state;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use metasrv_client::MetaClient;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::Event;
use metasrv_tests::etcd::Etcd;
use metasrv_tests::machine;
use metasrv_tests::place::Place;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::proxy::Proxy;
use metasrv_tests::replica::Replica;
use metasrv_tests::shard::replication::Standby;
use metasrv_tests::wait::{now, reach};
use tempfile::TempDir;

use self::network::Network;
use crate::status::Watch;
use crate::storage::{LIVE, Launch, Mistake, Storage, StorageKind};
use crate::text;

/// Number of etcd members, and of replicas, in an isolated world.
pub const MEMBERS: usize = 3;

/// Time allowed for reading the events of a cluster that may have failed.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(10);

/// The differences between worlds.
#[derive(Clone, Default, Debug)]
pub struct Setup {
    /// The storage that all datanodes share.
    pub storage: StorageKind,
    /// Gives PostgreSQL a standby. The datanodes must have proxies, which stand for the database's name.
    pub standby: Option<Standby>,
    /// Number of datanodes. Their ids count from 1.
    pub datanodes: u64,
    /// Runs [`MEMBERS`] etcd members and replicas instead of one, and gives each process a network namespace. Needs root.
    pub is_isolated: bool,
    /// The run uses the hash keyspace as well as the range keyspace.
    pub has_two_keyspaces: bool,
    /// Each datanode reaches the storage's server through a proxy of its own. That is always so in an isolated world.
    pub has_storage_proxies: bool,
    /// The datanodes reach the first replica through a proxy, which relays no datagrams.
    pub has_metasrv_proxy: bool,
    /// Further flags of etcd.
    pub etcd_arguments: Vec<String>,
    /// Further flags of `metasrv serve`.
    pub replica_arguments: Vec<String>,
    /// Runs each reference datanode under its supervisor.
    pub is_supervised: bool,
    /// Makes the reference datanodes use leases, although their storage fences.
    pub keeps_to_leases: bool,
    /// On a directory, each datanode records when it wrote.
    pub records_intervals: bool,
    /// On a bucket, a run of seconds gets the flushes, compactions and collections of a much longer time.
    pub compacts_often: bool,
}

/// A datanode. Its address and its files stay the same when it restarts.
pub struct Datanode {
    /// The datanode's id.
    pub id: u64,
    /// The datanode's `host:port`.
    pub addr: String,
    /// The place of the storage at the next start.
    pub storage_place: &'static str,
    /// The wrong setting of the next start.
    pub mistake: Option<Mistake>,
    place: Place,
    process: Option<Process>,
    storage_proxy: Option<Proxy>,
}

/// A running cluster. Dropping it kills the processes in the order of the fields.
pub struct World {
    /// Compares `status` with the puts of the clients.
    pub watch: Watch,
    /// The datanodes, in the order of their ids.
    pub datanodes: Vec<Datanode>,
    /// The storage under test.
    pub storage: Box<dyn Storage>,
    /// See [`Setup::has_metasrv_proxy`].
    pub metasrv_proxy: Option<Proxy>,
    /// The replicas of metasrv.
    pub replicas: Vec<Replica>,
    /// The etcd cluster.
    pub etcd: Etcd,
    /// A client of the replicas.
    pub meta: MetaClient,
    /// The start of the world, from which all recorded times count.
    pub origin: BootTime,
    /// The same instant on the wall clock, which the logs use.
    started_at: SystemTime,
    /// The events that have been read so far.
    events: Vec<Event>,
    setup: Setup,
    replica_places: Vec<Place>,
    etcd_places: Vec<Place>,
    network: Network,
    directory: TempDir,
}

impl World {
    /// Starts all processes on an empty storage, and waits until a replica leads and the datanodes have joined.
    pub async fn start(setup: Setup) -> Result<World, String> {
        let mut network = if setup.is_isolated { Network::isolated()? } else { Network::loopback() };
        let (directory, members) = (machine::disks()?, if setup.is_isolated { MEMBERS } else { 1 });
        let mut places = |name: &str| -> Result<Vec<Place>, String> {
            (0..members).map(|index| network.place(&format!("{name}{index}"))).collect()
        };
        let (etcd_places, replica_places) = (places("etcd")?, places("metasrv")?);
        let storage = setup.storage.start(directory.path(), setup.standby).await?;
        let etcd = Etcd::start_at(etcd_places.clone(), setup.etcd_arguments.clone(), directory.path()).await;

        let mut arguments = vec![format!("--etcd-endpoints={}", etcd.endpoints().join(","))];
        arguments.extend(setup.replica_arguments.iter().cloned().chain(["--fault-injection".to_owned()]));
        let proxy_port = setup.has_metasrv_proxy.then(free_port);
        if let Some(port) = proxy_port {
            arguments.extend([
                format!("--advertise-addr={}:{port}", network.host()),
                "--renewal-lane=off".to_owned(),
            ]);
        }
        let mut replicas = Vec::new();
        for (index, place) in replica_places.iter().enumerate() {
            replicas.push(Replica::new_at(place.clone(), &format!("metasrv-{index}"), arguments.clone()));
        }
        let mut world = World {
            watch: Watch::start(format!(
                "--metasrv {}",
                Vec::from_iter(replicas.iter().map(Replica::addr)).join(",")
            )),
            datanodes: Vec::new(),
            storage,
            metasrv_proxy: match proxy_port {
                Some(port) => Some(Proxy::start_at(&network.host(), port, replicas[0].addr()).await),
                None => None,
            },
            meta: MetaClient::frontend(replicas.iter().map(Replica::addr)).map_err(text)?,
            replicas,
            etcd,
            origin: now(),
            started_at: SystemTime::now(),
            events: Vec::new(),
            setup,
            replica_places,
            etcd_places,
            network,
            directory,
        };
        let joined = world.start_processes().await;
        world.explain(joined).await?;
        Ok(world)
    }

    async fn start_processes(&mut self) -> Result<(), String> {
        // The first replica starts alone, so that it is the leader.
        self.replicas[0].start(self.directory.path());
        reach("the first replica leads", async || self.leader().await).await?;
        self.replicas[1..].iter_mut().for_each(|replica| replica.start(self.directory.path()));
        self.wait_for_servers().await?;
        for _ in 0..self.setup.datanodes {
            self.add_datanode().await?;
        }
        self.wait_for_datanodes().await
    }

    /// Starts one more datanode.
    pub async fn add_datanode(&mut self) -> Result<(), String> {
        let id = self.datanodes.len() as u64 + 1;
        let place = self.network.place(&format!("node{id}"))?;
        // The storage's server listens on loopback, which a namespace cannot reach.
        let server =
            self.storage.server().filter(|_| self.setup.has_storage_proxies || self.setup.is_isolated);
        let storage_proxy = match server {
            Some(server) => Some(Proxy::start_at(&self.network.host(), free_port(), server).await),
            None => None,
        };
        let addr = format!("{}:{}", place.host, free_port());
        self.datanodes.push(Datanode {
            id,
            addr,
            storage_place: LIVE,
            mistake: None,
            place,
            process: None,
            storage_proxy,
        });
        self.start_datanode(self.datanodes.len() - 1);
        Ok(())
    }

    fn start_datanode(&mut self, index: usize) {
        let Datanode { id, addr, storage_place, mistake, place, storage_proxy, .. } = &self.datanodes[index];
        let launch = Launch {
            id: *id,
            addr,
            metasrv: self.metasrv_proxy.as_ref().map_or_else(|| self.addrs().join(","), Proxy::addr),
            server: storage_proxy.as_ref().map(Proxy::addr).or(self.storage.server()).unwrap_or_default(),
            storage_place,
            mistake: *mistake,
            namespace: place.namespace.as_deref(),
            directory: self.directory.path(),
            setup: &self.setup,
        };
        self.datanodes[index].process = Some(self.storage.start_datanode(&launch));
    }

    /// Creates a place in the world's network for a part of the calling process.
    pub fn place(&mut self, name: &str) -> Result<Place, String> {
        self.network.place(name)
    }

    /// Returns whether a failover of the storage may lose acknowledged writes.
    pub fn may_lose_writes(&self) -> bool {
        self.setup.standby == Some(Standby::Async)
    }

    /// Returns the addresses of the replicas.
    pub fn addrs(&self) -> Vec<String> {
        self.replicas.iter().map(Replica::addr).collect()
    }

    /// Returns the ids of the datanodes.
    pub fn ids(&self) -> Vec<u64> {
        self.datanodes.iter().map(|node| node.id).collect()
    }

    /// Returns the directory of all logs and data.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the files in which the datanodes have recorded their writes. See [`Setup::records_intervals`].
    pub fn interval_files(&self) -> Vec<PathBuf> {
        let files = self
            .datanodes
            .iter()
            .map(|node| self.directory().join(format!("datanode-{}.intervals", node.id)));
        files.filter(|file| file.exists()).collect()
    }

    /// Writes a file beside the logs. Its first line relates the recorded times to the wall clock.
    pub fn save(&self, name: &str, lines: impl IntoIterator<Item = String>) {
        let header = format!(
            "# seconds since {:.6}\n",
            jiff::Timestamp::try_from(self.started_at).unwrap_or_default()
        );
        let (path, text) =
            (self.directory().join(name), lines.into_iter().fold(header, |text, line| text + &line + "\n"));
        let written =
            path.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| std::fs::write(&path, text));
        written.unwrap_or_else(|error| eprintln!("error: cannot write {}: {error}", path.display()));
    }

    /// Keeps the logs and data beyond this run, adds the events as `events.txt`, and returns the directory.
    pub async fn keep_logs(&mut self) -> String {
        let failure = tokio::time::timeout(EVENTS_TIMEOUT, self.events()).await.map_err(text).flatten().err();
        let lines = self.events.iter().map(|Event { at_ms, kind, region_id, from_node_id, node_id, epoch, why, .. }| {
            let at = (SystemTime::UNIX_EPOCH + Duration::from_millis(*at_ms)).duration_since(self.started_at);
            let at = at.unwrap_or_default().as_secs_f64();
            format!("{at:.3} {kind} (datanode {node_id}, from {from_node_id}, region {region_id}, epoch {epoch}) {why}")
        });
        self.save("events.txt", lines.chain(failure));
        self.directory.disable_cleanup(true);
        self.directory().display().to_string()
    }

    /// Passes a result on. For an error, keeps the logs and adds their directory to the message.
    pub async fn explain<T>(&mut self, result: Result<T, String>) -> Result<T, String> {
        match result {
            Ok(value) => Ok(value),
            Err(why) => Err(format!("{why}; logs are kept in {}", self.keep_logs().await)),
        }
    }
}
