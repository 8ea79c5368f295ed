//! The tools name the hottest key, the ranges that cannot be written, and a proxy that slows failovers.

use std::time::Duration;

use futures_util::future::join_all;
use metasrv_client::{MetaClient, Route};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, ListHotRegionsRequest, PutRequest};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl;
use metasrv_tests::replica::channel;
use metasrv_tests::wait::eventually;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const LIMIT: Duration = Duration::from_secs(30);

async fn start(datanodes: usize) -> Cluster {
    let cluster =
        Cluster::builder().replicas(1).datanodes(datanodes).timing("10s", "2s", "200ms").start().await;
    cluster.connected(&(1..).take(datanodes).collect::<Vec<u64>>()).await;
    cluster
}

/// Writes `key` once, and then reads it up to 100 times a second. Never returns.
async fn keep_reading(client: &MetaClient, keyspace: &str, key: &[u8]) {
    let router = client.keyspace(keyspace, LIMIT).await.unwrap();
    let datanode = KeyValueClient::new(channel(&router.locate(key).unwrap().node_addr));
    let put = async |to: Route| {
        let request = PutRequest { region_id: to.region_id, key: key.to_vec(), value: b"v".to_vec() };
        datanode.clone().put(request).await
    };
    router.call_idempotent(key, LIMIT, put).await.unwrap();
    let mut pace = tokio::time::interval(Duration::from_millis(10));
    loop {
        pace.tick().await;
        let get = async |to: Route| {
            let request = GetRequest { region_id: to.region_id, key: key.to_vec(), ..GetRequest::default() };
            datanode.clone().get(request).await
        };
        router.call_idempotent(key, LIMIT, get).await.unwrap();
    }
}

/// Repeats a command until its JSON output satisfies `is_expected`, and returns that output.
async fn wait_for_json(cluster: &Cluster, line: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    eventually(LIMIT, line, async || {
        let shown = metactl::on(cluster, &format!("{line} -o json")).await.json();
        if is_expected(&shown) { Ok(shown) } else { Err(shown.to_string()) }
    })
    .await
}

/// Repeats a command until its output contains all `parts`.
async fn wait_for_text(cluster: &Cluster, line: &str, parts: &[&str]) {
    eventually(LIMIT, line, async || {
        let shown = metactl::on(cluster, line).await.data;
        if parts.iter().all(|part| shown.contains(part)) { Ok(()) } else { Err(shown) }
    })
    .await;
}

/// Goal: one command names the hottest key, and so does the advice, until its load stops. An event reports it.
/// Method: one key of a hash keyspace is only read, and nobody requests a split.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_only_read_is_named_until_its_load_stops() {
    let cluster = start(2).await;
    metactl::on(&cluster, "keyspace create orders --hash --regions 4 --wait -o json").await.json();
    let client = MetaClient::frontend(cluster.addrs()).unwrap();
    let inspect = async {
        let top = wait_for_json(&cluster, "top", |top| {
            top["hottest_key"]["key"] == "new york" && top["reads_per_second"].as_u64() > Some(0)
        });
        let top = top.await;
        let (key, busiest) = (&top["hottest_key"], &top["hot_regions"][0]);
        assert!(key["keyspace"] == "orders" && key["percent"].as_u64() > Some(90), "{top}");
        assert!(
            key["region_id"] == busiest["region_id"] && busiest["reads_per_second"].as_u64() > Some(0),
            "{top}"
        );
        assert_eq!(top["datanodes"][0]["node_id"], key["node_id"], "datanodes are sorted by load: {top}");
        wait_for_text(&cluster, "top", &["Key 'new york' of keyspace orders", "READS/S"]).await;
        wait_for_text(&cluster, &format!("node show {}", key["node_id"]), &["Busiest regions", "new york"])
            .await;
        wait_for_text(&cluster, "keyspace show orders", &["Key 'new york' of keyspace orders"]).await;
        wait_for_json(&cluster, "keyspace show orders", |rows| {
            rows.as_array().is_some_and(|rows| rows.iter().any(|row| row["hot_key"] == "new york"))
        })
        .await;
        wait_for_text(&cluster, "keyspace advise orders", &["The hottest key is 'new york'"]).await;
        wait_for_text(&cluster, "events -o json", &["region_hot_key", "one key has"]).await;

        let overview = client.overview();
        let request = |keyspace: &str, limit| ListHotRegionsRequest {
            keyspace: keyspace.to_owned(),
            limit,
            ..Default::default()
        };
        let lists = join_all((0..10).map(|_| overview.hot_regions(request("orders", 0)))).await;
        assert!(lists.into_iter().all(|list| list.unwrap()[0].keyspace == "orders"));
        let unknown = overview.hot_regions(request("ordres", 0)).await;
        assert!(matches!(unknown, Err(metasrv_client::ClientError::NotFound(_))), "{unknown:?}");
        let too_many = overview.hot_regions(request("", 21)).await;
        assert!(matches!(too_many, Err(metasrv_client::ClientError::InvalidArgument(_))), "{too_many:?}");
    };
    tokio::select! {
        () = inspect => {}
        () = keep_reading(&client, "orders", b"new york") => {}
    }
    wait_for_json(&cluster, "top", |top| {
        top["hottest_key"].is_null() && top["hot_regions"] == serde_json::json!([])
    })
    .await;
    let events = metactl::on(&cluster, "events -o json").await.rows();
    assert_eq!(events.iter().filter(|event| event["kind"] == "region_hot_key").count(), 1, "{events:?}");
}

