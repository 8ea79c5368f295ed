//! The part `steady`: what a heartbeat costs of which there is nothing to say, beside a bare echo, a lease in etcd, and a session
//! in ZooKeeper, for the same number of clients; what a node and a region take in memory; what etcd has to do.

use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use metasrv_store::schema::keys::Keys;

use super::crowd::{Crowd, Tempo};
use super::echo::{EchoClient, EchoServer};
use super::etcd_load::EtcdLoad;
use super::in_memory::{InMemory, Shown};
use super::lane;
use super::lease::{self, LeaseClient};
use super::node::{Datanode, NodeClient};
use super::rate::{Rate, Side, in_turns, measure, measure_paced, median};
use super::routes;
use super::zookeeper::{SessionClient, ZooKeeper};
use super::{Goal, Size, count, judge, replicas, zookeeper};
use metasrv_tests::console::Http;
use metasrv_tests::etcd::Etcd;
use metasrv_tests::figures::Figures;
use metasrv_tests::load::lane::SMALL_FLEET;
use metasrv_tests::process::Process;

/// How often a node heartbeats, by default.
const INTERVAL: Duration = Duration::from_secs(1);

/// A virtual machine has compiled by then what it runs all the time.
const WARM: Duration = Duration::from_secs(5);

/// What is freed after much was done has gone back to the system by then.
const CALM: Duration = Duration::from_secs(2);

/// All of it.
pub async fn run(size: Size, figures: &mut Figures) {
    let directory = tempfile::Builder::new().prefix("metasrv-bench-").tempdir();
    let directory = directory.unwrap_or_else(|error| panic!("no directory: {error}"));
    let directory = directory.path();
    let etcd_directory = directory.join("etcd");
    std::fs::create_dir_all(&etcd_directory).unwrap_or_else(|error| panic!("no directory: {error}"));
    let etcd = Etcd::start_at(vec![metasrv_tests::place::Place::here()], quota(), &etcd_directory).await;
    println!(
        "{} nodes without regions, a heartbeat a second: what each takes in the leader's memory:",
        size.nodes
    );
    let node = quiet_nodes(size, &etcd, directory, figures).await;
    figures.add("leader_empty_mib", count(node.empty) / 1024.0 / 1024.0, "MiB");
    figures.add("kib_per_node", node.node / 1024.0, "KiB");
    let echo = EchoServer::start(directory).await;
    let echo_empty = echo.process.anonymous_bytes();
    let mut echoes = crowd(size.nodes, |_| EchoClient::connect(&echo.addr)).await;
    let echo_bytes = echo.process.anonymous_bytes();
    figures.add("echo_kib_per_connection", count(echo_bytes) / count(size.nodes) / 1024.0, "KiB");

    let beside = node.node - count(echo_bytes.saturating_sub(echo_empty)) / count(size.nodes);
    figures.add("kib_per_node_beside_echo", beside / 1024.0, "KiB");
    let mut echo_side = Side { server: &echo.process, crowd: &mut echoes };
    let ours = some_regions(size, &etcd, directory, node, &mut echo_side, figures).await;
    many_regions(size, &etcd, directory, node, &mut echo_side, figures).await;
    let lane_us = datagrams(size, &etcd, directory, &echo, figures).await;
    drop((echoes, echo));
    others(size, directory, ours, lane_us, figures).await;
}

/// What a million routes take in etcd, with everything that is written behind in some minutes.
pub(super) fn quota() -> Vec<String> {
    vec!["--quota-backend-bytes=8589934592".to_owned(), "--auto-compaction-retention=5m".to_owned()]
}

/// What one heartbeat of ours costs: as fast as it goes, and once a second.
#[derive(Clone, Copy)]
struct Ours {
    at_once: Rate,
    paced: Rate,
}

/// What a leader holds in memory without nodes, and for each quiet one.
#[derive(Clone, Copy)]
struct PerNode {
    empty: u64,
    node: f64,
}

