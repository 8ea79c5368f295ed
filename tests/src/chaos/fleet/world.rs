//! One fleet under test: etcd, a replica, a storage, datanodes that reach it through gates, and writers.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_client::MetaClient;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{CreateKeyspaceRequest, Event, Node};

use super::gate::Gate;
use super::storage::{Client, KEYSPACE, Storage, StorageKind};
use super::writers::{WriterLog, Writers, writer_name};
use crate::chaos::mixed::world::read_events;
use crate::chaos::servers::{PATIENCE, reach};
use crate::chaos::world::Scale;
use crate::cluster::Cluster;
use crate::metactl;
use crate::ports::free_port;
use crate::process::Process;
use crate::wait::now;

/// Length of the planner's round, in place of 30 s.
pub const ROUND: Duration = Duration::from_secs(1);

/// `--balance-delay`, in place of 60 s. It must exceed one step of a rolling restart.
pub const BALANCE_DELAY: Duration = Duration::from_secs(15);

/// Interval between the puts to a region of the first datanode. That datanode is the one to be cut off, and the interval is the
/// resolution of its downtime.
pub const WATCHED_PUT_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between the puts to any other region. At one put a second for all, four fleets of debug builds saturate two cores.
const PUT_INTERVAL: Duration = Duration::from_secs(4);

/// Pause between two polls of a slowly changing condition, which leaves the processors to the fleets.
const POLL_PAUSE: Duration = Duration::from_millis(200);

/// The parts of a fleet that differ between kinds of faults.
pub struct Setup {
    /// The running replica and etcd.
    pub cluster: Cluster,
    /// The addresses at which datanodes reach metasrv.
    pub metasrv: Vec<String>,
    /// Whether each datanode reaches the storage through a gate.
    pub has_gates: bool,
    /// Interval between the puts to a region of the first datanode.
    pub watched_put_interval: Duration,
    /// Interval between the puts to any other region.
    pub put_interval: Duration,
}

/// A datanode.
pub struct Member {
    /// The datanode's id.
    pub id: u64,
    /// The port at which the datanode listens on 127.0.0.1.
    pub port: u16,
    /// The datanode's process, while it runs.
    pub process: Option<Process>,
}

/// The state of a fleet at one instant, from which later moves are counted.
pub struct Mark {
    /// When the mark was taken.
    pub at: BootTime,
    events: usize,
    owners: BTreeMap<u64, u64>,
}

/// The result of reading all acknowledged puts back.
#[derive(Clone, Copy, Debug)]
pub struct ReadBack {
    /// Number of acknowledged puts.
    pub acknowledged: usize,
    /// Number of acknowledged puts that are missing.
    pub lost: usize,
}

/// The processes of a fleet. They are killed on drop, in the order of the fields.
pub struct World {
    /// One writer for each region.
    pub writers: Writers,
    /// The datanodes, in the order of their ids.
    pub members: Vec<Member>,
    /// The proxy through which each member reaches the storage. Empty if they connect directly.
    pub gates: Vec<Gate>,
    /// The replica, etcd, and the directory of the logs.
    pub cluster: Cluster,
    /// The storage that all datanodes share.
    pub storage: Storage,
    /// The client that the writers use.
    pub client: Client,
    /// A client of metasrv.
    pub meta: MetaClient,
    metasrv: Vec<String>,
    events: Vec<Event>,
    /// When the first datanodes had all connected.
    connected_at: BootTime,
}

impl World {
    /// Starts a new installation with fencing on, and waits until each region holds data.
    ///
    /// # Errors
    /// A process does not start, or a step of the setup fails.
    pub async fn start(kind: StorageKind, scale: Scale) -> Result<World, String> {
        let [round, delay] = [ROUND, BALANCE_DELAY].map(|it| humantime::format_duration(it).to_string());
        let builder =
            Cluster::builder().argument("--sharding-round", &round).argument("--balance-delay", &delay);
        let cluster = builder.start().await;
        let setup = Setup {
            metasrv: cluster.addrs(),
            cluster,
            has_gates: true,
            watched_put_interval: WATCHED_PUT_INTERVAL,
            put_interval: PUT_INTERVAL,
        };
        World::start_with(kind, scale, setup).await
    }

