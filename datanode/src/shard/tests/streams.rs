//! The headers, upgraded connections and streams of forwarded requests. The client speaks HTTP by hand.

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use axum::routing::{any, get};
use futures_util::{StreamExt as _, stream};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::*;
use crate::shard::http::{Listener, forward, serve};

const LIMIT: Duration = Duration::from_secs(30);

async fn start_node(metasrv: &TestMetasrv, id: u64, store: Memory) -> String {
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = tcp.local_addr().unwrap().to_string();
    let node: Node<Counters> = metasrv.node_with(id, &addr, store, NodeOptions::default()).await.unwrap();
    let headers = async move |request: Request| {
        let own = [("connection", "x-private"), ("x-private", "1")];
        (own, format!("node {id} got {:?}.", request.headers())).into_response()
    };
    let socket = async move |mut request: Request| {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut from, mut to) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
            to.write_all(format!("node {id}.").as_bytes()).await.unwrap();
            tokio::io::copy(&mut from, &mut to).await
        });
        (StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "websocket")])
    };
    let endless = move |content_type: &'static str| {
        let first = stream::iter([Ok::<_, Infallible>(format!("node {id}."))]);
        ([("content-type", content_type)], Body::from_stream(first.chain(stream::pending())))
    };
    let routes = axum::Router::new()
        .route("/headers", any(headers))
        .route("/{key}/headers", any(headers))
        .route("/{key}/socket", get(socket))
        .route("/{key}/events", any(async move || endless("text/event-stream")))
        .route("/{key}/download", get(async move || endless("text/csv")));
    tokio::spawn(serve(Listener::plain(tcp), forward(routes, &node, "key")));
    addr
}

/// Starts three nodes. Node 1 owns both regions, which meet at "m".
async fn start() -> (TestMetasrv, Vec<RegionId>, [String; 3]) {
    let (metasrv, store) = (TestMetasrv::start(), Memory::default());
    let first = start_node(&metasrv, 1, store.connect()).await;
    let regions = metasrv.create_keyspace("counters", &[b"m"]).await.unwrap();
    let addrs = [first, start_node(&metasrv, 2, store.connect()).await, start_node(&metasrv, 3, store).await];
    (metasrv, regions, addrs)
}

/// Sends a request, and returns the connection with the response up to `end`.
async fn send(addr: &str, line: &str, headers: &str, end: &str) -> (TcpStream, String) {
    let mut socket = TcpStream::connect(addr).await.unwrap();
    socket.write_all(format!("{line} HTTP/1.1\r\nhost: example\r\n{headers}\r\n").as_bytes()).await.unwrap();
    let response = read_until(&mut socket, end).await;
    (socket, response)
}

async fn read_until(socket: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        let byte =
            timeout(LIMIT, socket.read_u8()).await.unwrap_or_else(|_| panic!("no {end:?} in {text:?}"));
        text.push(byte.unwrap_or_else(|error| panic!("{error} after {text:?}")).into());
    }
    text
}

#[tokio::test]
async fn a_forwarded_message_has_the_headers_that_a_gateway_must_send() {
    let (_metasrv, _, addrs) = start().await;
    let headers = "connection: X-Secret, keep-alive\r\nx-secret: 1\r\nte: gzip, trailers\r\nupgrade: h2c\r\nvia: 1.1 edge\r\n\
                   metasrv-forwarded: 9\r\nauthorization: kept\r\nmax-forwards: 3\r\n";
    let (_, response) = send(&addrs[1], "OPTIONS /a/headers", headers, "}.").await;
    for expected in [
        "node 1 got",
        "\r\nvia: 1.1 metasrv-2\r\n",
        r#""via": "1.1 edge", "via": "1.1 metasrv-2""#,
        r#""forwarded": "for=127.0.0.1""#,
        r#""host": "example""#,
        r#""authorization": "kept""#,
        r#""max-forwards": "2""#,
        r#""te": "trailers""#,
    ] {
        assert!(response.contains(expected), "{expected}: {response}");
    }
    for removed in ["x-secret", "x-private", "gzip", "h2c"] {
        assert!(!response.contains(removed), "{removed}: {response}");
    }
    let (_, response) = send(&addrs[1], "OPTIONS /a/headers", "max-forwards: 0\r\n", "\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 204"), "{response}");
    let (_, response) =
        send(&addrs[1], "GET /a/headers", "metasrv-forwarded: 3\r\nvia: 1.1 metasrv-3\r\n", "}.").await;
    assert!(response.contains("node 2 got"), "a request takes one hop: {response}");

    // Each request also has `Host`.
    for (count, status) in [(255, "HTTP/1.1 200"), (256, "HTTP/1.1 431")] {
        for addr in &addrs[..2] {
            let (_, response) = send(addr, "GET /a/headers", &"a: b\r\n".repeat(count), "\r\n\r\n").await;
            assert!(response.starts_with(status), "{count}: {response}");
        }
    }
}

