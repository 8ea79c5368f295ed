//! A fleet for the follower faults. Each datanode leads one region, and regions return to that datanode after each round.

use std::time::Duration;

use metasrv::schema::keys::Keys;
use metasrv::schema::record::decode;
use metasrv::store::Store as _;
use metasrv_client::{Route, Router};
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{MigrateRegionRequest, NodeLeaseRecord};

use super::copies::{POLL_PAUSE, datanode_status, probe_health, wait_until_warm};
use super::fill::fill;
use crate::chaos::fleet::gate::Gate;
use crate::chaos::fleet::storage::{KEYSPACE, Storage, StorageKind};
use crate::chaos::fleet::world::{Setup, World as Fleet};
use crate::chaos::fleet::writers::writer_name;
use crate::chaos::servers::{PATIENCE, reach};
use crate::chaos::world::Scale;
use crate::cluster::Cluster;
use crate::ports::free_port;
use crate::process::Process;
use crate::replica::Replica;
use crate::wait::now;
use crate::{http, metactl, space};

/// Interval between the puts to the first datanode's region, which is the resolution of a failover's pause.
const WATCHED_PUT_INTERVAL: Duration = Duration::from_millis(5);

/// Interval between the puts to any other region.
const PUT_INTERVAL: Duration = Duration::from_millis(20);

/// Interval between the puts to each region if no pause is compared.
const SLOW_PUT_INTERVAL: Duration = Duration::from_millis(50);

/// The index of the datanode that is killed or stopped.
pub const VICTIM: usize = 0;

/// A fleet, and the state that the faults restore it to.
pub struct World {
    /// The processes and the writers.
    pub fleet: Fleet,
    /// The routes of the keyspace.
    pub router: Router,
    /// When the replica began to lead.
    pub elected_at: BootTime,
    /// For each datanode, the index of the writer whose region it leads at rest.
    writer_of: Vec<usize>,
    /// For each datanode, the number of pairs that its region was filled with.
    pairs: Vec<u64>,
    followers: usize,
    is_fencing: bool,
}

impl World {
    /// Starts a fleet with default settings and fencing on. Its regions are empty and have no followers.
    pub async fn start(kind: StorageKind, scale: Scale, quick: bool) -> Result<World, String> {
        let cluster = Cluster::builder().start().await;
        let (watched_put_interval, put_interval) =
            if quick { (SLOW_PUT_INTERVAL, SLOW_PUT_INTERVAL) } else { (WATCHED_PUT_INTERVAL, PUT_INTERVAL) };
        let metasrv = cluster.addrs();
        World::start_with(
            kind,
            scale,
            Setup { cluster, metasrv, has_gates: false, watched_put_interval, put_interval },
        )
        .await
    }

    /// Starts a fleet whose datanodes reach metasrv only through the returned gate. The gate relays no datagrams.
    pub async fn start_behind_gate(kind: StorageKind, scale: Scale) -> Result<(World, Gate), String> {
        let mut cluster = Cluster::builder().start().await;
        // The gate needs the replica's address before the replica starts, so the builder's replica is replaced.
        cluster.replicas[0].terminate(PATIENCE).await;
        let etcd = cluster.etcd.as_ref().ok_or("the cluster has no etcd")?.endpoints().join(",");
        let port = free_port();
        let addr = format!("127.0.0.1:{port}");
        let arguments = ["--etcd-endpoints", &etcd, "--advertise-addr", &addr, "--renewal-lane", "off"];
        cluster.replicas[0] = Replica::new("metasrv-0", arguments.map(str::to_owned).into());
        let gate = Gate::start_at(port, cluster.replicas[0].addr()).await;
        cluster.start_replica(0);
        cluster.leader().await;
        let setup = Setup {
            cluster,
            metasrv: vec![addr],
            has_gates: false,
            watched_put_interval: SLOW_PUT_INTERVAL,
            put_interval: SLOW_PUT_INTERVAL,
        };
        Ok((World::start_with(kind, scale, setup).await?, gate))
    }

