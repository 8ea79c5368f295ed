//! Clients that try to exhaust a sidecar, and a [`Scene`] in which others use it meanwhile.

mod application;
mod clients;

use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub use self::clients::{Conversation, Crowd};
use super::{Apps, Sidecar, public_addr};
use crate::cluster::Cluster;
use crate::http::get;
use crate::metactl;
use crate::ports::free_port;
use crate::process::Process;
use crate::wait::{PATIENCE, eventually};

/// Number of keys, and of connections, of the bystanders.
const BYSTANDERS: usize = 100;

const REGIONS: usize = 4;

/// Time limit for a bystander's request, and for a probe.
const ANSWER_TIME: Duration = Duration::from_secs(10);

/// Runs a future in a network namespace of its own, whose loopback has an MTU of 1500. With larger packets, the kernel's
/// buffers hide much of a sidecar's memory. Needs root.
pub fn with_small_packets<T: Send>(run: impl AsyncFnOnce() -> T + Send) -> T {
    let on_thread = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let (directory, script) = (
            tempfile::tempdir().expect("a directory"),
            "ip link set lo up mtu 1500 && echo ready && exec sleep 60",
        );
        let holder = Process::start(
            "namespace",
            Path::new("unshare"),
            ["--net", "sh", "-c", script],
            directory.path(),
        );
        runtime.block_on(holder.wait_for_log("ready"));
        let network =
            std::fs::File::open(format!("/proc/{}/ns/net", holder.id())).expect("the namespace exists");
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("root may enter it");
        drop(holder);
        runtime.block_on(run())
    };
    std::thread::scope(|scope| scope.spawn(on_thread).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Returns the bound on a sidecar's memory that docs/reference/limits.md states, in bytes.
pub fn memory_bound(connections: u64, slots: u64) -> u64 {
    let (_, row) =
        include_str!("../../../docs/reference/limits.md").split_once("\n| Memory |").expect("a bound");
    let mut numbers = row.split(' ').filter_map(|word| word.parse::<u64>().ok());
    [1 << 20, connections << 10, slots << 10]
        .iter()
        .map(|unit| unit * numbers.next().expect("a number"))
        .sum()
}

/// A sidecar, and its other ports.
pub struct Node {
    /// The process.
    pub sidecar: Sidecar,
    /// The address for clients.
    pub public: String,
    /// The address of `/ready` and `/metrics`.
    pub status: String,
}

/// Returns the value of one series whose name begins with `datanode_shard_`.
fn series(metrics: &str, name: &str) -> u64 {
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix("datanode_shard_")?.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|value| value.parse().ok()).unwrap_or(0)
}

impl Node {
    /// Returns the number of open descriptors.
    pub fn descriptors(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.sidecar.process.id())).map_or(0, Iterator::count)
    }

    /// Returns the value of a series, named without `datanode_shard_`.
    pub async fn metric(&self, name: &str) -> u64 {
        series(&get(&self.status, "/metrics").await.expect("the sidecar has metrics").body, name)
    }
}

/// What a [`Scene`] has seen so far.
#[derive(Clone, Default, Debug)]
pub struct Harm {
    /// The failed requests of bystanders.
    pub failures: Vec<String>,
    /// The unanswered probes, the exits, and the lost leases.
    pub kills: Vec<String>,
    /// Number of the bystanders' requests that have succeeded.
    pub successes: usize,
    /// The highest memory of a sidecar, in bytes.
    pub memory: u64,
    /// The highest ratio of a sidecar's memory to [`memory_bound`] for its most connections and slots.
    pub memory_vs_bound: f64,
}

/// Two sidecars, of which the first owns all regions, and bystanders on both.
pub struct Scene {
    /// The owner, and the other sidecar.
    pub nodes: Vec<Node>,
    cluster: Cluster,
    epochs: Vec<u64>,
    harm: Arc<Mutex<Harm>>,
    tasks: JoinSet<()>,
}

fn record(harm: &Mutex<Harm>, change: impl FnOnce(&mut Harm)) {
    change(&mut harm.lock().expect("no task has panicked"));
}