async fn crowd<C: super::wire::Caller, F: Future<Output = Result<C, String>>>(
    count: u64,
    make: impl Fn(u64) -> F,
) -> Crowd {
    match Crowd::connect(count, make).await {
        Ok(crowd) => crowd,
        Err(why) => panic!("not all clients can be connected: {why}"),
    }
}

async fn nodes(size: Size, regions: u64, addr: &str, changing: &Arc<AtomicU32>) -> Crowd {
    crowd(size.nodes, |index| NodeClient::connect(addr, Datanode::new(index + 1, regions, changing))).await
}

/// Nodes without regions: what each of them takes, and what a reader of the console adds.
async fn quiet_nodes(size: Size, etcd: &Etcd, directory: &Path, figures: &mut Figures) -> PerNode {
    let mut replica = replicas::replica(etcd, "quiet", "/quiet");
    replica.start(directory);
    replicas::leads(&replica, 0).await;
    tokio::time::sleep(CALM.min(size.paced)).await;
    let empty = replica.process().anonymous_bytes();
    let mut nodes = nodes(size, 0, &replica.addr(), &Arc::default()).await;
    measure(replica.process(), &mut nodes, Tempo::Every(INTERVAL), size.paced.min(CALM * 3)).await;
    let with_nodes = replica.process().anonymous_bytes();
    let node = count(with_nodes.saturating_sub(empty)) / count(size.nodes);
    Http::at(&replica.http_addr()).until("/overview", |it| it["datanodes"] == size.nodes).await;
    measure(replica.process(), &mut nodes, Tempo::Every(INTERVAL), size.paced.min(CALM * 3)).await;
    let added = replica.process().anonymous_bytes().saturating_sub(with_nodes);
    figures.add("console_kib_per_node_while_read", count(added) / count(size.nodes) / 1024.0, "KiB");
    PerNode { empty, node }
}

/// With routes in a real etcd.
async fn some_regions(
    size: Size,
    etcd: &Etcd,
    directory: &Path,
    per_node: PerNode,
    echo: &mut Side<'_>,
    figures: &mut Figures,
) -> Ours {
    let (regions, all) = (size.some, size.nodes * size.some);
    println!(
        "{} nodes with {regions} regions each, routes in etcd, everything that is written behind reaches it; in turns with a \
         bare echo of empty messages, as fast as both answer:",
        size.nodes
    );
    routes::write(etcd, "/some", size.nodes, regions).await;
    let mut replica = replicas::replica(etcd, "some", "/some");
    replica.start(directory);
    replicas::leads(&replica, all).await;
    replicas::hold_failovers(&replica).await;
    let mut nodes = nodes(size, regions, &replica.addr(), &Arc::default()).await;
    let server = replica.process();
    let measured = in_turns(echo, &mut Side { server, crowd: &mut nodes }, size.rounds, size.round).await;
    let at_once = beside_echo(&measured, "100", figures);

    println!("the same nodes, a heartbeat a second, for {:?}:", size.paced);
    let paced = measure_paced(server, &mut nodes, INTERVAL, size).await;
    figures.add("paced_cpu_us", paced.cpu_us, "us");
    // The datanodes are silent between rounds, so the load on etcd needs an unbroken period.
    let before = EtcdLoad::of(etcd).await;
    measure(server, &mut nodes, Tempo::Every(INTERVAL), size.paced).await;
    EtcdLoad::of(etcd).await.since(&before, figures);
    // A page of it is no file's, with what the nodes without regions took left out.
    let bytes = count(server.anonymous_bytes().saturating_sub(per_node.empty));
    let bytes = bytes - per_node.node * count(size.nodes);
    figures.add("bytes_per_region_of_1m", bytes / count(all), "bytes");
    drop(nodes);
    Ours { at_once, paced }
}

