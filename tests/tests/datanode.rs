//! The reference datanode as a process: its regions can be written to exactly while their leases say so.

use std::time::Duration;

use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, ListEventsRequest, PutRequest, ScanRequest};
use metasrv_tests::cluster::{Builder, Cluster};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::replica::channel;
use metasrv_tests::wait::eventually;
use rustix::process::Signal;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

const LONG: Duration = Duration::from_secs(30);

/// Starts a cluster with region leases of 2 s.
async fn cluster(replicas: usize, datanodes: usize) -> Cluster {
    start(Cluster::builder().replicas(replicas).timing("10s", "2s", "500ms"), datanodes).await
}

async fn start(builder: Builder, datanodes: usize) -> Cluster {
    let cluster = builder.datanodes(datanodes).start().await;
    cluster.connected(&Vec::from_iter((1..).take(datanodes))).await;
    cluster
}

fn kv(addr: &str) -> KeyValueClient<Channel> {
    KeyValueClient::new(channel(addr))
}

async fn put(addr: &str, region_id: u64, key: &str, value: &str) -> Result<u64, Status> {
    let mut request = Request::new(PutRequest { region_id, key: key.into(), value: value.into() });
    request.set_timeout(LONG);
    kv(addr).put(request).await.map(|response| response.into_inner().epoch)
}

async fn get(addr: &str, region_id: u64, key: &str) -> Result<Option<Vec<u8>>, Status> {
    let mut request = Request::new(GetRequest { region_id, key: key.into(), ..GetRequest::default() });
    request.set_timeout(LONG);
    kv(addr).get(request).await.map(|response| response.into_inner().value)
}

/// Waits until a put is accepted; returns the epoch under which it was.
async fn put_eventually(addr: &str, region: u64, key: &str, value: &str) -> u64 {
    eventually(LONG, "a put is accepted", async || put(addr, region, key, value).await).await
}

/// Goal: regions are created, opened on datanodes, leased, and can be written and read; an unknown region cannot.
/// Method: two datanodes, regions spread by metasrv, a put, get and scan in each.
#[tokio::test(flavor = "multi_thread")]
async fn regions_are_opened_leased_and_written_to() {
    let mut cluster = start(Cluster::builder().timing("10s", "120s", "1s"), 2).await;
    let regions = cluster.create_regions(6, None).await;
    cluster.all_writable(6, LONG).await;
    for region in &regions {
        let addr = cluster.datanode(region.node_id).addr();
        let epoch = put_eventually(&addr, region.region_id, "key", "value").await;
        assert_eq!(epoch, region.epoch, "a write carries the epoch of the route");
        assert_eq!(get(&addr, region.region_id, "key").await.unwrap().unwrap(), b"value");
        assert_eq!(get(&addr, region.region_id, "other").await.unwrap(), None);
        put(&addr, region.region_id, "later", "second").await.unwrap();
        let request =
            ScanRequest { region_id: region.region_id, start: b"l".to_vec(), ..ScanRequest::default() };
        let scanned = kv(&addr).scan(request).await.unwrap().into_inner();
        assert_eq!(scanned.pairs.len(), 1);
        assert_eq!(scanned.pairs[0].value, b"second");
        assert!(!scanned.more);
    }
    let on_first = regions.iter().filter(|region| region.node_id == 1).count();
    assert_eq!(on_first, 3, "regions go to the node with the fewest");
    let first = cluster.datanode(1).addr();
    let foreign = regions.iter().find(|region| region.node_id == 2).unwrap().region_id;
    for region in [foreign, 424_242] {
        assert!(put(&first, region, "key", "value").await.is_err(), "region {region} is not on node 1");
    }
}

/// Goal: without metasrv a datanode on leases stops writing when its lease ends, and not before; with metasrv back it writes
/// again without help. Method: the only replica is killed for 2 s, under a region lease of 2 s and of 120 s.
#[tokio::test(flavor = "multi_thread")]
async fn without_metasrv_regions_turn_read_only_and_recover_by_themselves() {
    let outage = async |lease, refusal: Option<Code>| {
        let mut cluster = start(Cluster::builder().on_leases().timing("2s", lease, "200ms"), 1).await;
        let region = cluster.create_regions(1, None).await[0].region_id;
        let addr = cluster.datanode(1).addr();
        let before = put_eventually(&addr, region, "key", "1").await;
        cluster.replicas[0].kill();
        // Every lease was requested before the kill. A slow host can only make it older.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let late = put(&addr, region, "late", "2").await;
        assert_eq!(late.as_ref().err().map(Status::code), refusal, "lease of {lease}: {late:?}");
        assert_eq!(get(&addr, region, "key").await.unwrap().unwrap(), b"1", "it can still be read");
        cluster.start_replica(0);
        cluster.all_writable(1, LONG).await;
        let after = put_eventually(&addr, region, "key", "3").await;
        assert_eq!(after, before, "the same process goes on under the same epoch");
    };
    tokio::join!(outage("2s", Some(Code::FailedPrecondition)), outage("120s", None));
}

