//! The sidecar as a program's parent: silence, health checks, signals, planned stops and crash loops.

use std::path::Path;
use std::time::Duration;

use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::http::get;
use metasrv_tests::metactl;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::sidecar::{Sidecar, is_running, late_work, public_addr};
use metasrv_tests::wait::{eventually, throughout};
use rustix::process::Signal;
use serde_json::json;

use super::guarantees::{Verdict, guarantees, require};
use super::healing::{responds, start};
use super::{LONG, ROUTE, Site};

const SINGLETON: &str = "--regions 1 --while-owner --shutdown-timeout 25s";

guarantees! {
    a_singleton_finishes_before_a_move: "--without ProgramStopsFirst";
    a_singleton_finishes_before_its_sidecar_stops: "--without ProgramStopsFirst";
}

/// Waits for the second life of a singleton, and checks that the first has ended by itself before.
async fn has_finished(site: &Site, mut first: Sidecar) -> Verdict {
    let code = first.process.ended(LONG).await.code();
    require(code == Some(7), || format!("exit code {code:?}: {}", first.process.log()))?;
    site.work_above(1).await;
    let lives = site.apps.calls("work");
    require(late_work(&lives).is_empty(), || format!("{lives:?} overlap"))
}

async fn a_singleton_finishes_before_a_move(without: &str) -> Verdict {
    let mut site = Site::start("3s", without).await;
    // This outlasts the lease, the leader's wait for a flush, and the time for which a silent server may live.
    site.apps.set(json!({ "stop_ms": 14_000 }));
    let flags = format!("{SINGLETON} --route /keys/{{key}} --hang-timeout 2s");
    let (first, second) = site.pair(&flags, 1).await;
    responds(&second.addr, "/keys/a", 200, "").await;
    site.metactl(&format!(
        "region migrate {} --to {} --wait --timeout 25s",
        site.work_above(0).await.region(),
        second.id
    ))
    .await;
    has_finished(&site, first).await
}

async fn a_singleton_finishes_before_its_sidecar_stops(without: &str) -> Verdict {
    let mut site = Site::start("3s", without).await;
    site.apps.set(json!({ "stop_ms": 6_000 }));
    let (first, mut second) = site.pair(SINGLETON, 1).await;
    responds(&second.addr, "/any/path", 200, &format!("\"pid\": {},", site.work_above(0).await.pid)).await;
    first.process.signal(Signal::TERM);
    has_finished(&site, first).await?;

    // A lost lease cuts the stop short.
    let life = site.work_above(1).await;
    responds(&second.addr, "/", 200, "").await;
    site.apps.set(json!({ "stop_ms": 20_000 }));
    second.process.signal(Signal::TERM);
    site.apps.call("terminate", LONG, |call| call.pid == life.pid).await.unwrap();
    site.cluster.replicas[0].kill();
    assert_eq!(second.process.ended(LONG).await.code(), Some(137));
    assert!(second.process.log().contains("was about to expire"));
    Ok(())
}

/// Starts a singleton that needs 4 s to stop. Returns the sidecar and its program's pid.
async fn start_slow_singleton(site: &mut Site) -> (Sidecar, u64) {
    site.apps.set(json!({ "stop_ms": 4_000 }));
    let owner = site.apps.start(&format!("{SINGLETON} --node-id 2")).await;
    (owner, site.work_above(0).await.pid)
}

/// Waits for the program after the one with this pid, and checks that their lives do not overlap.
async fn next_life_is_alone(site: &Site, pid: u64) {
    let next = site.apps.call("work", LONG, |life| life.pid != pid).await.unwrap();
    let first = site.apps.call("work", LONG, |life| life.pid == pid).await.unwrap();
    assert!(!is_running(pid) && first.ran_until <= next.began, "{first:?} overlaps {next:?}");
}

