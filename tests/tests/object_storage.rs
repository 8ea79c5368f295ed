//! Tests of the bucket storage on a real S3 server, and of `datanode put`, `get`, `delete` and `scan`.
//!
//! The tests on an in-memory store are in `datanode/object/src/tests`.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use datanode::fencing::{self, ServerConnection, TestOptions};
use datanode::{HeartbeatTask, HeartbeatTaskOptions, MetaClient};
use datanode_object::testing::{ContractServer, Restart};
use datanode_object::{ObjectRegions, Options};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use metasrv_proto::admin::{GetRequest, PutRequest};
use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::machine;
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::object::client::{Keyspace, Writers};
use metasrv_tests::object::gateway::{Answer, Gateway};
use metasrv_tests::object::s3::{self, Environment, S3Server};
use metasrv_tests::object::setup::{Setup, orderly_stop};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::set_environment;
use metasrv_tests::proxy::Proxy;
use metasrv_tests::wait::{eventually, within};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_secs(40);

pub async fn server() -> Option<(S3Server, TempDir)> {
    if s3::is_missing() {
        return None;
    }
    let directory = machine::disks().unwrap();
    Some((S3Server::start(directory.path()).await, directory))
}

pub fn command(environment: &[(String, String)], line: &str) -> Command {
    let mut command = Command::new(binary("datanode"));
    set_environment(command.as_std_mut(), environment);
    command.args(line.split(' ')).stdin(Stdio::null()).kill_on_drop(true);
    command
}

pub async fn datanode(environment: &[(String, String)], line: &str) -> Run {
    metactl::run(command(environment, line)).await
}

pub fn with(mut environment: Environment, name: &str, value: &str) -> Environment {
    environment.push((name.to_owned(), value.to_owned()));
    environment
}

