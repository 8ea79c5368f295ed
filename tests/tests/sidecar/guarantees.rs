//! The first twelve guarantees of docs/reference/sidecar.md. Each scenario returns an error if its guarantee is violated, and
//! panics for any other failure. The module `soak` runs each without its rule, and expects the error.

use std::time::Duration;

use metasrv_tests::http::{Client, get};
use metasrv_tests::shard::database::Database;
use metasrv_tests::sidecar::{Apps, Call, RECIPE, is_running, late_work, seconds};
use metasrv_tests::wait::{eventually, now};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{LONG, ROUTE, Site, WORK};

pub(super) type Verdict = Result<(), String>;

macro_rules! guarantees {
    ($($scenario:ident: $($without:literal),+;)*) => {
        mod holds {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $scenario() {
                super::$scenario("").await.unwrap();
            })*
        }

        mod soak {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $scenario() {
                for without in [$($without),+] {
                    let violation = super::$scenario(without).await.expect_err(without);
                    eprintln!("{without}: {violation}");
                }
            })*
        }
    };
}
pub(super) use guarantees;

guarantees! {
    a_move_waits_for_the_work_call: "--without HandOverWaitsForWork";
    a_work_call_that_outlasts_a_move_kills_the_application: "--without LateWorkKills";
    the_failover_of_a_killed_application_waits_for_no_lease: "--without ExitIsCertified";
    a_paused_application_is_killed: "--without HungAppIsKilled";
    the_application_dies_with_its_sidecar: "--without AppEndsWithSidecar";
    the_worker_of_a_paused_sidecar_is_killed: "--without WatchdogKeepsDeadlines";
    work_stops_and_resumes_with_metasrv: "--without WorkNeedsMargin", "--without WorkNeedsLease";
    each_epoch_of_a_key_is_higher_and_begins_with_open: "--without EachEpochOpens";
    a_stop_moves_the_regions_first_and_fails_no_request: "--without RegionsLeaveFirst";
    a_request_whose_response_is_lost_is_not_repeated: "--without LostResponseIsFinal";
    a_client_reaches_no_hook_and_sets_no_header: "--without HooksAreHidden", "--without HeadersAreRemoved";
    the_recipe_loses_no_write_under_leases: " AND epoch = :epoch";
    the_recipe_loses_no_write_without_leases: " AND epoch = :epoch";
}

pub(super) fn require(holds: bool, violation: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(violation()) }
}

fn no_late_work(site: &Site) -> Verdict {
    let work = site.apps.calls("work");
    late_work(&work).first().map_or(Ok(()), |call| Err(format!("{call:?} ran beside a newer epoch")))
}

