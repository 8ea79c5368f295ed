//! Routes as frontends watch them: from any replica, through a change of leader, without a gap and never back.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use metasrv_client::{CallError, MetaClient, MetaClientConfig, Route, RouteCache, Router};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::routes_client::RoutesClient;
use metasrv_proto::admin::{PutRequest, RouteRecord, WatchRoutesRequest, WatchRoutesResponse};
use metasrv_proto::meta::Role;
use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::Store as _;
use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::fleet::Fleet;
use metasrv_tests::metactl;
use metasrv_tests::node::{FakeNode, Identity};
use metasrv_tests::proxy::Proxy;
use metasrv_tests::replica::{Replica, channel};
use metasrv_tests::wait::{eventually, within};
use metasrv_tests::workload::route_watch::RouteWatch;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tonic::{Code, Streaming};

const LONG: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_millis(200);

fn cache(addrs: &[String]) -> RouteCache {
    MetaClient::try_new(MetaClientConfig::new(addrs, Role::Frontend, 0)).unwrap().route_cache(0)
}

/// Node and epoch of each region, as the store has it.
async fn stored(cluster: &Cluster) -> BTreeMap<u64, (u64, u64)> {
    let keys = Keys::new("/metasrv");
    let store = EtcdStore::new(&cluster.etcd.as_ref().unwrap().endpoints()).unwrap();
    let page = store.list(&keys.regions()).await.unwrap();
    let routes = page.records.iter().map(|stored| {
        let route: RouteRecord = record::decode(stored).unwrap();
        (keys.parse_region(&stored.key).unwrap().0, (route.node_id, route.epoch))
    });
    routes.collect()
}

/// The same, as a cache has it.
fn cached(cache: &RouteCache) -> BTreeMap<u64, (u64, u64)> {
    cache.all().iter().map(|route| (route.region_id, (route.node_id, route.epoch))).collect()
}

async fn agrees(cluster: &Cluster, cache: &RouteCache) {
    eventually(LONG, "a cache has what the store has", async || {
        let (expected, found) = (stored(cluster).await, cached(cache));
        if found == expected {
            Ok(())
        } else {
            Err(format!("{found:?}, not {expected:?}: {:?}", cache.counts()))
        }
    })
    .await;
}

