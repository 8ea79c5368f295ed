//! Embedded mode: one replica, no election, a store in one file.

use std::time::Duration;

use metasrv_proto::admin::{CreateRegionsRequest, ListRegionsRequest, TransferLeadershipRequest};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::node::{FakeNode, Identity};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::replica::Replica;
use metasrv_tests::small_disk::SmallDisk;
use metasrv_tests::wait::eventually;

const LONG: Duration = Duration::from_secs(30);

async fn embedded(datanodes: usize) -> Cluster {
    Cluster::builder().etcd(0).datanodes(datanodes).timing("2s", "2s", "200ms").start().await
}

async fn granted(node: &mut FakeNode, regions: &[u64]) {
    eventually(LONG, "the regions are granted", async || {
        let mut granted = node.beat().await.map_err(|status| status.to_string())?.granted();
        granted.sort_unstable();
        if granted == regions { Ok(()) } else { Err(format!("{granted:?}")) }
    })
    .await;
}

/// Goal: a restart keeps everything: regions, epochs, nodes, the installation; and it is a new term.
/// Method: killed without warning and started again; then told to end and started again.
#[tokio::test(flavor = "multi_thread")]
async fn a_restart_keeps_the_data() {
    let mut cluster = embedded(0).await;
    let addr = cluster.replicas[0].addr();
    let mut node = FakeNode::new(Identity::datanode(1));
    node.connect(&addr).await.unwrap();
    let ids: Vec<u64> = cluster.create_regions(4, None).await.iter().map(|region| region.region_id).collect();
    granted(&mut node, &ids).await;
    let before = cluster.regions(0).await.unwrap();
    let mut status = cluster.replicas[0].status().await.unwrap();
    assert_eq!((status.role.as_str(), status.term), ("leader", 1));
    assert_ne!(status.installation, 0);

    for graceful in [false, true] {
        if graceful {
            assert!(cluster.replicas[0].terminate(LONG).await.success());
        } else {
            cluster.replicas[0].kill();
        }
        cluster.start_replica(0);
        let leader = cluster.leader_after(status.term).await;
        assert_eq!(leader.term, status.term + 1, "a start is a new term");
        let after = cluster.regions(0).await.unwrap();
        let place = |region: &metasrv_proto::admin::Region| {
            (region.region_id, region.node_id, region.epoch, region.created_at_ms, region.reason.clone())
        };
        assert_eq!(after.iter().map(place).collect::<Vec<_>>(), before.iter().map(place).collect::<Vec<_>>());
        let nodes = cluster.nodes(0).await.unwrap();
        assert_eq!(nodes.len(), 1);
        assert_eq!(nodes[0].addr, node.identity.addr);
        assert_eq!(nodes[0].node_epoch, node.identity.node_epoch);
        let now = cluster.replicas[0].status().await.unwrap();
        assert_eq!(now.installation, status.installation, "it is the same installation");
        status = now;
        // The node goes on where it was: same process, same epochs.
        node.connect(&addr).await.unwrap();
        granted(&mut node, &ids).await;
    }
    let next = cluster.create_regions(1, None).await[0].region_id;
    assert!(!ids.contains(&next), "an id was given twice");
}

/// Goal: the whole system works without etcd. Method: real datanodes, regions, every region writable.
#[tokio::test(flavor = "multi_thread")]
async fn the_whole_system_works_without_etcd() {
    let cluster = embedded(2).await;
    cluster.connected(&[1, 2]).await;
    cluster.create_regions(6, None).await;
    cluster.all_writable(6, LONG).await;
    let ready = cluster.replicas[0].http("/readyz").await.unwrap();
    assert_eq!(ready.status, 200, "{ready}");
    let request = TransferLeadershipRequest::default();
    let refused = cluster.admin().await.transfer_leadership(request).await.expect_err("there is nobody else");
    assert!(!refused.message().is_empty());
    cluster.all_writable(6, LONG).await;
}

/// Goal: two processes never use one store. Method: a second replica on the same directory.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_process_on_the_same_directory_is_refused() {
    let cluster = embedded(0).await;
    let arguments = [
        "serve".to_owned(),
        "--name".to_owned(),
        "second".to_owned(),
        "--grpc-addr".to_owned(),
        format!("127.0.0.1:{}", free_port()),
        "--http-addr".to_owned(),
        format!("127.0.0.1:{}", free_port()),
        "--embedded".to_owned(),
        cluster.directory().join("embedded").display().to_string(),
    ];
    let program = metasrv_tests::binaries::binary("metasrv");
    let mut second = Process::start("second", &program, arguments, cluster.directory());
    let status = second.ended(LONG).await;
    assert!(!status.success(), "it did not say that it failed");
    assert!(second.log().contains("embedded"), "its output does not name the store:\n{}", second.log());
    assert_eq!(cluster.replicas[0].status().await.unwrap().role, "leader", "the first one is not disturbed");
}

