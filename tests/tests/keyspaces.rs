//! Keyspaces: a key finds its region, whoever is asked, and whatever becomes of its datanode.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use metasrv_client::{CallError, ClientError, MetaClient, MetaClientConfig, Role, Router};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{CreateKeyspaceRequest, GetRequest, PutRequest, SplitRequest};
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::Store as _;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl;
use metasrv_tests::replica::channel;
use metasrv_tests::wait::eventually;
use rustix::process::Signal;

/// A call of a client.
const LIMIT: Duration = Duration::from_secs(20);

const LONG: Duration = Duration::from_secs(30);

async fn cluster(replicas: usize, datanodes: usize) -> (Cluster, MetaClient) {
    let builder = Cluster::builder().replicas(replicas).datanodes(datanodes);
    let cluster = builder.timing("10s", "2s", "500ms").start().await;
    cluster.connected(&Vec::from_iter(1..=u64::try_from(datanodes).unwrap())).await;
    let client = MetaClient::try_new(MetaClientConfig::new(cluster.addrs(), Role::Frontend, 0)).unwrap();
    (cluster, client)
}

fn hashed(name: &str, regions: u32) -> CreateKeyspaceRequest {
    CreateKeyspaceRequest { name: name.to_owned(), hashed: true, regions, ..CreateKeyspaceRequest::default() }
}

async fn put(router: &Router, key: &str, value: &str) -> Result<u64, CallError> {
    let put = async |route: metasrv_client::Route| {
        let request = PutRequest { region_id: route.region_id, key: key.into(), value: value.into() };
        KeyValueClient::new(channel(&route.node_addr))
            .put(request)
            .await
            .map(|answer| answer.into_inner().epoch)
    };
    router.call_idempotent(key.as_bytes(), LIMIT, put).await
}

async fn get(router: &Router, key: &str) -> Option<Vec<u8>> {
    let get = async |route: metasrv_client::Route| {
        let request = GetRequest { region_id: route.region_id, key: key.into(), ..GetRequest::default() };
        KeyValueClient::new(channel(&route.node_addr))
            .get(request)
            .await
            .map(|answer| answer.into_inner().value)
    };
    router.call_idempotent(key.as_bytes(), LIMIT, get).await.unwrap()
}

/// Goal: an engineer who knows no region writes and reads by key, also after the datanode of the key has died. Method: a hash keyspace on three
/// datanodes; each replica is asked where keys are; a datanode is killed.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_finds_its_datanode() {
    let (mut cluster, client) = cluster(2, 3).await;
    let created = client.keyspaces().create(hashed("orders", 12)).await.unwrap().keyspace.unwrap();
    assert_eq!((created.regions, created.hashed, created.incomplete), (12, true, false));
    let router = client.keyspace("orders", LIMIT).await.unwrap();
    let keys: Vec<String> = (0..60).map(|number| format!("user-{number}")).collect();
    for key in &keys {
        put(&router, key, key).await.unwrap();
    }
    let wanted: Vec<Vec<u8>> = keys.iter().map(|key| key.as_bytes().to_vec()).collect();
    let mut used: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for addr in cluster.addrs() {
        let one = MetaClient::try_new(MetaClientConfig::new([addr], Role::Frontend, 0)).unwrap();
        let located = one.keyspaces().locate("orders", wanted.clone()).await.unwrap().routes;
        for (key, route) in keys.iter().zip(located) {
            let known = router.locate(key.as_bytes()).unwrap();
            assert_eq!((known.region_id, known.node_id), (route.region_id, route.node_id), "{key}");
            used.entry(route.node_id).or_default().insert(route.region_id);
        }
    }
    let spread: Vec<usize> = used.values().map(BTreeSet::len).collect();
    assert!(used.len() == 3 && spread.iter().all(|regions| (2..=4).contains(regions)), "{used:?}");
    let victim = router.locate(b"user-0").unwrap();
    cluster.datanode(victim.node_id).process().signal(Signal::KILL);
    put(&router, "user-0", "again").await.unwrap();
    assert!(router.locate(b"user-0").unwrap().epoch > victim.epoch);
    assert_eq!(get(&router, "user-0").await.unwrap(), b"again");
    for key in &keys[1..] {
        assert_eq!(get(&router, key).await.unwrap(), key.as_bytes(), "{key}");
    }
}