/// Goal: frontends see every change soon after its commit, on whichever replica, and lose nothing when the leader dies,
/// also those that listened to it. Method: regions are created and raised (their nodes restart) before, during and after a
/// kill -9 of the leader; a watch on etcd says what was committed, and when. Then the dead replica comes back.
#[tokio::test(flavor = "multi_thread")]
async fn every_change_is_seen_across_the_death_of_the_leader() {
    let mut cluster = Cluster::builder().replicas(3).timing("5s", "2s", "200ms").start().await;
    let etcd = cluster.etcd.as_ref().unwrap().endpoints();
    let fleet = Fleet::start(1..=3, &cluster.addrs(), INTERVAL);
    cluster.connected(&[1, 2, 3]).await;
    cluster.create_regions(10, None).await;
    // A watch resumes only with routes that etcd has confirmed after the replica's list, and it confirms them once a second.
    for addr in cluster.addrs() {
        let mut stream = RoutesClient::new(channel(&addr))
            .watch(WatchRoutesRequest::default())
            .await
            .unwrap()
            .into_inner();
        while stream.message().await.unwrap().unwrap().listed_ms_ago < 2_000 {}
    }
    let watch = RouteWatch::start(8, &cluster.addrs(), &etcd, "/metasrv");
    for cache in watch.frontends() {
        cache.ready(LONG).await.unwrap();
        assert_eq!(cache.len(), 10, "all that was there is in the first snapshot");
    }
    for replica in 0..3 {
        watch.replica(replica).ready(LONG).await.unwrap();
    }
    watch.hears_commits().await;
    let leader = cluster.leader().await;
    let killed = cluster.replicas[leader.replica].addr();
    // By chance none of eight listens to the leader in one of 25 runs: then one more is needed that does.
    let listener = loop {
        let listener = cache(&cluster.addrs());
        listener.ready(LONG).await.unwrap();
        if listener.replica().as_ref() == Some(&killed) {
            break listener;
        }
    };
    for _ in 0..5 {
        cluster.create_regions(20, None).await;
    }
    cluster.replicas[leader.replica].kill();
    // New processes of the nodes: the next leader raises every epoch.
    drop(fleet);
    let _fleet = Fleet::start(1..=3, &cluster.addrs(), INTERVAL);
    cluster.leader_after(leader.term).await;
    cluster.connected(&[1, 2, 3]).await;
    for _ in 0..5 {
        cluster.create_regions(20, None).await;
    }
    eventually(LONG, "every region is there, and those from before the fall are raised", async || {
        let stored = stored(&cluster).await;
        let raised = stored.values().filter(|(_, epoch)| *epoch >= 2).count();
        if stored.len() == 210 && raised >= 110 { Ok(()) } else { Err(format!("{}, {raised}", stored.len())) }
    })
    .await;
    for cache in watch.frontends().iter().chain([&listener]) {
        agrees(&cluster, cache).await;
        assert!(cache.age().is_some());
        let counts = cache.counts();
        assert_eq!((counts.snapshots, counts.refused, counts.set_backs), (1, 0, 0), "it resumed: {counts:?}");
    }
    assert!(listener.counts().streams >= 2 && listener.replica().is_some_and(|replica| replica != killed));
    // Who writes down what a frontend saw may be a moment behind the frontend.
    eventually(LONG, "every commit was seen by every frontend", async || {
        let figures = watch.figures();
        let complete = figures.commits >= 310 && figures.unseen.is_empty();
        if complete { Ok(()) } else { Err(format!("200 created, 110 raised: {figures:?}")) }
    })
    .await;
    let figures = watch.figures();
    assert_eq!(figures.went_back, 0, "{figures:?}");
    println!("routes seen: {figures:?}");

    cluster.start_replica(leader.replica);
    agrees(&cluster, watch.replica(leader.replica)).await;
    for replica in 0..3 {
        agrees(&cluster, watch.replica(replica)).await;
    }
    assert_eq!(watch.figures().went_back, 0);
}

/// Goal: a route has its node's address, also after the node has moved.
#[tokio::test(flavor = "multi_thread")]
async fn routes_follow_the_address_of_their_node() {
    let cluster = Cluster::builder().timing("10s", "3s", "200ms").start().await;
    let addr = cluster.replicas[0].addr();
    let mut node = FakeNode::new(Identity::datanode(1));
    node.connect(&addr).await.unwrap();
    let region = cluster.create_regions(1, None).await[0].region_id;
    let cache = cache(&cluster.addrs());
    let has = |addr: String| move |route: Option<&Route>| route.is_some_and(|it| *it.node_addr == *addr);
    cache.wait_for(region, LONG, has(node.identity.addr.clone())).await.unwrap();
    node.disconnect();
    let other_addr = metasrv_tests::advertised::open_addr().to_owned();
    let mut moved = FakeNode::new(Identity { addr: other_addr.clone(), ..Identity::datanode(1) });
    moved.connect(&addr).await.unwrap();
    let route = cache.wait_for(region, LONG, has(other_addr)).await.unwrap().unwrap();
    assert_eq!(route.node_id, 1);
}

