//! The three examples under faults: a process that is paused inside a write, two disks at one path, and an outage of metasrv.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::future::join_all;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use metasrv_tests::machine;
use metasrv_tests::replica::channel;

use super::*;

const DEADLINE: Duration = Duration::from_secs(60);

/// Number of concurrent writers at the process that is paused.
const WRITERS: usize = 4;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Example {
    Embed,
    Queue,
    Python,
}

/// A metasrv, and a directory for the processes of one example.
struct Setup {
    example: Example,
    cluster: Cluster,
    place: tempfile::TempDir,
    program: PathBuf,
}

/// A running process of an example.
struct Node {
    process: Process,
    addr: String,
}

impl Setup {
    async fn start(example: Example) -> Setup {
        let place = machine::disks().unwrap();
        let program = match example {
            Example::Embed => binary("embed"),
            Example::Queue => binary("queue"),
            Example::Python => install_python(place.path()).await,
        };
        let cluster = Cluster::builder().replicas(1).timing("10s", "2s", "200ms").start().await;
        Setup { example, cluster, place, program }
    }

    /// Starts a datanode on the directory `shared`, and waits until metasrv knows it.
    async fn node(&self, id: u64, shared: &str) -> Node {
        let (addr, metasrv) = (format!("127.0.0.1:{}", free_port()), self.cluster.addrs().join(","));
        let line = match self.example {
            Example::Embed => format!("{id} {addr} {metasrv} {shared}"),
            Example::Python => format!("datanode.py {id} {addr} {metasrv} {shared}"),
            // The test takes the place of the supervisor, so that its signals reach the process that writes.
            Example::Queue => {
                format!("worker {metasrv} {id} {addr} {shared} {id} {} 1 {id}", std::process::id())
            }
        };
        let process =
            Process::start(&format!("node-{id}"), &self.program, line.split(' '), self.place.path());
        eventually(DEADLINE, "metasrv knows the datanode", async || self.storage_of(id).await).await;
        Node { process, addr }
    }

    async fn storage_of(&self, id: u64) -> Result<String, String> {
        let nodes = self.cluster.nodes(0).await.map_err(|status| status.to_string())?;
        let node = nodes.into_iter().find(|node| node.node_id == id && !node.storage.is_empty());
        node.map(|node| node.storage).ok_or_else(|| format!("datanode {id} has reported no storage"))
    }

    async fn run(&self, line: &str) {
        let run = metactl::on(&self.cluster, line).await;
        assert_eq!(run.code, 0, "{line}: {run:?}");
    }

    /// Creates region 1, and waits until `node` has acknowledged a write to it.
    async fn create_region(&self, node: &Node) {
        match self.example {
            Example::Embed => self.run("keyspace create pairs --range --wait").await,
            _ => self.run("region create --count 1 --wait").await,
        }
        eventually(DEADLINE, "the first write", async || self.write(node, "first").await).await;
    }

    /// Writes `word` to region 1 at this process, without routing. Returns the key or offset under which `read` finds it.
    async fn write(&self, node: &Node, word: &str) -> Result<String, String> {
        match self.example {
            Example::Embed => match ask(&node.addr, &format!("at 1 put {word} {word}")).await? {
                answer if answer == "ok" => Ok(word.to_owned()),
                refusal => Err(refusal),
            },
            Example::Queue => ask_queue(node, &format!("push 1 {word}")).await,
            Example::Python => {
                let request = PutRequest { region_id: 1, key: word.into(), value: word.into() };
                let put = KeyValueClient::new(channel(&node.addr)).put(request).await;
                put.map(|_| word.to_owned()).map_err(|status| status.to_string())
            }
        }
    }

    async fn read(&self, node: &Node, key: &str) -> Result<String, String> {
        match self.example {
            Example::Embed => match ask(&node.addr, &format!("at 1 get {key}")).await? {
                refusal if refusal.starts_with("refused: ") => Err(refusal),
                value => Ok(value),
            },
            Example::Queue => ask_queue(node, &format!("read 1 {key}")).await,
            Example::Python => {
                let request = GetRequest { region_id: 1, key: key.into(), max_age_ms: None };
                let got = KeyValueClient::new(channel(&node.addr)).get(request).await;
                let value = got.map_err(|status| status.to_string())?.into_inner().value;
                Ok(String::from_utf8(value.unwrap_or_default()).unwrap())
            }
        }
    }

