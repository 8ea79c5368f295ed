//! Lists the console's JSON API: routes, parameters, status codes, error codes and the fields of responses.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::documents::fields;
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::console::{Http, link_of};
use crate::process::Process;
use crate::upgrade::user::User;

/// Reads that succeed in a cluster with region 1, datanode 1 and the keyspace `users`.
const READS: [&str; 17] = [
    "",
    "/overview",
    "/overview?snapshot=true",
    "/session",
    "/nodes",
    "/nodes?ids=text",
    "/nodes/1",
    "/regions?limit=1",
    "/regions/1",
    "/regions/1/history",
    "/keyspaces",
    "/keyspaces/users",
    "/keyspaces/users/advice",
    "/events",
    "/events?grouped=true",
    "/series",
    "/series?node=1",
];

/// Reads that are pinned since 0d3ef40.
const NEWER_READS: [&str; 4] = ["/keyspaces/users/map", "/search?q=users", "/procedures", "/balance"];

const FAILING_READS: [&str; 4] = ["/nonsense", "/regions/424242", "/keyspaces/absent", "/nodes?limit=many"];

/// Returns the items of a cluster whose region 1 is on datanode 1. Drains datanode 1.
pub async fn items(programs: &Programs, cluster: &Cluster, is_newer: bool) -> BTreeSet<String> {
    let mut items = BTreeSet::new();
    let api = Http::at(&cluster.replicas[0].http_addr());
    api.until("/overview", |overview| overview["verdict"] == "healthy").await;
    api.until("/keyspaces", |list| list["items"][0].is_object()).await;
    items.insert(format!("GET / {}", api.exchange("GET", "/", String::new()).await.0));
    let index = api.until("", |_| true).await;
    for route in index["routes"].as_array().expect("the index lists routes") {
        let name = format!("{} {}", text(&route["method"]), text(&route["path"]));
        let parameters = route["parameters"].as_array().expect("a route lists its parameters");
        items.extend(parameters.iter().map(|parameter| format!("{name} takes {}", text(parameter))));
        items.insert(name);
    }
    for route in READS.iter().chain(NEWER_READS.iter().filter(|_| is_newer)) {
        record(&mut items, &format!("GET /api/v1{route}"), (200, api.until(route, |_| true).await));
    }
    for route in FAILING_READS {
        record(&mut items, &format!("GET /api/v1{route}"), api.get(route).await);
    }
    let mut stream = api.stream().await.expect("the stream opens");
    let (name, data) = loop {
        let [name, _, data] = stream.next().await;
        if !name.is_empty() {
            break (name, data);
        }
    };
    record(&mut items, &format!("GET /api/v1/stream, event {name}"), (200, data.parse().expect("JSON")));
    let denied = api.act("set_maintenance", json!({"on": true})).await;
    record(&mut items, "POST /api/v1/actions/set_maintenance without rights", denied);
    actions(programs, cluster, &mut items).await;
    items
}

/// Sends each action through `metactl console`: as a dry run, and then for real.
async fn actions(programs: &Programs, cluster: &Cluster, items: &mut BTreeSet<String>) {
    let arguments = ["--metasrv", &cluster.addrs().join(","), "console"];
    let process =
        Process::start("metactl-console", &programs.path("metactl"), arguments, cluster.directory());
    let api = Http::behind(&link_of(&process).await);
    api.until("/overview", |overview| overview["verdict"] == "healthy").await;
    for (action, mut body) in [
        ("set_failover", json!({"pause_ms": 60_000})),
        ("set_failover", json!({"resume_ms": 0})),
        ("set_maintenance", json!({"on": false})),
        ("announce_restart", json!({"node_id": 1, "for_ms": 60_000})),
        ("announce_restart", json!({"node_id": 1, "for_ms": 0})),
        ("cancel_procedure", json!({"id": 424_242})),
        ("transfer_leadership", json!({})),
        ("migrate_region", json!({"region_id": 1, "to_node": 2})),
        ("rebalance", json!({})),
        ("cordon_node", json!({"node_id": 1, "cordoned": true})),
        ("drain_node", json!({"node_id": 1})),
    ] {
        for dry_run in [true, false] {
            body["dry_run"] = dry_run.into();
            let name = format!("POST /api/v1/actions/{action}{}", if dry_run { " as a dry run" } else { "" });
            record(items, &name, api.act(action, body.clone()).await);
        }
        User::new(programs, &cluster.addrs()).metactl("wait --for idle --timeout 40s").await;
    }
}

fn record(items: &mut BTreeSet<String>, request: &str, (status, body): (u16, Value)) {
    items.insert(format!("{request} {status} {}", text(&body["error"]["code"])).trim_end().to_owned());
    fields(&body, &format!("{request}: "), items);
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
