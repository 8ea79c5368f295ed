//! `examples/accounts` under faults. In each test, 16 depositors check that no deposit is lost or doubled and that no read is stale.

use metasrv_tests::proxy::Loss;
use metasrv_tests::shard::service::{Depositors, RECOVERY, Service, request};
use metasrv_tests::wait::eventually;
use rustix::process::Signal;

use crate::recovery::{on_store, restore};

/// Waits until a node has ended the database session of a paused node. A lock that timed out would not be logged.
async fn wait_for_eviction(service: &Service) {
    eventually(RECOVERY, "a node terminates the paused node's connection", async || {
        service.nodes.iter().find(|node| node.log().contains("terminated a connection")).ok_or("none has")
    })
    .await;
}

/// Resumes a paused node, and checks that it does not answer from its old state.
async fn resume_and_read(service: &Service, index: usize) {
    // The newest stored deposit may not be acknowledged yet.
    let acknowledged = service.database.number("SELECT balance - 1 FROM accounts WHERE name = 'k15'").await;
    service.nodes[index].signal(Signal::CONT);
    let (code, read) = request(&service.addrs[index], "GET", "/accounts/k15", "").await.unwrap();
    assert!(code == 200 && read.parse::<i64>().unwrap() >= acknowledged, "{code} {read}, not {acknowledged}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kill_and_an_orderly_stop_lose_no_deposit() {
    let mut service = Service::start().await;
    let mut depositors = Depositors::start(&service.addrs).await;
    service.metactl("region migrate 1 --to 3 --wait").await;
    assert!(service.nodes.remove(2).terminate(RECOVERY).await.success());
    service.metactl("wait --for idle").await;
    depositors.progress().await;
    let owner = service.cluster.regions(0).await.unwrap()[0].node_id;
    service.nodes[owner as usize - 1].signal(Signal::KILL);
    depositors.finish(&service.database).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_inside_a_transaction_does_not_hold_up_the_failover() {
    let service = Service::start().await;
    let mut depositors = Depositors::start(&service.addrs[1..]).await;
    // The table lock holds a write inside its transaction until the process is paused.
    let locker = service.database.client().await;
    locker.batch_execute("BEGIN; LOCK accounts").await.unwrap();
    service
        .database
        .wait_for_session("wait_event_type = 'Lock' AND query LIKE 'INSERT INTO accounts%'")
        .await;
    service.nodes[0].signal(Signal::STOP);
    locker.batch_execute("ROLLBACK").await.unwrap();
    depositors.progress().await;
    wait_for_eviction(&service).await;

    resume_and_read(&service, 0).await;
    depositors.finish(&service.database).await;
}

/// Starts to move the region to node 3, and pauses that node in the middle of its load.
async fn pause_during_load(service: &Service) {
    // More rows than the sockets between the server and the node can buffer.
    let fill =
        "INSERT INTO accounts SELECT 'z' || n || repeat('x', 2000), 'z', 1 FROM generate_series(1, 25000) n";
    service.database.execute(fill).await;
    service.proxy.hold_large_chunks();
    service.metactl("region migrate 1 --to 3").await;
    service.database.wait_for_session("wait_event = 'ClientWrite'").await;
    service.nodes[2].signal(Signal::STOP);
    service.proxy.release();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_while_loading_ahead_leaves_the_owner_writing() {
    let service = Service::start().await;
    let mut depositors = Depositors::start(&service.addrs[..2]).await;
    let epoch = async || service.database.number("SELECT max(epoch) FROM metasrv.regions").await;
    let before = epoch().await;
    pause_during_load(&service).await;
    depositors.progress().await;
    assert_eq!(epoch().await, before);
    assert!(service.database.number("SELECT count(*) FROM metasrv.changes").await > 0);
    resume_and_read(&service, 2).await;
    depositors.finish(&service.database).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_while_receiving_rows_does_not_hold_up_the_failover() {
    let service = Service::start().await;
    let mut depositors = Depositors::start(&service.addrs[..2]).await;
    // Without a log, the target loads after the hand-over, and holds the region's lock meanwhile.
    service.database.execute("DELETE FROM metasrv.logs").await;
    pause_during_load(&service).await;
    depositors.progress().await;
    wait_for_eviction(&service).await;
    resume_and_read(&service, 2).await;
    depositors.finish(&service.database).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn splits_moves_and_merges_lose_no_deposit() {
    let service = Service::start().await;
    let mut depositors = Depositors::start(&service.addrs).await;
    for verb in ["split", "merge"] {
        for at in ["k08", "k04", "k12", "k02", "k10", "k14"] {
            service.metactl(&format!("keyspace {verb} accounts --at {at} --wait")).await;
            depositors.progress().await;
        }
        service.metactl("rebalance").await;
        service.metactl("wait --for idle").await;
    }
    depositors.finish(&service.database).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_commits_and_lost_answers_double_no_deposit() {
    let service = Service::start().await;
    let mut depositors = Depositors::start(&service.addrs).await;
    let epoch = async || service.database.number("SELECT max(epoch) FROM metasrv.regions").await;
    let before = epoch().await;
    for loss in [Loss::Answer, Loss::Delayed, Loss::Request].repeat(3) {
        service.proxy.lose_next(b"; COMMIT\0", loss);
        depositors.progress().await;
        assert!(!service.proxy.is_loss_pending());
    }
    assert_eq!(epoch().await, before, "the owner settles each outcome without a failover");
    depositors.finish(&service.database).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_of_postgresql_is_reported_and_loses_no_deposit() {
    let mut service = Service::start().await;
    let mut depositors = Depositors::start(&service.addrs).await;
    service.database.server.restart().unwrap();
    depositors.progress().await;
    service.database.server.crash();
    eventually(RECOVERY, "status reports the outage", async || {
        let status = metasrv_tests::metactl::on(&service.cluster, "status").await;
        if status.code == 0 { Err(status.data) } else { Ok(()) }
    })
    .await;
    service.database.server.restart().unwrap();
    depositors.finish(&service.database).await;
}

/// The owner of the new region is paused during the restore, and wakes up with its old state.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_metasrv_across_a_split_loses_no_deposit() {
    let mut service = Service::start().await;
    let mut depositors = Depositors::start(&service.addrs[..2]).await;
    on_store(&service.cluster, "snapshot save saved").await;
    service.metactl("keyspace split accounts --at k08 --wait").await;
    let regions = service.cluster.regions(0).await.unwrap();
    service
        .metactl(&format!(
            "region migrate {} --to 3 --wait",
            regions.iter().map(|it| it.region_id).max().unwrap()
        ))
        .await;
    depositors.progress().await;

    service.nodes[2].signal(Signal::STOP);
    restore(&mut service.cluster).await;
    depositors.progress().await;
    resume_and_read(&service, 2).await;
    service.metactl("wait --for healthy").await;
    let shown = service.metactl("keyspace show accounts").await;
    assert!(shown.contains("k08"), "the split is adopted: {shown}");
    depositors.finish(&service.database).await;
}
