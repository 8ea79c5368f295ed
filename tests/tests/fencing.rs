//! Writes go on without metasrv, where storages refuse older writers. No setting is needed.

use std::time::Duration;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, NodeLeaseRecord, PutRequest};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::{decode, decode_route};
use metasrv_store::store::Store as _;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::fleet::Fleet;
use metasrv_tests::metactl;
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

/// Goal: an outage of the control plane stops no writer and no reader, and moves nothing. Method: the only replica is killed for
/// longer than any lease.
#[tokio::test(flavor = "multi_thread")]
async fn writes_go_on_without_metasrv() {
    let mut cluster = cluster(1, "2s").await;
    let region = cluster.create_regions(1, None).await[0].region_id;
    let addr = cluster.datanode(1).addr();
    put_eventually(&addr, region, "before").await;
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
}

/// Goal: a writer that was replaced without noticing acknowledges no write and serves no stale read. Method: pause the writer until
/// its region has failed over, and then resume it.
#[tokio::test(flavor = "multi_thread")]
async fn who_was_replaced_is_refused_by_the_storage() {
    let mut cluster = cluster(2, "10s").await;
    let region = cluster.create_regions(1, Some(1)).await[0].region_id;
    let (first, second) = (cluster.datanode(1).addr(), cluster.datanode(2).addr());
    put_eventually(&first, region, "old").await;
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
    port_is_known(&cluster).await;
    let leader = cluster.leader().await.replica;
    cluster.datanode(1).process().signal(Signal::KILL);
    cluster.replicas[leader].kill();
    put_eventually(&cluster.datanode(2).addr(), region, "new").await;
}

/// Goal: datanodes without a storage id are admitted beside a storage that fences, and use leases. Method: peers that name none.
#[tokio::test(flavor = "multi_thread")]
async fn a_datanode_without_a_storage_id_uses_leases() {
    let cluster = cluster(1, "10s").await;
    all_have_heard(&cluster).await;
    let _fleet = Fleet::start(7..=7, &cluster.addrs(), Duration::from_millis(200));
    cluster.connected(&[1, 7]).await;
    let shown = metactl::on(&cluster, "fencing show -o json").await.json();
    assert!(shown["fencing_storages"] == 1 && shown["leased_storages"] == 1, "{shown}");
    metactl::on(&cluster, "fencing release typo").await.fails(5, &["metactl fencing show"]);
}

/// Goal: a storage returns to leases once its datanodes have ended, and writes then stop without metasrv. Method: the only
/// datanode is killed, and restarts on its data directory without the declaration.
#[tokio::test(flavor = "multi_thread")]
async fn a_storage_returns_to_leases_when_its_datanodes_have_ended() {
    let mut cluster = cluster(1, "2s").await;
    let region = cluster.create_regions(1, None).await[0].region_id;
    let (addr, metasrv, directory) =
        (cluster.datanode(1).addr(), cluster.addrs(), cluster.directory().to_owned());
    all_have_heard(&cluster).await;
    cluster.datanode(1).process = None;
    cluster.datanode(1).start(&metasrv, &["--keep-to-leases".to_owned()], &directory);
    put_eventually(&addr, region, "leased").await;
    cluster.replicas[0].kill();
    eventually(LONG, "a put is refused", async || match put(&addr, region, "late").await {
        Err(status) if status.code() == Code::FailedPrecondition => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}
