//! A leader whose process is gone is replaced at once, by any other replica; one that merely hangs by a majority
//! (`deposition.rs`), and of two replicas by its TTL alone.

use std::time::Duration;

use metasrv_tests::binaries::Programs;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::datanode::Datanode;
use metasrv_tests::fleet::Fleet;
use metasrv_tests::metactl;
use metasrv_tests::wait::{eventually, throughout};
use rustix::process::Signal;

const INTERVAL: Duration = Duration::from_millis(200);

const LONG: Duration = Duration::from_secs(30);

/// Goal: nobody waits for the TTL of a leader that is dead, and nothing but time is saved: every region stays where it
/// is, under its epoch. Method: a TTL of a minute, kill -9 twice; the next leader comes within the test's patience,
/// which is half of that.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_leader_is_replaced_long_before_its_ttl_is_over() {
    let mut cluster = Cluster::builder().replicas(3).timing("60s", "10s", "200ms").start().await;
    let fleet = Fleet::start(1..=4, &cluster.addrs(), INTERVAL);
    cluster.connected(&[1, 2, 3, 4]).await;
    cluster.create_regions(8, None).await;
    let mut leader = cluster.leader().await;
    fleet.wait_leased(2, leader.term).await;
    let before = cluster.regions(leader.replica).await.unwrap();
    for _ in 0..2 {
        cluster.replicas[leader.replica].kill();
        let next = cluster.leader_after(leader.term).await;
        fleet.wait_leased(2, next.term).await;
        let place = |region: &metasrv_proto::admin::Region| (region.region_id, region.node_id, region.epoch);
        let after = cluster.regions(next.replica).await.unwrap();
        assert_eq!(after.iter().map(place).collect::<Vec<_>>(), before.iter().map(place).collect::<Vec<_>>());
        // The new leader still waits for all leases of its predecessor before it moves a region.
        cluster.replicas[next.replica].process().wait_for_log("settled_in=70.1s").await;
        cluster.queue(next).await;
        leader = next;
    }
    assert_eq!(fleet.missed_leases(), 0, "the change took less than a lease");
}

/// Goal: of two replicas neither deposes the other: where the leader hangs, its TTL decides. Method: SIGSTOP for a while
/// that is shorter than the TTL; the same term goes on.
#[tokio::test(flavor = "multi_thread")]
async fn of_two_replicas_neither_deposes_the_other_before_its_ttl_is_over() {
    let cluster = Cluster::builder().replicas(2).timing("60s", "2s", "200ms").start().await;
    let leader = cluster.leader().await;
    cluster.replicas[leader.replica].process().signal(Signal::STOP);
    throughout(Duration::from_secs(4), "nobody else leads", async || {
        let status =
            cluster.replicas[1 - leader.replica].status().await.map_err(|status| status.to_string())?;
        if status.role == "leader" { Err(format!("it leads term {}", status.term)) } else { Ok(()) }
    })
    .await;
    cluster.replicas[leader.replica].process().signal(Signal::CONT);
    assert_eq!(cluster.leader().await, leader);
}

/// Goal: a datanode whose configured replicas are gone survives an outage of the others. Method: it is told of one replica only.
#[tokio::test(flavor = "multi_thread")]
async fn a_datanode_returns_to_replicas_that_it_has_only_learned() {
    let mut cluster = Cluster::builder().replicas(3).timing("2s", "2s", "200ms").start().await;
    let (first, mut datanode) = (cluster.leader().await, Datanode::new(1, Programs::default()));
    datanode.start(&[cluster.replicas[first.replica].addr()], &[], cluster.directory());
    cluster.connected(&[1]).await;
    cluster.create_regions(2, Some(1)).await;
    cluster.all_writable(2, LONG).await;
    cluster.replicas[first.replica].terminate(LONG).await;
    cluster.leader_after(first.term).await;
    cluster.all_writable(2, LONG).await;

    let others = (0..3).filter(|at| *at != first.replica);
    others.clone().for_each(|at| cluster.replicas[at].kill());
    datanode.process().wait_for_log("no metasrv replica could be reached").await;
    others.for_each(|at| cluster.start_replica(at));
    cluster.all_writable(2, LONG).await;
}

/// Goal: an unhealthy cluster does not pass `status` once its leader is gone. Method: leases that outlast the test, so that a
/// replica without the leader's verdict would report `settling`. The leader is killed first, and then etcd.
#[tokio::test(flavor = "multi_thread")]
async fn the_loss_of_the_leader_does_not_improve_the_verdict() {
    let mut cluster = Cluster::builder().replicas(3).datanodes(1).timing("2s", "300s", "200ms").start().await;
    cluster.connected(&[1]).await;
    cluster.create_regions(2, None).await;
    cluster.all_writable(2, LONG).await;
    cluster.datanode(1).process().signal(Signal::KILL);
    let is_unhealthy = async |cluster: &Cluster| {
        let run = metactl::on(cluster, "status").await;
        if run.code == 10 { Ok(run.data) } else { Err(run.data) }
    };
    eventually(LONG, "the cluster is unhealthy", async || is_unhealthy(&cluster).await).await;
    let leader = cluster.leader().await;
    for standby in (0..3).filter(|at| *at != leader.replica) {
        eventually(LONG, "the standby has the leader's verdict", async || {
            let status = cluster.replicas[standby].status().await.map_err(|status| status.to_string())?;
            let verdict = status.assessment.unwrap().verdict;
            if verdict == "unhealthy" { Ok(()) } else { Err(verdict) }
        })
        .await;
    }

    cluster.replicas[leader.replica].kill();
    throughout(Duration::from_secs(3), "it stays unhealthy", async || is_unhealthy(&cluster).await.map(drop))
        .await;
    cluster.leader_after(leader.term).await;
    cluster.etcd.as_mut().unwrap().kill_member(0);
    eventually(LONG, "no replica leads", async || {
        let shown = is_unhealthy(&cluster).await.expect("it stays unhealthy");
        if shown.contains("no replica leads") { Ok(()) } else { Err(shown) }
    })
    .await;
}
