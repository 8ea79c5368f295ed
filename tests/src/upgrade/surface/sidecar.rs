//! Builds `sidecar.txt`: the hooks and headers that an application receives, and the sidecar's statuses, metrics and exit code.

use std::collections::BTreeSet;
use std::time::Duration;

use super::documents::fields;
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::http;
use crate::ports::free_port;
use crate::sidecar::Apps;
use crate::wait::eventually;
use crate::websocket::WebSocket;

const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn items(programs: &Programs, has_streams: bool) -> BTreeSet<String> {
    let cluster = Cluster::steady().etcd(0).programs(std::slice::from_ref(programs)).start().await;
    let mut apps = Apps::new(
        cluster.directory(),
        &format!("--metasrv {} --work --route /rooms/{{key}}", cluster.addrs()[0]),
    );
    apps.programs = programs.clone();
    let (admin, mut items) = (format!("127.0.0.1:{}", free_port()), BTreeSet::new());
    let sidecar = apps.start(&format!("--regions 2 --http-addr {admin}")).await;
    cluster.all_writable(2, TIMEOUT).await;
    let wait_for = async |addr: &str, path: &str| {
        eventually(TIMEOUT, path, async || match http::get(addr, path).await? {
            reply if reply.status == 200 => Ok(reply.body),
            reply => Err(reply.to_string()),
        })
        .await
    };
    for path in ["/rooms/lobby", "/rooms/zo%C3%AB/users"] {
        let echo: serde_json::Value =
            serde_json::from_str(&wait_for(&sidecar.addr, path).await).expect("JSON");
        let headers = echo["headers"].as_object().expect("the headers");
        items.extend(headers.iter().map(|(name, value)| format!("GET {} has {name}: {value}", echo["path"])));
    }
    // `nest` calls itself through METASRV_SIDECAR, and copies `metasrv-depth`. `drop` closes the connection.
    for path in ["/other", "/rooms/../a", "/metasrv/v1/open", "/rooms/lobby/nest", "/rooms/lobby/drop"] {
        items.insert(format!(
            "GET {path} {}",
            http::get(&sidecar.addr, path).await.expect("a response").status
        ));
    }
    if has_streams {
        let mut socket = WebSocket::connect(&sidecar.addr, "/rooms/lobby/socket").await.expect("an upgrade");
        let reply = socket.exchange("hello").await.expect("a message");
        let (_pid, region) = reply.split_once(' ').expect("a process and a region");
        items.insert(format!("a WebSocket to /rooms/lobby/socket has metasrv-region: {region:?}"));
    }
    wait_for(&admin, "/ready").await;
    let metrics = wait_for(&admin, "/metrics").await;
    items.extend(metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(str::to_owned));
    let _successor = apps.start("").await;
    items.insert(format!("SIGTERM gives the application's {}", sidecar.process.terminate(TIMEOUT).await));
    for (hook, region) in ["open", "work", "close"].into_iter().flat_map(|hook| [(hook, 1), (hook, 2)]) {
        let body = apps.call(hook, TIMEOUT, |call| call.region() == region).await.expect("a call").body;
        fields(&body, &format!("/metasrv/v1/{hook}: "), &mut items);
        items.insert(format!(
            "/metasrv/v1/{hook}: from {} to {}, hashed {}",
            body["start"], body["end"], body["hashed"]
        ));
    }
    items
}
