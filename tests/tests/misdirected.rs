//! A request has an effect only in the installation whose route it followed, although the route's address has passed to a
//! datanode of a twin: another installation with the same names and ids, or a restored copy.

use std::time::Duration;

use metasrv_client::{INSTALLATION_HEADER, Identity, MetaClient, Route, is_misdirected, request_for};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::key_value_stream_client::KeyValueStreamClient;
use metasrv_proto::admin::{DeleteRequest, GetRequest, PutRequest, ScanRequest, StreamedPut};
use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::http::{Client, Reply};
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::proxy::Proxy;
use metasrv_tests::replica::channel;
use metasrv_tests::shard::database::Database;
use metasrv_tests::sidecar::{Apps, public_addr};
use metasrv_tests::wait::{eventually, within};
use tokio::net::TcpStream;
use tokio::process::Command;
use tonic::{Code, Request};

const LONG: Duration = Duration::from_secs(30);

const CREATE: &str = "keyspace create kv --range --at m --wait";

/// The log line of a node that has refused a request.
const REFUSED: &str = "refused a request that followed another cluster's route";

async fn start(datanodes: usize) -> Cluster {
    let cluster = Cluster::steady().argument("--region-lease", "3s").datanodes(datanodes).start().await;
    cluster.connected(&Vec::from_iter(1..=datanodes as u64)).await;
    cluster
}

async fn succeed(cluster: &Cluster, line: &str) {
    let run = metactl::on(cluster, line).await;
    assert_eq!(run.code, 0, "{line}: {run:?}");
}

/// Runs a command of the key-value store's client on the keyspace `kv`.
async fn kv(cluster: &Cluster, line: &str) -> Run {
    let mut command = Command::new(binary("datanode"));
    command.args(line.split(' ')).args(["--keyspace", "kv", "--metasrv", &cluster.addrs().join(",")]);
    command.env("XDG_CONFIG_HOME", "/nonexistent").kill_on_drop(true);
    metactl::run(command).await
}

async fn route(cluster: &Cluster, keyspace: &str) -> Route {
    let client = MetaClient::frontend(cluster.addrs()).unwrap();
    client.keyspace(keyspace, LONG).await.unwrap().locate(b"a").unwrap()
}

/// Kills the datanode of the key `a`, holds its failover, and starts the twin's datanode at its address.
async fn hand_over_address(production: &mut Cluster, twin: &mut Cluster) -> Route {
    let route = route(production, "kv").await;
    succeed(production, "failover pause --for 10m").await;
    let dead = production.datanode(route.node_id);
    dead.process.take().unwrap().kill();
    twin.start_datanode(1);
    twin.datanode(1).process.take().unwrap().kill();
    twin.datanode(1).port = dead.port;
    twin.start_datanode(1);
    twin.connected(&[1]).await;
    route
}

/// Sends each kind of request along `route`, and expects a refusal that names `cause`.
async fn assert_refused(production: &Cluster, route: &Route, cause: &str) {
    let (region_id, key) = (route.region_id, || b"a".to_vec());
    let put = || PutRequest { region_id, key: key(), value: b"lost".into() };
    let mut datanode = KeyValueClient::new(channel(&route.node_addr));
    eventually(LONG, "the twin's datanode has joined", async || {
        let status = datanode.put(route.request(put())).await.expect_err("the twin has written");
        if status.message().contains(cause) { Ok(()) } else { Err(status) }
    })
    .await;
    let stream = tokio_stream::iter([StreamedPut { id: 1, put: Some(put()) }]);
    let get = |max_age_ms| route.request(GetRequest { region_id, key: key(), max_age_ms });
    let refusals = [
        datanode.put(route.request(put())).await.err(),
        datanode.delete(route.request(DeleteRequest { region_id, key: key() })).await.err(),
        datanode.get(get(None)).await.err(),
        datanode.get(get(Some(60_000))).await.err(),
        datanode.scan(route.request(ScanRequest { region_id, ..ScanRequest::default() })).await.err(),
        KeyValueStreamClient::new(channel(&route.node_addr)).put(route.request(stream)).await.err(),
    ];
    for (index, status) in refusals.into_iter().enumerate() {
        let status = status.unwrap_or_else(|| panic!("request {index} was served"));
        assert!(status.code() == Code::FailedPrecondition && is_misdirected(&status), "{index}: {status}");
    }
    for line in ["put a lost", "delete a", "get a", "get a --max-age 1m", "scan"] {
        // The time limit can also end during an attempt, whose outcome is then unknown.
        let run = eventually(LONG, line, async || {
            let run = kv(production, &format!("{line} --timeout 1s")).await;
            assert!(run.code != 0 && run.data.is_empty(), "{line}: {run:?}");
            if run.said.contains(cause) { Ok(run) } else { Err(run.said) }
        })
        .await;
        assert!(!run.said.contains("may have been applied"), "{line}: {run:?}");
    }
}

