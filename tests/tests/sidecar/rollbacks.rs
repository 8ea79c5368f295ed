//! A singleton never runs twice after etcd was rolled back or restored, and an ordinary restart of the replicas does not
//! stop it for long.

use std::time::Duration;

use metasrv_tests::cluster::Cluster;
use metasrv_tests::datanode::Datanode;
use metasrv_tests::metactl;
use metasrv_tests::sidecar::{Apps, Call, Sidecar};
use serde_json::json;

use super::{LONG, Site};

const SINGLETON: &str = "--regions 1 --while-owner --shutdown-timeout 25s";

/// A deadline beyond the longest hold of these tests.
const HOLD: Duration = Duration::from_secs(90);

/// Starts one replica with leases of this length, on etcd.
async fn start(lease: &str) -> Site {
    let cluster = Cluster::steady().etcd(1).argument("--region-lease", lease).start().await;
    Site { apps: Apps::new(cluster.directory(), ""), cluster }
}

async fn start_singleton(site: &mut Site, id: u64, metasrv: &str) -> Sidecar {
    site.apps.start(&format!("{SINGLETON} --node-id {id} --metasrv {metasrv}")).await
}

/// Waits for a life of the program that begins after `after`.
async fn life_after(site: &Site, after: &Call) -> Call {
    site.apps.call("work", HOLD, |life| life.began > after.began).await.unwrap()
}

/// Waits for the life after `last`, and checks that no two lives overlap.
async fn next_life_is_alone(site: &Site, last: &Call) {
    life_after(site, last).await;
    let mut lives = site.apps.calls("work");
    lives.sort_by(|one, other| one.began.total_cmp(&other.began));
    assert!(lives.array_windows().all(|[one, next]| one.ran_until <= next.began), "{lives:?} overlap");
}

/// After the backup, the region moves to a sidecar that has joined since, and whose program stops slowly.
#[tokio::test(flavor = "multi_thread")]
async fn a_singleton_runs_once_after_a_rollback_under_restarted_replicas() {
    let mut site = start("3s").await;
    let addr = site.cluster.replicas[0].addr();
    let _first = start_singleton(&mut site, 1, &addr).await;
    let life = site.work_above(0).await;
    let _spare = start_singleton(&mut site, 3, &addr).await;
    site.cluster.etcd.as_ref().unwrap().back_up();
    let _second = start_singleton(&mut site, 2, &addr).await;
    site.cluster.replicas[0].terminate(LONG).await;
    site.cluster.replicas[0].set_flag("--region-lease", "8s");
    site.cluster.start_replica(0);
    site.cluster.connected(&[1, 2, 3]).await;
    site.metactl("wait --for healthy --timeout 25s").await;
    site.metactl(&format!("region migrate {} --to 2 --wait --timeout 25s", life.region())).await;
    let moved = site.work_above(life.epoch()).await;
    site.apps.set(json!({ "stop_ms": 20_000 }));

    site.cluster.replicas[0].kill();
    site.cluster.etcd.as_mut().unwrap().roll_back().await;
    site.cluster.replicas[0].set_flag("--region-lease", "3s");
    site.cluster.start_replica(0);
    site.shows("status", "the metadata was restored").await;
    next_life_is_alone(&site, &moved).await;
    assert!(life_after(&site, &moved).await.epoch() > moved.epoch(), "an epoch was issued again");
}

/// The snapshot and the restarted replica have a short lease. Only the sidecar remembers the long one.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_waits_for_a_lease_that_only_datanodes_remember() {
    let mut site = start("3s").await;
    let addr = site.cluster.replicas[0].addr();
    let _worker = site.apps.start(&format!("--regions 1 --work --node-id 1 --metasrv {addr}")).await;
    site.work_above(0).await;
    let store = format!("--etcd-endpoints {}", site.cluster.etcd.as_ref().unwrap().endpoints().join(","));
    let snapshot = site.cluster.directory().join("old.snapshot").display().to_string();
    assert_eq!(metactl::bare(&format!("snapshot save {snapshot} {store}")).await.code, 0);
    site.cluster.replicas[0].terminate(LONG).await;
    site.cluster.replicas[0].set_flag("--region-lease", "70s");
    site.cluster.start_replica(0);
    site.cluster.connected(&[1]).await;
    site.metactl("wait --for healthy --timeout 25s").await;

    site.cluster.replicas[0].kill();
    site.cluster.etcd.as_mut().unwrap().erase().await;
    assert_eq!(metactl::bare(&format!("snapshot restore {snapshot} --yes {store}")).await.code, 0);
    site.cluster.replicas[0].set_flag("--region-lease", "3s");
    site.cluster.start_replica(0);
    // The replica's own settings need less than 30 s.
    site.shows("status", "another 4m").await;
}

/// No process remembers a long lease, so only the operator can name it.
#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_waits_for_as_long_as_the_operator_asks() {
    for is_erased in [true, false] {
        let mut site = start("3s").await;
        let worker = format!("--regions 1 --work --metasrv {}", site.cluster.replicas[0].addr());
        let owner = site.apps.start(&format!("{worker} --node-id 2")).await;
        site.work_above(0).await;
        metactl::on(&site.cluster, "recover --yes --wait 2d").await.fails(2, &["no lease lasts longer"]);
        if is_erased {
            site.cluster.etcd.as_mut().unwrap().erase().await;
            site.shows("status -o json", "metactl recover").await;
        } else {
            // Without an erased store, `recover` needs a storage that can be listed.
            site.cluster.datanodes.push(Datanode::new(1, Default::default()));
            site.cluster.start_datanode(1);
            site.cluster.connected(&[1, 2]).await;
        }
        site.metactl("recover --yes --wait 290s --timeout 90s").await;
        owner.process.kill();
        let _next = site.apps.start(&worker).await;
        // The replica's own settings need less than 30 s.
        site.shows("status", "another 4m").await;
        if !is_erased {
            // The held region is a sidecar's, so no recovery waits for it.
            site.metactl("recover --yes --timeout 90s").await;
        }
    }
}

/// The setting makes the longest wait outlast the test's deadline, so only the roll call can end the hold.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_resumes_after_the_roll_call() {
    let mut site = start("3s").await;
    let addr = site.cluster.replicas[0].addr();
    let worker = format!("--regions 1 --work --metasrv {addr}");
    let _sidecars = (site.apps.start(&worker).await, site.apps.start(&worker).await);
    site.work_above(0).await;
    site.cluster.replicas[0].kill();
    let last = site.apps.call("work", LONG, |call| call.has_ended).await.unwrap();
    site.cluster.replicas[0].set_flag("--region-lease", "60s");
    site.cluster.start_replica(0);
    site.cluster.leader().await;
    site.metactl("wait --for healthy --timeout 25s").await;
    life_after(&site, &last).await;
}