pub async fn operate(cluster: &Cluster, line: &str) {
    eventually(LIMIT, line, async || {
        Some(metactl::on(cluster, line).await).filter(|run| run.code != 0).map_or(Ok(()), |run| Err(run.said))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_storage_passes_every_case_of_the_contract_test() {
    let Some((server, _directory)) = server().await else { return };
    let location = s3::location(&server.endpoint(), "contract");
    // A process ends with the thread that started it, so this task restarts the server.
    let (requests, mut restarts) = tokio::sync::mpsc::channel::<tokio::sync::oneshot::Sender<()>>(1);
    let restart: Restart = Arc::new(move || {
        let (requests, (done, restarted)) = (requests.clone(), tokio::sync::oneshot::channel());
        async move {
            requests
                .send(done)
                .await
                .map_err(|error| error.to_string())
                .and(restarted.await.map_err(|error| error.to_string()))
        }
        .boxed()
    });
    let connect = async |process: fencing::Process| {
        let mut options = Options::default();
        (options.pauses, options.gc_delay) = (process.pauses, Duration::from_secs(3));
        let regions = ObjectRegions::connect(&location, options).await.unwrap();
        ServerConnection::new(ContractServer::new(regions).with_restart(Arc::clone(&restart)))
    };
    let serve = async {
        let mut server = server;
        while let Some(done) = restarts.recv().await {
            server.restart().await;
            done.send(()).unwrap();
        }
    };
    let options = TestOptions { opens: 50, patience: Duration::from_secs(1), ..TestOptions::default() };
    let report = tokio::select! {
        report = fencing::test_with(options, connect) => report.unwrap(),
        () = serve => unreachable!("the test keeps the channel open"),
    };
    assert!(report.untried.is_empty(), "{report}");
}

/// Returns the error of `datanode run`, which must exit with `code` and show no key.
async fn refusal(environment: &[(String, String)], flags: &str, code: i32) -> String {
    let data = tempfile::tempdir().unwrap();
    let (metasrv, own, data) = (free_port(), free_port(), data.path().display());
    let line = format!(
        "run --node-id 1 --metasrv 127.0.0.1:{metasrv} --grpc-addr 127.0.0.1:{own} --data {data} --log-level trace {flags}"
    );
    let run = datanode(environment, line.trim_end()).await;
    assert_eq!(run.code, code, "{run:?}");
    for secret in [s3::SECRET_KEY, s3::ACCESS_KEY, "hunter2"] {
        assert!(!run.said.contains(secret), "{}", run.said);
    }
    run.said.lines().filter(|line| line.starts_with("error: ")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_mistake_at_the_start_names_its_cause_and_no_secret() {
    let Some((server, directory)) = server().await else { return };
    let (_garage, garage) = s3::start_garage(directory.path()).await;
    let web = Cluster::builder().etcd(0).start().await;
    let right = s3::datanode_environment(&server.endpoint(), "start");
    let cases = [
        ("AWS_SECRET_ACCESS_KEY", "hunter2".to_owned(), "Check AWS_SECRET_ACCESS_KEY"),
        ("AWS_ACCESS_KEY_ID", "hunter2".to_owned(), "Check AWS_ACCESS_KEY_ID"),
        ("AWS_SESSION_TOKEN", "hunter2".to_owned(), "AWS_SESSION_TOKEN"),
        ("AWS_SECRET_ACCESS_KEY", String::new(), "AWS_SECRET_ACCESS_KEY is not"),
        ("DATANODE_STORAGE", "s3://no-such-bucket/x".to_owned(), "the bucket does not exist"),
        ("DATANODE_STORAGE_ENDPOINT", format!("http://127.0.0.1:{}", free_port()), "cannot be reached"),
        (
            "DATANODE_STORAGE_ENDPOINT",
            format!("https://{}", server.addr()),
            "the scheme and port of --storage-endpoint",
        ),
        (
            "DATANODE_STORAGE_ENDPOINT",
            format!("http://127.0.0.1:{}", web.replicas[0].http_port),
            "is the S3 API of the server",
        ),
        (
            "DATANODE_STORAGE_ENDPOINT",
            garage,
            "does not honour conditional writes: the server ignored If-None-Match",
        ),
    ];
    for (name, value, expected) in cases {
        let said = refusal(&with(right.clone(), name, &value), "", 1).await;
        assert!(said.contains(expected), "{name}: {said}");
    }
    let usage = [
        ("--shared regions", "cannot be combined with --storage"),
        ("--storage s3://key:hunter2@bucket/x", "must not contain credentials"),
        ("--storage-endpoint http://127.0.0.1:1/?key=hunter2", "must not contain credentials"),
        ("--cache 256", "at least 1MiB"),
        ("--commit-interval 1h", "at most 500ms"),
        ("--commit-budget 0", "from 1 to"),
    ];
    for (flags, expected) in usage {
        let said = refusal(&right, flags, 64).await;
        assert!(said.contains(expected), "{flags}: {said}");
    }
    // The server closes a connection after each failed condition, which resets a later request in some runs.
    for _ in 0..10 {
        let checked = datanode(&right, "storage check").await;
        assert!(checked.code == 0 && checked.data.contains("honours conditional writes"), "{checked:?}");
    }
    assert_eq!(server.stored_bytes("start").await, 0, "a check and a refused start leave nothing");
}

/// The commands behave the same on both storages, in both kinds of keyspace, and over several pages and regions.
#[tokio::test(flavor = "multi_thread")]
async fn people_put_get_delete_and_scan() {
    let files = machine::disks().unwrap();
    let on_files = vec![("DATANODE_STORAGE".to_owned(), format!("file://{}", files.path().display()))];
    for storage in [Vec::new(), on_files] {
        let mut cluster = Cluster::builder().etcd(0).datanodes(1).bucket(storage).start().await;
        cluster.connected(&[1]).await;
        let metasrv = with(Vec::new(), "DATANODE_METASRV", &cluster.addrs().join(","));
        datanode(&metasrv, "get --keyspace absent k").await.fails(4, &["metactl keyspace create absent"]);
        let keys: Vec<String> = (0..2_300).map(|number| format!("k{number:04}")).collect();
        for (name, shape) in [("ranged", "--range --at k1100"), ("hashed", "--hash --regions 2")] {
            operate(&cluster, &format!("keyspace create {name} {shape}")).await;
            let keyspace = Keyspace::connect(&cluster.addrs(), name, Default::default()).await.unwrap();
            stream::iter(&keys)
                .map(|key| keyspace.put(key, b"v"))
                .buffer_unordered(200)
                .try_collect::<()>()
                .await
                .unwrap();
            for line in
                ["put ada 1815", "put 0x00ff -1", "put k0007 new", "delete k1200", "delete never-written"]
            {
                let run = datanode(&metasrv, &format!("{line} --keyspace {name}")).await;
                assert_eq!((run.code, run.data.as_str()), (0, ""), "{line}: {run:?}");
            }
        }
        // Deletes must survive a restart, a split and a merge.
        cluster.datanode(1).process.take().unwrap().kill();
        cluster.start_datanode(1);
        operate(&cluster, "keyspace split ranged --at k1150").await;
        operate(&cluster, "keyspace merge ranged --at k1100").await;
        for name in ["ranged", "hashed"] {
            let run = async |line: &str| {
                datanode(&metasrv, &format!("{line} --keyspace {name} --timeout 30s")).await
            };
            assert_eq!(run("get ada").await.data, "1815\n");
            assert_eq!(run("get 0x00ff --raw").await.data, "-1");
            run("get k1200").await.fails(4, &["has no key k1200"]);
            let all = run("scan").await.data;
            let lines: BTreeSet<&str> = all.lines().collect();
            assert_eq!((all.lines().count(), lines.len()), (keys.len() + 1, keys.len() + 1), "{name}");
            assert!(
                ["ada\t1815", "0x00ff\t-1", "k0007\tnew"].iter().all(|line| lines.contains(line))
                    && !lines.contains("k1200\tv")
            );
            assert!(name == "hashed" || all.lines().is_sorted());
            assert_eq!(run("scan --prefix k12").await.data.lines().count(), 99);
            assert_eq!(run("scan --start k1090 --end k1160").await.data.lines().count(), 70);
            assert_eq!(run("scan --start k1140 --limit 25").await.data.lines().count(), 25);
            assert_eq!(run("scan --start z --end a").await.data, "");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_returns_every_key_when_regions_merge_between_its_pages() {
    let cluster = Cluster::builder().etcd(0).datanodes(1).start().await;
    cluster.connected(&[1]).await;
    operate(&cluster, "keyspace create ranged --range --at k1100").await;
    let keyspace = Keyspace::connect(&cluster.addrs(), "ranged", Default::default()).await.unwrap();
    let keys: Vec<String> = (0..1_200).map(|number| format!("k{number:04}")).collect();
    let puts = stream::iter(&keys).map(|key| keyspace.put(key, &[b'v'; 200]));
    puts.buffer_unordered(200).try_collect::<()>().await.unwrap();

    // The first page exceeds the pipe's capacity, so the scan blocks until its output is read.
    let metasrv = with(Vec::new(), "DATANODE_METASRV", &cluster.addrs().join(","));
    let line = "scan --keyspace ranged --timeout 30s";
    let mut scan = command(&metasrv, line).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdout = scan.stdout.take().unwrap();
    let mut output = vec![stdout.read_u8().await.unwrap()];
    operate(&cluster, "keyspace merge ranged --at k1100").await;
    stdout.read_to_end(&mut output).await.unwrap();

    assert!(scan.wait().await.unwrap().success());
    let output = String::from_utf8(output).unwrap();
    assert_eq!(output.lines().count(), keys.len());
    assert!(output.lines().zip(&keys).all(|(line, key)| line.starts_with(key)));
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_through_a_kill_a_pause_splits_merges_and_a_sweep() {
    let Some((server, _directory)) = server().await else { return };
    let mut setup =
        Setup::start(&server, "faults", &[("--gc-delay", "3s"), ("--commit-interval", "10ms")]).await;
    setup.grow().await;
    let keyspace = setup.keyspace("users", ["h".to_owned(), "p".to_owned()]).await.unwrap();
    let writers = Writers::start(&keyspace, ["b", "f", "j", "w"]);
    writers.progress().await.unwrap();
    operate(&setup.cluster, "keyspace split users --at d").await;
    let killed = keyspace.locate("f").node_id;
    setup.cluster.datanode(killed).process.take().unwrap().kill();
    writers.progress().await.unwrap();
    setup.cluster.start_datanode(killed);
    setup.cluster.connected(&[1, 2, 3]).await;
    let paused = keyspace.locate("w").node_id;
    setup.cluster.datanode(paused).process().signal(Signal::STOP);
    writers.progress().await.unwrap();
    setup.cluster.datanode(paused).process().signal(Signal::CONT);
    for at in ["d", "p"] {
        operate(&setup.cluster, &format!("keyspace merge users --at {at}")).await;
    }

    let environment = with(
        s3::datanode_environment(&server.endpoint(), "faults"),
        "DATANODE_METASRV",
        &setup.cluster.addrs().join(","),
    );
    let sweep = async |flags: &str| datanode(&environment, format!("storage sweep {flags}").trim_end()).await;
    eventually(LIMIT, "a sweep would free the merged regions", async || {
        Some(sweep("--keep 0s").await)
            .filter(|run| {
                run.data.matches("would delete region").count() == 2 && run.data.contains("would delete db/")
            })
            .ok_or("not yet")
    })
    .await;
    assert!(!sweep("").await.data.contains("would delete region"), "by default they are kept for a week");
    assert!(sweep("--keep 0s --yes").await.data.contains("Freed "));
    sweep("--storage s3://metasrv-test/typo").await.fails(1, &["no datanode has used this prefix"]);
    // The last owners have the data in memory, so others must read it.
    for key in ["b", "w"] {
        operate(&setup.cluster, &format!("region migrate {} --wait", keyspace.locate(key).region_id)).await;
    }
    let (acknowledged, lost) = writers.finish().await.unwrap();
    assert!(acknowledged > 100 && lost.is_empty(), "{acknowledged} acknowledged, lost: {lost:?}");
}

/// The proxy never forwards the requests that it got during the hang, so only a new check can notice the end.
#[tokio::test(flavor = "multi_thread")]
async fn storage_checks_notice_a_hang_and_its_end() {
    let Some((server, _directory)) = server().await else { return };
    let proxy = Proxy::start(server.addr()).await;
    let mut options = Options::default();
    options.node_id = Some(7);
    let regions = ObjectRegions::connect(&s3::location(&proxy.endpoint(), "checks"), options).await.unwrap();
    // Checks do not depend on metasrv.
    let client = MetaClient::datanode([format!("127.0.0.1:{}", free_port())], 7).unwrap();
    let task =
        HeartbeatTask::try_new(HeartbeatTaskOptions::new(client, "127.0.0.1:1", Arc::new(regions))).unwrap();
    task.start();
    let wait_for = async |passed, failed| {
        eventually(LIMIT, "the checks have these counts", async || match task.keeper().write_health() {
            health if health.passed_checks >= passed && health.failed_checks >= failed => Ok(()),
            health => Err(format!("{health:?}")),
        })
        .await;
    };
    wait_for(1, 0).await;
    proxy.set_delay(Duration::from_secs(3_600));
    wait_for(0, 5).await;
    proxy.set_delay(Duration::ZERO);
    wait_for(1, 0).await;

    let store = s3::location(&server.endpoint(), "checks").store().unwrap();
    let listed: Vec<_> = store.list(Some(&"scratch/checks".into())).try_collect().await.unwrap();
    assert!(
        matches!(&listed[..], [one] if one.location.as_ref().starts_with("scratch/checks/7-")),
        "{listed:?}"
    );
    let checked = datanode(&s3::datanode_environment(&server.endpoint(), "checks"), "storage check").await;
    assert_eq!(checked.code, 0, "{checked:?}");
}

/// The gateway acts like a path with a wrong MTU. One failing region says nothing about its datanode, so the storage check must fail.
#[tokio::test(flavor = "multi_thread")]
async fn a_region_leaves_a_datanode_whose_larger_requests_are_dropped() {
    let Some((server, _directory)) = server().await else { return };
    let drops = Arc::new(AtomicBool::new(false));
    let is_dropping = Arc::clone(&drops);
    let gateway = Gateway::start(server.addr(), None, move |head| {
        let bytes: usize = head.header("content-length").map_or(0, |length| length.parse().unwrap());
        if bytes > 1_400 && is_dropping.load(Relaxed) { Answer::Drop } else { Answer::Forward }
    })
    .await;
    let mut setup = Setup::start(&server, "mtu", &[]).await;
    setup.cluster.datanode(1).process.take().unwrap().terminate(LIMIT).await;
    setup.cluster.datanode(1).bucket = s3::datanode_environment(&gateway.endpoint, "mtu");
    setup.cluster.start_datanode(1);
    setup.cluster.connected(&[1]).await;
    let keyspace = setup.keyspace("users", []).await.unwrap();
    keyspace.put("before", &[1; 2_000]).await.unwrap();
    setup.grow().await;
    assert_eq!(keyspace.locate("before").node_id, 1);

    drops.store(true, Relaxed);
    eventually(LIMIT, "a put succeeds", async || {
        keyspace.put_within("after", &[2; 2_000], Duration::from_secs(6)).await.map_err(|it| it.to_string())
    })
    .await;
    assert_ne!(keyspace.locate("after").node_id, 1);
    assert_eq!(keyspace.get("before").await.unwrap(), Some(vec![1; 2_000]));
}

/// The last calls fail 5 s after they are sent, so the bucket is away for 15 s. `soak` has the same test with a minute.
#[tokio::test(flavor = "multi_thread")]
async fn an_outage_fails_calls_bounds_memory_and_ends_by_itself() {
    survives_an_outage(Duration::from_secs(10)).await;
}

/// Offers 480 MiB, evenly over `period`, to a datanode whose S3 server first hangs and then is gone. Every call must fail while the
/// server is still away. `an_outage_fails_calls_in_time_bounds_memory_and_ends_by_itself` checks the calls' deadline in virtual time.
pub async fn survives_an_outage(period: Duration) {
    const PUTS: u32 = 480;
    const CONCURRENT_PUTS: usize = 40;
    let Some((mut server, _directory)) = server().await else { return };
    let mut setup = Setup::start(&server, "outage", &[("--write-buffer", "32MiB")]).await;
    let keyspace = setup.keyspace("users", ["m".to_owned()]).await.unwrap();
    let writers = Writers::start(&keyspace, ["b", "w"]);
    writers.progress().await.unwrap();
    let (route, node) = (keyspace.locate("a"), setup.cluster.datanode(1));
    let health = format!("health --grpc-addr {}", node.addr());
    let memory = node.process().memory_bytes();
    server.process().signal(Signal::STOP);
    let (began, region_id) = (tokio::time::Instant::now(), route.region_id);
    let offer = async |number: u32| {
        tokio::time::sleep_until(began + period * number / PUTS).await;
        let (mut writer, mut reader) = (keyspace.datanode(&route), keyspace.datanode(&route));
        let put = writer.put(PutRequest { region_id, key: b"a".into(), value: vec![0; 1 << 20] });
        let get = GetRequest { region_id, key: b"a".into(), max_age_ms: None };
        let get = async { number % 40 == 39 && reader.get(get).await.is_ok() };
        let (put, was_read) = within(LIMIT, "the calls fail", async { tokio::join!(put, get) }).await;
        assert!(put.is_err() && !was_read, "call {number}");
    };
    let kill = async {
        tokio::time::sleep(period / 2).await;
        server.kill();
    };
    tokio::join!(stream::iter(0..PUTS).for_each_concurrent(CONCURRENT_PUTS, offer), kill);
    let growth = node.process().peak_bytes().saturating_sub(memory) >> 20;
    assert!(growth < 200, "memory grew by {growth} MiB");
    datanode(&[], &health).await.fails(1, &["requests to the bucket have failed for"]);
    assert_eq!(datanode(&[], &format!("{health} --live")).await.code, 0);

    server.restart().await;
    writers.progress().await.unwrap();
    eventually(LIMIT, "the datanode is healthy", async || {
        Some(datanode(&[], &health).await).filter(|run| run.code == 0).ok_or("not yet")
    })
    .await;
    assert_eq!(keyspace.locate("a").epoch, route.epoch, "the datanode was never taken for dead");
    assert_eq!(writers.finish().await.unwrap().1, [""; 0]);
}

/// Unoptimised programs and MinIO need about 12 s of processor time for these moves, which two cores cannot always supply within the
/// default limit. `sim/src/interruptions/tests.rs` checks that limit in virtual time, and the benchmark checks it with release builds.
/// The limit here is a contrast: moving one region at a time would take over 100 s on any host.
#[tokio::test(flavor = "multi_thread")]
async fn an_orderly_stop_moves_100_regions_at_30_ms_a_request() {
    let Some((server, _directory)) = server().await else { return };
    let (moved, took) = orderly_stop(&server, 100, &[("--shutdown-timeout", "90s")]).await.unwrap();
    assert_eq!(moved, 100, "after {took:?}");
}
