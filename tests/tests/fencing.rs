//! Writes go on without metasrv, where storages refuse older writers; and they end with their leases again once that is switched off.

use std::time::Duration;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{FencingRequest, GetRequest, NodeLeaseRecord, PutRequest};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::{decode, decode_route};
use metasrv_store::store::Store as _;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::fleet::Fleet;
use metasrv_tests::metactl;
use metasrv_tests::node::{HeartbeatStream, Identity};
use metasrv_tests::replica::channel;
use metasrv_tests::wait::{eventually, now};
use rustix::process::Signal;
use tonic::{Code, Request, Status};

const LONG: Duration = Duration::from_secs(30);

/// Leases are over after so long.
const LEASE: Duration = Duration::from_secs(2);

async fn cluster(datanodes: u64, leader_lease: &str) -> Cluster {
    let nodes = usize::try_from(datanodes).unwrap();
    let cluster =
        Cluster::builder().replicas(1).datanodes(nodes).timing(leader_lease, "2s", "200ms").start().await;
    cluster.connected(&Vec::from_iter(1..=datanodes)).await;
    cluster
}

/// Switches it, and waits until that is so.
async fn switch(cluster: &Cluster, on: bool) {
    let wanted = if on { "on" } else { "off" };
    let request = FencingRequest { on: Some(on), reason: "a test".to_owned() };
    cluster.operations().await.fencing(request).await.unwrap();
    eventually(LONG, "it is switched", async || {
        let said = cluster.operations().await.fencing(FencingRequest::default()).await.unwrap().into_inner();
        if said.state == wanted { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

/// Waits until every datanode writes past its leases.
async fn all_have_heard(cluster: &Cluster) {
    for datanode in &cluster.datanodes {
        datanode.process().wait_for_log("until_refused=true").await;
    }
}

async fn put(addr: &str, region_id: u64, value: &str) -> Result<(), Status> {
    let mut request = Request::new(PutRequest { region_id, key: "key".into(), value: value.into() });
    request.set_timeout(LONG);
    KeyValueClient::new(channel(addr)).put(request).await.map(drop)
}

async fn get(addr: &str, region_id: u64) -> Result<Option<Vec<u8>>, Status> {
    let mut request = Request::new(GetRequest { region_id, key: "key".into(), ..GetRequest::default() });
    request.set_timeout(LONG);
    KeyValueClient::new(channel(addr)).get(request).await.map(|response| response.into_inner().value)
}

async fn put_eventually(addr: &str, region: u64, value: &str) {
    eventually(LONG, "a put is accepted", async || put(addr, region, value).await).await;
}

/// Goal: an outage of the control plane stops no writer and no reader, and moves nothing; switched off, leases protect again. Method: the only replica
/// is killed for longer than any lease, with fencing on and off.
#[tokio::test(flavor = "multi_thread")]
async fn writes_go_on_without_metasrv() {
    let mut cluster = cluster(1, "2s").await;
    let region = cluster.create_regions(1, None).await[0].region_id;
    let addr = cluster.datanode(1).addr();
    put_eventually(&addr, region, "before").await;
    switch(&cluster, true).await;
    all_have_heard(&cluster).await;
    cluster.replicas[0].kill();
    let killed = now();
    while now().since(killed) < 2 * LEASE {
        put(&addr, region, "meanwhile").await.unwrap();
        assert_eq!(get(&addr, region).await.unwrap().unwrap(), b"meanwhile");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let mut health = std::process::Command::new(metasrv_tests::binaries::binary("datanode"));
    let health = health.args(["health", "-v", "--grpc-addr", &addr]).output().unwrap();
    let said = String::from_utf8_lossy(&health.stdout);
    assert!(health.status.success() && said.contains("1 of them writable"), "{said}");
    assert!(said.contains(&format!("older writers: {region}\n")), "{said}");
    cluster.start_replica(0);
    cluster.all_writable(1, LONG).await;
    switch(&cluster, false).await;
    cluster.replicas[0].kill();
    eventually(LONG, "a put is refused", async || match put(&addr, region, "late").await {
        Err(status) if status.code() == Code::FailedPrecondition => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// Goal: a writer that was replaced without noticing acknowledges no write and serves no stale read. Method: pause the writer until
/// its region has failed over, and then resume it.
#[tokio::test(flavor = "multi_thread")]
async fn who_was_replaced_is_refused_by_the_storage() {
    let mut cluster = cluster(2, "10s").await;
    let region = cluster.create_regions(1, Some(1)).await[0].region_id;
    let (first, second) = (cluster.datanode(1).addr(), cluster.datanode(2).addr());
    put_eventually(&first, region, "old").await;
    switch(&cluster, true).await;
    all_have_heard(&cluster).await;
    cluster.datanode(1).process().signal(Signal::STOP);
    put_eventually(&second, region, "new").await;
    // Without metasrv, nobody but the storage can tell it.
    cluster.replicas[0].kill();
    cluster.datanode(1).process().signal(Signal::CONT);
    for _ in 0..20 {
        assert!(put(&first, region, "stale").await.is_err());
        assert!(get(&first, region).await.is_err());
        assert_eq!(get(&second, region).await.unwrap().unwrap(), b"new");
    }
}

/// Goal: a region that moves never waits for etcd, so that no outage of etcd finds it without a writer. Method: each write of the leader takes 300 ms;
/// when the source refuses its first put, the store has the new route already.
#[tokio::test(flavor = "multi_thread")]
async fn a_source_writes_until_the_new_route_is_stored() {
    let mut cluster = Cluster::steady().datanodes(2).fault_injection().start().await;
    cluster.connected(&[1, 2]).await;
    let region = cluster.create_regions(1, Some(1)).await[0].region_id;
    let (source, target) = (cluster.datanode(1).addr(), cluster.datanode(2).addr());
    put_eventually(&source, region, "0").await;
    switch(&cluster, true).await;
    all_have_heard(&cluster).await;
    let store = metasrv_tests::space::store(cluster.etcd.as_ref().unwrap());
    cluster.replicas[0].suffer("hold-writes", Duration::from_millis(300)).await;
    let write = async {
        let mut acknowledged = 0_u64;
        while put(&source, region, &(acknowledged + 1).to_string()).await.is_ok() {
            acknowledged += 1;
        }
        let route = store.get(&Keys::new("/metasrv").region(RegionId(region))).await.unwrap().unwrap();
        assert_eq!(decode_route(&route).unwrap().node_id, 2);
        acknowledged
    };
    let migrate = async {
        metactl::on(&cluster, &format!("region migrate {region} --to 2 --wait -o json")).await.json()
    };
    let (acknowledged, _) = tokio::join!(write, migrate);
    let found = String::from_utf8(get(&target, region).await.unwrap().unwrap()).unwrap();
    assert!(found.parse::<u64>().unwrap() >= acknowledged, "{found} of {acknowledged}");
    put(&target, region, "there").await.unwrap();
}

/// Goal: a datanode that does not hear of a drop acknowledges nothing afterwards. Method: it stands still while its region is dropped, and metasrv is gone
/// when it goes on.
#[tokio::test(flavor = "multi_thread")]
async fn the_storage_refuses_the_writer_of_a_dropped_region() {
    let mut cluster = Cluster::builder().datanodes(2).timing("10s", "120s", "200ms").start().await;
    cluster.connected(&[1, 2]).await;
    let region = cluster.create_regions(1, Some(1)).await[0].region_id;
    let addr = cluster.datanode(1).addr();
    put_eventually(&addr, region, "before").await;
    switch(&cluster, true).await;
    all_have_heard(&cluster).await;
    cluster.datanode(1).process().signal(Signal::STOP);
    metactl::on(&cluster, &format!("region drop {region} --yes -o json")).await.json();
    cluster.replicas[0].kill();
    cluster.datanode(1).process().signal(Signal::CONT);
    assert_eq!(put(&addr, region, "late").await.unwrap_err().code(), Code::FailedPrecondition);
}

/// Waits until it is stored that the port of datanode 1 answers.
async fn port_is_known(cluster: &Cluster) {
    let store = metasrv_tests::space::store(cluster.etcd.as_ref().unwrap());
    let key = Keys::new("/metasrv").lease(&NodeKey::datanode(ClusterId(0), NodeId(1)));
    eventually(LONG, "its port is known", async || {
        let stored = store.get(&key).await.unwrap().ok_or("no record")?;
        let lease: NodeLeaseRecord = decode(&stored).unwrap();
        if lease.port_answers { Ok(()) } else { Err("not yet") }
    })
    .await;
}

/// Goal: nobody waits for the leases of a datanode that has ended, where its storage refuses it. Method: leases that outlast the test; a datanode is
/// killed once its port is known to answer.
#[tokio::test(flavor = "multi_thread")]
async fn a_closed_port_ends_the_waiting() {
    let mut cluster =
        Cluster::builder().replicas(1).datanodes(2).timing("10s", "120s", "200ms").start().await;
    cluster.connected(&[1, 2]).await;
    let region = cluster.create_regions(1, Some(1)).await[0].region_id;
    put_eventually(&cluster.datanode(1).addr(), region, "old").await;
    switch(&cluster, true).await;
    port_is_known(&cluster).await;
    cluster.datanode(1).process().signal(Signal::KILL);
    put_eventually(&cluster.datanode(2).addr(), region, "new").await;
    cluster.replicas[0].process().wait_for_log("its port refuses connections").await;
}

/// Goal: the same where the leader ends together with the datanode. Method: the next leader knows from the store alone that the port had answered.
#[tokio::test(flavor = "multi_thread")]
async fn a_closed_port_ends_the_waiting_also_for_the_next_leader() {
    let mut cluster =
        Cluster::builder().replicas(2).datanodes(2).timing("10s", "120s", "200ms").start().await;
    cluster.connected(&[1, 2]).await;
    let region = cluster.create_regions(1, Some(1)).await[0].region_id;
    put_eventually(&cluster.datanode(1).addr(), region, "old").await;
    switch(&cluster, true).await;
    port_is_known(&cluster).await;
    let leader = cluster.leader().await.replica;
    cluster.datanode(1).process().signal(Signal::KILL);
    cluster.replicas[leader].kill();
    put_eventually(&cluster.datanode(2).addr(), region, "new").await;
}

/// Goal: it is not switched on where a datanode could not be refused, and no such datanode is admitted afterwards. Method: peers that name no storage.
#[tokio::test(flavor = "multi_thread")]
async fn a_datanode_without_such_a_storage_keeps_it_off_or_stays_out() {
    let cluster = cluster(1, "10s").await;
    let fleet = Fleet::start(7..=7, &cluster.addrs(), Duration::from_millis(200));
    cluster.connected(&[1, 7]).await;
    let on = FencingRequest { on: Some(true), reason: String::new() };
    let refused = cluster.operations().await.fencing(on).await.unwrap_err();
    assert!(refused.message().contains("datanode") && refused.message().contains('7'), "{refused:?}");
    drop(fleet);
    cluster.connected(&[1]).await;
    switch(&cluster, true).await;
    let mut stream =
        HeartbeatStream::open(&cluster.addrs()[0], Identity::datanode(8).request()).await.unwrap();
    let refused = stream.next().await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");
    assert!(refused.message().contains("metactl fencing off"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_predicts_the_switch_and_show_names_the_gain() {
    let cluster = cluster(1, "10s").await;
    let fleet = Fleet::start(7..=7, &cluster.addrs(), Duration::from_millis(200));
    cluster.connected(&[1, 7]).await;
    metactl::on(&cluster, "fencing on --dry-run").await.fails(5, &["would be refused", "datanode 7"]);
    assert!(!metactl::on(&cluster, "fencing show").await.data.contains("metactl fencing on"));
    drop(fleet);
    cluster.connected(&[1]).await;
    eventually(LONG, "`fencing show` offers the switch", async || {
        let shown = metactl::on(&cluster, "fencing show").await.data;
        if shown.contains("after 2s") && shown.contains("metactl fencing on") { Ok(()) } else { Err(shown) }
    })
    .await;
    for (before, wanted) in [("off", "on"), ("on", "off")] {
        let plan = metactl::on(&cluster, &format!("fencing {wanted} --dry-run -o json")).await.json();
        let would = plan["would"].as_str().unwrap();
        assert!(would.starts_with(&format!("switch fencing mode {wanted}:")), "{would}");
        assert_eq!(metactl::on(&cluster, "fencing show -o json").await.json()["state"], before);
        switch(&cluster, wanted == "on").await;
    }
}

/// Each command returns once the datanode has applied it, so the replica may die at once.
#[tokio::test(flavor = "multi_thread")]
async fn a_switch_is_in_force_when_metactl_reports_it() {
    let mut cluster = Cluster::builder().replicas(1).datanodes(1).timing("10s", "3s", "1s").start().await;
    cluster.connected(&[1]).await;
    let region = cluster.create_regions(1, None).await[0].region_id;
    let addr = cluster.datanode(1).addr();
    put_eventually(&addr, region, "before").await;
    let on = metactl::on(&cluster, "fencing on -o json").await.json();
    assert_eq!(on["waits_for"], serde_json::json!([]));
    // While the replica is paused, the datanode can learn nothing new.
    cluster.replicas[0].process().signal(Signal::STOP);
    all_have_heard(&cluster).await;
    cluster.replicas[0].process().signal(Signal::CONT);
    assert_eq!(metactl::on(&cluster, "fencing off -o json").await.json()["state"], "off");
    cluster.replicas[0].kill();
    eventually(LONG, "a put is refused", async || match put(&addr, region, "late").await {
        Err(status) if status.code() == Code::FailedPrecondition => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}