    /// Like [`World::start`], on the cluster and with the settings of `setup`.
    ///
    /// # Errors
    /// A process does not start, or a step of the setup fails.
    pub async fn start_with(kind: StorageKind, scale: Scale, setup: Setup) -> Result<World, String> {
        let Setup { cluster, metasrv, has_gates, watched_put_interval, put_interval } = setup;
        let storage = Storage::start(kind).await?;
        let (mut members, mut gates) = (Vec::new(), Vec::new());
        for id in 1..=scale.nodes {
            if let Some(server) = storage.addr().filter(|_| has_gates) {
                gates.push(Gate::start(server).await);
            }
            let (port, gate_port) = (free_port(), gates.last().map(Gate::port));
            let process = storage.start_datanode(&metasrv, cluster.directory(), id, port, gate_port);
            members.push(Member { id, port, process: Some(process) });
            // The first datanode initializes the storage alone. When six did so at once, one timed out on MinIO and exited.
            if id == 1 || id == scale.nodes {
                cluster.connected(&Vec::from_iter(1..=id)).await;
            }
        }
        let connected_at = now();

        let meta = MetaClient::frontend(cluster.addrs()).map_err(|error| error.to_string())?;
        let regions = members.len() * scale.regions as usize;
        let bounds = (1..regions).map(|index| writer_name(index).into_bytes()).collect();
        let request = CreateKeyspaceRequest { name: KEYSPACE.to_owned(), bounds, ..Default::default() };
        meta.keyspaces()
            .create(request)
            .await
            .map_err(|error| format!("cannot create the keyspace: {error}"))?;
        let client = storage.client(&cluster).await?;
        let intervals = put_intervals(&meta, regions, watched_put_interval, put_interval).await?;
        let (writers, events) = (Writers::start(&client, &intervals), Vec::new());
        let mut world =
            World { writers, members, gates, cluster, storage, client, meta, metasrv, events, connected_at };
        let setup = async {
            world.writers.progress().await?;
            world.metactl("fencing on").await?;
            world.wait_for_passed_checks().await
        };
        match setup.await {
            Ok(()) => Ok(world),
            Err(why) => Err(format!("in the setup: {why}; logs are kept in {}", world.keep_logs().await)),
        }
    }

    /// Runs a command of the setup.
    ///
    /// # Errors
    /// The command fails.
    pub async fn metactl(&self, line: &str) -> Result<(), String> {
        match metactl::on(&self.cluster, line).await {
            run if run.code == 0 => Ok(()),
            run => Err(format!("metactl {line}: {run:?}")),
        }
    }

    /// Waits until the first datanodes take part in balancing, as those of a running installation do.
    pub async fn wait_out_balance_delay(&self) {
        tokio::time::sleep((self.connected_at + BALANCE_DELAY).since(now())).await;
    }

    /// Starts one more datanode.
    pub async fn add_datanode(&mut self) {
        if let Some(server) = self.storage.addr().filter(|_| !self.gates.is_empty()) {
            self.gates.push(Gate::start(server).await);
        }
        let index = self.members.len();
        self.members.push(Member { id: index as u64 + 1, port: free_port(), process: None });
        self.start_datanode(index);
    }

    /// Starts the process of a member that does not run.
    pub fn start_datanode(&mut self, index: usize) {
        let (member, gate_port) = (&mut self.members[index], self.gates.get(index).map(Gate::port));
        let logs = self.cluster.directory();
        member.process =
            Some(self.storage.start_datanode(&self.metasrv, logs, member.id, member.port, gate_port));
    }

    /// Sends SIGTERM to a datanode, and waits for its exit.
    ///
    /// # Errors
    /// The datanode does not run, or exits with an error.
    pub async fn stop_datanode(&mut self, index: usize) -> Result<(), String> {
        let Member { id, process, .. } = &mut self.members[index];
        let process = process.take().ok_or_else(|| format!("datanode {id} does not run"))?;
        match process.terminate(PATIENCE).await {
            status if status.success() => Ok(()),
            status => Err(format!("datanode {id} ended with {status} after SIGTERM")),
        }
    }

