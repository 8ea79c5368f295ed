//! Outages that last because an operator or the brake holds failovers.

use std::time::Duration;

use metasrv_core::health_verdict::CauseCode;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::on;
use metasrv_tests::node::{FakeNode, Identity};
use rustix::process::Signal;

use super::screen::{Screen, diagnose, kill, quick, recovers, shell, start};

pub async fn the_holder_of_a_dropped_keyspace_stops(code: CauseCode) {
    let mut cluster = Cluster::builder().etcd(0).timing("5s", "30s", "200ms").datanodes(2).start().await;
    cluster.connected(&[1, 2]).await;
    shell(&cluster, "metactl keyspace create orders --hash --regions 1 --wait").await;
    let holder =
        on(&cluster, "keyspace locate orders zoe -o jsonl").await.json()["node_id"].as_u64().unwrap();
    shell(&cluster, &format!("metactl node cordon {holder}")).await;
    cluster.datanode(holder).process.as_ref().unwrap().signal(Signal::STOP);
    shell(
        &cluster,
        "metactl keyspace drop orders --yes && metactl keyspace create orders --hash --regions 2",
    )
    .await;
    let phrases = [&format!("keyspace orders waits for datanode {holder} to stop"), "without a command"];
    diagnose(&cluster, code, &phrases).await.offers_no_command();
    cluster.datanode(holder).process.as_ref().unwrap().signal(Signal::CONT);
    recovers(&cluster).await;
}

pub async fn a_restart_is_cancelled(code: CauseCode) {
    let mut cluster = start(quick(), 2).await;
    shell(&cluster, "metactl node restarting 1 --for 10m --reason kernel").await;
    kill(&mut cluster, 1);
    let phrases = ["datanode 1 is restarting", "\"kernel\"", "If it will not return soon"];
    diagnose(&cluster, code, &phrases).await.cures_with(&cluster, "metactl node restarting 1 --cancel").await;
}

/// Also checks that `status` names the keys, and that the other commands end with the same cure.
pub async fn paused_failovers_are_resumed(code: CauseCode) {
    let mut cluster = quick().datanodes(2).start().await;
    cluster.connected(&[1, 2]).await;
    shell(&cluster, "metactl keyspace create orders --range --at g --yes --wait").await;
    shell(&cluster, &format!("metactl failover pause --for 5m --reason '{}'", "new switch ".repeat(20)))
        .await;
    let route = on(&cluster, "keyspace locate orders zoe -o jsonl").await.json();
    kill(&mut cluster, route["node_id"].as_u64().unwrap());
    let phrases =
        ["1 of 2 regions has no writer", "orders (keys from g on)", "failovers are paused", "new switch"];
    let screen = diagnose(&cluster, code, &phrases).await;

    let listed = shell(&cluster, "metactl region list --no-writer -o json").await.rows();
    assert_eq!(Vec::from_iter(listed.iter().map(|row| &row["region_id"])), [&route["region_id"]]);
    let why = format!("why region {}", route["region_id"]);
    for line in [why.as_str(), "failover show", "wait --for healthy --timeout 3s", "status 2>&1 | cat"] {
        let other = Screen::after(&cluster, &format!("metactl {line}")).await;
        assert!(other.shows(&["has been silent", "failovers are paused"]), "{line}: {other}");
        assert_eq!(other.command(), screen.command(), "{line}: {other}");
    }
    screen.cures_with(&cluster, "metactl failover resume").await;
}

pub async fn maintenance_and_every_other_obstacle_end_with_one_command(code: CauseCode) {
    let mut cluster = start(quick(), 3).await;
    shell(&cluster, "metactl node cordon 3 && metactl failover pause --for 5m && metactl maintenance on")
        .await;
    [1, 2].into_iter().for_each(|id| kill(&mut cluster, id));
    let phrases =
        ["maintenance mode is on", "are paused", "datanode 3 is cordoned", "If they are really down"];
    let cure = "metactl node uncordon 3 && metactl maintenance off && metactl failover resume --for 10m";
    diagnose(&cluster, code, &phrases).await.cures_with(&cluster, cure).await;
}

