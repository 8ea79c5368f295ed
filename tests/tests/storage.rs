//! Goal: what was acknowledged is never missing: a region has a writer only where its data is, waits visibly where that is nowhere,
//! and an operator can give up what is lost. Method: datanodes whose regions are in directories of their own, killed, wiped and
//! drained; `metactl` as an operator types it.

use std::time::Duration;

use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::datanode::Datanode;
use metasrv_tests::metactl::on;
use metasrv_tests::replica::channel;
use metasrv_tests::wait::{eventually, throughout};

const LONG: Duration = Duration::from_secs(30);

/// Two datanodes, each with its regions in its own directory, and a region on the first one.
async fn apart() -> (Cluster, u64) {
    let mut cluster = Cluster::builder().timing("10s", "2s", "200ms").start().await;
    for id in [1, 2] {
        let programs = cluster.programs[0].clone();
        cluster.datanodes.push(Datanode { is_apart: true, ..Datanode::new(id, programs) });
        cluster.start_datanode(id);
    }
    cluster.connected(&[1, 2]).await;
    let region = cluster.create_regions(1, Some(1)).await.remove(0).region_id;
    cluster.all_writable(1, LONG).await;
    (cluster, region)
}

async fn put(addr: &str, region_id: u64, value: &str) {
    eventually(LONG, "a put is accepted", async || {
        let request = PutRequest { region_id, key: "k".into(), value: value.into() };
        KeyValueClient::new(channel(addr)).put(request).await.map(drop)
    })
    .await;
}

async fn get(addr: &str, region_id: u64) -> Result<Option<Vec<u8>>, tonic::Status> {
    let request = GetRequest { region_id, key: "k".into(), ..GetRequest::default() };
    KeyValueClient::new(channel(addr)).get(request).await.map(|response| response.into_inner().value)
}

/// For longer than a failover takes, the region has no writer, and what an operator looks at says so.
async fn waits(cluster: &Cluster, region: u64) {
    eventually(LONG, "the region has no writer", async || {
        let status = on(cluster, "status").await;
        if status.code == 10 { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    throughout(Duration::from_secs(6), "the region waits", async || {
        let regions = cluster.regions(0).await.map_err(|status| status.to_string())?;
        let stays =
            regions.iter().all(|found| found.region_id != region || (!found.writable && found.node_id == 1));
        if stays { Ok(()) } else { Err(format!("{regions:?}")) }
    })
    .await;
    let why = on(cluster, &format!("why region {region}")).await;
    assert!(why.data.contains("storage") && why.data.contains("#give-up-data"), "{why:?}");
}

#[tokio::test]
async fn a_killed_datanodes_regions_do_not_go_to_who_lacks_their_data() {
    let (mut cluster, region) = apart().await;
    let addr = cluster.datanode(1).addr();
    put(&addr, region, "precious").await;
    drop(cluster.datanode(1).process.take());
    waits(&cluster, region).await;
    cluster.start_datanode(1);
    cluster.all_writable(1, LONG).await;
    assert_eq!(get(&addr, region).await.unwrap().as_deref(), Some(&b"precious"[..]));
    let drain = on(&cluster, "node drain 1 --reason test").await;
    assert!(drain.code == 5 && drain.said.contains("does not have the region's data"), "{drain:?}");
}

#[tokio::test]
async fn what_was_on_a_wiped_disk_is_given_up_by_command_only() {
    let (mut cluster, region) = apart().await;
    let addr = cluster.datanode(1).addr();
    put(&addr, region, "precious").await;
    drop(cluster.datanode(1).process.take());
    std::fs::remove_dir_all(cluster.directory().join("datanode-1")).unwrap();
    cluster.start_datanode(1);
    waits(&cluster, region).await;
    let listed = on(&cluster, "region list -o json").await.rows().remove(0);
    assert_eq!(listed["state"], "without_data", "{listed}");
    let accept = format!("region accept-loss {region} -o json");
    let without_reason = on(&cluster, &accept).await;
    assert_eq!(without_reason.code, 2, "{without_reason:?}");
    let would = on(&cluster, &format!("{accept} --dry-run")).await.rows().remove(0);
    assert_eq!((&would["given_up"], &would["to_node_id"]), (&false.into(), &1.into()), "{would}");
    assert_eq!(would["storage"], listed["storage"]);
    let done = on(&cluster, &format!("{accept} --reason wiped")).await.rows().remove(0);
    assert_eq!(done["given_up"], true, "{done}");
    cluster.all_writable(1, LONG).await;
    assert_eq!(get(&addr, region).await.unwrap(), None);
    put(&addr, region, "new").await;
    let again = on(&cluster, &format!("{accept} --reason twice")).await;
    assert_eq!(again.code, 5, "nothing is lost now: {again:?}");
}

/// Goal: somebody removes the files of one region. It is not opened empty, and begins anew when that is accepted.
#[tokio::test]
async fn a_region_whose_files_are_gone_is_not_opened_empty() {
    let mut cluster = Cluster::builder().datanodes(2).timing("10s", "2s", "200ms").start().await;
    cluster.connected(&[1, 2]).await;
    let region = cluster.create_regions(1, Some(1)).await.remove(0).region_id;
    cluster.all_writable(1, LONG).await;
    put(&cluster.datanode(1).addr(), region, "precious").await;
    drop(cluster.datanode(1).process.take());
    std::fs::remove_dir_all(cluster.directory().join("regions").join(region.to_string())).unwrap();
    eventually(LONG, "the cause is told", async || {
        let why = on(&cluster, &format!("why region {region}")).await;
        if why.data.contains("files") { Ok(()) } else { Err(format!("{why:?}")) }
    })
    .await;
    assert_eq!(on(&cluster, "status").await.code, 10);
    eventually(LONG, "the loss is accepted", async || {
        let done = on(&cluster, &format!("region accept-loss {region} --reason removed")).await;
        if done.code == 0 { Ok(()) } else { Err(format!("{done:?}")) }
    })
    .await;
    cluster.all_writable(1, LONG).await;
}
