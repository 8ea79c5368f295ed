//! Splits and merges that cannot finish, with real programs on a real etcd.

use metasrv_client::{MetaClient, MetaClientConfig, Role};
use metasrv_proto::admin::{MergeRequest, SplitRequest};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::datanode::Datanode;
use metasrv_tests::metactl::on;
use metasrv_tests::small_disk::SmallDisk;
use metasrv_tests::wait::eventually;
use rustix::process::Signal;

use crate::recovery::{LONG, get, healthy, put, run};

/// Starts one datanode on a disk that has room for the keys from `m` on once, but not twice.
async fn on_a_small_disk(bounds: &str) -> Option<(Cluster, SmallDisk, String)> {
    let disk = SmallDisk::mount(1_024).await?;
    let builder = Cluster::builder().datanode_argument("--shared", &disk.path().display().to_string());
    let mut cluster = builder.timing("10s", "2s", "200ms").start().await;
    cluster.datanodes.push(Datanode { is_apart: true, ..Datanode::new(1, disk.programs()) });
    cluster.start_datanode(1);
    cluster.connected(&[1]).await;
    run(&cluster, &format!("keyspace create names --range {bounds} --yes")).await;
    let value = "v".repeat(100_000);
    for key in ["ann", "t1", "t2", "t3", "t4", "t5", "t6"] {
        put(&cluster, key, &value).await;
    }
    Some((cluster, disk, value))
}

/// Stores a split or merge that the datanode would decline, while the datanode is paused. Waits until its take-over has failed.
async fn force(cluster: &mut Cluster, change: &str) {
    cluster.datanode(1).process().signal(Signal::STOP);
    let config = MetaClientConfig::new(cluster.addrs(), Role::Frontend, 0);
    let keyspaces = MetaClient::try_new(config).unwrap().keyspaces();
    let (keyspace, at) = ("names".to_owned(), b"m".to_vec());
    match change {
        "split" => drop(keyspaces.split(SplitRequest { keyspace, at, ..Default::default() }).await.unwrap()),
        _ => drop(keyspaces.merge(MergeRequest { keyspace, at, ..Default::default() }).await.unwrap()),
    }
    cluster.datanode(1).process().signal(Signal::CONT);
    eventually(LONG, "the take-over fails", async || {
        let regions = cluster.regions(0).await.unwrap();
        if regions.iter().any(|region| !region.failure.is_empty()) {
            Ok(())
        } else {
            Err(format!("{regions:?}"))
        }
    })
    .await;
}

async fn serves_all_keys(cluster: &Cluster, value: &str, regions: usize) {
    cluster.all_writable(regions, LONG).await;
    for key in ["ann", "t1", "t6"] {
        assert_eq!(get(cluster, key).await.as_deref(), Some(value), "{key}");
    }
    put(cluster, "tom", "new").await;
    assert!(run(cluster, "events -o json").await.data.contains("take_over_undone"));
    run(cluster, "fsck").await;
}

/// Goal: a datanode declines a split that does not fit. If the split is stored anyway, a merge at its key undoes it.
#[tokio::test(flavor = "multi_thread")]
async fn a_split_that_does_not_fit_is_declined_or_undone() {
    let Some((mut cluster, _disk, value)) = on_a_small_disk("").await else { return };
    on(&cluster, "keyspace split names --at m").await.fails(5, &["declines to split region 1"]);
    force(&mut cluster, "split").await;
    eventually(LONG, "the split is undone", async || {
        let merged = on(&cluster, "keyspace merge names --at m").await;
        if merged.code == 0 { Ok(()) } else { Err(merged.said) }
    })
    .await;
    serves_all_keys(&cluster, &value, 1).await;
}

/// Goal: the leader undoes a merge that keeps failing, without an operator.
#[tokio::test(flavor = "multi_thread")]
async fn a_merge_that_cannot_finish_is_undone() {
    let Some((mut cluster, _disk, value)) = on_a_small_disk("--at m").await else { return };
    force(&mut cluster, "merge").await;
    serves_all_keys(&cluster, &value, 2).await;
}

/// Goal: one call of `accept-loss` revives a merged region whose files are gone, although two datanodes pass the region back and forth.
#[tokio::test(flavor = "multi_thread")]
async fn one_accept_loss_revives_a_merged_region() {
    let mut cluster = Cluster::builder().datanodes(2).timing("10s", "2s", "200ms").start().await;
    cluster.connected(&[1, 2]).await;
    run(&cluster, "keyspace create names --range --at m --yes").await;
    put(&cluster, "tom", "old").await;
    healthy(&cluster).await;
    run(&cluster, "keyspace merge names --at m").await;
    put(&cluster, "ann", "old").await;
    for node in [1, 2] {
        drop(cluster.datanode(node).process.take());
    }
    for region in ["1", "2"] {
        std::fs::remove_dir_all(cluster.directory().join("regions").join(region)).unwrap();
    }
    for node in [1, 2] {
        cluster.start_datanode(node);
    }
    eventually(LONG, "the region fails to open", async || {
        let regions = cluster.regions(0).await.unwrap();
        if regions.iter().any(|region| !region.failure.is_empty()) {
            Ok(())
        } else {
            Err(format!("{regions:?}"))
        }
    })
    .await;
    run(&cluster, "region accept-loss 1 --reason gone").await;
    healthy(&cluster).await;
    assert_eq!(get(&cluster, "tom").await, None);
    put(&cluster, "tom", "new").await;
}