/// Also checks that equal faults are one cause, and that a resume without `--for` does not claim success.
pub async fn the_brake_is_overridden(code: CauseCode) {
    let mut cluster = start(quick(), 8).await;
    (1..=7).for_each(|id| kill(&mut cluster, id));
    let phrases = [
        "datanodes 1, 2, 3, 4, 5 and 2 more have been silent",
        "7 of 8 datanodes went silent together",
        "If they are really down",
    ];
    let screen = diagnose(&cluster, code, &phrases).await;
    let status = on(&cluster, "status -o json").await.document();
    assert_eq!(status["causes"][0]["node_ids"], serde_json::json!([1, 2, 3, 4, 5, 6, 7]));

    assert!(Screen::after(&cluster, "metactl failover resume").await.shows(&["failovers are on hold"]));
    let events = shell(&cluster, "metactl events --kind failover_resumed").await.data;
    assert!(events.contains("the brake still holds failovers") && !events.contains("resumed"), "{events}");
    screen.cures_with(&cluster, "metactl failover resume --for 10m").await;
}

/// A new leader waits one lease for a frozen datanode. It must not report that time as settling.
pub async fn an_outage_outlasts_its_leader(code: CauseCode) {
    let mut cluster =
        start(Cluster::builder().on_leases().replicas(2).timing("10s", "10s", "500ms"), 2).await;
    shell(&cluster, "metactl failover pause --for 5m").await;
    cluster.datanode(1).process.as_ref().unwrap().signal(Signal::STOP);
    diagnose(&cluster, CauseCode::FailoverPaused, &["datanode 1"]).await;
    tokio::time::sleep(Duration::from_secs(11)).await;
    shell(&cluster, "metactl leader transfer").await;
    let phrases = ["has not confirmed the writers", "has not recovered from earlier faults"];
    diagnose(&cluster, code, &phrases).await.offers_no_command();
    cluster.datanode(1).process.as_ref().unwrap().signal(Signal::CONT);
    recovers(&cluster).await;
}

/// Every response is late, also that to a probe. `status` answers, and the leader keeps its term and its routes.
pub async fn an_overload_ends(code: CauseCode) {
    let cluster =
        start(Cluster::builder().replicas(3).timing("5s", "2s", "500ms").fault_injection(), 2).await;
    let leader = cluster.leader().await;
    for replica in &cluster.replicas {
        replica.suffer("delay-heartbeats", Duration::from_secs(60)).await;
    }
    let phrases = ["behind its heartbeats", "more CPU time"];
    diagnose(&cluster, code, &phrases).await.offers_no_command();
    cluster.replicas[leader.replica].process().wait_for_log("condition=\"leader_overloaded\"").await;
    for replica in &cluster.replicas {
        replica.suffer("delay-heartbeats", Duration::ZERO).await;
    }
    recovers(&cluster).await;
    assert_eq!(cluster.leader().await, leader);
    let regions = cluster.regions(leader.replica).await.unwrap();
    assert!(regions.iter().all(|region| region.epoch == 1), "{regions:?}");
}

/// A datanode reports a higher term, as it does after a rollback of etcd.
pub async fn unrecorded_leases_expire(code: CauseCode) {
    let cluster = start(Cluster::builder().timing("5s", "2s", "500ms"), 2).await;
    let mut node = FakeNode::new(Identity::datanode(3));
    node.connect(&cluster.replicas[0].addr()).await.unwrap();
    // No lease on a storage that fences is held back, so the region must be on this datanode.
    cluster.create_regions(1, Some(3)).await;
    node.term = 500;
    // The term may end before the response.
    let _ = node.beat().await;
    let leader = cluster.leader_after(500).await;
    node.connect(&cluster.replicas[leader.replica].addr()).await.unwrap();
    let beats = async {
        while node.beat().await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
    };
    let waits = async {
        diagnose(&cluster, code, &["the metadata was restored", "without a command"])
            .await
            .offers_no_command();
        recovers(&cluster).await;
    };
    tokio::select! {
        () = beats => panic!("the stream has ended"),
        () = waits => {}
    }
}