/// The lease outlasts the test's deadline, so only the confirmed stop can end the wait.
#[tokio::test(flavor = "multi_thread")]
async fn a_singleton_finishes_before_its_keyspace_opens_again() {
    let mut site = Site::start("60s", "").await;
    let (_owner, pid) = start_slow_singleton(&mut site).await;
    let _spare = site.apps.start(&format!("{SINGLETON} --node-id 1")).await;
    site.metactl("keyspace drop jobs --yes").await;
    site.metactl("keyspace create jobs --hash --regions 1").await;
    next_life_is_alone(&site, pid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_that_creates_a_dropped_keyspace_waits_under_the_next_leader() {
    let builder = Cluster::steady().etcd(1).replicas(2);
    let mut site = Site::on(builder.argument("--region-lease", "8s").start().await, "");
    let (_owner, pid) = start_slow_singleton(&mut site).await;
    site.metactl("keyspace drop jobs --yes").await;
    site.metactl("leader transfer").await;
    let _spare = site.apps.start(&format!("{SINGLETON} --node-id 1")).await;
    next_life_is_alone(&site, pid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_in_its_own_session_gets_sigterm_and_the_program_gets_user_signals() {
    let mut site = Site::start("5s", "--keyspace jobs").await;
    let job = "trap 'sleep 1; echo job finished; exit' TERM; echo job began; while :; do sleep 0.1; done";
    site.apps.write("job.sh", job);
    let cron = "trap 'echo got USR1' USR1; trap 'echo got USR2' USR2; setsid sh job.sh & while :; do sleep 0.1; done";
    let mut sidecar = site.apps.spawn_command(SINGLETON, &["sh", "-c", cron]).process;
    sidecar.wait_for_log("job began").await;
    for (signal, line) in [(Signal::USR1, "got USR1"), (Signal::USR2, "got USR2")] {
        sidecar.signal(signal);
        sidecar.wait_for_log(line).await;
    }
    sidecar.signal(Signal::TERM);
    assert_eq!(sidecar.ended(LONG).await.code(), Some(0), "{}", sidecar.log());
    assert!(sidecar.log().contains("job finished") && !sidecar.log().contains("error:"), "{}", sidecar.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_terminal_does_not_stop_the_application() {
    let directory = tempfile::tempdir().unwrap();
    let line = format!(
        "stty tostop; exec {} sidecar --keyspace jobs --work --metasrv 127.0.0.1:{} -- sh -c 'read line; echo went on'",
        binary("datanode").display(),
        free_port()
    );
    let mut terminal =
        Process::start("terminal", Path::new("script"), ["-qec", &line, "/dev/null"], directory.path());
    terminal.ended(LONG).await;
    assert!(terminal.log().contains("went on"), "{}", terminal.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_computes_after_a_response_lives_and_a_paused_one_dies() {
    let mut site = Site::start("5s", "").await;
    site.apps.set(json!({ "one_thread": true }));
    let mut sidecar = site.apps.start(ROUTE).await;
    responds(&sidecar.addr, "/keys/a/compute", 200, "").await;
    site.apps.call("computed", LONG, |_| true).await.unwrap();
    responds(&sidecar.addr, "/keys/a", 200, "").await;
    sidecar.signal_app(Signal::STOP);
    assert_eq!(sidecar.process.ended(LONG).await.code(), Some(137));
    assert!(!is_running(sidecar.app));
    site.shows("events", "the application was killed, because it did not respond for 5s").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ping_path_decides_whether_a_process_gets_and_keeps_regions() {
    let mut site = Site::start("5s", &format!("--keyspace jobs {ROUTE} --ping-path /healthz")).await;
    let (good, _) = start(&mut site, "", &[]).await;
    site.cluster.all_writable(4, LONG).await;

    site.apps.set(json!({ "sick": ["new"] }));
    let ((public, flag), status) = (public_addr(), format!("127.0.0.1:{}", free_port()));
    let new = site.apps.spawn_command(&format!("{flag} --http-addr {status}"), &["python3", "app.py", "new"]);
    responds(&new.addr, "/keys/a", 200, &good.app.to_string()).await;
    let addr = new.addr.clone();
    let without_key = tokio::spawn(async move { get(&addr, "/other").await });
    new.process.wait_for_log("may still be starting").await;
    assert!(
        new.process.log().contains("/healthz returns status 500")
            && !new.process.log().contains("has joined")
    );
    assert_eq!(get(&status, "/ready").await.unwrap().status, 503);
    assert!(get(&public, "/other").await.is_err(), "the public port is open");

    site.apps.set(json!({}));
    let new = new.joined().await;
    assert_eq!(without_key.await.unwrap().unwrap().status, 200);
    responds(&public, "/other", 200, "").await;
    responds(&status, "/ready", 200, "").await;

    site.metactl(&format!("node drain {} --wait", good.id)).await;
    site.metactl(&format!("node uncordon {}", good.id)).await;
    responds(&public, "/keys/a", 200, &new.app.to_string()).await;
    site.apps.set(json!({ "sick": ["new"] }));
    responds(&status, "/ready", 503, "/healthz returns status 500").await;
    responds(&public, "/keys/a", 200, &good.app.to_string()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_loop_is_never_healthy() {
    let mut site = Site::start("5s", "--keyspace jobs").await;
    for _ in 0..3 {
        let mut sidecar = site.apps.spawn_command(SINGLETON, &["sh", "-c", "sleep 0.3; exit 9"]).process;
        assert_eq!(sidecar.ended(LONG).await.code(), Some(9));
    }
    let _next = site.apps.spawn_command(SINGLETON, &["python3", "app.py"]);
    site.work_above(0).await;
    site.cluster.all_writable(1, LONG).await;
    throughout(Duration::from_secs(2), "status names the loop", async || {
        let run = metactl::on(&site.cluster, "status").await;
        let is_named = ["keyspace jobs", "exit code 9"].iter().all(|it| run.data.contains(it));
        if run.code == 10 && is_named { Ok(()) } else { Err(run.data) }
    })
    .await;
    let gauge = r#"metasrv_crash_loop_exits{exit_code="9",keyspace="jobs"} 3"#;
    responds(&site.cluster.replicas[0].http_addr(), "/metrics", 200, gauge).await;
    site.metactl("keyspace drop jobs --yes").await;
    eventually(LONG, "the loop ends with its keyspace", async || {
        let run = metactl::on(&site.cluster, "status").await;
        if run.data.contains("keeps exiting") || run.data.contains("exit code 9") {
            Err(run.data)
        } else {
            Ok(())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_tell_sidecars_of_one_host_apart() {
    let mut site = Site::start("5s", "--host web-1").await;
    let (public, flag) = public_addr();
    let owner = site.apps.start(&format!("{SINGLETON} --call-timeout 1s {flag}")).await;
    site.work_above(0).await;
    let spare = site.apps.start(SINGLETON).await;
    let name = |sidecar: &Sidecar| format!("jobs@web-1/{:06}", sidecar.id % 1_000_000);
    metactl::on(&site.cluster, "node show jobs@web-1").await.fails(2, &[&name(&owner), &name(&spare)]);
    metactl::on(&site.cluster, "node show jobs@web-2").await.fails(4, &[&name(&owner)]);
    assert_eq!(
        site.metactl(&format!("node show {} -o json", name(&spare))).await.json()["node_id"],
        spare.id
    );
    site.shows("balance show", &format!("keyspace jobs has 1 spare: {}", name(&spare))).await;
    site.shows("events -o json", r#""actor": "jobs@web-1""#).await;
    let split = metactl::on(&site.cluster, "keyspace split jobs --at 0x8000000000000000 --wait").await;
    assert!(format!("{split:?}").contains("cannot be split"), "{split:?}");
    let arguments = ["get", "--keyspace", "jobs", "lobby", "--metasrv", &site.cluster.addrs()[0]];
    let get = tokio::process::Command::new(binary("datanode")).args(arguments).output().await.unwrap();
    assert!(format!("{get:?}").contains("is not a key-value store"), "{get:?}");

    let departed = name(&spare);
    spare.process.terminate(LONG).await;
    site.shows(&format!("events --node {departed}"), &format!("{departed} forgotten")).await;

    // An end user gets no advice for operators.
    site.apps.set(json!({ "stuck_requests": true }));
    responds(&public, "/slow", 504, "the service did not respond").await;
    owner.process.wait_for_log("a request on the public port has failed").await;
}
