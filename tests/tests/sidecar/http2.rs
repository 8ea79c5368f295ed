//! An application that speaks HTTP/2: its limit of streams, and its resets.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use h2::Reason;
use h2::client::SendRequest;
use hyper::http::{Request, Response};
use metasrv_tests::ports::free_port;
use metasrv_tests::sidecar::Sidecar;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{LONG, Site};

/// Number of streams that the application allows on one connection.
const LIMIT: u32 = 3;

/// Responds with a stream that never ends. If the last segment of the path is a number, resets with that code after 100 ms.
async fn serve(socket: TcpStream) -> Option<()> {
    let mut connection =
        h2::server::Builder::new().max_concurrent_streams(LIMIT).handshake(socket).await.ok()?;
    loop {
        let (request, mut respond) = connection.accept().await?.ok()?;
        tokio::spawn(async move {
            if let Ok(code) = request.uri().path().rsplit('/').next()?.parse::<u32>() {
                sleep(Duration::from_millis(100)).await;
                respond.send_reset(code.into());
                return None;
            }
            let is_ping = !request.uri().path().starts_with("/keys/");
            let mut body: h2::SendStream<Bytes> = respond.send_response(Response::new(()), is_ping).ok()?;
            std::future::poll_fn(|cx| body.poll_reset(cx)).await.ok()
        });
    }
}

/// Starts two sidecars, of which the first owns all keys, and connects to each.
async fn start(site: &mut Site) -> Vec<(SendRequest<Bytes>, Sidecar, JoinSet<Option<()>>)> {
    let mut nodes = Vec::new();
    for _ in 0..2 {
        let (port, mut tasks) = (free_port(), JoinSet::new());
        let flags = format!(
            "--keyspace jobs --regions 1 --route /keys/{{key}} --no-hooks --app-http2 --app-port {port}"
        );
        let sidecar = site.apps.spawn_command(&flags, &["sleep", "3600"]);
        sidecar.process.wait_for_log("started the application").await;
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        tasks.spawn(async move {
            loop {
                tokio::spawn(serve(listener.accept().await.ok()?.0));
            }
        });
        let sidecar = sidecar.joined().await;
        site.cluster.all_writable(1, LONG).await;
        let (client, driver) =
            h2::client::handshake(TcpStream::connect(&sidecar.addr).await.unwrap()).await.unwrap();
        tasks.spawn(async move { driver.await.ok() });
        nodes.push((client, sidecar, tasks));
    }
    nodes
}

async fn send(
    client: &SendRequest<Bytes>,
    request: hyper::http::request::Builder,
) -> Response<h2::RecvStream> {
    let (response, _) =
        client.clone().ready().await.unwrap().send_request(request.body(()).unwrap(), true).unwrap();
    timeout(LONG, response).await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_finds_its_connection_full_gets_another() {
    let mut site = Site::start("5s", "").await;
    let (nodes, mut streams) = (start(&mut site).await, Vec::new());
    for (client, ..) in &nodes {
        let open = |key| send(client, Request::get(format!("http://app/keys/{key}/events")));
        streams.extend(join_all((0..4 * LIMIT).map(open)).await);
    }
    assert!(streams.iter().all(|response| response.status() == 200), "{streams:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_of_a_grpc_call_keeps_its_meaning() {
    let mut site = Site::start("5s", "").await;
    for (client, ..) in &start(&mut site).await {
        for (reason, deadline, status) in [
            (Reason::CANCEL, "100m", "4"),
            (Reason::CANCEL, "1H", "1"),
            (Reason::ENHANCE_YOUR_CALM, "1H", "8"),
            (Reason::INTERNAL_ERROR, "1m", "13"),
        ] {
            let call = Request::post(format!("http://app/keys/a/{}", u32::from(reason)));
            let call = call.header("content-type", "application/grpc").header("grpc-timeout", deadline);
            assert_eq!(send(client, call).await.headers()["grpc-status"], status, "{reason:?} {deadline}");
        }
    }
}