/// Goal: keys keep their order in a keyspace of ranges, and a region of it goes only with all others. Method: bounds that are given; what is refused
/// changes nothing.
#[tokio::test(flavor = "multi_thread")]
async fn ranges_are_as_they_were_given_and_go_together() {
    let (cluster, client) = cluster(1, 1).await;
    let bounds = vec![b"g".to_vec(), b"n".to_vec()];
    let request =
        CreateKeyspaceRequest { name: "names".to_owned(), bounds, ..CreateKeyspaceRequest::default() };
    client.keyspaces().create(request.clone()).await.unwrap();
    let router = client.keyspace("names", LIMIT).await.unwrap();
    let region = |key: &str| router.locate(key.as_bytes()).unwrap().region_id;
    assert!(region("a") == region("f") && region("g") == region("m") && region("n") == region("z"));
    assert!(region("a") < region("g") && region("g") < region("n"));
    let store = metasrv_tests::space::store(cluster.etcd.as_ref().unwrap());
    let taken = client.keyspaces().create(request.clone()).await;
    assert!(matches!(taken, Err(ClientError::Refused(_))), "{taken:?}");
    for wrong in [
        CreateKeyspaceRequest { name: "Names".to_owned(), ..request.clone() },
        CreateKeyspaceRequest { name: "others".to_owned(), regions: 9, ..request.clone() },
        CreateKeyspaceRequest {
            name: "others".to_owned(),
            bounds: vec![b"b".to_vec(), b"a".to_vec()],
            ..request
        },
        hashed("others", 10_001),
    ] {
        let refused = client.keyspaces().create(wrong).await;
        assert!(matches!(refused, Err(ClientError::InvalidArgument(_))), "{refused:?}");
    }
    let listed = client.keyspaces().list().await.unwrap().keyspaces;
    assert_eq!(listed.iter().map(|keyspace| keyspace.name.as_str()).collect::<Vec<_>>(), ["names"]);
    let of_it = metasrv_proto::admin::DropRegionRequest { region_id: region("a"), reason: String::new() };
    let refused = client.operations().drop_region(of_it).await.unwrap_err().to_string();
    assert!(refused.contains("metactl keyspace drop names"), "{refused}");
    assert_eq!(client.operations().check_store().await.unwrap().findings, []);
    assert_eq!(client.keyspaces().drop("names", "a test").await.unwrap(), 3);
    assert!(matches!(client.keyspaces().drop("names", "").await, Err(ClientError::NotFound(_))));
    eventually(LONG, "its routes are gone", async || match router.locate(b"a") {
        None => Ok(()),
        Some(route) => Err(format!("{route:?}")),
    })
    .await;
    let keys = Keys::new("/metasrv");
    assert_eq!(store.list(&keys.regions()).await.unwrap().records.len(), 0);
    assert_eq!(store.list(&keys.keyspaces()).await.unwrap().records.len(), 0);
}

/// Goal: an operator creates a keyspace by one line and sees where its keys are; what is wrong has its exit code and changes nothing. Method: the
/// commands of the manual, on three datanodes.
#[tokio::test(flavor = "multi_thread")]
async fn an_operator_creates_a_keyspace_by_one_line() {
    let (cluster, _) = cluster(1, 3).await;
    let run = async |line: &str| metactl::on(&cluster, line).await;
    let created = run("keyspace create orders --hash --regions 48 --reason test --wait -o json").await.json();
    assert_eq!((created["regions"].as_u64(), created["kind"].as_str()), (Some(48), Some("hash")));
    let shown = run("keyspace show orders -o json").await.rows();
    let mut on_node: BTreeMap<u64, usize> = BTreeMap::new();
    for range in &shown {
        *on_node.entry(range["node_id"].as_u64().unwrap()).or_default() += 1;
    }
    assert!(shown.len() == 48 && on_node.values().all(|count| (15..=17).contains(count)), "{on_node:?}");
    assert!(shown[0]["load"].is_u64() && shown[0]["bytes"].is_u64(), "{}", shown[0]);
    let located = run("keyspace locate orders user-17 0x757365722d3137 -o json").await.rows();
    assert_eq!(located[0], located[1], "the same key, written in two ways");
    let store = metasrv_tests::space::store(cluster.etcd.as_ref().unwrap());
    let keys = Keys::new("/metasrv");
    let stored = async || {
        let page = store.list(&keys.regions()).await.unwrap();
        (page.records, store.list(&keys.keyspaces()).await.unwrap().records)
    };
    let before = stored().await;
    for (line, code) in [
        ("keyspace create orders --hash", 5),
        ("keyspace create Orders --hash", 2),
        ("keyspace create others", 2),
        ("keyspace create others --hash --at g", 2),
        ("keyspace create others --hash --regions 0", 2),
        ("keyspace create others --range --at n g", 2),
        ("keyspace create others --range --at 0x0", 2),
        ("keyspace create others --hash --regions 10001", 2),
        ("keyspace create others --range --at g g", 2),
        ("keyspace create others --range --at=", 2),
        (&format!("keyspace create others --range --at {}", "k".repeat(257)), 2),
        ("keyspace create others --hash --zones a,,b", 2),
        ("keyspace create others --hash --zones nowhere", 5),
        ("keyspace split orders --at 0x1234", 2),
        ("keyspace merge orders --at 0x0000000000000001", 4),
        ("keyspace locate others user-17", 4),
        ("keyspace show others", 4),
        ("keyspace drop others --yes", 4),
        ("keyspace drop orders", 2),
    ] {
        let failed = run(line).await;
        assert_eq!(failed.code, code, "{line}: {failed:?}");
    }
    assert_eq!(stored().await, before);
    assert_eq!(run("keyspace drop orders --yes -o json").await.json()["regions"].as_u64(), Some(48));
    assert_eq!(run("keyspace list -o json").await.rows().len(), 0);
    assert_eq!(run("fsck").await.code, 0);
}