/// Goal: a datanode that was stopped for longer than its lease does not write when it goes on, and recovers without
/// help. Method: SIGSTOP, SIGCONT, and a put that waits in its socket meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_datanode_does_not_write_on_an_old_lease() {
    let mut cluster = cluster(1, 1).await;
    let region = cluster.create_regions(1, None).await[0].region_id;
    let addr = cluster.datanode(1).addr();
    put_eventually(&addr, region, "key", "1").await;
    cluster.datanode(1).process().signal(Signal::STOP);
    eventually(LONG, "the leader counts the lease as over", async || {
        let regions = cluster.regions(0).await.map_err(|status| status.to_string())?;
        if regions[0].writable { Err("it is writable".to_owned()) } else { Ok(()) }
    })
    .await;
    let waiting = tokio::spawn({
        let addr = addr.clone();
        async move { kv(&addr).put(PutRequest { region_id: region, key: "late".into(), value: "2".into() }).await }
    });
    // The request has to be in the socket before the process goes on; connecting needs only the kernel.
    tokio::time::timeout(Duration::from_millis(300), std::future::pending::<()>()).await.unwrap_err();
    cluster.datanode(1).process().signal(Signal::CONT);
    // It is refused, or served under a lease that was renewed after the pause; the epoch is the same either way.
    let late = waiting.await.unwrap();
    if let Err(status) = &late {
        assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    }
    put_eventually(&addr, region, "key", "3").await;
    assert_eq!(
        get(&addr, region, "late").await.unwrap().is_some(),
        late.is_ok(),
        "a refused put left something behind"
    );
}

/// Goal: a datanode that is killed and started again gets its regions back with their data, under raised epochs, and
/// only when the lease of its predecessor is over. Method: kill -9, start, put.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_datanode_gets_its_regions_back_under_a_raised_epoch() {
    let mut cluster = cluster(1, 1).await;
    let regions = cluster.create_regions(3, None).await;
    let addr = cluster.datanode(1).addr();
    let mut before = Vec::new();
    for region in &regions {
        before.push(put_eventually(&addr, region.region_id, "key", "kept").await);
    }
    cluster.datanode(1).process.take().unwrap().kill();
    cluster.start_datanode(1);
    for (region, before) in regions.iter().zip(before) {
        let after = put_eventually(&addr, region.region_id, "key2", "new").await;
        assert!(after > before, "a new process wrote under the epoch of the old one");
        assert_eq!(get(&addr, region.region_id, "key").await.unwrap().unwrap(), b"kept");
    }
    cluster.all_writable(3, LONG).await;
}

/// Goal: a datanode told to end does so in good order. Method: SIGTERM, exit code, and its regions after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn a_datanode_told_to_end_ends_in_good_order() {
    let mut cluster = cluster(1, 1).await;
    let region = cluster.create_regions(1, None).await[0].region_id;
    let addr = cluster.datanode(1).addr();
    put_eventually(&addr, region, "key", "kept").await;
    let status = cluster.datanode(1).process.take().unwrap().terminate(LONG).await;
    assert!(status.success(), "{status}");
    cluster.connected(&[]).await;
    cluster.start_datanode(1);
    put_eventually(&addr, region, "key2", "new").await;
    assert_eq!(get(&addr, region, "key").await.unwrap().unwrap(), b"kept");
}