/// Goal: a replica that does not hear of changes sends its watchers to other replicas; what is known stays known.
/// Method: etcd's only member is stopped in its tracks, and goes on.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_does_not_hear_of_changes_sends_its_watchers_away() {
    let cluster = Cluster::builder().replicas(2).timing("60s", "3s", "200ms").start().await;
    let _fleet = Fleet::start(1..=1, &cluster.addrs(), INTERVAL);
    cluster.connected(&[1]).await;
    cluster.create_regions(3, None).await;
    let cache = cache(&cluster.addrs());
    cache.ready(LONG).await.unwrap();
    let etcd = cluster.etcd.as_ref().unwrap();
    etcd.pause_member(0);
    eventually(LONG, "no replica is listened to", async || match cache.replica() {
        None if cache.age().is_some_and(|age| age > Duration::from_secs(2)) => Ok(()),
        replica => Err(format!("{replica:?} {:?}", cache.age())),
    })
    .await;
    assert_eq!(cache.len(), 3);
    etcd.resume_member(0);
    eventually(LONG, "a replica is listened to", async || match cache.age() {
        Some(age) if age < Duration::from_secs(2) && cache.replica().is_some() => Ok(()),
        age => Err(format!("{age:?} {:?}", cache.replica())),
    })
    .await;
    cluster.leader().await;
    cluster.connected(&[1]).await;
    cluster.create_regions(2, None).await;
    agrees(&cluster, &cache).await;
}

/// Goal: embedded mode tells routes too, and a restart is nothing but a pause. Method: killed, and started again.
#[tokio::test(flavor = "multi_thread")]
async fn embedded_mode_tells_routes_as_well() {
    let mut cluster = Cluster::builder().etcd(0).timing("2s", "2s", "200ms").start().await;
    let fleet = Fleet::start(1..=2, &cluster.addrs(), INTERVAL);
    cluster.connected(&[1, 2]).await;
    let cache = cache(&cluster.addrs());
    cache.ready(LONG).await.unwrap();
    assert!(cache.is_empty());
    for count in 1..=10 {
        cluster.create_regions(20, None).await;
        let last = count * 20;
        within(LONG, "the last one is seen", cache.wait_for(last, LONG, |route| route.is_some()))
            .await
            .unwrap();
    }
    assert_eq!((cache.len(), cache.counts().snapshots), (200, 1), "one after another");
    let before = cache.revision();
    cluster.replicas[0].kill();
    cluster.start_replica(0);
    cluster.leader().await;
    drop(fleet);
    let _fleet = Fleet::start(1..=2, &cluster.addrs(), INTERVAL);
    let raised = |route: Option<&Route>| route.is_some_and(|route| route.epoch >= 2);
    for region in 1..=200 {
        cache.wait_for(region, LONG, raised).await.unwrap();
    }
    assert!(cache.revision() > before);
    assert_eq!(cache.counts().refused, 0);
}

async fn open(addr: &str, streams: usize) -> Result<Vec<Streaming<WatchRoutesResponse>>, tonic::Status> {
    let mut client = RoutesClient::new(channel(addr));
    let mut opened = Vec::new();
    for _ in 0..streams {
        opened.push(client.watch(WatchRoutesRequest::default()).await?.into_inner());
    }
    Ok(opened)
}

/// Goal: a crowd of watchers is bounded, whoever does not read costs nobody else anything, and places come back.
/// Method: 1,024 streams of which none is read, and one more.
#[tokio::test(flavor = "multi_thread")]
async fn watchers_beyond_the_limit_are_refused_and_places_come_back() {
    let cluster = Cluster::builder().etcd(0).timing("5s", "3s", "200ms").start().await;
    let addr = cluster.replicas[0].addr();
    let mut crowd = Vec::new();
    for _ in 0..16 {
        crowd.push(open(&addr, 64).await.unwrap());
    }
    let refused = open(&addr, 1).await.expect_err("there is no place");
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert_eq!(cluster.replicas[0].metric("metasrv_route_watchers").await, Ok(1_024.0));
    assert_eq!(cluster.replicas[0].status().await.unwrap().role, "leader");
    drop(crowd);
    eventually(LONG, "there is a place", async || open(&addr, 1).await.map(drop)).await;
}