/// With more routes than would be put into an etcd here.
async fn many_regions(
    size: Size,
    etcd: &Etcd,
    directory: &Path,
    per_node: PerNode,
    echo: &mut Side<'_>,
    figures: &mut Figures,
) {
    let (regions, all) = (size.many, size.nodes * size.many);
    println!(
        "{} nodes with {regions} regions each, routes in memory, everything that is written behind reaches a real etcd; in \
         turns with the echo:",
        size.nodes
    );
    let fleet = InMemory { keys: Keys::new("/many"), nodes: size.nodes, regions };
    let shown = Shown::start(etcd, "/many", &fleet, directory);
    replicas::leads(&shown.replica, all).await;
    replicas::hold_failovers(&shown.replica).await;
    let changing = Arc::new(AtomicU32::new(0));
    let mut nodes = nodes(size, regions, &shown.replica.addr(), &changing).await;
    let server = &shown.process;
    let measured = in_turns(echo, &mut Side { server, crowd: &mut nodes }, size.rounds, size.round).await;
    let at_once = beside_echo(&measured, "1000", figures);
    let renewals = at_once.per_second * count(regions);
    judge(figures, "region_renewals_per_s", renewals, "1/s", Goal::AtLeast(10e6));

    println!("the same nodes, a heartbeat a second:");
    let paced = measure_paced(server, &mut nodes, INTERVAL, size).await;
    judge(figures, "request_bytes", paced.bytes.0, "bytes", Goal::AtMost(200.0));
    judge(figures, "response_bytes", paced.bytes.1, "bytes", Goal::AtMost(200.0));
    figures.add("paced_cpu_us_1000", paced.cpu_us, "us");
    let held = server.anonymous_bytes();
    let bytes = count(held.saturating_sub(per_node.empty)) - per_node.node * count(size.nodes);
    judge(figures, "bytes_per_region", bytes / count(all), "bytes", Goal::AtMost(100.0));
    judge(figures, "leader_memory_mib", count(held) / 1024.0 / 1024.0, "MiB", Goal::AtMost(2048.0));

    let hundredth = u32::try_from(regions.div_ceil(100)).unwrap_or(u32::MAX);
    println!(
        "the same nodes, as fast as they are answered: as before, and with {hundredth} regions that change each time:"
    );
    let mut shares = Vec::new();
    for _ in 0..size.rounds {
        let steady = measure(server, &mut nodes, Tempo::AtOnce, size.round).await;
        changing.store(hundredth, Ordering::Relaxed);
        let churn = measure(server, &mut nodes, Tempo::AtOnce, size.round).await;
        changing.store(0, Ordering::Relaxed);
        println!("{:.0} and {:.0} heartbeats a second", steady.per_second, churn.per_second);
        shares.push(churn.per_second / steady.per_second);
    }
    judge(figures, "churn_rate_vs_steady", median(shares), "ratio", Goal::AtLeast(0.6));
}

/// Returns the microseconds of a renewal by datagram, in the largest fleet that uses the lane in any mode.
async fn datagrams(
    size: Size,
    etcd: &Etcd,
    directory: &Path,
    echo: &EchoServer,
    figures: &mut Figures,
) -> f64 {
    let size = size.with_nodes(size.nodes.min(SMALL_FLEET.into()));
    routes::write(etcd, "/lane", size.nodes, size.some).await;
    let mut replica = replicas::replica(etcd, "lane", "/lane");
    replica.start(directory);
    replicas::leads(&replica, size.nodes * size.some).await;
    replicas::hold_failovers(&replica).await;
    let (addr, lanes) = (replica.addr(), RefCell::new(Vec::new()));
    let connect = async |index: u64| {
        let node = NodeClient::connect(&addr, Datanode::new(index + 1, size.some, &Arc::default())).await;
        node.inspect(|node| lanes.borrow_mut().extend(node.lane()))
    };
    let nodes = crowd(size.nodes, connect).await;
    nodes.set(Tempo::Every(INTERVAL * 4));
    lane::run(size, (replica.process(), &addr), (&echo.process, &echo.addr), lanes.into_inner(), figures)
        .await
}