/// Goal: an engineer splits and merges regions under writers, and every acknowledged put is found, once, in the region that has its key. Method: two writers
/// while regions are split by a key and by load, merged on one datanode and over two; then a datanode dies.
#[tokio::test(flavor = "multi_thread")]
async fn regions_are_split_and_merged_under_their_writers() {
    let (mut cluster, client) = cluster(1, 2).await;
    let run = async |line: &str| metactl::on(&cluster, line).await;
    assert_eq!(run("keyspace create names --range --wait").await.code, 0);
    let router = client.keyspace("names", LIMIT).await.unwrap();
    let key = |writer: usize, number: usize| format!("{}-{number}", ["c", "k", "s"][(writer + number) % 3]);
    let (over, puts) = (AtomicBool::new(false), AtomicUsize::new(0));
    let write = async |writer: usize| {
        let mut acknowledged = BTreeMap::new();
        for number in 0.. {
            if over.load(Ordering::Relaxed) {
                break;
            }
            let (key, value) =
                (format!("{}-{writer}", key(writer, number % 300)), format!("{writer}/{number}"));
            put(&router, &key, &value).await.unwrap();
            acknowledged.insert(key, value);
            puts.fetch_add(1, Ordering::Relaxed);
        }
        acknowledged
    };
    let change = async || {
        let has_keys = async || (puts.load(Ordering::Relaxed) > 100).then_some(()).ok_or("too few");
        eventually(LONG, "the region has enough keys for a split by load", has_keys).await;
        let split = run("keyspace split names --at k --wait -o json").await.json();
        assert_eq!((split["at"].as_str(), split["epoch"].as_u64()), (Some("k"), Some(2)));
        let by_load = format!("keyspace split names --region {} --wait -o json", split["new_region_id"]);
        let by_load = run(&by_load).await.json();
        assert!(by_load["at"].as_str().unwrap() > "k", "{by_load}");
        assert_eq!(run("keyspace show names -o json").await.rows().len(), 3);
        // Its region is moved to the other datanode first, so that a merge has to bring them together.
        let moved = format!("region migrate {} --wait", by_load["new_region_id"]);
        assert_eq!(run(&moved).await.code, 0);
        let bound = by_load["at"].as_str().unwrap().to_owned();
        let merged = run(&format!("keyspace merge names --at {bound} --wait -o json")).await.json();
        assert_eq!(merged["merged_region_id"], by_load["new_region_id"]);
        // Its life has a beginning and an end.
        let life = run(&format!("history region {} -o json", by_load["new_region_id"])).await.rows();
        let (first, last) = (&life[0], &life[life.len() - 1]);
        assert_eq!(first["began_with"].as_str(), Some("region_created"), "{life:?}");
        assert!(last["until"].is_string(), "{life:?}");
        let merged = run("keyspace merge names --at k --wait -o json").await.json();
        assert_eq!(merged["region_id"], split["region_id"]);
        let split = run("keyspace split names --at s --wait -o json").await.json();
        over.store(true, Ordering::Relaxed);
        split
    };
    let (split, mut acknowledged, others) = tokio::join!(change(), write(0), write(1));
    acknowledged.extend(others);
    assert!(acknowledged.len() > 100, "{}", acknowledged.len());
    let check = async |when: &str| {
        for (key, value) in &acknowledged {
            assert_eq!(get(&router, key).await.as_deref(), Some(value.as_bytes()), "{key} {when}");
        }
    };
    check("after splits and merges").await;
    let store = metasrv_tests::space::store(cluster.etcd.as_ref().unwrap());
    let stored = async || store.list(&Keys::new("/metasrv").regions()).await.unwrap().records;
    let before = stored().await;
    for (line, code) in [
        ("keyspace split names --at s", 5),
        ("keyspace split names", 2),
        ("keyspace split others --at s", 4),
        ("keyspace split names --region 999", 4),
        ("keyspace merge names --at k", 4),
        ("keyspace merge others --at k", 4),
    ] {
        assert_eq!(run(line).await.code, code, "{line}");
    }
    assert_eq!(stored().await, before);
    assert_eq!(run("fsck").await.code, 0);
    let victim = router.locate(b"s-1").unwrap();
    assert_eq!(Some(victim.region_id), split["new_region_id"].as_u64());
    cluster.datanode(victim.node_id).process().signal(Signal::KILL);
    check("after a failover").await;
}

