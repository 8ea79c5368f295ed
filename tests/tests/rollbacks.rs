//! etcd returns to an older copy of its data, and the operator takes no step before the cluster runs again.

use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::on;
use metasrv_tests::object::ledger::Ledger;
use metasrv_tests::wait::{eventually, now};
use rustix::process::Signal;

use crate::object_storage::datanode;
use crate::recovery::{LONG, get, healthy, put, reports, run};

/// Starts datanodes on one directory or bucket, writes to the keyspace `names`, and copies etcd's data.
async fn start(datanodes: u64, is_bucket: bool, bounds: &str) -> Cluster {
    let mut cluster = Cluster::builder().timing("2s", "2s", "200ms").start().await;
    let path = cluster.directory().join("regions").display().to_string();
    let storage =
        if is_bucket { ("DATANODE_STORAGE", format!("file://{path}")) } else { ("DATANODE_SHARED", path) };
    for id in 1..=datanodes {
        cluster.datanodes.push(metasrv_tests::datanode::Datanode::new(id, Default::default()));
        cluster.datanode(id).bucket = vec![(storage.0.to_owned(), storage.1.clone())];
        cluster.start_datanode(id);
    }
    cluster.connected(&Vec::from_iter(1..=datanodes)).await;
    run(&cluster, &format!("keyspace create names --range {bounds} --yes")).await;
    put(&cluster, "ann", "old").await;
    put(&cluster, "tom", "old").await;
    cluster.etcd.as_ref().unwrap().back_up();
    cluster
}

/// Kills the replica and datanode 1, rolls etcd back, and starts both again.
async fn roll_back_everything(cluster: &mut Cluster) {
    cluster.replicas[0].kill();
    cluster.datanode(1).process.take().unwrap().kill();
    cluster.etcd.as_mut().unwrap().roll_back().await;
    cluster.start_replica(0);
    cluster.leader().await;
    cluster.start_datanode(1);
    cluster.connected(&[1]).await;
}

async fn create_and_write(cluster: &Cluster, name: &str) -> Ledger {
    let ledger = Ledger::new(name);
    run(cluster, &format!("keyspace create {name} --hash --regions 2 --yes")).await;
    ledger.write_all(&cluster.addrs()).await.unwrap();
    ledger
}

/// Requires that the keyspace `lost` is reported, keeps its region ids, and comes back whole.
async fn assert_recovered(cluster: &Cluster, lost: Ledger) {
    let other = create_and_write(cluster, "other").await;
    let ids: Vec<u64> = cluster.regions(0).await.unwrap().iter().map(|region| region.region_id).collect();
    assert!(ids.len() == 3 && !ids.contains(&2) && !ids.contains(&3), "{ids:?}");
    let status = reports(cluster, "restore_unconfirmed").await;
    let has_cure = status.data.contains("of keyspace lost") && status.data.contains("metactl recover");
    assert!(status.code == 10 && has_cure, "{status:?}");
    let refused =
        datanode(&[], &format!("get --keyspace lost a --metasrv {}", cluster.addrs().join(","))).await;
    assert!(refused.said.contains("metactl recover"), "{refused:?}");
    run(cluster, "recover --yes").await;
    healthy(cluster).await;
    for ledger in [lost, other] {
        ledger.assert_intact(&cluster.addrs(), now()).await;
    }
    assert_eq!(get(cluster, "tom").await.as_deref(), Some("old"));
    run(cluster, "fsck").await;
}

/// Waits until the leader has dealt with the rollback, and every region has a writer.
async fn settled(cluster: &Cluster) {
    eventually(LONG, "the leader notices the rollback", async || {
        let events = on(cluster, "events --kind recovery_started -o json").await;
        if events.data.contains("rolled back") { Ok(()) } else { Err(format!("{events:?}")) }
    })
    .await;
    healthy(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_is_lost_under_running_processes_is_reported_and_recovered() {
    let mut cluster = start(2, false, "").await;
    let lost = create_and_write(&cluster, "lost").await;
    cluster.etcd.as_mut().unwrap().roll_back().await;
    reports(&cluster, "restore_unconfirmed").await;
    assert_recovered(&cluster, lost).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_no_process_remembers_keeps_its_ids() {
    for is_bucket in [false, true] {
        let mut cluster = start(1, is_bucket, "").await;
        let lost = create_and_write(&cluster, "lost").await;
        roll_back_everything(&mut cluster).await;
        assert_recovered(&cluster, lost).await;
    }
}

/// Goal: no outdated value is read, although each restart raises the epochs of the outdated routes.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_split_or_merge_is_adopted_despite_restarts() {
    for (bounds, change, regions) in [("", "split", 2), ("--at m", "merge", 1)] {
        let mut cluster = start(1, false, bounds).await;
        run(&cluster, &format!("keyspace {change} names --at m")).await;
        put(&cluster, "tom", "new").await;
        roll_back_everything(&mut cluster).await;
        for _ in 0..3 {
            cluster.datanode(1).process.take().unwrap().kill();
            cluster.start_datanode(1);
            cluster.connected(&[1]).await;
        }
        assert_eq!(get(&cluster, "tom").await.as_deref(), Some("new"), "{change}");
        settled(&cluster).await;
        assert_eq!(get(&cluster, "tom").await.as_deref(), Some("new"), "{change}");
        assert_eq!(get(&cluster, "ann").await.as_deref(), Some("old"), "{change}");
        assert_eq!(cluster.regions(0).await.unwrap().len(), regions, "{change}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_epochs_of_a_lost_drain_are_not_issued_again() {
    let mut cluster = start(2, false, "--at m").await;
    run(&cluster, "node drain 1 --wait").await;
    put(&cluster, "tom", "new").await;
    let highest = cluster.regions(0).await.unwrap().iter().map(|region| region.epoch).max().unwrap();
    cluster.etcd.as_mut().unwrap().roll_back().await;
    settled(&cluster).await;
    let regions = cluster.regions(0).await.unwrap();
    assert!(regions.iter().all(|region| region.epoch > highest + 1_000), "{regions:?}");
    assert_eq!(get(&cluster, "tom").await.as_deref(), Some("new"));
}

/// The paused owner is the only process that outlives the rollback, and it has missed the failover.
#[tokio::test(flavor = "multi_thread")]
async fn a_writer_that_a_lost_failover_has_replaced_gets_its_region_back() {
    for is_bucket in [false, true] {
        let mut cluster = start(2, is_bucket, "").await;
        let owner = cluster.regions(0).await.unwrap()[0].node_id;
        cluster.datanode(owner).process().signal(Signal::STOP);
        eventually(LONG, "the region fails over", async || {
            match cluster.regions(0).await.unwrap()[0].node_id {
                node if node == owner => Err("not yet"),
                _ => Ok(()),
            }
        })
        .await;
        put(&cluster, "tom", "new").await;
        cluster.replicas[0].kill();
        cluster.datanode(3 - owner).process.take().unwrap().kill();
        cluster.etcd.as_mut().unwrap().roll_back().await;
        cluster.datanode(owner).process().signal(Signal::CONT);
        cluster.start_replica(0);
        cluster.leader().await;
        assert_eq!(get(&cluster, "tom").await.as_deref(), Some("new"));
        put(&cluster, "tom", "newer").await;
    }
}
