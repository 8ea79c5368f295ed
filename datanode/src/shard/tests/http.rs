//! Forwarding between two axum servers on loopback, in real time.

use std::future::IntoFuture as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request};
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use axum::routing::{any, get};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use tokio::net::TcpListener;

use super::*;
use crate::shard::http::forward;

/// Starts a node whose handler fails once in the way that the path names, and then echoes the request.
/// Returns its address.
async fn serve(metasrv: &TestMetasrv, id: u64, store: Memory, calls: Arc<AtomicU32>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let node: Node<Counters> = metasrv.node_with(id, &addr, store, NodeOptions::default()).await.unwrap();
    let handler = move |Path((_, failure)): Path<(String, String)>, request: Request| async move {
        match (calls.fetch_add(1, Ordering::SeqCst), failure.as_str()) {
            (0, "retry") => Error::Retry("moving".to_owned()).into_response(),
            (0, "unknown") => Error::Unknown("lost".to_owned()).into_response(),
            (0, "busy") => (StatusCode::SERVICE_UNAVAILABLE, "closed today").into_response(),
            _ => {
                let (parts, body) = request.into_parts();
                let body = to_bytes(body, 100).await.unwrap();
                format!("node {id} {:?} {:?} {body:?}", parts.uri.query(), parts.headers["tag"])
                    .into_response()
            }
        }
    };
    let routes = axum::Router::new()
        .route("/{key}/{failure}", any(handler))
        .route("/local", get(move || async move { id.to_string() }));
    let app = axum::Router::new().nest("/v1", forward(routes, &node, "key"));
    tokio::spawn(axum::serve(listener, app).into_future());
    addr
}

#[tokio::test]
async fn only_marked_replies_are_repeated_and_never_an_unknown_post() {
    let (metasrv, store, calls) = (TestMetasrv::start(), Memory::default(), Arc::<AtomicU32>::default());
    let owner = serve(&metasrv, 1, store.connect(), Arc::clone(&calls)).await;
    metasrv.create_keyspace("counters", &[]).await.unwrap();
    let other = serve(&metasrv, 2, store, Arc::clone(&calls)).await;
    let client = Client::builder(TokioExecutor::new()).build_http();
    let send = async |addr: &str, method: &str, path: &str| {
        let request =
            Request::builder().method(method).uri(format!("http://{addr}/v1{path}?q")).header("tag", "t");
        let response = client.request(request.body(Body::from("b")).unwrap()).await.unwrap();
        let code = response.status().as_u16();
        let body = to_bytes(Body::new(response.into_body()), 100).await.unwrap();
        (code, String::from_utf8(body.to_vec()).unwrap(), calls.swap(0, Ordering::SeqCst))
    };
    let echo = r#"node 1 Some("q") "t" b"b""#;
    for addr in [&owner, &other] {
        for (method, path, code, body, attempts) in [
            ("POST", "/a/none", 200, echo, 1),
            ("POST", "/a/retry", 200, echo, 2),
            ("PUT", "/a/unknown", 200, echo, 2),
            ("POST", "/a/unknown", 504, "the outcome is unknown: lost\n", 1),
            ("PUT", "/a/busy", 503, "closed today", 1),
        ] {
            assert_eq!(send(addr, method, path).await, (code, body.to_owned(), attempts), "{method} {path}");
        }
    }
    assert_eq!(send(&other, "GET", "/local").await, (200, "2".to_owned(), 0));
}