/// Goal: a put that stood still while its region was split and moved is acknowledged to nobody and read by nobody, also where its datanode needs no lease.
/// Method: it stands still after the last look at its right; its datanode is stopped before it hears of the split, and goes on without metasrv.
#[tokio::test(flavor = "multi_thread")]
async fn a_put_from_before_a_split_is_read_by_nobody() {
    let run = async |fencing: &str| {
        let builder = Cluster::steady().datanodes(2).datanode_argument("--failpoint", "put=1*sleep(4000)");
        let mut cluster = if fencing == "on" { builder } else { builder.on_leases() }.start().await;
        cluster.connected(&[1, 2]).await;
        assert_eq!(metactl::on(&cluster, "keyspace create names --range --wait").await.code, 0);
        let client = MetaClient::try_new(MetaClientConfig::new(cluster.addrs(), Role::Frontend, 0)).unwrap();
        let router = client.keyspace("names", LIMIT).await.unwrap();
        let old = router.locate(b"x").unwrap();
        let request = PutRequest { region_id: old.region_id, key: b"x".to_vec(), value: b"late".to_vec() };
        let mut datanode = KeyValueClient::new(channel(&old.node_addr));
        let mut late = tokio::spawn(async move { datanode.put(request).await });
        assert!(tokio::time::timeout(Duration::from_secs(2), &mut late).await.is_err(), "it stands still");
        cluster.datanode(old.node_id).process().signal(Signal::STOP);
        let split =
            SplitRequest { keyspace: "names".to_owned(), at: b"m".to_vec(), ..SplitRequest::default() };
        client.keyspaces().split(split).await.unwrap();
        eventually(LONG, "the new region has moved", async || match router.locate(b"x") {
            Some(route) if route.node_id != old.node_id => Ok(()),
            route => Err(format!("{route:?}")),
        })
        .await;
        put(&router, "y", "new").await.unwrap();
        cluster.replicas[0].kill();
        cluster.datanode(old.node_id).process().signal(Signal::CONT);
        assert!(late.await.unwrap().is_err(), "fencing {fencing}");
        assert_eq!((get(&router, "x").await, get(&router, "y").await), (None, Some(b"new".to_vec())));
    };
    tokio::join!(run("off"), run("on"));
}

/// Goal: the history says why a hot region is not split. Method: all puts go to one key, and its datanode is asked for a bound.
#[tokio::test(flavor = "multi_thread")]
async fn an_event_names_the_share_of_a_hot_key() {
    let (cluster, client) = cluster(1, 1).await;
    client.keyspaces().create(hashed("orders", 1)).await.unwrap();
    let router = client.keyspace("orders", LIMIT).await.unwrap();
    // One put of 64 is sampled, and it takes 16 samples.
    for _ in 0..1_200 {
        put(&router, "hot", "value").await.unwrap();
    }
    let split = format!("keyspace split orders --region {}", router.locate(b"hot").unwrap().region_id);
    metactl::on(&cluster, &split).await.fails(5, &["100 %"]);
    let told = eventually(LONG, "it is told", async || {
        let events = metactl::on(&cluster, "events -o json").await.rows();
        events.into_iter().find(|event| event["kind"] == "region_hot_key").ok_or("not yet")
    });
    assert!(told.await["why"].as_str().unwrap().contains("100 %"));
}
