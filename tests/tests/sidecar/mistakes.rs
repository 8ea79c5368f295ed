//! The sidecar's limits, its messages about a user's mistakes, and the description of its hooks.

use futures_util::future::join_all;
use metasrv_tests::http::{Client, get};
use metasrv_tests::metactl;
use metasrv_tests::ports::free_port;
use metasrv_tests::sidecar::{Apps, seconds};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::{LONG, ROUTE, Site, WORK};

#[tokio::test(flavor = "multi_thread")]
async fn a_mistake_at_the_start_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let mut apps = Apps::new(directory.path(), &format!("--metasrv 127.0.0.1:{}", free_port()));
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = format!("--work --app-port {}", taken.local_addr().unwrap().port());
    for (flags, command, code, cause) in [
        ("", "true", 64, "Pass --work, or --route"),
        ("--route /rooms/:id", "true", 64, "exactly one segment {key}"),
        ("--work --hang-timeout 1ms", "true", 64, "must be from 1s to 24h, or 0s"),
        ("--work --ping-path healthz", "true", 64, "must be a path, such as /healthz"),
        ("--key room", "true", 64, "must be header:NAME"),
        ("--work --no-hooks", "true", 64, "excludes --no-hooks"),
        ("--while-owner --max-regions 2", "true", 64, "serves one region"),
        ("--work --regions 0", "true", 64, "must be from 1 to"),
        (&taken, "true", 1, "change --app-port"),
        ("--work", "no-such-program", 127, "cannot run no-such-program"),
        ("--work", "true", 1, "exited with code 0 before it served HTTP"),
        ("--work", "ls --no-such-flag", 2, "exited with code 2 before it served HTTP"),
        ("--work --start-timeout 200ms", "sleep 100", 1, "at the port in the variable PORT"),
    ] {
        let command: Vec<&str> = command.split(' ').collect();
        let mut sidecar = apps.spawn_command(&format!("--keyspace jobs {flags}"), &command).process;
        assert_eq!(sidecar.ended(LONG).await.code(), Some(code), "{flags} {command:?}");
        assert!(sidecar.log().contains(cause), "{flags} {command:?}: {}", sidecar.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hooks_match_their_description_and_a_wrong_response_shows_in_status() {
    let api: Value =
        serde_json::from_str(include_str!("../../../docs/reference/sidecar-hooks.json")).unwrap();
    let status_addr = format!("127.0.0.1:{}", free_port());
    let mut site = Site::start("5s", "").await;
    let sidecar = site.apps.start(&format!("{WORK} --http-addr {status_addr}")).await;
    let call = site.work_above(0).await;
    super::healing::responds(&status_addr, "/ready", 200, "ready").await;
    let worked = &api["components"]["schemas"]["Worked"]["properties"];
    for (name, schema) in worked.as_object().unwrap() {
        let maximum = schema["maximum"].as_u64().unwrap();
        site.apps.set(json!({ "work_reply": [200, json!({ name: maximum + 1 }).to_string()] }));
        sidecar.process.wait_for_log(&format!("{name} must be a number from 0 to {maximum}")).await;
        site.apps.set(json!({}));
        let corrected = seconds();
        site.apps.call("work", LONG, |it| it.began > corrected && it.has_ended).await.unwrap();
    }
    site.apps.set(json!({ "work_reply": [200, "done"] }));
    site.shows("status", "expected a JSON object").await;
    assert_ne!(metactl::on(&site.cluster, "status").await.code, 0);
    let metrics = get(&status_addr, "/metrics").await.unwrap().body;
    let failed = r#"datanode_shard_errors_total{kind="failed",operation="work"}"#;
    assert!(metrics.contains(failed) && !metrics.contains(&format!("{failed} 0")), "{metrics}");

    site.apps.set(json!({ "work_reply": [409, ""] }));
    sidecar.process.wait_for_log("giving up a region").await;
    sidecar.process.terminate(LONG).await;
    let paths = api["paths"].as_object().unwrap();
    let hooks: Vec<&str> = paths.keys().map(|path| path.strip_prefix("/metasrv/v1/").unwrap()).collect();
    assert_eq!(metactl::sorted(&hooks.join(" ")), ["close", "open", "ping", "work"]);
    for hook in ["open", "work", "close"] {
        let schema = &paths[&format!("/metasrv/v1/{hook}")]["post"]["requestBody"]["content"]["application/json"]
            ["schema"];
        let schema = api.pointer(&schema["$ref"].as_str().unwrap()[1..]).unwrap();
        let body = site.apps.calls(hook).remove(0).body;
        assert_eq!(
            (&body, json!(metactl::sorted(&metactl::fields(&body).join(" ")))),
            (&call.body, schema["required"].clone())
        );
        for (name, value) in body.as_object().unwrap() {
            let kinds =
                [("integer", value.is_u64()), ("string", value.is_string()), ("boolean", value.is_boolean())];
            assert!(kinds.contains(&(schema["properties"][name]["type"].as_str().unwrap(), true)), "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_arrive_unchanged_and_requests_have_limits() {
    let mut site = Site::start("5s", "").await;
    let (first, second) = site.pair(ROUTE, 4).await;
    let client = Client::new(&second.addr);
    for (encoded, key) in [("a%2Fb", "a/b"), ("a+b", "a+b"), ("%C3%A4", "\u{e4}"), ("%2541", "%41")] {
        let path = format!("/keys/{encoded}/x?y=%2F");
        let seen: Value =
            serde_json::from_str(&client.request("PUT", &path, "abc").await.unwrap().body).unwrap();
        let place: String =
            metasrv_proto::key::place(key.as_bytes(), true).iter().map(|it| format!("{it:02x}")).collect();
        assert_eq!([&seen["path"], &seen["headers"]["metasrv-place"]], [&json!(path), &json!(place)]);
        assert_eq!((&seen["pid"], &seen["bytes"]), (&json!(first.app), &json!(3)));
    }
    let most = "x".repeat(2 << 20);
    assert_eq!(client.request("PUT", "/keys/a", &most).await.unwrap().status, 200);
    assert_eq!(client.request("PUT", "/keys/a", &(most + "x")).await.unwrap().status, 200);
    assert_eq!(get(&second.addr, "/keys/a/large").await.unwrap().body.len(), 3 << 20);
    for (path, status) in [("/keys/a/nest", 508), ("/x/../keys/a", 400)] {
        assert_eq!(get(&second.addr, path).await.unwrap().status, status, "{path}");
    }
    assert_eq!(site.apps.calls("request").iter().filter(|call| call.body == "/keys/a/nest").count(), 9);

    // Requests whose bodies never arrive take no slot, and no thread of the application.
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
    let limit = rustix::process::Rlimit { current: files, maximum: files };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
    let begin = async |_| {
        let mut socket = tokio::net::TcpStream::connect(&second.addr).await.unwrap();
        socket.write_all(b"PUT /keys/a HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\n").await.unwrap();
        socket
    };
    let mut waiting = Vec::new();
    while waiting.len() < 1_100 {
        waiting.extend(join_all((0..64).map(begin)).await);
        assert_eq!(get(&second.addr, "/keys/a").await.unwrap().status, 200, "beside {}", waiting.len());
    }
}