/// The figures of one comparison with the echo; says what one heartbeat costs.
fn beside_echo(measured: &[(Rate, Rate)], regions: &str, figures: &mut Figures) -> Rate {
    let of = |value: fn(&(Rate, Rate)) -> f64| median(measured.iter().map(value));
    figures.add(&format!("echo_rate_beside_{regions}"), of(|pair| pair.0.per_second).round(), "1/s");
    figures.add(&format!("rate_{regions}"), of(|pair| pair.1.per_second).round(), "1/s");
    figures.add(&format!("echo_cpu_us_beside_{regions}"), of(|pair| pair.0.cpu_us), "us");
    figures.add(&format!("cpu_us_{regions}"), of(|pair| pair.1.cpu_us), "us");
    let ratio = of(|pair| pair.1.per_second / pair.0.per_second);
    figures.add(&format!("rate_vs_echo_{regions}"), ratio, "ratio");
    let ratio = of(|pair| pair.1.cpu_us / pair.0.cpu_us);
    figures.add(&format!("cpu_vs_echo_{regions}"), ratio, "ratio");
    Rate { per_second: of(|pair| pair.1.per_second), cpu_us: of(|pair| pair.1.cpu_us), ..Rate::default() }
}

/// What it costs elsewhere to stay alive.
async fn others(size: Size, directory: &Path, ours: Ours, lane_us: f64, figures: &mut Figures) {
    println!("{} clients that keep a lease in etcd alive, each with a stream of its own:", size.nodes);
    let etcd = lease::etcd(directory).await;
    let addr = etcd.addr(0);
    let mut leases = crowd(size.nodes, |_| LeaseClient::connect(&addr)).await;
    let theirs = other(size, etcd.process(0), &mut leases, "etcd_keepalive", figures).await;
    let ratio = ours.paced.cpu_us / theirs.paced.cpu_us;
    figures.add("cpu_vs_etcd_keepalive", ratio, "ratio");
    let ratio = ours.at_once.cpu_us / theirs.at_once.cpu_us;
    figures.add("cpu_vs_etcd_keepalive_at_once", ratio, "ratio");
    figures.add("lane_single_cpu_vs_etcd_keepalive", lane_us / theirs.at_once.cpu_us, "ratio");
    drop((leases, etcd));

    println!("{} clients that keep a session in ZooKeeper alive:", size.nodes);
    if let Err(missing) = zookeeper::is_installed() {
        println!("not measured: {missing}");
        return;
    }
    let server = ZooKeeper::start(directory).await;
    let server = server.unwrap_or_else(|error| panic!("ZooKeeper does not start: {error}"));
    let mut sessions = crowd(size.nodes, |_| SessionClient::connect(&server.addr)).await;
    measure(&server.process, &mut sessions, Tempo::AtOnce, WARM.min(size.paced)).await;
    let theirs = other(size, &server.process, &mut sessions, "zookeeper_ping", figures).await;
    let ratio = ours.paced.cpu_us / theirs.paced.cpu_us;
    figures.add("cpu_vs_zookeeper_ping", ratio, "ratio");
    let ratio = ours.at_once.cpu_us / theirs.at_once.cpu_us;
    figures.add("cpu_vs_zookeeper_ping_at_once", ratio, "ratio");
    figures.add("lane_single_cpu_vs_zookeeper_ping", lane_us / theirs.at_once.cpu_us, "ratio");
}

async fn other(size: Size, server: &Process, clients: &mut Crowd, name: &str, figures: &mut Figures) -> Ours {
    let mut rates = Vec::new();
    for _ in 0..size.rounds {
        rates.push(measure(server, clients, Tempo::AtOnce, size.round).await);
    }
    let paced = measure_paced(server, clients, INTERVAL, size).await;
    let at_once = Rate {
        per_second: median(rates.iter().map(|rate| rate.per_second)),
        cpu_us: median(rates.iter().map(|rate| rate.cpu_us)),
        ..Rate::default()
    };
    figures.add(&format!("{name}_rate"), at_once.per_second.round(), "1/s");
    figures.add(&format!("{name}_cpu_us"), at_once.cpu_us, "us");
    figures.add(&format!("{name}_paced_cpu_us"), paced.cpu_us, "us");
    Ours { at_once, paced }
}