pub(super) async fn exits(pid: u64) -> Verdict {
    let began = now();
    while is_running(pid) {
        require(now().since(began) < LONG / 2, || format!("process {pid} still runs"))?;
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn a_move_waits_for_the_work_call(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    site.apps.set(json!({ "work_ms": 600, "again_ms": 0 }));
    let (first, second) = site.pair(WORK, 1).await;
    let mut call = site.work_above(0).await;
    for target in [&second, &first, &second] {
        site.metactl(&format!("region migrate {} --to {} --wait", call.region(), target.id)).await;
        call = site.work_above(call.epoch()).await;
        assert_eq!(call.pid, target.app);
    }
    site.apps.call("work", LONG, |it| it.epoch() == call.epoch() && it.has_ended).await.unwrap();
    no_late_work(&site)
}

async fn a_work_call_that_outlasts_a_move_kills_the_application(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    let (mut first, second) = site.pair(WORK, 1).await;
    let call = site.work_above(0).await;
    site.apps.set(json!({ "stuck_epoch": call.epoch() }));
    site.apps.call("work", LONG, |it| it.ran_until > it.began + 0.5).await.unwrap();
    site.metactl(&format!("region migrate {} --to {}", call.region(), second.id)).await;
    let next = site.work_above(call.epoch()).await;
    site.apps.call("work", LONG, |it| it.began > next.began + 0.5).await.unwrap();
    no_late_work(&site)?;
    assert_eq!(first.process.ended(LONG).await.code(), Some(137));
    // The leader waits while the sidecar reports a slow stop, so a call that is not killed in time delays the move until `--call-timeout`.
    let is_in_time = first.process.log().contains("was about to");
    require(is_in_time, || "the call has outlasted the region's lease".to_owned())
}

async fn the_failover_of_a_killed_application_waits_for_no_lease(without: &str) -> Verdict {
    let mut site = Site::start("120s", without).await;
    site.apps.set(json!({ "has_daemon": true }));
    let (mut first, second) = site.pair(WORK, 1).await;
    let daemons = site.apps.calls("daemon");
    first.signal_app(Signal::KILL);
    let failover = site.apps.call("work", LONG, |call| call.pid == second.app).await;
    assert!(!is_running(daemons[0].body.as_u64().unwrap()), "a descendant in another session has survived");
    assert_eq!(first.process.ended(LONG).await.code(), Some(137));
    second.process.terminate(LONG).await;
    failover.map(drop)
}

async fn a_paused_application_is_killed(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    let (mut first, second) = site.pair(WORK, 1).await;
    first.signal_app(Signal::STOP);
    exits(first.app).await?;
    site.apps.call("work", LONG, |call| call.pid == second.app).await.unwrap();
    first.process.ended(LONG).await;
    assert!(first.process.log().contains("did not respond for 5s"));
    no_late_work(&site)
}

async fn the_application_dies_with_its_sidecar(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    let server = site.apps.start(ROUTE).await;
    server.process.kill();
    exits(server.app).await
}

/// The worker is between two calls, and the leader is gone, so only the watchdog's clock can end it.
async fn the_worker_of_a_paused_sidecar_is_killed(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    site.apps.set(json!({ "again_ms": 60_000 }));
    let mut worker = site.apps.start(WORK).await;
    site.apps.call("work", LONG, |call| call.has_ended).await.unwrap();
    worker.process.signal(Signal::STOP);
    site.cluster.replicas[0].kill();
    exits(worker.app).await?;
    worker.process.signal(Signal::CONT);
    assert_eq!(worker.process.ended(LONG).await.code(), Some(137));
    assert!(worker.process.log().contains("while the sidecar was paused"), "{}", worker.process.log());
    Ok(())
}

async fn work_stops_and_resumes_with_metasrv(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    site.apps.set(json!({ "work_ms": 200, "again_ms": 0 }));
    let mut sidecar = site.apps.start(WORK).await;
    site.work_above(0).await;
    site.cluster.replicas[0].kill();
    let killed = seconds();
    sleep(Duration::from_secs(30)).await;
    require(sidecar.process.is_running(), || sidecar.process.log())?;
    let last = site.apps.calls("work").pop().unwrap();
    require(last.began < killed + 5.0, || format!("{last:?} began without a lease"))?;
    site.cluster.start_replica(0);
    site.apps.call("work", LONG, |call| call.began > last.began && call.pid == sidecar.app).await.map(drop)
}

async fn each_epoch_of_a_key_is_higher_and_begins_with_open(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    let first = site.apps.start(WORK).await;
    let mut epoch = site.work_above(0).await.epoch();
    first.process.terminate(LONG).await;
    let _second = site.apps.start(WORK).await;
    for change in ["split", "merge"] {
        epoch = site.work_above(epoch).await.epoch();
        site.metactl(&format!("keyspace {change} jobs --at 0x8000000000000000 --wait")).await;
        let is_new = |call: &Call| call.epoch() > epoch && call.body["end"] == "";
        site.apps.call("work", LONG, is_new).await.unwrap();
    }
    let [opens, closes, work] = ["open", "close", "work"].map(|hook| site.apps.calls(hook));
    let precedes = |a: &Call, b: &Call| a.has_ended && a.ran_until <= b.began;
    // The calls were read at different times, but no epoch has begun since.
    for call in &work {
        let is_open =
            opens.iter().any(|it| (it.pid, &it.body) == (call.pid, &call.body) && precedes(it, call));
        require(is_open, || format!("{call:?} had no open"))?;
    }
    assert_eq!(opens.len(), 5, "{opens:#?}");
    for (at, open) in opens.iter().enumerate() {
        for earlier in opens[..at].iter().filter(|it| it.shares_keys(open)) {
            let is_closed =
                closes.iter().filter(|it| it.body == earlier.body && precedes(it, open)).count() == 1;
            require(earlier.epoch() < open.epoch() && is_closed, || format!("{open:?} follows {earlier:?}"))?;
        }
    }
    no_late_work(&site)
}

async fn a_stop_moves_the_regions_first_and_fails_no_request(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    let (first, second) = site.pair(&format!("{ROUTE} --shutdown-timeout 25s"), 4).await;
    let requests = async {
        for key in (0..20).cycle() {
            match get(&second.addr, &format!("/keys/{key}")).await {
                Ok(reply) if reply.status == 200 => {}
                failed => return format!("{failed:?}"),
            }
        }
        unreachable!()
    };
    let stop = async {
        site.apps.call("request", LONG, |call| call.pid == first.app).await.unwrap();
        let status = first.process.terminate(LONG).await;
        let stopped = seconds();
        site.apps.call("request", LONG, |call| call.began > stopped + 0.5).await.unwrap();
        status
    };
    tokio::select! {
        failure = requests => return Err(failure),
        status = stop => assert_eq!(status.code(), Some(7), "the exit code is the application's"),
    }
    let signalled = site.apps.calls("terminate")[0].began;
    let moved =
        site.apps.calls("open").iter().filter(|it| it.pid == second.app && it.began < signalled).count();
    require(moved == 4, || format!("{moved} regions had moved at the signal"))
}

async fn a_request_whose_response_is_lost_is_not_repeated(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    let (first, second) = site.pair(&format!("{ROUTE} --call-timeout 8s"), 4).await;
    for (key, (sidecar, method)) in
        [(&first, "GET"), (&second, "GET"), (&second, "PUT"), (&second, "POST")].iter().enumerate()
    {
        let path = format!("/keys/{key}/drop");
        let reply = Client::new(&sidecar.addr).request(method, &path, "").await;
        let calls = site.apps.calls("request").iter().filter(|call| call.body == path).count();
        require(calls == 1, || format!("{method} {path} arrived {calls} times"))?;
        assert_eq!(reply.unwrap().status, 504);
    }
    Ok(())
}

async fn a_client_reaches_no_hook_and_sets_no_header(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    let (first, second) = site.pair(ROUTE, 4).await;
    for sidecar in [&first, &second] {
        for path in [
            "/metasrv/v1/ping",
            "/%6detasrv/v1/work",
            "/keys/a/../../metasrv/v1/open",
            "//metasrv/v1/close",
            "//x/metasrv/v1/close",
        ] {
            let reply = Client::new(&sidecar.addr).request("POST", path, "{}").await.unwrap();
            require(reply.status == 404, || format!("{path}: {reply}"))?;
        }
        let names = [
            "metasrv-epoch",
            "metasrv-region",
            "metasrv_epoch",
            "metasrv-depth",
            "metasrv-other",
            "metasrv-keyspace",
            "metasrv-hook",
            "metasrv.hook",
        ];
        let client =
            names.into_iter().fold(Client::new(&sidecar.addr), |client, name| client.with_header(name, "99"));
        for (path, expected) in [("/keys/a", 3), ("/other", 0)] {
            let reply = client.request("GET", path, "").await.unwrap();
            let seen: Value = serde_json::from_str(&reply.body).unwrap();
            let headers = seen["headers"].as_object().unwrap();
            require(headers.len() == expected && headers.values().all(|it| it != "99"), || {
                format!("{path}: {seen}")
            })?;
            assert_eq!(seen["pid"], if expected == 0 { sidecar.app } else { first.app });
        }
    }
    Ok(())
}

async fn the_recipe_loses_no_write_under_leases(without: &str) -> Verdict {
    a_late_write_is_refused("", without).await
}

async fn the_recipe_loses_no_write_without_leases(without: &str) -> Verdict {
    a_late_write_is_refused("--allow-overlap", without).await
}

/// Holds a call between its claim and its write, while its sidecar is paused and another one takes over. Then
/// creates the keyspace again, whose epochs start below those of the rows.
async fn a_late_write_is_refused(flags: &str, removed_sql: &str) -> Verdict {
    // The watchdog is paused too if the whole machine is.
    let flags = format!("{flags} --without WatchdogKeepsDeadlines");
    let (mut site, database) = (Site::start("5s", &flags).await, Database::start());
    Apps::create_table(&database).await;
    site.apps.write("fencing.sql", &RECIPE.replacen(removed_sql, "", 1));
    site.apps.set(json!({ "postgres": database.port, "again_ms": 200 }));
    let (first, second) = site.pair(WORK, 1).await;
    let epoch = site.work_above(0).await.epoch();
    site.apps.set(json!({ "postgres": database.port, "again_ms": 200, "hold_epoch": epoch }));
    site.apps.call("held", LONG, |_| true).await.unwrap();
    first.process.signal(Signal::STOP);
    site.apps.call("work", LONG, |call| call.pid == second.app && call.has_ended).await.unwrap();
    site.apps.set(json!({ "postgres": database.port, "again_ms": 200 }));
    let released = seconds();
    site.apps
        .call("work", LONG, |call| call.pid == first.app && call.has_ended && call.ran_until > released)
        .await
        .unwrap();
    drop(first);

    site.metactl("keyspace drop jobs --yes").await;
    database.execute("UPDATE items SET epoch = 40").await;
    site.metactl("keyspace create jobs --hash --regions 1").await;
    eventually(LONG, "the region catches up with its rows", async || {
        Some(database.number("SELECT min(epoch) FROM items").await)
            .filter(|epoch| *epoch > 40)
            .ok_or("it has not")
    })
    .await;
    let (lost, all) = site.apps.lost_writes(&database).await;
    assert!(all >= 8, "{all} writes");
    require(lost == 0, || format!("{lost} of {all} writes are lost"))
}
