//! The sidecar's memory for idle WebSockets and large bodies, and its CPU time for a message beside that of nginx.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::figures::Figures;
use metasrv_tests::nginx::Nginx;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::sidecar::{Apps, Sidecar};
use metasrv_tests::wait::{PATIENCE, now};
use metasrv_tests::websocket::{ACCEPTED, WebSocket, read_head, send_head};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::CONNECTIONS;
use crate::rate::median;
use crate::{Goal, Size, count, judge};

const MIB: usize = 1 << 20;

/// Reads this many MiB, and pauses after each. The sender is faster.
async fn read_slowly(reader: &mut (impl AsyncRead + Unpin), mib: usize) -> Option<()> {
    let mut buffer = vec![0; MIB];
    for _ in 0..mib {
        reader.read_exact(&mut buffer).await.ok()?;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Some(())
}

async fn write_quickly(writer: &mut (impl AsyncWrite + Unpin), mib: usize) -> Option<()> {
    let buffer = vec![b'x'; MIB];
    for _ in 0..mib {
        writer.write_all(&buffer).await.ok()?;
    }
    Some(())
}

/// The application. It echoes messages, and answers a PUT of `mib` MiB with as many.
async fn serve(socket: TcpStream, mib: usize) -> Option<()> {
    socket.set_nodelay(true).ok()?;
    let mut socket = BufReader::with_capacity(512, socket);
    let head = read_head(&mut socket).await.ok()?;
    if !head.contains("websocket") {
        let mib = if head.starts_with("PUT") { mib } else { 0 };
        read_slowly(&mut socket, mib).await?;
        let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", mib * MIB);
        socket.write_all(head.as_bytes()).await.ok()?;
        return write_quickly(&mut socket, mib).await;
    }
    socket.write_all(ACCEPTED.as_bytes()).await.ok()?;
    let mut socket = WebSocket::accepted(socket);
    loop {
        let message = socket.receive().await?;
        socket.send(&message).await?;
    }
}

/// Starts a sidecar whose application is a task of this process. Also returns the application's port.
async fn start(apps: &mut Apps, servers: &mut JoinSet<()>, mib: usize) -> (Sidecar, u16) {
    let port = free_port();
    let sidecar = apps.spawn_command(&format!("--app-port {port}"), &["sleep", "3600"]);
    sidecar.process.wait_for_log("started the application").await;
    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("the port is free");
    servers.spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve(socket, mib));
        }
    });
    (sidecar.joined().await, port)
}

async fn connect(addr: &str, sockets: usize) -> Vec<WebSocket> {
    let connect = async |room| {
        let mut socket =
            WebSocket::connect(addr, &format!("/keys/{room}")).await.expect("the proxy upgrades");
        socket.exchange("hello").await.expect("the application replies");
        socket
    };
    stream::iter(0..sockets).map(connect).buffer_unordered(CONNECTIONS).collect().await
}

/// Returns the CPU time of `proxy` for each message and its echo, in microseconds.
async fn cpu_per_message(proxy: &Process, addr: &str, length: Duration) -> f64 {
    let (sockets, message) = (connect(addr, CONNECTIONS).await, "x".repeat(100));
    let (before, began) = (proxy.cpu_time(), now());
    let talk = async |mut socket: WebSocket| {
        let mut messages = 0;
        while now().since(began) < length {
            socket.exchange(&message).await.expect("the application replies");
            messages += 1;
        }
        messages
    };
    let messages: u64 = join_all(sockets.into_iter().map(talk)).await.iter().sum();
    (proxy.cpu_time() - before).max(Duration::from_millis(10)).as_secs_f64() * 1e6 / count(messages)
}

pub(super) async fn run(size: Size, figures: &mut Figures) {
    let (idle, mib) = if figures.of_a_quick_run { (100, 8) } else { (5_000, 1_024) };
    println!(
        "{mib} MiB in each direction to a slow reader, and {idle} idle WebSockets, through two sidecars:"
    );
    let cluster = Cluster::steady().start().await;
    let flags = format!(
        "--metasrv {} --keyspace rooms --regions 4 --route /keys/{{key}} --no-hooks",
        cluster.addrs().join(",")
    );
    let (mut apps, mut servers) = (Apps::new(cluster.directory(), &flags), JoinSet::new());
    let (owner, port) = start(&mut apps, &mut servers, mib).await;
    cluster.all_writable(4, PATIENCE).await;
    let (relay, _) = start(&mut apps, &mut servers, mib).await;
    assert_eq!(metasrv_tests::metactl::on(&cluster, "balance off").await.code, 0);
    let both = |bytes: fn(&Process) -> u64| [&owner, &relay].map(|sidecar| count(bytes(&sidecar.process)));

    let length = format!("content-length: {}\r\n", mib * MIB);
    let mut socket = send_head(&relay.addr, "PUT /keys/large", &length).await.expect("the sidecar listens");
    write_quickly(&mut socket, mib).await.expect("the upload passes");
    assert!(read_head(&mut socket).await.expect("a response").starts_with("HTTP/1.1 200"));
    read_slowly(&mut socket, mib).await.expect("the download passes");
    let peak = both(Process::peak_bytes).into_iter().fold(0.0, f64::max) / f64::from(1 << 20);
    judge(figures, "sidecar_large_body_memory_mib", peak.round(), "MiB", Goal::AtMost(100.0));

    let before = both(Process::memory_bytes);
    let mut sockets = connect(&relay.addr, idle).await;
    tokio::time::sleep(size.round * 2).await;
    let grown = both(Process::memory_bytes)
        .into_iter()
        .zip(before)
        .map(|(now, before)| now - before)
        .fold(0.0, f64::max);
    judge(figures, "sidecar_kib_per_stream", grown / 1_024.0 / count(idle as u64), "KiB", Goal::AtMost(64.0));

    let location = format!(
        "location / {{ proxy_pass http://127.0.0.1:{port}; proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; \
         proxy_set_header Connection upgrade; }}"
    );
    let (nginx, mut rounds) = (Nginx::start("", &location).await, Vec::new());
    for _ in 0..size.rounds {
        let control = cpu_per_message(&nginx.process, &format!("127.0.0.1:{}", nginx.port), size.round).await;
        rounds.push((cpu_per_message(&owner.process, &owner.addr, size.round).await, control));
    }
    figures.add("sidecar_nginx_message_cpu_us", median(rounds.iter().map(|(_, control)| *control)), "us");
    figures.add("sidecar_message_cpu_us", median(rounds.iter().map(|(own, _)| *own)), "us");
    let ratio = median(rounds.iter().map(|(own, control)| own / control));
    judge(figures, "sidecar_message_cpu_vs_nginx", ratio, "ratio", Goal::AtMost(1.5));
    for socket in &mut sockets {
        socket.exchange("hello").await.expect("an idle stream has stayed open");
    }
}
