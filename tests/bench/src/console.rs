//! What the web console costs a leader, and how soon its first page stands.
//!
//! Two clusters of three replicas carry equal fleets at the same time. One has `--console off`; in the other, 40 readers use one follower. The cost
//! is the difference between the processor times of the two leaders, so it includes what the console costs while nobody looks.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::admin::SetMaintenanceRequest;
use tokio::time::{Instant, sleep};

use super::crowd::{Crowd, Tempo};
use super::node::{Datanode, NodeClient};
use super::{Goal, Size, count, judge, millis, replicas, routes};
use metasrv_tests::browser::Browser;
use metasrv_tests::console::Http;
use metasrv_tests::etcd::Etcd;
use metasrv_tests::figures::Figures;
use metasrv_tests::replica::Replica;

/// Datanodes, unless `--nodes` asks for fewer.
const NODES: u64 = 1_000;

/// 32 get a stream, and the others ask as the page does.
const READERS: usize = 40;
const POLL: Duration = Duration::from_secs(3);

/// All of it.
pub async fn run(size: Size, figures: &mut Figures) {
    let size = size.with_nodes(size.nodes.min(NODES));
    let directory = tempfile::Builder::new().prefix("metasrv-bench-").tempdir().expect("a directory");
    let etcd = Etcd::start(1, directory.path()).await;
    let (without, mut other_fleet) = cluster(&etcd, "off", size, directory.path()).await;
    let (with, mut fleet) = cluster(&etcd, "read", size, directory.path()).await;
    let follower = Http::at(&with[1].http_addr());
    follower.until("/overview", |it| it["verdict"] == "healthy" && it["datanodes"] == size.nodes).await;

    let length = size.paced * 4;
    println!(
        "{} datanodes with {} regions each; {READERS} readers on one follower for {length:?}:",
        size.nodes, size.some
    );
    let cpu = || [&without, &with].map(|replicas| replicas[0].process().cpu_time().as_secs_f64());
    let (before, began) = (cpu(), Instant::now());
    let read = join_all((0..READERS).map(|_| read(&follower, began + length))).await;
    let (after, seconds) = (cpu(), began.elapsed().as_secs_f64());
    let [off, on] = [0, 1].map(|which| (after[which] - before[which]) * 100.0 / seconds);
    figures.add("console_off_leader_cpu_percent", off, "%");
    judge(figures, "console_leader_cpu_percent", on - off, "%", Goal::AtMost(1.0));
    let most = |figure: fn(&Read) -> f64| read.iter().map(figure).fold(0.0, f64::max);
    figures.add("console_longest_pause_ms", most(|read| millis(read.longest_pause)), "ms");
    figures.add("console_snapshot_bytes", most(|read| count(read.snapshot_bytes)), "B");
    figures.add(
        "console_stream_bytes_per_s",
        (most(|read| count(read.change_bytes)) / seconds).round(),
        "B/s",
    );

    println!("Chromium with an empty cache, from the request until verdict and datanodes are painted:");
    let browser = Browser::start().await;
    // A browser that has just started is busy with itself.
    sleep(size.round).await;
    browser.open(&format!("http://{}/", with[1].http_addr())).await;
    let painted_ms = browser.until("witness.paintedMs").await.as_f64().expect("a time");
    judge(figures, "console_first_view_ms", painted_ms.round(), "ms", Goal::AtMost(1_000.0));
    browser.shows("#verdict", &["regions can be written to"]).await;
    browser.check_layout(&format!("{}-datanodes", size.nodes)).await;
    // These panic if a datanode was refused a lease.
    fleet.done();
    other_fleet.done();
}

/// Three replicas, the leader first, with datanodes that send a heartbeat each second.
async fn cluster(etcd: &Etcd, console: &str, size: Size, directory: &Path) -> ([Replica; 3], Crowd) {
    let prefix = format!("/{console}");
    routes::write(etcd, &prefix, size.nodes, size.some).await;
    let arguments = [replicas::arguments(etcd, &prefix), vec![format!("--console={console}")]].concat();
    let mut all = [1, 2, 3].map(|number| Replica::new(&format!("{console}-{number}"), arguments.clone()));
    all[0].start(directory);
    replicas::leads(&all[0], size.nodes * size.some).await;
    replicas::hold_failovers(&all[0]).await;
    let (addr, changing) = (all[0].addr(), Arc::default());
    let connect = |index| NodeClient::connect(&addr, Datanode::new(index + 1, size.some, &changing));
    let mut fleet = Crowd::connect(size.nodes, connect).await.expect("the datanodes connect");
    fleet.set(Tempo::Every(Duration::from_secs(1)));
    all[1..].iter_mut().for_each(|follower| follower.start(directory));
    fleet.all_answered().await;
    let usual = SetMaintenanceRequest { on: false, reason: "all datanodes are there".to_owned() };
    all[0].operations().set_maintenance(usual).await.expect("maintenance ends");
    (all, fleet)
}

#[derive(Default)]
struct Read {
    snapshot_bytes: u64,
    change_bytes: u64,
    longest_pause: Duration,
}

async fn read(console: &Http, until: Instant) -> Read {
    let (mut read, mut last, mut stream) = (Read::default(), Instant::now(), console.stream().await);
    while last < until {
        if let Ok(events) = &mut stream {
            let [name, _, data] = events.next().await;
            match name.as_str() {
                "" => continue,
                "snapshot" => read.snapshot_bytes += data.len() as u64,
                _ => read.change_bytes += data.len() as u64,
            }
        } else {
            sleep(POLL).await;
            console.until("/overview?snapshot=true&ids=text", |_| true).await;
        }
        (read.longest_pause, last) = (read.longest_pause.max(last.elapsed()), Instant::now());
    }
    read
}