/// Goal: a datanode that is told to end gives its regions away first: they move as in a migration, and nobody waits for a lease. The node takes
/// regions again when it comes back. Method: SIGTERM to one of two datanodes, the history, a value in each region.
#[tokio::test(flavor = "multi_thread")]
async fn regions_move_to_another_datanode_before_theirs_ends() {
    let mut cluster = start(Cluster::builder().timing("10s", "120s", "1s"), 2).await;
    let regions = cluster.create_regions(4, Some(1)).await;
    let (first, second) = (cluster.datanode(1).addr(), cluster.datanode(2).addr());
    for region in &regions {
        put_eventually(&first, region.region_id, "key", "kept").await;
    }
    let status = cluster.datanode(1).process.take().unwrap().terminate(LONG).await;
    assert!(status.success(), "{status}");
    let routes = cluster.regions(0).await.unwrap();
    assert!(routes.iter().all(|region| region.node_id == 2), "{routes:?}");
    for region in &regions {
        put_eventually(&second, region.region_id, "key2", "new").await;
        assert_eq!(get(&second, region.region_id, "key").await.unwrap().unwrap(), b"kept");
    }
    let mut operations = cluster.operations().await;
    let history = operations.list_events(ListEventsRequest::default()).await.unwrap().into_inner().events;
    let told: Vec<String> = history.into_iter().map(|event| event.kind).collect();
    let count = |wanted: &str| told.iter().filter(|kind| *kind == wanted).count();
    assert_eq!((count("region_migrated"), count("region_failed_over")), (4, 0), "{told:?}");
    cluster.start_datanode(1);
    cluster.connected(&[1, 2]).await;
    let again = cluster.create_regions(1, Some(1)).await;
    put_eventually(&first, again[0].region_id, "key", "new").await;
}

/// Goal: a node keeps to the installation that it belongs to, also over a restart. Method: a datanode's directory is
/// used again with the replicas of another installation.
#[tokio::test(flavor = "multi_thread")]
async fn a_datanode_refuses_another_installation() {
    let mut first = cluster(1, 1).await;
    let region = first.create_regions(1, None).await[0].region_id;
    let addr = first.datanode(1).addr();
    put_eventually(&addr, region, "key", "kept").await;
    let remembered = first.directory().join("datanode-1/installation");
    eventually(LONG, "the installation is written down", async || std::fs::read_to_string(&remembered)).await;
    assert!(first.datanode(1).process.take().unwrap().terminate(LONG).await.success());

    let second = Cluster::builder().etcd(0).start().await;
    let data = first.directory().join("datanode-1").display().to_string();
    let metasrv = second.addrs().join(",");
    let arguments = ["run", "--node-id", "1", "--metasrv", &metasrv, "--grpc-addr", &addr, "--data", &data]
        .map(str::to_owned);
    let program = metasrv_tests::binaries::binary("datanode");
    let strayed = Process::start("datanode-1-strayed", &program, arguments, second.directory());
    strayed.wait_for_log("another metasrv installation").await;
    assert!(second.nodes(0).await.unwrap().is_empty(), "it was let in");
    assert!(put(&addr, region, "key", "lost").await.is_err(), "without a lease nothing is written");
}

/// Goal: of two datanode processes with one id, the one that serves goes on, and both are named; never do both accept writes.
/// Method: a copy of the directory of one that serves, started on another port. Then that one is stopped until the copy has its
/// place, and goes on.
#[tokio::test(flavor = "multi_thread")]
async fn of_two_datanodes_with_one_id_one_ends() {
    let mut cluster = cluster(1, 1).await;
    let region = cluster.create_regions(1, None).await[0].region_id;
    let first = cluster.datanode(1).addr();
    let first_epoch = put_eventually(&first, region, "key", "first").await;
    let second = format!("127.0.0.1:{}", free_port());
    let [from, data, shared] =
        ["datanode-1", "copy", "regions"].map(|name| cluster.directory().join(name).display().to_string());
    assert!(std::process::Command::new("cp").args(["-r", &from, &data]).status().unwrap().success());
    let metasrv = cluster.addrs().join(",");
    let arguments = ["run", "--node-id", "1", "--metasrv", &metasrv, "--grpc-addr", &second, "--data", &data];
    let arguments = arguments.into_iter().chain(["--shared", &shared]).map(str::to_owned);
    let program = metasrv_tests::binaries::binary("datanode");
    let newcomer = Process::start("datanode-1-again", &program, arguments, cluster.directory());
    eventually(LONG, "it is said which two they are", async || {
        let status = cluster.replicas[0].status().await.map_err(|status| status.to_string())?;
        let found = status.conditions.iter().find(|condition| condition.name == "duplicate_node_id");
        let named = found.is_some_and(|found| found.what.contains(&first) && found.what.contains(&second));
        if named { Ok(()) } else { Err(format!("{:?}", status.conditions)) }
    })
    .await;
    assert!(cluster.replicas[0].metric("metasrv_heartbeat_refused_total").await.unwrap() >= 1.0);
    eventually(LONG, "the history has one event for it", async || {
        let events = cluster
            .operations()
            .await
            .list_events(ListEventsRequest::default())
            .await
            .unwrap()
            .into_inner()
            .events;
        let count = events.iter().filter(|event| event.kind == "duplicate_node_id").count();
        if count == 1 { Ok(()) } else { Err(format!("{events:?}")) }
    })
    .await;
    assert_eq!(put(&first, region, "key", "still").await.unwrap(), first_epoch, "it was disturbed");

    cluster.datanode(1).process().signal(Signal::STOP);
    let second_epoch = put_eventually(&second, region, "key", "second").await;
    assert!(second_epoch > first_epoch);
    let mut old = cluster.datanode(1).process.take().unwrap();
    old.signal(Signal::CONT);
    let status = old.ended(LONG).await;
    assert!(!status.success(), "a superseded process says so by its exit code: {status}");
    assert!(old.log().contains("superseded"), "its log says why:\n{}", old.log());
    drop(newcomer);
}