    async fn start_with(kind: StorageKind, scale: Scale, setup: Setup) -> Result<World, String> {
        let elected_at = now();
        let fleet = Fleet::start_with(kind, scale, setup).await?;
        let router = fleet.meta.keyspace(KEYSPACE, PATIENCE).await.map_err(|error| error.to_string())?;
        let count = fleet.members.len();
        let owner = |writer: usize| router.locate(writer_name(writer).as_bytes()).map(|route| route.node_id);
        let writer_of =
            fleet.members.iter().map(|member| (0..count).find(|writer| owner(*writer) == Some(member.id)));
        let writer_of = writer_of.collect::<Option<_>>().ok_or("a datanode got no region")?;
        Ok(World {
            fleet,
            router,
            elected_at,
            writer_of,
            pairs: vec![0; count],
            followers: 0,
            is_fencing: true,
        })
    }

    /// Returns the number of datanodes, which is also the number of regions and of writers.
    pub fn size(&self) -> usize {
        self.writer_of.len()
    }

    /// Returns the index of the writer whose region the victim leads at rest.
    pub fn watched_writer(&self) -> usize {
        self.writer_of[VICTIM]
    }

    /// Returns the route of a writer's region.
    pub fn route(&self, writer: usize) -> Result<Route, String> {
        let name = writer_name(writer);
        self.router.locate(name.as_bytes()).ok_or_else(|| format!("{name} has no route"))
    }

    /// Returns the running process of a datanode.
    pub fn process(&self, index: usize) -> Result<&Process, String> {
        let member = &self.fleet.members[index];
        member.process.as_ref().ok_or_else(|| format!("datanode {} does not run", member.id))
    }

    /// Sends SIGKILL to a datanode, and waits for its exit.
    pub fn kill(&mut self, index: usize) {
        if let Some(process) = self.fleet.members[index].process.take() {
            process.kill();
        }
    }

    /// Switches fencing mode `on` or `off`, and waits until the switch is complete.
    pub async fn set_fencing(&mut self, state: &str) -> Result<(), String> {
        self.is_fencing = state == "on";
        reach("fencing mode is switched", async || {
            self.fleet.metactl(&format!("fencing {state}")).await?;
            let shown = metactl::on(&self.fleet.cluster, "fencing show -o json").await.document();
            if shown["state"] == state { Ok(()) } else { Err(shown.to_string()) }
        })
        .await
    }

    /// Sets the number of followers of each region, and waits until they are warm.
    pub async fn set_followers(&mut self, followers: usize) -> Result<(), String> {
        self.fleet.metactl(&format!("keyspace set {KEYSPACE} --followers {followers}")).await?;
        self.followers = followers;
        self.settle().await
    }

    /// Grows the region of one datanode to `pairs` pairs. The datanode is down meanwhile, and no region may have followers.
    pub async fn grow(&mut self, index: usize, pairs: u64) -> Result<(), String> {
        if pairs <= self.pairs[index] {
            return Ok(());
        }
        let writer = self.writer_of[index];
        self.fleet.metactl("failover pause --for 1h --reason fill").await?;
        self.kill(index);
        // The tilde sorts the pairs behind the keys of the writer, and before the next region.
        let prefix = format!("{}~", writer_name(writer));
        fill(&self.fleet.storage, self.route(writer)?.region_id, &prefix, self.pairs[index]..pairs).await?;
        self.pairs[index] = pairs;
        self.fleet.start_datanode(index);
        self.wait_until_ready(index).await?;
        self.fleet.metactl("failover resume").await?;
        self.settle().await
    }

    /// Grows every region to `pairs` pairs.
    pub async fn grow_all(&mut self, pairs: u64) -> Result<(), String> {
        for index in 0..self.size() {
            self.grow(index, pairs).await?;
        }
        Ok(())
    }