/// Goal: a full disk costs writes of metadata for as long as it is full, and nothing else: no restart, no lease, nothing that was
/// acknowledged. Method: a store on a disk of 4 MiB that is filled under a node with regions, and freed.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_is_shown_and_writes_go_on_when_it_has_room() {
    let Some(disk) = SmallDisk::mount(4 << 10).await else { return };
    let mut replica = replica_on(&disk);
    replica.start(disk.path().parent().unwrap());
    replica.answers().await;
    let mut node = FakeNode::new(Identity::datanode(1));
    node.connect(&replica.addr()).await.unwrap();
    let created =
        eventually(LONG, "regions are created", async || create(&replica, &mut node, 4).await).await;
    granted(&mut node, &created).await;

    disk.fill(0);
    let mut known = created.clone();
    eventually(LONG, "a write is refused", async || match create(&replica, &mut node, 100).await {
        Ok(more) => {
            known.extend(more);
            Err("there is still room in the file".to_owned())
        }
        Err(why) => why.contains("out of space").then_some(()).ok_or(why),
    })
    .await;
    eventually(LONG, "probe, metric and status say why", async || {
        let ready = replica.http("/readyz?verbose").await?;
        let full = replica.metric("metasrv_store_out_of_space").await?;
        let found = replica.status().await.map_err(|status| status.to_string())?.conditions;
        let shown = found.iter().any(|it| it.name == "store_failed" && it.what.contains("no space"));
        let says = ready.status == 503 && ready.body.contains("no space");
        if says && full == 1.0 && shown { Ok(()) } else { Err(format!("{full} {found:?} {ready}")) }
    })
    .await;
    for _ in 0..10 {
        assert!(!node.beat().await.unwrap().granted().is_empty(), "leases do not need the disk");
    }

    disk.make_room();
    eventually(LONG, "writes go on by themselves", async || {
        known.extend(create(&replica, &mut node, 1).await?);
        let ready = replica.http("/readyz").await?;
        if ready.status == 200 { Ok(()) } else { Err(ready.to_string()) }
    })
    .await;
    let term = replica.status().await.unwrap().term;
    replica.kill();
    replica.start(disk.path().parent().unwrap());
    replica.answers().await;
    assert!(replica.status().await.unwrap().term > term);
    let mut chunks = replica.admin().list_regions(ListRegionsRequest::default()).await.unwrap().into_inner();
    let mut found = Vec::new();
    while let Some(chunk) = chunks.message().await.unwrap() {
        found.extend(chunk.regions.iter().map(|region| region.region_id));
    }
    known.retain(|region| !found.contains(region));
    assert_eq!(known, Vec::<u64>::new(), "acknowledged, and not there");
}

/// Goal: a start on a full disk ends at once, names the disk, and harms nothing. Method: before the first start, and again with a
/// store on it; room in between.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_on_a_full_disk_ends_and_says_why() {
    let Some(disk) = SmallDisk::mount(4 << 10).await else { return };
    let logs = disk.path().parent().unwrap().to_owned();
    let (mut replica, mut node) = (replica_on(&disk), FakeNode::new(Identity::datanode(1)));
    for _ in 0..2 {
        disk.fill(40);
        replica.start(&logs);
        let mut process = replica.process.take().unwrap();
        let status = process.ended(LONG).await;
        let log = process.log();
        let says = log.contains("no space") && log.contains(&disk.path().display().to_string());
        assert!(status.code() == Some(1) && says, "{status}: {log}");
        disk.make_room();
        replica.start(&logs);
        replica.answers().await;
        node.connect(&replica.addr()).await.unwrap();
        eventually(LONG, "a region is created", async || create(&replica, &mut node, 1).await).await;
        assert!(replica.terminate(LONG).await.success());
    }
}

fn replica_on(disk: &SmallDisk) -> Replica {
    let store = ["--embedded".to_owned(), disk.path().join("store").display().to_string()];
    let mut replica = Replica::new("full", store.to_vec());
    replica.programs = disk.programs();
    replica
}

/// The ids of so many new regions, for a node that is heard.
async fn create(replica: &Replica, node: &mut FakeNode, count: u32) -> Result<Vec<u64>, String> {
    node.beat().await.map_err(|status| status.to_string())?;
    let request =
        CreateRegionsRequest { count, reason: "for a test".to_owned(), ..CreateRegionsRequest::default() };
    let created =
        replica.admin().create_regions(request).await.map_err(|status| status.message().to_owned())?;
    Ok(created.into_inner().regions.iter().map(|region| region.region_id).collect())
}