/// Sends a made-up address to the owner, to another node and to a route without a key, with and without a node's marks.
#[tokio::test]
async fn a_client_cannot_choose_its_address() {
    let (_metasrv, _, addrs) = start().await;
    let marks = "metasrv-forwarded: 3\r\nvia: 1.1 metasrv-3\r\n";
    for extra in ["", marks] {
        for (addr, path) in [(0, "/a/headers"), (1, "/a/headers"), (1, "/headers")] {
            let headers = format!("forwarded: for=10.9.9.9\r\n{extra}");
            let (_, response) = send(&addrs[addr], &format!("GET {path}"), &headers, "}.").await;
            let entries = response.split(r#""forwarded": ""#).skip(1).filter_map(|it| it.split('"').next());
            assert_eq!(Vec::from_iter(entries), ["for=10.9.9.9", "for=127.0.0.1"], "{response}");
            assert!(!response.contains("metasrv-installation"), "{response}");
        }
    }
}

/// Sends the requests of a foreign node or client to the owner and to another node, on every kind of route.
#[tokio::test]
async fn a_request_for_another_installation_or_service_reaches_no_handler() {
    let (_metasrv, _, addrs) = start().await;
    let marks = "metasrv-forwarded: 3\r\nvia: 1.1 metasrv-3\r\n";
    let (own, foreign) =
        ("metasrv-installation: 0000000000007e57\r\n", "metasrv-installation: 0000000000000bad\r\n");
    for (headers, status) in [
        (foreign.to_owned(), "503"),
        (format!("{marks}{foreign}"), "503"),
        (format!("{own}{foreign}"), "503"),
        (format!("{foreign}connection: upgrade, metasrv-installation\r\nupgrade: websocket\r\n"), "503"),
        (format!("{marks}{own}metasrv-service: 0/other\r\n"), "503"),
        (format!("{marks}{own}metasrv-service: 1/counters\r\n"), "503"),
        ("metasrv-installation: 7e57\r\n".to_owned(), "400"),
    ] {
        for addr in &addrs[..2] {
            for path in ["/a/headers", "/a/socket", "/headers", "/no/such/route"] {
                let (_, head) = send(addr, &format!("GET {path}"), &headers, "\r\n\r\n").await;
                assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{path} {headers}: {head}");
                let is_retried =
                    head.contains("metasrv-outcome: retry") && head.contains("connection: close");
                assert_eq!(is_retried, status == "503", "{path} {headers}: {head}");
            }
        }
    }
    for addr in &addrs[..2] {
        let (_, response) = send(addr, "GET /a/headers", own, "}.").await;
        assert!(response.contains("node 1 got") && !response.contains("7e57"), "{response}");
    }
}

#[tokio::test]
async fn sockets_and_streams_pass_any_node_and_end_when_their_key_moves() {
    let (metasrv, regions, addrs) = start().await;
    let upgrade = "connection: keep-alive, Upgrade\r\nupgrade: websocket\r\n";
    let echo = async |socket: &mut TcpStream| {
        socket.write_all(b"ping").await.unwrap();
        assert_eq!(read_until(socket, "ping").await, "ping");
    };
    let (mut moving, mut close_delimited, mut staying) = (Vec::new(), Vec::new(), Vec::new());
    for addr in &addrs[..2] {
        let (mut socket, response) = send(addr, "GET /a/socket", upgrade, "node 1.").await;
        assert!(
            response.starts_with("HTTP/1.1 101") && response.contains("upgrade: websocket"),
            "{response}"
        );
        echo(&mut socket).await;
        moving.push((socket, ""));
        for (line, rest) in [("GET /a/events", "0\r\n\r\n"), ("POST /a/events", ""), ("GET /a/download", "")]
        {
            moving.push((send(addr, line, "connection: close\r\n", "node 1.\r\n").await.0, rest));
        }
        let mut socket = TcpStream::connect(addr).await.unwrap();
        socket.write_all(b"GET /a/download HTTP/1.0\r\n\r\n").await.unwrap();
        read_until(&mut socket, "node 1.").await;
        close_delimited.push(socket);
        staying.push(send(addr, "GET /z/socket", upgrade, "node 1.").await.0);
    }

    metasrv.move_region(regions[0], 3).await.unwrap();
    for (mut socket, expected) in moving {
        let mut rest = String::new();
        timeout(LIMIT, socket.read_to_string(&mut rest)).await.expect("the stream ends").unwrap();
        assert_eq!(rest, expected, "only the events of a GET end as if they were complete");
    }
    for mut socket in close_delimited {
        let end = timeout(LIMIT, socket.read_u8()).await.expect("the stream ends");
        assert_eq!(end.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    }
    for socket in &mut staying {
        echo(socket).await;
    }
    send(&addrs[2], "GET /a/socket", upgrade, "node 3.").await;
}