/// Goal: the leader of three dies and no datanode loses a region: writes go on.
/// Method: real datanodes, kill -9 of the leader, a put in each region.
#[tokio::test(flavor = "multi_thread")]
async fn writes_go_on_after_the_leader_was_killed() {
    let mut cluster = cluster(3, 2).await;
    let regions = cluster.create_regions(8, None).await;
    cluster.all_writable(8, LONG).await;
    let first = cluster.leader().await;
    cluster.replicas[first.replica].kill();
    cluster.leader_after(first.term).await;
    cluster.all_writable(8, LONG).await;
    for region in &regions {
        let addr = cluster.datanode(region.node_id).addr();
        let epoch = put_eventually(&addr, region.region_id, "key", "value").await;
        assert_eq!(epoch, region.epoch, "a change of leader changes no epoch");
    }
}

/// Goal: a health check without a shell. Method: `datanode health` asks a datanode that runs, also by way of every address,
/// then one that does not; by flag and by the variable that the datanode itself takes.
#[tokio::test(flavor = "multi_thread")]
async fn health_says_whether_a_datanode_serves() {
    let mut cluster = cluster(1, 1).await;
    let addr = cluster.datanode(1).addr();
    let port = addr.rsplit(':').next().unwrap();
    let ask = |addr: &str| {
        let mut command = std::process::Command::new(metasrv_tests::binaries::binary("datanode"));
        command.arg("health").env("DATANODE_GRPC_ADDR", addr).output().unwrap()
    };
    assert!(ask(&addr).status.success());
    assert!(ask(&format!("0.0.0.0:{port}")).status.success());
    let nobody = ask(&format!("127.0.0.1:{}", free_port()));
    assert_eq!(nobody.status.code(), Some(1));
    let said = String::from_utf8_lossy(&nobody.stderr);
    assert!(said.contains("connection refused. Check that the datanode is running"), "{said}");
}

/// Goal: a put that was allowed, and stood still until another node owned its region, is acknowledged to nobody and found by
/// nobody. Method: it stands still after the last look at the right to write; its datanode is stopped until the region is
/// written to elsewhere.
#[tokio::test(flavor = "multi_thread")]
async fn a_put_that_was_allowed_and_comes_too_late_is_not_acknowledged() {
    let builder = Cluster::builder().timing("10s", "2s", "500ms");
    let mut cluster = start(builder.datanode_argument("--failpoint", "put=1*sleep(4000)"), 2).await;
    let region_id = cluster.create_regions(1, Some(1)).await[0].region_id;
    cluster.all_writable(1, LONG).await;
    let [old, new] = [1, 2].map(|id| cluster.datanode(id).addr());
    let request = PutRequest { region_id, key: b"key".to_vec(), value: b"late".to_vec() };
    let mut client = kv(&old);
    let mut late = tokio::spawn(async move { client.put(request).await });
    let answer = tokio::time::timeout(Duration::from_secs(2), &mut late).await;
    assert!(answer.is_err(), "it stands still: {answer:?}");
    cluster.datanode(1).process().signal(Signal::STOP);
    // The first put there is delayed too.
    put_eventually(&new, region_id, "key", "new").await;
    cluster.datanode(1).process().signal(Signal::CONT);
    let refused = late.await.unwrap().expect_err("another node owns the region");
    assert_eq!(refused.code(), Code::Unknown, "the storage had another leader when it came there: {refused}");
    assert_eq!(get(&new, region_id, "key").await.unwrap().as_deref(), Some(&b"new"[..]));
}