    /// Stops the process at a moment when it has begun to write an entry's file, and has not finished.
    async fn pause_inside_a_write(&self, node: &Node) {
        eventually(DEADLINE, "the process is paused inside a write", async || {
            node.process.signal(Signal::STOP);
            let mut files = std::fs::read_dir(self.place.path().join("shared/regions/1")).unwrap().flatten();
            if files.any(|file| file.file_name().to_string_lossy().starts_with("draft-")) {
                return Ok(());
            }
            node.process.signal(Signal::CONT);
            Err("it was between two writes")
        })
        .await;
    }
}

async fn ask_queue(node: &Node, line: &str) -> Result<String, String> {
    let answer = ask(&node.addr, line).await?;
    answer.strip_prefix("0 ").map(str::to_owned).ok_or(answer)
}

/// Pauses the leader inside a write. Another process must take the region meanwhile, and have every write that either of them
/// acknowledges, also after the first one has resumed.
async fn survives_a_pause_inside_a_write(example: Example) {
    let setup = Setup::start(example).await;
    let old = setup.node(1, "shared").await;
    setup.create_region(&old).await;
    let (count, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let writer = async |writer: usize| {
        let mut acknowledged = Vec::new();
        for word in (0..).map(|number| format!("w{writer}-{number}")) {
            if is_over.load(Ordering::Relaxed) {
                break;
            }
            if let Ok(key) = setup.write(&old, &word).await {
                count.fetch_add(1, Ordering::Relaxed);
                acknowledged.push((key, word));
            }
        }
        acknowledged
    };
    let fail_over = async {
        let is_busy = async || (count.load(Ordering::Relaxed) >= 20).then_some(()).ok_or("too few");
        eventually(DEADLINE, "writes are acknowledged", is_busy).await;
        setup.pause_inside_a_write(&old).await;
        let new = setup.node(2, "shared").await;
        let key = eventually(DEADLINE, "the successor writes", async || setup.write(&new, "new").await).await;
        is_over.store(true, Ordering::Relaxed);
        old.process.signal(Signal::CONT);
        (new, key)
    };
    let (acknowledged, (new, key)) = tokio::join!(join_all((0..WRITERS).map(writer)), fail_over);
    // On a loaded machine the region may have moved back, so either process may answer.
    for (key, word) in acknowledged.into_iter().flatten().chain([(key, "new".to_owned())]) {
        let read = async || match setup.read(&new, &key).await {
            Err(_) => setup.read(&old, &key).await,
            found => found,
        };
        assert_eq!(eventually(DEADLINE, "the leader answers", read).await, word, "under {key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn embed_survives_a_pause_inside_a_write() {
    survives_a_pause_inside_a_write(Example::Embed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_queue_survives_a_pause_inside_a_write() {
    survives_a_pause_inside_a_write(Example::Queue).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn python_survives_a_pause_inside_a_write() {
    survives_a_pause_inside_a_write(Example::Python).await;
}

/// Goal: the storage id names the data, and not its path. Method: a directory is renamed and copied, and a new one takes its path.
#[tokio::test(flavor = "multi_thread")]
async fn each_example_keeps_a_random_storage_id() {
    for example in [Example::Embed, Example::Queue, Example::Python] {
        let setup = Setup::start(example).await;
        let [shared, moved, copy] = ["shared", "moved", "copy"].map(|name| setup.place.path().join(name));
        drop(setup.node(1, "shared").await);
        std::fs::rename(&shared, &moved).unwrap();
        output(Path::new("cp"), &["-a", moved.to_str().unwrap(), copy.to_str().unwrap()]).await;
        let _nodes = tokio::join!(setup.node(2, "shared"), setup.node(3, "moved"), setup.node(4, "copy"));
        let storage = async |id| setup.storage_of(id).await.unwrap();
        let original = storage(1).await;
        assert_ne!(storage(2).await, original, "{example:?}: another disk at the same path");
        assert_eq!(storage(3).await, original, "{example:?}: the same disk at another path");
        assert_ne!(storage(4).await, original, "{example:?}: a copy");
    }
}

/// Goal: the Rust examples read and write without metasrv. Method: the only replica is killed for two leases.
#[tokio::test(flavor = "multi_thread")]
async fn the_rust_examples_write_without_metasrv() {
    let outage = async |example| {
        let mut setup = Setup::start(example).await;
        let node = setup.node(1, "shared").await;
        setup.create_region(&node).await;
        setup.cluster.replicas[0].kill();
        throughout(Duration::from_secs(4), "writes and reads succeed", async || {
            let key = setup.write(&node, "meanwhile").await?;
            setup.read(&node, &key).await.map(|value| assert_eq!(value, "meanwhile"))
        })
        .await;
    };
    tokio::join!(outage(Example::Embed), outage(Example::Queue));
}
