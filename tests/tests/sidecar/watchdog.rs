//! Law: no process of a singleton or a worker acts past its lease, whatever happens to the sidecar alone.
//!
//! Each case is one fault, for an application that has a process in each place of a process tree.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use metasrv_tests::binaries::binary;
use metasrv_tests::process::Process;
use metasrv_tests::sidecar::{Call, Sidecar, is_running};
use metasrv_tests::wait::eventually;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::json;

use super::guarantees::exits;
use super::{LONG, ROUTE, Site, WORK};

/// Starts one process of each kind, each of which appends its kind, the application's id and the time to a file.
const TREE: &str = r#"
act='while read now _ </proc/uptime; do echo "$0 $1 $now $$" >&3; sleep 0.05; done'
exec 3>>acts
sh -c "$act" pipeline $$ | cat &
setsid sh -c "$act" session $$ &
(setsid sh -c "trap '' TERM HUP; $act" orphan $$ &)
[ "$(id -u)" != 0 ] || setpriv --reuid 65534 --regid 65534 --clear-groups setsid sh -c "$act" user $$ &
exec python3 app.py
"#;

/// The resolution of `/proc/uptime`, which rounds down.
const TICK: f64 = 0.01;

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The sidecar gets this signal.
    Sidecar(Signal),
    /// The watchdog is killed.
    Watchdog,
}

fn parent_of(pid: u64) -> Pid {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    Pid::from_raw(stat.rsplit_once(") ").unwrap().1.split(' ').nth(1).unwrap().parse().unwrap()).unwrap()
}

/// Returns the time of the last act and the process id, for each kind of process of one application.
fn last_acts(site: &Site, app: u64) -> BTreeMap<String, (f64, u64)> {
    let text = std::fs::read_to_string(site.apps.log_file().with_file_name("acts")).unwrap_or_default();
    let acts = text.lines().filter_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        [kind, of, at, pid] if of.parse() == Ok(app) => {
            Some((kind.to_owned(), (at.parse().ok()?, pid.parse().ok()?)))
        }
        _ => None,
    });
    acts.collect()
}

async fn start(site: &mut Site, flags: &str) -> Sidecar {
    site.apps.spawn_command(&format!("--keyspace jobs {flags}"), &["sh", "-c", TREE]).joined().await
}

async fn nothing_acts_past_the_lease(flags: &str, fault: Fault) {
    let mut site = Site::start("3s", "").await;
    site.apps.set(json!({ "work_ms": 100 }));
    let first = start(&mut site, flags).await;
    let Call { pid: app, .. } = site.work_above(0).await;
    let _second = start(&mut site, flags).await;
    eventually(LONG, "each kind of process acts", async || {
        let kinds = last_acts(&site, app);
        (kinds.len() == 3 + usize::from(geteuid().is_root())).then_some(()).ok_or(format!("{kinds:?}"))
    })
    .await;

    match fault {
        Fault::Sidecar(signal) => first.process.signal(signal),
        Fault::Watchdog => kill_process(parent_of(app), Signal::KILL).unwrap(),
    }
    let next = site.apps.call("work", LONG, |call| call.pid != app).await.unwrap();
    for (kind, (at, pid)) in last_acts(&site, app) {
        assert!(!is_running(pid) && at < next.began + TICK, "{kind} has acted at {at}, beside {next:?}");
    }
    let calls = site.apps.calls("work");
    assert!(!is_running(app) && calls.iter().all(|call| call.pid != app || call.ran_until <= next.began));
}

macro_rules! cases {
    ($($name:ident: $fault:expr;)*) => {
        $(mod $name {
            use super::*;

            #[tokio::test(flavor = "multi_thread")]
            async fn of_a_singleton() {
                nothing_acts_past_the_lease("--regions 1 --while-owner", $fault).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn of_a_worker() {
                nothing_acts_past_the_lease(WORK, $fault).await;
            }
        })*
    };
}

cases! {
    a_paused_sidecar: Fault::Sidecar(Signal::STOP);
    a_killed_sidecar: Fault::Sidecar(Signal::KILL);
    a_killed_watchdog: Fault::Watchdog;
}

/// The pause outlasts the lease, as the failover shows.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_outlives_a_pause_and_all_of_it_ends_with_its_sidecar() {
    let mut site = Site::start("3s", "").await;
    let first = start(&mut site, ROUTE).await;
    site.cluster.all_writable(4, LONG).await;
    let second = site.apps.start(ROUTE).await;
    first.process.signal(Signal::STOP);
    site.apps.call("open", LONG, |call| call.pid == second.app).await.unwrap();
    let pids: BTreeSet<u64> =
        last_acts(&site, first.app).values().map(|(_, pid)| *pid).chain([first.app]).collect();
    assert!(pids.len() >= 4 && pids.iter().all(|pid| is_running(*pid)), "{pids:?}");
    first.process.kill();
    for pid in pids {
        exits(pid).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sigquit_stops_a_sidecar_in_order() {
    let mut site = Site::start("60s", "").await;
    let (mut first, second) = site.pair(WORK, 1).await;
    first.process.signal(Signal::QUIT);
    site.apps.call("work", LONG, |call| call.pid == second.app).await.unwrap();
    assert_eq!(first.process.ended(LONG).await.code(), Some(7), "{}", first.process.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reader_of_the_log_is_no_process_of_the_application() {
    let site = Site::start("5s", "").await;
    let line = format!(
        "exec > >(cat; echo the reader ended by itself) 2>&1; exec {} sidecar --metasrv {} --keyspace jobs --regions 1 \
         --while-owner -- sh -c 'exit 9'",
        binary("datanode").display(),
        site.cluster.addrs().join(","),
    );
    let mut sidecar = Process::start("script", Path::new("bash"), ["-c", &line], site.cluster.directory());
    assert_eq!(sidecar.ended(LONG).await.code(), Some(9));
    eventually(LONG, "the log is whole", async || {
        let log = sidecar.log();
        let is_whole = log.contains("exited with code 9") && log.contains("the reader ended by itself");
        is_whole.then_some(()).ok_or(log)
    })
    .await;
}

/// The kernel kills a container's processes together if it lacks memory.
#[tokio::test(flavor = "multi_thread")]
async fn sidecars_that_are_lost_one_after_another_are_a_crash_loop() {
    let mut site = Site::start("3s", "").await;
    let _sound = site.apps.start(ROUTE).await;
    for _ in 0..3 {
        let doomed = site.apps.start(ROUTE).await;
        doomed.process.kill();
        site.shows(&format!("events --node {}", doomed.id), "silent").await;
    }
    site.shows("status", "lost without a report").await;
}