    /// Sends SIGTERM to a datanode, starts it again after its exit, and waits until the leader lists the new process.
    ///
    /// # Errors
    /// The datanode exits with an error, or does not return.
    pub async fn restart_datanode(&mut self, index: usize) -> Result<(), String> {
        let id = self.members[index].id;
        let old_epoch =
            self.datanodes().await?.iter().find(|node| node.node_id == id).map(|node| node.node_epoch);
        self.stop_datanode(index).await?;
        self.start_datanode(index);
        reach(&format!("datanode {id} is back"), async || {
            let is_back =
                |node: &Node| node.node_id == id && node.connected && Some(node.node_epoch) != old_epoch;
            self.datanodes().await?.iter().any(is_back).then_some(()).ok_or_else(|| "it is not".to_owned())
        })
        .await
    }

    /// Waits until each datanode's latest storage check has passed.
    ///
    /// # Errors
    /// A datanode reports no check, or its checks keep failing.
    pub async fn wait_for_passed_checks(&self) -> Result<(), String> {
        reach("every datanode passes its storage check", async || {
            tokio::time::sleep(POLL_PAUSE).await;
            let nodes = self.datanodes().await?;
            let failing = nodes.iter().find(|node| node.storage_check != "passed");
            failing.map_or(Ok(()), |node| {
                Err(format!("datanode {} reports {:?} {}", node.node_id, node.storage_check, node.problem))
            })
        })
        .await
    }

    /// Waits until each datanode is within 10 % or one region of its share, and no move is running or planned.
    ///
    /// # Errors
    /// The fleet stays uneven, or keeps moving regions.
    pub async fn wait_until_even(&self) -> Result<(), String> {
        reach("the fleet is even", async || {
            tokio::time::sleep(POLL_PAUSE).await;
            let counts = self.region_counts().await?;
            let plan = self.meta.operations().balance(0).await.map_err(|error| error.to_string())?;
            let share = counts.iter().sum::<usize>() as f64 / counts.len() as f64;
            let is_even = counts.iter().all(|count| (*count as f64 - share).abs() <= (share * 0.1).max(1.0));
            if is_even && plan.running == 0 && plan.moves.is_empty() {
                return Ok(());
            }
            Err(format!("the datanodes have {counts:?} regions; {plan:?}"))
        })
        .await
    }

    /// Returns the number of regions of each member.
    ///
    /// # Errors
    /// The leader does not respond.
    pub async fn region_counts(&self) -> Result<Vec<usize>, String> {
        let owners = self.owners().await?;
        Ok(self.members.iter().map(|member| owners.values().filter(|id| **id == member.id).count()).collect())
    }

    /// Records the time, the routes and the end of the history.
    ///
    /// # Errors
    /// The leader does not respond.
    pub async fn mark(&mut self) -> Result<Mark, String> {
        read_events(&self.meta, &mut self.events).await?;
        let owners = self.owners().await?;
        Ok(Mark { at: now(), events: self.events.len(), owners })
    }

    /// Returns the source datanode of each migration and failover since `mark`, according to the stored history.
    ///
    /// # Errors
    /// The leader does not respond, or a route has changed without an event.
    pub async fn moves_since(&mut self, mark: &Mark) -> Result<Vec<u64>, String> {
        // A route and its event are one transaction, so the history that is read later covers these routes.
        let owners = self.owners().await?;
        read_events(&self.meta, &mut self.events).await?;
        let is_move =
            |event: &&Event| matches!(event.kind.as_str(), "region_migrated" | "region_failed_over");
        let moves: Vec<&Event> = self.events[mark.events..].iter().filter(is_move).collect();
        let changed = owners.iter().filter(|(region, owner)| mark.owners.get(region) != Some(owner));
        match changed.into_iter().find(|(region, _)| moves.iter().all(|event| event.region_id != **region)) {
            Some((region, owner)) => {
                Err(format!("region {region} moved to datanode {owner} without an event"))
            }
            None => Ok(moves.iter().map(|event| event.from_node_id).collect()),
        }
    }

