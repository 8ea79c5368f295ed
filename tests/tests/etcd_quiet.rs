//! An etcd in which nothing happens. Releases differ in what they say then, so these tests run on two of them.

use std::time::Duration;

use metasrv_store::etcd::election::{EtcdElection, KeepAliveResult};
use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::store::{Change, Store as _, Txn};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::etcd::Etcd;
use metasrv_tests::machine;
use metasrv_tests::place::Place;
use metasrv_tests::proxy::Proxy;
use metasrv_tests::space::{self, QUOTA};
use metasrv_tests::wait::{eventually, throughout};

/// What replicas have read again, and why. `quiet` does not count: once after others have written, a list shows that nothing was missed.
async fn restarts(cluster: &Cluster) -> Vec<String> {
    let mut restarts = Vec::new();
    for replica in &cluster.replicas {
        let metrics = replica.metrics().await.unwrap();
        let counted = |line: &&str| {
            ["metasrv_route_board_restarts_total", "metasrv_mirror_restarts_total"]
                .iter()
                .any(|counter| line.starts_with(counter))
                && !line.contains("quiet")
                && !line.ends_with(" 0")
        };
        restarts.extend(metrics.lines().filter(counted).map(|line| format!("{} {line}", replica.name)));
    }
    restarts
}

/// Goal: where nothing is written no replica reads its state again, nor where nothing can be written. Method: three replicas
/// without datanodes, ten seconds in each state.
#[tokio::test(flavor = "multi_thread")]
async fn where_nothing_is_written_nothing_is_read_again() {
    let cluster = Cluster::steady().replicas(3).etcd_arguments(&QUOTA).start().await;
    let etcd = cluster.etcd.as_ref().unwrap();
    let store = space::store(etcd);
    let revision = async || store.list("/metasrv/v1/").await.unwrap().revision;
    for state in ["nothing is written", "nothing can be written"] {
        if state == "nothing can be written" {
            space::fill(etcd).await;
        }
        // Standbys reserve terms at first.
        let mut last = 0;
        eventually(Duration::from_secs(30), "nothing is written any more", async || {
            let before = std::mem::replace(&mut last, revision().await);
            tokio::time::sleep(Duration::from_secs(1)).await;
            if before == revision().await { Ok(()) } else { Err(before) }
        })
        .await;
        let before = restarts(&cluster).await;
        throughout(Duration::from_secs(10), state, async || {
            let now = restarts(&cluster).await;
            if now == before { Ok(()) } else { Err(format!("{now:#?}, and before {before:#?}")) }
        })
        .await;
        assert_eq!(revision().await, last, "{state}");
    }
}

/// Goal: etcd passes the reads on which safety rests through Raft, also while it is full, and creates no revision for them. Method: its count
/// of committed proposals.
#[tokio::test(flavor = "multi_thread")]
async fn reads_are_logged_and_change_nothing() {
    let directory = machine::disks().unwrap();
    let etcd = Etcd::start_at(vec![Place::here()], QUOTA.map(str::to_owned).into(), directory.path()).await;
    let (store, election) = (space::store(&etcd), EtcdElection::new(&etcd.endpoints()).unwrap());
    let proposals = async || -> u64 {
        let metrics = metasrv_tests::http::get(&etcd.addr(0), "/metrics").await.unwrap().body;
        let count =
            metrics.lines().find_map(|line| line.strip_prefix("etcd_server_proposals_committed_total "));
        count.unwrap().parse().unwrap()
    };
    for is_full in [false, true] {
        if is_full {
            space::fill(&etcd).await;
        }
        let (revision, before) = (store.list("/none").await.unwrap().revision, proposals().await);
        assert_eq!(election.read_key("/none").await, Ok(None));
        assert_eq!(store.get("/none").await, Ok(None));
        store.get_together(&["/none"], "/none").await.unwrap();
        assert_eq!(store.list("/none").await.unwrap().revision, revision);
        assert!(proposals().await >= before + 4, "full: {is_full}");
    }
}

/// Goal: on a connection on which nothing is asked nothing is sent: etcd closes it otherwise. Method: a read, and then silence for longer than
/// the time between two pings.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_connection_is_left_alone() {
    let directory = machine::disks().unwrap();
    let etcd = Etcd::start(1, directory.path()).await;
    let relay = Proxy::start(etcd.addr(0)).await;
    let store = EtcdStore::new(&vec![relay.endpoint()]).unwrap();
    store.get("/a").await.unwrap();
    // What belongs to the answer is acknowledged.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let sent = relay.sent();
    throughout(Duration::from_secs(8), "nothing is sent", async || match relay.sent() {
        now if now == sent => Ok(()),
        now => Err(format!("{} bytes were", now - sent)),
    })
    .await;
    store.get("/a").await.unwrap();
}

/// Goal: a leader whose connections the network has forgotten keeps its lease, though there is but one address of etcd. Method: a proxy
/// forgets them three times. The next keep-alive, read and write must each succeed at the first call. The keep-alive has a leader's
/// timeout of half the TTL, which ends before an HTTP/2 ping could detect the loss.
#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_connection_is_replaced_before_a_lease_is_over() {
    let directory = machine::disks().unwrap();
    let etcd = Etcd::start(1, directory.path()).await;
    let relay = Proxy::start(etcd.addr(0)).await;
    let endpoints = vec![relay.endpoint()];
    let (store, election) = (EtcdStore::new(&endpoints).unwrap(), EtcdElection::new(&endpoints).unwrap());
    let (lease, _) = election.grant(Duration::from_secs(10)).await.unwrap();
    for round in 0..3 {
        let change = Change::Put { key: "/a".to_owned(), value: vec![round] };
        store.commit(Txn { compares: vec![], changes: vec![change.clone()] }).await.unwrap();
        relay.forget();
        assert_eq!(
            election.keep_alive_once(lease, Duration::from_secs(5)).await,
            Ok(KeepAliveResult::Renewed)
        );
        assert_eq!(store.get("/a").await.unwrap().map(|record| record.value), Some(vec![round]));

        store.commit(Txn { compares: vec![], changes: vec![change] }).await.unwrap();
    }
}
