//! Serves `/ready` and `/metrics`.

use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use datanode::internal::{Callers, serve_port};
use datanode::shard::http::Listener;
use futures_util::FutureExt as _;
use tokio::net::TcpListener;
use tonic::codegen::Service as _;

use crate::budget::{Budget, Room};
use crate::proxy::Proxy;

/// The memory for large heads on this port.
const BUDGET_BYTES: usize = 1 << 20;

/// Serves the port, which has room for `connections` of its own. `room` is that of the other ports.
pub(crate) async fn serve(port: TcpListener, connections: usize, proxy: Arc<Proxy>, room: Arc<Room>) {
    let for_metrics = Arc::clone(&proxy);
    let ready = move || std::future::ready(ready(&proxy));
    let metrics =
        move || std::future::ready(([(CONTENT_TYPE, prometheus::TEXT_FORMAT)], metrics(&for_metrics, &room)));
    let router: axum::Router =
        axum::Router::new().route("/ready", get(ready)).route("/metrics", get(metrics));
    let respond = move |request: Request| router.clone().call(request).map(|Ok(response)| response);
    let room = Room::new(&Budget::start(BUDGET_BYTES), connections, connections, RawFd::MAX);
    serve_port(Listener::plain(port), Callers::Public, Some(room), respond).await;
}

fn ready(proxy: &Proxy) -> (StatusCode, String) {
    let obstacle =
        match proxy.host.keeper().filter(|_| !proxy.relay.forwarder.is_stopping.load(Ordering::Relaxed)) {
            Some(keeper) => keeper.readiness_obstacle(),
            None => Some("it is stopping".to_owned()),
        };
    match obstacle {
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("the sidecar is not ready: {why}\n")),
        None => (StatusCode::OK, "ready\n".to_owned()),
    }
}

fn metrics(Proxy { host, admission, .. }: &Proxy, room: &Room) -> String {
    let gauges = [
        ("requests", "Running and waiting requests of a sidecar.", admission.requests.used()),
        ("streams", "Open streams of a sidecar.", admission.streams.used()),
        ("connections", "Connections that a sidecar has accepted.", room.connections()),
        ("buffered_bytes", "Used part of a sidecar's budget for bodies.", admission.budget.used()),
        (
            "stalled_clients",
            "Exchanges whose clients have stopped sending or reading.",
            admission.budget.stalled(),
        ),
    ];
    let name = "datanode_shard_refusals_total";
    let head = format!(
        "# HELP {name} Requests that a limit has refused, and clients that it has ended.\n# TYPE {name} counter\n"
    );
    let totals = admission
        .budget
        .refusals
        .totals()
        .map(|(limit, total)| format!("{name}{{limit=\"{limit}\"}} {total}\n"));
    [host.metrics.render(host.region_ids().len(), &gauges), head].into_iter().chain(totals).collect()
}
