//! The health of applications: their calls, their keyspaces, and what each team sees.

use metasrv_tests::cluster::Cluster;
use metasrv_tests::http::get;
use metasrv_tests::metactl;
use metasrv_tests::ports::free_port;
use metasrv_tests::sidecar::{Sidecar, seconds};
use metasrv_tests::wait::eventually;
use serde_json::json;

use super::{LONG, ROUTE, Site, WORK};

/// Starts a sidecar whose application has these knobs. Also returns the address of its `/ready`.
pub(super) async fn start(site: &mut Site, flags: &str, knobs: &[&str]) -> (Sidecar, String) {
    let (addr, command) = (format!("127.0.0.1:{}", free_port()), [&["python3", "app.py"], knobs].concat());
    (site.apps.spawn_command(&format!("{flags} --http-addr {addr}"), &command).joined().await, addr)
}

/// Waits until a GET request has a response with this status and text.
pub(super) async fn responds(addr: &str, path: &str, status: u16, text: &str) {
    eventually(LONG, &format!("{path} returns {status} {text}"), async || {
        let reply = get(addr, path).await?;
        if reply.status == status && reply.body.contains(text) { Ok(()) } else { Err(reply.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_fails_its_trial_is_never_ready_and_loses_the_region() {
    let mut site = Site::start("5s", "--keyspace jobs --work --regions 1").await;
    site.metactl("balance on").await;
    site.apps.set(json!({ "again_ms": 200 }));
    let (good, good_status) = start(&mut site, "", &[]).await;
    responds(&good_status, "/ready", 200, "").await;
    let (bad, bad_status) = start(&mut site, "", &["fails"]).await;
    eventually(LONG, "the region is tried, and returns", async || {
        assert_eq!(get(&bad_status, "/ready").await?.status, 503);
        let mut callers: Vec<u64> = site.apps.calls("work").iter().map(|call| call.pid).collect();
        callers.dedup();
        if callers == [good.app, bad.app, good.app] { Ok(()) } else { Err(format!("{callers:?}")) }
    })
    .await;
    responds(&bad_status, "/ready", 503, "no database").await;
    site.metactl("wait --for healthy --timeout 25s").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_work_call_is_reported() {
    let mut site = Site::start("5s", "--call-timeout 5m").await;
    site.apps.set(json!({ "stuck_epoch": 1 }));
    let _worker = site.apps.start(WORK).await;
    site.shows("status -o json", r#""code": "writes_stuck""#).await;
    site.apps.set(json!({}));
    site.metactl("wait --for healthy --timeout 25s").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_or_misplaced_keyspace_is_reported_only_to_its_team() {
    let mut site = Site::on(Cluster::steady().datanodes(1).start().await, ROUTE);
    site.cluster.connected(&[1]).await;
    site.metactl("keyspace create jobs --hash --regions 2 --wait").await;
    let (jobs, status) = start(&mut site, "--keyspace jobs", &[]).await;
    let _shop = start(&mut site, "--keyspace shop --host web-1", &[]).await;
    responds(&status, "/ready", 503, "another storage").await;
    site.metactl("wait --for healthy --keyspace shop --timeout 25s").await;
    for line in ["status", "status --keyspace jobs"] {
        let run = metactl::on(&site.cluster, line).await;
        assert!(run.code == 10 && run.data.contains("keyspace_misplaced"), "{run:?}");
    }
    for _ in 0..2 {
        site.metactl("keyspace drop jobs --yes").await;
        responds(&status, "/ready", 503, "does not exist").await;
        jobs.process.wait_for_log("keyspace jobs does not exist").await;
        site.shows("status --keyspace jobs", "metactl keyspace create jobs --hash").await;
        site.metactl("keyspace create jobs --hash --regions 2 --wait").await;
        responds(&status, "/ready", 200, "").await;
        responds(&jobs.addr, "/keys/a", 200, "").await;
    }
    jobs.process.terminate(LONG).await;
    site.shows("status --keyspace jobs", "2 of 2 regions have no writer").await;
    assert_eq!(site.metactl("status --keyspace shop -o json").await.json()["regions"], 4);
    metactl::on(&site.cluster, "status --keyspace shpo").await.fails(4, &["shpo"]);
    for line in ["node list", "region list", "events"] {
        site.shows(line, "shop@web-1").await;
    }
    let console = site.cluster.replicas[0].http_addr();
    responds(&console, "/api/v1/overview?snapshot=true", 200, r#""node_name":"shop@web-1""#).await;
}

/// Erases the store, and recovers. With `restarts`, the replica and the sidecar restart first, and fill the empty store.
async fn recovers(etcd_members: usize, datanodes: usize, restarts: bool) {
    let mut site =
        Site::on(Cluster::steady().etcd(etcd_members).datanodes(datanodes).start().await, "--work");
    site.apps.set(json!({ "again_ms": 500 }));
    if datanodes > 0 {
        site.cluster.connected(&[1]).await;
        site.metactl("keyspace create users --hash --regions 2 --wait").await;
    }
    let mut sidecar = site.apps.start(ROUTE).await;
    responds(&sidecar.addr, "/keys/a", 200, "").await;
    if restarts {
        sidecar.process.kill();
        site.cluster.datanode(1).process().signal(rustix::process::Signal::STOP);
        site.cluster.replicas[0].kill();
        let directory = site.cluster.directory().to_owned();
        match &mut site.cluster.etcd {
            Some(etcd) => etcd.erase().await,
            None => std::fs::remove_dir_all(directory.join("embedded")).unwrap(),
        }
        site.cluster.replicas[0].start(&directory);
        sidecar = site.apps.start(ROUTE).await;
        responds(&sidecar.addr, "/keys/a", 200, "").await;
        site.cluster.datanode(1).process().signal(rustix::process::Signal::CONT);
    } else {
        site.cluster.etcd.as_mut().unwrap().erase().await;
    }
    site.shows("status -o json", "metactl recover").await;
    let mut command = metactl::command("recover --yes --timeout 90s");
    let output = command.args(["--metasrv", &site.cluster.addrs().join(",")]).output().await.unwrap();
    assert!(
        output.status.success() && format!("{output:?}").contains("jobs belongs to sidecars"),
        "{output:?}"
    );
    let recovered_at = seconds();
    site.apps.call("work", LONG, |call| call.began > recovered_at).await.unwrap();
    site.cluster.all_writable(4 + 2 * datanodes, LONG).await;
    responds(&sidecar.addr, "/keys/a", 200, "").await;
    site.metactl("wait --for healthy --timeout 25s").await;
    // The first sidecar must follow the routes of the new store.
    let next = site.apps.start(ROUTE).await;
    site.metactl(&format!("node drain {} --wait --timeout 25s", sidecar.id)).await;
    responds(&sidecar.addr, "/keys/a", 200, &next.app.to_string()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn running_sidecars_bring_their_keyspace_back_after_a_recovery() {
    tokio::join!(recovers(1, 1, false), recovers(1, 0, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_works_after_sidecars_have_filled_the_empty_store() {
    tokio::join!(recovers(1, 1, true), recovers(0, 1, true));
}