/// Checks that the twin's process at the address neither hides the loss nor holds the failover.
async fn assert_fails_over(production: &Cluster) {
    eventually(LONG, "the status is unhealthy", async || {
        let status = metactl::on(production, "status").await;
        if status.code == 10 { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    let (put, ()) =
        tokio::join!(kv(production, "put a second --timeout 25s"), succeed(production, "failover resume"));
    assert_eq!(put.code, 0, "{put:?}");
    assert_eq!(kv(production, "get a").await.data, "second\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_installation_serves_no_request_of_the_key_value_store() {
    let (mut production, mut staging) = tokio::join!(start(2), start(1));
    for (cluster, value) in [(&production, "first"), (&staging, "staging")] {
        succeed(cluster, CREATE).await;
        assert_eq!(kv(cluster, &format!("put a {value}")).await.code, 0);
    }
    let stale = hand_over_address(&mut production, &mut staging).await;
    assert_eq!(kv(&staging, "put z staging --timeout 25s").await.code, 0);
    assert_eq!(route(&staging, "kv").await.region_id, stale.region_id);
    assert_refused(&production, &stale, "another metasrv installation").await;

    let mut datanode = KeyValueClient::new(channel(&stale.node_addr));
    let get = || GetRequest { region_id: stale.region_id, key: b"a".into(), max_age_ms: None };
    let plain = eventually(LONG, "a plain client is served", async || datanode.get(get()).await).await;
    assert_eq!(plain.into_inner().value.unwrap(), b"staging");
    let mut malformed = Request::new(get());
    malformed.metadata_mut().insert(INSTALLATION_HEADER, "production".parse().unwrap());
    assert_eq!(datanode.get(malformed).await.unwrap_err().code(), Code::InvalidArgument);

    assert_fails_over(&production).await;
    assert_eq!(kv(&staging, "scan").await.data, "a\tstaging\nz\tstaging\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_copy_serves_no_request_of_the_key_value_store() {
    let (mut production, mut drill) = tokio::join!(start(2), start(0));
    succeed(&production, CREATE).await;
    assert_eq!(kv(&production, "put a first").await.code, 0);
    drill.replicas[0].terminate(LONG).await;
    drill.etcd.as_mut().unwrap().erase().await;
    let file = drill.directory().join("a.snapshot");
    for (cluster, verb, flags) in [(&production, "save", ""), (&drill, "restore", "--yes")] {
        let endpoints = cluster.etcd.as_ref().unwrap().endpoints().join(",");
        let run = metactl::bare(&format!(
            "snapshot {verb} {} --etcd-endpoints {endpoints} {flags}",
            file.display()
        ))
        .await;
        assert_eq!(run.code, 0, "{run:?}");
    }
    drill.start_replica(0);
    drill.leader().await;

    let stale = hand_over_address(&mut production, &mut drill).await;
    assert_eq!(route(&drill, "kv").await.identity().installation, stale.identity().installation);
    assert_refused(&production, &stale, "different copies").await;
    assert_fails_over(&production).await;
}

/// Sends a write to `entry` while the owner's name leads to the `twin`, and then lets the name lead to the `owner` again.
/// The write can succeed only on a new connection.
async fn write_past_twin(
    entry: &str,
    path: &str,
    name: &Proxy,
    twin: (&str, &Process),
    owner: &str,
) -> Reply {
    name.retarget(twin.0.to_owned());
    let correct = async {
        twin.1.wait_for_log(REFUSED).await;
        name.retarget(owner.to_owned());
    };
    let client = Client::new(entry);
    tokio::join!(client.request("PUT", path, "5"), correct).0.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn another_installation_serves_no_request_of_the_shard_layer() {
    let (production, staging) = tokio::join!(start(0), start(0));
    let (database, staging_database) = (Database::start(), Database::start());
    let [owner, entry, twin] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let name = Proxy::start(owner.clone()).await;
    let node = |cluster: &Cluster, database: &Database, id: u64, addr: &str, advertised: &str| {
        let arguments = [
            format!("--node-id={id}"),
            format!("--addr={addr}"),
            format!("--advertise-addr={advertised}"),
            format!("--metasrv={}", cluster.addrs().join(",")),
            format!("--database={}", database.url()),
        ];
        Process::start(&format!("accounts-{id}"), &binary("accounts"), arguments, cluster.directory())
    };
    let _owner = node(&production, &database, 1, &owner, &name.addr());
    let twin_process = node(&staging, &staging_database, 1, &twin, &twin);
    for cluster in [&production, &staging] {
        cluster.connected(&[1]).await;
        succeed(cluster, "keyspace create accounts --range --wait").await;
    }
    let _entry = node(&production, &database, 2, &entry, &entry);
    production.connected(&[1, 2]).await;

    let reply =
        write_past_twin(&entry, "/accounts/ada/deposits/1", &name, (&twin, &twin_process), &owner).await;
    assert_eq!((reply.status, reply.body.trim()), (200, "5"));
    let count = "SELECT count(*) FROM deposits";
    assert_eq!((database.number(count).await, staging_database.number(count).await), (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn another_installation_passes_no_request_to_a_sidecars_application() {
    let (production, staging) = tokio::join!(start(0), start(0));
    let [mut apps, mut twin_apps] = [&production, &staging].map(|cluster| {
        let flags = format!("--metasrv {} --route /keys/{{key}} --regions 1", cluster.addrs().join(","));
        Apps::new(cluster.directory(), &flags)
    });
    let (name, (public, public_flag)) =
        (Proxy::start(format!("127.0.0.1:{}", free_port())).await, public_addr());
    let owner = apps.spawn(&format!("--advertise-addr {}", name.addr()));
    name.retarget(owner.addr.clone());
    let (owner, twin) = tokio::join!(owner.joined(), twin_apps.start(&public_flag));
    tokio::join!(production.all_writable(1, LONG), staging.all_writable(1, LONG));
    let (entry, other_twin) = tokio::join!(apps.start(""), twin_apps.start(""));

    let reply =
        write_past_twin(&entry.addr, "/keys/a", &name, (&twin.addr, &twin.process), &owner.addr).await;
    assert!(reply.status == 200 && reply.body.contains(&format!("\"pid\": {},", owner.app)), "{reply}");

    // Neither a public port nor a sidecar that would forward the request accepts it, with or without a key.
    let own = route(&staging, metasrv_tests::sidecar::KEYSPACE).await.identity();
    let foreign = route(&production, metasrv_tests::sidecar::KEYSPACE).await.identity();
    for identity in [foreign, Identity::new(own.installation, !own.lineage)] {
        for addr in [&twin.addr, &public, &other_twin.addr] {
            let client = Client::new(addr).with_header(INSTALLATION_HEADER, &identity.to_string());
            for path in ["/keys/a", "/other"] {
                let reply = client.request("PUT", path, "5").await.unwrap();
                let secret = format!("{:x}", own.installation);
                assert!(
                    reply.status == 503 && !reply.body.contains(&secret),
                    "{identity} {addr} {path}: {reply}"
                );
            }
            let request = request_for(identity, PutRequest::default());
            let status = KeyValueClient::new(channel(addr)).put(request).await.unwrap_err();
            assert!(status.code() == Code::FailedPrecondition && is_misdirected(&status), "{addr}: {status}");
        }
    }

    // A refusal also ends a connection of HTTP/2, which has no header for that.
    let (mut sender, connection) =
        h2::client::handshake(TcpStream::connect(&twin.addr).await.unwrap()).await.unwrap();
    let request = hyper::Request::get(format!("http://{}/keys/a", twin.addr));
    let request = request.header(INSTALLATION_HEADER, foreign.to_string()).body(()).unwrap();
    let response = sender.send_request(request, true).unwrap().0;
    let status = async { response.await.unwrap().status() };
    let (status, _) = within(LONG, "the connection ends", async { tokio::join!(status, connection) }).await;
    assert_eq!(status, 503);
    assert_eq!(twin_apps.calls("request").len(), 0);
}