/// Goal: an operator sees what frontends see. Method: the lines of `route watch` while regions are created.
#[tokio::test(flavor = "multi_thread")]
async fn metactl_lists_routes_and_watches_them() {
    let cluster = Cluster::builder().etcd(0).timing("5s", "3s", "200ms").start().await;
    let _fleet = Fleet::start(1..=1, &cluster.addrs(), INTERVAL);
    cluster.connected(&[1]).await;
    cluster.create_regions(2, None).await;
    let metactl = |arguments: &[&str]| {
        let mut command = tokio::process::Command::new(binary("metactl"));
        command.args(["--metasrv", &cluster.addrs().join(",")]).args(arguments).kill_on_drop(true);
        command
    };
    let listed =
        within(LONG, "metactl ends", metactl(&["route", "list", "-o", "json"]).output()).await.unwrap();
    let rows: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
    assert_eq!(rows.as_array().map(Vec::len), Some(2), "{rows}");
    assert_eq!((rows[1]["region_id"].as_u64(), rows[1]["node_id"].as_u64()), (Some(2), Some(1)));
    assert_eq!(rows[1]["node_addr"].as_str(), Some(Identity::datanode(1).addr.as_str()));
    let missing =
        within(LONG, "metactl ends", metactl(&["route", "list", "--region", "9"]).output()).await.unwrap();
    assert_eq!(missing.status.code(), Some(4), "{missing:?}");

    let mut watching = metactl(&["route", "watch", "-o", "jsonl"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watching.stdout.take().unwrap()).lines();
    let mut next = async || {
        let line = within(LONG, "a line", lines.next_line()).await.unwrap().unwrap();
        let line: serde_json::Value = serde_json::from_str(&line).unwrap();
        (line["change"].as_str().unwrap().to_owned(), line["region_id"].as_u64().unwrap())
    };
    assert_eq!(next().await, ("known".to_owned(), 1));
    assert_eq!(next().await, ("known".to_owned(), 2));
    cluster.create_regions(1, None).await;
    assert_eq!(next().await, ("changed".to_owned(), 3));
}

/// Puts a pair through a router.
async fn put(router: &Router, key: &[u8]) -> Result<(), CallError> {
    let put = async |route: Route| {
        let request = PutRequest { region_id: route.region_id, key: key.to_vec(), value: b"value".to_vec() };
        KeyValueClient::new(channel(&route.node_addr)).put(request).await.map(drop)
    };
    within(LONG, "the put ends before its own deadline", router.call_idempotent(key, LONG * 4, put)).await
}

async fn succeeds(cluster: &Cluster, line: &str) {
    let run = metactl::on(cluster, &format!("{line} --timeout 25s")).await;
    assert_eq!(run.code, 0, "{run:?}");
}

fn frontend(addrs: &[String]) -> MetaClient {
    MetaClient::try_new(MetaClientConfig::new(addrs, Role::Frontend, 0)).unwrap()
}

/// Waits until this replica alone knows the keyspace, with routes that are stale or current.
async fn serves_orders(addr: String, stale: bool) {
    let keyspaces = frontend(&[addr]).keyspaces();
    eventually(LONG, "the replica has the keyspace", async || match keyspaces.show("orders").await {
        Ok(found) if found.routes.len() == 2 && (found.age_ms > 0) == stale => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// Goal: a frontend that starts while etcd is down finds the writers. Method: etcd is stopped; every replica is asked
/// in every way; a replica that is restarted has no routes.
#[tokio::test(flavor = "multi_thread")]
async fn replicas_serve_their_last_routes_while_etcd_is_down() {
    let mut cluster = Cluster::builder().replicas(2).datanodes(1).timing("5s", "3s", "200ms").start().await;
    cluster.connected(&[1]).await;
    succeeds(&cluster, "keyspace create orders --range --at m --wait").await;
    for addr in cluster.addrs() {
        serves_orders(addr, false).await;
    }
    cluster.etcd.as_ref().unwrap().pause_member(0);
    for addr in cluster.addrs() {
        serves_orders(addr.clone(), true).await;
        let mut stream = open(&addr, 1).await.unwrap().remove(0);
        let first = stream.message().await.unwrap().unwrap();
        assert!(first.complete && first.changed.len() == 2 && first.age_ms >= 3_000, "{first:?}");
        assert_eq!(stream.message().await.unwrap_err().code(), Code::Unavailable, "another may be current");
        let listed = metactl::bare(&format!("route list -o json --metasrv {addr}")).await;
        assert!(
            listed.rows()[1]["age_ms"].as_u64() >= Some(3_000) && listed.said.contains(" old"),
            "{listed:?}"
        );
        let located = metactl::bare(&format!("keyspace locate orders tom -o json --metasrv {addr}")).await;
        assert_eq!(located.rows()[0]["region_id"], listed.rows()[1]["region_id"]);
    }
    cluster.replicas[0].kill();
    cluster.start_replica(0);
    cluster.replicas[0].answers().await;
    let refused = open(&cluster.replicas[0].addr(), 1).await.unwrap().remove(0).message().await;
    assert_eq!(refused.unwrap_err().code(), Code::Unavailable);
    let router = frontend(&cluster.addrs()).keyspace("orders", LONG).await.unwrap();
    put(&router, b"tom").await.unwrap();
    cluster.etcd.as_ref().unwrap().resume_member(0);
    serves_orders(cluster.replicas[1].addr(), false).await;
}

/// Goal: clients prefer a current replica to one that is cut off from etcd. Method: a further replica reaches etcd through a relay, which
/// is cut; then a region is split.
#[tokio::test(flavor = "multi_thread")]
async fn a_current_replica_is_preferred_to_a_stale_one() {
    let cluster = Cluster::builder().datanodes(1).timing("10s", "3s", "200ms").start().await;
    cluster.connected(&[1]).await;
    succeeds(&cluster, "keyspace create orders --range --at m --wait").await;
    let relay = Proxy::start(cluster.etcd.as_ref().unwrap().addr(0)).await;
    let mut cut_off = Replica::new("cut-off", vec!["--etcd-endpoints".to_owned(), relay.endpoint()]);
    cut_off.start(cluster.directory());
    serves_orders(cut_off.addr(), false).await;
    relay.forget();
    drop(relay);
    serves_orders(cut_off.addr(), true).await;
    succeeds(&cluster, "keyspace split orders --at t --wait").await;

    let client = frontend(&[cut_off.addr(), cluster.replicas[0].addr()]);
    let found = client.keyspaces().show("orders").await.unwrap();
    assert_eq!((found.routes.len(), found.age_ms), (3, 0));
    for _ in 0..8 {
        client.route_cache(0).wait_for_revision(found.revision, LONG).await.unwrap();
    }
}

/// Goal: a router follows the name of its keyspace. Method: a keyspace of ranges is dropped, and created again with hashes.
#[tokio::test(flavor = "multi_thread")]
async fn a_router_finds_a_keyspace_that_was_created_again() {
    let cluster = Cluster::builder().etcd(0).datanodes(1).timing("5s", "3s", "200ms").start().await;
    cluster.connected(&[1]).await;
    succeeds(&cluster, "keyspace create orders --range --wait").await;
    let router = frontend(&cluster.addrs()).keyspace("orders", LONG).await.unwrap();
    put(&router, b"tom").await.unwrap();
    succeeds(&cluster, "keyspace drop orders --yes").await;
    eventually(LONG, "the route is gone", async || {
        router.locate(b"tom").map_or(Ok(()), |it| Err(it.region_id))
    })
    .await;
    let error = put(&router, b"tom").await.unwrap_err();
    assert!(error.to_string().contains("keyspace orders does not exist"), "{error}");
    succeeds(&cluster, "keyspace create orders --hash --regions 2 --wait").await;
    succeeds(&cluster, "keyspace split orders --at 0x4000000000000000 --wait").await;
    for key in 0..20 {
        put(&router, &[key]).await.unwrap();
    }
}