impl Scene {
    /// Starts the sidecars with default settings, and a limit of descriptors.
    pub async fn start(descriptors: Option<u32>) -> Scene {
        let cluster = Cluster::builder().start().await;
        let flags = format!(
            "--metasrv {} --keyspace crowd --regions {REGIONS} --route /k/{{key}} --no-hooks",
            cluster.addrs().join(",")
        );
        let (mut apps, mut nodes, mut tasks) =
            (Apps::new(cluster.directory(), &flags), Vec::new(), JoinSet::new());
        apps.descriptors = descriptors;
        for _ in 0..2 {
            let (port, status, (public, flag)) =
                (free_port(), format!("127.0.0.1:{}", free_port()), public_addr());
            let sidecar = apps
                .spawn_command(&format!("--app-port {port} --http-addr {status} {flag}"), &["sleep", "3600"]);
            sidecar.process.wait_for_log("started the application").await;
            tasks.spawn(application::serve(
                TcpListener::bind(("127.0.0.1", port)).await.expect("the port is free"),
            ));
            nodes.push(Node { sidecar: sidecar.joined().await, public, status });
            cluster.all_writable(REGIONS, PATIENCE).await;
            assert_eq!(metactl::on(&cluster, "balance off").await.code, 0);
        }
        for Node { status, .. } in &nodes {
            let is_ready = async || {
                Some(get(status, "/ready").await?).filter(|it| it.status == 200).ok_or("503".to_owned())
            };
            eventually(PATIENCE, "the sidecar is ready", is_ready).await;
        }
        let mut scene = Scene { nodes, cluster, epochs: Vec::new(), harm: Arc::default(), tasks };
        scene.epochs = scene.epochs().await;
        scene
    }

    async fn epochs(&self) -> Vec<u64> {
        self.cluster
            .regions(0)
            .await
            .expect("the leader lists its regions")
            .iter()
            .map(|it| it.epoch)
            .collect()
    }

    /// Connects the bystanders and the probes. They stay until the scene ends.
    pub async fn add_bystanders(&mut self) {
        for index in 0..BYSTANDERS {
            let (harm, addr) = (Arc::clone(&self.harm), self.nodes[index % 2].public.clone());
            let mut conversation = Conversation::new(&addr, &format!("bystander-{index}"));
            for turn in 0..2 {
                conversation.take_turn(turn).await.expect("a bystander is served");
            }
            self.tasks.spawn(async move {
                for turn in index..=usize::MAX {
                    sleep(Duration::from_millis(200 + 3 * index as u64)).await;
                    let result = timeout(ANSWER_TIME, conversation.take_turn(turn)).await;
                    record(&harm, |harm| match result.unwrap_or(Err("no response".to_owned())) {
                        Ok(()) => harm.successes += 1,
                        Err(why) => harm.failures.push(format!("bystander {index}, turn {turn}: {why}")),
                    });
                }
            });
        }
        for Node { sidecar, status, .. } in &self.nodes {
            self.tasks.spawn(probe(sidecar.process.id(), status.clone(), Arc::clone(&self.harm)));
        }
    }

    /// Returns all harm so far.
    pub async fn harm(&mut self) -> Harm {
        let mut harm = self.harm.lock().expect("no task has panicked").clone();
        harm.kills
            .extend((self.epochs().await != self.epochs).then(|| "a region has failed over".to_owned()));
        for Node { sidecar: Sidecar { process, .. }, .. } in &mut self.nodes {
            let is_hurt = !process.is_running() || process.log().contains("expired");
            harm.kills.extend(is_hurt.then(|| process.log()));
        }
        harm
    }
}

/// Probes `/ready`, and compares the sidecar's peak memory with its bound.
async fn probe(process: u32, status: String, harm: Arc<Mutex<Harm>>) {
    let (mut connections, mut slots) = (0, 0);
    loop {
        let replies =
            async { Ok::<_, String>((get(&status, "/ready").await?, get(&status, "/metrics").await?.body)) };
        match timeout(ANSWER_TIME, replies).await {
            Ok(Ok((ready, metrics))) if ready.status == 200 => {
                let memory = crate::process::status_bytes(process, "RssAnon:");
                connections = series(&metrics, "connections").max(connections);
                slots = (series(&metrics, "requests") + series(&metrics, "streams")).max(slots);
                let ratio = memory as f64 / memory_bound(connections, slots) as f64;
                record(&harm, |it| {
                    (it.memory, it.memory_vs_bound) = (it.memory.max(memory), it.memory_vs_bound.max(ratio))
                });
            }
            other => record(&harm, |harm| {
                harm.kills.push(format!("/ready: {:?}", other.map(|it| it.map(|it| it.0))))
            }),
        }
        sleep(Duration::from_millis(100)).await;
    }
}
