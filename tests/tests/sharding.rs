//! Regions of keyspaces are split by load, where an operator wants that.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metasrv_client::{MetaClient, MetaClientConfig, Role};
use metasrv_proto::admin::PutRequest;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::Store as _;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl;
use metasrv_tests::replica::channel;
use metasrv_tests::wait::eventually;

/// A call of a client.
const LIMIT: Duration = Duration::from_secs(20);

const LONG: Duration = Duration::from_secs(40);

/// Goal: an operator is told what would be done about a hot region before anything is, and has it done by one line. Method: two datanodes, one region
/// that has all the load, and a leader that looks at loads twice a second.
#[tokio::test(flavor = "multi_thread")]
async fn a_hot_region_is_split_once_that_is_wanted() {
    let builder = Cluster::builder().replicas(1).datanodes(2).argument("--sharding-round", "500ms");
    let cluster = builder.timing("10s", "2s", "200ms").start().await;
    cluster.connected(&[1, 2]).await;
    let run = async |line: &str| metactl::on(&cluster, line).await;
    // A put counts ten, so that a slow machine has enough to do as well.
    let created = run("keyspace create names --range --weight 1000 --wait -o json").await.json();
    assert_eq!((created["auto"].as_str(), created["weight"].as_u64()), (Some("advise"), Some(1_000)));
    let client = MetaClient::try_new(MetaClientConfig::new(cluster.addrs(), Role::Frontend, 0)).unwrap();
    let router = client.keyspace("names", LIMIT).await.unwrap();
    let (over, written) = (AtomicBool::new(false), AtomicU64::new(0));
    let write = async || {
        while !over.load(Ordering::Relaxed) {
            let number = written.fetch_add(1, Ordering::Relaxed);
            // All letters alike, in no order.
            let key = format!("{}{number}", char::from(b'a' + u8::try_from(number * 7 % 26).unwrap()));
            let put = async |route: metasrv_client::Route| {
                let request =
                    PutRequest { region_id: route.region_id, key: key.clone().into(), value: b"v".to_vec() };
                KeyValueClient::new(channel(&route.node_addr)).put(request).await
            };
            router.call_idempotent(key.as_bytes(), LIMIT, put).await.unwrap();
        }
    };
    let store = metasrv_tests::space::store(cluster.etcd.as_ref().unwrap());
    let routes = async || store.list(&Keys::new("/metasrv").regions()).await.unwrap().records;
    let operate = async || {
        let before = routes().await;
        let region = run("keyspace show names -o json").await.rows()[0]["region_id"].clone();
        let advised = eventually(LONG, "a split is advised", async || {
            let advice = run("keyspace advise names -o json").await.rows();
            let split = advice.iter().find(|advice| advice["action"] == "split").cloned();
            split.ok_or_else(|| format!("{advice:?}"))
        });
        let advised = advised.await;
        assert!(advised["region_id"] == region && advised["taken"] == false, "{advised}");
        assert!(advised["load"].as_u64().unwrap() > 100, "{advised}");
        // Some more looks.
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(routes().await, before, "advice changes nothing");
        let set = run("keyspace set names --auto on --reason test -o json").await.json();
        assert_eq!(set["auto"], "on");
        eventually(LONG, "the region is split", async || {
            let regions = run("keyspace show names -o json").await.rows().len();
            if regions > 1 { Ok(()) } else { Err(format!("{regions} region")) }
        })
        .await;
        let events = run("events -o json").await.rows();
        let split = events.iter().find(|event| event["kind"] == "region_split").unwrap();
        assert!(split["why"].as_str().unwrap().contains("by load: the region's load of "), "{split}");
        let console = metasrv_tests::console::Http::at(&cluster.replicas[0].http_addr());
        console
            .until("/events?grouped=true&find=by+load:", |it| {
                it["items"].to_string().contains("by load: the region's load of ")
            })
            .await;
        over.store(true, Ordering::Relaxed);
    };
    tokio::join!(operate(), write(), write(), write(), write());
    for (line, code) in [
        ("keyspace set names", 2),
        ("keyspace set names --weight 0", 2),
        ("keyspace set names --max-bytes 10G", 2),
        ("keyspace set others --auto on", 4),
        ("keyspace advise others", 4),
    ] {
        assert_eq!(run(line).await.code, code, "{line}");
    }
    assert_eq!(run("fsck").await.code, 0);
}

/// Starts one datanode, and a leader that plans twice a second. Creates the keyspace `data` with these flags, and writes the pairs.
async fn filled(flags: &str, pairs: impl Iterator<Item = (String, usize)>) -> Cluster {
    let cluster =
        Cluster::steady().replicas(1).datanodes(1).argument("--sharding-round", "500ms").start().await;
    cluster.connected(&[1]).await;
    metactl::on(&cluster, &format!("keyspace create data {flags} --wait -o json")).await.json();
    let client = MetaClient::try_new(MetaClientConfig::new(cluster.addrs(), Role::Frontend, 0)).unwrap();
    let router = client.keyspace("data", LIMIT).await.unwrap();
    let datanode = KeyValueClient::new(channel(&cluster.datanodes[0].addr()));
    for (key, bytes) in pairs {
        let put = async |route: metasrv_client::Route| {
            let request =
                PutRequest { region_id: route.region_id, key: key.clone().into(), value: vec![7; bytes] };
            datanode.clone().put(request).await
        };
        router.call_idempotent(key.as_bytes(), LIMIT, put).await.unwrap();
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn large_regions_are_split_in_a_hash_keyspace_and_between_long_keys() {
    for (kind, padding) in [("--hash --regions 1", 0), ("--range", 400)] {
        let pairs = (0..30).map(|number| (format!("customer-{number}{}", "x".repeat(padding)), 50_000));
        let cluster = filled(kind, pairs).await;
        metactl::on(&cluster, "keyspace set data --auto on --max-bytes 1MiB -o json").await.json();
        eventually(LONG, "the region is split", async || {
            let regions = metactl::on(&cluster, "keyspace show data -o json").await.rows().len();
            if regions == 2 { Ok(()) } else { Err(format!("{regions} regions")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_large_value_causes_no_split_and_is_reported() {
    let pairs = [("large".to_owned(), 1 << 20)].into_iter();
    let cluster = filled("--hash --regions 1 --auto on --max-bytes 512KiB", pairs).await;
    for (command, expected) in
        [("keyspace advise data", "one key has 100 % of the bytes"), ("status", "sharding_fails")]
    {
        eventually(LONG, "the failure is reported", async || {
            let run = metactl::on(&cluster, command).await;
            if run.code == 0 && run.data.contains(expected) { Ok(()) } else { Err(format!("{run:?}")) }
        })
        .await;
    }
    assert_eq!(metactl::on(&cluster, "keyspace show data -o json").await.rows().len(), 1);
}
