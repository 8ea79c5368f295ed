//! The sidecar's CPU time for one hop beside that of nginx, and the pause after its application is killed.
//!
//! Both proxies pass the same requests to the same kind of backend, an nginx that returns a fixed body.

mod crowd;
mod streams;

use std::time::Duration;

use futures_util::future::join_all;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::figures::Figures;
use metasrv_tests::nginx::Nginx;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::sidecar::{Apps, seconds};
use metasrv_tests::wait::{PATIENCE, now};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::rate::median;
use crate::{Goal, Size, count, judge};

const CONNECTIONS: usize = 16;
const REGIONS: usize = 4;

/// The default region lease.
const LEASE: Duration = Duration::from_secs(5);

/// Time between two kills, after which no region is blamed for the first.
const CALM: Duration = Duration::from_secs(4);

/// The body of each response.
const BODY: &str = "hello!";

/// Runs all measurements.
pub async fn run(size: Size, figures: &mut Figures) {
    hop(size, figures).await;
    streams::run(size, figures).await;
    tokio::task::block_in_place(|| crowd::run(size, figures));
    app_kill(size, figures).await;
}

/// Sends requests on one connection for `length`, and returns their number.
async fn send_requests(addr: &str, connection: usize, length: Duration) -> u64 {
    let mut socket = TcpStream::connect(addr).await.expect("the proxy listens");
    let (began, mut requests, mut response) = (now(), 0, Vec::new());
    while now().since(began) < length {
        let request = format!("GET /keys/{connection}-{} HTTP/1.1\r\nhost: bench\r\n\r\n", requests % 100);
        socket.write_all(request.as_bytes()).await.expect("the proxy reads");
        response.clear();
        while !response.ends_with(BODY.as_bytes()) {
            let read = socket.read_buf(&mut response).await.expect("the proxy responds");
            assert!(
                read > 0 && response.starts_with(b"HTTP/1.1 200"),
                "{}",
                String::from_utf8_lossy(&response)
            );
        }
        requests += 1;
    }
    requests
}

/// Returns the CPU time of `proxy` for each request, in microseconds.
async fn cpu_per_request(proxy: &Process, addr: &str, length: Duration) -> f64 {
    let before = proxy.cpu_time();
    let requests = join_all((0..CONNECTIONS).map(|connection| send_requests(addr, connection, length))).await;
    // The kernel counts in ticks of 10 ms, and a quick run may see none.
    (proxy.cpu_time() - before).max(Duration::from_millis(10)).as_secs_f64() * 1e6
        / count(requests.iter().sum())
}

async fn hop(size: Size, figures: &mut Figures) {
    println!(
        "CPU time of a proxy for each request, on {CONNECTIONS} connections; the median of {} rounds:",
        size.rounds
    );
    let (cluster, port) = (Cluster::steady().start().await, free_port());
    let flags = format!(
        "--metasrv {} --keyspace hop --regions {REGIONS} --route /keys/{{key}}",
        cluster.addrs().join(",")
    );
    let mut apps = Apps::new(cluster.directory(), &flags);
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|it| format!("{it}_temp_path {it};"))
        .join(" ");
    let mut start = async |port: u16| {
        let name = format!("backend-{port}.conf");
        let server = format!("server {{ listen 127.0.0.1:{port}; location / {{ return 200 '{BODY}'; }} }}");
        let http = format!("http {{ access_log off; keepalive_requests 100000000; {temporary} {server} }}");
        apps.write(
            &name,
            &format!("daemon off; master_process off; pid {port}.pid; error_log stderr; events {{}} {http}"),
        );
        apps.spawn_command(&format!("--app-port {port}"), &[Nginx::program(), "-p", ".", "-c", &name])
            .joined()
            .await
    };
    let owner = start(port).await;
    cluster.all_writable(REGIONS, PATIENCE).await;
    // A cordoned sidecar forwards every request.
    let forwarder = start(free_port()).await;
    assert_eq!(metasrv_tests::metactl::on(&cluster, &format!("node cordon {}", forwarder.id)).await.code, 0);
    let upstream = format!(
        "keepalive_requests 100000000; upstream app {{ server 127.0.0.1:{port}; keepalive 64; keepalive_requests 100000000; }}"
    );
    let location =
        r#"location / { proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection ""; }"#;
    let nginx = Nginx::start(&upstream, location).await;
    let (mut control, mut to_app, mut to_owner) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..size.rounds {
        control.push(cpu_per_request(&nginx.process, &format!("127.0.0.1:{}", nginx.port), size.round).await);
        to_app.push(cpu_per_request(&owner.process, &owner.addr, size.round).await);
        to_owner.push(cpu_per_request(&forwarder.process, &forwarder.addr, size.round).await);
    }
    let ratio = |times: &[f64]| median(times.iter().zip(&control).map(|(own, control)| own / control));
    let worse = ratio(&to_app).max(ratio(&to_owner));
    figures.add("sidecar_nginx_hop_cpu_us", median(control), "us");
    figures.add("sidecar_app_hop_cpu_us", median(to_app), "us");
    figures.add("sidecar_forward_hop_cpu_us", median(to_owner), "us");
    judge(figures, "sidecar_hop_cpu_vs_nginx", worse, "ratio", Goal::AtMost(1.5));
    figures.add(
        "sidecar_memory_mib",
        (count(owner.process.peak_bytes()) / f64::from(1 << 20)).round(),
        "MiB",
    );
}

async fn app_kill(size: Size, figures: &mut Figures) {
    println!(
        "From the kill of an application until its {REGIONS} regions work again; the median of {} rounds:",
        size.rounds
    );
    let cluster = Cluster::builder().start().await;
    let flags = format!("--metasrv {} --work --regions {REGIONS}", cluster.addrs().join(","));
    let mut apps = Apps::new(cluster.directory(), &flags);
    apps.set(serde_json::json!({ "again_ms": 100 }));
    let (mut victim, mut pauses) = (apps.start("").await, Vec::new());
    for _ in 0..size.rounds {
        cluster.all_writable(REGIONS, PATIENCE).await;
        let next = apps.start("").await;
        tokio::time::sleep(CALM).await;
        let regions = cluster.regions(0).await.expect("the leader lists its regions");
        let killed = seconds();
        victim.signal_app(Signal::KILL);
        // Reading the log takes processor time, so wait for the sidecar first.
        victim.process.ended(PATIENCE).await;
        let mut resumed = killed;
        for region in regions.iter().filter(|region| region.node_id == victim.id) {
            let call = apps
                .call("work", PATIENCE, |it| it.region() == region.region_id && it.epoch() > region.epoch)
                .await;
            resumed = resumed.max(call.expect("the region fails over").began);
        }
        assert!(resumed > killed, "the victim had no region");
        pauses.push(resumed - killed);
        victim = next;
    }
    let pause = median(pauses);
    figures.add("sidecar_app_kill_ms", (pause * 1e3).round(), "ms");
    judge(figures, "sidecar_app_kill_vs_lease", pause / LEASE.as_secs_f64(), "ratio", Goal::AtMost(0.1));
}
