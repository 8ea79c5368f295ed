//! `examples/`: whoever copies one has a sharded service that loses nothing.

mod faults;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use metasrv_tests::binaries::{binary, target_directory};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::machine;
use metasrv_tests::metactl;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::wait::{eventually, throughout};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

async fn ask(addr: &str, line: &str) -> Result<String, String> {
    let text = |error: std::io::Error| error.to_string();
    let mut stream = TcpStream::connect(addr).await.map_err(text)?;
    stream.write_all(format!("{line}\n").as_bytes()).await.map_err(text)?;
    let answer = BufReader::new(stream).lines().next_line().await.map_err(text)?.ok_or("it hung up")?;
    if answer.starts_with("error: ") { Err(answer) } else { Ok(answer) }
}

/// Goal: the example does what it says. Method: three processes of it, pairs that are put through each of them, a split and a merge, and a process that is
/// killed; everything that was acknowledged is read through the others.
#[tokio::test(flavor = "multi_thread")]
async fn the_example_is_a_sharded_service() {
    let cluster = Cluster::builder().replicas(1).timing("10s", "2s", "200ms").start().await;
    let place = machine::disks().unwrap();
    let shared = place.path().join("pairs").display().to_string();
    let addrs: Vec<String> = (0..3).map(|_| format!("127.0.0.1:{}", free_port())).collect();
    let processes: Vec<Process> = (1..)
        .zip(&addrs)
        .map(|(id, addr)| {
            let arguments = [id.to_string(), addr.clone(), cluster.addrs().join(","), shared.clone()];
            Process::start(&format!("embed-{id}"), &binary("embed"), arguments, place.path())
        })
        .collect();
    cluster.connected(&[1, 2, 3]).await;
    let run = async |line: &str| metactl::on(&cluster, line).await;
    assert_eq!(run("keyspace create pairs --range --at g n --wait").await.code, 0);
    let mut acknowledged = BTreeMap::new();
    let put = async |number: usize, acknowledged: &mut BTreeMap<String, String>| {
        let (key, value) = (format!("{}-{number}", ["a", "k", "z"][number % 3]), number.to_string());
        assert_eq!(ask(&addrs[number % 2], &format!("put {key} {value}")).await.as_deref(), Ok("ok"));
        acknowledged.insert(key, value);
    };
    for number in 0..60 {
        match number {
            20 => assert_eq!(run("keyspace split pairs --at k-3 --wait").await.code, 0),
            40 => assert_eq!(run("keyspace merge pairs --at n --wait").await.code, 0),
            _ => {}
        }
        put(number, &mut acknowledged).await;
    }
    processes[2].signal(Signal::KILL);
    for (key, value) in &acknowledged {
        eventually(Duration::from_secs(30), "it is read", async || {
            match ask(&addrs[0], &format!("get {key}")).await {
                Ok(found) if found == *value => Ok(()),
                found => Err(format!("{key}: {found:?}, not {value}")),
            }
        })
        .await;
    }
    let foreign = ask(&addrs[0], "in 0000000000000bad at 1 put a-0 lost").await.unwrap();
    assert!(
        foreign.starts_with("refused: ") && foreign.contains("another metasrv installation"),
        "{foreign}"
    );
    let wrong = ask(&addrs[0], "hello").await.unwrap_err();
    assert!(wrong.contains("put KEY VALUE"), "{wrong}");
}

/// Goal: Kubernetes, which probes the port, calls no process ready that metasrv cannot give regions to. Method: nobody answers as metasrv.
#[tokio::test(flavor = "multi_thread")]
async fn the_example_opens_no_port_before_metasrv_answers() {
    let place = machine::disks().unwrap();
    let [own, metasrv] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let mut process = Process::start("embed", &binary("embed"), ["1", &own, &metasrv, "pairs"], place.path());
    throughout(Duration::from_secs(2), "its port is closed", async || {
        tokio::net::TcpStream::connect(&own).await.map_or(Ok(()), |_| Err("it is open"))
    })
    .await;
    assert!(process.is_running(), "{}", process.log());
}

/// What a program prints that has to succeed.
async fn output(program: &Path, arguments: &[&str]) -> String {
    let ended =
        tokio::process::Command::new(program).args(arguments).kill_on_drop(true).output().await.unwrap();
    assert!(ended.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&ended.stderr));
    String::from_utf8(ended.stdout).unwrap()
}