/// Goal: one command lists exactly the key ranges that cannot be written. Method: failovers are paused, and one
/// of two datanodes is killed.
#[tokio::test(flavor = "multi_thread")]
async fn the_ranges_without_a_writer_are_listed() {
    let mut cluster = start(2).await;
    metactl::on(&cluster, "keyspace create orders --range --at g --at n --at t --wait -o json").await.json();
    let healthy = metactl::on(&cluster, "region list --no-writer").await;
    assert!(
        healthy.code == 0 && healthy.data.is_empty() && healthy.said.contains("all regions are writable"),
        "{healthy:?}"
    );
    let mistyped = metactl::on(&cluster, "region list --group ordres").await;
    assert!(
        mistyped.code == 0 && mistyped.said.contains("there is no group") && mistyped.said.contains("orders"),
        "{mistyped:?}"
    );

    let all = metactl::on(&cluster, "region list -o json").await.rows();
    let second = all.iter().find(|region| region["start"] == "g").unwrap();
    wait_for_text(&cluster, &format!("region show {}", second["region_id"]), &["orders", "keys from g to n"])
        .await;
    let bounds = |region: &Value| {
        (region["start"].as_str().map(str::to_owned), region["end"].as_str().map(str::to_owned))
    };
    let mut expected: Vec<_> =
        all.iter().filter(|region| region["node_id"] == second["node_id"]).map(bounds).collect();
    expected.sort();
    assert_eq!(expected.len(), 2);
    assert_eq!(metactl::on(&cluster, "failover pause --for 5m").await.code, 0);
    cluster.datanode(second["node_id"].as_u64().unwrap()).process = None;
    wait_for_json(&cluster, "region list --no-writer", |down| {
        down.as_array().unwrap().iter().map(bounds).eq(expected.iter().cloned())
    })
    .await;
}

/// Forwards each connection to `target`, like a TCP proxy. Closes it if `target` refuses.
async fn forward(listener: TcpListener, target: String) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let target = target.clone();
        connections.spawn(async move {
            let mut server = TcpStream::connect(target).await?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
    }
}

/// Goal: `node show` tells a datanode behind a proxy from one that the leader reaches directly. Method:
/// datanode 3 advertises the port of a TCP proxy, and both it and datanode 2 are killed and restarted.
#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_in_front_of_a_datanode_is_reported_after_its_first_exit() {
    let mut cluster = start(3).await;
    let wait_for_probe = async |cluster: &Cluster, node: u64, expected: &str| {
        wait_for_json(cluster, &format!("node show {node}"), |shown| shown["port_probe"] == expected).await
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let flags = ["--advertise-addr".to_owned(), listener.local_addr().unwrap().to_string()];
    let (metasrv, directory) = (cluster.addrs(), cluster.directory().to_owned());
    let mut proxy = JoinSet::new();
    proxy.spawn(forward(listener, cluster.datanode(3).addr()));
    cluster.datanode(3).process = None;
    cluster.datanode(3).start(&metasrv, &flags, &directory);
    wait_for_json(&cluster, "node show 3", |shown| shown["addr"] == flags[1] && shown["connected"] == true)
        .await;
    for node in [2, 3] {
        wait_for_probe(&cluster, node, "responding").await;
    }

    for node in [2, 3] {
        cluster.datanode(node).process = None;
    }
    wait_for_probe(&cluster, 2, "verified").await;
    wait_for_probe(&cluster, 3, "proxied").await;
    cluster.datanode(3).start(&metasrv, &flags, &directory);
    wait_for_json(&cluster, "node show 3", |shown| shown["health"] == "alive").await;
    wait_for_text(&cluster, "node show 3", &["proxied", "Fast failover is off"]).await;
}
