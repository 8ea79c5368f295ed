//! An embedder's heartbeat handler, and `metactl node show`, on a real etcd.

use std::time::Duration;

use metasrv_client::{FrontendOptions, FrontendTask, MetaClient};
use metasrv_core::id::{ClusterId, NodeId, NodeKey, Role};
use metasrv_proto::admin::{NodeLeaseRecord, StatsRecord};
use metasrv_report::text::Timestamp;
use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::decode;
use metasrv_store::store::{Change, Store as _, Txn};
use metasrv_tests::binaries::{Programs, binary};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::wait::eventually;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);

/// Goal: the example's handler sees heartbeats under each leader, and its error affects one node. Method: two datanodes, of
/// which one sends a value that is no number.
#[tokio::test(flavor = "multi_thread")]
async fn the_examples_handler_sees_heartbeats_before_and_after_a_change_of_leader() {
    let programs = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(binary("depth-metasrv"), programs.path().join("metasrv")).unwrap();
    let mut cluster = Cluster::steady().replicas(2).programs(&[Programs::at(programs.path())]).start().await;
    let _datanodes = [("1", "42"), ("2", "deep")].map(|(id, depth)| {
        let arguments = [id, &format!("127.0.0.1:{}", free_port()), &cluster.addrs().join(","), depth];
        Process::start(&format!("depth-{id}"), &binary("depth-datanode"), arguments, cluster.directory())
    });
    let mut leader = cluster.leader().await;
    for is_first in [true, false] {
        let replica = cluster.replicas[leader.replica].process();
        let seen = format!("queue depth node=1 term={} depth=42", leader.term);
        let refused = "heartbeat handler QueueDepth: invalid digit found in string";
        let log = replica
            .wait_until_log("both outcomes repeat", |log| {
                log.matches(&seen).count() >= 3 && log.matches(refused).count() >= 2
            })
            .await;
        let mut refusals = log.lines().filter(|line| line.contains("heartbeat refused"));
        assert!(refusals.all(|line| line.contains("datanode-2")), "{log}");
        if is_first {
            cluster.replicas[leader.replica].kill();
            leader = cluster.leader_after(leader.term).await;
        }
    }
}

/// Returns what `node show` prints under `stored`. Fails unless etcd still has that version of each key.
async fn show(cluster: &Cluster, store: &EtcdStore, id: u64) -> Result<Value, String> {
    let stored = metactl::on(cluster, &format!("node show {id} -o json")).await.document()["stored"].take();
    for key in stored["keys"].as_array().ok_or("no records were read")? {
        let name = key["key"].as_str().unwrap();
        let record = store.get(name).await.unwrap().unwrap();
        if key["mod_revision"] != record.mod_revision {
            return Err(format!("{name} has been written again"));
        }
        assert_eq!(key["value_bytes"], record.value.len());
    }
    Ok(stored)
}

fn key_names(stored: &Value) -> Vec<&str> {
    stored["keys"].as_array().unwrap().iter().map(|key| key["key"].as_str().unwrap()).collect()
}