/// Goal: the queue keeps each message once and in order, and waits for no lease. Method: leases of a minute, which no push outlasts; a
/// migration, a worker that is killed, and a node that is told to end.
#[tokio::test(flavor = "multi_thread")]
async fn the_queue_keeps_its_order() {
    let cluster = Cluster::builder().replicas(1).timing("10s", "60s", "200ms").start().await;
    let (place, metasrv, queue) = (machine::disks().unwrap(), cluster.addrs().join(","), binary("queue"));
    let [first, second] = ["1", "2"].map(|id| {
        let [shared, data] = ["shared", id].map(|name| place.path().join(name).display().to_string());
        let arguments = ["node", &metasrv, id, &format!("127.0.0.1:{}", free_port()), &shared, &data];
        Process::start(&format!("queue-{id}"), &queue, arguments, place.path())
    });
    cluster.connected(&[1, 2]).await;
    assert_eq!(output(&queue, &["create", &metasrv, "2"]).await, "1\n2\n");
    let mut pushed = String::new();
    let mut push = async |message: &str| {
        for partition in ["1", "2"] {
            assert_eq!(output(&queue, &["read", &metasrv, partition]).await, pushed);
            let offset = output(&queue, &["push", &metasrv, partition, message]).await;
            assert_eq!(offset.trim(), pushed.lines().count().to_string());
        }
        pushed += &format!("{message}\n");
    };
    push("at first").await;
    assert_eq!(metactl::on(&cluster, "region migrate 2 --to 1 --wait").await.code, 0);
    push("after a move").await;
    first.kill_child().unwrap();
    push("after a crash").await;
    cluster.connected(&[1, 2]).await;
    assert!(second.terminate(Duration::from_secs(30)).await.success());
    push("after a stop").await;
}

/// Copies the Python example into `place`, generates its gRPC code there, and returns the interpreter.
async fn install_python(place: &Path) -> PathBuf {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_str().unwrap();
    let python = target_directory().join("python-example/bin/python3");
    assert!(python.exists(), "type: make python-example");
    let here = place.to_str().unwrap();
    let generate = r#"cp "$1"/examples/python/*.py "$2" && cd "$1/proto/proto" &&
        "$0" -m grpc_tools.protoc -I . --python_out="$2" --grpc_python_out="$2" $(find . -name '*.proto')"#;
    output(Path::new("sh"), &["-c", generate, python.to_str().unwrap(), top, here]).await;
    python
}

/// Goal: the protobuf files suffice for a datanode and a frontend. Method: the Python example under a migration, a change of leader and a kill.
#[tokio::test(flavor = "multi_thread")]
async fn python_needs_only_the_protobuf_files() {
    let place = machine::disks().unwrap();
    let (python, here) = (install_python(place.path()).await, place.path().to_str().unwrap());
    let cluster = Cluster::builder().replicas(2).timing("10s", "2s", "200ms").start().await;
    let metasrv = cluster.addrs().join(",");
    let [_first, second] = ["1", "2"].map(|id| {
        let addr = format!("127.0.0.1:{}", free_port());
        let arguments = [&format!("{here}/datanode.py"), id, &addr, &metasrv, &format!("{here}/pairs")];
        Process::start(&format!("python-{id}"), &python, arguments, place.path())
    });
    cluster.connected(&[1, 2]).await;
    let client = async |pair: &[&str]| {
        output(&python, &[&[&format!("{here}/client.py"), &metasrv, "1"], pair].concat()).await
    };
    let steps =
        ["region create --count 1 --on 1 --wait", "region migrate 1 --to 2 --wait", "leader transfer"];
    for step in steps {
        let run = metactl::on(&cluster, step).await;
        assert_eq!(run.code, 0, "{step}: {run:?}");
        client(&[step, "done"]).await;
    }
    second.kill();
    for step in steps {
        assert_eq!(client(&[step]).await, "done\n", "{step}");
    }
}

/// Goal: an embedder compiles nothing of the server. Method: `cargo tree`.
#[tokio::test]
async fn the_sdk_brings_neither_clap_nor_etcd() {
    let tree = output(
        Path::new(env!("CARGO")),
        &["tree", "--offline", "--prefix=none", "-p", "embed", "-p", "queue"],
    )
    .await;
    let has = |name: &str| tree.lines().any(|line| line.starts_with(name));
    assert!(
        has("tonic")
            && !["clap", "etcd", "prost-build", "tracing-subscriber", "tokio-postgres"].into_iter().any(has),
        "{tree}"
    );
}
