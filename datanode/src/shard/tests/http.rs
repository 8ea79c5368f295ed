//! Forwarding between two axum servers on loopback, in real time.

use std::future::IntoFuture as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use axum::routing::{any, get};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use tokio::net::TcpListener;

use super::*;
use crate::shard::http::{MaxAge, forward, forward_idempotent, ready};

/// Starts a node whose handler fails once in the way that the path names, and then echoes the request.
/// Returns its address.
async fn serve(metasrv: &TestMetasrv, id: u64, store: Memory, calls: Arc<AtomicU32>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let node: Node<Counters> = metasrv.node_with(id, &addr, store, NodeOptions::default()).await.unwrap();
    let handler = move |State(node), Path((key, failure)): Path<(String, String)>, request: Request| async move {
        let call = calls.fetch_add(1, Ordering::SeqCst);
        if failure.starts_with("write")
            && let Err(error) = increment(&node, &key).await
        {
            return error.into_response();
        }
        match (call, failure.as_str()) {
            (0, "crash" | "write-crash") => std::panic::resume_unwind(Box::new("ends the connection")),
            (0, "retry" | "write-retry") => Error::Retry("moving".to_owned()).into_response(),
            (0, "unknown" | "write-unknown") => Error::Unknown("lost".to_owned()).into_response(),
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
        .route("/{key}/{failure}", any(handler.clone()))
        .route("/keyless/{name}/{failure}", any(handler.clone()))
        .route("/local", get(move || async move { id.to_string() }));
    let declared = axum::Router::new().route("/declared/{key}/{failure}", any(handler));
    let routes = forward(routes, &node, "key").merge(forward_idempotent(declared, &node, "key"));
    let app = axum::Router::new().nest("/v1", routes).with_state(node);
    tokio::spawn(axum::serve(listener, app).into_future());
    addr
}

#[tokio::test]
async fn only_marked_replies_are_repeated_and_no_undeclared_write() {
    let (metasrv, store, calls) = (TestMetasrv::start(), Memory::default(), Arc::<AtomicU32>::default());
    let owner = serve(&metasrv, 1, store.connect(), Arc::clone(&calls)).await;
    metasrv.create_keyspace("counters", &[]).await.unwrap();
    let other = serve(&metasrv, 2, store.connect(), Arc::clone(&calls)).await;
    let client = Client::builder(TokioExecutor::new()).build_http();
    let send = async |addr: &str, method: &str, path: &str| {
        let request =
            Request::builder().method(method).uri(format!("http://{addr}/v1{path}?q")).header("tag", "t");
        let response = client.request(request.body(Body::from("b")).unwrap()).await.unwrap();
        let code = response.status().as_u16();
        let body = to_bytes(Body::new(response.into_body()), usize::MAX).await.unwrap();
        (code, String::from_utf8(body.to_vec()).unwrap(), calls.swap(0, Ordering::SeqCst))
    };
    let echo = r#"node 1 Some("q") "t" b"b""#;
    for addr in [&owner, &other] {
        for (method, path, code, body, attempts) in [
            ("POST", "/a/none", 200, echo, 1),
            ("POST", "/a/retry", 200, echo, 2),
            ("GET", "/a/unknown", 200, echo, 2),
            ("DELETE", "/a/retry", 200, echo, 2),
            ("POST", "/a/unknown", 504, "the outcome is unknown: lost\n", 1),
            ("PUT", "/a/busy", 503, "closed today", 1),
        ] {
            assert_eq!(send(addr, method, path).await, (code, body.to_owned(), attempts), "{method} {path}");
        }
    }
    assert_eq!(send(&other, "GET", "/a/crash").await, (200, echo.to_owned(), 2));

    // Each handler commits, and its first attempt then fails. A crash on the client's own node would leave no response.
    let failures =
        [(&owner, "unknown"), (&owner, "retry"), (&other, "unknown"), (&other, "retry"), (&other, "crash")];
    for method in ["GET", "OPTIONS", "POST", "PUT", "PATCH", "DELETE"] {
        for ((addr, failure), (prefix, expected)) in
            failures.into_iter().flat_map(|it| [(it, ("", (504, 1))), (it, ("/declared", (200, 2)))])
        {
            let (path, before) = (format!("{prefix}/a/write-{failure}"), store.row("a"));
            let code = send(addr, method, &path).await.0;
            assert_eq!((code, store.row("a") - before), expected, "{method} {path} at {addr}");
        }
    }
    assert_eq!(send(&owner, "PUT", "/keyless/a/write-retry").await.0, 504, "503 would invite a repetition");
    assert_eq!(send(&other, "GET", "/local").await, (200, "2".to_owned(), 0));
}

#[tokio::test]
async fn a_read_with_an_age_runs_at_a_follower_and_falls_back_to_the_owner() {
    let read = async |State(node): State<Node<Counters>>, Path(key): Path<String>, max: MaxAge| {
        let count = match max.age {
            Some(age) => node.read_within(&key, age, |state| state.get(&key)).await?,
            None => count(&node, &key).await?,
        };
        Ok::<_, Error>(format!("{count} at node {}", node.id()))
    };
    let (metasrv, store) = (TestMetasrv::start(), Memory::with_log());
    let start = async |id, store| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let node: Node<Counters> = metasrv.node_with(id, &addr, store, NodeOptions::default()).await.unwrap();
        let routes = axum::Router::new().route("/{key}", get(read)).route("/ready", get(ready));
        tokio::spawn(
            axum::serve(listener, forward(routes, &node, "key").with_state(node.clone())).into_future(),
        );
        (node, addr)
    };
    let (owner, _) = start(1, store.connect()).await;
    let region = metasrv.create_keyspace("counters", &[]).await.unwrap()[0];
    let (follower, addr) = start(2, store.clone()).await;
    metasrv.add_follower(region, 2).await.unwrap();
    increment(&owner, "a").await.unwrap();
    let client = Client::builder(TokioExecutor::new()).build_http::<Body>();
    let send = async |path: &str| {
        let response = client.get(format!("http://{addr}{path}").parse().unwrap()).await.unwrap();
        let code = response.status().as_u16();
        let body = to_bytes(Body::new(response.into_body()), 100).await.unwrap();
        format!("{code} {}", String::from_utf8_lossy(&body).trim())
    };
    assert!(follower.warmed_up(30 * SECOND).await);
    assert_eq!(send("/ready").await, "200 ready");
    assert_eq!(send("/a").await, "200 1 at node 1");
    for query in ["max_age_ms=0", "x&max_age_ms=18446744073709551615"] {
        assert_eq!(send(&format!("/a?{query}")).await, "200 1 at node 2");
    }
    for query in ["max_age_ms", "max_age_ms=", "max_age_ms=-1", "max_age_ms=1s"] {
        assert!(send(&format!("/a?{query}")).await.starts_with("400 max_age_ms must be"), "{query}");
    }
    store.link().is_down = true;
    assert_eq!(send("/a?max_age_ms=0").await, "200 1 at node 1");
}