/// Goal: `node show` prints what etcd holds. Method: the datanode is killed, so that its records no longer change. The test
/// reads and decodes them itself.
#[tokio::test(flavor = "multi_thread")]
async fn node_show_prints_the_records_in_etcd() {
    let mut cluster = Cluster::steady().replicas(1).prefix("/shown").datanodes(1).start().await;
    let store = EtcdStore::new(&cluster.etcd.as_ref().unwrap().endpoints()).unwrap();
    let (keys, node) = (Keys::new("/shown"), NodeKey::datanode(ClusterId(0), NodeId(1)));
    cluster.connected(&[1]).await;
    cluster.create_regions(3, None).await;
    assert_eq!(metactl::on(&cluster, "node cordon 1").await.code, 0);
    let read_stats =
        async || store.get(&keys.stats(&node)).await.unwrap().map(|it| decode::<StatsRecord>(&it).unwrap());
    eventually(LIMIT, "a batch has the regions", async || {
        read_stats().await.filter(|it| it.stats.iter().any(|it| !it.regions.is_empty())).ok_or("not yet")
    })
    .await;
    cluster.datanode(1).process.take().unwrap().kill();

    let (stored, lease, stats, text) = eventually(LIMIT, "the records rest", async || {
        let before = show(&cluster, &store, 1).await?;
        let lease: NodeLeaseRecord = decode(&store.get(&keys.lease(&node)).await.unwrap().unwrap()).unwrap();
        let (stats, text) = (read_stats().await.unwrap(), metactl::on(&cluster, "node show 1").await.data);
        let rests = show(&cluster, &store, 1).await? == before;
        rests.then_some((before, lease, stats, text)).ok_or("they have changed".to_owned())
    })
    .await;
    let all = store.list(&keys.all()).await.unwrap().records;
    let mut own: Vec<&str> =
        all.iter().map(|it| &*it.key).filter(|key| key.ends_with(&format!("/{:020}/{:020}", 0, 1))).collect();
    let mut shown = key_names(&stored);
    own.sort_unstable();
    shown.sort_unstable();
    assert_eq!((shown.len(), &shown), (4, &own));
    let served = lease
        .served
        .iter()
        .map(|it| json!({"region_id": it.region_id, "epoch": it.epoch, "position": it.position}));
    let expected = json!({
        "term": lease.term, "addr": lease.addr, "last_activity": Timestamp(lease.last_activity_ms),
        "node_epoch": lease.node_epoch, "version": lease.version, "hostname": lease.hostname, "zone": lease.zone,
        "host": lease.host, "weight": lease.weight, "max_regions": lease.max_regions, "keyspaces": lease.keyspaces,
        "port_answers": lease.port_answers, "port_was_reached": lease.port_was_reached,
        "port_has_tls": lease.port_has_tls, "served": Vec::from_iter(served), "quarantined": [],
    });
    assert_eq!(stored["lease"], expected);
    let heartbeats = stats.stats.iter().map(|stat| {
        let regions = stat.regions.iter().map(|it| {
            json!({
                "region_id": it.region_id, "epoch": it.epoch, "role": (["Leader", "Follower"][it.role as usize]),
                "engine": it.engine, "rcus": it.rcus, "wcus": it.wcus, "approximate_bytes": it.approximate_bytes,
            })
        });
        json!({
            "at": Timestamp(stat.timestamp_ms), "region_count": stat.region_count, "rcus": stat.rcus, "wcus": stat.wcus,
            "approximate_bytes": stat.approximate_bytes, "regions": Vec::from_iter(regions),
            "regions_omitted": stat.regions_omitted,
        })
    });
    let expected =
        json!({"term": stats.term, "node_epoch": stats.node_epoch, "heartbeats": Vec::from_iter(heartbeats)});
    assert_eq!(stored["stats"], expected);
    let times = stats.stats.iter().map(|it| it.timestamp_ms).chain([lease.last_activity_ms]);
    let times = times.map(|at| Timestamp(at).format_exact());
    for part in times.chain(own.iter().map(|key| key.to_string())).chain([lease.node_epoch.to_string()]) {
        assert!(text.contains(&part), "{part} is missing:\n{text}");
    }

    // A frontend has only a lease record.
    let frontend = FrontendTask::start(
        MetaClient::frontend(cluster.addrs()).unwrap(),
        FrontendOptions::new("127.0.0.1:1"),
    )
    .unwrap();
    let id = frontend.registered().await.unwrap();
    let stored = eventually(LIMIT, "the frontend is stored", async || {
        Some(show(&cluster, &store, id).await?)
            .filter(|it| !it["lease"].is_null())
            .ok_or("not yet".to_owned())
    })
    .await;
    assert_eq!(key_names(&stored), [keys.lease(&NodeKey { role: Role::Frontend, id: NodeId(id), ..node })]);
    assert_eq!(stored["lease"]["addr"], "127.0.0.1:1");

    // A damaged record hides no other.
    let damage = Change::Put { key: keys.stats(&node), value: vec![1, 0xff] };
    store.commit(Txn { compares: Vec::new(), changes: vec![damage] }).await.unwrap();
    let stored = show(&cluster, &store, 1).await.unwrap();
    assert!(stored["stats"].is_null() && stored["keys"][2]["error"].is_string(), "{stored}");
    assert_eq!(stored["lease"]["addr"], lease.addr);
}