    /// Moves each region back to its datanode, and waits until all followers are warm and the next failure is detected at once.
    pub async fn settle(&self) -> Result<(), String> {
        self.fleet.writers.progress().await?;
        for index in 0..self.size() {
            self.wait_until_ready(index).await?;
        }
        reach("each region is back on its datanode", async || {
            self.wait_until_warm().await?;
            for (member, writer) in self.fleet.members.iter().zip(&self.writer_of) {
                let Route { region_id, node_id, .. } = self.route(*writer)?;
                if node_id != member.id {
                    let request = MigrateRegionRequest {
                        region_id,
                        to_node: Some(member.id),
                        reason: "chaos".to_owned(),
                    };
                    self.fleet
                        .meta
                        .operations()
                        .migrate_region(request)
                        .await
                        .map_err(|error| error.to_string())?;
                    return Err(format!("region {region_id} is on datanode {node_id}"));
                }
            }
            Ok(())
        })
        .await?;
        self.wait_for_probes().await?;
        self.fleet.writers.progress().await
    }

    /// Waits until each region is writable, and all of its followers are warm.
    pub async fn wait_until_warm(&self) -> Result<(), String> {
        wait_until_warm(&self.fleet.meta, self.followers).await.map(drop)
    }

    /// Waits until a datanode passes its readiness probe.
    pub async fn wait_until_ready(&self, index: usize) -> Result<(), String> {
        let addr = self.addr(index);
        reach(&format!("the datanode at {addr} is ready"), async || {
            tokio::time::sleep(POLL_PAUSE).await;
            if matches!(self.fleet.storage, Storage::Postgres(_)) {
                let reply = http::get(&addr, "/ready").await?;
                return if reply.status == 200 { Ok(()) } else { Err(reply.to_string()) };
            }
            let probe = probe_health(&addr, &["--ready"]).await;
            if probe.code == 0 { Ok(()) } else { Err(probe.said) }
        })
        .await
    }

    /// Returns a datanode's count of the regions that it has loaded from the beginning.
    pub async fn loads(&self, index: usize) -> Result<u64, String> {
        match self.fleet.storage {
            Storage::Postgres(_) => Ok(self.process(index)?.log().matches("loaded region").count() as u64),
            _ => Ok(datanode_status(&self.addr(index)).await?.region_loads),
        }
    }

    /// Returns whether [`World::loads`] begins at 0 in each process. The log of `examples/accounts` outlasts a restart.
    pub fn restart_resets_loads(&self) -> bool {
        !matches!(self.fleet.storage, Storage::Postgres(_))
    }

    /// Returns the sum of [`World::loads`] over these datanodes.
    pub async fn sum_loads(&self, indexes: impl Iterator<Item = usize>) -> Result<u64, String> {
        let mut sum = 0;
        for index in indexes {
            sum += self.loads(index).await?;
        }
        Ok(sum)
    }

    fn addr(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.fleet.members[index].port)
    }

    /// Waits until each datanode is alive, and the leader has reached its port. A refused connection proves a death only then.
    /// The leader probes only datanodes that lead a region. With fencing mode off, a failover does not depend on the probe.
    async fn wait_for_probes(&self) -> Result<(), String> {
        let store = space::store(self.fleet.cluster.etcd.as_ref().ok_or("the cluster has no etcd")?);
        reach("every datanode is alive, and its port is known", async || {
            tokio::time::sleep(POLL_PAUSE).await;
            for node in self.fleet.datanodes().await? {
                let key = Keys::new("/metasrv").lease(&NodeKey::datanode(ClusterId(0), NodeId(node.node_id)));
                let stored = store.get(&key).await.map_err(|error| error.to_string())?;
                let stored = stored.ok_or_else(|| format!("{key} is missing"))?;
                let lease: NodeLeaseRecord = decode(&stored).map_err(|error| error.to_string())?;
                let is_probed = lease.port_answers || !self.is_fencing;
                if !(node.connected && node.health == "alive" && is_probed) {
                    return Err(format!("datanode {} is {}; {lease:?}", node.node_id, node.health));
                }
            }
            Ok(())
        })
        .await
    }
}