    /// Returns the number of regions that have failed over since `mark`.
    ///
    /// # Errors
    /// As for [`World::moves_since`].
    pub async fn failovers_since(&mut self, mark: &Mark) -> Result<usize, String> {
        self.moves_since(mark).await?;
        Ok(self.events[mark.events..].iter().filter(|event| event.kind == "region_failed_over").count())
    }

    /// Waits until each region is writable, stops the writers, and reads every acknowledged put back.
    ///
    /// # Errors
    /// A region stays unwritable, a datanode has exited, or the store has findings.
    pub async fn read_back(&mut self) -> Result<ReadBack, String> {
        self.writers.progress().await?;
        self.writers.stop().await;
        let mut result = ReadBack { acknowledged: 0, lost: 0 };
        for (index, WriterLog { puts, .. }) in self.writers.ledger().0.iter().enumerate() {
            result.acknowledged += puts.len();
            result.lost += self.storage.count_lost(&self.client, &writer_name(index), puts.len()).await?;
        }
        // A control of the check itself: the put after the one in flight was never sent, and must count as lost.
        let never_sent = self.writers.ledger().0[0].puts.len() + 2;
        if self.storage.count_lost(&self.client, &writer_name(0), never_sent).await? == 0 {
            return Err("the read-back does not notice a missing put".to_owned());
        }
        for member in &mut self.members {
            if !member.process.as_mut().is_some_and(Process::is_running) {
                return Err(format!("datanode {} has exited", member.id));
            }
        }
        let checked = self.meta.operations().check_store().await.map_err(|error| error.to_string())?;
        checked.findings.first().map_or(Ok(result), |finding| Err(format!("the store has {finding:?}")))
    }

    /// Keeps the logs beyond this run, adds the history as `events.txt`, and returns the directory.
    pub async fn keep_logs(&mut self) -> String {
        let failure = read_events(&self.meta, &mut self.events).await.err();
        let line = |event: &Event| {
            let Event { at_ms, kind, region_id, from_node_id, node_id, why, .. } = event;
            format!("{at_ms} {kind} region {region_id} from {from_node_id} node {node_id}: {why}\n")
        };
        let text: String = self.events.iter().map(line).chain(failure).collect();
        if let Err(error) = tokio::fs::write(self.cluster.directory().join("events.txt"), text).await {
            eprintln!("error: cannot write events.txt: {error}");
        }
        self.cluster.keep_directory().display().to_string()
    }

    /// Returns the datanodes, as the leader lists them.
    ///
    /// # Errors
    /// The leader does not respond.
    pub async fn datanodes(&self) -> Result<Vec<Node>, String> {
        let nodes = self.cluster.nodes(0).await.map_err(|status| status.to_string())?;
        Ok(nodes.into_iter().filter(|node| node.role == "datanode").collect())
    }

    /// Returns each region's datanode.
    async fn owners(&self) -> Result<BTreeMap<u64, u64>, String> {
        let regions = self.cluster.regions(0).await.map_err(|status| status.to_string())?;
        Ok(regions.iter().map(|region| (region.region_id, region.node_id)).collect())
    }
}

/// Returns the interval of each region's writer.
async fn put_intervals(
    meta: &MetaClient,
    regions: usize,
    watched: Duration,
    other: Duration,
) -> Result<Vec<Duration>, String> {
    let router = meta.keyspace(KEYSPACE, PATIENCE).await.map_err(|error| error.to_string())?;
    let interval = |index| match router.locate(writer_name(index).as_bytes()) {
        Some(route) if route.node_id == 1 => Ok(watched),
        Some(_) => Ok(other),
        None => Err(format!("{} has none", writer_name(index))),
    };
    reach("each region has a route", async || (0..regions).map(interval).collect()).await
}
